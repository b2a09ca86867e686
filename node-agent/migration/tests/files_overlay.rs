//! Checks that writes through `MAP_SHARED` mappings of overlayfs files are transferred, although
//! they don't update timestamps. Needs root.

#![expect(unreachable_pub, reason = "the modules of tests are shared")]
#![expect(dead_code, reason = "this binary doesn't use all of them")]
#![expect(clippy::unwrap_used, reason = "a panic is how a test fails")]

use std::env;
use std::fs;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

use dray_migration::files::{TreeReceiver, TreeSender, TreeState};
use mapping::Mapping;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use program::{TestProcess, print_line, role};
use tempfile::TempDir;

mod mapping;
mod program;

/// Longer than the period in which a recently changed file is always reread.
const SETTLE_TIME: Duration = Duration::from_millis(2100);

/// Not a test: the entry point when this binary runs as the process that maps files.
#[test]
fn program() {
    match role().as_deref() {
        Some("map") => map(),
        Some("map-linked") => map_linked(),
        _ => {}
    }
}

/// Maps two files, and writes to both mappings for each line on stdin.
fn map() {
    fs::hard_link("/data/lower", "/data/link").unwrap();
    fs::write("/data/upper", vec![1; 50_000]).unwrap();
    let mut mappings =
        ["/data/lower", "/data/upper"].map(|path| Mapping::new(Path::new(path)).unwrap());

    // The file remains reachable through its hard link.
    fs::remove_file("/data/lower").unwrap();
    let mut poke = |value| mappings.iter_mut().for_each(|mapping| mapping.poke(20_000, value));
    poke(1);
    print_line("ready");

    for _ in std::io::stdin().lines() {
        poke(2);
        print_line("poked");
    }
}

/// Maps an image's file by the later of its two names. After a line on stdin, writes and unmaps it.
fn map_linked() {
    fs::hard_link("/data/lower", "/data/link").unwrap();
    let mut mapping = Mapping::new(Path::new("/data/lower")).unwrap();
    mapping.poke(20_000, 1);
    print_line("ready");

    std::io::stdin().lines().next();
    mapping.poke(20_000, 2);
    drop(mapping);
    print_line("poked");
}

/// An overlayfs mount that contains this binary, so that it can run chrooted there.
struct Overlay {
    home: TempDir,
}

impl Overlay {
    fn new() -> Self {
        let home = TempDir::new_in("/var/tmp").unwrap();
        let at = |name: &str| home.path().join(name);
        let myself = env::current_exe().unwrap();
        let here = at("lower").join(myself.strip_prefix("/").unwrap());
        fs::create_dir_all(here.parent().unwrap()).unwrap();
        fs::copy(&myself, here).unwrap();

        for name in ["upper", "work", "merged", "lower/data"].iter() {
            fs::create_dir_all(at(name)).unwrap();
        }

        fs::write(at("lower/data/lower"), vec![1; 50_000]).unwrap();
        let lower = at("lower");
        let upper = at("upper");
        let work = at("work");
        let lower = lower.display();
        let upper = upper.display();
        let work = work.display();
        let options = format!("lowerdir={lower}:/usr,upperdir={upper},workdir={work}");

        let none = MsFlags::empty();
        mount(Some("overlay"), &at("merged"), Some("overlay"), none, Some(options.as_str()))
            .unwrap();

        Self { home }
    }

    fn at(&self, name: &str) -> PathBuf {
        self.home.path().join(name)
    }
}

impl Drop for Overlay {
    fn drop(&mut self) {
        umount2(&self.at("merged"), MntFlags::MNT_DETACH).unwrap();
    }
}

/// Transfers the overlay's upper directory while a process writes to its mappings, and returns
/// whether the copy is complete. `known` selects whether the sender is given the process's PID.
fn arrives(role: &str, known: bool) -> bool {
    let overlay = Overlay::new();
    let merged = overlay.at("merged");
    let mut program = TestProcess::start_under(&["chroot", merged.to_str().unwrap()], role);
    let tasks = if known { vec![program.pid()] } else { Vec::new() };
    thread::sleep(SETTLE_TIME);

    let copy = TempDir::new_in("/var/tmp").unwrap();
    let upper = overlay.at("upper");
    let mut source = TreeSender::open(&upper).unwrap();
    let mut target = TreeReceiver::open(copy.path()).unwrap();
    for state in [TreeState::Live, TreeState::Frozen] {
        let mut stream = Vec::new();
        source.send(&mut stream, state, &tasks).unwrap();
        target.apply(stream.as_slice()).unwrap();
        if state == TreeState::Live {
            program.send_line("poke");
            program.expect_line("poked");
        }
    }

    let entries = fs::read_dir(upper.join("data")).unwrap().map(Result::unwrap);
    entries.filter(|entry| entry.path().is_file()).all(|entry| {
        let content = fs::read(entry.path()).unwrap();
        assert_eq!(content[20_000], 2);
        content == fs::read(copy.path().join("data").join(entry.file_name())).unwrap()
    })
}

#[test]
fn mapped_writes_are_transferred() {
    assert!(arrives("map", true));
}

#[test]
fn mapped_writes_are_transferred_whichever_link_is_sent_first() {
    assert!(arrives("map-linked", true));
}

#[test]
fn mapped_writes_are_missed_without_pids() {
    // Try several times: if the disk is synced at that moment, the next write faults and updates
    // the timestamps.
    assert!((0..5).any(|_| !arrives("map", false)));
}
