//! The leader loop: declares silent nodes lost, plans, and proposes the plan's steps. Only one instance of
//! the loop runs at a time.
//!
//! ```text
//! waiting --elected, confirmed by a quorum, admission open--> leading --deposed, or on hold--> waiting
//! ```

use crate::agents::Agents;
use crate::cluster::{Cluster, ProposeError};
use crate::contacts::Contacts;
use crate::prepull::{Prepulls, Pull};
use crate::raft::host::Standing;
use crate::transfers::Transfers;
use dray_model::ids::{NodeName, TaskId};
use dray_proto::v1::LogsRequest;
use futures::future::join_all;
use scheduler_core::assignment::Duties;
use scheduler_core::balance::Balancer;
use scheduler_core::load::Metrics;
use scheduler_core::plan::{Config, Step};
use scheduler_core::{Command, Op, Reply, State, plan};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tonic::Status;

/// Interval between checks of deadlines and node liveness while the state doesn't change.
const LOOK: Duration = Duration::from_millis(200);
/// Period after an election in which liveness is checked more often, because new tasks wait for the first
/// nodes to reconnect.
const EARLY: Duration = Duration::from_secs(1);
const EARLY_LOOK: Duration = Duration::from_millis(20);

/// Minimum interval between load balancing rounds. Large clusters use a longer one, so that balancing takes
/// only a small share of the leader's time.
const BALANCE_PAUSE: Duration = Duration::from_secs(2);
const BALANCE_REST: u32 = 100;

/// Maximum number of steps per plan: few enough to apply within a heartbeat, and enough to amortize the
/// planner's scan of all tasks.
const STEPS_MAX: usize = 2_000;

/// Maximum number of steps per Raft log entry. Applying that many takes about as long as persisting them.
const STEPS_TOGETHER: usize = 250;

/// Timeout for fetching the log tail of a failed task. The leader loop is blocked meanwhile.
const LAST_WORDS_TIMEOUT: Duration = Duration::from_millis(500);
/// Maximum number of lines and characters kept from the log of a failed task.
const LAST_LINES: u64 = 10;
const LAST_LETTERS: usize = 2_000;

/// Runs the leader loop whenever this scheduler is the leader. Returns when the Raft replica stops.
pub async fn run(
    cluster: Cluster,
    contacts: Contacts,
    transfers: Transfers,
    agents: Agents,
    planning: Config,
    pull: Pull,
) {
    let planning = Config { steps_max: STEPS_MAX, ..planning };
    let mut standing = cluster.handle().subscribe_standing();
    loop {
        let Ok(term) = standing.wait_for(|standing| standing.leads).await.map(|standing| standing.term)
        else {
            return;
        };
        let is_open = cluster.handle().view(|state| contacts.admission().is_open(state, term));
        if !is_open || cluster.handle().read_index().await.is_err() {
            sleep(Duration::from_millis(10)).await;
            continue;
        }
        tracing::info!(term, "acquired leadership");
        contacts.begin_term(cluster.handle().view(Duties::of));
        let leader = Leader {
            cluster: &cluster,
            contacts: &contacts,
            transfers: &transfers,
            agents: &agents,
            planning: &planning,
            term,
        };
        leader.lead(&mut standing, Prepulls::new(pull.clone())).await;
        contacts.end_term();
        transfers.clear();
        cluster.with_metrics(|_, metrics, _| *metrics = Metrics::default());
        tracing::info!(term, "lost leadership");
    }
}

struct Leader<'a> {
    cluster: &'a Cluster,
    contacts: &'a Contacts,
    transfers: &'a Transfers,
    agents: &'a Agents,
    planning: &'a Config,
    term: u64,
}

