//! Inspects a process's controlling terminal and the terminals it has open.

use std::os::fd::{AsFd, OwnedFd};
use std::{fs, io};

use dray_linux::process::{duplicate_fd, pidfd};
use dray_process::name::Name;
use dray_process::sys::terminal::slave_device;
use procfs::FromRead;
use procfs::process::Stat;
use rustix::fs::{FileType, fstat, major, minor};
use rustix::termios::tcgetwinsize;

/// Device major number of pseudoterminal slaves. The minor number is the index under `/dev/pts`.
const SLAVE_MAJOR: u32 = 136;

/// The terminal-related state of a process.
#[derive(Debug, Clone)]
pub struct ProcessTerminals {
    /// Host PID.
    pub(super) pid: i32,
    pub(super) name: Name,
    pub(super) is_leader: bool,
    /// Process group ID in the container's PID namespace.
    pub(super) group: i32,
    /// Index of the controlling terminal under `/dev/pts`.
    pub(super) terminal: Option<u32>,
    pub(super) is_in_foreground: bool,
    pub(super) open: Vec<TerminalFd>,
}

/// An open descriptor of a pseudoterminal.
#[derive(Debug, Clone, Copy)]
pub(super) struct TerminalFd {
    pub(super) device: TerminalDevice,
    /// The terminal's index under `/dev/pts`. `None` for a `/dev/tty` descriptor whose terminal has
    /// been hung up.
    pub(super) number: Option<u32>,
    /// Window size. `None` if the terminal has been hung up.
    pub(super) size: Option<[u16; 4]>,
}

/// The device through which a terminal was opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TerminalDevice {
    Master,
    Slave,
    /// `/dev/tty`, an alias for the controlling terminal of the process that opens it.
    Alias,
}

impl ProcessTerminals {
    /// Reads the terminal state of process `pid` and of the listed descriptors.
    ///
    /// # Errors
    /// Fails if the process has exited, or its `stat` or `status` in `/proc` can't be parsed.
    /// Descriptors that can't be duplicated are skipped.
    pub fn read(pid: i32, descriptors: &[i32]) -> io::Result<Self> {
        let stat = Stat::from_read(fs::read(format!("/proc/{pid}/stat"))?.as_slice())
            .map_err(io::Error::other)?;

        // The process name may contain arbitrary bytes.
        let status =
            String::from_utf8_lossy(&fs::read(format!("/proc/{pid}/status"))?).into_owned();

        let fetch = |fd: &i32| duplicate_fd(pidfd(pid).ok()?, *fd).ok();
        Ok(Self {
            pid,
            name: Name { pid: innermost_id(&status, "NSpid:")?, command: stat.comm },
            is_leader: stat.session == pid,
            group: innermost_id(&status, "NSpgid:")?,
            terminal: number(stat.tty_nr.cast_unsigned().into()),
            is_in_foreground: stat.pgrp == stat.tpgid,
            open: descriptors.iter().filter_map(|fd| TerminalFd::of(&fetch(fd)?)).collect(),
        })
    }
}

/// Returns the last number of a field in `/proc/PID/status`: the ID inside the container.
fn innermost_id(status: &str, field: &str) -> io::Result<i32> {
    let numbers = status.lines().find_map(|line| line.strip_prefix(field));
    let last = numbers.and_then(|all| all.split_whitespace().last()?.parse().ok());
    last.ok_or(io::ErrorKind::InvalidData.into())
}

impl TerminalFd {
    /// Inspects a descriptor, or returns `None` if it is not a pseudoterminal. Never issues ioctls
    /// on other devices.
    pub(super) fn of(fd: &OwnedFd) -> Option<Self> {
        let stat =
            fstat(fd).ok().filter(|stat| FileType::from_raw_mode(stat.st_mode).is_char_device())?;
        let device = match (major(stat.st_rdev), minor(stat.st_rdev)) {
            (5, 0) => TerminalDevice::Alias,
            (5, 2) => TerminalDevice::Master,
            (SLAVE_MAJOR, _) => TerminalDevice::Slave,
            _ => return None,
        };

        let size = tcgetwinsize(fd)
            .ok()
            .map(|size| [size.ws_row, size.ws_col, size.ws_xpixel, size.ws_ypixel]);
        Some(Self {
            device,
            number: number(slave_device(fd.as_fd()).unwrap_or(stat.st_rdev)),
            size,
        })
    }
}

/// Returns whether a descriptor with this `/proc/PID/fd` link target may be a terminal.
pub fn is_terminal(link: &str) -> bool {
    link == "/dev/tty" || link.starts_with("/dev/pts/")
}

fn number(slave: u64) -> Option<u32> {
    (major(slave) == SLAVE_MAJOR).then(|| minor(slave))
}
