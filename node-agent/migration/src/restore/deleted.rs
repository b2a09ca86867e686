//! Hands a container's pre-copied deleted files to CRIU. These are files that a process still has
//! open or mapped after unlinking them. CRIU doesn't create them, so this module sets their size,
//! owner, mode and times in its place.

use std::fs::{self, File, FileTimes};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::time::{Duration, SystemTime};

use dray_criu::ghosts::{self, Ghost};
use dray_criu::memfds::MemfdAttributes;
use dray_linux::error::OsContext;
use dray_memory::pages::{MemfdKind, ReceivedMemfd};

use super::memfds::set_attributes;
use super::{RestoreError, RestoreSpec};

/// Makes the CRIU images refer to the pre-copied deleted files instead of *ghosts*, which are
/// CRIU's own copies of such files. The images are validated afterwards.
///
/// Each file arrives in the root of its mount under a temporary name. This function replaces that
/// name with one hard link, a *stand-in*, for each use of the file in the images. CRIU removes a
/// stand-in once it has opened the file, which leaves the file deleted again.
pub(super) fn hand_over(
    spec: &RestoreSpec,
    received: &[ReceivedMemfd],
) -> Result<(), RestoreError> {
    let has_deleted =
        received.iter().any(|file| matches!(file.origin.kind, MemfdKind::Deleted { .. }));
    if !has_deleted {
        return Ok(());
    }

    let ghosts = ghosts::list(&spec.images)?;
    for ReceivedMemfd { origin, .. } in received {
        let MemfdKind::Deleted { mount } = &origin.kind else { continue };
        // A mount that isn't listed is the container's root.
        let mount_on_node = spec
            .mounts
            .iter()
            .find(|candidate| candidate.path == *mount)
            .map_or(&spec.root, |candidate| &candidate.source);

        let temporary_name = origin.temporary_name();
        let id = [origin.device, origin.inode];
        let file = mount_on_node.join(&temporary_name);
        let path_in_container = mount.join(&temporary_name);

        // A file can have several ghosts: CRIU makes one for each use if the inode number has more
        // than 32 bits.
        for ghost in ghosts.iter().filter(|ghost| ghost.id == id) {
            // A ghost without a size is a small file whose content is in the images, so CRIU
            // restores it without our copy.
            let Some(size) = ghost.size else { continue };
            apply_ghost_attributes(&file, ghost, size, spec)
                .context("set the size, owner and times of a deleted file")?;
            for suffix in ghosts::use_stand_ins(&spec.images, ghost, &path_in_container)? {
                fs::hard_link(&file, mount_on_node.join(format!("{temporary_name}{suffix}")))
                    .path_context("link", &file)?;
            }
        }

        fs::remove_file(&file).path_context("remove", &file)?;
    }

    Ok(())
}

fn apply_ghost_attributes(
    path: &Path,
    ghost: &Ghost,
    size: u64,
    spec: &RestoreSpec,
) -> io::Result<()> {
    let file = File::options().write(true).custom_flags(libc::O_NOFOLLOW).open(path)?;
    let Ghost { uid, gid, mode, times, .. } = *ghost;
    set_attributes(file.as_fd(), MemfdAttributes { uid, gid, mode, size, seals: 0 }, spec)?;

    let [accessed, modified] = times.map(|[seconds, microseconds]| {
        let since =
            Duration::from_secs(seconds).saturating_add(Duration::from_micros(microseconds));
        SystemTime::UNIX_EPOCH.checked_add(since).unwrap_or(SystemTime::UNIX_EPOCH)
    });
    file.set_times(FileTimes::new().set_accessed(accessed).set_modified(modified))
}
