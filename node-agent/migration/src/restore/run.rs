//! Handles CRIU's notifications during a restore.
//!
//! CRIU pauses at each of its *hooks* until the notification is answered. Those with work here are,
//! in order: `pre-restore`, `setup-namespaces`, `post-setup-namespaces`, `post-restore` (all
//! processes exist), `pre-resume` (CRIU is about to detach from them) and `post-resume`. The
//! container is *held*, which means kept from running, until it is thawed at `post-resume`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};
use std::{fs, io};

use dray_criu::join::NamespaceJoiner;
use dray_criu::session::{CriuEvent, CriuNotification, CriuSessionError, HookRefusal, HookResult};
use dray_criu::{SharedNamespaces, refusal};
use dray_fixups::cgroups::CgroupTree;
use dray_fixups::locks::{self, HeldLock};
use dray_fixups::signals::{self, InterruptibleCall};
use dray_fixups::terminals::Terminal;
use dray_fixups::tracer::RestoreTracer;
use dray_inspect::spec::{RestoreSpec, TcpRestoreMode};
use dray_inspect::validation::AddedRestriction;
use dray_inspect::verify::{RestoreVerifier, SnapshotLoader, VerifyError};
use dray_linux::error::OsContext;
use dray_process::freezer::{FREEZE_TIMEOUT, Freezer};
use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{Id, WaitPidFlag, waitid};
use nix::unistd::Pid;

use super::wipe::wipe_as_in_fork;
use super::{RestoreError, RestorePhases, RestoredContainer};

/// What a restore learns from the dump's manifest and from validating the CRIU images, before CRIU
/// reads them.
pub(super) struct RestoreInputs {
    /// The file locks that the container's processes held when they were dumped.
    pub(super) locks: Vec<HeldLock>,
    pub(super) cgroups: CgroupTree,
    pub(super) seals: super::memfds::PendingSeals,
    pub(super) terminals: Vec<Terminal>,
    /// The wait(2) status of each zombie, by PID in the container.
    pub(super) zombies: BTreeMap<i32, i32>,
    pub(super) added_restrictions: BTreeSet<AddedRestriction>,
    pub(super) interruptible_calls: BTreeSet<InterruptibleCall>,
}

/// The state of a CRIU restore in progress.
pub(super) struct RestoreRun<'a> {
    spec: &'a RestoreSpec,
    inputs: RestoreInputs,
    snapshot_loader: Option<SnapshotLoader>,
    verifier: Option<RestoreVerifier>,
    /// The verification error, if verification failed.
    verify_error: Option<VerifyError>,
    /// Whether the container has been thawed, after which it no longer depends on CRIU.
    is_thawed: bool,
    criu_pid: i32,
    /// Init PID of the task's main container, and the namespaces shared with it.
    namespaces_to_join: Option<(i32, SharedNamespaces)>,
    joiner: Option<NamespaceJoiner>,
    tracer: Option<RestoreTracer>,
    notify_caller: &'a mut dyn FnMut(CriuNotification) -> HookResult,
    init: Option<i32>,
    phase_started: Instant,
    phases: RestorePhases,
}

impl<'a> RestoreRun<'a> {
    /// Starts tracking a CRIU restore. `main_init` is the init PID of the container whose
    /// namespaces the restored container shares.
    pub(super) fn new(
        spec: &'a RestoreSpec,
        inputs: RestoreInputs,
        criu_pid: i32,
        main_init: Option<i32>,
        notify_caller: &'a mut dyn FnMut(CriuNotification) -> HookResult,
    ) -> Self {
        Self {
            spec,
            inputs,
            snapshot_loader: Some(SnapshotLoader::start(&spec.images)),
            verifier: None,
            verify_error: None,
            is_thawed: false,
            criu_pid,
            namespaces_to_join: main_init.zip(spec.shares),
            joiner: None,
            tracer: None,
            notify_caller,
            init: None,
            phase_started: Instant::now(),
            phases: RestorePhases::default(),
        }
    }

    /// Finishes the restore with CRIU's final result. If CRIU failed before the container was
    /// thawed, kills the container.
    pub(super) fn finish(
        mut self,
        result: Result<(), CriuSessionError>,
    ) -> Result<RestoredContainer, RestoreError> {
        self.phases.resume = self.end_phase();
        // Once the container has been thawed, it no longer depends on CRIU, even if CRIU fails.
        if let Err(cause) = result
            && !self.is_thawed
        {
            self.kill_all();
            // If CRIU itself was killed, the restored init has become our child, and would wait
            // forever.
            kill_orphan(&cause, self.init);
            return Err(self.into_error(cause));
        }

        Ok(RestoredContainer {
            // If CRIU hasn't reported a PID, the shim rejects this invalid one.
            init: self.init.unwrap_or(-1),
            phases: self.phases,
            added_restrictions: self.inputs.added_restrictions,
        })
    }

