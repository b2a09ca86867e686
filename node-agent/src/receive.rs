//! The target side of a migration: receives a container while it still runs on the source, restores it, keeps
//! it frozen until the migration commits, and resumes it. Restoring from a checkpoint uses the same code.
//!
//! ```text
//! migration ------> stream -> inbox -> store, unpack -> restore -> frozen until commit -> release
//! from_checkpoint --^                                      '-> fetch: post-copy pages from the source
//! ```

mod arrive;
mod budget;
mod contents;
mod fetch;
mod inbox;
mod lane;
mod needs;
mod release;
mod restore;
mod revive;
mod store;
mod stream;
mod unpack;

pub(crate) use arrive::receive;
pub(crate) use fetch::fetch;
pub(crate) use lane::receive as receive_lane;
pub(crate) use needs::{Lack, unmet};
pub(crate) use release::release;
pub(crate) use revive::revive;

use crate::checkpoint::Checkpoints;
use crate::handle::NodeHandle;
use crate::life::Life;
use crate::machine::Machine;
use crate::transfer::Transfers;
use budget::Budget;
use store::Stores;

/// Shared state of this node as a migration target. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Target {
    machine: Machine,
    node: NodeHandle,
    life: Life,
    checkpoints: Checkpoints,
    transfers: Transfers,
    /// Divides this node's free memory among incoming tasks.
    budget: Budget,
    /// The page stores that are currently receiving memory.
    stores: Stores,
}

impl Target {
    pub(crate) fn new(life: &Life, checkpoints: &Checkpoints, transfers: &Transfers) -> Target {
        Target {
            machine: life.machine.clone(),
            node: life.node.clone(),
            life: life.clone(),
            checkpoints: checkpoints.clone(),
            transfers: transfers.clone(),
            budget: Budget::default(),
            stores: Stores::default(),
        }
    }
}
