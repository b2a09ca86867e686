//! Inspects a task's containers before a migration or checkpoint touches them.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use dray_agent_core::identity::FileIdentity;
use dray_linux::mount_view::MountView;
use dray_migration::dirty::{MountPoints, skipped_memfd_bytes};
use dray_migration::preflight::{
    Blocker, PreflightError, PreflightReport, TargetRequirements, check_memory_limit,
    confirm_blockers, confirm_shared_locks, find_closed_lock_files, find_lock_files,
    find_overwritten_mapping, find_shared_locks, find_shared_open_file, have_unix_connection,
    inspect, inspect_frozen, inspect_passively, quick_inspect, summarize, wait_for_aio,
};
use dray_migration::{DumpSpec, SharedNamespaces, watches};
use dray_model::assignment::Assignment;
use dray_model::ids::InstanceId;
use dray_model::migration::{DirtyTracking, MigrationParams};
use dray_model::spec::{HostPath, MigrationEngine, Verification};
use dray_runtime::{Adopted, Container, MountBacking, ShimState};

use super::identity::TaskFiles;
use crate::instance::{
    InstanceContainer, TaskDemand, active_containers, criu_logs, disk_bytes, dump_dir,
    dump_free_bytes, given_oom_score, read_boot_id, recreate_dir, volumes,
};
use crate::machine::{Machine, share_seen_by};

/// Approximate bytes that CRIU writes per process in addition to its memory: mappings, file
/// descriptors and dirty file-backed pages.
const PER_PROCESS_IMAGE_BYTES: u64 = 256 << 10;

/// How closely the preflight checks look at a container.
#[derive(Debug, Clone, Copy)]
enum Check {
    /// Has no effect on the container.
    Passive,
    /// Leaves out what is slow to find.
    Quick,
    Thorough,
}

impl Check {
    fn run(self, spec: &DumpSpec, upper_dir: &Path) -> Result<PreflightReport, PreflightError> {
        let DumpSpec { init, freezer, mounts, .. } = spec;
        match self {
            Check::Passive => inspect_passively(*init, freezer, mounts),
            Check::Quick => confirm_blockers(*init, freezer, mounts),
            Check::Thorough => {
                let mut report = inspect(*init, freezer, mounts)?;
                for blocker in find_closed_lock_files(*init, &report.lasting_pids, upper_dir)? {
                    // The inspection has found the lock files that are open.
                    if !report.blockers.contains(&blocker) {
                        report.blockers.push(blocker);
                    }
                }
                Ok(report)
            }
        }
    }
}

/// A running container to be dumped, with its CRIU options and the results of its pre-migration
/// inspection.
#[derive(Debug, Clone)]
pub(crate) struct DumpCandidate {
    pub(crate) container: Container,
    pub(crate) state: ShimState,
    pub(crate) spec: DumpSpec,
    /// What the preflight check found in the container and its sidecars, such as anything that
    /// prevents a migration.
    pub(crate) report: PreflightReport,
    /// The whole task's file systems. Only [`DumpCandidate::inspect`] finds them, for the main
    /// container.
    pub(super) files: TaskFiles,
    pub(super) member: InstanceContainer,
    /// The `oom_score_adj` that Dray has given the container's processes.
    pub(super) oom_score: i32,
    /// The task's other containers. Empty unless this is the main container.
    pub(super) sidecars: Vec<DumpCandidate>,
    /// The mount points in which a file lock is a blocker.
    shared_mounts: Vec<PathBuf>,
    /// This container's [`PreflightReport::lasting_pids`].
    lasting_pids: Vec<i32>,
    /// This container's other processes at the inspection, which belong to `exec` commands.
    exec_pids: BTreeSet<i32>,
    /// The directories of which the container's root is an overlay, including the writable one.
    layers: Vec<PathBuf>,
    /// The writable one of the `layers`.
    upper_dir: PathBuf,
    /// The size of the whole task's large unnamed files that pre-copy leaves to CRIU. Only
    /// [`DumpCandidate::count_skipped_bytes`] finds it, for the main container.
    skipped_bytes: u64,
}

