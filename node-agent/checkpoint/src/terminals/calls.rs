//! The calls that a restored process makes for its terminals.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsFd, OwnedFd};

use rustix::pty::{OpenptFlags, ioctl_tiocgptpeer, unlockpt};
use rustix::termios::{Winsize, tcsetwinsize};

use super::facts::{End, Open};
use crate::inject::{InjectError, Visit};

/// The device that makes a new terminal each time it is opened.
pub(super) const MULTIPLEXER: &[u8] = b"/dev/pts/ptmx\0";

/// What a process asks of a terminal (ioctl_tty(2)).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Request {
    /// The terminal becomes the controlling terminal of the process, which leads a session.
    Take,
    /// The terminal no longer controls the process.
    GiveUp,
    /// This group goes into the foreground.
    Foreground(i32),
}

/// Has the process make the terminals from 0 to `last`, because the kernel always gives the lowest free number. Returns
/// their masters. The process keeps none of them.
pub(super) fn make_terminals(visit: &mut Visit, last: u32) -> Result<BTreeMap<u32, OwnedFd>, InjectError> {
    visit.with_page(|visit, path| {
        visit.write(path, MULTIPLEXER)?;
        (0..=last).map(|number| Ok((number, make_terminal(visit, path, number)?))).collect()
    })
}

/// Opens the slave of a new terminal. The size is set now: once the terminal controls a session, a new size sends `SIGWINCH`.
pub(super) fn open_slave(master: &OwnedFd, size: [u16; 4]) -> io::Result<OwnedFd> {
    let [ws_row, ws_col, ws_xpixel, ws_ypixel] = size;
    tcsetwinsize(master, Winsize { ws_row, ws_col, ws_xpixel, ws_ypixel })?;
    unlockpt(master)?;
    Ok(ioctl_tiocgptpeer(master, OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC)?)
}

/// Lends the process a slave for one request.
pub(super) fn ask(visit: &mut Visit, slave: &OwnedFd, request: Request) -> Result<(), InjectError> {
    let fd = visit.hand_over(slave.as_fd())?;
    let ioctl = |visit: &mut Visit, what, argument| {
        visit.call(libc::SYS_ioctl, [fd.cast_unsigned().into(), what, argument, 0, 0, 0])
    };
    match request {
        Request::Take => ioctl(visit, libc::TIOCSCTTY, 0),
        Request::GiveUp => ioctl(visit, libc::TIOCNOTTY, 0),
        Request::Foreground(group) => visit.with_page(|visit, page| {
            visit.write(page, &group.to_ne_bytes())?;
            ioctl(visit, libc::TIOCSPGRP, page)
        }),
    }?;
    visit.close(fd)
}

fn make_terminal(visit: &mut Visit, path: u64, number: u32) -> Result<OwnedFd, InjectError> {
    let flags = (libc::O_RDWR | libc::O_NOCTTY | libc::O_NONBLOCK).cast_unsigned().into();
    let fd = visit.call(libc::SYS_open, [path, flags, 0, 0, 0, 0])?;
    let fd = visit.trace("make a terminal", i32::try_from(fd).map_err(io::Error::other))?;
    let master = visit.fetch(fd)?;
    visit.close(fd)?;
    // The images say what is mounted at that path.
    let is_wanted =
        Open::of(&master).is_some_and(|open| open.end == End::Master && open.number == Some(number));
    let wrong = || io::Error::other(format!("/dev/pts/ptmx did not give terminal {number}"));
    visit.trace("make a terminal", is_wanted.then_some(master).ok_or_else(wrong))
}
