//! The second half of a move, on the target: receives a container while it still runs on the source, restores it,
//! keeps it still until the log has decided, and lets it run. A container is made from a checkpoint in the same way.
//!
//! ```text
//! arrive (from the source) -> stream -> inbox -> store, unpack -> restore -> still, until the log decides -> release
//! revive (from a checkpoint) --^                                     '-> fetch: memory that is still on the source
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

/// This node as the target of moves. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Target {
    machine: Machine,
    node: NodeHandle,
    life: Life,
    checkpoints: Checkpoints,
    transfers: Transfers,
    /// Shares this node's memory out between the tasks that arrive.
    budget: Budget,
    /// The stores into which memory is arriving now.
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