impl Leader<'_> {
    async fn lead(&self, standing: &mut watch::Receiver<Standing>, mut prepulls: Prepulls) {
        let mut applied = self.cluster.handle().subscribe_applied();
        let (elected, mut next_look) = (Instant::now(), Instant::now());
        let mut planning = self.planning.clone();
        let mut balancer = self.cluster.with_metrics(|_, _, now_ms| Balancer::new(now_ms));
        let mut next_round = elected + BALANCE_PAUSE;
        while self.leads(standing) {
            applied.borrow_and_update();
            let began = Instant::now();
            let mut steps = Vec::new();
            let pause = if elected.elapsed() < EARLY { EARLY_LOOK } else { LOOK };
            if next_look <= began {
                let heard = self.cluster.handle().view(|state| self.contacts.look(state));
                planning.silent = heard.silent;
                steps.extend(heard.verdicts.into_iter().map(of_verdict));
                next_look = began + pause;
            }
            self.cluster.handle().view(|state| {
                steps.extend(
                    self.plan(state, &planning).into_iter().filter_map(|step| prepulls.admit(state, step)),
                );
            });
            // Balancing needs an up-to-date state, so a round runs only when no other steps are pending, or
            // when it is overdue.
            if next_round + BALANCE_PAUSE * u32::from(!steps.is_empty()) <= began {
                let round_began = Instant::now();
                steps.extend(self.balance(&mut balancer, &mut planning));
                next_round =
                    began + BALANCE_PAUSE.max(round_began.elapsed() * BALANCE_REST).min(5 * BALANCE_PAUSE);
            }
            let took = began.elapsed();
            self.add_last_words(&mut steps).await;
            if self.propose(steps).await {
                // Sleep for as long as the state lock was held, so that others can take it.
                sleep(took).await;
                continue;
            }
            // Both arms are cancel safe: they only signal a change.
            tokio::select! {
                _ = timeout(pause, applied.changed()) => sleep(took).await,
                _ = standing.changed() => {}
            }
        }
    }

    fn leads(&self, standing: &mut watch::Receiver<Standing>) -> bool {
        let standing = *standing.borrow_and_update();
        let is_held = self.cluster.handle().view(|state| state.identity().hold().is_some());
        standing.leads && standing.term == self.term && !is_held
    }

    fn plan(&self, state: &State, planning: &Config) -> Vec<Step> {
        self.transfers.keep(|id| state.migration(id).is_some_and(dray_model::Migration::has_progress));
        plan(state, self.cluster.handle().now_ms(state), planning).steps
    }

    /// Runs one load balancing round. Placement and drains use the round's node loads until the next round.
    fn balance(&self, balancer: &mut Balancer, planning: &mut Config) -> Vec<Step> {
        let began = Instant::now();
        planning.loads = Arc::new(self.cluster.with_metrics(|state, metrics, now_ms| {
            metrics.prune(state);
            metrics.loads(state, now_ms)
        }));
        let handle = self.cluster.handle();
        let ops = handle.view(|state| balancer.round(state, &planning.loads, handle.now_ms(state)));
        tracing::debug!(
            took_ms = began.elapsed().as_millis(),
            tasks = planning.loads.tasks.len(),
            "balancing round"
        );
        ops.into_iter().map(|op| Step { op, reason: "load balancing".into() }).collect()
    }

    /// Attaches the task's last log lines to each rolling update or job failure, because the task and its log
    /// are about to be replaced.
    async fn add_last_words(&self, steps: &mut [Step]) {
        for step in steps {
            let (Op::FailUpdate { failure, .. } | Op::EndRun { failure: Some(failure), .. }) = &mut step.op
            else {
                continue;
            };
            let node = self.cluster.handle().view(|state| {
                let task = state.task(&failure.task)?;
                let node = state.node(task.node.as_ref()?)?;
                Some((node.name.clone(), node.about.peer_address, failed_container(task)))
            });
            let Some((node, address, container)) = node else { continue };
            let reading = last_words(self.agents, &node, address, (&failure.task, container));
            match timeout(LAST_WORDS_TIMEOUT, reading).await {
                Ok(Ok(said)) => failure.said = said,
                Ok(Err(error)) => {
                    tracing::info!(task = %failure.task, %error, "failed to read the last log lines of a failed task")
                }
                Err(_) => {
                    tracing::info!(task = %failure.task, "timed out reading the last log lines of a failed task")
                }
            }
        }
    }

    /// Proposes all steps in order and waits for the results. Returns whether any step took effect. If none
    /// did, the same plan would be rejected again.
    async fn propose(&self, steps: Vec<Step>) -> bool {
        steps.iter().for_each(|step| tracing::debug!(op = ?step.op, reason = step.reason, "plan"));
        let proposals = together(steps).into_iter().map(|op| async move {
            let applied = self.cluster.propose_here(Command::new(0, op)).await;
            match applied.map(|applied| applied.result) {
                Ok(Ok(Reply::Steps { done })) => done > 0,
                Ok(Ok(_)) => true,
                Ok(Err(refusal)) => {
                    tracing::debug!(%refusal, "plan step rejected because the state has changed");
                    false
                }
                Err(error @ ProposeError::Malformed(_)) => {
                    tracing::error!(%error, "failed to propose a malformed plan step");
                    false
                }
                Err(error) => {
                    tracing::debug!(%error, "failed to propose a plan step");
                    false
                }
            }
        });
        join_all(proposals).await.into_iter().any(|did_something| did_something)
    }
}

/// Returns the name of the container that caused a task's failure. An empty name means the main container.
fn failed_container(task: &dray_model::Task) -> String {
    let all = &task.observed.containers;
    let ended = all.iter().find(|one| one.last_exit.is_some() && one.last_exit == task.observed.last_exit);
    ended
        .or_else(|| all.iter().find(|one| one.running && !one.ready))
        .map(|one| one.name.clone())
        .unwrap_or_default()
}

/// Fetches the last lines of a container's log. Falls back to the previous run's log if the current one is
/// empty.
async fn last_words(
    agents: &Agents,
    node: &NodeName,
    address: SocketAddr,
    (task, container): (&TaskId, String),
) -> Result<String, Status> {
    for previous in [false, true] {
        let request = LogsRequest {
            task: task.to_string(),
            container: container.clone(),
            tail_lines: Some(LAST_LINES),
            previous,
            ..LogsRequest::default()
        };
        let mut answers = agents.of(node, address)?.logs(request).await?.into_inner();
        let mut said = String::new();
        while let Some(answer) = answers.message().await? {
            answer.lines.iter().for_each(|line| said.push_str(&String::from_utf8_lossy(&line.text)));
        }
        if !said.trim().is_empty() {
            let from =
                said.char_indices().rev().map(|(at, _)| at).take(LAST_LETTERS).last().unwrap_or_default();
            return Ok(said.split_off(from).trim_end().to_owned());
        }
    }
    Ok(String::new())
}

fn of_verdict(op: Op) -> Step {
    Step { op, reason: "node liveness".into() }
}

/// Batches plan steps into Raft log entries of at most `STEPS_TOGETHER` steps each.
fn together(steps: Vec<Step>) -> Vec<Op> {
    let mut ops = steps.into_iter().map(|step| step.op);
    let mut entries = Vec::new();
    loop {
        let steps: Vec<Op> = ops.by_ref().take(STEPS_TOGETHER).collect();
        if steps.is_empty() {
            return entries;
        }
        entries.push(Op::Steps { steps });
    }
}
