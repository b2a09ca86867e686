//! Tests for replicating a volume that is in use. After any failure, the replica must hold one complete
//! snapshot.

use std::fs::{self, OpenOptions};
use std::io::Read;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread;
use std::time::Duration;

use container_volume::{self as volume, ApplyError, CopyError, SecondCopy, Source, Taken};

use crate::place::{Place, faults, wait_until, wait_until_detached};
use crate::writer::Writer;

const MIB: u64 = 1 << 20;

/// A volume with continuously running writer processes.
struct InUse {
    // Declared first so that they are dropped first: the writers keep the volume from being unmounted.
    _writers: [Writer; 2],
    source: Source,
    dir: PathBuf,
    place: Place,
}

impl InUse {
    fn begin() -> Self {
        let place = Place::new();
        let (image, dir) = place.volume(128 * MIB);
        fs::write(dir.join("still"), vec![7; 20 << 20]).unwrap();
        place.dir("copy");
        let writers = ["numbers", "everything"].map(|program| Writer::start(program, &dir));
        let source = Source::open(&image, &dir).unwrap();
        let in_use = Self { _writers: writers, source, dir, place };
        wait_until("a number is synced", || in_use.synced() > 0);
        in_use
    }

    fn copy(&self) -> SecondCopy {
        SecondCopy::open(&self.place.path("copy"), 128 * MIB).unwrap()
    }

    /// Returns how many numbers the writer has durably synced.
    fn synced(&self) -> u64 {
        fs::read(self.place.path("synced")).map_or(0, |count| number(&count))
    }

    /// Sends one snapshot and returns its two rounds.
    fn state(&mut self) -> [Vec<u8>; 2] {
        let mut rounds = [Vec::new(), Vec::new()];
        self.source.pending().unwrap();
        self.source.send_while(&mut rounds[0], &|| true).unwrap();
        let frozen = volume::freeze(&self.dir).unwrap();
        self.source.send_rest(&mut rounds[1], &frozen).unwrap();
        rounds
    }

    /// Returns how many numbers the replica's image contains. Panics unless it is a consistent snapshot.
    fn numbers_in(&self, image: &Path) -> u64 {
        // Mounting modifies an image, so mount a copy of it.
        let (other, dir) = (self.place.path("other"), self.place.path("mounted"));
        let copied = Command::new("cp").arg("--sparse=always").args([image, &other]).status().unwrap();
        assert!(copied.success());
        let _ = fs::create_dir(&dir);
        volume::mount(&other, &dir).unwrap();
        assert!(fs::read(dir.join("still")).unwrap() == vec![7; 20 << 20]);
        let numbers = fs::read(dir.join("numbers")).unwrap();
        volume::unmount(&dir).unwrap();
        assert_eq!(faults(&other), None);
        let (numbers, _) = numbers.as_chunks::<8>();
        for (at, found) in (0..).zip(numbers) {
            assert_eq!(number(found), at, "a number is missing");
        }
        numbers.len() as u64
    }
}

fn number(bytes: &[u8]) -> u64 {
    u64::from_le_bytes(bytes.try_into().unwrap())
}

fn take(copy: &mut SecondCopy, rounds: &[Vec<u8>]) -> Vec<Taken> {
    rounds.iter().map(|round| take_alone(copy, &round[..]).unwrap()).collect()
}

/// Receives a round, and commits the replica as a group of one if the round completes a snapshot.
pub(crate) fn take_alone(copy: &mut SecondCopy, round: impl Read) -> Result<Taken, CopyError> {
    let taken = copy.take(round)?;
    if taken.is_new_state {
        SecondCopy::commit(std::slice::from_mut(copy))?;
    }
    Ok(taken)
}

#[test]
fn a_copy_follows_a_volume_in_use() {
    let mut volume = InUse::begin();
    let mut copy = volume.copy();
    assert!(copy.begin().unwrap().is_empty());
    for _ in 0..4 {
        let synced = volume.synced();
        let taken = take(&mut copy, &volume.state());
        assert_eq!(taken.iter().map(|taken| taken.is_new_state).collect::<Vec<_>>(), [false, true]);
        let found = volume.numbers_in(&copy.image().unwrap());
        assert!(found >= synced, "{found} numbers, {synced} were synced");
    }
}

