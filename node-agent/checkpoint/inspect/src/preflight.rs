//! Preflight checks: detects what would make a migration fail, while the container is still running.
//!
//! [`inspect`] collects facts from the kernel and evaluates them. The checks are incomplete: an application
//! can change state a moment later, and CRIU may still refuse the dump. But they have no false positives: a
//! container with a [`Blocker`] can't be migrated right now. Each blocker names the problem, the affected
//! process and a remedy.
//!
//! - [`Report`], [`Blocker`]: the result of the checks
//! - [`glance`], [`confirm`], [`inspect_frozen`]: rechecks for blockers that appeared during pre-copy
//! - [`Needs`], [`Offer`]: what the container requires and what the target node has available
//! - [`cpu`]: the CPU features that applications may depend on
//! - [`diag`]: unaccepted connections, which must be checked again once the container is frozen

pub mod cpu;
mod database;
pub mod deferred;
pub mod diag;
pub mod facts;
mod frozen;
mod judge;
mod report;
mod several;
mod target;
pub mod zombies;

use checkpoint_fixups::{terminals, vfork};
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;
use std::{fs, io, thread};

use thiserror::Error;

use checkpoint_process::freezer::{Freezer, FreezerError};
use diag::Waiting;
use facts::{Facts, Process};
pub use frozen::inspect_frozen;
pub use report::{Blocker, Condition, Name, Object, Report, Resource};
pub use several::{are_connected, open_twice};
pub use target::{Needs, Offer, free_bytes};

/// Number of consecutive scans that must find a blocker before it is reported.
const LOOKS: u32 = 4;
/// Delay between consecutive scans.
const PAUSE: Duration = Duration::from_millis(20);

