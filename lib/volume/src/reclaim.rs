//! Frees the space of a deleted image gradually.
//!
//! A file system that is mounted with `discard` trims a deleted file at once, which on some disks
//! stalls all other I/O for a second per GiB. So the image is kept open after its deletion, and
//! truncated in steps. If this process exits meanwhile, the kernel frees the rest.

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::thread;
use std::time::Duration;

use rustix::fs::fstatvfs;

use crate::sys;

/// The pause after each step that frees blocks. Like the least size of a step below, it is a
/// judgment: slower leaves more of the disk to tasks, but returns the space later.
const STEP_INTERVAL: Duration = Duration::from_millis(100);
/// The least size of a step: 80 MiB per second at [`STEP_INTERVAL`].
const STEP_BYTES_MIN: u64 = 8 << 20;
/// Two minutes, because the scheduler already counts the space as free.
const STEPS_MAX: u64 = 1200;
/// A smaller image, or the rest of one, is freed at once. That is too brief for tasks to notice.
const GRADUAL_BYTES_MIN: u64 = 128 << 20;

/// Takes an image that was opened for writing and then deleted, and frees its space in the
/// background.
pub fn reclaim_gradually(image: File) {
    if is_last_reference(&image) && can_wait(&image).unwrap_or(false) {
        // After any error, closing the file frees it.
        let _detached = thread::Builder::new().name("reclaim".into()).spawn(move || shrink(&image));
    }
}

/// An export or a loop device may still be reading the image.
fn is_last_reference(image: &File) -> bool {
    image.metadata().is_ok_and(|metadata| metadata.nlink() == 0) && sys::is_only_opener(image)
}

fn shrink(image: &File) -> io::Result<()> {
    let mut metadata = image.metadata()?;
    let step_bytes = STEP_BYTES_MIN.max(metadata.len() / STEPS_MAX);
    while metadata.len() > 0 && can_wait(image)? {
        let blocks_before = metadata.blocks();
        image.set_len(metadata.len().saturating_sub(step_bytes))?;

        metadata = image.metadata()?;
        if metadata.blocks() < blocks_before {
            thread::sleep(STEP_INTERVAL);
        }
    }

    Ok(())
}

/// Returns whether a quarter of the disk is free, and there is room for another volume of this
/// size.
fn can_wait(image: &File) -> io::Result<bool> {
    let held_bytes = image.metadata()?.blocks() * 512;
    let disk = fstatvfs(image)?;
    let available_bytes = disk.f_bavail * disk.f_frsize;
    let used_bytes = disk.f_blocks.saturating_sub(disk.f_bfree) * disk.f_frsize;

    Ok((GRADUAL_BYTES_MIN..available_bytes).contains(&held_bytes)
        && available_bytes > used_bytes / 3)
}

#[cfg(test)]
mod tests {
    use rustix::fs::{FallocateFlags, fallocate};

    use super::*;

    #[test]
    fn image_shrinks_if_the_disk_has_room() {
        let image = tempfile::tempfile_in("/var/tmp").unwrap();
        fallocate(&image, FallocateFlags::empty(), 0, GRADUAL_BYTES_MIN).unwrap();
        let has_room = can_wait(&image).unwrap();

        shrink(&image).unwrap();

        assert_eq!(image.metadata().unwrap().len() < GRADUAL_BYTES_MIN, has_room);
    }

    #[test]
    fn image_with_a_name_or_a_reader_is_left_alone() {
        let (image, path) = tempfile::NamedTempFile::new_in("/var/tmp").unwrap().into_parts();
        assert!(!is_last_reference(&image), "it has a name");

        let _reader = File::open(&path).unwrap();
        path.close().unwrap();
        assert!(!is_last_reference(&image), "it has a reader");

        assert!(is_last_reference(&tempfile::tempfile_in("/var/tmp").unwrap()));
    }
}
