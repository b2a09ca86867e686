//! Pager tests with real processes, whose memory is discarded while they wait and then filled by a
//! pager while they run.
//!
//! The *test subject* is this binary, re-executed. It fills memory with known content, signals
//! readiness, and waits. All its private memory, including stacks and heap, is then copied into a
//! page store and discarded. With a pager attached, the subject resumes, runs a scenario on its
//! memory, and verifies every byte.
#![expect(unsafe_code, reason = "the test subject calls mmap, mremap and mprotect directly")]

mod memory;
mod scenarios;
mod serial;
mod subject;

use std::env;
use std::fs;
use std::path::Path;
use std::thread;
use std::time::Duration;

use dray_migration::pager::{Pager, PagerReport};
use dray_migration::{PAGE_BYTES, PageStore, Span};
use subject::{Subject, limit_descriptors, next};

/// Not a test: the entry point when this binary runs as the test subject.
#[test]
fn subject_main() {
    if let Ok(scenario) = env::var(scenarios::SCENARIO) {
        scenarios::run(&scenario);
    }
}

/// Discards a subject's memory and runs its scenario with a pager. Returns the number of pages
/// filled and faults handled.
fn run_with_pager(scenario: &str) -> (u64, u64) {
    let mut subject = Subject::start(scenario);
    let store = subject.take_memory();
    let bytes = store.bytes();
    let mut pager =
        Pager::start(store.seal().expect("seal"), subject.pids.clone()).expect("a pager");
    assert_eq!(next(&mut pager), PagerReport::Ready);
    subject.go();
    subject.assert_success();

    match next(&mut pager) {
        PagerReport::Filled { pages, faults, ms } => {
            eprintln!(
                "{scenario}: {pages} of {} pages, {faults} faults, {ms} ms",
                bytes / PAGE_BYTES
            );
            (pages, faults)
        }
        other => panic!("{other:?}"),
    }
}

#[test]
fn fills_pages_for_many_threads() {
    let (pages, faults) = run_with_pager("touch");
    assert!(pages > 64 << 8 && faults > 0, "{pages} pages, {faults} faults");
}

#[test]
fn fills_pages_across_fork() {
    run_with_pager("fork");
}

#[test]
fn fills_pages_across_remap_and_unmap() {
    run_with_pager("change");
}

#[test]
fn fills_pages_across_concurrent_remaps() {
    run_with_pager("race");
}

#[test]
fn fills_pages_for_syscalls() {
    run_with_pager("calls");
}

#[test]
fn fills_protected_pages() {
    run_with_pager("protected");
}

#[test]
fn fills_pages_for_200_threads() {
    run_with_pager("threads");
}

#[test]
fn fills_pages_for_multiple_processes() {
    run_with_pager("processes");
}

#[test]
fn handles_more_children_than_descriptors() {
    limit_descriptors(160);
    run_with_pager("crowd");
}

#[test]
fn handles_exec() {
    run_with_pager("exec");
}

#[test]
fn handles_immediate_exit() {
    run_with_pager("exit");
}

#[test]
fn killed_pager_never_exposes_zeros() {
    let mut subject = Subject::start("touch");
    let store = subject.take_memory();
    let mut pager =
        Pager::start(store.seal().expect("seal"), subject.pids.clone()).expect("a pager");
    assert_eq!(next(&mut pager), PagerReport::Ready);

    let pager_pid = pager_process();
    nix::sys::signal::kill(
        nix::unistd::Pid::from_raw(pager_pid),
        nix::sys::signal::Signal::SIGKILL,
    )
    .expect("kill");

    let PagerReport::Failed { message } = next(&mut pager) else {
        panic!("the pager should have failed")
    };

    assert!(message.contains("killed"), "{message}");
    subject.go();
    thread::sleep(Duration::from_millis(300));
    assert_eq!(
        subject.child.try_wait().expect("wait"),
        None,
        "the process must stay blocked on its missing pages"
    );
}

/// Returns the PID of our child named `dray-pager`.
fn pager_process() -> i32 {
    let tasks = fs::read_dir("/proc/self/task").expect("tasks").flatten();
    let lists = tasks.filter_map(|task| fs::read_to_string(task.path().join("children")).ok());
    let pids: Vec<i32> = lists
        .flat_map(|list| list.split(' ').filter_map(|pid| pid.parse().ok()).collect::<Vec<_>>())
        .collect();
    let is_pager = |pid: &i32| {
        fs::read_to_string(format!("/proc/{pid}/comm"))
            .is_ok_and(|name| name.trim() == "dray-pager")
    };
    pids.into_iter().find(is_pager).expect("a pager")
}

#[test]
fn rejects_pages_without_mapping() {
    let subject = Subject::start("touch");
    let mut store = subject.take_memory();
    let pid = subject.pids[0];
    let nowhere = 0x10_0000;
    store.write(pid.cast_unsigned(), nowhere, &[1; 4096]).expect("store");
    store
        .set_excluded(pid.cast_unsigned(), [Span { start: 0, end: 1 << 47 }].into_iter().collect())
        .expect("within the range limit");

    let mut pager =
        Pager::start(store.seal().expect("seal"), subject.pids.clone()).expect("a pager");
    let PagerReport::Failed { message } = next(&mut pager) else {
        panic!("the pager should reject the unmapped page")
    };
    assert!(message.contains("no suitable mapping"), "{message}");
}

#[test]
fn rejects_pages_of_unknown_process() {
    let mut store = PageStore::create(Path::new("/tmp"), 1 << 20).expect("a store");
    store.write(4711, 0x1000, &[1; 4096]).expect("store");
    store
        .set_excluded(4711, [Span { start: 0x1000, end: 0x2000 }].into_iter().collect())
        .expect("within the range limit");

    let own = i32::try_from(std::process::id()).expect("a pid");
    let mut pager = Pager::start(store.seal().expect("seal"), vec![own]).expect("a pager");
    let PagerReport::Failed { message } = next(&mut pager) else {
        panic!("the pager should reject the unknown process")
    };
    assert!(message.contains("4711"), "{message}");
}
