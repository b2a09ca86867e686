//! Preserves the cgroups that a container has created below its own, as systemd does for each unit.
//!
//! ```text
//! dump:    container is frozen ─► record cgroups, settings and members ─► dump manifest
//! restore: create the cgroups ─► CRIU restores all processes in init's
//!          ─► move them ─► apply the settings
//! ```
//!
//! The record is untrusted, so it can only do what the container could. Nothing is written to the
//! container's own cgroup (the *top*) except the controllers for its children.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::os::unix::fs::{MetadataExt, chown};
use std::path::{Component, Path, PathBuf};

use dray_linux::cgroup;
use dray_linux::error::{OsContext, OsError};
use dray_linux::process::{descriptors, duplicate_fd, pidfd};
use dray_memory::dirty::process::container_pid;
use dray_memory::dirty::processes;
use dray_process::freezer::Freezer;
use rustix::fs::{XattrFlags, fstatfs, getxattr, listxattr, setxattr};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

/// The control files that are preserved, each with its default value.
const SETTINGS: [(&str, &str); 16] = [
    ("cgroup.max.depth", "max"),
    ("cgroup.max.descendants", "max"),
    ("cpu.weight", "100"),
    ("cpu.idle", "0"),
    ("cpu.max", "max 100000"),
    ("cpu.max.burst", "0"),
    ("io.weight", "default 100"),
    ("memory.min", "0"),
    ("memory.low", "0"),
    ("memory.high", "max"),
    ("memory.max", "max"),
    ("memory.oom.group", "0"),
    ("memory.swap.high", "max"),
    ("memory.swap.max", "max"),
    ("memory.zswap.max", "max"),
    ("pids.max", "max"),
];

/// Control files that must have these values. A frozen process would never answer CRIU, and devices
/// differ by node.
const FIXED: [(&str, &str); 3] =
    [("cgroup.freeze", "0"), ("cgroup.type", "domain"), ("io.max", "")];

/// systemd's default: 200 ms of stalls within 2 s (the kernel's psi.rst).
const PRESSURE_TRIGGER: &[u8] = b"some 200000 2000000\0";

/// Maximum size of a cgroup's list of extended attributes, and of each value. systemd's are a few
/// bytes.
const ATTRIBUTE_BYTES_MAX: usize = 256;

/// Maximum number of a cgroup's controllers and extended attributes together. No real cgroup's
/// record has this many.
const CONTROLLERS_AND_ATTRIBUTES_MAX: usize = 255;

/// A container's own cgroup and those below it, parents first. Empty unless the cgroup is delegated
/// to the container.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CgroupTree(Vec<Subgroup>);

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Subgroup {
    /// Relative to the container's cgroup, and empty for that one.
    path: PathBuf,
    /// The controllers that are enabled for the children.
    controllers: Vec<String>,
    /// The [`SETTINGS`] that aren't at their defaults.
    settings: BTreeMap<String, String>,
    /// The user and group of the directory (`.`) and its files, unless both are root, as offsets
    /// from root's host ID.
    owners: BTreeMap<String, [u32; 2]>,
    attributes: BTreeMap<String, Vec<u8>>,
    /// PIDs in the container's PID namespace.
    processes: Vec<u32>,
}

/// Returns a control file whose value keeps the container from migrating, relative to its cgroup.
///
/// # Errors
/// Fails if the container's cgroups can't be listed. A control file that can't be read is returned
/// as unsupported instead.
pub fn unsupported(freezer: &Freezer) -> io::Result<Option<PathBuf>> {
    if delegated_root_uid(freezer)?.is_none() {
        return Ok(None);
    }

    let all = cgroup::processes(freezer.dir())?;
    let Some(file) = changed_setting(&all).or_else(|| processes_beside_children(&all)) else {
        return Ok(None);
    };
    Ok(file.strip_prefix(freezer.dir()).ok().map(Path::to_owned))
}

/// Finds a file below the top cgroup that lacks its value in [`FIXED`], or can't be read.
fn changed_setting(cgroups: &[(PathBuf, Vec<i32>)]) -> Option<PathBuf> {
    for (dir, _) in cgroups.iter().skip(1) {
        for (name, value) in FIXED {
            let file = dir.join(name);
            let is_changed = match read_control_file(&file) {
                Ok(text) => text.trim() != value,
                Err(cause) => !cgroup::is_gone(&cause),
            };
            if is_changed {
                return Some(file);
            }
        }
    }
    None
}

/// Finds the `cgroup.procs` of a cgroup that has both processes and children. The kernel reports a
/// cgroup as frozen once its children are, whatever its own processes are doing.
fn processes_beside_children(cgroups: &[(PathBuf, Vec<i32>)]) -> Option<PathBuf> {
    // A cgroup's first child directly follows it.
    for ((dir, pids), (next, _)) in cgroups.iter().zip(cgroups.iter().skip(1)) {
        if !pids.is_empty() && next.starts_with(dir) {
            return Some(dir.join("cgroup.procs"));
        }
    }
    None
}