    /// CRIU only knows that it was aborted or killed, so this prefers the error that caused that.
    fn into_error(self, cause: CriuSessionError) -> RestoreError {
        match (self.verify_error, self.joiner.and_then(NamespaceJoiner::failure), cause) {
            (Some(error), ..) => RestoreError::Verify(error),
            (None, Some(failure), CriuSessionError::Exited { .. }) => RestoreError::Join(failure),
            (None, _, cause) => RestoreError::Criu { images: self.spec.images.clone(), cause },
        }
    }

    /// Does Dray's part of one CRIU hook, and notifies the caller. The time spent is added to
    /// the phase that it belongs to. An error aborts the restore.
    pub(super) fn handle_notification(&mut self, notification: CriuNotification) -> HookResult {
        // `end_phase` returns the time since its previous call, which here is CRIU's own work.
        let criu_time = self.end_phase();
        self.phases.restore += criu_time;
        self.init = notification.pid.or(self.init);
        // These two steps each start at one hook and end at a later one, so they see every event.
        self.join_shared_namespaces(&notification.event)
            .map_err(|cause| refusal(&RestoreError::Join(cause)))?;
        self.fix_terminals_and_zombies(&notification.event)?;

        match notification.event {
            CriuEvent::SetupNamespaces => {
                self.enter_cgroups()?;
                let result = (self.notify_caller)(notification);
                self.phases.network = self.end_phase();
                result
            }
            CriuEvent::PostRestore => self.post_restore(notification),
            // Freeze the container before CRIU detaches, so that it doesn't run yet. CRIU ignores
            // an error at this hook, so on failure, kill both the container and CRIU.
            CriuEvent::PreResume => (self.notify_caller)(notification)
                .and_then(|()| self.make_calls_interruptible())
                .and_then(|()| self.freeze())
                .inspect_err(|_| self.kill_with_criu()),
            // The container may run only once it has been verified and the caller agrees.
            CriuEvent::PostResume => {
                let result = self
                    .verify()
                    .and_then(|()| self.wipe_after_checkpoint())
                    .and_then(|()| (self.notify_caller)(notification));
                let held_time = self.end_phase();
                self.phases.held += held_time;
                result.and_then(|()| self.thaw())
            }
            _ => (self.notify_caller)(notification),
        }
    }

    /// Handles the `post-restore` hook, at which all processes exist but none has run. Restores
    /// what CRIU doesn't: nested cgroups, seals, state from the source's snapshot, and file locks.
    fn post_restore(&mut self, notification: CriuNotification) -> HookResult {
        self.inputs.cgroups.populate(&self.freezer()?).map_err(|error| refusal(&error))?;
        let seals = std::mem::take(&mut self.inputs.seals);
        seals.add().context("seal a memfd").map_err(|error| refusal(&error))?;
        self.reapply_snapshot()?;

        // Locks come after the snapshot, which may replace descriptors. Closing a descriptor
        // releases its file's locks.
        self.reacquire_locks()?;
        let post_restore_time = self.end_phase();
        self.phases.restore += post_restore_time;

        let result = (self.notify_caller)(notification);
        if let Some(verifier) = &mut self.verifier {
            verifier.start_early_inspection(self.spec.verify);
        }

        self.phases.held = self.end_phase();
        result
    }

    fn freezer(&self) -> Result<Freezer, HookRefusal> {
        let found = self
            .spec
            .cgroups
            .iter()
            .filter_map(|dir| Freezer::at(dir).ok())
            .min_by_key(Freezer::is_unified);
        found.ok_or_else(|| HookRefusal::because("the container's cgroups have no freezer"))
    }

    fn init(&self) -> Result<i32, HookRefusal> {
        self.init
            .ok_or_else(|| HookRefusal::because("CRIU did not report the PID of the restored init"))
    }

    /// Reapplies those parts of the source's snapshot that only the restored processes can set, and
    /// keeps the snapshot for the verification.
    fn reapply_snapshot(&mut self) -> HookResult {
        let init = self.init()?;
        let freezer = self.freezer()?;
        let verifier =
            self.snapshot_loader.take().map(|loader| loader.finish(init, &freezer, self.spec));
        self.verifier = verifier.transpose().map_err(|error| refusal(&error))?;
        Ok(())
    }

    fn make_calls_interruptible(&self) -> HookResult {
        let calls = &self.inputs.interruptible_calls;
        signals::make_interruptible(self.criu_pid, &self.freezer()?, calls)
            .context("restore the interrupted system calls")
            .map_err(|error| refusal(&error))
    }

    fn freeze(&self) -> HookResult {
        self.freezer()?.freeze(FREEZE_TIMEOUT).map_err(|error| refusal(&error))
    }

