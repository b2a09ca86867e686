//! Finds out what would make a move fail, while the container still runs.
//!
//! [`inspect`] gathers facts from the kernel, and judges them. It can't find everything: a program may do something else a
//! moment later, and CRIU has the last word. But what it finds is certain: a container with a [`Blocker`] can't be moved
//! now. A blocker tells the user what is in the way, in which process, and what to do about it.
//!
//! - [`Report`], [`Blocker`]: what it says, as a value
//! - [`glance`], [`confirm`], [`inspect_frozen`]: what has come about while the container was copied
//! - [`Needs`], [`Offer`]: what the target must have
//! - [`cpu`]: what programs may rely on of the processor
//! - [`diag`]: connections that nobody has accepted, also to be looked for once the container is frozen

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

/// How often an obstacle has to be seen to be reported.
const LOOKS: u32 = 4;
/// The pause between two looks.
const PAUSE: Duration = Duration::from_millis(20);

/// Why a container could not be inspected.
#[derive(Debug, Error)]
pub enum PreflightError {
    /// The container's processes can't be listed.
    #[error("list the container's processes")]
    List(#[from] FreezerError),
    /// The container's init has ended, or can't be looked at.
    #[error("look at the container's init {init}")]
    Init {
        /// The init.
        init: i32,
        /// The cause.
        #[source]
        cause: io::Error,
    },
}

/// Inspects a container. `mounts` are the mount points that a restore will provide, as paths inside the container.
///
/// Obstacles that last only for a moment aren't reported: a connection may have been seen before its other end was there,
/// or a process may have been about to end. To tell them apart takes up to a tenth of a second.
///
/// # Errors
/// When the container has ended, or can't be looked at.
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

/// Takes one quick look at a container that is about to be frozen. The look leaves out the size of the memory, the locks of
/// others, and waiting connections. An obstacle that it finds may be gone in a moment: see [`confirm`].
///
/// # Errors
/// When the container has ended, or can't be looked at.
pub fn glance(init: i32, freezer: &Freezer, mounts: &[PathBuf]) -> Result<Report, PreflightError> {
    without_main_thread(freezer)?.map_or_else(|| Ok(report(&gather(init, freezer)?, mounts)), Ok)
}

fn without_main_thread(freezer: &Freezer) -> Result<Option<Report>, PreflightError> {
    let found = zombies::with_threads(&freezer.pids()?);
    Ok(found.map(|blocker| Report { blockers: vec![blocker], ..Report::default() }))
}

/// Repeats [`glance`], and reports the obstacles that last.
///
/// # Errors
/// When the container has ended, or can't be looked at.
pub fn confirm(init: i32, freezer: &Freezer, mounts: &[PathBuf]) -> Result<Report, PreflightError> {
    lasting(|| glance(init, freezer, mounts))
}

/// Looks several times, and reports only the obstacles that every look has found.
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
    // A process that has ended meanwhile is no obstacle.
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

/// Adds the facts that [`glance`] leaves out.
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

/// The listening sockets at which the same connections wait at every look. A busy program always has some connections
/// waiting.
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
