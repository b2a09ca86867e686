//! The way to the node task for every other part of the agent.
//!
//! The node task (`node`) owns what is assigned to this node and what is observed on it. By a [`NodeHandle`]
//! everybody can read the assignment and tell the node task what has happened. Only the node task changes the
//! assignment.

use crate::machine::Place;
use agent_core::Event;
use anyhow::{Context as _, Result};
use dray_model::assignment::{Assignment, MigrationAssignment, TaskAssignment};
use dray_model::ids::{InstanceId, MigrationId, NodeName};
use dray_proto::v1::NodeWarning;
use std::sync::{Arc, Mutex, PoisonError};
use tokio::sync::{mpsc, oneshot, watch};
use tokio_util::sync::CancellationToken;

/// How many messages may wait for the node task.
const MESSAGES: usize = 256;
/// How many warnings may wait for a leader. Further ones are only logged.
const WARNINGS_MAX: usize = 100;

/// What the node task can be told.
#[derive(Debug)]
pub(crate) enum Message {
    /// A session with the leader has begun.
    Joined {
        /// This node's place in the cluster.
        place: Place,
        /// How long a lease lasts, in milliseconds.
        lease_ms: u64,
    },
    /// The leader has assigned something else to this node.
    Assigned(Box<Assignment>),
    /// The lease of this node's containers was renewed.
    Renewed,
    /// Something happened to an instance.
    Happened(InstanceId, Event),
    /// One of an instance's several containers has begun or ended.
    Containers(InstanceId),
    /// The shim of an instance didn't answer before. It answers now, or it is gone.
    Found(InstanceId),
    /// Another node wants to send the task of a migration. The answer is empty if this node isn't prepared for that.
    Receive(MigrationId, NodeName, oneshot::Sender<Option<Incoming>>),
}

/// The permission to receive a task, given by the node task.
#[derive(Debug)]
pub(crate) struct Incoming {
    /// The instance that the task becomes on this node.
    pub(crate) id: InstanceId,
    pub(crate) migration: MigrationAssignment,
    /// Cancelled when the task isn't wanted here any more.
    pub(crate) cancel: CancellationToken,
}

/// Reaches the node task. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct NodeHandle {
    assignment: watch::Receiver<Arc<Assignment>>,
    messages: mpsc::Sender<Message>,
    /// The warnings that the leader hasn't been sent yet.
    warnings: Arc<Mutex<Vec<NodeWarning>>>,
}

/// The node task's ends of the channels that all handles share.
#[derive(Debug)]
pub(crate) struct NodeEnds {
    pub(crate) assignment: watch::Sender<Arc<Assignment>>,
    pub(crate) messages: mpsc::Receiver<Message>,
}

impl NodeHandle {
    /// Makes the channels: a handle for everybody, and the other ends for the node task.
    pub(crate) fn new() -> (NodeHandle, NodeEnds) {
        let (assignment, assigned) = watch::channel(Arc::default());
        let (sender, messages) = mpsc::channel(MESSAGES);
        let handle = NodeHandle { assignment: assigned, messages: sender, warnings: Arc::default() };
        (handle, NodeEnds { assignment, messages })
    }

    /// The assignment that the node task has accepted last.
    pub(crate) fn assignment(&self) -> Arc<Assignment> {
        self.assignment.borrow().clone()
    }

    /// A receiver that wakes at each change of the assignment from now on.
    pub(crate) fn watch_assignment(&self) -> watch::Receiver<Arc<Assignment>> {
        let mut assignment = self.assignment.clone();
        assignment.mark_unchanged();
        assignment
    }

    /// The assigned task of an instance. An error if the task was taken from this node, or given to it anew.
    pub(crate) fn task(&self, id: &InstanceId) -> Result<TaskAssignment> {
        let assignment = self.assignment.borrow();
        let task = assignment.tasks.get(&id.task).filter(|task| task.epoch == id.epoch);
        task.cloned().with_context(|| format!("{id} is no longer assigned"))
    }

    /// Logs a warning, and has the leader record it as an event of this node. `reason` is one word in CamelCase.
    pub(crate) fn warn(&self, reason: &str, message: String) {
        tracing::warn!(reason, "{message}");
        let mut warnings = self.warnings.lock().unwrap_or_else(PoisonError::into_inner);
        if warnings.len() < WARNINGS_MAX {
            warnings.push(NodeWarning { reason: reason.to_owned(), message });
        }
    }

    /// Returns the warnings since the last call.
    pub(crate) fn take_warnings(&self) -> Vec<NodeWarning> {
        std::mem::take(&mut self.warnings.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Tells the node task something.
    pub(crate) async fn tell(&self, message: Message) {
        // The node task ends only with the process.
        let _ = self.messages.send(message).await;
    }

    /// Tells the node task what happened to an instance.
    pub(crate) async fn happened(&self, id: &InstanceId, event: Event) {
        self.tell(Message::Happened(id.clone(), event)).await;
    }
}

/// Replaces a watched value. Its receivers wake only if the new value differs.
pub(crate) fn publish<T: PartialEq>(to: &watch::Sender<T>, now: T) {
    to.send_if_modified(|last| {
        let changed = *last != now;
        *last = now;
        changed
    });
}