impl DumpCandidate {
    /// Inspects a task's running containers in preparation for a CRIU dump, without modifying them.
    pub(crate) fn inspect(machine: &Machine, id: &InstanceId) -> Result<DumpCandidate> {
        let mut main = DumpCandidate::inspect_with(machine, id, Check::Thorough)?;

        let members: Vec<_> = main.with_sidecars().map(|one| &one.member).collect();
        main.files = TaskFiles::inspect(machine, id, &members)?;
        for spec in main.sidecars.iter_mut().map(|one| &mut one.spec).chain([&mut main.spec]) {
            spec.stable_devices.clone_from(&main.files.stable_devices);
        }

        Ok(main)
    }

    /// Measures the large unnamed files that go into CRIU's images in spite of pre-copy, if a
    /// transfer with these parameters may use both.
    pub(crate) fn count_skipped_bytes(&mut self, params: MigrationParams) -> Result<()> {
        if params.engine == MigrationEngine::PreRestore
            || params.dirty_tracking == DirtyTracking::None
        {
            return Ok(());
        }

        let mut skipped_bytes = 0;
        for one in self.with_sidecars() {
            skipped_bytes += skipped_memfd_bytes(&one.spec.freezer.pids()?, one.mount_points())?;
        }
        self.skipped_bytes = skipped_bytes;
        Ok(())
    }

    /// Inspects a task that nobody is migrating, cheaply and without any effect on it.
    pub(super) fn inspect_passively(machine: &Machine, id: &InstanceId) -> Result<DumpCandidate> {
        DumpCandidate::inspect_with(machine, id, Check::Passive)
    }

    /// Runs `check` on each running container. Returns the main container, with the others as its
    /// sidecars, and with a report that covers the whole task.
    fn inspect_with(machine: &Machine, id: &InstanceId, check: Check) -> Result<DumpCandidate> {
        let members = active_containers(machine, id)?;
        let main_member = &members[0];
        let sidecar_members = &members[1..];

        let mut main = DumpCandidate::inspect_container(machine, main_member, check)?;
        if sidecar_members.is_empty() {
            return Ok(main);
        }

        // With several containers, each blocker must say which container it is in. That includes
        // the main container's, so its report is taken out and added back.
        let main_report = std::mem::take(&mut main.report);
        main.report.add_labeled(&main.member.name, main_report);
        for member in sidecar_members {
            let mut sidecar = DumpCandidate::inspect_container(machine, member, check)
                .map_err(|error| member.error_context(error))?;
            // Every sidecar shares the main container's network namespace. Some also share its PID
            // namespace.
            sidecar.spec.shares = Some(if sidecar.pid_namespace()? == main.pid_namespace()? {
                SharedNamespaces::Processes
            } else {
                SharedNamespaces::Network
            });
            main.report.add_labeled(&member.name, sidecar.report.clone());
            main.sidecars.push(sidecar);
        }

        let shared_file_blocker = main.shared_file_blocker()?;
        main.report.blockers.extend(shared_file_blocker);
        Ok(main)
    }

    /// Adds what a migration needs but a checkpoint doesn't:
    ///
    /// - An offer of the task's mounts, which a target on the same kernel can take over instead of
    ///   copying the files.
    /// - The blockers on *shared* host paths, which are on a file system that several nodes mount:
    ///   a file lock, or a container that sees another file system there than its node does.
    ///
    /// The mount points of the shared paths are kept, so that the locks can be checked again at the
    /// freeze.
    pub(crate) fn for_migration(
        mut self,
        machine: &Machine,
        assignment: &Assignment,
    ) -> Result<DumpCandidate> {
        let id = self.member.instance.clone();
        let task =
            assignment.tasks.get(&id.task).context("the task is not assigned to this node")?;
        self.files.identity.mounts = super::handover::offer(machine, &id, task, assignment)?;

        for (member, container) in InstanceContainer::containers(&id, task) {
            let Some(candidate) = self.container_mut(member.number) else {
                // The container has finished.
                continue;
            };

            // The scheduler migrates only tasks whose host paths are all shared, so every host path
            // here counts as shared.
            let mounts = candidate.host_mounts(machine, &container.host_paths)?;
            candidate.shared_mounts = mounts.keys().cloned().collect();
            let mut blockers = confirm_shared_locks(
                &candidate.spec,
                &candidate.lasting_pids,
                &candidate.shared_mounts,
            )?;
            blockers.extend(candidate.replaced_share_blockers(machine, &mounts)?);
            self.report.blockers.extend(blockers);
        }

        Ok(self)
    }

