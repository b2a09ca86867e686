//! One container's cgroup, whatever the node's layout: v1 hierarchies, hybrid, or the pure v2 tree.
//!
//! [`Cgroup`] is a value (directories per hierarchy) and serializes, so a shim and a later agent find the same one.
//! [`CgroupRoot`] finds out the layout, and in which directories the containers' cgroups are. Freezing and killing use
//! the v2 hierarchy wherever one is mounted, even an empty one beside v1 controllers: there a frozen process still dies
//! of SIGKILL, and `cgroup.kill` is atomic.
//!
//! Limits and what a container uses go through the crate `cgroups-rs`. Making a cgroup, being born in it and freezing
//! it don't: the crate looks for hierarchies by itself, moves processes (which is slow, see [`Entry`]), and doesn't
//! wait until a frozen process stands still.

mod control;
mod devices;
mod io_limits;
mod layout;
mod limits;
mod usage;

use std::error::Error;
use std::path::{Path, PathBuf};
use std::{fs, io};

use cgroups_rs::cpu::CpuController;
use cgroups_rs::error::ErrorKind;
use cgroups_rs::memory::MemController;
use cgroups_rs::pid::PidController;
use serde::{Deserialize, Serialize};

pub use control::CgroupError;
pub(crate) use control::Entry;
pub use io_limits::IoRates;
pub use layout::{CgroupRoot, LayoutError};
pub use limits::{CpuClass, CpuQuota, Limits};
pub use usage::{Io, Pressure, Usage};

/// What a hierarchy is used for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Controller {
    /// Share and quota of CPU time.
    Cpu,
    /// Accounting of CPU time.
    Cpuacct,
    /// Limit and accounting of memory.
    Memory,
    /// Limit of the number of processes.
    Pids,
    /// Limits and accounting of block I/O.
    Io,
    /// Stopping all processes.
    Freezer,
    /// Which devices may be opened. Only a node without the v2 tree has a hierarchy for this.
    Devices,
}

/// The interface a hierarchy speaks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Version {
    /// One hierarchy per controller.
    V1,
    /// The one tree.
    V2,
}

/// A directory in one hierarchy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hierarchy {
    /// The interface that the hierarchy speaks.
    pub version: Version,
    /// What the runtime uses the hierarchy for.
    pub controllers: Vec<Controller>,
    /// Where the hierarchy's root is mounted.
    pub mount_point: PathBuf,
    /// The cgroup's directory, below the mount point.
    pub dir: PathBuf,
}

/// The controllers of `cgroups-rs`, on this directory and no other.
impl Hierarchy {
    fn cpu(&self) -> CpuController {
        CpuController::new(self.dir.clone(), self.version == Version::V2)
    }

    fn memory(&self) -> MemController {
        MemController::new(self.dir.clone(), self.version == Version::V2)
    }

    fn pids(&self) -> PidController {
        PidController::new(self.dir.clone(), self.version == Version::V2)
    }

    /// The memory that can't be taken from the processes without ending them, if the kernel tells it.
    fn anonymous_bytes(&self) -> Option<u64> {
        let field = if self.version == Version::V1 { "total_rss" } else { "anon" };
        let stat = fs::read_to_string(self.dir.join("memory.stat")).ok()?;
        let mut fields = stat.lines().filter_map(|line| line.split_once(' '));
        fields.find(|(name, _)| *name == field)?.1.parse().ok()
    }

    /// Names the file that such a controller couldn't use; of one that it couldn't read it knows the directory alone.
    fn failed(&self) -> impl Fn(cgroups_rs::error::Error) -> CgroupError + '_ {
        |error| match error.kind() {
            ErrorKind::WriteFailed(file, _value) => {
                CgroupError::Write { path: self.dir.join(file), cause: system_error(&error) }
            }
            _reading => CgroupError::Read { path: self.dir.clone(), cause: system_error(&error) },
        }
    }
}

/// The kernel's answer within an error of `cgroups-rs`.
fn system_error(error: &cgroups_rs::error::Error) -> io::Error {
    let cause = error.source().and_then(|cause| cause.downcast_ref::<io::Error>());
    let errno = cause.and_then(io::Error::raw_os_error);
    errno.map_or_else(|| io::Error::other(error.to_string()), io::Error::from_raw_os_error)
}

/// One cgroup: a directory in each hierarchy that we use.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cgroup {
    /// The hierarchies. A controller is in one of them at most.
    pub hierarchies: Vec<Hierarchy>,
}

impl Cgroup {
    /// The directory with the file that freezes the container: `cgroup.freeze` (v2) or `freezer.state` (v1).
    #[must_use]
    pub fn freezer_dir(&self) -> Option<&Path> {
        self.hierarchy(Controller::Freezer).map(|hierarchy| hierarchy.dir.as_path())
    }

    /// The cgroup's directories, one for each hierarchy.
    pub fn dirs(&self) -> impl Iterator<Item = &Path> {
        self.hierarchies.iter().map(|hierarchy| hierarchy.dir.as_path())
    }

    /// The hierarchy used for `controller`.
    pub(crate) fn hierarchy(&self, controller: Controller) -> Option<&Hierarchy> {
        self.hierarchies.iter().find(|hierarchy| hierarchy.controllers.contains(&controller))
    }

    /// The v2 tree, if it is the only hierarchy.
    pub(crate) fn unified(&self) -> Option<&Hierarchy> {
        match self.hierarchies.as_slice() {
            [only] if only.version == Version::V2 => Some(only),
            _several => None,
        }
    }
}

/// How many processes and threads a container may have, if the workload doesn't say.
pub(crate) const PIDS: u64 = 4096;
