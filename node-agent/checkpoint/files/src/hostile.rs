//! Tests with malicious file transfer streams. The target must not panic or touch anything outside its
//! directory.

use std::fs;
use std::os::unix::fs::symlink;

use proptest::prelude::*;
use tempfile::TempDir;

use crate::frame::FrameWriter;
use crate::record::{Attribute, Block, End, Entry, FORMAT, Hole, Kind, Record, Remove, Start};
use crate::{Allowed, ApplyError, Purpose, Target};

/// The block size of test files.
const BLOCK: u32 = 16 << 10;

fn entry(kind: Kind, path: &str) -> Entry {
    Entry { path: path.into(), kind: kind as i32, mode: 0o755, block_bytes: BLOCK, ..Entry::default() }
}

fn link_to(kind: Kind, path: &str, target: &str) -> Entry {
    Entry { target: target.into(), ..entry(kind, path) }
}

fn stream(records: Vec<Record<'_>>) -> Vec<u8> {
    let mut out = Vec::new();
    let mut writer = FrameWriter::new(&mut out);
    records.iter().for_each(|record| writer.record(record).unwrap());
    writer.finish().unwrap();
    out
}

fn start() -> Record<'static> {
    Record::Start(Start { format: FORMAT, round: 0 })
}

/// Builds a stream with a valid start record and root directory, followed by `entries`.
fn after_root(entries: Vec<Entry>) -> Vec<u8> {
    let root = Record::Entry(entry(Kind::Directory, ""));
    stream([start(), root].into_iter().chain(entries.into_iter().map(Record::Entry)).collect())
}

/// Applies a stream that must fail, asserts that a sibling directory is untouched, and returns the error.
fn refused(stream: &[u8]) -> ApplyError {
    let home = TempDir::new().unwrap();
    let (inside, outside) = (home.path().join("inside"), home.path().join("outside"));
    fs::create_dir(&inside).unwrap();
    fs::create_dir(&outside).unwrap();
    fs::write(outside.join("file"), b"untouched").unwrap();
    let error = Target::open(&inside).unwrap().apply(stream).unwrap_err();
    assert_eq!(fs::read(outside.join("file")).unwrap(), b"untouched");
    assert_eq!(fs::read_dir(&outside).unwrap().count(), 1);
    assert_eq!(fs::read_dir(home.path()).unwrap().count(), 2);
    error
}

#[track_caller]
fn check_entries(entries: Vec<Entry>, says: &str) {
    let error = refused(&after_root(entries));
    let cause = std::error::Error::source(&error).map(ToString::to_string).unwrap_or_default();
    assert!(format!("{error} {cause}").contains(says), "{error} {cause}");
}

#[test]
fn paths_that_lead_out_are_refused() {
    for path in ["../outside/file", "/etc/passwd", "a/../../outside/x", "..", ".", "a//b"] {
        check_entries(vec![entry(Kind::Directory, "a"), entry(Kind::File, path)], "path");
    }
}

#[test]
fn nothing_goes_through_a_symlink() {
    let out = || link_to(Kind::Symlink, "out", "../outside");
    check_entries(vec![out(), entry(Kind::File, "out/new")], "open directory out");
    check_entries(vec![out(), entry(Kind::File, "out")], "conflicts with");
    check_entries(vec![out(), entry(Kind::Directory, "out")], "conflicts with");
    let file = || link_to(Kind::Symlink, "file", "../outside/file");
    check_entries(vec![file(), entry(Kind::File, "file")], "conflicts with");
    check_entries(vec![out(), link_to(Kind::HardLink, "mine", "out/file")], "target does not exist");
    // Symlinks within the tree aren't followed either, because they could be retargeted later.
    let within = vec![entry(Kind::Directory, "dir"), link_to(Kind::Symlink, "way", "dir")];
    check_entries([within, vec![entry(Kind::File, "way/file")]].concat(), "open directory way");
}

