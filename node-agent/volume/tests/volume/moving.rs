//! Tests that a volume copied while it is being written to ends up identical to its source.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::fs::{self, OpenOptions};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

use container_volume::{self as volume, Source, Summary, Target};

use crate::place::{Place, faults, grow, wait_until};
use crate::writer::Writer;

const MIB: u64 = 1 << 20;

/// Returns the inode number, mode, link count and content of each file and directory, keyed by path.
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
struct Copying {
    source: Source,
    target: Target,
    stream: Vec<u8>,
}

impl Copying {
    fn begin(place: &Place, image: &Path, dir: &Path) -> Self {
        let target = Target::open(&place.path("copy"), 1 << 30).unwrap();
        Self { source: Source::open(image, dir).unwrap(), target, stream: Vec::new() }
    }

    fn round(&mut self, goes_on: &dyn Fn() -> bool) -> Summary {
        self.stream.clear();
        let sent = self.source.send_while(&mut self.stream, goes_on).unwrap();
        assert_eq!(self.target.apply(&self.stream[..]).unwrap(), sent);
        sent
    }

    /// Sends the final round, mounts the copy, and compares it with the source volume.
    fn finish(mut self, place: &Place, dir: &Path) {
        volume::sync(dir).unwrap();
        let frozen = volume::freeze(dir).unwrap();
        self.stream.clear();
        self.source.send_rest(&mut self.stream, &frozen).unwrap();
        self.target.apply(&self.stream[..]).unwrap();
        self.target.finish().unwrap();
        let (copy, mounted) = (place.path("copy"), place.dir("mounted-copy"));
        assert_eq!(faults(&copy), None);
        volume::mount(&copy, &mounted).unwrap();
        let (source, target) = (content(dir), content(&mounted));
        assert_eq!(source.keys().collect::<Vec<_>>(), target.keys().collect::<Vec<_>>());
        let different: Vec<_> =
            source.iter().filter(|(path, about)| target[*path] != **about).map(|(path, _)| path).collect();
        assert!(different.is_empty(), "{different:?}");
    }
}

#[test]
fn a_volume_moves_while_everything_changes() {
    let place = Place::new();
    let (image, dir) = place.volume(256 * MIB);
    fs::write(dir.join("still"), vec![7; 20 << 20]).unwrap();
    let writer = Writer::start("everything", &dir);
    let mut copying = Copying::begin(&place, &image, &dir);
    for round in 0..6 {
        // Some rounds stop early, including the first.
        let pieces = Cell::new(0);
        let goes_on = || pieces.replace(pieces.get() + 1) < 10 || round % 3 != 0;
        copying.round(&goes_on);
        thread::sleep(Duration::from_millis(200));
    }
    writer.stop();
    copying.finish(&place, &dir);
}

#[test]
fn a_volume_grows_while_it_moves() {
    let place = Place::new();
    let (image, dir) = place.volume(32 * MIB);
    let writer = Writer::start("everything", &dir);
    let mut copying = Copying::begin(&place, &image, &dir);
    copying.round(&|| true);
    let has_grown = grow(&image, 512 * MIB);
    fs::write(dir.join("large"), vec![3; if has_grown { 200 << 20 } else { 2 << 20 }]).unwrap();
    copying.round(&|| true);
    writer.stop();
    copying.finish(&place, &dir);
    assert_eq!(place.path("copy").metadata().unwrap().len(), if has_grown { 512 } else { 32 } * MIB);
}

#[test]
fn only_what_was_written_goes_again() {
    let place = Place::new();
    let (image, dir) = place.volume(128 * MIB);
    fs::write(dir.join("file"), vec![1; 40 << 20]).unwrap();
    let mut copying = Copying::begin(&place, &image, &dir);
    assert!(copying.source.pending().unwrap() > 40 * MIB);
    assert!(copying.round(&|| true).data_bytes > 40 * MIB);
    let file = OpenOptions::new().write(true).open(dir.join("file")).unwrap();
    file.write_all_at(&[2; 8192], 20 * MIB).unwrap();
    let pending = copying.source.pending().unwrap();
    assert!((8192..MIB).contains(&pending), "{pending} bytes");
    copying.finish(&place, &dir);
}

#[test]
fn what_is_deleted_takes_no_room_in_the_copy() {
    let place = Place::new();
    let (image, dir) = place.volume(128 * MIB);
    fs::write(dir.join("file"), vec![1; 40 << 20]).unwrap();
    volume::sync(&dir).unwrap();
    let mut copying = Copying::begin(&place, &image, &dir);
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