#[test]
fn a_copy_that_is_cut_off_is_the_last_whole_state() {
    let mut volume = InUse::begin();
    let mut copy = volume.copy();
    copy.begin().unwrap();
    // If the first snapshot is interrupted, the replica has no image.
    let first = volume.state();
    copy.take(&first[0][..]).unwrap();
    assert!(copy.image().is_none());
    assert!(matches!(copy.take(&first[1][..100]), Err(CopyError::Round(ApplyError::Stream(_)))));
    assert!(copy.image().is_none() && copy.begin().unwrap().is_empty());
    take(&mut copy, &first);

    let image = copy.image().unwrap();
    let before = fs::read(&image).unwrap();
    // Interrupt in the middle of a round. Further rounds are then rejected.
    let second = volume.state();
    copy.take(&second[0][..second[0].len() / 2]).unwrap_err();
    assert!(matches!(copy.take(&second[0][..]), Err(CopyError::NotBegun { .. })));
    assert!(copy.image().is_some() && fs::read(&image).unwrap() == before);
    // Interrupt between two rounds.
    volume.source.skip(&copy.begin().unwrap()).unwrap();
    copy.take(&volume.state()[0][..]).unwrap();
    drop(copy);
    let mut copy = volume.copy();
    assert!(copy.image().is_some() && fs::read(&image).unwrap() == before);
    // Replication resumes afterwards.
    volume.source.skip(&copy.begin().unwrap()).unwrap();
    let synced = volume.synced();
    take(&mut copy, &volume.state());
    assert!(volume.numbers_in(&image) >= synced);
}

/// Kills the receiving process once while a snapshot is staged, and once while a committed one is written to
/// the image.
#[test]
fn a_copy_whose_process_is_killed_is_a_whole_state() {
    let mut volume = InUse::begin();
    let mut copy = volume.copy();
    copy.begin().unwrap();
    let mut numbers = volume.synced();
    take(&mut copy, &volume.state());
    for moment in ["arriving", "arrived"].map(|name| volume.place.path("copy").join(name)) {
        // Retry, because the process may get past this stage before it is killed.
        let mut is_hit = false;
        while !is_hit {
            volume.source.skip(&copy.begin().unwrap()).unwrap();
            drop(copy);
            let rounds: Vec<_> = (0..5).flat_map(|_| volume.state()).collect();
            fs::write(volume.place.path("rounds"), rounds.concat()).unwrap();
            let mut taker = Writer::start("taker", &volume.place.path(""));
            while !moment.exists() && !taker.has_ended() {}
            drop(taker);
            is_hit = moment.exists();

            copy = volume.copy();
            let found = volume.numbers_in(&copy.image().unwrap());
            assert!(found >= numbers, "{found} numbers, but an earlier snapshot had {numbers}");
            numbers = found;
        }
    }
}

#[test]
fn a_full_disk_leaves_the_copy_what_it_was() {
    let place = Place::new();
    let (image, dir) = place.volume(64 * MIB);
    let disk = place.dir("disk");
    volume::create(&place.path("disk-image"), 64 * MIB).unwrap();
    volume::mount(&place.path("disk-image"), &disk).unwrap();
    let mut copy = SecondCopy::open(&disk, 64 * MIB).unwrap();
    let mut source = Source::open(&image, &dir).unwrap();
    let mut state = |copy: &mut SecondCopy| {
        source.skip(&copy.begin().unwrap()).unwrap();
        let mut round = Vec::new();
        source.send_rest(&mut round, &volume::freeze(&dir).unwrap()).unwrap();
        take_alone(copy, &round[..])
    };
    fs::write(dir.join("one"), vec![1; 15 << 20]).unwrap();
    state(&mut copy).unwrap();
    let (path, free) = (copy.image().unwrap(), || volume::usage(&image, &disk).unwrap().free_bytes);
    let (before, free_before) = (fs::read(&path).unwrap(), free());

    // The new file fits on the disk once (staged), but not twice (staged and in the image).
    fs::write(dir.join("two"), vec![2; 25 << 20]).unwrap();
    let error = state(&mut copy).unwrap_err();
    assert!(error.to_string().starts_with("failed to reserve disk space"), "{error}");
    assert!(copy.image().is_some() && fs::read(&path).unwrap() == before);
    assert!(free() + MIB > free_before, "{} bytes are free, of {free_before}", free());
    fs::write(dir.join("two"), vec![2; 5 << 20]).unwrap();
    assert!(state(&mut copy).unwrap().is_new_state);
}