#[test]
fn only_what_a_container_can_make_is_made() {
    use Purpose::{Data, Layer, Records};
    let device = |kind, major| Entry { major, ..entry(kind, "x") };
    let with = |kind, name: &str, value: &str| Entry {
        attributes: vec![Attribute { name: name.into(), value: value.into() }],
        ..entry(kind, "x")
    };
    for (purpose, entry, is_made) in [
        (Layer, device(Kind::CharacterDevice, 0), true),
        (Layer, device(Kind::CharacterDevice, 1), false),
        (Layer, device(Kind::BlockDevice, 8), false),
        (Layer, with(Kind::Directory, "trusted.overlay.opaque", "y"), true),
        (Layer, with(Kind::Directory, "trusted.overlay.redirect", "/old"), true),
        (Layer, with(Kind::Directory, "trusted.overlay.redirect", "/../old"), false),
        (Layer, with(Kind::File, "trusted.overlay.redirect", "/old"), false),
        (Layer, with(Kind::File, "trusted.overlay.metacopy", ""), false),
        (Data, with(Kind::Directory, "trusted.overlay.opaque", "y"), false),
        (Data, with(Kind::Directory, "user.note", "y"), true),
        (Data, Entry { uid: 70_000, ..entry(Kind::File, "x") }, true),
        (Data, Entry { uid: 100, ..entry(Kind::File, "x") }, false),
        (Data, Entry { gid: 100, ..entry(Kind::File, "x") }, false),
        (Records, entry(Kind::File, "x"), true),
        (Records, Entry { mode: 0o4755, ..entry(Kind::File, "x") }, false),
        (Records, with(Kind::File, "security.capability", ""), false),
        (Records, link_to(Kind::Symlink, "x", "/etc/passwd"), false),
    ] {
        let home = TempDir::new().unwrap();
        let mut target = Target::open(home.path())
            .unwrap()
            .only(Allowed { purpose, owners: vec![0..100, 70_000..70_001] });
        // The stream has no end record, so it always fails.
        let error = target.apply(after_root(vec![entry.clone()]).as_slice()).unwrap_err();
        assert_eq!(matches!(error, ApplyError::Forbidden { .. }), !is_made, "{entry:?}: {error}");
        assert_eq!(home.path().join("x").symlink_metadata().is_ok(), is_made, "{entry:?}");
    }
}

#[test]
fn hard_links_stay_inside() {
    check_entries(vec![link_to(Kind::HardLink, "mine", "../outside/file")], "path");
    check_entries(vec![link_to(Kind::HardLink, "mine", "nothing")], "target does not exist");
    check_entries(vec![link_to(Kind::HardLink, "mine", "")], "path");
    let directory = entry(Kind::Directory, "dir");
    check_entries(vec![directory, link_to(Kind::HardLink, "mine", "dir")], "link to a directory");
}

#[test]
fn a_link_to_a_symlink_is_not_followed() {
    let home = TempDir::new().unwrap();
    let entries = vec![link_to(Kind::Symlink, "out", "/etc/passwd"), link_to(Kind::HardLink, "mine", "out")];
    let error = Target::open(home.path()).unwrap().apply(after_root(entries).as_slice()).unwrap_err();
    assert!(error.to_string().contains("missing end record"), "{error}");
    assert!(fs::symlink_metadata(home.path().join("mine")).unwrap().is_symlink());
}

#[test]
fn entries_out_of_order_are_refused() {
    check_entries(vec![entry(Kind::File, "missing/file")], "open directory missing");
    check_entries(vec![entry(Kind::File, "a"), entry(Kind::Fifo, "a")], "conflicts with");
    check_entries(vec![entry(Kind::File, "a"), link_to(Kind::HardLink, "a", "a")], "conflicts with");
    let (text, other) = (link_to(Kind::Symlink, "a", "b"), link_to(Kind::Symlink, "a", "c"));
    check_entries(vec![text, other], "conflicts with");
    check_entries(vec![entry(Kind::Unknown, "what")], "unknown entry type");
    check_entries(vec![entry(Kind::File, "")], "root is not a directory");
    check_entries(vec![Entry { uid: u32::MAX, ..entry(Kind::File, "a") }], "invalid UID");
    check_entries(vec![Entry { mode: 0o100_644, ..entry(Kind::File, "a") }], "mode");
    check_entries(vec![Entry { block_bytes: 4, ..entry(Kind::File, "a") }], "invalid block size");
    let other_blocks = Entry { block_bytes: 2 * BLOCK, ..entry(Kind::File, "a") };
    check_entries(vec![entry(Kind::File, "a"), other_blocks], "block size of an existing file");
    let twice = Attribute { name: b"user.a".to_vec(), value: vec![] };
    check_entries(vec![Entry { attributes: vec![twice.clone(), twice], ..entry(Kind::File, "a") }], "duplicate");
}

#[track_caller]
fn check_records(records: Vec<Record<'_>>, says: &str) {
    let error = refused(&stream(records)).to_string();
    assert!(error.contains(says), "{error}");
}

