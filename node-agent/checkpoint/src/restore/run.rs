//! Handles CRIU's notifications during a restore.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};
use std::{fs, io};

use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{Id, WaitPidFlag, waitid};
use nix::unistd::Pid;

use super::{RestoreError, RestorePhases, Restored};
use checkpoint_criu::join::Joining;
use checkpoint_criu::session::{Answer, Event, Notification, Refused, SessionError};
use checkpoint_criu::{QuickMoves, Shares, refusal};
use checkpoint_fixups::locks::{self, HeldLock};
use checkpoint_fixups::terminals;
use checkpoint_inspect::guard::Tightened;
use checkpoint_inspect::spec::RestoreSpec;
use checkpoint_inspect::verify::{Expected, Reading, VerifyError};
use checkpoint_process::freezer::{FREEZE_TIMEOUT, Freezer};

/// State derived from the dump manifest and image validation before CRIU reads the images.
pub(super) struct Checkpoint {
    /// The file locks that the container's processes held when they were dumped.
    pub(super) locks: Vec<HeldLock>,
    pub(super) terminals: terminals::Restoring,
    pub(super) tightened: BTreeSet<Tightened>,
}

/// The state of a restore in progress.
pub(super) struct Run<'a> {
    spec: &'a RestoreSpec,
    checkpoint: Checkpoint,
    reading: Option<Reading>,
    expected: Option<Expected>,
    /// The verification error, if verification failed.
    finding: Option<VerifyError>,
    /// Whether the container has been thawed, after which it no longer depends on CRIU.
    is_released: bool,
    criu: i32,
    /// Init PID of the task's main container, and the namespaces shared with it.
    joins: Option<(i32, Shares)>,
    joining: Option<Joining>,
    /// Keeps cgroup attaches fast until init is in its cgroups. Dropped then, because later hooks may fork
    /// and need a single-threaded process.
    moves: Option<QuickMoves>,
    hook: &'a mut dyn FnMut(Notification) -> Answer,
    init: Option<i32>,
    since: Instant,
    phases: RestorePhases,
}

impl<'a> Run<'a> {
    /// `main` is the init PID of the container whose namespaces the restored container shares.
    pub(super) fn new(
        spec: &'a RestoreSpec,
        checkpoint: Checkpoint,
        (criu, main): (i32, Option<i32>),
        hook: &'a mut dyn FnMut(Notification) -> Answer,
    ) -> Self {
        Self {
            spec,
            checkpoint,
            reading: Some(Reading::begin(&spec.images)),
            expected: None,
            finding: None,
            is_released: false,
            criu,
            joins: main.zip(spec.shares),
            joining: None,
            moves: Some(QuickMoves::begin(&spec.cgroups)),
            hook,
            init: None,
            since: Instant::now(),
            phases: RestorePhases::default(),
        }
    }

    /// Finishes the restore with CRIU's final result. If CRIU failed before the container was thawed, kills
    /// the container.
    pub(super) fn end(mut self, result: Result<(), SessionError>) -> Result<Restored, RestoreError> {
        self.phases.resume = self.lap();
        let Some(cause) = result.err().filter(|_| !self.is_released) else {
            return Ok(Restored {
                init: self.init.unwrap_or(-1),
                phases: self.phases,
                tightened: self.checkpoint.tightened,
            });
        };
        self.kill_all();
        kill_orphan(&cause, self.init);
        Err(match (self.finding, self.joining.and_then(Joining::failure), cause) {
            (Some(finding), ..) => RestoreError::Verify(finding),
            (None, Some(failure), SessionError::Gone { .. }) => RestoreError::Join(failure),
            (None, _, cause) => RestoreError::Criu { images: self.spec.images.clone(), cause },
        })
    }

    pub(super) fn answer(&mut self, notification: Notification) -> Answer {
        let worked = self.lap();
        self.init = notification.pid.or(self.init);
        self.join(&notification.event).map_err(|cause| refusal(&RestoreError::Join(cause)))?;
        self.checkpoint
            .terminals
            .on(&notification.event, self.init, &self.spec.cgroups)
            .map_err(|error| refusal(&error))?;
        match notification.event {
            Event::SetupNamespaces => {
                self.phases.restore += worked;
                self.enter_cgroups()?;
                let answer = (self.hook)(notification);
                self.phases.network = self.lap();
                answer
            }
            Event::PostRestore => {
                self.give_locks_back()?;
                self.expect()?;
                self.phases.restore += worked;
                let gave_back = self.lap();
                self.phases.restore += gave_back;
                let answer = (self.hook)(notification);
                self.expected.iter_mut().for_each(|expected| expected.look_early(self.spec.verify));
                self.phases.held = self.lap();
                answer
            }
            Event::PreDump
            | Event::QueryExtFiles
            | Event::PostDump
            | Event::PreRestore
            | Event::PostSetupNamespaces
            | Event::OrphanPtsMaster
            | Event::Other(_) => {
                self.phases.restore += worked;
                (self.hook)(notification)
            }
            Event::PreResume => {
                self.phases.restore += worked;
                (self.hook)(notification).and_then(|()| self.freeze()).inspect_err(|_| self.kill_with_criu())
            }
            Event::PostResume => {
                self.phases.restore += worked;
                let answer = self.verify().and_then(|()| (self.hook)(notification));
                let held = self.lap();
                self.phases.held += held;
                answer.and_then(|()| self.release())
            }
        }
    }

