//! Syscalls that restored processes are made to execute through ptrace, to set up their terminals.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsFd, OwnedFd};

use dray_process::inject::{InjectError, InjectionSession};
use dray_process::sys::ptrace;
use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{WaitPidFlag, waitpid};
use nix::unistd::Pid;
use rustix::pty::{OpenptFlags, ioctl_tiocgptpeer, unlockpt};
use rustix::termios::{Winsize, tcsetwinsize};

use super::inspect::{TerminalDevice, TerminalFd};

/// Path of the pseudoterminal multiplexer, which creates a new terminal on every open.
pub(super) const PTMX_PATH: &[u8] = b"/dev/pts/ptmx\0";

/// A terminal ioctl that a restored process is made to execute through ptrace (ioctl_tty(2)).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TerminalIoctl {
    /// `TIOCSCTTY`: makes the terminal the controlling terminal of the process, which is a session
    /// leader.
    SetControlling,
    /// `TIOCNOTTY`: detaches the process from its controlling terminal.
    DropControlling,
    /// `TIOCSPGRP`: sets the foreground process group. `None` means any empty group.
    SetForeground(Option<i32>),
}

/// Makes the ptraced process create the pseudoterminals with all indices from 0 to `last`: an index
/// can't be chosen, because the kernel always assigns the lowest free one. Returns their masters;
/// the process keeps none open.
pub(super) fn create_terminals(
    session: &mut InjectionSession,
    last: u32,
) -> Result<BTreeMap<u32, OwnedFd>, InjectError> {
    session.with_scratch_page(|session, path| {
        session.write(path, PTMX_PATH)?;
        (0..=last).map(|number| Ok((number, create_terminal(session, path, number)?))).collect()
    })
}

/// Opens the slave of a new terminal. Sets the window size now, because resizing a controlling
/// terminal would send `SIGWINCH`.
pub(super) fn open_slave(master: &OwnedFd, size: [u16; 4]) -> io::Result<OwnedFd> {
    let [ws_row, ws_col, ws_xpixel, ws_ypixel] = size;
    tcsetwinsize(master, Winsize { ws_row, ws_col, ws_xpixel, ws_ypixel })?;
    unlockpt(master)?;
    Ok(ioctl_tiocgptpeer(master, OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC)?)
}

/// Temporarily installs a terminal's slave descriptor in the ptraced process, and makes it execute
/// one ioctl on it.
pub(super) fn inject_ioctl(
    session: &mut InjectionSession,
    slave: &OwnedFd,
    request: TerminalIoctl,
) -> Result<(), InjectError> {
    let fd = session.install_fd(slave.as_fd())?;
    match request {
        TerminalIoctl::SetControlling => {
            call(session, libc::SYS_ioctl, [word(fd), libc::TIOCSCTTY, 0])?;
        }
        TerminalIoctl::DropControlling => {
            call(session, libc::SYS_ioctl, [word(fd), libc::TIOCNOTTY, 0])?;
        }
        TerminalIoctl::SetForeground(None) => {
            set_empty_foreground(session, fd, None)?;
        }
        TerminalIoctl::SetForeground(Some(group)) => {
            // The kernel rejects a group whose processes have all exited. In that case, recreate
            // the group with a temporary process that has the group's ID.
            if set_foreground(session, fd, group).is_err() {
                set_empty_foreground(session, fd, Some(group))?;
            }
        }
    }

    session.close(fd)
}

fn set_foreground(session: &mut InjectionSession, fd: i32, group: i32) -> Result<i32, InjectError> {
    session.with_scratch_page(|session, page| {
        session.write(page, &group.to_ne_bytes())?;
        call(session, libc::SYS_ioctl, [word(fd), libc::TIOCSPGRP, page])
    })
}

/// Makes an empty process group the terminal's foreground group. The kernel accepts only a
/// non-empty group, so the session leader forks a temporary child to populate it.
fn set_empty_foreground(
    session: &mut InjectionSession,
    fd: i32,
    group: Option<i32>,
) -> Result<i32, InjectError> {
    let child = fork_stopped(session, group)?;
    let pid = Pid::from_raw(session.context("wait for a temporary child", ptrace::await_any())?.0);
    let done = call(session, libc::SYS_setpgid, [word(child), 0, 0])
        .and_then(|_| set_foreground(session, fd, child));

    // The parent can reap its child only after the tracer has seen it exit.
    let ended = kill(pid, Signal::SIGKILL).and_then(|()| waitpid(pid, Some(WaitPidFlag::__WALL)));
    session.context("kill a temporary child", ended.map_err(Into::into))?;
    call(session, libc::SYS_wait4, [word(child), 0, word(libc::__WALL)]).and(done)
}

/// Makes the tracee fork a child that we also trace. The child never runs and sends no signal when
/// it exits.
fn fork_stopped(session: &mut InjectionSession, number: Option<i32>) -> Result<i32, InjectError> {
    const ARGUMENTS_BYTES: u64 = 80;

    session.with_scratch_page(|session, page| {
        let flags = word(libc::CLONE_PTRACE | libc::CLONE_VM | libc::CLONE_FILES);
        let [list, length, number] =
            number.map_or([0; 3], |number| [page + ARGUMENTS_BYTES, 1, word(number)]);
        // `struct clone_args` (clone3(2)) ends with `set_tid` and `set_tid_size`. The `set_tid`
        // array follows the struct.
        session.write(
            page,
            &[flags, 0, 0, 0, 0, 0, 0, 0, list, length, number].map(u64::to_ne_bytes).concat(),
        )?;

        call(session, libc::SYS_clone3, [page, ARGUMENTS_BYTES, 0])
    })
}

fn create_terminal(
    session: &mut InjectionSession,
    path: u64,
    number: u32,
) -> Result<OwnedFd, InjectError> {
    let flags = word(libc::O_RDWR | libc::O_NOCTTY | libc::O_NONBLOCK);
    let fd = session.syscall(libc::SYS_open, [path, flags, 0, 0, 0, 0])?;
    let master = session.take_fd(fd)?;
    // Check the device, because the untrusted images determine what is mounted at that path.
    let is_wanted = TerminalFd::of(&master)
        .is_some_and(|open| open.device == TerminalDevice::Master && open.number == Some(number));
    let checked = if is_wanted {
        Ok(master)
    } else {
        Err(io::Error::other(format!("opening /dev/pts/ptmx did not create terminal {number}")))
    };
    session.context("create a terminal", checked)
}

fn call(
    session: &mut InjectionSession,
    number: i64,
    [first, second, third]: [u64; 3],
) -> Result<i32, InjectError> {
    let result = session.syscall(number, [first, second, third, 0, 0, 0])?;
    session.context("convert a syscall result", i32::try_from(result).map_err(io::Error::other))
}

fn word(value: i32) -> u64 {
    value.cast_unsigned().into()
}
