//! Removes a local cluster: every process, cgroup, mount, namespace and file that it has made, and nothing else.
//!
//! This goes by what exists, not by what should exist. So nothing is left after an interrupted `up`, after a crash, or
//! if a record is lost. If one step fails, the others are tried all the same, and the error names all failures.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Result, anyhow};

use super::files::{entries, remove};
use super::layout::{SOCKET, member_dirs, pins_dir};
use super::outside::OUTSIDE_DIRS;
use super::process::{self, Process};
use super::state::{Record, lock, lock_file};
use super::{cgroup, namespaces, owner};
use crate::layout::record_file;

/// How long a daemon may take to end by itself, if its data is kept.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// What to keep of a cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Leave {
    /// Keep nothing of the cluster.
    Nothing,
    /// Keep data, certificates and logs for the next `up`.
    Data,
}

/// What exists of a cluster.
#[derive(Debug, Default)]
struct Made {
    /// The directories of the cluster's members, and the directory with the pins of mount namespaces.
    dirs: Vec<PathBuf>,
    /// The pins of the cluster's network and mount namespaces.
    pins: Vec<PathBuf>,
    /// The directories of the cgroup with the cluster's containers: one in each hierarchy.
    cgroups: Vec<PathBuf>,
    /// The file that marks the cluster's names as its own, see [`owner`].
    mark: Option<PathBuf>,
}

/// Removes the cluster in a directory, if there is one. `say` gets a text about each step.
pub fn take_down(dir: &Path, leave: Leave, say: &mut dyn FnMut(String)) -> Result<()> {
    let _held = dir.exists().then(|| lock(dir)).transpose()?;
    let made = Made::find(dir)?;
    let mut failures = Vec::new();

    say("processes".to_owned());
    failures.extend(stop_recorded(&made, leave).err());
    let mount_pins = made.pins.iter().filter(|pin| pin.starts_with(dir));
    failures.extend(mount_pins.filter_map(|pin| namespaces::thaw_volumes(pin, dir).err()));
    failures.extend(kill_members(&made).err());
    failures.extend(cgroup::remove(&made.cgroups).err());
    // Killed agents leave these behind. They are idle and empty, so a kernel without tracefs is no failure.
    let _no_tracefs = container_volume::remove_stale_traces();
    say("namespaces and mounts".to_owned());
    failures.extend(remove_pins(&made).err());
    failures.extend(made.dirs.iter().filter_map(|dir| namespaces::unmount_below(dir).err()));
    // Only when everything is unmounted: files on a mount may be somebody else's.
    if failures.is_empty() {
        say("files".to_owned());
        failures.extend(remove_files(dir, &made, leave).err());
    }
    all_of(failures)
}

impl Made {
    /// Finds what exists of the cluster in a directory. If the directory has no record, nothing in it is a cluster's.
    fn find(dir: &Path) -> Result<Self> {
        let mut made = Self::default();
        if record_file(dir).exists() {
            made.dirs = member_dirs(dir)?.into_values().collect();
            made.dirs.push(pins_dir(dir));
            made.dirs.extend(OUTSIDE_DIRS.map(|name| dir.join(name)));
            made.pins = entries(&pins_dir(dir))?;
        }
        // The names outside of the directory follow from its path, so they can be found without a record, too.
        let record = Record::load(dir).ok().flatten();
        let record = record.map_or_else(|| Record::without_members(dir), Ok)?;
        if owner::is_owner(dir, &record.layout)? {
            made.pins.extend(namespaces::find_netns(&record.layout)?);
            made.cgroups = record.cgroups;
            made.mark = Some(record.layout.owner_mark());
        }
        Ok(made)
    }
}

/// Ends the daemons that have a record. If their data is kept, they get time to end by themselves.
fn stop_recorded(made: &Made, leave: Leave) -> Result<()> {
    let records = made.dirs.iter().map(|dir| dir.join("process.json"));
    let recorded: Vec<Process> = records.filter_map(|record| Process::load(&record)).collect();
    match leave {
        Leave::Nothing => process::kill(&recorded),
        Leave::Data => process::stop(&recorded, STOP_TIMEOUT),
    }
}

/// Kills all processes in the cluster's namespaces: shims, shells, and daemons without a record. A process may start
/// another one while it is being killed, so this is repeated until none is left.
fn kill_members(made: &Made) -> Result<()> {
    loop {
        let members = process::members_of(&made.pins)?;
        if members.is_empty() {
            return Ok(());
        }
        process::kill(&members)?;
    }
}

fn remove_pins(made: &Made) -> Result<()> {
    match made.pins.as_slice() {
        [] => Ok(()),
        pins => all_of(namespaces::remove_pins(pins)?),
    }
}

fn remove_files(dir: &Path, made: &Made, leave: Leave) -> Result<()> {
    if record_file(dir).exists() {
        files_of(dir, made, leave).iter().try_for_each(|path| remove(path))?;
    }
    made.mark.iter().try_for_each(|mark| remove(mark))?;
    if leave == Leave::Nothing {
        remove(&lock_file(dir))?;
        // If the directory has other files, too, it stays.
        let _ = fs::remove_dir(dir);
    }
    Ok(())
}

/// What to remove of a cluster's directory.
fn files_of(dir: &Path, made: &Made, leave: Leave) -> Vec<PathBuf> {
    match leave {
        Leave::Data => {
            let temporary = |dir: &PathBuf| ["process.json", SOCKET].map(|file| dir.join(file));
            made.dirs.iter().flat_map(temporary).chain([pins_dir(dir)]).collect()
        }
        Leave::Nothing => {
            let ours = ["ca", "admin", "logs"].map(|name| dir.join(name));
            // The record comes last: as long as it exists, `down` can be repeated after a failure.
            made.dirs.iter().cloned().chain(ours).chain([record_file(dir)]).collect()
        }
    }
}

/// Makes one error of all failures.
fn all_of(failures: Vec<anyhow::Error>) -> Result<()> {
    if failures.is_empty() {
        return Ok(());
    }
    let told: Vec<String> = failures.iter().map(|failure| format!("{failure:#}")).collect();
    Err(anyhow!(told.join("; ")))
}
