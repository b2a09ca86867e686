//! Checksums of all migrated memory and files, for the `verify: contents` setting. The source and
//! target nodes each compute them from their own data, independently of dirty tracking.
//!
//! Zeros, holes and absent pages hash the same, because an application can't distinguish them by
//! reading.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;

use rustix::fs::{Advice, SeekFrom, fadvise, seek};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use twox_hash::XxHash3_64;

use crate::ranges::PAGE;

/// Granularity at which a checksum mismatch is located. Smaller regions locate it better, but each
/// takes an entry.
const REGION_BYTES: u64 = 1 << 20;
/// Maximum total number of checksummed items (such as files) and 1 MiB regions. The container
/// controls their number, and the node agent holds them in memory. Allows for 4 TiB, or four
/// million files.
const ENTRIES_MAX: usize = 4 << 20;
/// Maximum number of checksum mismatches listed in an error message. Few, because one cause tends
/// to produce many.
const NAMED_DIFFERENCES_MAX: usize = 3;

/// Content checksums of named items, such as files or the memory of processes.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Checksums {
    items: BTreeMap<String, ItemChecksums>,
    #[serde(skip)]
    entries: usize,
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct ItemChecksums {
    /// Metadata that must match in addition to the content, such as a file's mode and size.
    attributes: String,
    /// Checksum of each 1 MiB region that isn't all zeros, keyed by region index.
    regions: BTreeMap<u64, u64>,
}

/// The checksums of memory or file contents differ between a migration's source and target nodes.
#[derive(Debug, thiserror::Error)]
#[error("content verification failed: {0}")]
pub struct ContentsDiffer(String);

impl Checksums {
    /// Computes the checksums of a volume's disk image, bypassing cached pages to read what is on
    /// disk. The sorted ranges `zeroed` count as holes.
    ///
    /// # Errors
    /// Fails if the image can't be read, or has more data than the limit on checksum entries
    /// allows.
    pub fn of_image(name: &str, path: &Path, zeroed: &[Range<u64>]) -> io::Result<Self> {
        let image = File::open(path)?;
        let mut sums = Self::default();
        let size = image.metadata()?.len();
        fadvise(&image, 0, None, Advice::DontNeed)?;
        // Readahead would make allocated but unwritten blocks look like data.
        fadvise(&image, 0, None, Advice::Random)?;
        sums.add_item(name, format!("{size} bytes"))?;

        let mut start = 0;
        for hole in zeroed.iter().chain([&(size..size)]) {
            sums.add_file(name, &image, start..hole.start, start)?;
            start = hole.end;
        }
        fadvise(&image, 0, None, Advice::DontNeed)?;
        Ok(sums)
    }

    /// Compares the content checksums from a migration's source node (`self`) with those from its
    /// target node.
    ///
    /// # Errors
    /// Lists the first few differences.
    pub fn compare(&self, target: &Self) -> Result<(), ContentsDiffer> {
        let names: BTreeSet<&String> = self.items.keys().chain(target.items.keys()).collect();
        let mut differences = names.into_iter().filter_map(|name| {
            Some(format!("{name} {}", difference(self.items.get(name), target.items.get(name))?))
        });
        let mut named: Vec<_> = differences.by_ref().take(NAMED_DIFFERENCES_MAX).collect();

        named.extend(
            Some(differences.count())
                .filter(|more| *more > 0)
                .map(|more| format!("and {more} more")),
        );

        if named.is_empty() { Ok(()) } else { Err(ContentsDiffer(named.join("; "))) }
    }

    /// Registers an item to checksum, such as a file or a process's memory, and its metadata. Must
    /// be called before adding the item's content.
    ///
    /// # Errors
    /// Fails without adding the item if the limit on checksum entries (items plus MiB of data) is
    /// exceeded.
    pub fn add_item(&mut self, name: &str, attributes: String) -> io::Result<()> {
        // A long path counts as several entries.
        self.count(1 + (name.len() + attributes.len()) / 128)?;
        self.items.insert(name.to_owned(), ItemChecksums { attributes, regions: BTreeMap::new() });
        Ok(())
    }

    /// Adds `bytes`, at a page-aligned position, to the checksums of the file or process memory
    /// called `name`. Calls may come in any order.
    ///
    /// # Errors
    /// Fails with `NotFound` if `name` wasn't registered with `add_item`. Also fails if the limit
    /// on checksum entries is exceeded.
    pub fn add(&mut self, name: &str, position: u64, bytes: &[u8]) -> io::Result<()> {
        let regions = &mut self.items.get_mut(name).ok_or(io::ErrorKind::NotFound)?.regions;
        let known = regions.len();
        for (at, page) in (position..).step_by(PAGE).zip(bytes.chunks(PAGE)) {
            if page != &[0; PAGE][..page.len()] {
                let sum = regions.entry(at / REGION_BYTES).or_default();
                *sum = sum.wrapping_add(XxHash3_64::oneshot_with_seed(at, page));
            }
        }

        let added = regions.len() - known;
        self.count(added)
    }

