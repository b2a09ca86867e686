//! Tests for creating, mounting, freezing, growing and unmounting volumes.

use std::assert_matches;
use std::fs::{self, File};
use std::os::unix::fs::{MetadataExt, PermissionsExt};

use dray_volume::{self as volume, BlockSender, CreateError, GrowError, MountError, SendError};

use crate::test_dir::{TestDir, devices, fsck_errors, grow, wait_until, wait_until_detached};
use crate::writer::Writer;

const MIB: u64 = 1 << 20;

#[test]
fn new_volume_is_empty_and_sparse() {
    let place = TestDir::new();
    fs::write(place.path("image.new"), "of an attempt that was interrupted").unwrap();
    let (image, dir) = place.volume(10 << 30);
    assert!(!place.path("image.new").exists());
    assert_eq!(fs::read_dir(&dir).unwrap().count(), 0);
    assert_eq!(dir.metadata().unwrap().permissions().mode() & 0o7777, 0o777);

    let usage = volume::usage(&image, &dir).unwrap();
    assert!(usage.size_bytes > 9 << 30 && usage.free_bytes > 9 << 30, "{usage:?}");
    assert!(usage.used_bytes < MIB && usage.disk_bytes < 10 * MIB, "{usage:?}");
    assert_matches!(volume::create(&image, 10 << 30), Err(CreateError::Exists { .. }));

    assert_matches!(volume::create(&place.path("other"), MIB), Err(CreateError::TooSmall { .. }));
}

#[test]
fn lost_writes_are_reported_until_the_next_mount() {
    let place = TestDir::new();
    let (image, dir) = place.volume(32 * MIB);
    assert!(!volume::has_lost_writes(&dir).unwrap());

    let device = devices(&image).remove(0);
    let name = device.file_name().unwrap().to_str().unwrap();
    fs::write(format!("/sys/fs/ext4/{name}/trigger_fs_error"), "test").unwrap();
    wait_until("the error is reported", || volume::has_lost_writes(&dir).unwrap());

    volume::unmount(&dir).unwrap();
    wait_until_detached(&image);
    volume::mount(&image, &dir).unwrap();
    assert!(!volume::has_lost_writes(&dir).unwrap());
}

#[test]
fn lost_writes_are_reported_without_a_further_write() {
    let place = TestDir::new();
    let (_, disk) = place.volume(32 * MIB);
    let image = disk.join("image");
    let dir = place.dir("thin");
    volume::create(&image, 32 * MIB).unwrap();
    volume::mount(&image, &dir).unwrap();

    let frozen = volume::freeze(&dir).unwrap();
    assert!(!volume::has_lost_writes(&dir).unwrap());
    drop(frozen);

    fs::write(disk.join("filler"), vec![1; 32 << 20]).unwrap_err();
    // Which of the two calls fails depends on when the kernel writes back.
    let _written = fs::write(dir.join("file"), vec![1; 8 << 20]);
    let _synced = volume::sync(&dir);
    wait_until("the loss is reported", || volume::has_lost_writes(&dir).unwrap());
    assert!(volume::freeze(&dir).is_err());

    volume::unmount(&dir).unwrap();
    wait_until_detached(&image);
}

#[test]
fn lost_writes_can_be_checked_after_a_resize_has_split_the_journal() {
    let place = TestDir::new();
    let image = place.path("image");
    let dir = place.dir("volume");
    volume::create(&image, volume::SIZE_BYTES_MIN).unwrap();
    wait_until_detached(&image);
    volume::grow_unmounted(&image, 300 << 30).unwrap();

    volume::mount(&image, &dir).unwrap();
    assert!(!volume::has_lost_writes(&dir).unwrap());
}

#[test]
fn all_sizes_pass_fsck() {
    let place = TestDir::new();
    for size_bytes in [volume::SIZE_BYTES_MIN, 100_000_000, 300 * MIB, 3 << 30, 1 << 40] {
        let image = place.path(&size_bytes.to_string());
        volume::create(&image, size_bytes).unwrap();
        assert_eq!(image.metadata().unwrap().len(), size_bytes.next_multiple_of(4096));
        assert_eq!(fsck_errors(&image), None, "{size_bytes} bytes");
    }
}

#[test]
fn mounts_share_one_loop_device() {
    let place = TestDir::new();
    let (image, dir) = place.volume(32 * MIB);
    volume::mount(&image, &dir).unwrap();

    let other = place.dir("other");
    volume::mount(&image, &other).unwrap();
    assert_eq!(dir.metadata().unwrap().dev(), other.metadata().unwrap().dev());
    assert_eq!(devices(&image).len(), 1);
    volume::unmount(&other).unwrap();
    volume::unmount(&other).unwrap();
    assert_eq!(devices(&image).len(), 1);
    volume::unmount(&dir).unwrap();
    volume::unmount(&place.path("missing")).unwrap();

    wait_until_detached(&image);
}

