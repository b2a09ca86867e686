//! The handle through which the rest of the agent talks to the node actor.
//!
//! The node actor (`node`) owns this node's assignment and observed state. With a [`NodeHandle`],
//! any module can read the assignment and send events to the actor. Only the actor changes the
//! assignment.

use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::{Context as _, Result};
use dray_agent_core::InstanceEvent;
use dray_model::assignment::{Assignment, MigrationAssignment, TaskAssignment};
use dray_model::event::AgentWarning;
use dray_model::ids::{InstanceId, MigrationId, NodeName};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot, watch};
use tokio_util::sync::CancellationToken;

use crate::machine::NodeAddressing;

/// Capacity of the message queue of the node actor (the agent's main event loop). Enough for an
/// event from each of a few hundred containers. Further senders wait.
const MAILBOX_CAPACITY: usize = 256;
/// Maximum number of warnings queued for the leader. Further warnings are only logged. The leader
/// keeps no more than this either.
const WARNINGS_MAX: usize = 100;

/// A message to the node actor, the event loop that owns this node's desired and observed state.
#[derive(Debug)]
pub(crate) enum NodeMessage {
    /// A session with the leader was established.
    Joined {
        /// The cluster's address range and this node's address in it.
        place: NodeAddressing,
    },
    /// The leader sent a new assignment (desired state) for this node.
    Assigned(Arc<Assignment>),
    /// The lease of this node's containers was renewed.
    LeaseRenewed,
    /// A lifecycle event of a task instance on this node.
    InstanceEvent(InstanceId, InstanceEvent),
    /// One container of a multi-container task instance started or exited.
    ContainersChanged(InstanceId),
    /// The previously unresponsive shim (container parent process) of a task instance has
    /// responded, or is confirmed dead.
    ShimResolved(InstanceId),
    /// A source node wants to start a migration's transfer. The reply is `None` if this node is not
    /// prepared for the migration.
    Receive(MigrationId, NodeName, oneshot::Sender<Option<IncomingMigration>>),
}

/// Permission to receive a migrating task, granted by the node actor (the agent's main event loop).
#[derive(Debug)]
pub(crate) struct IncomingMigration {
    /// The ID that the migrating task will have on this node: the task and its new fencing epoch.
    pub(crate) id: InstanceId,
    pub(crate) migration: MigrationAssignment,
    /// Cancelled when the task is no longer wanted on this node.
    pub(crate) cancel: CancellationToken,
}

/// Handle for reading the node's assignment (desired state) and sending messages to the node actor
/// (the agent's main event loop). Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct NodeHandle {
    assignment: watch::Receiver<Arc<Assignment>>,
    messages: mpsc::Sender<NodeMessage>,
    /// Warnings not yet sent to the leader.
    warnings: Arc<Mutex<Vec<AgentWarning>>>,
}

/// The node actor's ends of the channels behind [`NodeHandle`].
#[derive(Debug)]
pub(crate) struct NodeChannels {
    pub(crate) assignment: watch::Sender<Arc<Assignment>>,
    pub(crate) messages: mpsc::Receiver<NodeMessage>,
}

impl NodeHandle {
    /// Creates a handle, and the opposite channel ends for the node actor.
    pub(crate) fn new() -> (NodeHandle, NodeChannels) {
        let (assignment, assigned) = watch::channel(Arc::default());
        let (sender, messages) = mpsc::channel(MAILBOX_CAPACITY);
        let handle =
            NodeHandle { assignment: assigned, messages: sender, warnings: Arc::default() };
        (handle, NodeChannels { assignment, messages })
    }

    /// The latest assignment (this node's desired state) that the agent has accepted.
    pub(crate) fn assignment(&self) -> Arc<Assignment> {
        self.assignment.borrow().clone()
    }

    /// Returns the addresses of the schedulers. The `configured` ones count only until a leader has
    /// sent its list, because connecting to a machine that is gone delays a failover.
    pub(crate) fn schedulers(&self, configured: &[SocketAddr]) -> Vec<SocketAddr> {
        let assignment = self.assignment();
        let mut addresses = assignment.schedulers.clone();
        if assignment.generation == 0 || addresses.is_empty() {
            addresses.extend(configured);
        }
        addresses.into_iter().collect()
    }

    /// Subscribes to future changes of the node's assignment (desired state).
    pub(crate) fn watch_assignment(&self) -> watch::Receiver<Arc<Assignment>> {
        let mut assignment = self.assignment.clone();
        assignment.mark_unchanged();
        assignment
    }

    /// Looks up a task instance in the node's assignment (desired state). Fails if the task was
    /// unassigned, or reassigned with a new fencing epoch.
    pub(crate) fn task(&self, id: &InstanceId) -> Result<TaskAssignment> {
        let task = self.assignment.borrow().task(id).cloned();
        task.with_context(|| format!("task {id} is no longer assigned to this node"))
    }

    /// Logs a warning and queues it for the leader to record as an event of the task, or else of
    /// the node. `reason` is one CamelCase word.
    pub(crate) fn warn(&self, task: Option<&dray_model::TaskId>, reason: &str, message: String) {
        let name = task.map(ToString::to_string).unwrap_or_default();
        tracing::warn!(reason, task = name, "{message}");

        let mut warnings = self.warnings.lock();
        if warnings.len() < WARNINGS_MAX {
            warnings.push(AgentWarning { reason: reason.to_owned(), message, task: task.cloned() });
        }
    }

    /// Drains the warnings queued for the leader.
    pub(crate) fn take_warnings(&self) -> Vec<AgentWarning> {
        std::mem::take(&mut self.warnings.lock())
    }

    /// Sends a message to the node actor (the agent's main event loop).
    pub(crate) async fn send(&self, message: NodeMessage) {
        // Sending can't fail: the node actor runs until the process exits.
        let _ = self.messages.send(message).await;
    }

    /// Sends a task instance's lifecycle event to the node actor (the agent's main event loop).
    pub(crate) async fn send_event(&self, id: &InstanceId, event: InstanceEvent) {
        self.send(NodeMessage::InstanceEvent(id.clone(), event)).await;
    }
}

/// Replaces the value of a watch channel, notifying receivers only if the value changed.
pub(crate) fn publish<T: PartialEq>(to: &watch::Sender<T>, now: T) {
    to.send_if_modified(|last| {
        let changed = *last != now;
        *last = now;
        changed
    });
}