#[test]
fn records_out_of_order_are_refused() {
    let root = || Record::Entry(entry(Kind::Directory, ""));
    let file = || Record::Entry(Entry { size: 10, ..entry(Kind::File, "file") });
    let block = |offset, length| Record::Block(Block { offset, data: &[1; 9][..length] });
    let hole = |offset, length| Record::Hole(Hole { offset, length });
    let remove = |path: &str| Record::Remove(Remove { path: path.into() });
    let end = || Record::End(End { digest: vec![0; 32] });
    check_records(vec![], "empty");
    check_records(vec![root()], "missing start record");
    check_records(vec![Record::Start(Start { format: 99, round: 0 })], "format 99");
    check_records(vec![Record::Start(Start { format: FORMAT, round: 1 })], "received round 1");
    check_records(vec![start(), root()], "missing end record");
    check_records(vec![start(), end()], "missing root");
    check_records(vec![start(), root(), end()], "differs");
    check_records(vec![start(), root(), end(), root()], "after the end record");
    check_records(vec![start(), root(), start()], "duplicate start");
    check_records(vec![start(), root(), block(0, 1)], "without a preceding file");
    check_records(vec![start(), root(), hole(0, 1)], "without a preceding file");
    check_records(vec![start(), root(), file(), remove("file"), block(0, 1)], "without a preceding file");
    check_records(vec![start(), root(), file(), block(8, 3)], "beyond");
    check_records(vec![start(), root(), file(), block(u64::MAX, 3)], "beyond");
    check_records(vec![start(), root(), file(), hole(8, u64::MAX)], "beyond");
    check_records(vec![start(), root(), file(), block(4, 2), block(5, 1)], "out of order");
    check_records(vec![start(), root(), file(), hole(4, 2), block(5, 1)], "out of order");
    check_records(vec![start(), root(), file(), block(4, 0)], "out of order");
    check_records(vec![start(), root(), remove("file")], "does not exist");
    check_records(vec![start(), root(), remove("")], "empty component");
    check_records(vec![start(), root(), remove("../outside/file")], "component");
}

#[test]
fn a_directory_is_removed_only_when_it_is_empty() {
    let tree = [entry(Kind::Directory, ""), entry(Kind::Directory, "a"), entry(Kind::File, "a/b")];
    let remove = Record::Remove(Remove { path: b"a".to_vec() });
    let records = [start()].into_iter().chain(tree.map(Record::Entry)).chain([remove]).collect();
    check_records(records, "remove a");
}

#[test]
fn a_directory_that_is_used_already_is_refused() {
    let home = TempDir::new().unwrap();
    symlink("/etc", home.path().join("way")).unwrap();
    assert!(matches!(Target::open(home.path()), Err(ApplyError::NotEmpty { .. })));
}

#[test]
fn after_a_failure_nothing_is_taken() {
    let home = TempDir::new().unwrap();
    let mut target = Target::open(home.path()).unwrap();
    assert!(target.apply(stream(vec![start()]).as_slice()).is_err());
    assert!(matches!(target.apply(after_root(vec![]).as_slice()), Err(ApplyError::Spent)));
}

fn any_entry() -> impl Strategy<Value = Entry> {
    let path = prop::sample::select(vec!["a", "b", "a/b", "b/a", "a/b/c", "../outside/file", "/", "a/.."]);
    (path.clone(), path, 0..9_i32, any::<u32>(), any::<u64>(), any::<i64>()).prop_map(
        |(path, target, kind, number, size, time)| Entry {
            path: path.into(),
            target: target.into(),
            kind,
            mode: number & 0o7777,
            uid: number,
            mtime_seconds: time,
            size: size >> (number % 64),
            major: number >> 16,
            minor: number,
            block_bytes: BLOCK,
            ..Entry::default()
        },
    )
}

fn any_record() -> impl Strategy<Value = Record<'static>> {
    let path = prop::sample::select(vec!["a", "b", "a/b", "../outside/file", "../outside"]);
    prop_oneof![
        3 => any_entry().prop_map(Record::Entry),
        1 => path.prop_map(|path| Record::Remove(Remove { path: path.into() })),
        1 => (0..99_u64, 0..99_u64).prop_map(|(offset, length)| Record::Hole(Hole { offset, length })),
        1 => (0..99_u64).prop_map(|offset| Record::Block(Block { offset, data: b"data" })),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]

    #[test]
    fn random_records_touch_nothing_outside(records in prop::collection::vec(any_record(), 1..12)) {
        let root = [start(), Record::Entry(entry(Kind::Directory, ""))];
        refused(&stream(root.into_iter().chain(records).collect()));
    }

    #[test]
    fn random_bytes_in_good_frames_do_not_panic(payloads in prop::collection::vec(prop::collection::vec(any::<u8>(), 1..64), 0..8)) {
        let mut bytes = Vec::new();
        let mut writer = FrameWriter::new(&mut bytes);
        payloads.iter().for_each(|payload| writer.write(payload, &[]).unwrap());
        writer.finish().unwrap();
        refused(&bytes);
    }
}