/// An error that prevented a container from being inspected.
#[derive(Debug, Error)]
pub enum PreflightError {
    #[error("failed to list the container's processes")]
    List(#[from] FreezerError),
    /// The container's init process has exited or can't be inspected.
    #[error("failed to inspect the container with init process {init}")]
    Init {
        /// Host PID of the init process.
        init: i32,
        #[source]
        cause: io::Error,
    },
}

/// Runs the full preflight checks on a container. `mounts` are the mount points that a restore will provide,
/// as paths inside the container.
///
/// Transient blockers, such as a connection whose peer isn't visible yet or a process that is about to exit,
/// aren't reported. Filtering them out takes up to 100 ms.
///
/// # Errors
/// Fails if the container has exited or can't be inspected.
pub fn inspect(init: i32, freezer: &Freezer, mounts: &[PathBuf]) -> Result<Report, PreflightError> {
    lasting(|| {
        if let Some(report) = without_main_thread(freezer)? {
            return Ok(report);
        }
        let mut facts = gather(init, freezer)?;
        add_slow_facts(&mut facts, freezer).map_err(|cause| PreflightError::Init { init, cause })?;
        Ok(report(&facts, mounts))
    })
}

/// Runs a single quick scan of a container that is about to be frozen, skipping memory usage, file locks held
/// by outside processes and pending connections. The blockers found may be transient: see [`confirm`].
///
/// # Errors
/// Fails if the container has exited or can't be inspected.
pub fn glance(init: i32, freezer: &Freezer, mounts: &[PathBuf]) -> Result<Report, PreflightError> {
    without_main_thread(freezer)?.map_or_else(|| Ok(report(&gather(init, freezer)?, mounts)), Ok)
}

fn without_main_thread(freezer: &Freezer) -> Result<Option<Report>, PreflightError> {
    let found = zombies::with_threads(&freezer.pids()?);
    Ok(found.map(|blocker| Report { blockers: vec![blocker], ..Report::default() }))
}

/// Repeats [`glance`] and reports only the blockers that persist.
///
/// # Errors
/// Fails if the container has exited or can't be inspected.
pub fn confirm(init: i32, freezer: &Freezer, mounts: &[PathBuf]) -> Result<Report, PreflightError> {
    lasting(|| glance(init, freezer, mounts))
}

/// Scans repeatedly and reports only the blockers that every scan found.
fn lasting(look: impl Fn() -> Result<Report, PreflightError>) -> Result<Report, PreflightError> {
    let mut report = look()?;
    for _look in 1..LOOKS {
        if report.blockers.is_empty() {
            break;
        }
        thread::sleep(PAUSE);
        let again = look()?;
        let stays = |blocker: &Blocker| report.blockers.iter().any(|before| before.is_still(blocker));
        report =
            Report { blockers: again.blockers.iter().filter(|now| stays(now)).cloned().collect(), ..again };
    }
    Ok(report)
}

fn report(facts: &Facts, mounts: &[PathBuf]) -> Report {
    let sum = |of: fn(&Process) -> u64| facts.processes.iter().map(of).sum();
    let mut blockers = judge::judge(facts, mounts);
    blockers.extend(zombies::unrestorable(facts.processes.iter().map(|process| process.pid)));
    blockers.extend(of_terminals(&facts.processes));
    let descriptors = facts.processes.iter().flat_map(|process| &process.descriptors);
    Report {
        blockers,
        processes: facts.processes.len(),
        resident_bytes: sum(|process| process.memory.total()),
        shared_bytes: sum(|process| process.memory.nameless_bytes),
        huge_bytes: sum(|process| process.huge_bytes),
        ghost_bytes: judge::ghost_bytes(&facts.processes),
        bits32: facts.processes.iter().find(|process| process.bits32).map(|process| process.name.clone()),
        deferring: descriptors.filter_map(|fd| Some(fd.deferring?.port)).collect(),
    }
}

fn of_terminals(processes: &[Process]) -> Vec<Blocker> {
    let read = |process: &Process| {
        let open = process.descriptors.iter().filter(|fd| terminals::is_terminal(&fd.link));
        terminals::Process::read(process.pid, &open.map(|fd| fd.fd).collect::<Vec<_>>()).ok()
    };
    let blockers = terminals::blockers(&processes.iter().filter_map(read).collect::<Vec<_>>());
    blockers.into_iter().map(|(process, obstacle)| Blocker::Terminal { process, obstacle }).collect()
}

fn gather(init: i32, freezer: &Freezer) -> Result<Facts, PreflightError> {
    let failed = |cause| PreflightError::Init { init, cause };
    let pids = freezer.pids()?;
    let mut budget = facts::Budget::default();
    let first = facts::process(init, &mut budget).map_err(failed)?;
    // Skip processes that have exited since they were listed.
    let process =
        |pid: &i32| if *pid == init { Some(first.clone()) } else { facts::process(*pid, &mut budget).ok() };
    let processes = pids.iter().filter_map(process).collect();
    budget.check().map_err(failed)?;
    Ok(Facts {
        processes,
        init: first,
        root: fs::read_link(format!("/proc/{init}/root")).map_err(failed)?,
        sharing: vfork::sharing_for_good(&pids),
        mounts: facts::mounts(init).map_err(failed)?,
        unix: diag::unix_sockets(init).map_err(failed)?,
        half_open: BTreeSet::new(),
        cut_short: BTreeSet::new(),
        waiting: Vec::new(),
        locks: Vec::new(),
        limit_bytes: None,
    })
}

/// Adds the expensive facts that [`glance`] skips.
fn add_slow_facts(facts: &mut Facts, freezer: &Freezer) -> io::Result<()> {
    let init = facts.init.pid;
    facts.locks = facts::locks()?;
    facts.processes.iter_mut().for_each(|process| process.memory = facts::memory(process.pid));
    facts.limit_bytes = facts::limit(init, freezer.dir())?;
    facts.half_open = diag::half_open_ports(init)?;
    let handshakes = diag::handshakes(init)?;
    facts.cut_short = handshakes.cut_short;
    facts.waiting = still_waiting(init, handshakes.waiting)?;
    Ok(())
}

/// Returns the listeners whose accept queue holds the same connections in every scan. A single scan isn't
/// enough, because a busy server always has some connections queued.
fn still_waiting(init: i32, mut waiting: Vec<Waiting>) -> io::Result<Vec<Waiting>> {
    if waiting.is_empty() {
        return Ok(waiting);
    }
    let mut clients = diag::not_accepted(init)?;
    for _look in 1..LOOKS {
        thread::sleep(PAUSE);
        clients = &clients & &diag::not_accepted(init)?;
    }
    for listener in &mut waiting {
        let here = clients.iter().filter(|(port, _)| *port == listener.address.port()).count();
        listener.connections = u32::try_from(here).unwrap_or(u32::MAX);
    }
    waiting.retain(|listener| listener.connections > 0);
    Ok(waiting)
}
