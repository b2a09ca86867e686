//! Tears down a local cluster: every process, cgroup, mount, namespace and file that it created,
//! and nothing else.
//!
//! Teardown works from what actually exists rather than from recorded state, so it also cleans up
//! after an interrupted `up`, a crash or a lost record. If a step fails, the remaining steps still
//! run and the error lists all failures.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Result, anyhow};

use super::external::HELPER_DIRS;
use super::files::{entries, remove};
use super::layout::{Member, SOCKET, member_dirs, pins_dir};
use super::process::{self, Process};
use super::state::{ClusterRecord, lock, lock_file};
use super::{cgroup, namespaces, owner};
use crate::layout::record_file;

/// Grace period for a scheduler or node agent to exit when a local cluster is stopped with its data
/// kept. Well above the two seconds that a scheduler's graceful shutdown may take.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// What to keep when a local cluster is torn down.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Retain {
    /// Remove everything, including the local cluster's data.
    Nothing,
    /// Keep data, certificates and logs for the next `clusterctl local up`.
    Data,
}

/// The resources of a local cluster that currently exist on the host.
#[derive(Debug, Default)]
struct HostResources {
    /// The directories of the local cluster's members (simulated machines), and the directory of
    /// the bind mounts that keep their mount namespaces alive.
    dirs: Vec<PathBuf>,
    /// The bind mounts that keep the local cluster's network and mount namespaces alive.
    pins: Vec<PathBuf>,
    /// The directories of the parent cgroup of the local cluster's containers, one per cgroup
    /// hierarchy.
    cgroups: Vec<PathBuf>,
    /// The marker file that reserves the local cluster's network namespace and cgroup names on this
    /// host; see [`owner`].
    mark: Option<PathBuf>,
}

/// Tears down the local cluster in `dir`, if there is one. Calls `on_progress` with a description
/// of each step.
///
/// # Errors
/// Fails at once if another command holds the cluster's lock. A failed cleanup step doesn't stop
/// the others, and all failures are returned together, but no files are deleted after one.
pub fn tear_down(dir: &Path, retain: Retain, on_progress: &mut dyn FnMut(String)) -> Result<()> {
    let _lock = if dir.exists() { Some(lock(dir)?) } else { None };
    let resources = HostResources::find(dir)?;
    let mut results = Vec::new();

    on_progress("processes".to_owned());
    results.push(stop_recorded_daemons(&resources, retain));

    // A killed agent may have left a volume frozen in its mount namespace, which would keep the
    // loop device busy, so thaw the volumes in each one. A *pin* is a bind mount that keeps a
    // namespace alive. Only the pins of mount namespaces are in `dir`.
    for mount_pin in resources.pins.iter().filter(|pin| pin.starts_with(dir)) {
        results.push(namespaces::thaw_volumes(mount_pin, dir));
    }
    results.push(kill_remaining_processes(&resources));
    results.push(cgroup::remove(&resources.cgroups));

    // Killed agents leave tracefs instances behind. They are idle and empty, so errors such as a
    // missing tracefs are ignored.
    let _ = dray_volume::remove_stale_traces();

    on_progress("namespaces and mounts".to_owned());
    results.push(remove_pins(&resources));
    for subdirectory in &resources.dirs {
        results.push(namespaces::unmount_below(subdirectory));
    }
    dray_volume::LoopDevice::remove_unused();

    // Delete files only if everything was unmounted: a remaining mount may hold files that aren't
    // ours.
    if results.iter().all(Result::is_ok) {
        on_progress("files".to_owned());
        results.push(remove_files(dir, &resources, retain));
    }

    combine_errors(results.into_iter().filter_map(Result::err).collect())
}

/// Ends a node's processes, and removes its cgroups and namespaces.
pub(crate) fn power_off(record: &ClusterRecord, node: Member) -> Result<()> {
    let layout = &record.layout;
    let resources = HostResources {
        dirs: layout.members_on(node).map(|member| layout.member_dir(member)).collect(),
        pins: vec![layout.mount_pin(node), layout.netns(node)],
        cgroups: record.cgroups.iter().map(|dir| dir.join(node.to_string())).collect(),
        mark: None,
    };
    stop_recorded_daemons(&resources, Retain::Nothing)?;
    namespaces::thaw_volumes(&layout.mount_pin(node), &layout.dir)?;
    kill_remaining_processes(&resources)?;
    cgroup::remove(&resources.cgroups)?;

    remove_pins(&resources)
}

