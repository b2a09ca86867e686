//! Finds out what would make a move fail, while the container still runs.
//!
//! [`inspect`] gathers facts from the kernel, and judges them. It can't find everything: a program may do something else a
//! moment later, and CRIU has the last word. But what it finds is certain: a container with a [`Blocker`] can't be moved
//! now. A blocker tells the user what is in the way, in which process, and what to do about it.
//!
//! - [`Report`], [`Blocker`]: what it says, as a value
//! - [`Needs`], [`Offer`]: what the target must have
//! - [`cpu`]: what programs may rely on of the processor
//! - [`diag`]: connections that nobody has accepted, also to be looked for once the container is frozen

pub mod cpu;
pub mod diag;
mod facts;
mod judge;
mod report;
mod several;
mod target;
mod zombies;

use std::io;
use std::path::PathBuf;
use std::thread;
use std::time::Duration;

use thiserror::Error;

use crate::freezer::{Freezer, FreezerError};
use crate::terminals;
use diag::Waiting;
use facts::{Facts, Process};
pub use report::{Blocker, Name, Object, Report, Resource};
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
    let mut report = look(init, freezer, mounts)?;
    for _look in 1..LOOKS {
        if report.blockers.is_empty() {
            break;
        }
        thread::sleep(PAUSE);
        let again = look(init, freezer, mounts)?;
        let stays = |blocker: &Blocker| report.blockers.iter().any(|before| before.is_still(blocker));
        report =
            Report { blockers: again.blockers.iter().filter(|now| stays(now)).cloned().collect(), ..again };
    }
    Ok(report)
}

fn look(init: i32, freezer: &Freezer, mounts: &[PathBuf]) -> Result<Report, PreflightError> {
    let facts = gather(init, freezer)?;
    let sum = |of: fn(&Process) -> u64| facts.processes.iter().map(of).sum();
    let mut blockers = judge::judge(&facts, mounts);
    blockers.extend(zombies::unrestorable(facts.processes.iter().map(|process| process.pid)));
    blockers.extend(of_terminals(&facts.processes));
    Ok(Report {
        blockers,
        processes: facts.processes.len(),
        resident_bytes: sum(|process| process.memory.total()),
        shared_bytes: sum(|process| process.memory.nameless_bytes),
        huge_bytes: sum(|process| process.huge_bytes),
        ghost_bytes: judge::ghost_bytes(&facts.processes),
        bits32: facts.processes.iter().find(|process| process.bits32).map(|process| process.name.clone()),
        locker: judge::locker(&facts.processes),
    })
}

fn of_terminals(processes: &[Process]) -> Vec<Blocker> {
    let read = |process: &Process| {
        let open = process.descriptors.iter().filter(|fd| terminals::is_terminal(&fd.link));
        terminals::Process::read(process.pid, &open.map(|fd| fd.fd).collect::<Vec<_>>()).ok()
    };
    terminals::blockers(&processes.iter().filter_map(read).collect::<Vec<_>>())
}

fn gather(init: i32, freezer: &Freezer) -> Result<Facts, PreflightError> {
    let failed = |cause| PreflightError::Init { init, cause };
    Ok(Facts {
        init: facts::process(init).map_err(failed)?,
        // A process that has ended meanwhile is no obstacle.
        processes: freezer.pids()?.iter().filter_map(|pid| facts::process(*pid).ok()).collect(),
        mounts: facts::mounts(init).map_err(failed)?,
        unix: diag::unix_sockets(init).map_err(failed)?,
        waiting: waiting(init).map_err(failed)?,
        locks: facts::locks().map_err(failed)?,
        limit_bytes: facts::limit(init, freezer.dir()).map_err(failed)?,
    })
}

/// The listening sockets at which the same connections wait at every look. A busy program always has some connections
/// waiting.
fn waiting(init: i32) -> io::Result<Vec<Waiting>> {
    let mut waiting = diag::handshakes(init)?.waiting;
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
