//! This agent's side of the leading scheduler: the session with it, and the leases of containers while there is no
//! leader.

mod outage;
mod session;

pub(crate) use outage::extend_leases;
pub(crate) use session::keep;

use crate::contact::Contact;
use crate::handle::NodeHandle;
use crate::machine::Machine;
use crate::transfer::Watched;
use agent_core::Reports;
use dray_model::VolumeDir;
use dray_model::assignment::{ImageReport, ReplicationOutcome};
use dray_model::ids::{CheckpointName, MigrationId};
use dray_model::usage::UsageHistories;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tokio::sync::watch;

/// Everything that the leader is told. A session reports each change.
#[derive(Debug, Clone)]
pub(crate) struct News {
    /// The state of tasks, migrations and checkpoints on this node.
    pub(crate) reports: watch::Receiver<Arc<Reports>>,
    /// The images on this node, by reference.
    pub(crate) images: watch::Receiver<BTreeMap<String, ImageReport>>,
    /// The checkpoints' files on this node, with their digests.
    pub(crate) checkpoints: watch::Receiver<BTreeMap<CheckpointName, String>>,
    /// How far the moves from and to this node have come.
    pub(crate) transfers: watch::Receiver<BTreeMap<MigrationId, Watched>>,
    /// The volumes that this node has removed, as it was told.
    pub(crate) discarded_volumes: watch::Receiver<BTreeSet<VolumeDir>>,
    /// How the last update of each replica ended.
    pub(crate) copied_volumes: watch::Receiver<BTreeMap<VolumeDir, ReplicationOutcome>>,
    /// Whether the disk is nearly full, once that is known.
    pub(crate) disk_pressure: watch::Receiver<Option<bool>>,
    /// What the tasks have used. A session adds the histories of tasks that have migrated here.
    pub(crate) usage: watch::Sender<UsageHistories>,
}

/// The parts of the agent that a session works with.
#[derive(Debug, Clone)]
pub(crate) struct Agent {
    pub(crate) machine: Machine,
    pub(crate) node: NodeHandle,
    pub(crate) contact: Arc<Contact>,
}
