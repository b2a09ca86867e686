//! A thick image keeps its space, and transfers skip what it hasn't written.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use dray_volume::{self as volume, BlockSender, ImageAtRest, LocalReplica, ReplicaLink};

use crate::test_dir::{HostDisk, TestDir, wait_until_detached};

const MIB: u64 = 1 << 20;
const SIZE_BYTES: u64 = 96 * MIB;

#[test]
fn allocation_is_all_or_nothing() {
    let image = tempfile::NamedTempFile::new().unwrap();
    let allocate = |spare_bytes| {
        let is_done = volume::allocate(image.path(), MIB, spare_bytes).is_ok();
        (is_done, allocated_bytes(image.path()) > 0)
    };
    assert_eq!([u64::MAX, 0, u64::MAX].map(allocate), [(false, false), (true, true), (true, true)]);
}

#[test]
fn thick_volume_keeps_its_space_on_ext4() {
    check_thick_volume(&HostDisk::new("ext4", 400 * MIB));
}

#[test]
fn thick_volume_keeps_its_space_on_tmpfs() {
    check_thick_volume(&HostDisk::new("tmpfs", 256 * MIB));
}

#[test]
fn thick_volume_keeps_its_space_on_btrfs() {
    check_thick_volume(&HostDisk::new("btrfs", 512 * MIB));
}

#[test]
fn mounted_volume_becomes_thick_and_thin() {
    let place = TestDir::new();
    let (image, dir) = place.volume(SIZE_BYTES);

    volume::allocate(&image, SIZE_BYTES, 0).unwrap();
    volume::keep_thick(&dir).unwrap();
    write_and_delete(&dir, 20);
    // Unmounting waits for any discards.
    volume::unmount(&dir).unwrap();
    volume::mount(&image, &dir).unwrap();
    assert!(allocated_bytes(&image) >= SIZE_BYTES);

    volume::make_thin(&image, &dir).unwrap();
    assert!(allocated_bytes(&image) < 16 * MIB);

    volume::limit(&image, &dir, 10 * MIB).unwrap();
    let error = write(&dir.join("file"), 12).unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::StorageFull);
    volume::limit(&image, &dir, u64::MAX).unwrap();
    write(&dir.join("file"), 12).unwrap();
}

fn check_thick_volume(disk: &HostDisk) {
    let place = TestDir::new();
    let image = disk.root().join("image");
    volume::create(&image, SIZE_BYTES).unwrap();
    volume::allocate(&image, SIZE_BYTES, 0).unwrap();
    let dir = place.dir("volume");
    volume::mount(&image, &dir).unwrap();

    let replica_dir = disk.root().join("replica");
    fs::create_dir(&replica_dir).unwrap();
    let mut replica = LocalReplica::open(&replica_dir, SIZE_BYTES, ReplicaLink::default()).unwrap();
    replica.allocate(SIZE_BYTES, 0).unwrap();

    write(&dir.join("kept"), 4).unwrap();
    write(&dir.join("large"), 20).unwrap();
    let sent_bytes = replicate(&image, &dir, &mut replica);
    assert!((24 * MIB..30 * MIB).contains(&sent_bytes), "{sent_bytes}");

    // Deleted files leave both images, which stay thick.
    fs::remove_file(dir.join("large")).unwrap();
    volume::sync(&dir).unwrap();
    volume::trim(&image, &dir, 0).unwrap();
    replicate(&image, &dir, &mut replica);
    for copy in [&image, replica.path()] {
        assert!(volume::data_bytes(copy).unwrap() < 10 * MIB, "{copy:?}");
        assert!(allocated_bytes(copy) >= SIZE_BYTES, "{copy:?}");
    }

    // The second time, blocks are overwritten.
    for _ in 0..2 {
        let _full = disk.fill();
        write_and_delete(&dir, 50);
    }
    assert!(!volume::has_lost_writes(&dir).unwrap());

    volume::unmount(&dir).unwrap();
    wait_until_detached(&image);
    let _check = volume::check_mount(&image, 0).unwrap();
    fs::read(&image).unwrap();
    let sent = ImageAtRest::open(&image).unwrap().send(&mut io::sink()).unwrap();
    assert!(sent.data_bytes < 10 * MIB && allocated_bytes(&image) >= SIZE_BYTES, "{sent:?}");
}

/// Sends a snapshot, and returns its bytes of data.
fn replicate(image: &Path, dir: &Path, replica: &mut LocalReplica) -> u64 {
    let mut sender = BlockSender::open(image, dir).unwrap();
    let mut baseline = Vec::new();
    replica.start_resync(None, &mut baseline).unwrap();
    sender.resync(&mut &baseline[..]).unwrap();

    let mut round = Vec::new();
    let sent = sender.send_final(&mut round, &volume::freeze(dir).unwrap()).unwrap();
    replica.receive(&round[..]).unwrap();
    LocalReplica::commit(std::slice::from_mut(replica)).unwrap();
    sent.data_bytes
}

fn write(path: &Path, mib: usize) -> io::Result<()> {
    let mut file = File::create(path)?;
    file.write_all(&vec![1; mib << 20])?;
    file.sync_all()
}

fn write_and_delete(dir: &Path, mib: usize) {
    write(&dir.join("file"), mib).unwrap();
    fs::remove_file(dir.join("file")).unwrap();
    volume::sync(dir).unwrap();
}

fn allocated_bytes(image: &Path) -> u64 {
    image.metadata().unwrap().blocks() * 512
}
