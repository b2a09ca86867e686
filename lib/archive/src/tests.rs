use std::fs;
use std::io::Read as _;
use std::os::unix::fs::{MetadataExt, symlink};

use tar::EntryType::{self, Char, Directory, Link, Regular, Symlink};

use super::*;

fn to<'a>(path: &'a Path, name: &'a str) -> Destination<'a> {
    Destination { path, name, owners: false, set_id: false }
}

/// Builds an archive from (type, path, link target) entries, bypassing the `tar` crate's path
/// validation.
fn forged(entries: &[(EntryType, &str, &str)]) -> Vec<u8> {
    let mut archive = tar::Builder::new(Vec::new());
    for (kind, path, target) in entries {
        let content: &[u8] = if *kind == Regular { b"evil" } else { b"" };
        let mut header = tar::Header::new_gnu();
        header.as_old_mut().name[..path.len()].copy_from_slice(path.as_bytes());
        header.set_link_name_literal(target).unwrap();
        header.set_entry_type(*kind);
        header.set_mode(0o6777);
        header.set_size(content.len() as u64);
        header.set_cksum();
        archive.append(&header, content).unwrap();
    }

    archive.into_inner().unwrap()
}

#[test]
fn destination_follows_cp_semantics() {
    for (source, destination, expected) in [
        ("from/file", "there", Some("there/file")),
        ("from/file", "new", Some("new")),
        ("from/file", "old", Some("old")),
        ("from", "there", Some("there/from/link")),
        ("from/", "new/", Some("new/same")),
        ("from/.", "there", Some("there/file")),
        ("from/.", "new", Some("new/file")),
        ("from/file", "new/", None),
        ("from/file", "no/such", None),
        ("from/file", "from/link", None),
        ("from", "old", None),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        for name in ["from", "there"].iter() {
            fs::create_dir(path(name)).unwrap();
        }

        fs::write(path("old"), "old").unwrap();
        fs::write(path("from/file"), "text").unwrap();
        fs::hard_link(path("from/file"), path("from/same")).unwrap();
        symlink("file", path("from/link")).unwrap();

        let mut archive = Vec::new();
        pack(path(source).to_str().unwrap(), false, &mut archive).unwrap();
        let unpacked = unpack(&archive[..], to(&path(destination), top_name(source)));
        assert_eq!(unpacked.is_ok(), expected.is_some(), "{source} to {destination}: {unpacked:?}");
        assert!(
            expected.is_none_or(|file| fs::read(path(file)).unwrap() == b"text"),
            "{source} to {destination}"
        );
    }
}

#[test]
fn malicious_archive_cannot_escape_destination() {
    let table: [(&[_], bool); 9] = [
        (&[(Regular, "victim", "")], false),
        (&[(Regular, "logs/../victim", "")], false),
        (&[(Regular, "/logs/victim", "")], false),
        (&[(Symlink, "logs", "."), (Regular, "logs/victim", "")], false),
        (
            &[
                (Symlink, "logs/a", "."),
                (Symlink, "logs/b", "a/.."),
                (Regular, "logs/b/victim", ""),
            ],
            false,
        ),
        (&[(Symlink, "logs/a", ".."), (Directory, "logs/a", "")], false),
        (&[(Link, "logs/a", "victim")], false),
        (&[(Symlink, "logs/a", ".."), (Link, "logs/b", "logs/a/victim")], false),
        (&[(Symlink, "logs/a", "../victim"), (Regular, "logs/a", "")], true),
    ];

    for (entries, accepted) in table {
        let dir = tempfile::tempdir().unwrap();
        let victim = dir.path().join("victim");
        fs::write(&victim, "mine").unwrap();

        let snapshot = || {
            (
                fs::read(&victim).unwrap(),
                victim.metadata().unwrap().nlink(),
                dir.path().metadata().unwrap().mode(),
            )
        };
        let before = snapshot();
        let unpacked = unpack(&forged(entries)[..], to(dir.path(), "logs"));
        assert_eq!((unpacked.is_ok(), snapshot()), (accepted, before), "{entries:?}");
    }
}

