//! Tests that a volume copied while it is being written to ends up identical to its source.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::fs::{self, OpenOptions};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

use dray_volume::{self as volume, BlockReceiver, BlockSender, VolumeRoundStats};

use crate::test_dir::{TestDir, fsck_errors, grow, wait_until};
use crate::writer::Writer;

const MIB: u64 = 1 << 20;

/// Returns the inode number, mode, link count and content of each file and directory, keyed by
/// path.
fn content(dir: &Path) -> BTreeMap<PathBuf, (u64, u32, u64, Vec<u8>)> {
    let mut found = BTreeMap::new();
    let mut left = vec![dir.to_owned()];
    while let Some(path) = left.pop() {
        let about = path.metadata().unwrap();
        let content = if about.is_dir() {
            left.extend(fs::read_dir(&path).unwrap().map(|entry| entry.unwrap().path()));
            Vec::new()
        } else {
            fs::read(&path).unwrap()
        };
        let name = path.strip_prefix(dir).unwrap().to_owned();
        found.insert(name, (about.ino(), about.mode(), about.nlink(), content));
    }

    found
}

/// A volume transfer in progress.
struct Transfer {
    source: BlockSender,
    target: BlockReceiver,
    stream: Vec<u8>,
}

impl Transfer {
    fn start(place: &TestDir, image: &Path, dir: &Path) -> Self {
        let target = BlockReceiver::open(&place.path("copy"), 1 << 30).unwrap();
        Self { source: BlockSender::open(image, dir).unwrap(), target, stream: Vec::new() }
    }

    fn round(&mut self, should_continue: &dyn Fn() -> bool) -> VolumeRoundStats {
        self.stream.clear();
        let sent = self.source.send_while(&mut self.stream, should_continue).unwrap();
        assert_eq!(self.target.apply(&self.stream[..]).unwrap(), sent);
        sent
    }

    /// Sends the final round, mounts the copy, and compares it with the source volume.
    fn finish(mut self, place: &TestDir, dir: &Path) {
        volume::sync(dir).unwrap();
        let frozen = volume::freeze(dir).unwrap();
        self.stream.clear();
        self.source.send_final(&mut self.stream, &frozen).unwrap();
        self.target.apply(&self.stream[..]).unwrap();
        self.target.finish().unwrap();

        let (copy, mounted) = (place.path("copy"), place.dir("mounted-copy"));
        assert_eq!(fsck_errors(&copy), None);
        volume::mount(&copy, &mounted).unwrap();

        let source = content(dir);
        let target = content(&mounted);
        assert_eq!(source.keys().collect::<Vec<_>>(), target.keys().collect::<Vec<_>>());

        let different: Vec<_> = source
            .iter()
            .filter(|(path, about)| target[*path] != **about)
            .map(|(path, _)| path)
            .collect();
        assert!(different.is_empty(), "{different:?}");
    }
}

#[test]
fn migrates_under_concurrent_writes() {
    let place = TestDir::new();
    let (image, dir) = place.volume(256 * MIB);
    fs::write(dir.join("still"), vec![7; 20 << 20]).unwrap();

    let writer = Writer::start("everything", &dir);
    let mut copying = Transfer::start(&place, &image, &dir);
    for round in 0..6 {
        // Some rounds stop early, including the first.
        let pieces = Cell::new(0);
        let should_continue = || pieces.replace(pieces.get() + 1) < 10 || round % 3 != 0;
        copying.round(&should_continue);
        thread::sleep(Duration::from_millis(200));
    }

    writer.stop();
    copying.finish(&place, &dir);
}

#[test]
fn grows_during_migration() {
    let place = TestDir::new();
    let (image, dir) = place.volume(32 * MIB);
    let writer = Writer::start("everything", &dir);
    let mut copying = Transfer::start(&place, &image, &dir);
    copying.round(&|| true);

    let has_grown = grow(&image, 512 * MIB);
    fs::write(dir.join("large"), vec![3; if has_grown { 200 << 20 } else { 2 << 20 }]).unwrap();
    copying.round(&|| true);
    writer.stop();
    copying.finish(&place, &dir);
    assert_eq!(
        place.path("copy").metadata().unwrap().len(),
        if has_grown { 512 } else { 32 } * MIB
    );
}

#[test]
fn resends_only_written_blocks() {
    let place = TestDir::new();
    let (image, dir) = place.volume(128 * MIB);
    fs::write(dir.join("file"), vec![1; 40 << 20]).unwrap();

    let mut copying = Transfer::start(&place, &image, &dir);
    assert!(copying.source.pending().unwrap() > 40 * MIB);
    assert!(copying.round(&|| true).data_bytes > 40 * MIB);

    let file = OpenOptions::new().write(true).open(dir.join("file")).unwrap();
    file.write_all_at(&[2; 8192], 20 * MIB).unwrap();
    let pending = copying.source.pending().unwrap();
    assert!((8192..MIB).contains(&pending), "{pending} bytes");

    copying.finish(&place, &dir);
}

#[test]
fn deleted_data_becomes_holes_in_copy() {
    let place = TestDir::new();
    let (image, dir) = place.volume(128 * MIB);
    fs::write(dir.join("file"), vec![1; 40 << 20]).unwrap();
    volume::sync(&dir).unwrap();

    let mut copying = Transfer::start(&place, &image, &dir);
    copying.round(&|| true);
    let disk_bytes = |image: &Path| image.metadata().unwrap().blocks() * 512;
    assert!(disk_bytes(&place.path("copy")) > 40 * MIB);
    fs::remove_file(dir.join("file")).unwrap();
    volume::sync(&dir).unwrap();

    // ext4 discards blocks some time after it has committed that they are free.
    wait_until("the image has shrunk", || disk_bytes(&image) < 40 * MIB);
    thread::sleep(Duration::from_millis(100));
    copying.round(&|| true);
    assert!(disk_bytes(&place.path("copy")) < 20 * MIB);

    copying.finish(&place, &dir);
}
