//! Tests removal of maliciously deep directory trees. This file has a single test because it lowers
//! the process-wide descriptor limit.

use std::fs;
use std::os::fd::OwnedFd;
use std::os::unix::fs::symlink;
use std::thread;

use dray_runtime::remove_tree;
use rustix::fs::{Mode, OFlags, mkdirat, openat};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// A nesting depth that exceeds both the descriptor limit and the stack size.
const LEVELS: u32 = 2000;
const DESCRIPTORS: u64 = 64;
const STACK_BYTES: usize = 64 << 10;

#[test]
fn removes_tree_deeper_than_stack_and_fd_limit() {
    let home = tempfile::tempdir().expect("a directory");
    let deep = home.path().join("deep");
    let kept = home.path().join("kept");
    fs::create_dir_all(kept.join("below")).expect("a directory");

    let mut directory: OwnedFd = fs::File::open(home.path()).expect("open").into();
    for level in 0..LEVELS {
        let name = if level == 0 { "deep" } else { "down" };
        mkdirat(&directory, name, Mode::RWXU).expect("a directory");
        directory = openat(&directory, name, OFlags::DIRECTORY, Mode::empty()).expect("open");

        // Add siblings at some levels, which are found when the directory is reopened.
        if level % 100 == 0 {
            for name in ["a", "z"].iter() {
                mkdirat(&directory, *name, Mode::RWXU).expect("a directory");
            }
            drop(openat(&directory, "a/file", OFlags::CREATE, Mode::empty()).expect("a file"));
        }
    }

    // Keeping this open would make the kernel traverse all levels for each removal.
    drop(directory);
    symlink(&kept, deep.join("link")).expect("a link");
    let limit = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: Some(DESCRIPTORS), ..limit }).expect("a limit");

    let remove = move || remove_tree(&deep).map(|()| deep.exists());
    let removed =
        thread::Builder::new().stack_size(STACK_BYTES).spawn(remove).expect("a thread").join();
    assert!(!removed.expect("the thread must not panic").expect("remove the tree"));
    assert!(kept.join("below").exists(), "symlink targets must be kept");
    remove_tree(&home.path().join("none")).expect("a missing directory is not an error");
    remove_tree(&kept).expect("it is removed");

    assert_eq!(fs::read_dir(home.path()).expect("list").count(), 0);
}