#[test]
fn invalid_image_fails_to_mount() {
    let place = TestDir::new();
    let image = place.path("image");
    let dir = place.dir("volume");
    File::create(&image).unwrap().set_len(32 * MIB).unwrap();
    assert_matches!(volume::mount(&image, &dir), Err(MountError::Corrupt { .. }));
    wait_until_detached(&image);
    assert!(volume::mount(&place.path("missing"), &dir).is_err());
}

#[test]
fn concurrent_mounts_succeed() {
    let place = TestDir::new();
    std::thread::scope(|scope| {
        for number in 0..8 {
            let image = place.path(&format!("image-{number}"));
            let dir = place.dir(&number.to_string());
            scope.spawn(move || {
                volume::create(&image, 32 * MIB).unwrap();
                volume::mount(&image, &dir).unwrap();
                assert_eq!(devices(&image).len(), 1);
            });
        }
    });
}

#[test]
fn freeze_rejects_non_volumes() {
    let place = TestDir::new();
    let (image, dir) = place.volume(32 * MIB);
    let plain = place.dir("plain");
    for other in [&plain, &dir.join("missing")] {
        assert!(volume::freeze(other).is_err());
    }

    fs::create_dir(dir.join("inner")).unwrap();
    assert_matches!(volume::freeze(&dir.join("inner")), Err(MountError::NotMounted { .. }));
    assert_matches!(
        BlockSender::open(&image, &plain),
        Err(SendError::Mount(MountError::NotMounted { .. }))
    );

    let frozen = volume::freeze(&dir).unwrap();
    let again = volume::freeze(&dir).unwrap();
    drop((frozen, again));
    volume::thaw(&dir).unwrap();

    fs::write(dir.join("file"), "written after the thaw").unwrap();
}

#[test]
fn frozen_volume_can_be_unmounted() {
    let place = TestDir::new();
    let (image, dir) = place.volume(32 * MIB);
    let frozen = volume::freeze(&dir).unwrap();
    volume::unmount(&dir).unwrap();
    drop(frozen);
    wait_until_detached(&image);
    assert_eq!(fsck_errors(&image), None);
}

#[test]
fn unmount_flushes_despite_other_mount() {
    const CONTENT: &[u8] = b"the task's last write";

    let place = TestDir::new();
    let (image, dir) = place.volume(32 * MIB);
    let other = place.dir("other");
    volume::mount(&image, &other).unwrap();
    fs::write(dir.join("file"), CONTENT).unwrap();
    volume::unmount(&dir).unwrap();

    let on_disk = fs::read(&image).unwrap();
    volume::unmount(&other).unwrap();
    assert!(on_disk.chunks(1024).any(|block| block.starts_with(CONTENT)));
}

#[test]
fn busy_volume_fails_to_unmount() {
    let place = TestDir::new();
    let (_, dir) = place.volume(32 * MIB);
    let file = File::create(dir.join("file")).unwrap();
    assert_matches!(volume::unmount(&dir), Err(MountError::Busy { .. }));
    drop(file);
    volume::unmount(&dir).unwrap();
}

#[test]
fn grows_offline() {
    let place = TestDir::new();
    let (image, dir) = place.volume(32 * MIB);
    fs::write(dir.join("file"), "content").unwrap();
    volume::unmount(&dir).unwrap();
    wait_until_detached(&image);

    // An online resize was interrupted after it had extended the image.
    fs::write(place.path("image.growing"), "").unwrap();
    File::options().write(true).open(&image).unwrap().set_len(64 * MIB).unwrap();
    assert!(volume::needs_to_grow(&image, 64 * MIB).unwrap());

    volume::grow_unmounted(&image, 64 * MIB).unwrap();
    assert!(!volume::needs_to_grow(&image, 64 * MIB).unwrap());
    assert_eq!(fsck_errors(&image), None);
    volume::mount(&image, &dir).unwrap();
    assert!(volume::usage(&image, &dir).unwrap().size_bytes > 48 * MIB);

    let names: Vec<_> =
        fs::read_dir(&dir).unwrap().map(|entry| entry.unwrap().file_name()).collect();
    assert_eq!(names, ["file"]);

    volume::unmount(&dir).unwrap();
}

#[test]
fn mounted_volume_is_not_resized_offline() {
    let place = TestDir::new();
    let (image, _) = place.volume(32 * MIB);
    let refused = volume::grow_unmounted(&image, 64 * MIB);
    assert_matches!(refused, Err(GrowError::Mounted { .. }));
    assert_eq!(image.metadata().unwrap().len(), 32 * MIB);
}

