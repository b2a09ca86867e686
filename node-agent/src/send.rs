//! The source side of a migration: copies a container while it runs, freezes it, and sends the remaining
//! state. Taking a checkpoint uses the same code, but writes to this node's disk.
//!
//! ```text
//! migration -> precopy (memory and files) -> freeze -> stop_and_copy -> frozen until commit or abort
//!                                                                        |-> kill; or retain for post-copy
//!                                                                        '-> thaw
//! ```

mod books;
mod carry;
mod freeze;
mod frozen;
mod learnt;
mod memory;
mod pages;
mod precopy;
mod progress;
mod sending;
mod stream;
mod subject;
mod take;
mod thaw;
mod throttle;
mod trees;
mod version;
mod volumes;
mod widening;

pub(crate) use frozen::{kill, lend};
pub(crate) use learnt::Known;
pub(crate) use pages::lend as lend_pages;
pub(crate) use sending::send;
pub(crate) use subject::Subject;
pub(crate) use take::take;
pub(crate) use thaw::{resume, thaw};
pub(crate) use throttle::{is_throttled, lift_throttle};
pub(crate) use version::choose as choose_version;

use crate::checkpoint::Checkpoints;
use crate::handle::NodeHandle;
use crate::instance::Registry;
use crate::machine::Machine;
use crate::transfer::{Pacer, Transfers};
use dray_model::NodeName;
use dray_model::ids::TaskId;
use freeze::Frozen;
use learnt::Learnt;

/// Shared state of this node as a migration source. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Source {
    pub(crate) machine: Machine,
    node: NodeHandle,
    checkpoints: Checkpoints,
    transfers: Transfers,
    /// Containers that are frozen for a migration or a checkpoint.
    frozen: Registry<Frozen>,
    learnt: Learnt,
    /// Limits the combined bandwidth of all migrations from this node.
    pacer: Pacer,
}

impl Source {
    pub(crate) fn new(
        machine: &Machine,
        node: &NodeHandle,
        checkpoints: &Checkpoints,
        transfers: &Transfers,
    ) -> Source {
        Source {
            pacer: Pacer::of_node(machine.config.migration.bandwidth.map(|bandwidth| bandwidth.0)),
            machine: machine.clone(),
            node: node.clone(),
            checkpoints: checkpoints.clone(),
            transfers: transfers.clone(),
            frozen: Registry::default(),
            learnt: Learnt::default(),
        }
    }

    /// Returns the costs that earlier migrations measured for a task and for the link to a node.
    pub(crate) fn known(&self, task: &TaskId, node: &NodeName) -> Known {
        self.learnt.of(task, node)
    }
}
