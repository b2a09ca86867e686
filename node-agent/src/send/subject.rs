//! Inspects a task's containers before a migration or checkpoint touches them.

use crate::instance::{
    Demand, Member, active, criu_logs, disk_bytes, dump_dir, dump_room, fresh_dir, runtime_id, written_bytes,
};
use crate::machine::Machine;
use anyhow::{Context as _, Result, anyhow, ensure};
use container_checkpoint::files::Source;
use container_checkpoint::manifest::stdio_pipes;
use container_checkpoint::preflight::{
    Blocker, Needs, Report, are_connected, confirm, glance, inspect, inspect_frozen, open_twice,
};
use container_checkpoint::{DumpSpec, Freezer, Shares};
use container_runtime::{Adopted, Backing, Container, State};
use dray_model::ids::InstanceId;
use dray_model::migration::{Engine, Terms};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

/// Approximate bytes that CRIU writes per process in addition to its memory: mappings, file descriptors and
/// dirty file-backed pages.
const PROCESS_BYTES: u64 = 256 << 10;

/// A running container to be dumped, with its CRIU options and inspection report.
#[derive(Debug, Clone)]
pub(crate) struct Subject {
    pub(crate) container: Container,
    pub(crate) state: State,
    pub(crate) spec: DumpSpec,
    /// Inspection results for the container and its sidecars.
    pub(crate) report: Report,
    pub(super) member: Member,
    /// The task's other containers. Empty unless this is the main container.
    pub(super) companions: Vec<Subject>,
}

impl Subject {
    /// Inspects an instance without modifying it.
    pub(crate) fn find(machine: &Machine, id: &InstanceId) -> Result<Subject> {
        let members = active(machine, id)?;
        let mut main = Subject::find_one(machine, &members[0])?;
        if members.len() == 1 {
            return Ok(main);
        }
        let own = std::mem::take(&mut main.report);
        main.report.add(&main.member.name, own);
        for member in &members[1..] {
            let mut other = Subject::find_one(machine, member).map_err(|error| member.blame(error))?;
            other.spec.shares = Some(if other.pid_namespace()? == main.pid_namespace()? {
                Shares::Processes
            } else {
                Shares::Network
            });
            main.report.add(&member.name, other.report.clone());
            main.companions.push(other);
        }
        let open_twice = main.open_twice()?;
        main.report.blockers.extend(open_twice);
        Ok(main)
    }

    /// Iterates over this container and its sidecars.
    pub(super) fn all(&self) -> impl DoubleEndedIterator<Item = &Subject> {
        [self].into_iter().chain(&self.companions)
    }

    /// Returns a blocker if two of the task's containers have the same pipe or deleted file open.
    pub(super) fn open_twice(&self) -> Result<Option<Blocker>> {
        if self.companions.is_empty() {
            return Ok(None);
        }
        Ok(open_twice(self.all().map(|one| &one.spec.freezer))?)
    }

    /// Returns whether a Unix socket connects two of the task's containers.
    pub(super) fn is_connected_within(&self) -> Result<bool> {
        Ok(!self.companions.is_empty()
            && are_connected(self.spec.init, self.all().map(|one| &one.spec.freezer))?)
    }

    /// Makes the dumps include checksums of all memory.
    pub(super) fn require_checksums(&mut self) {
        self.spec.checksums = true;
        self.companions.iter_mut().for_each(Subject::require_checksums);
    }

    /// Creates an empty dump directory for each container.
    pub(super) fn clear_dumps(&self) -> Result<()> {
        self.all().try_for_each(|one| fresh_dir(&one.spec.images))
    }

    fn pid_namespace(&self) -> Result<u64> {
        Ok(std::fs::metadata(format!("/proc/{}/ns/pid", self.spec.init))
            .context("failed to stat the container's PID namespace")?
            .ino())
    }

    fn find_one(machine: &Machine, id: &Member) -> Result<Subject> {
        let name = runtime_id(id);
        let Adopted::Live(container, state) = machine.runtime.adopt(&name)? else {
            return Err(anyhow!("the container is not running"));
        };
        let init = state.init.context("the container has no init process")?.pid;
        let cgroup = machine.cgroups.instance(&name);
        let (logs, log_level) = criu_logs(machine, id)?;
        let spec = DumpSpec {
            init,
            freezer: Freezer::at(cgroup.freezer_dir().context("the container's cgroup has no freezer")?)?,
            images: dump_dir(machine, id),
            logs,
            mounts: state.externals.iter().map(|external| external.path.clone()).collect(),
            stdio: stdio_pipes(init)?,
            log_level,
            shares: None,
            checksums: false,
        };
        let report = inspect(init, &spec.freezer, &spec.mounts)?;
        Ok(Subject { container, state: *state, spec, report, member: id.clone(), companions: Vec::new() })
    }