/// Whether a container manages the cgroups below its own.
pub fn is_delegated(freezer: &Freezer) -> bool {
    !matches!(delegated_root_uid(freezer), Ok(None))
}

/// Returns the host ID of the container's root user, if the cgroup is delegated to it.
fn delegated_root_uid(freezer: &Freezer) -> io::Result<Option<u32>> {
    Ok(Some(fs::metadata(freezer.dir())?.uid()).filter(|uid| *uid != 0 && freezer.is_unified()))
}

impl CgroupTree {
    /// Records the cgroups of a frozen container.
    ///
    /// # Errors
    /// Fails if a cgroup can't be read, or with `ERANGE` if one of its extended attributes, or
    /// their list, exceeds 256 bytes.
    pub fn record(freezer: &Freezer) -> io::Result<Self> {
        let Some(root) = delegated_root_uid(freezer)? else { return Ok(Self::default()) };

        let mut subgroups = Vec::new();
        for (dir, pids) in cgroup::processes(freezer.dir())? {
            subgroups.push(read_subgroup(freezer.dir(), &dir, pids, root)?);
        }
        Ok(Self(subgroups))
    }

    /// Creates the cgroups below a container's, which has no processes yet.
    ///
    /// # Errors
    /// Fails if the container's cgroup isn't delegated to it, the record is invalid, or this node
    /// lacks a controller. Cgroups that were already created remain.
    pub fn create(&self, freezer: &Freezer) -> Result<(), OsError> {
        if self.0.is_empty() {
            return Ok(());
        }

        // Only a container with `systemd: true` owns its cgroup and may have cgroups below it. The
        // cgroup's owner is then the container's root user.
        let operation = "restore cgroups in a container without `systemd: true`";
        let Some(root_uid) = delegated_root_uid(freezer).context(operation)? else {
            return Err(OsError::new(operation, io::ErrorKind::PermissionDenied));
        };

        // The list starts with the container's own cgroup (the top). Reject a record that has too
        // many descendants, or that lists the top again.
        let descendants = &self.0[1..];
        if descendants.len() > cgroup::DESCENDANTS_MAX || descendants.iter().any(Subgroup::is_top) {
            return Err(OsError::new(
                "restore the container's cgroups",
                io::ErrorKind::InvalidData,
            ));
        }

        for subgroup in &self.0 {
            subgroup
                .create(freezer.dir(), root_uid)
                .context(format_args!("restore the cgroup /{}", subgroup.path.display()))?;
        }
        Ok(())
    }

    /// Returns the cgroup of the container's init, relative to the container's.
    pub fn init_cgroup(&self) -> &Path {
        self.0.iter().find(|one| one.processes.contains(&1)).map_or(Path::new(""), |one| &one.path)
    }

    /// Moves the restored processes from init's cgroup to their own, and applies the settings.
    ///
    /// # Errors
    /// Fails if the processes can't be listed, or the kernel rejects a pressure trigger, a move or
    /// a setting. Earlier changes are not undone.
    pub fn populate(&self, freezer: &Freezer) -> Result<(), OsError> {
        if self.0.is_empty() {
            return Ok(());
        }

        let mut host_pids =
            processes(freezer).map_err(io::Error::other).context("list the restored processes")?;
        // An open `*.pressure` file has lost its trigger in the migration. Give it a new one, or
        // poll(2) would report an error forever and systemd would spin.
        for pid in host_pids.values() {
            arm_pressure_files(*pid).context("arm a pressure file")?;
        }

        let init_cgroup = self.init_cgroup();
        for subgroup in self.0.iter().filter(|subgroup| subgroup.path != init_cgroup) {
            for container_pid in &subgroup.processes {
                // Removing the entry moves a process only once, however often the record lists it.
                if let Some(pid) = host_pids.remove(container_pid) {
                    subgroup.write_control_file(freezer.dir(), "cgroup.procs", &pid.to_string())?;
                }
            }
        }

        // The record is untrusted: write only known settings, and none to the container's own
        // cgroup, whose limits are the node's to set.
        for subgroup in self.0.iter().filter(|subgroup| !subgroup.is_top()) {
            for (name, _default) in SETTINGS {
                if let Some(value) = subgroup.settings.get(name) {
                    subgroup.write_control_file(freezer.dir(), name, value)?;
                }
            }
        }

        Ok(())
    }
}

/// `top` is the container's own cgroup, and `root` the host ID of its root user.
fn read_subgroup(top: &Path, dir: &Path, pids: Vec<i32>, root: u32) -> io::Result<Subgroup> {
    let path = dir.strip_prefix(top).map_err(io::Error::other)?.to_owned();
    let is_top = dir == top;
    let controllers = read_control_file(&dir.join("cgroup.subtree_control"))?;

    Ok(Subgroup {
        path,
        controllers: controllers.split_whitespace().map(str::to_owned).collect(),
        settings: if is_top { BTreeMap::new() } else { settings(dir)? },
        owners: if is_top { BTreeMap::new() } else { owners(dir, root)? },
        attributes: attributes(dir)?,
        processes: pids.into_iter().filter_map(|pid| container_pid(pid).ok()?).collect(),
    })
}

