//! Preserves the controlling terminals of a container's processes across dump and restore.
//!
//! Only a session leader can acquire a controlling terminal; all other processes inherit theirs at
//! fork (credentials(7)). But CRIU forks all processes first and creates the terminals afterwards.
//! With CRIU alone, a shell's children cannot open `/dev/tty` after a restore, and a nested shell
//! has no job control. So this module creates the terminals earlier:
//!
//! ```text
//! post-dump              record:  which process has which terminal ─► dump manifest
//! post-setup-namespaces  trace:   init creates all terminals
//!                                 ─► each leader acquires its own before forking
//!                                 ─► when CRIU opens a new terminal, it gets ours
//!                                    and restores its settings
//! post-restore           correct: processes release terminals they did not have;
//!                                 foreground groups are set
//! ```
//!
//! A checkpoint without a controlling terminal skips these restore steps.
//!
//! The manifest is untrusted. Its numbers only select among the restored processes and the
//! terminals that init opened with the container's own privileges. A manifest that does not match
//! the images fails the restore.

mod images;
mod inspect;
mod plan;
mod syscalls;
mod tracer;

use std::collections::BTreeSet;
use std::io;
use std::path::Path;

use dray_criu::image_file::ImagePatchError;
use dray_linux::process::{descriptors, is_gone};
use dray_process::freezer::{Freezer, FreezerError};
use dray_process::inject::{InjectError, inject_syscalls};
use dray_process::name::Name;
pub use images::external;
pub use inspect::{ProcessTerminals, is_terminal};
pub use plan::TerminalBlocker;
pub use plan::blockers;
use serde::{Deserialize, Serialize};
use thiserror::Error;
pub(crate) use tracer::TerminalSetup;

/// A pseudoterminal of a container. PIDs and process group IDs are in the container's PID
/// namespace.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Terminal {
    /// The terminal's index under `/dev/pts`.
    number: u32,
    /// Window size: rows, columns, and width and height in pixels.
    size: [u16; 4],
    /// PIDs of the processes in which CRIU may open the pseudoterminal's master during a restore.
    openers: BTreeSet<i32>,
    session: Option<TerminalSession>,
}

/// The session of which a terminal is the controlling terminal.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct TerminalSession {
    leader: i32,
    /// The terminal's foreground process group. `None` if that group has exited and its ID is
    /// unknown.
    foreground: Option<i32>,
    /// The processes that have this controlling terminal. Others in the session have released it or
    /// were forked before it was acquired.
    members: BTreeSet<i32>,
}

/// An error recording or restoring a container's terminals.
#[derive(Debug, Error)]
pub enum TerminalError {
    #[error("failed to list the container's processes")]
    List(#[from] FreezerError),
    #[error("failed to inspect the terminals of the container's processes")]
    Inspect(#[source] io::Error),
    #[error("{0} {1}")]
    Blocked(Name, TerminalBlocker),
    #[error("failed to add terminal information to CRIU's images")]
    Images(#[from] ImagePatchError),
    #[error("failed to trace the restored processes to restore their terminals")]
    Trace(#[source] io::Error),
    #[error("failed to set up the terminal of a restored process")]
    Inject(#[from] InjectError),
    #[error(
        "cannot restore the container's terminals: their records in dray.json do not match the \
         CRIU images"
    )]
    Mismatch,
}

/// Returns the terminals of a container that CRIU has just dumped, and adds the terminal
/// information that CRIU omits to its image files.
///
/// # Errors
/// Returns `Blocked` if a process uses a terminal in a way that can't be restored, `List` or
/// `Inspect` if the processes can't be read, and `Images` if the images can't be patched.
pub fn record(freezer: &Freezer, images: &Path) -> Result<Vec<Terminal>, TerminalError> {
    if !images::have_terminals(images) {
        return Ok(Vec::new());
    }

    let read = |pid| {
        ProcessTerminals::read(pid, &descriptors(pid, |to| is_terminal(&to.to_string_lossy()))?)
    };
    let processes = inspect_processes(freezer.pids()?, read)?;
    if let Some((process, blocker)) = blockers(&processes).into_iter().next() {
        return Err(TerminalError::Blocked(process, blocker));
    }

    let mut terminals = plan::terminals(&processes);
    images::complete(images, &mut terminals)?;
    Ok(terminals)
}

/// Gives the restored processes their foreground groups, and takes away terminals that they didn't
/// have. Call this in CRIU's `post-restore` hook.
pub(crate) fn correct(
    terminals: &[Terminal],
    setup: &TerminalSetup,
    freezer: &Freezer,
) -> Result<(), TerminalError> {
    // The setup keeps a slave open only for each terminal that controls a session. Other terminals
    // need no correction.
    if setup.slaves.is_empty() {
        return Ok(());
    }

    let read_without_descriptors = |pid| ProcessTerminals::read(pid, &[]);
    let processes = inspect_processes(freezer.pids()?, read_without_descriptors)?;
    for terminal in terminals {
        let Some(session) = &terminal.session else { continue };
        let Some(slave) = setup.slaves.get(&terminal.number) else { continue };

        let corrections = plan::corrections(terminal.number, session, &processes);
        for (pid, request) in corrections.ok_or(TerminalError::Mismatch)? {
            inject_syscalls(pid, |injection| syscalls::inject_ioctl(injection, slave, request))?;
        }
    }

    Ok(())
}

/// Reads the terminal state of each process, skipping processes that have exited.
fn inspect_processes(
    pids: Vec<i32>,
    read: fn(i32) -> io::Result<ProcessTerminals>,
) -> Result<Vec<ProcessTerminals>, TerminalError> {
    let living = pids.into_iter().map(read).filter(|read| !read.as_ref().is_err_and(is_gone));
    living.collect::<io::Result<_>>().map_err(TerminalError::Inspect)
}
