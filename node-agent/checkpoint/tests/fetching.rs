//! Post-copy tests with real processes. Their memory is removed, and half of it arrives only on the pager's
//! request: late, in pieces, over connections that break, or never.
#![expect(unsafe_code, reason = "the test subject calls mmap, mremap and mprotect directly")]

mod memory;
mod robbed;
mod victim;

use std::collections::BTreeMap;
use std::env;
use std::io;
use std::os::fd::OwnedFd;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use container_checkpoint::pager::supply::{Line, SUPPLY_BYTES_MAX, Supply, Want};
use container_checkpoint::pager::{Pager, Report};
use container_checkpoint::{PAGE_BYTES, Ranges, Span, Store};
use nix::sys::socket::{AddressFamily, SockFlag, SockType, setsockopt, socketpair, sockopt};
use robbed::{Victim, have_descriptors, next, wait_for};

/// Not a test: the entry point when this binary runs as the test subject.
#[test]
fn victim() {
    if let Ok(scenario) = env::var(victim::SCENARIO) {
        victim::run(&scenario);
    }
}

/// The pages that remain on the source, by PID and address.
type Source = BTreeMap<u32, BTreeMap<u64, Vec<u8>>>;

/// Starts a test subject and removes its memory. Returns it with a page store holding half of the pages, and
/// the other half.
fn halved(scenario: &str) -> (Victim, Store, Source) {
    let victim = Victim::start(scenario);
    let contents = |pid: &i32| (pid.cast_unsigned(), memory::contents(*pid));
    let mut source: Source = victim.pids.iter().map(contents).collect();
    let mut store = victim.rob();
    for (process, pages) in &mut source {
        // Keep alternating runs of seven pages on the source.
        pages.retain(|page, _| page / PAGE_BYTES / 7 % 2 == 1);
        let missing: Ranges =
            pages.keys().map(|page| Span { start: *page, end: page + PAGE_BYTES }).collect();
        store.miss(*process, &missing).expect("mark pages as missing");
    }
    (victim, store, source)
}

fn connect(pager: &Pager) -> Line {
    connect_by(pager, |_| ())
}

fn connect_by(pager: &Pager, prepare: impl FnOnce(&OwnedFd)) -> Line {
    let flags = SockFlag::SOCK_CLOEXEC;
    let (theirs, ours): (OwnedFd, OwnedFd) =
        socketpair(AddressFamily::Unix, SockType::SeqPacket, None, flags).expect("socketpair");
    prepare(&theirs);
    pager.connect(theirs).expect("connect");
    Line::new(ours)
}

/// Serves up to `times` page requests on a new thread, which returns the number of urgent requests.
fn bring(line: Line, source: Source, times: usize) -> JoinHandle<usize> {
    thread::spawn(move || {
        let mut urgent = 0;
        for _ in 0..times {
            let Some(want) = patiently(|| line.wanted()) else { break };
            urgent += usize::from(want.urgent);
            answer(&line, &source, want);
        }
        urgent
    })
}

fn answer(line: &Line, source: &Source, Want { process, pages, .. }: Want) {
    let all: Vec<u8> =
        (pages.start..pages.end).step_by(4096).flat_map(|page| source[&process][&page].clone()).collect();
    for (address, bytes) in (pages.start..).step_by(SUPPLY_BYTES_MAX).zip(all.chunks(SUPPLY_BYTES_MAX)) {
        let supply = if bytes.iter().all(|byte| *byte == 0) {
            Supply::Zero { process, pages: Span { start: address, end: address + bytes.len() as u64 } }
        } else {
            Supply::Pages { process, address, bytes }
        };
        patiently(|| match line.supply(supply) {
            // The pager disconnects when it has all pages or gets a new connection.
            Err(cause)
                if matches!(cause.kind(), io::ErrorKind::BrokenPipe | io::ErrorKind::ConnectionReset) =>
            {
                Ok(())
            }
            sent => sent,
        });
    }
}

fn patiently<T>(mut attempt: impl FnMut() -> io::Result<T>) -> T {
    wait_for("the pager connection", || match attempt() {
        Err(cause) if cause.kind() == io::ErrorKind::WouldBlock => None,
        done => Some(done.expect("a working connection")),
    })
}

/// Starts a pager, breaks its first connection after one request, and waits until it is ready on a second
/// one.
fn attached(victim: &Victim, store: Store, source: &Source) -> (Pager, JoinHandle<usize>) {
    let mut pager = Pager::start(store.seal().expect("seal"), victim.pids.clone()).expect("a pager");
    bring(connect(&pager), source.clone(), 1).join().expect("page server thread");
    let bringing = bring(connect(&pager), source.clone(), usize::MAX);
    assert_eq!(next(&mut pager), Report::Ready);
    (pager, bringing)
}

/// Runs a scenario to completion, with a second agent connection replacing the first one midway.
fn fetched(scenario: &str) {
    let (mut victim, store, source) = halved(scenario);
    let (mut pager, first) = attached(&victim, store, &source);
    victim.go();
    let second = bring(connect(&pager), source, usize::MAX);
    victim.ends_well();
    let Report::Filled { pages, .. } = next(&mut pager) else { panic!("the pager did not fill all pages") };
    let urgent = first.join().expect("page server thread") + second.join().expect("page server thread");
    eprintln!("{scenario}: {pages} pages, {urgent} urgent requests");
}

#[test]
fn memory_that_many_threads_touch() {
    fetched("touch");
}

