//! The node actor: the sole owner of this node's assignment (desired state) and observed state.
//!
//! ```text
//! message -> handle -> (persist assignment) -> reconcile -> spawn actions -> publish reports
//! ```

mod adopt;
mod perform;
mod state_store;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use dray_agent_core::observed::{ContainerRun, probe_targets};
use dray_agent_core::reconcile::{
    ReconcilePlan, mark_started, reconcile_restarts, waiting_instance,
};
use dray_agent_core::{
    InstanceAction, InstanceEvent, InstanceStage, ObservedState, StatusReports,
    instances_to_resize, reconcile,
};
use dray_host::clock::unix_ms;
use dray_model::assignment::Assignment;
use dray_model::ids::{InstanceId, MigrationId, NodeName};
pub(crate) use perform::ActionContext;
pub(crate) use state_store::StateStore;
use state_store::{Membership, PersistedState};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tracing::Instrument as _;

use crate::handle::{IncomingMigration, NodeChannels, NodeHandle, NodeMessage, publish};
use crate::instance::{complete_imports, thaw_all};
use crate::lifecycle;
use crate::machine::{Machine, blocking};

/// Delay in milliseconds before retrying a failed write of the node's assignment (desired state) to
/// disk. A full disk doesn't recover much sooner.
const PERSIST_RETRY_MS: u64 = 1_000;

/// Minimum interval between fsyncs of the node's latest assignment. The syncs are rate-limited
/// because assignments change many times per second during a migration. Balances those syncs
/// against how outdated the file can be after a power failure.
const ASSIGNMENT_SYNC_INTERVAL: Duration = Duration::from_secs(2);

/// The actor that reconciles this node's observed state with its assignment (desired state).
#[derive(Debug)]
pub(crate) struct NodeActor {
    machine: Machine,
    context: ActionContext,
    store: Arc<StateStore>,
    channels: NodeChannels,
    state: PersistedState,
    observed: ObservedState,
    /// Cancellation token of the action (such as start or migrate) that is running for each task
    /// instance.
    cancels: BTreeMap<InstanceId, CancellationToken>,
    /// When to retry writing the node's assignment (desired state) to disk. Set only after a failed
    /// write.
    persist_retry_at_ms: Option<u64>,
    reports: watch::Sender<Arc<StatusReports>>,
    runs: watch::Sender<BTreeSet<ContainerRun>>,
}

impl NodeActor {
    /// Loads the node's persisted assignment (desired state) and adopts the containers left by a
    /// previous agent process.
    pub(crate) async fn restore(
        context: ActionContext,
        channels: NodeChannels,
    ) -> Result<NodeActor> {
        let machine = context.lifecycle.machine.clone();
        let store = StateStore::open(&machine.config)?;
        let state = store.read()?;
        if let Some(addressing) = state.membership.place {
            machine.join_network(addressing).await?;
        }

        channels.assignment.send_replace(state.assignment.clone());
        undo_interrupted_transfers(&machine, &context.lifecycle.node).await;
        if let Err(error) = lifecycle::remove_leftover_trials(&context.lifecycle).await {
            tracing::warn!("failed to remove an interrupted trial restore: {error:#}");
        }
        let observed = adopt::adopt_instances(&context, &state.assignment).await?;
        Ok(NodeActor {
            machine,
            context,
            store: Arc::new(store),
            channels,
            state,
            observed,
            cancels: BTreeMap::new(),
            persist_retry_at_ms: None,
            reports: watch::Sender::default(),
            runs: watch::Sender::default(),
        })
    }

    pub(crate) fn store(&self) -> Arc<StateStore> {
        self.store.clone()
    }

    /// Subscribes to the state of tasks, migrations and checkpoints, which the agent reports to the
    /// leader.
    pub(crate) fn reports(&self) -> watch::Receiver<Arc<StatusReports>> {
        self.reports.subscribe()
    }

    /// Subscribes to the set of running containers that need health checks.
    pub(crate) fn runs(&self) -> watch::Receiver<BTreeSet<ContainerRun>> {
        self.runs.subscribe()
    }

