//! Decides which terminal state to record, which uses of terminals block a migration, and what to
//! correct after a restore. Does no I/O.

use std::collections::BTreeSet;

use dray_process::name::Name;
use serde::{Deserialize, Serialize};

use super::inspect::{ProcessTerminals, TerminalDevice, TerminalFd};
use super::syscalls::TerminalIoctl;
use super::{Terminal, TerminalSession};

/// Maximum number of external terminals that CRIU can dump. Each open `/dev/tty` counts as one (see
/// [`super::images`]).
const DEV_TTY_FDS_MAX: usize = 64;

/// A use of a terminal that cannot be restored and therefore blocks a migration. Displayed as
/// `<problem>: <remedy>`, to follow the process's name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(tag = "type", rename_all = "camelCase")]
pub enum TerminalBlocker {
    /// No process has the controlling terminal open. CRIU finds terminals only through open
    /// descriptors.
    #[error(
        "has a controlling terminal that no process has open: run the container without `tty: \
         true`"
    )]
    NotOpen,
    /// The terminal controls no session and its master is outside the container, which CRIU cannot
    /// restore.
    #[error(
        "has the container's terminal open, but no session uses it as its controlling terminal: \
         run the container without `tty: true`"
    )]
    NoSession,
    /// `/dev/tty` is open, but reopening it would yield a different terminal or none.
    #[error(
        "has /dev/tty open on a terminal that is no longer its controlling terminal: stop that \
         process or make it close /dev/tty"
    )]
    Former,
    /// More `/dev/tty` descriptors are open than CRIU allows.
    #[error(
        "exceeds the container's limit of {DEV_TTY_FDS_MAX} open /dev/tty descriptors: close some \
         shells in the container"
    )]
    TooMany,
}

/// Returns the terminals that the processes have open.
pub(super) fn terminals(processes: &[ProcessTerminals]) -> Vec<Terminal> {
    let numbers: BTreeSet<u32> =
        descriptors(processes).filter_map(|(_, open)| open.number).collect();
    numbers.into_iter().map(|number| terminal(number, processes)).collect()
}

/// Returns the uses of terminals that block a migration, each with the name of a process that is
/// involved. Terminals are identified by their numbers (`N` in `/dev/pts/N`).
pub fn blockers(processes: &[ProcessTerminals]) -> Vec<(Name, TerminalBlocker)> {
    let mut blockers = Vec::new();
    // CRIU finds a controlling terminal only through a process that has it open.
    for process in processes {
        let lacks_opener = |number| opener(number, processes).is_none();
        if process.is_leader && process.terminal.is_some_and(lacks_opener) {
            blockers.push((process.name.clone(), TerminalBlocker::NotOpen));
        }
    }

    // CRIU can restore a terminal whose master is outside the container only if it is the
    // controlling terminal of a session. A terminal that has been hung up is exempt, and is
    // recognized by having no window size.
    let not_hung_up: BTreeSet<u32> = descriptors(processes)
        .filter(|(_, open)| open.size.is_some())
        .filter_map(|(_, open)| open.number)
        .collect();
    for number in not_hung_up {
        if process_holding(number, TerminalDevice::Master, processes).is_none()
            && session_controlled_by(number, processes).is_none()
            && let Some(process) = process_holding(number, TerminalDevice::Slave, processes)
        {
            blockers.push((process.name.clone(), TerminalBlocker::NoSession));
        }
    }

    // A restore reopens `/dev/tty`, which must still lead to the same terminal.
    let dev_tty_fds: Vec<_> =
        descriptors(processes).filter(|(_, open)| open.device == TerminalDevice::Alias).collect();
    let stale_dev_tty = dev_tty_fds
        .iter()
        .find(|(process, open)| open.number.is_none() || open.number != process.terminal);
    if let Some((process, _)) = stale_dev_tty {
        blockers.push((process.name.clone(), TerminalBlocker::Former));
    }

    // CRIU counts each open `/dev/tty` as an external terminal, and can dump only so many.
    let first_over_limit = dev_tty_fds.get(DEV_TTY_FDS_MAX);
    if let Some((process, _)) = first_over_limit {
        blockers.push((process.name.clone(), TerminalBlocker::TooMany));
    }

    blockers
}

/// Returns the ioctls, by host PID, that bring the restored session of a terminal to the `wanted`
/// state. Returns `None` if a process lacks the controlling terminal, which no ioctl can fix.
pub(super) fn corrections(
    number: u32,
    wanted: &TerminalSession,
    processes: &[ProcessTerminals],
) -> Option<Vec<(i32, TerminalIoctl)>> {
    let found = session_controlled_by(number, processes)
        .filter(|found| found.members.is_superset(&wanted.members))?;

    let mut requests = Vec::new();
    for process in members(number, processes) {
        if process.is_leader {
            if found.foreground != wanted.foreground {
                requests.push((process.pid, TerminalIoctl::SetForeground(wanted.foreground)));
            }
        } else if !wanted.members.contains(&process.name.pid) {
            requests.push((process.pid, TerminalIoctl::DropControlling));
        }
    }
    Some(requests)
}

fn terminal(number: u32, processes: &[ProcessTerminals]) -> Terminal {
    let size = descriptors(processes)
        .filter(|(_, open)| open.number == Some(number))
        .find_map(|(_, open)| open.size);
    let session = session_controlled_by(number, processes);
    let opener = opener(number, processes).map(|process| process.name.pid);

    // CRIU may count the session leader among the processes that have the terminal open.
    let leader =
        session.as_ref().map(|session| session.leader).filter(|leader| Some(*leader) < opener);
    Terminal {
        number,
        size: size.unwrap_or_default(),
        openers: opener.into_iter().chain(leader).collect(),
        session,
    }
}

fn session_controlled_by(number: u32, processes: &[ProcessTerminals]) -> Option<TerminalSession> {
    let members = || members(number, processes);
    Some(TerminalSession {
        leader: members().find(|process| process.is_leader)?.name.pid,
        foreground: members().find(|process| process.is_in_foreground).map(|process| process.group),
        members: members().map(|process| process.name.pid).collect(),
    })
}

/// Returns the process in which CRIU recreates a terminal: the holder of the master, or else of the
/// slave.
fn opener(number: u32, processes: &[ProcessTerminals]) -> Option<&ProcessTerminals> {
    process_holding(number, TerminalDevice::Master, processes)
        .or_else(|| process_holding(number, TerminalDevice::Slave, processes))
}

/// Returns the process with the lowest PID that has a terminal open through the given device
/// (master, slave or `/dev/tty`).
fn process_holding(
    number: u32,
    device: TerminalDevice,
    processes: &[ProcessTerminals],
) -> Option<&ProcessTerminals> {
    let holders = descriptors(processes)
        .filter(|(_, open)| open.device == device && open.number == Some(number));
    holders.map(|(process, _)| process).min_by_key(|process| process.name.pid)
}

fn members(number: u32, processes: &[ProcessTerminals]) -> impl Iterator<Item = &ProcessTerminals> {
    processes.iter().filter(move |process| process.terminal == Some(number))
}

fn descriptors(
    processes: &[ProcessTerminals],
) -> impl Iterator<Item = (&ProcessTerminals, &TerminalFd)> {
    processes.iter().flat_map(|process| process.open.iter().map(move |open| (process, open)))
}