impl HostResources {
    /// Discovers the host resources of the local cluster in `dir`. If `dir` lacks the file that
    /// describes a cluster, none of its contents count as the cluster's.
    fn find(dir: &Path) -> Result<Self> {
        let mut resources = Self::default();
        if record_file(dir).exists() {
            resources.dirs = member_dirs(dir)?.into_values().collect();
            resources.dirs.push(pins_dir(dir));
            resources.dirs.extend(HELPER_DIRS.map(|name| dir.join(name)));
            resources.pins = entries(&pins_dir(dir))?;
        }

        // The names of network namespaces and cgroups are derived from the directory's path. So if
        // the cluster's record is missing or unreadable, a blank one still leads to them.
        let record = match ClusterRecord::load(dir) {
            Ok(Some(record)) => record,
            Ok(None) | Err(_) => ClusterRecord::without_members(dir)?,
        };

        // A cluster in another directory may own these names, for example the one that `dir` was
        // copied from. Its resources must be left alone.
        if owner::is_owner(dir, &record.layout)? {
            resources.pins.extend(namespaces::find_netns(&record.layout)?);
            resources.cgroups = record.cgroups;
            resources.mark = Some(record.layout.owner_mark());
        }

        Ok(resources)
    }
}

/// Stops the local cluster's daemons that are recorded in a `process.json` file: gracefully if the
/// cluster's data is kept, otherwise with SIGKILL.
fn stop_recorded_daemons(resources: &HostResources, retain: Retain) -> Result<()> {
    let records = resources.dirs.iter().map(|dir| dir.join("process.json"));
    let recorded: Vec<Process> = records.filter_map(|record| Process::load(&record)).collect();
    match retain {
        Retain::Nothing => process::kill(&recorded),
        Retain::Data => process::stop(&recorded, STOP_TIMEOUT),
    }
}

/// Kills all processes in the local cluster's namespaces: container shims, shells, and daemons
/// whose PID wasn't recorded. Repeats until none is left, because a process may fork while being
/// killed.
fn kill_remaining_processes(resources: &HostResources) -> Result<()> {
    loop {
        let members = process::members_of(&resources.pins)?;
        if members.is_empty() {
            return Ok(());
        }
        process::kill(&members)?;
    }
}

fn remove_pins(resources: &HostResources) -> Result<()> {
    match resources.pins.as_slice() {
        [] => Ok(()),
        pins => combine_errors(namespaces::remove_pins(pins)?),
    }
}

fn remove_files(dir: &Path, resources: &HostResources, retain: Retain) -> Result<()> {
    if record_file(dir).exists() {
        for path in files_of(dir, resources, retain).iter() {
            remove(path)?;
        }
    }

    for mark in resources.mark.iter() {
        remove(mark)?;
    }

    if retain == Retain::Nothing {
        remove(&lock_file(dir))?;
        // Keep the directory if it contains unrelated files.
        let _ = fs::remove_dir(dir);
    }

    Ok(())
}

/// Returns the paths to delete from a local cluster's directory when the cluster is torn down.
fn files_of(dir: &Path, resources: &HostResources, retain: Retain) -> Vec<PathBuf> {
    let mut files = Vec::new();
    match retain {
        Retain::Data => {
            for member_dir in &resources.dirs {
                files.push(member_dir.join("process.json"));
                files.push(member_dir.join(SOCKET));
            }
            files.push(pins_dir(dir));
        }
        Retain::Nothing => {
            files.extend_from_slice(&resources.dirs);
            files.extend(["ca", "admin", "logs"].map(|name| dir.join(name)));
            // Delete the record last, so that `down` can be retried after a failure.
            files.push(record_file(dir));
        }
    }
    files
}

/// Combines all failures into one error.
fn combine_errors(failures: Vec<anyhow::Error>) -> Result<()> {
    if failures.is_empty() {
        return Ok(());
    }
    let messages: Vec<String> = failures.iter().map(|failure| format!("{failure:#}")).collect();
    Err(anyhow!(messages.join("; ")))
}
