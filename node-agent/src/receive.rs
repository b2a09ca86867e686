//! The target side of a migration: receives a container while it still runs on the source, restores
//! it, keeps it frozen until the migration commits, and resumes it. Restoring from a checkpoint
//! uses the same code.
//!
//! ```text
//! migration ------> stream -> inbox -> store, unpack -> restore -> frozen until commit -> release
//! from_checkpoint --^                                      '-> fetch: post-copy pages
//!                                                                     from the source
//! ```

mod budget;
mod contents;
mod fetch;
mod filesystems;
mod from_checkpoint;
mod inbox;
mod layers;
mod memory_stream;
mod migration;
mod page_streams;
mod pre_restore;
mod release;
mod requirements;
mod restore;
mod store;
mod stream;
mod trial;
mod unpack;
mod volumes;
mod warm_up;

use budget::MemoryBudget;
pub(crate) use fetch::spawn_postcopy_fetch;
pub(crate) use filesystems::{mounts_to_take_over, why_devices_change};
pub(crate) use from_checkpoint::restore_checkpoint;
pub(crate) use memory_stream::receive as receive_memory_stream;
pub(crate) use migration::receive;
use page_streams::PageStreams;
pub(crate) use release::release;
pub(crate) use requirements::{UnmetRequirement, check_requirements, stored_volume_bytes};
use store::ActiveStores;
pub(crate) use trial::try_checkpoint;

use crate::handle::NodeHandle;
use crate::lifecycle::Lifecycle;
use crate::machine::Machine;
use crate::storage::checkpoint::Checkpoints;
use crate::transfer::Transfers;

/// Shared state of this node as a migration target. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct MigrationTarget {
    machine: Machine,
    node: NodeHandle,
    lifecycle: Lifecycle,
    checkpoints: Checkpoints,
    transfers: Transfers,
    /// Divides this node's free memory among incoming tasks.
    budget: MemoryBudget,
    /// The page stores (buffers for received memory pages) of the incoming migrations that are in
    /// progress.
    stores: ActiveStores,
    pub(crate) page_streams: PageStreams,
}

impl MigrationTarget {
    pub(crate) fn new(
        lifecycle: &Lifecycle,
        checkpoints: &Checkpoints,
        transfers: &Transfers,
    ) -> MigrationTarget {
        MigrationTarget {
            machine: lifecycle.machine.clone(),
            node: lifecycle.node.clone(),
            lifecycle: lifecycle.clone(),
            checkpoints: checkpoints.clone(),
            transfers: transfers.clone(),
            budget: MemoryBudget::default(),
            stores: ActiveStores::default(),
            page_streams: PageStreams::default(),
        }
    }
}
