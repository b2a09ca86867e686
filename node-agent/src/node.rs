//! The node task: the only owner of what is assigned to this node, and of what is observed on it.
//!
//! ```text
//! message -> take in -> (ledger) -> reconcile -> begin actions -> reports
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

/// The pause before the ledger is written again if it couldn't be written, in milliseconds.
const LEDGER_RETRY_MS: u64 = 1_000;

/// The pause after the log position was synced to the disk. Assignments change many times per second during a migration.
const POSITION_SYNC_PAUSE: Duration = Duration::from_secs(2);

/// The state of the node task.
#[derive(Debug)]
pub(crate) struct Node {
    machine: Machine,
    parts: Parts,
    ledger: Arc<Ledger>,
    ends: NodeEnds,
    page: Page,
    observed: Observed,
    /// By instance: cancelled to end the action that is under way for it.
    cancels: BTreeMap<InstanceId, CancellationToken>,
    /// When to write the ledger again. Set only if it couldn't be written.
    ledger_due_ms: Option<u64>,
    reports: watch::Sender<Arc<Reports>>,
    runs: watch::Sender<BTreeSet<Run>>,
}

impl Node {
    /// Reads the ledger, and looks at every container that an earlier agent has left.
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
            tracing::error!("let containers write to their volumes again: {error:#}");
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

    /// The state of tasks, migrations and checkpoints, for the session with the leader.
    pub(crate) fn reports(&self) -> watch::Receiver<Arc<Reports>> {
        self.reports.subscribe()
    }

    /// The containers that are to be asked whether they work.
    pub(crate) fn runs(&self) -> watch::Receiver<BTreeSet<Run>> {
        self.runs.subscribe()
    }

    /// Runs the node task as long as the agent runs.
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
                // Nothing is lost when the other arm is faster: a message stays in the queue, and the time to wake is
                // computed again.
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
                // First: an agent that has another place already ends, and takes the new one when it starts again.
                self.write_ledger().await;
                self.machine.join(place).await?;
            }
            Message::Assigned(assignment) => self.accept(*assignment).await,
            Message::Renewed => self.renew_leases(),
            Message::Containers(id) => self.see_containers(&id),
            Message::Found(id) => self.look(id).await,
            Message::Happened(id, event) => {
                tracing::debug!(instance = %id, ?event, "happened");
                self.observed.observe(&id, event, unix_ms());
                self.see_containers(&id);
            }
            Message::Receive(migration, source, reply) => {
                // If the other node has given up, nobody waits for the answer.
                let _ = reply.send(self.receive(migration, &source));
            }
        }
        Ok(())
    }

    /// Looks at the containers of a task that has several.
    fn see_containers(&mut self, id: &InstanceId) {
        let is_alone =
            self.page.assignment.tasks.get(&id.task).is_some_and(|task| task.template.containers.len() == 1);
        if let Some(instance) = self.observed.instances.get_mut(id).filter(|_| !is_alone) {
            life::see_containers(&self.machine, id, instance);
        }
    }

    /// Accepts a new assignment. It goes to the ledger before anything is done by it.
    async fn accept(&mut self, assignment: Assignment) {
        let adjusted = adjusted(&self.page.assignment, &assignment, &self.observed);
        self.page.assignment = assignment;
        self.write_ledger().await;
        self.ends.assignment.send_replace(Arc::new(self.page.assignment.clone()));
        for id in adjusted {
            tokio::spawn(life::adjust(self.parts.life.clone(), id));
        }
    }

    /// Writes the ledger. If that fails, the node task goes on and tries again later: what it does next may make room
    /// on the disk.
    async fn write_ledger(&mut self) {
        let (ledger, page) = (self.ledger.clone(), self.page.clone());
        let written = self.machine.blocking(move |_| ledger.write(&page)).await;
        self.ledger_due_ms = written.is_err().then(|| unix_ms() + LEDGER_RETRY_MS);
        if let Err(error) = written {
            tracing::warn!("write the ledger; this is tried again: {error:#}");
        }
    }

    /// Looks once more at an instance whose shim didn't answer.
    async fn look(&mut self, id: InstanceId) {
        if self.observed.instances.get(&id).is_some_and(|have| have.stage == Stage::Silent) {
            let found = adopt::look(&self.parts, &id, &self.page.assignment).await;
            self.observed.instances.insert(id, found);
        }
    }

    /// Begins every action that is due. Returns when to look again.
    fn act(&mut self) -> Option<u64> {
        let mut wake = None;
        // An assignment from the ledger has generation zero. Nothing is begun before a leader has spoken.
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
        tracing::info!(instance = %id, action = perform::name(&action), "begin an action");
        let cancel = CancellationToken::new();
        self.cancels.insert(id.clone(), cancel.clone());
        tokio::spawn(perform::perform(self.parts.clone(), id, action, cancel));
    }

    /// Lets another node send a task, if this node is prepared for that migration.
    fn receive(&mut self, migration: MigrationId, source: &NodeName) -> Option<Incoming> {
        let (id, assigned) = awaited(&self.page.assignment, &self.observed, migration, source)?;
        self.observed.observe(&id, Event::Receiving, unix_ms());
        let cancel = CancellationToken::new();
        self.cancels.insert(id.clone(), cancel.clone());
        Some(Incoming { id, migration: assigned.clone(), cancel })
    }

    /// Tells the new end of the lease to the shims of all tasks that run under it.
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

/// Copies the log position of accepted assignments to the disk, beside the node task, which must never wait for that.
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
