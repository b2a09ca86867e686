//! Finds mapped files of the image that have been overwritten since.
//!
//! Such a mapping keeps showing the image's bytes ("Non-standard behavior" in the kernel's
//! overlayfs.rst). After a migration it would show the new ones, in the middle of running code.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::{fs, io};

use dray_process::kernel::KernelStruct;
use dray_process::maps::map_files_path;
use dray_process::ranges::Span;
use dray_process::vmas::{self, Vma};

use super::facts;
use super::report::Blocker;
use crate::spec::DumpSpec;

/// The kernel's `NAME_MAX`.
const NAME_BYTES_MAX: usize = 255;

/// Returns a blocker if one of a container's `pids` maps a file of its image that has been
/// overwritten since. `upper_dir` is the overlayfs upper directory of the container's root.
///
/// The result is exact only for a frozen container, so the search is repeated during the freeze. In
/// a running one, a file can be missed if one of its mappings goes away meanwhile.
///
/// # Errors
/// Fails if the mappings or the kernel's structs can't be read.
pub fn find_overwritten_mapping(
    spec: &DumpSpec,
    pids: &[i32],
    upper_dir: &Path,
) -> io::Result<Option<Blocker>> {
    let mut seen = BTreeSet::new();
    for &pid in pids {
        for vma in vmas::list_files(pid)? {
            // Mappings of the same open file need only one check.
            if !seen.insert(vma.file) {
                continue;
            }

            let link = map_files_path(pid, Span { start: vma.start, end: vma.end });
            let Ok(path) = fs::read_link(&link) else { continue };
            let overwritten = is_overwritten(&vma, &path, spec, upper_dir);
            if matches!(overwritten, Ok(false)) {
                continue;
            }

            // A running process may have unmapped the file, and the kernel freed its structs. So
            // trust a "yes", or an error, only if the mapping is still there.
            let is_current = vmas::list_files(pid)?.contains(&vma)
                && fs::read_link(link).is_ok_and(|now| now == path);
            if is_current && overwritten? {
                return Ok(Some(Blocker::Overwritten { process: facts::name(pid), path }));
            }
        }
    }

    Ok(None)
}

/// Returns whether mapping `path` again might show other bytes than `vma` does.
///
/// # Errors
/// Fails if the kernel's structs can't be read.
pub fn is_overwritten(
    vma: &Vma,
    path: &Path,
    spec: &DumpSpec,
    upper_dir: &Path,
) -> io::Result<bool> {
    // Files in the container's other mounts, such as volumes, don't come from the image.
    if spec.mounts.iter().any(|mount| path.starts_with(mount)) {
        return Ok(false);
    }
    // A file without a copy in the upper directory has never been changed.
    let upper_path = upper_dir.join(path.strip_prefix("/").unwrap_or(path));
    let upper = match upper_path.symlink_metadata() {
        Err(cause)
            if matches!(cause.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) =>
        {
            return Ok(false);
        }
        // With " (deleted)" appended, a name can be longer than that of any file.
        Err(_) if path.file_name().is_some_and(|name| name.len() > NAME_BYTES_MAX) => {
            return Ok(false);
        }
        found => found?,
    };

    maps_other_version(vma, &upper)
}

/// Returns whether `vma` maps the image's version of a file that has changed to `current`.
///
/// # Errors
/// Fails if the kernel's structs can't be read.
pub fn maps_other_version(vma: &Vma, current: &fs::Metadata) -> io::Result<bool> {
    // A copy-up for chmod(2) or rename(2) keeps the size and the time, whose member was renamed
    // twice.
    let mapped = KernelStruct::read("file", vma.file)?.follow("f_inode", "inode")?;
    let old_name =
        ["i_mtime.tv_sec", "__i_mtime.tv_sec"].into_iter().find(|name| mapped.has_member(name));
    let modified = mapped.get::<u64>(old_name.unwrap_or("i_mtime_sec"))?.cast_signed();
    let has_changed = modified != current.mtime() || mapped.get::<u64>("i_size")? != current.size();
    Ok(has_changed && mapped.get::<u64>("i_ino")? != current.ino())
}