#[test]
fn drops_devices_and_setid_bits() {
    let dir = tempfile::tempdir().unwrap();
    let archive = forged(&[(Regular, "program", ""), (Char, "disk", "")]);
    let warnings = unpack(&archive[..], to(dir.path(), "")).unwrap();
    assert_eq!(warnings, ["skipped disk: devices and named pipes are not copied"]);
    assert_eq!(dir.path().join("program").metadata().unwrap().mode() & 0o7777, 0o777);
}

#[test]
fn interrupted_copy_keeps_old_file() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("file"), "old").unwrap();
    unpack(&forged(&[(Regular, "file", "")])[..514], to(dir.path(), "file")).unwrap_err();
    assert_eq!(fs::read(dir.path().join("file")).unwrap(), b"old");
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
}

#[test]
fn names_only_the_first_skipped_files() {
    let dir = tempfile::tempdir().unwrap();
    let warnings = unpack(&forged(&[(Char, "disk", ""); 100])[..], to(dir.path(), "")).unwrap();
    assert_eq!(warnings[20..], ["skipped 100 devices and named pipes in total"]);
}

#[test]
fn rejects_oversized_headers() {
    let dir = tempfile::tempdir().unwrap();
    for kind in [EntryType::GNULongName, EntryType::GNULongLink, EntryType::XHeader] {
        let mut header = tar::Header::new_gnu();
        header.set_entry_type(kind);
        header.set_size(4 << 30);
        header.set_cksum();

        let archive = header.as_bytes().chain(io::repeat(b'a').take(8 << 20));
        let error = unpack(archive, to(dir.path(), "")).unwrap_err();
        assert_eq!(error.to_string(), "tar entry header is too large", "{kind:?}");
    }
}

#[test]
fn rejects_long_and_deep_paths() {
    let dir = tempfile::tempdir().unwrap();
    for (path, problem) in [("a".repeat(70_000), "is longer than"), ("a/".repeat(300), "depth")] {
        let mut header = tar::Header::new_gnu();
        header.set_entry_type(Directory);
        header.set_size(0);
        let mut archive = tar::Builder::new(Vec::new());
        archive.append_data(&mut header, path, io::empty()).unwrap();

        let error = unpack(&archive.into_inner().unwrap()[..], to(dir.path(), "")).unwrap_err();
        assert!(error.to_string().contains(problem), "{error}");
    }
}

#[test]
fn stops_within_a_file_when_space_runs_out() {
    let mut header = tar::Header::new_gnu();
    header.as_old_mut().name[0] = b'a';
    header.set_size(8 << 20);
    header.set_cksum();
    let mut content = io::repeat(0).take(8 << 20);

    let dir = tempfile::tempdir().unwrap();
    let check_space = |_: &fs::File| -> io::Result<()> {
        for file in fs::read_dir(dir.path())? {
            if file?.metadata()?.len() > 1 << 20 {
                return Err(io::Error::other("full"));
            }
        }
        Ok(())
    };
    let archive = header.as_bytes().chain(&mut content);
    let error = unpack_checking_space(archive, to(dir.path(), ""), &check_space).unwrap_err();

    assert_eq!(error.to_string(), "a: full");
    assert!(content.limit() > 6 << 20);
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
}

#[test]
fn creates_nothing_without_space() {
    for entry in [(Directory, "a", ""), (Symlink, "a", "b"), (Regular, "implied/a", "")] {
        let dir = tempfile::tempdir().unwrap();
        let archive = forged(&[entry]);
        unpack_checking_space(&archive[..], to(dir.path(), ""), &|_| Err(io::Error::other("full")))
            .unwrap_err();
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0, "{entry:?}");
    }
}
