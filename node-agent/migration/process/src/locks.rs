//! File lock types, and parsing of the kernel's lock entries in `/proc`.

use std::fmt;
use std::fs::File;
use std::io::{self, Read as _};

use rustix::fs::makedev;
use serde::{Deserialize, Serialize};

use crate::ranges::PAGE;

/// A file lock or lease, with its byte range.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct FileLock {
    pub kind: LockKind,
    pub access: LockAccess,
    /// Offset of the first locked byte.
    pub start: u64,
    /// Offset of the last locked byte, or `None` if the lock extends to the end of the file.
    pub last: Option<u64>,
}

/// The API with which a file lock was acquired, which determines its owner.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum LockKind {
    /// Acquired with `F_SETLK` and owned by a process.
    Posix,
    /// Acquired with `F_OFD_SETLK` and owned by an open file description, which several processes
    /// may share.
    OpenFile,
    /// Acquired with flock(2) and owned by an open file description. Always covers the whole file.
    Flock,
    /// Acquired with `F_SETLEASE`. The holder is notified when another process opens the file.
    Lease,
}

/// Whether a file lock is shared (read) or exclusive (write).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum LockAccess {
    Read,
    Write,
}

/// A lock line from `/proc/locks` or `/proc/PID/fdinfo/FD` (proc_locks(5), proc_pid_fdinfo(5)).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct LockEntry {
    /// PID that acquired the lock: -1 for [`LockKind::OpenFile`], or 0 if the process is not
    /// visible in this PID namespace.
    pub holder: i32,
    /// The file's device and inode.
    pub file: (u64, u64),
    pub lock: FileLock,
}

impl FileLock {
    /// Whether any other open of the file sends the holder `SIGIO`, which kills it by default.
    #[must_use]
    pub fn is_write_lease(self) -> bool {
        self.kind == LockKind::Lease && self.access == LockAccess::Write
    }
}

impl LockEntry {
    /// Lists the locks of all processes on the node, including those that no descriptor shows
    /// because only a mapping keeps their file open. Blocks for 10 ms or more.
    ///
    /// # Errors
    /// Fails if `/proc/locks` can't be read.
    pub fn read_all() -> io::Result<Vec<Self>> {
        // The kernel lists up to a page for each read, and may skip a lock between two reads if
        // another is released. Without a capacity, the first read would get only one line.
        let mut text = String::with_capacity(PAGE);
        File::open("/proc/locks")?.read_to_string(&mut text)?;

        Ok(text.lines().filter_map(Self::parse).collect())
    }

    /// Parses a line such as `1: POSIX  ADVISORY  WRITE 707 fe:00:26 0 EOF`. Returns `None` for
    /// blocked lock requests (marked `->`) and for leases that are being broken, since neither
    /// counts as held.
    pub fn parse(line: &str) -> Option<Self> {
        let fields: Vec<&str> = line.split_ascii_whitespace().collect();
        let [_number, kind, state, access, holder, file, start, last] = fields.as_slice() else {
            return None;
        };

        let kind = match (*kind, *state) {
            ("POSIX", _) => LockKind::Posix,
            ("OFDLCK", _) => LockKind::OpenFile,
            ("FLOCK", _) => LockKind::Flock,
            ("LEASE", "ACTIVE") => LockKind::Lease,
            _ => return None,
        };

        let access = match *access {
            "READ" => LockAccess::Read,
            "WRITE" => LockAccess::Write,
            _ => return None,
        };
        // `last` is either a number or `EOF`, which becomes `None`.
        let lock = FileLock { kind, access, start: start.parse().ok()?, last: last.parse().ok() };
        Some(Self { holder: holder.parse().ok()?, file: device_and_inode(file)?, lock })
    }

    /// Parses the locks in the contents of `/proc/PID/fdinfo/FD`.
    pub fn parse_fdinfo(info: &str) -> impl Iterator<Item = Self> {
        info.lines().filter_map(|line| Self::parse(line.strip_prefix("lock:")?))
    }
}

/// Parses `fe:00:26`: the device's major and minor numbers in hexadecimal, then the inode.
fn device_and_inode(file: &str) -> Option<(u64, u64)> {
    let mut numbers = file.split(':');
    let mut hex = || u32::from_str_radix(numbers.next()?, 16).ok();
    let device = makedev(hex()?, hex()?);
    Some((device, numbers.next()?.parse().ok()?))
}

/// Formats a lock as, for example, `a POSIX write lock of bytes 120 to 127`.
impl fmt::Display for FileLock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let access = match self.access {
            LockAccess::Read => "read",
            LockAccess::Write => "write",
        };
        match self.kind {
            LockKind::Posix => write!(f, "a POSIX {access} lock")?,
            LockKind::OpenFile => write!(f, "an open file description {access} lock")?,
            LockKind::Flock => write!(f, "a {access} lock (flock)")?,
            LockKind::Lease => write!(f, "a {access} lease")?,
        }

        match (self.start, self.last) {
            (0, None) => Ok(()),
            (start, None) => write!(f, " of bytes {start} to EOF"),
            (start, Some(last)) => write!(f, " of bytes {start} to {last}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(line: &str, holder: i32, text: &str) {
        let found = LockEntry::parse(line).unwrap();
        assert_eq!((found.holder, found.lock.to_string().as_str()), (holder, text));
        assert_eq!(found.file, (makedev(0xfe, 0), 26));
    }

    #[test]
    fn parses_every_lock_kind() {
        check("1: POSIX  ADVISORY  WRITE 707 fe:00:26 0 EOF", 707, "a POSIX write lock");
        check(
            "2: POSIX  ADVISORY  READ 707 fe:00:26 120 127",
            707,
            "a POSIX read lock of bytes 120 to 127",
        );

        check(
            "3: OFDLCK ADVISORY  READ -1 fe:00:26 8 EOF",
            -1,
            "an open file description read lock of bytes 8 to EOF",
        );
        check("4: FLOCK  ADVISORY  WRITE 707 fe:00:26 0 EOF", 707, "a write lock (flock)");

        check("5: LEASE  ACTIVE    READ 707 fe:00:26 0 EOF", 707, "a read lease");
    }

    #[test]
    fn ignores_blocked_requests_and_breaking_leases() {
        assert_eq!(LockEntry::parse("1: -> POSIX  ADVISORY  WRITE 709 fe:00:26 0 EOF"), None);
        assert_eq!(LockEntry::parse("2: LEASE  BREAKING  UNLCK 709 fe:00:26 0 EOF"), None);
        assert_eq!(LockEntry::parse("3: LEASE  BREAKING  READ 709 fe:00:26 0 EOF"), None);
        assert_eq!(LockEntry::parse(""), None);
    }

    #[test]
    fn extracts_locks_from_fdinfo() {
        let info = "pos:\t0\nflags:\t02100002\n\
            lock:\t1: POSIX  ADVISORY  WRITE 7 fe:00:26 120 120\n\
            lock:\t2: FLOCK  ADVISORY  READ 7 fe:00:26 0 EOF\n";
        let kinds: Vec<LockKind> =
            LockEntry::parse_fdinfo(info).map(|entry| entry.lock.kind).collect();
        assert_eq!(kinds, [LockKind::Posix, LockKind::Flock]);
    }
}