    fn verify(&mut self) -> HookResult {
        let verifier = self
            .verifier
            .as_mut()
            .ok_or_else(|| HookRefusal::because("CRIU skipped the post-restore notification"))?;
        verifier
            .verify(self.spec, &self.inputs.added_restrictions)
            .map_err(|error| refusal(self.verify_error.insert(error)))
    }

    /// Must follow the verification, which may compare the memory that this wipes.
    fn wipe_after_checkpoint(&self) -> HookResult {
        match self.spec.connections {
            // A migration continues the only copy of the processes.
            TcpRestoreMode::Keep => Ok(()),
            TcpRestoreMode::Close => {
                wipe_as_in_fork(&self.freezer()?).map_err(|error| refusal(&error))
            }
        }
    }

    fn thaw(&mut self) -> HookResult {
        self.freezer()?.thaw().map_err(|error| refusal(&error))?;
        self.is_thawed = true;
        Ok(())
    }

    /// Kills the restored container, which CRIU no longer does itself when a hook aborts the
    /// restore after `post-restore`. If this fails, the container stays frozen.
    fn kill_all(&self) {
        let _frozen = self.freezer().map(|freezer| freezer.kill_all());
    }

    /// Kills the restored container and CRIU. At `pre-resume`, CRIU ignores a hook's error and
    /// would wait forever for the killed processes.
    fn kill_with_criu(&self) {
        self.kill_all();
        let _ended = kill(Pid::from_raw(self.criu_pid), Signal::SIGKILL);
    }

    /// Makes the restored init join the namespaces that it shares with the task's main container.
    fn join_shared_namespaces(&mut self, event: &CriuEvent) -> io::Result<()> {
        let Some((main, shares)) = self.namespaces_to_join else { return Ok(()) };
        if *event == CriuEvent::PreRestore {
            self.joiner = Some(NamespaceJoiner::start(self.criu_pid, main, shares)?);
        }
        if *event == CriuEvent::SetupNamespaces
            && let Some(joiner) = self.joiner.take()
        {
            joiner.finish()?;
        }
        Ok(())
    }

    /// Corrects the terminals and zombies while CRIU creates the processes.
    fn fix_terminals_and_zombies(&mut self, event: &CriuEvent) -> HookResult {
        let RestoreInputs { terminals, zombies, .. } = &self.inputs;

        if *event == CriuEvent::PostSetupNamespaces {
            self.tracer = RestoreTracer::start(self.init()?, terminals, zombies)
                .map_err(|error| refusal(&error))?;
        }
        if *event == CriuEvent::PostRestore
            && let Some(tracer) = self.tracer.take()
        {
            tracer.finish(terminals, &self.freezer()?).map_err(|error| refusal(&error))?;
        }

        Ok(())
    }

    /// Makes the processes reacquire the file locks that CRIU lost. At `post-restore`, none of them
    /// has run yet, and CRIU no longer closes any of their files.
    fn reacquire_locks(&self) -> HookResult {
        if self.inputs.locks.is_empty() {
            return Ok(());
        }
        locks::reacquire_lost(&self.inputs.locks, &self.freezer()?).map_err(|error| refusal(&error))
    }

    /// Places the restored init in the container's cgroups. It has no children yet, so those that
    /// CRIU creates later inherit the cgroups.
    fn enter_cgroups(&mut self) -> HookResult {
        let init = self.init()?;
        let freezer = self.freezer()?;
        let tree = &self.inputs.cgroups;
        tree.create(&freezer).map_err(|error| refusal(&error))?;

        for dir in self.spec.cgroups.iter() {
            let dir = if dir == freezer.dir() { dir.join(tree.init_cgroup()) } else { dir.clone() };
            fs::write(dir.join("cgroup.procs"), init.to_string())
                .path_context("move the restored init to cgroup", &dir)
                .map_err(|error| refusal(&error))?;
        }
        Ok(())
    }

    /// Returns the time since the previous call, or since the restore started.
    fn end_phase(&mut self) -> Duration {
        let now = Instant::now();
        now.duration_since(std::mem::replace(&mut self.phase_started, now))
    }
}

/// Kills the restored init process after CRIU was killed, because init is now our child and would
/// wait forever. Checks that it is our child first: if CRIU already reaped it, its PID may have
/// been reused.
fn kill_orphan(cause: &CriuSessionError, init: Option<i32>) {
    let (CriuSessionError::Exited { .. }, Some(init)) = (cause, init.map(Pid::from_raw)) else {
        return;
    };

    let flags = WaitPidFlag::WEXITED | WaitPidFlag::WNOHANG | WaitPidFlag::WNOWAIT;
    if waitid(Id::Pid(init), flags).is_ok() {
        // Init may already have died together with CRIU.
        let _gone = kill(init, Signal::SIGKILL);
    }
}