    /// Runs the node actor (the agent's main reconcile loop) for the lifetime of the agent.
    pub(crate) async fn run(mut self) -> Result<()> {
        tokio::spawn(sync_assignments(self.store.clone(), self.channels.assignment.subscribe()));
        loop {
            if self.persist_retry_at_ms.is_some_and(|at_ms| at_ms <= unix_ms()) {
                self.persist().await;
            }

            let wake = self.act().into_iter().chain(self.persist_retry_at_ms).min();
            let wait = Duration::from_millis(wake.unwrap_or(0).saturating_sub(unix_ms()).max(1));
            let message = tokio::select! {
                // Both arms are cancel-safe: a message stays in the queue, and the wake-up time is
                // recomputed.
                message = self.channels.messages.recv() => message,
                () = tokio::time::sleep(wait), if wake.is_some() => continue,
            };
            let Some(message) = message else { return Ok(()) };
            self.handle_message(message).await?;
        }
    }

    async fn handle_message(&mut self, message: NodeMessage) -> Result<()> {
        match message {
            NodeMessage::Joined { place } => {
                self.state.membership = Membership { place: Some(place) };
                // Persist first: if the addressing has changed, joining fails and the agent exits,
                // then uses the new addressing on restart.
                self.persist().await;
                self.machine.join_network(place).await?;
            }
            NodeMessage::Assigned(assignment) => self.accept_assignment(assignment).await,
            NodeMessage::LeaseRenewed => self.renew_leases(),
            NodeMessage::ContainersChanged(id) => self.observe_containers(&id),
            NodeMessage::ShimResolved(id) => self.reinspect_if_unresponsive(id).await,
            NodeMessage::InstanceEvent(id, event) => {
                tracing::debug!(instance = %id, ?event, "instance event");
                self.observed.observe(&id, event, unix_ms());
                self.observe_containers(&id);
            }
            NodeMessage::Receive(migration, source, reply) => {
                // The reply has no receiver if the source node has disconnected.
                let _ = reply.send(self.authorize_migration(migration, &source));
            }
        }

        Ok(())
    }

    /// Refreshes the container statuses of a multi-container task instance.
    fn observe_containers(&mut self, id: &InstanceId) {
        let is_alone = self
            .state
            .assignment
            .tasks
            .get(&id.task)
            .is_some_and(|task| task.template.containers.len() == 1);
        if !is_alone && let Some(instance) = self.observed.instances.get_mut(id) {
            lifecycle::observe_containers(&self.machine, id, instance);
        }
    }

    /// Accepts a new assignment (this node's desired state), persisting it before acting on it.
    async fn accept_assignment(&mut self, assignment: Arc<Assignment>) {
        let adjusted = instances_to_resize(&self.state.assignment, &assignment, &self.observed);
        self.state.assignment = assignment;
        self.persist().await;
        self.channels.assignment.send_replace(self.state.assignment.clone());
        for id in adjusted {
            tokio::spawn(lifecycle::resize(self.context.lifecycle.clone(), id));
        }
    }

    /// Writes the node's assignment (desired state) to disk. On failure, the agent continues and
    /// retries later, because its next actions may free disk space.
    async fn persist(&mut self) {
        let persisted = self.store.clone();
        let state = self.state.clone();
        let written = blocking(move || persisted.write(&state)).await;
        self.context.lifecycle.contact.set_assignment_saved(written.is_ok());
        self.persist_retry_at_ms = written.is_err().then(|| unix_ms() + PERSIST_RETRY_MS);
        if let Err(error) = written {
            tracing::warn!("failed to persist the assignment; retrying: {error:#}");
        }
    }

    /// Inspects a task instance again after its shim (container parent process) was unresponsive.
    async fn reinspect_if_unresponsive(&mut self, id: InstanceId) {
        if self
            .observed
            .instances
            .get(&id)
            .is_some_and(|have| have.stage == InstanceStage::Unresponsive)
        {
            let found = adopt::inspect(&self.context, &id, &self.state.assignment).await;
            self.observed.instances.insert(id, found);
        }
    }