#[test]
fn a_process_that_forks_meanwhile() {
    fetched("fork");
}

#[test]
fn memory_that_moves_and_goes_meanwhile() {
    fetched("change");
}

#[test]
fn threads_that_all_move_their_memory_at_once() {
    fetched("race");
}

#[test]
fn the_kernel_touches_missing_memory() {
    fetched("calls");
}

#[test]
fn several_processes() {
    fetched("processes");
}

/// Many threads fault at once, but the socket buffer holds only a few requests.
#[test]
fn a_line_that_is_full_is_no_broken_line() {
    let (mut victim, store, source) = halved("threads");
    let (mut pager, first) = attached(&victim, store, &source);
    let narrow = connect_by(&pager, |line| setsockopt(line, sockopt::SndBuf, &1).expect("a small buffer"));
    victim.go();
    let second = bring(narrow, source, usize::MAX);
    victim.ends_well();
    assert!(matches!(next(&mut pager), Report::Filled { .. }));
    let urgent = first.join().expect("page server thread") + second.join().expect("page server thread");
    assert!(urgent > 0, "expected at least one urgent request");
}

/// No child is ever completely filled, so each would keep its userfaultfd open unless the pager detects its
/// exit.
#[test]
fn a_process_whose_many_children_end_at_once() {
    let (mut victim, store, source) = halved("ended");
    have_descriptors(64);
    let mut pager = Pager::start(store.seal().expect("seal"), victim.pids.clone()).expect("a pager");
    let line = connect(&pager);
    let bringing = thread::spawn(move || {
        while let Some(want) = patiently(|| line.wanted()) {
            if want.urgent {
                answer(&line, &source, want);
            }
        }
    });
    assert_eq!(next(&mut pager), Report::Ready);
    victim.go();
    victim.ends_well();
    assert!(matches!(next(&mut pager), Report::Filled { .. }));
    bringing.join().expect("page server thread");
}

#[test]
fn who_needs_what_nobody_brings_waits() {
    let (mut victim, store, source) = halved("touch");
    let (mut pager, _bringing) = attached(&victim, store, &source);
    let line = connect(&pager);
    victim.go();
    wait_for("an urgent request", || line.wanted().ok().flatten().filter(|want| want.urgent));
    assert_eq!((victim.child.try_wait().expect("wait"), pager.report()), (None, None));
}

#[test]
fn memory_that_is_lost_is_never_zeros() {
    let (mut victim, store, source) = halved("touch");
    let (mut pager, _bringing) = attached(&victim, store, &source);
    let line = connect(&pager);
    victim.go();
    patiently(|| line.supply(Supply::Lost { reason: "node-1 is lost" }));
    let Report::Failed { message } = next(&mut pager) else { panic!("the pager should have failed") };
    assert_eq!(message, "the container's memory is lost: node-1 is lost");
    thread::sleep(Duration::from_millis(200));
    assert_eq!(victim.child.try_wait().expect("wait"), None, "the process must stay blocked on the lost pages");
}

#[test]
fn a_pager_does_not_outlive_those_who_wait() {
    let (mut victim, store, source) = halved("touch");
    let (mut pager, _bringing) = attached(&victim, store, &source);
    let _silent = connect(&pager);
    victim.go();
    victim.child.kill().expect("kill");
    victim.child.wait().expect("wait");
    assert!(matches!(next(&mut pager), Report::Filled { .. }));
}

/// Runs a scenario in which every other page of a large mapping is missing and never arrives. Returns the
/// pager's final report and its peak RSS in MiB.
fn with_scattered_pages(scenario: &str) -> (Report, i64) {
    use nix::sys::resource::{UsageWho, getrusage};
    let mut victim = Victim::start(scenario);
    let mut store = victim.rob();
    let maps =
        procfs::process::Process::new(victim.pids[0]).and_then(|process| process.maps()).expect("maps");
    let is_large = |(start, end): &(u64, u64)| end - start >= victim::UNTOUCHED_BYTES as u64;
    let (start, end) = maps.iter().map(|map| map.address).find(is_large).expect("a large mapping");
    // The kernel may have merged the mapping with its neighbors.
    let pages = (start + (8 << 20)..end - (8 << 20)).step_by(2 * 4096).map(|page| Span::new(page, page + 1));
    store.miss(victim.pids[0].cast_unsigned(), &pages.collect()).expect("mark pages as missing");
    let mut pager = Pager::start(store.seal().expect("seal"), victim.pids.clone()).expect("a pager");
    assert_eq!(next(&mut pager), Report::Ready);
    victim.go();
    let report = next(&mut pager);
    drop(pager);
    (report, getrusage(UsageWho::RUSAGE_CHILDREN).expect("usage").max_rss() >> 10)
}

#[test]
fn forks_share_the_list_of_missing_pages() {
    let (report, peak_mib) = with_scattered_pages("idle children");
    eprintln!("the pager's peak RSS was {peak_mib} MiB");
    assert!(matches!(report, Report::Filled { .. }) && (1..64).contains(&peak_mib), "{report:?}");
}

#[test]
fn a_pager_gives_up_before_it_takes_the_memory_of_the_node() {
    let (report, peak_mib) = with_scattered_pages("busy children");
    assert!(matches!(&report, Report::Failed { message } if message.contains("too often")), "{report:?}");
    assert!(peak_mib < 512, "{peak_mib} MiB");
}