    /// Finds one of the task's running containers by its number, which is 0 for the main container.
    fn container_mut(&mut self, number: u32) -> Option<&mut DumpCandidate> {
        if number == 0 {
            return Some(self);
        }
        self.sidecars.iter_mut().find(|sidecar| sidecar.member.number == number)
    }

    /// Returns the container's host paths by their mount points, in which the image's symlinks are
    /// resolved.
    fn host_mounts(
        &self,
        machine: &Machine,
        paths: &[HostPath],
    ) -> Result<BTreeMap<PathBuf, String>> {
        let mut found = BTreeMap::new();
        for host in paths {
            for mount in machine.bundle(&self.member)?.spec.mounts().iter().flatten() {
                if mount.source().as_deref() == Some(Path::new(&host.path)) {
                    found.insert(mount.destination().clone(), host.path.clone());
                }
            }
        }
        Ok(found)
    }

    /// Finds the paths where the container has another share than its node, by which targets are
    /// chosen.
    fn replaced_share_blockers(
        &self,
        machine: &Machine,
        mounts: &BTreeMap<PathBuf, String>,
    ) -> Result<Vec<Blocker>> {
        let mut blockers = Vec::new();
        for (point, host_path) in mounts {
            let Some(offered) = machine.shares.borrow().identity(host_path) else { continue };

            let view =
                MountView::of(self.spec.init).context("failed to find the container's mounts")?;
            if share_seen_by(view.dir(), point) != Some(offered) {
                blockers.push(Blocker::ReplacedShare { path: host_path.into() });
            }
        }
        Ok(blockers)
    }

    /// Iterates over this container and its sidecars.
    pub(super) fn with_sidecars(&self) -> impl DoubleEndedIterator<Item = &DumpCandidate> {
        [self].into_iter().chain(&self.sidecars)
    }

    /// Returns a migration blocker if two of the task's containers have the same object without a
    /// name open, such as a pipe.
    pub(super) fn shared_file_blocker(&self) -> Result<Option<Blocker>> {
        if self.sidecars.is_empty() {
            return Ok(None);
        }
        Ok(find_shared_open_file(self.with_sidecars().map(|one| &one.spec.freezer))?)
    }

    /// Returns whether a Unix socket connects two of the task's containers.
    pub(super) fn has_cross_container_socket(&self) -> Result<bool> {
        Ok(!self.sidecars.is_empty()
            && have_unix_connection(
                self.spec.init,
                self.with_sidecars().map(|one| &one.spec.freezer),
            )?)
    }

    /// Applies a transfer's parameters to the dumps of all of the task's containers.
    pub(super) fn set_dump_options(&mut self, params: MigrationParams) {
        self.spec.checksums = params.verify == Verification::Contents;
        self.spec.max_downtime = params.max_downtime_ms.map(Duration::from_millis);
        for sidecar in &mut self.sidecars {
            sidecar.set_dump_options(params);
        }
    }

    /// Returns the container's mount points, each with whether its files are transferred one by
    /// one.
    pub(super) fn mount_points(&self) -> MountPoints {
        let mounts = self
            .state
            .externals
            .iter()
            .map(|mount| (mount.path.clone(), mount.backing == MountBacking::Tmpfs));
        mounts.chain([("/".into(), true)]).collect()
    }

