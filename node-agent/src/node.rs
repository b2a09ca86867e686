//! The node actor: the sole owner of this node's assignment (desired state) and observed state.
//!
//! ```text
//! message -> handle -> (persist assignment) -> reconcile -> spawn actions -> publish reports
//! ```

mod adopt;
mod ledger;
mod perform;

pub(crate) use perform::Parts;

use crate::contact::Contact;
use crate::handle::{Incoming, Message, NodeEnds, publish};
use crate::instance::thaw_all;
use crate::life;
use crate::machine::Machine;
use agent_core::observed::{Run, examined};
use agent_core::reconcile::{awaited, begin};
use agent_core::{Action, Event, Observed, Reports, Stage, adjusted, reconcile};
use anyhow::Result;
use dray_linux::clock::unix_ms;
use dray_model::assignment::Assignment;
use dray_model::ids::{InstanceId, MigrationId, NodeName};
use ledger::{Ledger, Page, Standing};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// Delay in milliseconds before retrying a failed write of the persisted assignment.
const LEDGER_RETRY_MS: u64 = 1_000;

/// Minimum interval between syncs of the log position to disk. Assignments change many times per second
/// during a migration.
const POSITION_SYNC_PAUSE: Duration = Duration::from_secs(2);

/// The actor that reconciles this node's observed state with its assignment.
#[derive(Debug)]
pub(crate) struct Node {
    machine: Machine,
    parts: Parts,
    ledger: Arc<Ledger>,
    ends: NodeEnds,
    page: Page,
    observed: Observed,
    /// Cancellation token of each instance's running action.
    cancels: BTreeMap<InstanceId, CancellationToken>,
    /// When to retry persisting the assignment. Set only after a failed write.
    ledger_due_ms: Option<u64>,
    reports: watch::Sender<Arc<Reports>>,
    runs: watch::Sender<BTreeSet<Run>>,
}

impl Node {
    /// Loads the persisted assignment and adopts the containers left by a previous agent process.
    pub(crate) async fn restore(parts: Parts, ends: NodeEnds, contact: &Contact) -> Result<Node> {
        let machine = parts.life.machine.clone();
        let ledger = Ledger::open(machine.config.data_dir.join("ledger"), machine.config.run_dir.clone())?;
        let page = ledger.read()?;
        if let Some(place) = page.standing.place {
            machine.join(place).await?;
        }
        contact.remember(Duration::from_millis(page.standing.lease_ms));
        ends.assignment.send_replace(Arc::new(page.assignment.clone()));
        if let Err(error) = machine.blocking(thaw_all).await {
            tracing::error!("failed to thaw volumes left frozen by a previous agent: {error:#}");
        }
        if let Err(error) = machine.blocking(|_| Ok(container_volume::remove_stale_traces()?)).await {
            tracing::warn!("failed to remove the trace instances of an earlier agent: {error:#}");
        }
        crate::instance::reset_priorities(&machine, &parts.life.node);
        let observed = adopt::adopt(&parts, &page.assignment).await?;
        let reports = watch::Sender::default();
        Ok(Node {
            machine,
            parts,
            ledger: Arc::new(ledger),
            ends,
            page,
            observed,
            cancels: BTreeMap::new(),
            ledger_due_ms: None,
            reports,
            runs: watch::Sender::default(),
        })
    }

    /// Subscribes to the state of tasks, migrations and checkpoints, which the leader session reports.
    pub(crate) fn reports(&self) -> watch::Receiver<Arc<Reports>> {
        self.reports.subscribe()
    }

    /// Subscribes to the set of running containers that need health checks.
    pub(crate) fn runs(&self) -> watch::Receiver<BTreeSet<Run>> {
        self.runs.subscribe()
    }

    /// Runs the node actor for the lifetime of the agent.
    pub(crate) async fn run(mut self) -> Result<()> {
        tokio::spawn(sync_positions(
            self.machine.clone(),
            self.ledger.clone(),
            self.ends.assignment.subscribe(),
        ));
        loop {
            if self.ledger_due_ms.is_some_and(|at_ms| at_ms <= unix_ms()) {
                self.write_ledger().await;
            }
            let wake = self.act().into_iter().chain(self.ledger_due_ms).min();
            let message = tokio::select! {
                // Both arms are cancel-safe: a message stays in the queue, and the wake-up time is
                // recomputed.
                message = self.ends.messages.recv() => message,
                () = sleep_until(wake) => continue,
            };
            let Some(message) = message else { return Ok(()) };
            self.take_in(message).await?;
        }
    }

    async fn take_in(&mut self, message: Message) -> Result<()> {
        match message {
            Message::Joined { place, lease_ms } => {
                self.page.standing = Standing { place: Some(place), lease_ms };
                // Persist first: if the addressing has changed, joining fails and the agent exits, then uses
                // the new addressing on restart.
                self.write_ledger().await;
                self.machine.join(place).await?;
            }
            Message::Assigned(assignment) => self.accept(*assignment).await,
            Message::Renewed => self.renew_leases(),
            Message::Containers(id) => self.see_containers(&id),
            Message::Found(id) => self.look(id).await,
            Message::Happened(id, event) => {
                tracing::debug!(instance = %id, ?event, "instance event");
                self.observed.observe(&id, event, unix_ms());
                self.see_containers(&id);
            }
            Message::Receive(migration, source, reply) => {
                // The reply has no receiver if the source node has disconnected.
                let _ = reply.send(self.receive(migration, &source));
            }
        }
        Ok(())
    }