#[test]
fn offline_resize_on_a_full_disk_is_repaired() {
    let place = TestDir::new();
    let (_, disk) = place.volume(64 * MIB);
    let image = disk.join("image");
    let dir = place.dir("thin");
    volume::create(&image, 256 * MIB).unwrap();
    volume::mount(&image, &dir).unwrap();
    fs::write(dir.join("file"), "content").unwrap();
    volume::unmount(&dir).unwrap();
    wait_until_detached(&image);

    let filler = disk.join("filler");
    fs::write(&filler, vec![1; 64 << 20]).unwrap_err();
    let file = File::options().write(true).open(&filler).unwrap();
    file.set_len(file.metadata().unwrap().len() - (256 << 10)).unwrap();
    drop(file);

    // The disk may be too full for the repair too.
    match volume::grow_unmounted(&image, 200 << 30).unwrap_err() {
        GrowError::Tool { .. } => assert_eq!(fsck_errors(&image), None),
        error => assert_matches!(error, GrowError::Unrepaired { .. }),
    }

    fs::remove_file(filler).unwrap();
    if volume::has_unfinished_resize(&image) {
        volume::repair_unfinished_resize(&image).unwrap();
    }
    assert_eq!((fsck_errors(&image), image.metadata().unwrap().len()), (None, 256 * MIB));

    volume::grow_unmounted(&image, 200 << 30).unwrap();
    assert_eq!(fsck_errors(&image), None);
    volume::mount(&image, &dir).unwrap();
    assert_eq!(fs::read_to_string(dir.join("file")).unwrap(), "content");
    assert_eq!(fs::read_dir(&dir).unwrap().count(), 1);
    volume::unmount(&dir).unwrap();
    wait_until_detached(&image);
}

#[test]
fn grows_online() {
    let place = TestDir::new();
    let (image, dir) = place.volume(32 * MIB);
    let writer = Writer::start("everything", &dir);

    for size_bytes in [64 * MIB, 3 << 30, 3 << 30] {
        let has_grown = grow(&image, size_bytes);
        assert!(!has_grown || volume::usage(&image, &dir).unwrap().size_bytes > size_bytes * 3 / 4);
    }

    assert_matches!(volume::grow(&image, 16 * MIB), Err(GrowError::Shrink { .. }));
    drop(writer);
    volume::unmount(&dir).unwrap();
    assert_eq!(fsck_errors(&image), None);
    grow(&image, 4 << 30);
    assert_eq!(fsck_errors(&image), None);

    wait_until_detached(&image);
}

/// A backup and a replica may take their snapshots at the same time.
#[test]
fn stays_frozen_until_last_guard_drops() {
    let place = TestDir::new();
    let (_, dir) = place.volume(32 * MIB);
    let is_frozen = || {
        // Freezing fails if the volume is frozen already.
        let fsfreeze = |flag| {
            std::process::Command::new("fsfreeze").arg(flag).arg(&dir).output().unwrap().status
        };
        !(fsfreeze("-f").success() && fsfreeze("-u").success())
    };

    let one = volume::freeze(&dir).unwrap();
    let other = volume::freeze(&dir).unwrap();
    drop(one);
    assert!(is_frozen() && other.is_still_frozen());
    volume::thaw(&dir).unwrap();
    assert!(!is_frozen() && !other.is_still_frozen());

    let later = volume::freeze(&dir).unwrap();
    drop(other);
    assert!(is_frozen() && later.is_still_frozen());
    drop(later);

    assert!(!is_frozen());
}

#[test]
fn grows_without_free_inodes() {
    let place = TestDir::new();
    let (image, dir) = place.volume(16 * MIB);
    let files =
        (0..).take_while(|number| fs::write(dir.join(format!("{number}")), "").is_ok()).count();
    let full = volume::usage(&image, &dir).unwrap();
    assert!(full.free_inodes == 0 && full.used_inodes >= files as u64, "{full:?}");
    volume::unmount(&dir).unwrap();
    wait_until_detached(&image);
    let at_rest = volume::usage_at_rest(&image).unwrap();
    assert_eq!(
        (at_rest.used_inodes, at_rest.free_inodes, at_rest.used_bytes),
        (full.used_inodes, 0, full.used_bytes)
    );

    // An earlier resize was interrupted before it had changed anything.
    fs::write(place.path("image.resizing"), "").unwrap();
    volume::repair_unfinished_resize(&image).unwrap();
    assert!(!volume::has_unfinished_resize(&image));
    assert_eq!(fsck_errors(&image), None);

    volume::grow_unmounted(&image, 256 * MIB).unwrap();
    volume::mount(&image, &dir).unwrap();
    fs::write(dir.join("one more"), "").unwrap();
    assert!(volume::usage(&image, &dir).unwrap().size_bytes > 200 * MIB);
}