    /// Creates an empty directory for each container's CRIU images.
    pub(super) fn clear_dumps(&self) -> Result<()> {
        for one in self.with_sidecars() {
            recreate_dir(&one.spec.images)?;
        }
        Ok(())
    }

    fn pid_namespace(&self) -> Result<u64> {
        Ok(std::fs::metadata(format!("/proc/{}/ns/pid", self.spec.init))
            .context("failed to stat the container's PID namespace")?
            .ino())
    }

    /// Describes one running container for CRIU, and finds its blockers with `check`.
    fn inspect_container(
        machine: &Machine,
        id: &InstanceContainer,
        check: Check,
    ) -> Result<DumpCandidate> {
        let Adopted::Live(container, state) = machine.adopt(id)? else {
            return Err(anyhow!("the container is not running"));
        };

        let init = state.init.context("the container has no init process")?.pid;
        let (logs, log_level) = criu_logs(machine, id)?;
        let spec = DumpSpec {
            init,
            freezer: machine.freezer(id)?,
            images: dump_dir(machine, id),
            logs,
            mounts: state.externals.iter().map(|external| external.path.clone()).collect(),
            stdio: state.stdio,
            log_level,
            // This and the following fields depend on the whole task or the transfer, and are set
            // later.
            shares: None,
            checksums: false,
            stable_devices: Vec::new(),
            max_downtime: None,
        };
        let bundle = machine.bundle(id)?;
        let upper_dir = bundle.upper_dir();
        let mut report = check.run(&spec, &upper_dir)?;
        let lasting_pids = std::mem::take(&mut report.lasting_pids);
        let mut exec_pids: BTreeSet<i32> = spec.freezer.pids()?.into_iter().collect();
        for pid in &lasting_pids {
            exec_pids.remove(pid);
        }

        let mut layers = bundle.layers.clone();
        layers.push(upper_dir.clone());
        report.blockers.extend(dangling_watches(init, &layers, &lasting_pids)?);
        report.blockers.extend(find_overwritten_mapping(&spec, &lasting_pids, &upper_dir)?);

        Ok(DumpCandidate {
            container,
            state: *state,
            spec,
            report,
            member: id.clone(),
            oom_score: given_oom_score(machine, id, &bundle)?,
            sidecars: Vec::new(),
            shared_mounts: Vec::new(),
            lasting_pids,
            exec_pids,
            layers,
            upper_dir,
            skipped_bytes: 0,
            files: TaskFiles::default(),
        })
    }

    /// Computes the requirements that a target node must meet to run the task.
    pub(crate) fn requirements(
        &self,
        machine: &Machine,
        id: &InstanceId,
        params: MigrationParams,
    ) -> Result<TaskDemand> {
        let disk_bytes = disk_bytes(machine, id)?;
        let criu = &machine.about.capabilities.criu;
        let inspected = TargetRequirements::of(&self.report, &self.spec.mounts, disk_bytes, criu);
        let needs = TargetRequirements {
            // Files on a tmpfs take memory too.
            memory_bytes: inspected.memory_bytes.saturating_add(self.files.tmpfs_bytes),
            checkpoint_bytes: criu_image_bytes(
                &self.report,
                self.skipped_bytes,
                params.dirty_tracking,
            ),
            first_id: machine.config.first_id,
            ..inspected
        };

        let identity = FileIdentity {
            allows_renumbering: params.allow_file_renumbering,
            ..self.files.identity.clone()
        };

        // Keyed by the name that all copies of a volume share, so that the target finds its own
        // copy.
        let volume_bytes = volumes(machine, id)?
            .values()
            .filter_map(|local| {
                Some((local.dir_name()?.lineage().to_owned(), local.stored_bytes()))
            })
            .collect();
        Ok(TaskDemand {
            needs,
            volume_bytes,
            written_bytes: self.files.written_bytes,
            identity,
            boot_id: read_boot_id(machine, id)?,
        })
    }