impl Subgroup {
    fn is_top(&self) -> bool {
        self.path.as_os_str().is_empty()
    }

    fn write_control_file(
        &self,
        container_cgroup: &Path,
        name: &str,
        value: &str,
    ) -> Result<(), OsError> {
        fs::write(container_cgroup.join(&self.path).join(name), value)
            .context(format_args!("restore {name} of the cgroup /{}", self.path.display()))
    }

    /// Creates this cgroup with its owners, controllers and extended attributes. The container's
    /// own cgroup exists already, and keeps its owners. `root_id` is the host ID of the container's
    /// root user.
    fn create(&self, container_cgroup: &Path, root_id: u32) -> io::Result<()> {
        // The record is untrusted, so allow only what the container could have done itself. The
        // limit on the number of controllers and attributes just bounds the work.
        let is_valid = self.path.components().all(|part| matches!(part, Component::Normal(_)))
            && self.owners.values().flatten().all(|id| *id < dray_linux::IDS_PER_CONTAINER)
            && self.controllers.len() + self.attributes.len() <= CONTROLLERS_AND_ATTRIBUTES_MAX
            && self.attributes.keys().all(|name| name.starts_with("user."));
        if !is_valid {
            return Err(io::ErrorKind::InvalidData.into());
        }

        let dir = container_cgroup.join(&self.path);
        if !self.is_top() {
            fs::create_dir(&dir)?;
            for name in dir_and_control_files(&dir)? {
                let [user, group] = self.owners.get(&name).copied().unwrap_or_default();
                chown(dir.join(name), Some(root_id + user), Some(root_id + group))?;
            }
        }

        for controller in &self.controllers {
            let missing_controller = |_| {
                io::Error::other(format!("this node's cgroup v2 has no {controller} controller"))
            };
            fs::write(dir.join("cgroup.subtree_control"), format!("+{controller}"))
                .map_err(missing_controller)?;
        }

        for (name, value) in &self.attributes {
            setxattr(&dir, name, value, XattrFlags::empty())?;
        }
        Ok(())
    }
}

/// Gives a restored process's open pressure files a trigger, without which poll(2) reports an error
/// forever and systemd spins. The kernel doesn't show what the original trigger was.
fn arm_pressure_files(pid: i32) -> io::Result<()> {
    for fd in
        descriptors(pid, |link| link.extension().is_some_and(|extension| extension == "pressure"))?
    {
        let file = duplicate_fd(pidfd(pid)?, fd)?;
        if fstatfs(&file)?.f_type == libc::CGROUP2_SUPER_MAGIC {
            match rustix::io::pwrite(&file, PRESSURE_TRIGGER, 0) {
                // The file is read-only, or shared with another descriptor.
                Ok(_) | Err(Errno::BADF | Errno::SPIPE | Errno::BUSY) => {}
                Err(cause) => return Err(cause.into()),
            }
        }
    }

    Ok(())
}

fn settings(dir: &Path) -> io::Result<BTreeMap<String, String>> {
    let mut changed = BTreeMap::new();
    for (name, default) in SETTINGS {
        let value = match read_control_file(&dir.join(name)) {
            // The file exists only if its controller is enabled.
            Err(cause) if cgroup::is_gone(&cause) => continue,
            read => read?,
        };
        if value.trim() != default {
            changed.insert(name.to_owned(), value);
        }
    }
    Ok(changed)
}

fn read_control_file(path: &Path) -> io::Result<String> {
    io::read_to_string(cgroup::open_control_file(path)?)
}

fn owners(dir: &Path, root: u32) -> io::Result<BTreeMap<String, [u32; 2]>> {
    let mut owners = BTreeMap::new();
    for name in dir_and_control_files(dir)? {
        let file = fs::metadata(dir.join(&name))?;
        let ids = [file.uid(), file.gid()].map(|id| id.saturating_sub(root));
        if ids != [0, 0] {
            owners.insert(name, ids);
        }
    }
    Ok(owners)
}

/// Lists `.` and a cgroup's control files.
fn dir_and_control_files(dir: &Path) -> io::Result<Vec<String>> {
    let mut names = vec![".".to_owned()];
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_type()?.is_file() {
            names.push(entry.file_name().to_string_lossy().into_owned());
        }
    }
    Ok(names)
}

fn attributes(dir: &Path) -> io::Result<BTreeMap<String, Vec<u8>>> {
    let mut list = [0; ATTRIBUTE_BYTES_MAX];
    let mut value = [0; ATTRIBUTE_BYTES_MAX];
    let length = listxattr(dir, &mut list)?;
    let names = String::from_utf8_lossy(&list[..length]);
    let read = |name: &str| {
        let length = getxattr(dir, name, &mut value)?;
        Ok((name.to_owned(), value[..length].to_vec()))
    };
    names.split('\0').filter(|name| name.starts_with("user.")).map(read).collect()
}
