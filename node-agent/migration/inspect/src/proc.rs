//! Reads `/proc/PID` for preflight and verification. Sizes are bounded and invalid UTF-8 is
//! replaced, because a container controls what these files contain.
use std::fmt::Display;
use std::io;
use std::os::fd::OwnedFd;

use dray_linux::mount_view::MountView;
use dray_process::bounded::TEXT_BYTES_MAX;
use rustix::buffer::spare_capacity;
use rustix::fs::{AtFlags, CWD, Dir, Mode, OFlags, Stat, openat, readlinkat, statat};

/// Read buffer size for files in `/proc`. One page, which is what the kernel usually returns per
/// read.
const READ_BYTES: usize = 4096;

/// Reads the mount table of a process's whole mount namespace.
pub(crate) fn mountinfo(pid: i32) -> io::Result<String> {
    let view = MountView::of(pid)?;
    ProcDir::open(view.dir().display().to_string())?.read("mountinfo")
}

/// An open directory under `/proc`. It is kept open because resolving its path again for each file
/// in it would take longer than reading the file.
pub(crate) struct ProcDir {
    dir: OwnedFd,
    path: String,
}

impl ProcDir {
    /// The placeholder that [`ProcDir::link`] returns for a deleted file.
    pub(crate) const DELETED: &str = "a deleted file";
    /// The placeholder that [`ProcDir::describe_mapped_file`] returns for a deleted name of a file
    /// with others.
    pub(crate) const DELETED_LINK: &str = "a deleted hard link";

    /// Opens the `/proc` directory of a process or thread.
    pub(crate) fn of(pid: i32) -> io::Result<Self> {
        Self::open(format!("/proc/{pid}"))
    }

    pub(crate) fn subdir(&self, name: impl Display) -> io::Result<Self> {
        Self::open(format!("{}/{name}", self.path))
    }

    fn open(path: String) -> io::Result<Self> {
        let dir = openat(CWD, &path, OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty());
        Ok(Self { dir: dir.map_err(|errno| failed(&path, "", errno))?, path })
    }

    pub(crate) fn read(&self, name: &str) -> io::Result<String> {
        let failed = |errno| failed(&self.path, name, errno);
        let file = openat(&self.dir, name, OFlags::CLOEXEC, Mode::empty()).map_err(failed)?;
        let mut bytes = Vec::with_capacity(READ_BYTES);
        while rustix::io::read(&file, spare_capacity(&mut bytes)).map_err(failed)? > 0 {
            if bytes.len() as u64 > TEXT_BYTES_MAX {
                return Err(failed(rustix::io::Errno::FBIG));
            }
            bytes.reserve(READ_BYTES / 2);
        }

        Ok(String::from_utf8(bytes)
            .unwrap_or_else(|odd| String::from_utf8_lossy(odd.as_bytes()).into_owned()))
    }

    /// Returns a symlink's target as printable ASCII. Deleted files get a placeholder, because CRIU
    /// may rename them.
    pub(crate) fn link(&self, name: &str) -> io::Result<String> {
        let target = readlinkat(&self.dir, name, Vec::new())
            .map_err(|errno| failed(&self.path, name, errno))?;
        let target = target.as_bytes();
        let is_deleted = target.ends_with(b" (deleted)") && !target.starts_with(b"/memfd:");
        Ok(if is_deleted { Self::DELETED.to_owned() } else { target.escape_ascii().to_string() })
    }

    /// Like [`ProcDir::link`], but describes a memory-mapped file with several hard links by its
    /// size instead of its path. The path may change in a restore, because CRIU maps all hard links
    /// of a file, such as the busybox applets, under one name.
    pub(crate) fn describe_mapped_file(&self, name: &str) -> io::Result<(String, Stat)> {
        let path = self.link(name)?;
        let stat = self.stat(name)?;

        let description = if path == Self::DELETED && stat.st_nlink > 0 {
            Self::DELETED_LINK.to_owned()
        } else if stat.st_nlink > 1 {
            format!("a file of {} bytes with several names", stat.st_size)
        } else {
            path
        };
        Ok((description, stat))
    }

    pub(crate) fn stat(&self, name: &str) -> io::Result<Stat> {
        statat(&self.dir, name, AtFlags::empty()).map_err(|errno| failed(&self.path, name, errno))
    }

    /// Lists the directory entries that have numeric names.
    pub(crate) fn numeric_entries(&self) -> io::Result<Vec<i32>> {
        let mut numbers = Vec::new();
        for entry in Dir::read_from(&self.dir)? {
            numbers
                .extend(entry?.file_name().to_str().ok().and_then(|name| name.parse::<i32>().ok()));
        }
        Ok(numbers)
    }
}

fn failed(dir: &str, name: &str, errno: rustix::io::Errno) -> io::Error {
    io::Error::new(errno.kind(), format!("failed to read {dir}/{name}: {errno}"))
}

/// Returns the open(2) flags in a descriptor's fdinfo (proc_pid_fdinfo(5)).
pub(crate) fn open_flags(fdinfo: &str) -> i32 {
    let flags = fdinfo.lines().find_map(|line| line.strip_prefix("flags:")).unwrap_or_default();
    i32::from_str_radix(flags.trim(), 8).unwrap_or(0)
}

/// The `Name: value` lines of a file such as `/proc/PID/status`.
pub(crate) struct Fields<'a>(Vec<(&'a str, &'a str)>);

impl<'a> Fields<'a> {
    pub(crate) fn of(text: &'a str) -> Self {
        Self(text.lines().filter_map(|line| line.split_once(':')).collect())
    }

    pub(crate) fn has(&self, name: &str) -> bool {
        self.0.iter().any(|field| field.0 == name)
    }

    /// Returns a field's value, or an empty string if the kernel doesn't provide the field.
    pub(crate) fn get(&self, name: &str) -> &'a str {
        self.0.iter().find(|field| field.0 == name).map_or("", |field| field.1.trim())
    }

    /// Returns the last number in a field. For `NSpid` and similar fields, that is the ID inside
    /// the container.
    pub(crate) fn innermost(&self, name: &str) -> u32 {
        self.get(name).rsplit('\t').next().and_then(|last| last.parse().ok()).unwrap_or(0)
    }

    pub(crate) fn bits(&self, name: &str) -> io::Result<u64> {
        u64::from_str_radix(self.get(name), 16).map_err(|_| {
            io::Error::other(format!("missing or invalid field {name} in the process status"))
        })
    }
}