    /// Returns whether a quick inspection of the running containers finds nothing that prevents
    /// migration. Repeated before the freeze, because the task may have changed during pre-copy.
    pub(super) fn seems_migratable(&self) -> bool {
        self.with_sidecars().all(|DumpCandidate { spec, .. }| {
            quick_inspect(spec.init, &spec.freezer, &spec.mounts)
                .is_ok_and(|report| report.blockers.is_empty())
        })
    }

    /// Fails if something that prevents migration appeared during pre-copy and is not just
    /// transient. A fork is left to [`DumpCandidate::check_frozen`], after which a migration can go
    /// on.
    pub(super) fn check_again(&self) -> Result<()> {
        self.check_each(|spec| {
            let mut blockers = confirm_blockers(spec.init, &spec.freezer, &spec.mounts)?.blockers;
            blockers.retain(|blocker| !blocker.is_passing_fork());
            Ok(blockers)
        })
    }

    /// Returns whether the copy of a container is known not to fit its memory limit right now.
    pub(super) fn is_over_memory_limit(&self) -> bool {
        self.with_sidecars()
            .any(|one| matches!(check_memory_limit(one.spec.init, &one.spec.freezer), Ok(Some(_))))
    }

    /// Returns the blockers that the running containers have now. Only a thorough check finds
    /// pending connections and closed lock files.
    pub(super) fn current_blockers(&self, is_thorough: bool) -> Result<Vec<Blocker>> {
        let check = if is_thorough { Check::Thorough } else { Check::Quick };
        let mut all = PreflightReport::default();
        for DumpCandidate { spec, member, exec_pids, layers, upper_dir, .. } in self.with_sidecars()
        {
            let mut report = check.run(spec, upper_dir)?;

            // The inspection skipped the watches of `exec` commands, whose processes can outlive
            // them.
            let mut survivors = std::mem::take(&mut report.lasting_pids);
            survivors.retain(|pid| exec_pids.contains(pid));
            if !survivors.is_empty() {
                report.blockers.extend(dangling_watches(spec.init, layers, &survivors)?);
            }

            if self.sidecars.is_empty() {
                return Ok(report.blockers);
            }
            all.add_labeled(&member.name, report);
        }
        Ok(all.blockers)
    }

    /// Fails if the frozen containers hold a lock that other nodes can see.
    pub(super) fn check_shared_locks(&self) -> Result<()> {
        for one in self.with_sidecars() {
            if !one.shared_mounts.is_empty() {
                let pids = one.spec.freezer.pids()?;
                ensure_no_blockers(&find_shared_locks(&one.spec, &pids, &one.shared_mounts)?)?;
            }
        }
        Ok(())
    }

    /// Fails if the frozen containers hold a lock file that would look stale after a restore.
    pub(super) fn check_lock_files(&self) -> Result<()> {
        self.check_each(|spec| Ok(find_lock_files(spec.init, &spec.freezer)?))
    }

    /// Fails if the task has overwritten a mapped file since its inspection.
    pub(super) fn check_mapped_files(&self) -> Result<()> {
        for one in self.with_sidecars() {
            let pids = one.spec.freezer.pids()?;
            let blocker = find_overwritten_mapping(&one.spec, &pids, &one.upper_dir)?;
            ensure_no_blockers(blocker.as_slice())?;
        }
        Ok(())
    }

    /// Fails if the containers were frozen in a transient state that must not be dumped.
    pub(super) fn check_frozen(&self) -> Result<()> {
        self.check_each(|spec| Ok(inspect_frozen(spec.init, &spec.freezer)?.into_iter().collect()))
    }

    /// Waits until the frozen containers' AIO requests have completed, and fails if they don't.
    pub(super) fn wait_for_aio(&self) -> Result<()> {
        self.check_each(|spec| {
            let blocker =
                wait_for_aio(&spec.freezer).context("failed to check for AIO requests")?;
            Ok(blocker.into_iter().collect())
        })
    }

