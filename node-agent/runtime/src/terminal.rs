//! PTY allocation for a container's init process and for exec commands.

use std::io;
use std::os::fd::{AsFd, OwnedFd};

use nix::unistd::{dup2_stderr, dup2_stdin, dup2_stdout};
use rustix::fs::{CWD, FileType, Mode, OFlags, fstat, major, minor, openat};
use rustix::pty::{OpenptFlags, ioctl_tiocgptpeer, unlockpt};
use rustix::termios::{Winsize, tcsetwinsize};
use serde::{Deserialize, Serialize};

/// Opens a PTY pair (master, slave) on the container's own devpts, so that its name is valid inside
/// the container.
pub(crate) fn open_terminal(size: TerminalSize) -> io::Result<(OwnedFd, OwnedFd)> {
    let flags =
        OFlags::RDWR | OFlags::NOCTTY | OFlags::NONBLOCK | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let master = openat(CWD, "/dev/pts/ptmx", flags, Mode::empty())?;
    // The container's root user may have replaced the device node, for example with a FIFO. So the
    // node was opened with `O_NONBLOCK`, and is now checked for the real one's numbers, 5:2.
    let stat = fstat(&master)?;
    let is_ptmx = FileType::from_raw_mode(stat.st_mode) == FileType::CharacterDevice
        && (major(stat.st_rdev), minor(stat.st_rdev)) == (5, 2);
    if !is_ptmx {
        return Err(io::Error::other("/dev/pts/ptmx is not the PTY multiplexer device"));
    }

    // `O_NONBLOCK` was needed only for the open.
    rustix::io::ioctl_fionbio(&master, false)?;
    unlockpt(&master)?;

    // Close-on-exec is set with a separate call. Unlike open(2), this ioctl would keep `O_CLOEXEC`
    // among the open file's status flags, and a restore couldn't reproduce those flags.
    let slave = ioctl_tiocgptpeer(&master, OpenptFlags::RDWR | OpenptFlags::NOCTTY)?;
    rustix::io::fcntl_setfd(&slave, rustix::io::FdFlags::CLOEXEC)?;
    let size = Winsize { ws_row: size.rows, ws_col: size.columns, ws_xpixel: 0, ws_ypixel: 0 };
    tcsetwinsize(&master, size)?;

    Ok((master, slave))
}

/// Makes `slave` the calling process's controlling terminal, stdin, stdout and stderr.
pub(crate) fn connect_terminal(slave: &OwnedFd) -> io::Result<()> {
    rustix::process::ioctl_tiocsctty(slave)?;
    connect_stdio(slave, slave, slave)
}

/// Replaces the calling process's standard streams.
pub(crate) fn connect_stdio(
    stdin: impl AsFd,
    stdout: &OwnedFd,
    stderr: &OwnedFd,
) -> io::Result<()> {
    dup2_stdin(stdin)?;
    dup2_stdout(stdout)?;
    Ok(dup2_stderr(stderr)?)
}

/// The size of a terminal in characters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TerminalSize {
    /// Height in lines.
    pub rows: u16,
    /// Width in characters.
    pub columns: u16,
}