    /// Refreshes the container statuses of a multi-container instance.
    fn see_containers(&mut self, id: &InstanceId) {
        let is_alone =
            self.page.assignment.tasks.get(&id.task).is_some_and(|task| task.template.containers.len() == 1);
        if let Some(instance) = self.observed.instances.get_mut(id).filter(|_| !is_alone) {
            life::see_containers(&self.machine, id, instance);
        }
    }

    /// Accepts a new assignment, persisting it before acting on it.
    async fn accept(&mut self, assignment: Assignment) {
        let adjusted = adjusted(&self.page.assignment, &assignment, &self.observed);
        self.page.assignment = assignment;
        self.write_ledger().await;
        self.ends.assignment.send_replace(Arc::new(self.page.assignment.clone()));
        for id in adjusted {
            tokio::spawn(life::adjust(self.parts.life.clone(), id));
        }
    }

    /// Persists the assignment. On failure, the actor continues and retries later, because its next actions
    /// may free disk space.
    async fn write_ledger(&mut self) {
        let (ledger, page) = (self.ledger.clone(), self.page.clone());
        let written = self.machine.blocking(move |_| ledger.write(&page)).await;
        self.ledger_due_ms = written.is_err().then(|| unix_ms() + LEDGER_RETRY_MS);
        if let Err(error) = written {
            tracing::warn!("failed to persist the assignment; retrying: {error:#}");
        }
    }

    /// Inspects an instance again after its shim was unresponsive.
    async fn look(&mut self, id: InstanceId) {
        if self.observed.instances.get(&id).is_some_and(|have| have.stage == Stage::Silent) {
            let found = adopt::look(&self.parts, &id, &self.page.assignment).await;
            self.observed.instances.insert(id, found);
        }
    }

    /// Starts all actions that are due and publishes the reports. Returns when to reconcile next.
    fn act(&mut self) -> Option<u64> {
        let mut wake = None;
        // An assignment loaded from disk has generation zero. Start nothing until a leader has sent one.
        if self.page.assignment.generation > 0 {
            let now_ms = unix_ms();
            let todo = reconcile(&self.page.assignment, &self.observed, now_ms);
            for (id, action) in todo.actions {
                begin(&mut self.observed, &id, &action, now_ms);
                self.spawn(id, action);
            }
            wake = todo.wake_at_ms;
        }
        let reports = Arc::new(Reports::of(&self.page.assignment, &self.observed));
        publish(&self.reports, reports);
        publish(&self.runs, examined(&self.page.assignment, &self.observed));
        wake
    }

    fn spawn(&mut self, id: InstanceId, action: Action) {
        if action == Action::Cancel {
            if let Some(cancel) = self.cancels.get(&id) {
                cancel.cancel();
            }
            return;
        }
        tracing::info!(instance = %id, action = perform::name(&action), "starting action");
        let cancel = CancellationToken::new();
        self.cancels.insert(id.clone(), cancel.clone());
        tokio::spawn(perform::perform(self.parts.clone(), id, action, cancel));
    }

    /// Authorizes a source node to send a task, if this node is prepared for the migration.
    fn receive(&mut self, migration: MigrationId, source: &NodeName) -> Option<Incoming> {
        let (id, assigned) = awaited(&self.page.assignment, &self.observed, migration, source)?;
        self.observed.observe(&id, Event::Receiving, unix_ms());
        let cancel = CancellationToken::new();
        self.cancels.insert(id.clone(), cancel.clone());
        Some(Incoming { id, migration: assigned.clone(), cancel })
    }

    /// Sends the new lease expiry to the shims of all leased tasks.
    fn renew_leases(&self) {
        for task in self.page.assignment.tasks.values() {
            let id = InstanceId { task: task.task.clone(), epoch: task.epoch };
            let runs = self.observed.instances.contains_key(&id);
            if runs && task.on_node_loss.is_leased() {
                tokio::spawn(life::renew(self.parts.life.clone(), id));
            }
        }
    }
}

/// Syncs the log position of accepted assignments to disk. Runs separately, because the node actor must never
/// wait for an fsync.
async fn sync_positions(
    machine: Machine,
    ledger: Arc<Ledger>,
    mut accepted: watch::Receiver<Arc<Assignment>>,
) {
    while accepted.changed().await.is_ok() {
        let Some(position) = accepted.borrow_and_update().position else { continue };
        let ledger = ledger.clone();
        if let Err(error) = machine.blocking(move |_| ledger.write_position(&position)).await {
            tracing::warn!("failed to persist the log position; retrying: {error:#}");
            accepted.mark_changed();
        }
        tokio::time::sleep(POSITION_SYNC_PAUSE).await;
    }
}

async fn sleep_until(at_ms: Option<u64>) {
    match at_ms {
        Some(at_ms) => {
            tokio::time::sleep(Duration::from_millis(at_ms.saturating_sub(unix_ms()).max(1))).await
        }
        None => std::future::pending().await,
    }
}