    /// Adds a page-aligned range of `file` to the checksums of the item called `name`, at
    /// `position`. Holes are skipped, because reading them would allocate pages in shared memory.
    ///
    /// # Errors
    /// Fails if the file can't be read or shrinks meanwhile, or if `add` fails. A part of the range
    /// may already be added.
    pub fn add_file(
        &mut self,
        name: &str,
        file: &File,
        range: Range<u64>,
        position: u64,
    ) -> io::Result<()> {
        let mut buffer = Vec::new();
        for_each_extent(file, range.clone(), |Range { start: mut at, end }| {
            while at < end {
                buffer.resize(usize::try_from((end - at).min(REGION_BYTES)).unwrap_or(PAGE), 0);
                file.read_exact_at(&mut buffer, at)?;
                self.add(name, position + (at - range.start), &buffer)?;
                at += buffer.len() as u64;
            }
            Ok(())
        })
    }

    fn count(&mut self, entries: usize) -> io::Result<()> {
        self.entries += entries;
        if self.entries > ENTRIES_MAX {
            return Err(io::Error::other(format!(
                "content verification exceeds the limit of {ENTRIES_MAX} entries (files plus MiB \
                 of data)"
            )));
        }
        Ok(())
    }
}

/// Calls `visit` for each data extent (non-hole) in a page-aligned range of a file. Extents start
/// on a page boundary and end on one or at the end of the file.
///
/// # Errors
/// Stops at the first error of fstat(2), lseek(2) or `visit`.
pub fn for_each_extent(
    file: &File,
    range: Range<u64>,
    mut visit: impl FnMut(Range<u64>) -> io::Result<()>,
) -> io::Result<()> {
    let mut at = range.start;
    let end = range.end.min(file.metadata()?.len());
    while at < end {
        let data_start = match seek(file, SeekFrom::Data(at)) {
            Ok(offset) => offset,
            // The rest of the file is a hole.
            Err(Errno::NXIO) => break,
            Err(errno) => return Err(errno.into()),
        };
        if data_start >= end {
            break;
        }
        let data_end = seek(file, SeekFrom::Hole(data_start))?;

        let extent_start = data_start - data_start % PAGE as u64;
        let extent_end = data_end.next_multiple_of(PAGE as u64).min(end);
        visit(extent_start..extent_end)?;
        at = extent_end;
    }

    Ok(())
}

/// Describes how a checksummed file or process memory differs between a migration's source and
/// target, as a phrase to follow its name. Returns `None` if they are the same.
fn difference(source: Option<&ItemChecksums>, target: Option<&ItemChecksums>) -> Option<String> {
    let (source, target) = match (source, target) {
        (Some(source), Some(target)) => (source, target),
        (Some(_), None) => return Some("is missing on the target".to_owned()),
        (None, _) => return Some("exists only on the target".to_owned()),
    };

    if source.attributes != target.attributes {
        return Some(format!(
            "has {} on the source, and {} on the target",
            source.attributes, target.attributes
        ));
    }

    let regions = source.regions.keys().chain(target.regions.keys());
    let different: BTreeSet<_> =
        regions.filter(|region| source.regions.get(region) != target.regions.get(region)).collect();
    // If no region differs, the two are the same.
    let first_offset = different.first()?.saturating_mul(REGION_BYTES);

    let more = if different.len() > 1 {
        format!(" and in {} more", different.len() - 1)
    } else {
        String::new()
    };
    Some(format!("differs in the MiB at {first_offset:#x}{more}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn of_file(size: u64, content: &[(u64, &[u8])]) -> Checksums {
        let file = tempfile::NamedTempFile::new().unwrap();
        file.as_file().set_len(size).unwrap();
        for (offset, data) in content.iter() {
            file.as_file().write_all_at(data, *offset).unwrap();
        }
        Checksums::of_image("disk", file.path(), &[]).unwrap()
    }

    #[test]
    fn locates_differences_and_treats_zeros_as_holes() {
        let size = 3 * MIB + 5;
        let a = (MIB, &b"a"[..]);
        let b = (3 * MIB + 4, &b"b"[..]);
        for (target, expected) in [
            (of_file(size, &[a, b, (2 * MIB, &[0; 9000])]), None),
            (of_file(size, &[a]), Some("disk differs in the MiB at 0x300000")),
            (of_file(size, &[a, b, (7, b"x")]), Some("disk differs in the MiB at 0x0")),
            (
                of_file(size, &[(MIB + 4096, b"a")]),
                Some("disk differs in the MiB at 0x100000 and in 1 more"),
            ),
            (
                of_file(size + 1, &[a, b]),
                Some("disk has 3145733 bytes on the source, and 3145734 bytes on the target"),
            ),
            (Checksums::default(), Some("disk is missing on the target")),
        ] {
            let found = of_file(size, &[a, b]).compare(&target).err();
            assert_eq!(found.as_ref().map(|found| found.0.as_str()), expected);
        }

        assert!(Checksums::default().compare(&of_file(1, &[])).is_err());
    }
}
