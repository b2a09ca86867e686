//! The agent's connection to the leading scheduler: the session, and lease extension while the
//! cluster has no leader.

mod outage;
mod session;
pub(crate) mod shutdown;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use dray_agent_core::StatusReports;
use dray_model::VolumeDir;
use dray_model::assignment::{ImageReport, ReplicationOutcome};
use dray_model::ids::{CheckpointName, MigrationId};
use dray_model::node_probe::ProbeFailures;
use dray_model::usage::UsageHistories;
pub(crate) use outage::extend_leases;
pub(crate) use session::run_sessions;
use tokio::sync::watch;

use crate::contact::LeaderContact;
use crate::handle::NodeHandle;
use crate::machine::{HostFacts, Machine, Shares};
use crate::network::deregistration::Deregistration;
use crate::node::StateStore;
use crate::transfer::LiveProgress;

/// The node state that the agent watches and reports to the leading scheduler on every change.
#[derive(Debug, Clone)]
pub(crate) struct ReportSources {
    /// The state of tasks, migrations and checkpoints on this node.
    pub(crate) reports: watch::Receiver<Arc<StatusReports>>,
    /// The container images on this node, by reference.
    pub(crate) images: watch::Receiver<BTreeMap<String, ImageReport>>,
    /// The checkpoint files on this node, with their digests.
    pub(crate) checkpoints: watch::Receiver<BTreeMap<CheckpointName, String>>,
    /// Transfer progress of migrations from and to this node.
    pub(crate) transfers: watch::Receiver<BTreeMap<MigrationId, LiveProgress>>,
    /// The volumes that this node has deleted at the leader's request.
    pub(crate) discarded_volumes: watch::Receiver<BTreeSet<VolumeDir>>,
    /// The outcome of the latest replication to each volume replica.
    pub(crate) replicated_volumes: watch::Receiver<BTreeMap<VolumeDir, ReplicationOutcome>>,
    /// Whether the node is under disk pressure. `None` until first measured.
    pub(crate) disk_pressure: watch::Receiver<Option<bool>>,
    /// The node's failing probes. `None` until all have run.
    pub(crate) failures: watch::Receiver<Option<ProbeFailures>>,
    /// The shared paths. They are part of the node's registration, so a change ends the session.
    pub(crate) shares: watch::Receiver<Shares>,
    /// The host's facts are part of the registration too.
    pub(crate) host: watch::Receiver<HostFacts>,
    /// Resource usage history of the tasks. For a task that has migrated to this node, the earlier
    /// history received from the leader is added.
    pub(crate) usage: watch::Sender<UsageHistories>,
}

/// The parts of the agent that its session with the leading scheduler needs.
#[derive(Debug, Clone)]
pub(crate) struct SessionContext {
    pub(crate) machine: Machine,
    pub(crate) node: NodeHandle,
    pub(crate) contact: Arc<LeaderContact>,
    pub(crate) store: Arc<StateStore>,
    pub(crate) deregistration: Deregistration,
}