#[test]
fn a_new_source_sends_only_what_differs() {
    let place = Place::new();
    let (image, dir) = place.volume(128 * MIB);
    for name in ["still", "deleted"] {
        fs::write(dir.join(name), vec![7; 30 << 20]).unwrap();
    }
    let mut copy = SecondCopy::open(&place.dir("copy"), 128 * MIB).unwrap();
    let state = |copy: &mut SecondCopy| {
        let mut source = Source::open(&image, &dir).unwrap();
        source.skip(&copy.begin().unwrap()).unwrap();
        let mut round = Vec::new();
        let frozen = volume::freeze(&dir).unwrap();
        source.send_rest(&mut round, &frozen).unwrap();
        let taken = take_alone(copy, &round[..]).unwrap();
        assert!(fs::read(&image).unwrap() == fs::read(copy.image().unwrap()).unwrap());
        taken.summary.data_bytes
    };
    assert!(state(&mut copy) > 60 * MIB);
    // Freezing and thawing writes a little.
    let sent = state(&mut copy);
    assert!(sent < MIB, "{sent} bytes");

    let disk_bytes = |image: &Path| image.metadata().unwrap().blocks() * 512;
    fs::remove_file(dir.join("deleted")).unwrap();
    let file = OpenOptions::new().write(true).open(dir.join("still")).unwrap();
    file.write_all_at(&[2; 8192], 20 * MIB).unwrap();
    volume::sync(&dir).unwrap();
    // ext4 discards blocks some time after it has committed that they are free.
    wait_until("the image has shrunk", || disk_bytes(&image) < 40 * MIB);
    thread::sleep(Duration::from_millis(100));
    let sent = state(&mut copy);
    assert!((8192..10 * MIB).contains(&sent), "{sent} bytes");
    assert!(disk_bytes(&copy.image().unwrap()) < 40 * MIB);
}

#[test]
fn a_group_is_committed_entirely_or_not_at_all() {
    let place = Place::new();
    let (image, dir) = place.volume(16 * MIB);
    let mut group = ["a", "b"].map(|name| SecondCopy::open(&place.dir(name), 16 * MIB).unwrap());
    let send = |copy: &mut SecondCopy| {
        let mut round = Vec::new();
        volume::send_at_rest(&image, &copy.begin().unwrap(), &mut round).unwrap();
        assert!(copy.take(&round[..]).unwrap().is_new_state);
    };
    let contents =
        |group: &[SecondCopy; 2]| group.each_ref().map(|copy| fs::read(copy.image().unwrap()).unwrap());
    let write = |text: &str| {
        volume::mount(&image, &dir).unwrap();
        fs::write(dir.join("file"), text).unwrap();
        volume::unmount(&dir).unwrap();
        wait_until_detached(&image);
        fs::read(&image).unwrap()
    };
    let first = write("first");
    group.iter_mut().for_each(send);
    SecondCopy::commit(&mut group).unwrap();
    assert!(contents(&group) == [first.clone(), first.clone()]);

    let second = write("second");
    send(&mut group[0]);
    assert!(matches!(SecondCopy::commit(&mut group), Err(CopyError::Round(ApplyError::Incomplete { .. }))));
    assert!(contents(&group) == [first.clone(), first]);
    group.iter_mut().for_each(send);
    SecondCopy::commit(&mut group).unwrap();
    assert!(contents(&group) == [second.clone(), second]);
}