    fn freezer(&self) -> Result<Freezer, Refused> {
        let found =
            self.spec.cgroups.iter().filter_map(|dir| Freezer::at(dir).ok()).min_by_key(Freezer::is_unified);
        found.ok_or_else(|| Refused::because("the container's cgroups have no freezer"))
    }

    fn init(&self) -> Result<i32, Refused> {
        self.init.ok_or_else(|| Refused::because("CRIU did not report the PID of the restored init"))
    }

    /// Loads the expected state against which the restored container is verified.
    fn expect(&mut self) -> Answer {
        let (init, freezer) = (self.init()?, self.freezer()?);
        let expected = self.reading.take().map(|reading| reading.end(init, &freezer, self.spec.verify));
        self.expected = expected.transpose().map_err(|error| refusal(&error))?;
        Ok(())
    }

    fn freeze(&self) -> Answer {
        self.freezer()?.freeze(FREEZE_TIMEOUT).map_err(|error| refusal(&error))
    }

    fn verify(&mut self) -> Answer {
        let expected =
            self.expected.as_mut().ok_or_else(|| Refused::because("CRIU skipped the post-restore notification"))?;
        expected
            .verify(self.spec, &self.checkpoint.tightened)
            .map_err(|error| refusal(self.finding.insert(error)))
    }

    fn release(&mut self) -> Answer {
        self.freezer()?.thaw().map_err(|error| refusal(&error))?;
        self.is_released = true;
        Ok(())
    }

    /// Kills the container, which CRIU no longer does on a refusal after `post-restore`. If this fails, the
    /// container stays frozen.
    fn kill_all(&self) {
        let _frozen = self.freezer().map(|freezer| freezer.kill_all());
    }

    /// Kills the container and CRIU. At `pre-resume`, CRIU ignores a refusal and would wait forever for the
    /// killed processes.
    fn kill_with_criu(&self) {
        self.kill_all();
        let _ended = kill(Pid::from_raw(self.criu), Signal::SIGKILL);
    }

    /// Makes the restored init join the namespaces that it shares with the task's main container.
    fn join(&mut self, event: &Event) -> io::Result<()> {
        let Some((main, shares)) = self.joins else { return Ok(()) };
        if *event == Event::PreRestore {
            self.joining = Some(Joining::begin(self.criu, main, shares)?);
        }
        self.joining.take_if(|_| *event == Event::SetupNamespaces).map_or(Ok(()), Joining::end)
    }

    /// Makes the processes reacquire the file locks that CRIU lost. At `post-restore`, none of them has run
    /// yet, and CRIU no longer closes any of their files.
    fn give_locks_back(&self) -> Answer {
        if self.checkpoint.locks.is_empty() {
            return Ok(());
        }
        locks::give_back(&self.checkpoint.locks, &self.freezer()?).map_err(|error| refusal(&error))
    }

    /// Places init in the container's cgroups. It has no children yet, so they will inherit the cgroups.
    fn enter_cgroups(&mut self) -> Answer {
        let init = self.init()?;
        let entered = self.spec.cgroups.iter().try_for_each(|dir| {
            let door = dir.join("cgroup.procs");
            fs::write(&door, init.to_string())
                .map_err(|cause| refusal(&RestoreError::Open { path: door, cause }))
        });
        self.moves = None;
        entered
    }

    fn lap(&mut self) -> Duration {
        let now = Instant::now();
        now.duration_since(std::mem::replace(&mut self.since, now))
    }
}

/// Kills the init orphaned by a killed CRIU, which is now our child and would wait forever. Checks that it is
/// our child first: if CRIU already reaped it, its PID may have been reused.
fn kill_orphan(cause: &SessionError, init: Option<i32>) {
    let (SessionError::Gone { .. }, Some(init)) = (cause, init.map(Pid::from_raw)) else { return };
    let look = WaitPidFlag::WEXITED | WaitPidFlag::WNOHANG | WaitPidFlag::WNOWAIT;
    if waitid(Id::Pid(init), look).is_ok() {
        // Init may already have died together with CRIU.
        let _gone = kill(init, Signal::SIGKILL);
    }
}
