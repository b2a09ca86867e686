//! Rolling maintenance: drains, patches and reboots the machines, one at a time.
//!
//! ```text
//! in an upgrade, first for each node:
//!   Waiting -> Installing -> Recovering
//! for each node:
//!   Waiting -> Draining -> Connections -> Command -> Rebooting -> Recovering -> Returning
//! ```

use std::collections::BTreeSet;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::ids::{NodeName, TaskId};

/// What to do to each machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MaintenanceSpec {
    /// Runs once the machine is drained.
    pub command: Option<MachineCommand>,
    pub reboot: bool,
    /// How long each step may take, except `Connections`.
    pub step_timeout: Duration,
    /// How long to wait for the connections that depend on a drained node.
    pub connections_timeout: Duration,
    /// Whether to go on when `connections_timeout` expires.
    pub cut_connections: bool,
    /// Whether a machine may go down although the schedulers then have no quorum.
    pub allow_outage: bool,
    /// Whether tasks that can't leave a machine may be stopped during its turn.
    pub allow_stop: bool,
}

/// A command that an agent runs on its machine, as root.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum MachineCommand {
    /// The node's `maintenance.upgrade_command`.
    Upgrade,
    /// The node's `maintenance.reboot_command`.
    Reboot,
    /// A user's shell command, which the node must allow.
    Shell(String),
    /// The node's `maintenance.install_command`.
    Install,
}

/// The latest rolling maintenance.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Maintenance {
    pub spec: MaintenanceSpec,
    pub started_ms: u64,
    pub phase: MaintenancePhase,
    /// All nodes, in the order of their turns.
    pub nodes: Vec<NodeName>,
    /// The nodes that aren't done.
    pub pending: BTreeSet<NodeName>,
    /// The nodes on which an upgrade has yet to install Dray. No node is drained before that,
    /// because tasks migrate only between agents of one release.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub pending_installs: BTreeSet<NodeName>,
    /// The step of the current node, and when it began.
    pub step: MaintenanceStep,
    pub since_ms: u64,
    /// The Raft log index at which the step began or was resumed. An agent runs a command once for
    /// each.
    pub attempt: u64,
    /// What the step waits for or why it failed, and since when that is so.
    pub message: String,
    pub message_ms: u64,
    /// The node's boot before the step `Rebooting`.
    pub boot_id: String,
    /// Whether the node was cordoned before its turn, and therefore stays so.
    pub was_cordoned: bool,
    /// The tasks that were ready on the node when its drain or installation began.
    pub drained: BTreeSet<TaskId>,
}

/// Whether a maintenance goes on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum MaintenancePhase {
    Running,
    /// No further step begins until a user resumes.
    Paused,
    /// A step has failed. Resuming repeats it.
    Failed,
    Completed,
    Canceled,
}

/// One step of a node's turn.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum MaintenanceStep {
    /// Checks capacity and quorum, and hands over the leadership.
    Waiting,
    Draining,
    /// Refuses new connections to the node's published ports, and waits for the connections that
    /// depend on the node.
    Connections,
    Command,
    Rebooting,
    /// Waits for the machine's agent, scheduler and daemons.
    Recovering,
    /// Uncordons the node, and waits for the drained tasks and for volume replicas.
    Returning,
    /// Installs Dray while the node's tasks keep running.
    Installing,
}

impl Maintenance {
    /// The node whose turn it is.
    pub fn current(&self) -> Option<&NodeName> {
        self.nodes.iter().find(|node| self.remaining().contains(*node))
    }

    /// Whether this is an upgrade's first pass over the nodes, which only installs Dray.
    pub fn is_installing(&self) -> bool {
        !self.pending_installs.is_empty()
    }

    /// The nodes that haven't finished their turn in the current pass.
    pub fn remaining(&self) -> &BTreeSet<NodeName> {
        if self.is_installing() { &self.pending_installs } else { &self.pending }
    }

    pub fn is_finished(&self) -> bool {
        match self.phase {
            MaintenancePhase::Running | MaintenancePhase::Paused | MaintenancePhase::Failed => {
                false
            }
            MaintenancePhase::Completed | MaintenancePhase::Canceled => true,
        }
    }

    /// The step after the current one, or `None` if the node's turn ends.
    pub fn next_step(&self) -> Option<MaintenanceStep> {
        use MaintenanceStep::{
            Command, Connections, Draining, Installing, Rebooting, Recovering, Returning, Waiting,
        };

        match self.step {
            Waiting if self.is_installing() => Some(Installing),
            Installing => Some(Recovering),
            Recovering if self.is_installing() => None,
            Waiting => Some(Draining),
            Draining => Some(Connections),
            Connections if self.spec.command.is_some() => Some(Command),
            Connections | Command if self.spec.reboot => Some(Rebooting),
            Connections | Command | Rebooting => Some(Recovering),
            Recovering => Some(Returning),
            Returning => None,
        }
    }
}
