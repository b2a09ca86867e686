//! Lists what is cached of a volume's files, so that another node can read the same into its page
//! cache.
//!
//! The list is only a hint, so both listing and reading skip whatever can't be opened. Neither
//! changes access times. Files are listed in *parts* of `PART_PAGES` pages, not page by page,
//! because many small reads would take longer than a few large ones.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use rustix::fs::{Dir, Mode, OFlags, ResolveFlags, openat2, sendfile};

use crate::blocks::BLOCK_BYTES;
use crate::mount::{MountError, open_volume};
use crate::sys;

/// A part of a file counts as cached if a quarter of its pages are. Small reads would take longer.
const PART_PAGES: usize = 64;
/// How much of a file is examined at once: 256 MiB, for which mincore(2) needs a buffer of 64 KiB.
const WINDOW_PAGES: usize = 1 << 16;
/// How much is read at once. Large enough for a disk's full speed, yet the task's own reads wait
/// little behind it.
const READ_BYTES: usize = 2 << 20;
/// Bounds a listing's memory. Fits tens of thousands of names.
const LISTING_BYTES_MAX: usize = 4 << 20;

/// Byte ranges, by the path in the volume.
pub type CachedFiles = BTreeMap<String, Vec<Range<u64>>>;

/// Lists the cached parts of the files in the volume at `dir`, while `should_continue` returns
/// true.
///
/// # Errors
/// Fails only if no volume can be opened at `dir`. Files that can't be examined are skipped.
pub fn list_cached(
    dir: &Path,
    should_continue: &dyn Fn() -> bool,
) -> Result<CachedFiles, MountError> {
    let (root, _) = open_volume(dir)?;
    let mut cached = CachedFiles::new();
    let mut listing_bytes = 0;

    let mut pending = vec![".".to_owned()];
    while should_continue()
        && let Some(path) = pending.pop()
    {
        // `CACHED` opens only paths that are in the kernel's directory cache. Any other file has
        // hardly been used, so it is skipped.
        let Ok((file, metadata)) = open(&root, &path, ResolveFlags::CACHED) else { continue };

        if metadata.is_dir() {
            for name in names(file) {
                // Bound the memory that the paths take, by leaving out those beyond the limit.
                listing_bytes += path.len() + name.len() + size_of::<String>();
                if listing_bytes > LISTING_BYTES_MAX {
                    break;
                }
                pending.push(format!("{path}/{name}"));
            }
        } else if let Ok(ranges) = cached_ranges(&file, metadata.len(), should_continue)
            && !ranges.is_empty()
        {
            cached.insert(path, ranges);
        }
    }

    Ok(cached)
}

/// Reads the listed parts of the files in the volume at `dir` into the page cache. Before each
/// step, asks `may_read` with the step's cost in bytes, and stops if it refuses.
///
/// # Errors
/// Fails only if the volume at `dir` or `/dev/null` can't be opened. Files that can't be read are
/// skipped.
pub fn read_into_cache(
    dir: &Path,
    files: &CachedFiles,
    may_read: &mut dyn FnMut(u64) -> bool,
) -> io::Result<()> {
    let (root, _) = open_volume(dir).map_err(io::Error::other)?;
    let sink = File::options().write(true).open("/dev/null")?;

    for (path, ranges) in files {
        // Opening a file is charged as one block.
        if !may_read(BLOCK_BYTES) {
            break;
        }

        let Ok((file, metadata)) = open(&root, path, ResolveFlags::empty()) else { continue };
        // Charge each read as at least one part. A shorter read costs about as much, and
        // `list_cached` lists whole parts anyway.
        let min_cost_bytes = metadata.len().min(PART_PAGES as u64 * BLOCK_BYTES);

        for range in ranges {
            for mut offset in range.clone().step_by(READ_BYTES) {
                let bytes =
                    usize::try_from(range.end - offset).unwrap_or(READ_BYTES).min(READ_BYTES);
                if !may_read(min_cost_bytes.max(bytes as u64)) {
                    return Ok(());
                }

                // Sending to /dev/null fills the cache. Unlike readahead(2), it waits for the disk,
                // so the task's own reads find a short queue.
                let sent = sendfile(&sink, &file, Some(&mut offset), bytes);
                // At the end of the file or on an error, skip the rest of this range.
                if matches!(sent, Ok(0) | Err(_)) {
                    break;
                }
            }
        }
    }

    Ok(())
}

/// Opens a regular file or a directory. Opening a FIFO would wake its other end.
fn open(root: &File, path: &str, resolve: ResolveFlags) -> io::Result<(File, std::fs::Metadata)> {
    let resolve =
        resolve | ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_XDEV;
    let pinned =
        File::from(openat2(root, path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty(), resolve)?);
    let metadata = pinned.metadata()?;
    if !metadata.is_file() && !metadata.is_dir() {
        return Err(io::ErrorKind::InvalidInput.into());
    }

    let link = format!("/proc/self/fd/{}", pinned.as_raw_fd());
    Ok((
        File::options().read(true).custom_flags(libc::O_NOATIME | libc::O_NONBLOCK).open(link)?,
        metadata,
    ))
}

fn names(directory: File) -> impl Iterator<Item = String> {
    let entries = Dir::new(directory).into_iter().flatten().map_while(Result::ok);
    entries
        .filter_map(|entry| entry.file_name().to_owned().into_string().ok())
        .filter(|name| name != "." && name != "..")
}

/// Returns the byte ranges of a file that are in the page cache, in whole parts of `PART_PAGES`
/// pages, with adjacent parts merged.
fn cached_ranges(
    file: &File,
    size_bytes: u64,
    should_continue: &dyn Fn() -> bool,
) -> io::Result<Vec<Range<u64>>> {
    let pages = usize::try_from(size_bytes.div_ceil(BLOCK_BYTES)).map_err(io::Error::other)?;

    let mut ranges: Vec<Range<u64>> = Vec::new();
    let mut end = 0;
    for window_start in (0..pages).step_by(WINDOW_PAGES) {
        if !should_continue() {
            break;
        }

        let window = window_start..pages.min(window_start + WINDOW_PAGES);
        for part in sys::resident_pages(file, window)?.chunks(PART_PAGES) {
            let start = end;
            end += part.len() as u64 * BLOCK_BYTES;

            // mincore(2) returns a byte per page, whose lowest bit is set if the page is cached.
            // The whole part counts as cached if at least a quarter of its pages are.
            let cached_pages = part.iter().filter(|page| **page & 1 != 0).count();
            if 4 * cached_pages < part.len() {
                continue;
            }

            match ranges.last_mut() {
                Some(last) if last.end == start => last.end = end,
                _ => ranges.push(start..end),
            }
        }
    }

    Ok(ranges)
}
