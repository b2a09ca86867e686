//! The source node's side of a pre-restore: scans a task's containers in rounds, and sends what
//! their *copies*, which the target node is building, still lack. Each container has a `Follower`,
//! which tracks what the target has of it.

mod check;
mod describe;
mod follower;
mod private;
mod shared;
mod stop;

use std::collections::BTreeMap;
use std::time::Duration;

use dray_memory::dirty::PageBatch;
use tracing::instrument;

use self::describe::Describer;
use self::follower::{ContainerScan, Follower};
pub use self::stop::StoppedThreads;
use crate::ContainerNumber;
use crate::container::SourceSpec;
use crate::error::{Result, Unsupported, require};
use crate::state::TaskState;
use crate::timers::Clocks;
use crate::update::Update;
use crate::x86_64::Platform;

/// The ordered stream to the target.
pub trait Sink {
    /// # Errors
    /// Fails once the stream to the target has ended.
    fn update(&mut self, update: &Update) -> Result<()>;
    /// `owner` is what [`crate::Target::write`] takes.
    ///
    /// # Errors
    /// Fails once the stream to the target has ended.
    fn pages(&mut self, owner: u32, pages: PageBatch<'_>) -> Result<()>;
    /// Returns how many more bytes of memory may be read before the next call. Zero ends the round
    /// early.
    fn allowance(&mut self) -> u64;
}

/// Follows a task from round to round. Dropping it ends the dirty tracking, which takes time.
pub struct Source {
    containers: BTreeMap<ContainerNumber, Follower>,
    replaces_vdso: bool,
    has_begun: bool,
}

/// The exact scan of a frozen task.
pub struct FrozenScan(Vec<ContainerScan>);

impl Source {
    /// Checks that pre-restore supports a running task, and prepares to follow its containers.
    ///
    /// # Errors
    /// Fails for most tasks that the freeze would find [`Unsupported`], and if a container's
    /// processes can't be read. This has no effect on the task.
    pub fn new(specs: BTreeMap<ContainerNumber, SourceSpec>) -> Result<Self> {
        let followers = specs.into_iter().map(|(number, spec)| Ok((number, Follower::new(spec)?)));
        Ok(Self {
            containers: followers.collect::<Result<_>>()?,
            replaces_vdso: true,
            has_begun: false,
        })
    }

    /// Saves work if the target has the same [`crate::vdso_image`]. Call this before the first
    /// round.
    pub fn set_target_vdso(&mut self, image: &[u8]) {
        self.replaces_vdso = !crate::vdso_image().is_ok_and(|own| own == image);
    }

    /// Returns whether a round has been sent.
    pub fn has_begun(&self) -> bool {
        self.has_begun
    }

    /// Scans the running task. Returns at most how many bytes of memory the next round sends.
    ///
    /// # Errors
    /// Fails if a container's process tree can't be read. A process whose memory can't be scanned
    /// is skipped, because it is most likely exiting.
    pub fn scan(&mut self) -> Result<u64> {
        self.containers.values_mut().map(Follower::scan).sum()
    }

    /// Brings the copy up to the last scan, or as far as the sink allows.
    ///
    /// # Errors
    /// Fails if `sink` fails, or the task's clocks or memory can't be read. A part of the round may
    /// have been sent by then.
    pub fn send(&mut self, sink: &mut dyn Sink) -> Result<()> {
        self.send_each(sink, Follower::send)
    }

    /// Freezes the task.
    ///
    /// # Errors
    /// Fails if a container's threads can't be stopped or frozen. Each container may then be frozen
    /// or running.
    #[instrument(name = "stop_threads", level = "debug", skip_all)]
    pub fn freeze(&self) -> Result<Vec<StoppedThreads>> {
        self.containers
            .values()
            .map(|one| StoppedThreads::freeze(&one.spec.container.freezer, self.replaces_vdso))
            .collect()
    }

    /// Scans the frozen task. If it is thawed again, the rounds can go on.
    ///
    /// # Errors
    /// Returns `Unsupported` if a process or a mapping can't be pre-restored. Unlike
    /// [`Self::scan`], this also fails if any one process can't be scanned.
    pub fn scan_frozen(&mut self) -> Result<FrozenScan> {
        self.containers
            .values_mut()
            .map(Follower::scan_frozen)
            .collect::<Result<_>>()
            .map(FrozenScan)
    }

    /// Reads the state of the frozen task, whose network must be cut off.
    ///
    /// # Errors
    /// Returns `Unsupported` if the task has state that pre-restore can't recreate, or a process
    /// was killed meanwhile, and `Os` if the state can't be read.
    #[instrument(level = "debug", skip_all)]
    pub fn describe(
        &self,
        FrozenScan(scans): &FrozenScan,
        threads: &[StoppedThreads],
    ) -> Result<TaskState> {
        require(!scans.is_empty(), Unsupported::Unsettled)?;
        let describer = Describer::new(self.replaces_vdso);

        let mut states = BTreeMap::new();
        for ((&number, follower), (scan, threads)) in
            self.containers.iter().zip(scans.iter().zip(threads))
        {
            states.insert(number, describer.read(follower, scan, threads)?);
        }
        Ok(TaskState(states))
    }

    /// Brings the copy up to [`Self::scan_frozen`], completely.
    ///
    /// # Errors
    /// Fails if `sink` fails, or if any of the task's memory can't be read.
    pub fn send_frozen(&mut self, sink: &mut dyn Sink) -> Result<()> {
        self.send_each(sink, Follower::send_frozen)
    }

    /// Returns the size of the task's memory at the last scan.
    pub fn memory_bytes(&self) -> u64 {
        self.containers.values().map(Follower::memory_bytes).sum()
    }

    /// Returns how long it takes to find the changes in shared memory, which the freeze must do
    /// too.
    pub fn compare_time(&self) -> Duration {
        self.containers.values().map(|one| one.shared.compare_time).sum()
    }

    /// Sends one round by calling `send` for each container. `Update::Select` first tells the
    /// target which container the following updates are for. The first round starts with
    /// `Update::Begin`, which describes this node's platform and each container's clocks.
    fn send_each(
        &mut self,
        sink: &mut dyn Sink,
        send: fn(&mut Follower, &mut dyn Sink) -> Result<()>,
    ) -> Result<()> {
        if !self.has_begun {
            let mut clocks = BTreeMap::new();
            for (&number, follower) in &self.containers {
                clocks.insert(number, Clocks::of(follower.spec.container.init)?);
            }

            sink.update(&Update::Begin {
                platform: Platform::of_this_node(),
                replaces_vdso: self.replaces_vdso,
                clocks,
            })?;

            self.has_begun = true;
        }

        for (&number, follower) in &mut self.containers {
            sink.update(&Update::Select(number))?;
            send(follower, sink)?;
        }
        Ok(())
    }
}