    /// Computes the requirements that a target node must meet to run the task.
    pub(crate) fn demand(&self, machine: &Machine, id: &InstanceId, terms: Terms) -> Result<Demand> {
        let disk_bytes = disk_bytes(machine, id)?;
        let needs = Needs::of(&self.report, &self.spec.mounts, disk_bytes, &machine.about.capabilities.criu);
        let memory_bytes = self.all().map(Subject::tmpfs_bytes).fold(needs.memory_bytes, u64::saturating_add);
        let needs = Needs {
            memory_bytes,
            checkpoint_bytes: checkpoint_bytes(&self.report, terms.engine),
            first_id: machine.config.first_id,
            ..needs
        };
        let written_bytes = self.all().map(|one| written_bytes(machine, &one.member)).max().unwrap_or(0);
        Ok(Demand { needs, written_bytes })
    }

    /// Returns the memory used by files in the container's tmpfs mounts. Unreadable mounts are skipped here
    /// and fail the migration later.
    fn tmpfs_bytes(&self) -> u64 {
        let root = PathBuf::from(format!("/proc/{}/root", self.spec.init));
        let mounts = self.state.externals.iter().filter(|external| external.backing == Backing::Tmpfs);
        let pending = mounts.filter_map(|tmpfs| Source::open_tmpfs(&root, &tmpfs.path).ok()?.pending().ok());
        pending.fold(0, |sum, pending| sum.saturating_add(pending.send_bytes))
    }

    /// Fails, listing every blocker, if the task can't be migrated.
    pub(super) fn check(&self, machine: &Machine, terms: Terms) -> Result<()> {
        refuse(&self.blockers(machine, terms)?)
    }

    /// Returns whether a quick inspection finds no blocker that appeared during pre-copy.
    pub(super) fn seems_movable(&self) -> bool {
        self.all().all(|Subject { spec, .. }| {
            glance(spec.init, &spec.freezer, &spec.mounts).is_ok_and(|report| report.blockers.is_empty())
        })
    }

    /// Fails if a blocker appeared during pre-copy and persists.
    pub(super) fn check_again(&self) -> Result<()> {
        self.check_each(|spec| Ok(confirm(spec.init, &spec.freezer, &spec.mounts)?.blockers))
    }

    /// Fails if the containers were frozen in a transient state that must not be dumped.
    pub(super) fn check_frozen(&self) -> Result<()> {
        self.check_each(|spec| Ok(inspect_frozen(spec.init, &spec.freezer)?.into_iter().collect()))
    }

    fn check_each(&self, look: impl Fn(&DumpSpec) -> Result<Vec<Blocker>>) -> Result<()> {
        self.all().try_for_each(|one| {
            look(&one.spec).and_then(|blockers| refuse(&blockers)).map_err(|error| one.member.blame(error))
        })
    }

    /// Returns all source-side blockers that prevent migrating the task.
    pub(crate) fn blockers(&self, machine: &Machine, terms: Terms) -> Result<Vec<Blocker>> {
        let (needed, available) = (checkpoint_bytes(&self.report, terms.engine), dump_room(machine)?);
        let no_room = (needed > available).then_some(Blocker::NoRoomHere { needed, available });
        Ok(self.report.blockers.iter().cloned().chain(no_room).collect())
    }
}

/// Returns an error that lists all blockers, if there are any.
fn refuse(blockers: &[Blocker]) -> Result<()> {
    let blockers: Vec<_> = blockers.iter().map(ToString::to_string).collect();
    ensure!(blockers.is_empty(), "task cannot be migrated: {}", blockers.join("; "));
    Ok(())
}

/// Estimates the size of a task's CRIU images: the memory that is not sent as pages, plus a per-process
/// overhead.
fn checkpoint_bytes(report: &Report, engine: Engine) -> u64 {
    let memory = match engine {
        Engine::WriteProtect | Engine::SoftDirty => report.huge_bytes,
        Engine::None => report.resident_bytes,
    };
    memory + report.ghost_bytes + PROCESS_BYTES * report.processes as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_checkpoint_has_what_is_not_carried_past_it() {
        let report = Report {
            blockers: Vec::new(),
            processes: 2,
            resident_bytes: 1 << 30,
            shared_bytes: 5,
            huge_bytes: 70,
            ghost_bytes: 300,
            ..Report::default()
        };
        assert_eq!(checkpoint_bytes(&report, Engine::WriteProtect), 370 + 2 * PROCESS_BYTES);
        assert_eq!(checkpoint_bytes(&report, Engine::None), (1 << 30) + 300 + 2 * PROCESS_BYTES);
    }
}