    fn check_each(&self, find_blockers: impl Fn(&DumpSpec) -> Result<Vec<Blocker>>) -> Result<()> {
        for one in self.with_sidecars() {
            find_blockers(&one.spec)
                .and_then(|blockers| ensure_no_blockers(&blockers))
                .map_err(|error| one.member.error_context(error))?;
        }
        Ok(())
    }

    /// Returns all source-side blockers that prevent migrating the task.
    pub(crate) fn blockers(
        &self,
        machine: &Machine,
        params: MigrationParams,
    ) -> Result<Vec<Blocker>> {
        let needed = criu_image_bytes(&self.report, self.skipped_bytes, params.dirty_tracking);
        let available = dump_free_bytes(machine)?;
        let no_space =
            (needed > available).then_some(Blocker::SourceRunDirFull { needed, available });
        Ok(self.report.blockers.iter().cloned().chain(no_space).collect())
    }
}

fn dangling_watches(init: i32, layers: &[PathBuf], pids: &[i32]) -> Result<Vec<Blocker>> {
    let view = MountView::of(init).context("failed to find the container's mounts")?;
    let paths = watches::dangling_symlinks(&view.root(), layers, pids)
        .context("failed to inspect the inotify watches")?;
    Ok(paths.into_iter().map(|path| Blocker::DanglingWatch { path }).collect())
}

/// Returns whether a blocker applies to an engine.
pub(crate) fn blocks_engine(blocker: &Blocker, engine: MigrationEngine) -> bool {
    engine == MigrationEngine::Criu || !blocker.only_blocks_criu()
}

/// Returns an error that describes the blockers, if there are any. It names no operation, because
/// migrations and checkpoints share it, and whatever shows the error says which has failed.
pub(super) fn ensure_no_blockers(blockers: &[Blocker]) -> Result<()> {
    ensure!(blockers.is_empty(), "{}", summarize(blockers));
    Ok(())
}

/// Estimates the size of a task's CRIU images: the memory that the node agent doesn't transfer
/// itself, plus a per-process overhead.
fn criu_image_bytes(
    report: &PreflightReport,
    skipped_bytes: u64,
    dirty_tracking: DirtyTracking,
) -> u64 {
    let memory = match dirty_tracking {
        DirtyTracking::WriteProtect | DirtyTracking::SoftDirty => skipped_bytes,
        DirtyTracking::None => report.resident_bytes + report.huge_bytes + report.deleted_bytes,
    };
    memory + report.ghost_bytes + PER_PROCESS_IMAGE_BYTES * report.counts.processes
}

#[cfg(test)]
mod tests {
    use dray_migration::preflight::{Name, UnsupportedObject};

    use super::*;

    #[test]
    fn blocker_errors_suit_a_checkpoint() {
        let process = Name { pid: 7, command: "sh".into() };
        for blocker in [
            Blocker::Entered { process: process.clone() },
            Blocker::Mapped { process, object: UnsupportedObject::SecretMemory },
            Blocker::Cgroup { file: "app/cgroup.freeze".into() },
        ] {
            let error = ensure_no_blockers(&[blocker]).unwrap_err().to_string();
            assert!(!error.contains("migrat"), "{error}");
        }
    }

    #[test]
    fn image_size_excludes_precopied_memory() {
        let report = PreflightReport {
            blockers: Vec::new(),
            counts: dray_migration::preflight::ObjectCounts { processes: 2, ..Default::default() },
            resident_bytes: 1 << 30,
            shared_bytes: 5,
            huge_bytes: 70,
            ghost_bytes: 300,
            ..PreflightReport::default()
        };

        assert_eq!(
            criu_image_bytes(&report, 4, DirtyTracking::WriteProtect),
            304 + 2 * PER_PROCESS_IMAGE_BYTES
        );
        assert_eq!(
            criu_image_bytes(&report, 4, DirtyTracking::None),
            (1 << 30) + 370 + 2 * PER_PROCESS_IMAGE_BYTES
        );
    }
}