    /// Starts all reconcile actions that are due and publishes the status reports for the leader.
    /// Returns when to reconcile next.
    fn act(&mut self) -> Option<u64> {
        let now_ms = unix_ms();
        // An assignment loaded from disk has generation zero.
        let plan = match self.state.assignment.generation {
            0 if self.context.lifecycle.contact.is_node_lease_valid() => {
                reconcile_restarts(&self.state.assignment, &self.observed, now_ms)
            }
            0 => ReconcilePlan::default(),
            _ => reconcile(&self.state.assignment, &self.observed, now_ms),
        };
        for (id, action) in plan.actions {
            mark_started(&mut self.observed, &id, &action, now_ms);
            self.spawn(id, action);
        }

        let reports = Arc::new(StatusReports::new(&self.state.assignment, &self.observed));
        publish(&self.reports, reports);
        publish(&self.runs, probe_targets(&self.state.assignment, &self.observed));
        plan.wake_at_ms
    }

    fn spawn(&mut self, id: InstanceId, action: InstanceAction) {
        if action == InstanceAction::Cancel {
            if let Some(cancel) = self.cancels.get(&id) {
                cancel.cancel();
            }
            return;
        }

        let span =
            tracing::info_span!("reconcile", instance = %id, action = perform::name(&action));
        span.in_scope(|| tracing::info!("starting action"));
        let cancel = CancellationToken::new();
        self.cancels.insert(id.clone(), cancel.clone());

        tokio::spawn(perform::perform(self.context.clone(), id, action, cancel).instrument(span));
    }

    /// Authorizes a source node to send a task, if this node is prepared for the migration.
    fn authorize_migration(
        &mut self,
        migration: MigrationId,
        source: &NodeName,
    ) -> Option<IncomingMigration> {
        let (id, assigned) =
            waiting_instance(&self.state.assignment, &self.observed, migration, source)?;
        self.observed.observe(&id, InstanceEvent::Receiving, unix_ms());
        let cancel = CancellationToken::new();
        self.cancels.insert(id.clone(), cancel.clone());
        Some(IncomingMigration { id, migration: assigned.clone(), cancel })
    }

    /// Sends the node's new lease expiry to the shims of all tasks that must be frozen when the
    /// lease expires.
    fn renew_leases(&self) {
        let mut leases = Vec::new();
        for task in self.state.assignment.tasks.values() {
            let id = task.instance();
            let runs = self.observed.instances.contains_key(&id);
            if runs && task.on_node_loss.is_leased() {
                let expires_ms = self.context.lifecycle.contact.current().expiry_ms(task.lease_ms);
                leases.push((id, expires_ms));
            }
        }

        let machine = self.machine.clone();
        tokio::task::spawn_blocking(move || {
            for (id, expires_ms) in leases {
                lifecycle::renew(&machine, &id, expires_ms);
            }
        });
    }
}

/// Undoes what a previous agent may have left behind if it died during a transfer.
async fn undo_interrupted_transfers(machine: &Machine, node: &NodeHandle) {
    if let Err(error) = machine.blocking(thaw_all).await {
        tracing::error!("failed to thaw volumes left frozen by a previous agent: {error:#}");
    }

    // This must precede the first session, which reports the volumes on the disk to the leader.
    if let Err(error) = machine.blocking(complete_imports).await {
        tracing::error!("failed to complete an interrupted volume import: {error:#}");
    }

    if let Err(error) = machine.blocking(|_| Ok(dray_volume::remove_stale_traces()?)).await {
        tracing::warn!(
            "failed to remove the ftrace instances that an earlier agent used to track volume \
             writes: {error:#}"
        );
    }

    crate::instance::reset_priorities(machine, node);
}

/// Syncs the node's accepted assignments to disk. Runs separately, because the
/// agent's main loop must never wait for an fsync.
async fn sync_assignments(
    persisted: Arc<StateStore>,
    mut accepted: watch::Receiver<Arc<Assignment>>,
) {
    while accepted.changed().await.is_ok() {
        let persisted = persisted.clone();
        let assignment = accepted.borrow_and_update().clone();
        if let Err(error) = blocking(move || persisted.write_synced(&assignment)).await {
            tracing::warn!("failed to sync the assignment to disk; retrying: {error:#}");
            accepted.mark_changed();
        }
        tokio::time::sleep(ASSIGNMENT_SYNC_INTERVAL).await;
    }
}
