//! A node's simulated kernel. Containers increment a counter while they run, and their shims freeze
//! them when the lease expires.

use std::collections::BTreeMap;

use dray_model::ids::{InstanceId, MigrationId};

/// All containers on one node.
#[derive(Debug, Default)]
pub struct Kernel {
    pub containers: BTreeMap<InstanceId, Container>,
}

/// Number of memory pages in a simulated container.
pub const PAGES: usize = 16;

/// A container's memory. Each page holds the counter value at which it was last written.
pub type Memory = [u64; PAGES];

/// A simulated container and its shim.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Container {
    /// Identifies one execution of a task. A migration preserves the ID; a restart or checkpoint
    /// restore gets a new one.
    pub execution_id: u64,
    /// The execution's progress, in milliseconds of run time.
    pub counter: u64,
    pub memory: Memory,
    /// Bitmask of pages that post-copy hasn't fetched yet. A write to such a page blocks until it
    /// arrives.
    pub missing: u16,
    /// Whether a missing page has arrived since the checker last verified the memory.
    pub fetched: bool,
    /// CPU quota, in permille of wall time.
    pub quota_permille: u64,
    /// The CPU quota before throttling. Stored on disk, so it survives an agent restart.
    pub saved_quota: Option<u64>,
    pub state: ContainerState,
    /// The migration that most recently froze the container.
    pub frozen_for: Option<MigrationId>,
    /// Lease expiry on the node's local clock, when the shim freezes the container. `None` means no
    /// lease is needed.
    pub lease_ms: Option<u64>,
}

/// The state of a simulated container's processes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ContainerState {
    /// No processes exist yet; the shim is waiting to restore them.
    Waiting,
    /// Running, unless the lease has expired.
    Running,
    /// Frozen on the source node for a migration.
    Frozen,
    /// Restored on the target node, but not yet allowed to run.
    Held,
    Exited,
}

impl Container {
    /// Creates a running container with zeroed counter and memory.
    pub fn new(execution_id: u64, lease_ms: Option<u64>) -> Container {
        Container {
            execution_id,
            counter: 0,
            memory: [0; PAGES],
            missing: 0,
            fetched: false,
            quota_permille: 1000,
            saved_quota: None,
            state: ContainerState::Running,
            frozen_for: None,
            lease_ms,
        }
    }

    /// Advances the counter to `count`, writing memory on the way. Most executions have a few hot
    /// pages and touch the rest occasionally; one in six dirties all pages faster than they can be
    /// sent.
    fn run_to(&mut self, count: u64) {
        let (hot, every) = if self.execution_id % 6 == 5 {
            (PAGES as u64, 1)
        } else {
            (1 + self.execution_id % 4, 8)
        };

        for now in self.counter + 1..=count {
            let page = if now % 64 == 0 { now / 64 % PAGES as u64 } else { now / every % hot };
            let page = usize::try_from(page).unwrap_or(0);
            if self.lacks(page) {
                return;
            }
            self.memory[page] = now;
            self.counter = now;
        }
    }

    /// Whether two executions write the same pages at the same counter values.
    pub fn same_write_pattern(life: u64, other: u64) -> bool {
        life % 12 == other % 12
    }

    /// Lowers the CPU quota. Only the first call saves the old quota, because later calls would see
    /// a throttled one.
    pub fn throttle(&mut self, permille: u64) {
        self.saved_quota.get_or_insert(self.quota_permille);
        self.quota_permille = permille;
    }

    /// Restores the saved CPU quota. Nothing else undoes throttling.
    pub fn unthrottle(&mut self) {
        self.quota_permille = self.saved_quota.take().unwrap_or(self.quota_permille);
    }

    /// Whether post-copy has yet to fetch the page.
    pub fn lacks(&self, page: usize) -> bool {
        self.missing & 1 << page != 0
    }

    /// Whether every present page matches what a replay of the execution would have written.
    pub fn memory_is_intact(&self) -> bool {
        let mut again = Container::new(self.execution_id, None);
        again.run_to(self.counter);
        (0..PAGES).all(|page| self.lacks(page) || again.memory[page] == self.memory[page])
    }

    /// Whether the container is running and its lease hasn't expired at `local_ms`.
    pub fn runs(&self, local_ms: u64) -> bool {
        self.state == ContainerState::Running && self.lease_ms.is_none_or(|end| local_ms < end)
    }

    /// Runs the container from `from_ms` to `to_ms`. Returns its previous counter value, or `None`
    /// if it didn't run.
    pub fn advance(&mut self, from_ms: u64, to_ms: u64) -> Option<u64> {
        let end = self.lease_ms.map_or(to_ms, |end| end.min(to_ms));
        let ran = end.saturating_sub(from_ms);
        let before = self.counter;
        if self.state != ContainerState::Running || ran == 0 {
            return None;
        }

        self.run_to(before + ran * self.quota_permille / 1000);
        Some(before)
    }
}

/// The simulated contents of a volume: the number of times a container has started with it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct VolumeContents(pub u64);

/// A simulated checkpoint file: a container's saved counter and memory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SavedCheckpoint {
    /// Digest of the file's contents.
    pub digest: String,
    execution_id: u64,
    counter: u64,
    memory: Memory,
}

impl SavedCheckpoint {
    pub(crate) fn of(container: &Container, digest: String) -> SavedCheckpoint {
        let Container { execution_id, counter, memory, .. } = *container;
        SavedCheckpoint { digest, execution_id, counter, memory }
    }

    /// Restores a container from this checkpoint, under a fresh execution ID that has the
    /// original's memory write pattern.
    pub(crate) fn restore(
        &self,
        mut fresh: impl FnMut() -> u64,
        lease_ms: Option<u64>,
    ) -> Container {
        let mut life = fresh();
        while !Container::same_write_pattern(life, self.execution_id) {
            life = fresh();
        }
        Container { counter: self.counter, memory: self.memory, ..Container::new(life, lease_ms) }
    }
}
