//! Pager tests with real processes, whose memory is discarded while they wait and then filled by a pager
//! while they run.
//!
//! The *test subject* is this binary, re-executed. It fills memory with known content, signals readiness, and
//! waits. All its private memory, including stacks and heap, is then copied into a page store and discarded.
//! With a pager attached, the subject resumes, runs a scenario on its memory, and verifies every byte.
#![expect(unsafe_code, reason = "the test subject calls mmap, mremap and mprotect directly")]

mod memory;
mod robbed;
mod victim;

use std::env;
use std::fs;
use std::path::Path;
use std::thread;
use std::time::Duration;

use container_checkpoint::pager::{Pager, Report};
use container_checkpoint::{PAGE_BYTES, Span, Store};
use robbed::{Victim, have_descriptors, next};

/// Not a test: the entry point when this binary runs as the test subject.
#[test]
fn victim() {
    if let Ok(scenario) = env::var(victim::SCENARIO) {
        victim::run(&scenario);
    }
}

/// Discards a subject's memory and runs its scenario with a pager. Returns the number of pages filled and
/// faults handled.
fn restored(scenario: &str) -> (u64, u64) {
    let mut victim = Victim::start(scenario);
    let store = victim.rob();
    let bytes = store.bytes();
    let mut pager = Pager::start(store.seal().expect("seal"), victim.pids.clone()).expect("a pager");
    assert_eq!(next(&mut pager), Report::Ready);
    victim.go();
    victim.ends_well();
    match next(&mut pager) {
        Report::Filled { pages, faults, ms } => {
            eprintln!("{scenario}: {pages} of {} pages, {faults} faults, {ms} ms", bytes / PAGE_BYTES);
            (pages, faults)
        }
        other => panic!("{other:?}"),
    }
}

#[test]
fn memory_that_many_threads_touch() {
    let (pages, faults) = restored("touch");
    assert!(pages > 64 << 8 && faults > 0, "{pages} pages, {faults} faults");
}

#[test]
fn a_process_that_forks_meanwhile() {
    restored("fork");
}

#[test]
fn memory_that_moves_and_goes_meanwhile() {
    restored("change");
}

#[test]
fn threads_that_all_move_their_memory_at_once() {
    restored("race");
}

#[test]
fn the_kernel_touches_missing_memory() {
    restored("calls");
}

#[test]
fn memory_that_may_not_be_touched_yet() {
    restored("protected");
}

#[test]
fn two_hundred_threads() {
    restored("threads");
}

#[test]
fn several_processes() {
    restored("processes");
}

#[test]
fn a_process_with_more_children_than_descriptors() {
    have_descriptors(160);
    restored("crowd");
}

#[test]
fn a_process_that_becomes_another_program() {
    restored("exec");
}

#[test]
fn a_process_that_ends_at_once() {
    restored("exit");
}

#[test]
fn a_pager_that_is_killed_leaves_nobody_with_zeros() {
    let mut victim = Victim::start("touch");
    let store = victim.rob();
    let mut pager = Pager::start(store.seal().expect("seal"), victim.pids.clone()).expect("a pager");
    assert_eq!(next(&mut pager), Report::Ready);
    let pager_pid = pager_process();
    nix::sys::signal::kill(nix::unistd::Pid::from_raw(pager_pid), nix::sys::signal::Signal::SIGKILL)
        .expect("kill");
    let Report::Failed { message } = next(&mut pager) else { panic!("the pager should have failed") };
    assert!(message.contains("killed"), "{message}");
    victim.go();
    thread::sleep(Duration::from_millis(300));
    assert_eq!(victim.child.try_wait().expect("wait"), None, "the process must stay blocked on its missing pages");
}

/// Returns the PID of our child named `dray-pager`.
fn pager_process() -> i32 {
    let tasks = fs::read_dir("/proc/self/task").expect("tasks").flatten();
    let lists = tasks.filter_map(|task| fs::read_to_string(task.path().join("children")).ok());
    let pids: Vec<i32> = lists
        .flat_map(|list| list.split(' ').filter_map(|pid| pid.parse().ok()).collect::<Vec<_>>())
        .collect();
    let is_pager = |pid: &i32| {
        fs::read_to_string(format!("/proc/{pid}/comm")).is_ok_and(|name| name.trim() == "dray-pager")
    };
    pids.into_iter().find(is_pager).expect("a pager")
}

#[test]
fn what_has_no_place_is_refused() {
    let victim = Victim::start("touch");
    let mut store = victim.rob();
    let pid = victim.pids[0];
    let nowhere = 0x10_0000;
    store.write(pid.cast_unsigned(), nowhere, &[1; 4096]).expect("store");
    store
        .set_carried(pid.cast_unsigned(), [Span { start: 0, end: 1 << 47 }].into_iter().collect())
        .expect("within the range limit");
    let mut pager = Pager::start(store.seal().expect("seal"), victim.pids.clone()).expect("a pager");
    let Report::Failed { message } = next(&mut pager) else { panic!("the pager should reject the unmapped page") };
    assert!(message.contains("no suitable mapping"), "{message}");
}

#[test]
fn a_process_that_is_not_there_is_refused() {
    let mut store = Store::create(Path::new("/tmp"), 1 << 20).expect("a store");
    store.write(4711, 0x1000, &[1; 4096]).expect("store");
    store.set_carried(4711, [Span { start: 0x1000, end: 0x2000 }].into_iter().collect()).expect("within the range limit");
    let own = i32::try_from(std::process::id()).expect("a pid");
    let mut pager = Pager::start(store.seal().expect("seal"), vec![own]).expect("a pager");
    let Report::Failed { message } = next(&mut pager) else { panic!("the pager should reject the unknown process") };
    assert!(message.contains("4711"), "{message}");
}
