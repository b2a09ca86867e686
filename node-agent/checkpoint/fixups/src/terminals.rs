//! Carries the controlling terminals of a container's processes.
//!
//! Only the leader of a session can take a controlling terminal. All other processes inherit theirs when they are forked
//! (credentials(7)). But CRIU forks all processes first, and makes the terminals afterwards. With CRIU alone, the children
//! of a shell can't open `/dev/tty` after a restore, and a nested shell has no job control. So we make the terminals earlier:
//!
//! ```text
//! post-dump              note:    who has which terminal ─► the checkpoint's description
//! post-setup-namespaces  follow:  the init makes all terminals ─► each leader takes its own before it forks
//!                                 ─► when CRIU wants to make a terminal, it gets ours, and restores its settings
//! post-restore           correct: processes give up a terminal that they didn't have; foreground groups are set
//! ```
//!
//! A checkpoint without a controlling terminal is restored without any of this.
//!
//! The description may be hostile. Its numbers only choose among the restored processes and the terminals that the init
//! has opened with the container's own privileges. A description that doesn't fit the images makes the restore fail.

mod calls;
mod facts;
mod follow;
mod images;
mod plan;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use thiserror::Error;

use checkpoint_criu::Event;
use checkpoint_process::freezer::{Freezer, FreezerError};
use checkpoint_process::inject::{InjectError, visit};
use checkpoint_process::name::Name;
pub use facts::{Process, is_terminal};
use follow::Following;
pub use images::external;
pub use plan::Obstacle;
pub use plan::blockers;

/// A pseudoterminal of a container. Processes and groups have the container's numbers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Terminal {
    /// The name below `/dev/pts`.
    number: u32,
    /// Rows, columns, width and height.
    size: [u16; 4],
    /// CRIU opens the master in one of these processes.
    openers: BTreeSet<i32>,
    session: Option<Session>,
}

/// The session that a terminal controls.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Session {
    leader: i32,
    /// The foreground group. None if its job has ended, and its number is unknown.
    foreground: Option<i32>,
    /// The processes that have the terminal. Other processes of the session have given it up, or are older than it.
    members: BTreeSet<i32>,
}

/// Why a container's terminals can't be carried.
#[derive(Debug, Error)]
pub enum TerminalError {
    #[error("list the container's processes")]
    List(#[from] FreezerError),
    #[error("find out which terminals the container's processes have")]
    Look(#[source] io::Error),
    #[error("{0} {1}: {advice}", advice = .1.advice())]
    Blocked(Name, Obstacle),
    #[error("describe the terminals in {path}")]
    Image {
        path: PathBuf,
        #[source]
        cause: io::Error,
    },
    #[error("follow the restored processes to give them their terminals")]
    Follow(#[source] io::Error),
    #[error("give a restored process its terminal")]
    Give(#[from] InjectError),
    #[error("the checkpoint's description of terminals doesn't fit its images")]
    Misfit,
}

/// The terminals of one restore.
pub struct Restoring {
    terminals: Vec<Terminal>,
    following: Option<Following>,
}

/// Finds the terminals of a container that CRIU has just dumped, and adds to the images what they lack.
pub fn note(freezer: &Freezer, images: &Path) -> Result<Vec<Terminal>, TerminalError> {
    if !images::have_terminals(images) {
        return Ok(Vec::new());
    }
    let processes = look(freezer.pids()?, |pid| Process::read(pid, &facts::descriptors(pid)?))?;
    if let Some((process, obstacle)) = blockers(&processes).into_iter().next() {
        return Err(TerminalError::Blocked(process, obstacle));
    }
    let mut terminals = plan::terminals(&processes);
    images::complete(images, &mut terminals)?;
    Ok(terminals)
}

impl Restoring {
    pub fn of(terminals: Vec<Terminal>) -> Self {
        Self { terminals, following: None }
    }

    /// Does what is due at one of CRIU's events. Nothing is traced any more after `post-restore`.
    pub fn on(&mut self, event: &Event, init: Option<i32>, cgroups: &[PathBuf]) -> Result<(), TerminalError> {
        let controls = self.terminals.iter().any(|terminal| terminal.session.is_some());
        if let Some(init) = init.filter(|_| controls && *event == Event::PostSetupNamespaces) {
            self.following = Some(Following::begin(init, self.terminals.clone())?);
        }
        let Some(following) = self.following.take_if(|_| *event == Event::PostRestore) else { return Ok(()) };
        let slaves = following.end()?;
        let freezer = cgroups.iter().find_map(|dir| Freezer::at(dir).ok());
        let freezer =
            freezer.ok_or_else(|| TerminalError::Look(io::Error::other("the cgroups have no freezer")))?;
        self.correct(&look(freezer.pids()?, |pid| Process::read(pid, &[]))?, &slaves)
    }

    fn correct(&self, processes: &[Process], slaves: &BTreeMap<u32, OwnedFd>) -> Result<(), TerminalError> {
        for terminal in &self.terminals {
            let Some((session, slave)) = terminal.session.as_ref().zip(slaves.get(&terminal.number)) else {
                continue;
            };
            let corrections = plan::corrections(terminal.number, session, processes);
            for (pid, request) in corrections.ok_or(TerminalError::Misfit)? {
                visit(pid, |visit| calls::ask(visit, slave, request))?;
            }
        }
        Ok(())
    }
}

/// Reads the processes. One that has ended meanwhile is left out.
fn look(pids: Vec<i32>, read: fn(i32) -> io::Result<Process>) -> Result<Vec<Process>, TerminalError> {
    let has_ended = |cause: &io::Error| matches!(cause.raw_os_error(), Some(libc::ENOENT | libc::ESRCH));
    let living = pids.into_iter().map(read).filter(|read| !read.as_ref().is_err_and(has_ended));
    living.collect::<io::Result<_>>().map_err(TerminalError::Look)
}
