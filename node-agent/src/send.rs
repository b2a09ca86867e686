//! The source side of a migration: copies a container while it runs, freezes it, and sends the
//! remaining state. Taking a checkpoint uses the same code, but writes to this node's disk.
//!
//! ```text
//! migration -> precopy (memory and files) -> freeze -> stop_and_copy
//!           -> frozen until commit or abort
//!                |-> kill; or retain for post-copy
//!                '-> thaw
//! ```

mod accounting;
mod batcher;
mod engine;
mod engine_setup;
mod execs;
mod flows;
mod freeze;
mod freeze_retries;
mod frozen;
mod handover;
mod history;
mod identity;
mod lowered_limit;
mod memory;
mod migration;
mod outgoing;
mod pages;
mod parallel;
mod periodic;
mod phases;
mod pre_restore;
mod precopy;
mod preflight;
mod progress;
mod stop_and_copy;
mod stream;
mod task;
mod thaw;
mod throttle;
mod to_checkpoint;
mod transient;
mod trees;
mod volumes;

use std::sync::Arc;

pub(crate) use engine::{EngineChoice, USE_AUTO, is_plain_precopy};
use frozen::FrozenContainer;
pub(crate) use frozen::{kill, retain_frozen};
use history::MigrationHistory;
pub(crate) use history::PastCosts;
pub(crate) use migration::send;
pub(crate) use pages::serve_pages;
pub(crate) use periodic::run_preflights;
pub(crate) use task::{DumpCandidate, blocks_engine};
pub(crate) use thaw::{resume, thaw};
pub(crate) use throttle::{is_throttled, lift_throttle};
pub(crate) use to_checkpoint::take_checkpoint;
use tokio::sync::Semaphore;
pub(crate) use transient::EXEC_GRACE;

use crate::handle::NodeHandle;
use crate::instance::InstanceMap;
use crate::machine::Machine;
use crate::storage::checkpoint::Checkpoints;
use crate::transfer::{Pacer, Transfers};

/// Shared state of this node as a migration source. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct MigrationSource {
    pub(crate) machine: Machine,
    pub(crate) node: NodeHandle,
    checkpoints: Checkpoints,
    transfers: Transfers,
    /// Containers that are frozen for a migration or a checkpoint.
    frozen: InstanceMap<FrozenContainer>,
    /// One for each freeze that the node has CPUs for.
    freeze_permits: Arc<Semaphore>,
    pub(crate) history: MigrationHistory,
    /// Tasks whose dry run or migration has failed since their last periodic preflight check.
    pub(crate) rechecks: InstanceMap<()>,
    /// Tasks whose next migration prefers CRIU, since some failures in the freeze can't fall back.
    aborted_pre_restores: InstanceMap<()>,
    pub(crate) exec_deadlines: execs::ExecDeadlines,
    /// Limits the combined bandwidth of all migrations from this node.
    pacer: Pacer,
}

impl MigrationSource {
    pub(crate) fn new(
        machine: &Machine,
        node: &NodeHandle,
        checkpoints: &Checkpoints,
        transfers: &Transfers,
    ) -> MigrationSource {
        MigrationSource {
            pacer: Pacer::for_node(machine.config.migration.bandwidth.map(|bandwidth| bandwidth.0)),
            machine: machine.clone(),
            node: node.clone(),
            checkpoints: checkpoints.clone(),
            transfers: transfers.clone(),
            freeze_permits: Arc::new(Semaphore::new(
                machine.about.capabilities.concurrent_freezes() as usize,
            )),
            frozen: InstanceMap::default(),
            history: MigrationHistory::default(),
            rechecks: InstanceMap::default(),
            aborted_pre_restores: InstanceMap::default(),
            exec_deadlines: Default::default(),
        }
    }
}
