//! What a scheduler does while it leads: it declares silent nodes lost, plans,
//! and proposes the plan's steps. One task runs this, so there is never more
//! than one loop.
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

/// Deadlines, and whom this scheduler hears from, are looked at this often when nothing changes.
const LOOK: Duration = Duration::from_millis(200);
/// So long after an election nodes attach one after the other, and new tasks wait for the first of them: that is looked at
/// more often.
const EARLY: Duration = Duration::from_secs(1);
const EARLY_LOOK: Duration = Duration::from_millis(20);

/// The pause between two balancing rounds. In a large cluster it is longer, so that rounds take only a small share of the time.
const BALANCE_PAUSE: Duration = Duration::from_secs(2);
const BALANCE_REST: u32 = 100;

/// Steps of one plan: few enough to be applied within a heartbeat, many enough
/// to be worth the look at all tasks that a plan is.
const STEPS_MAX: usize = 2_000;

/// Steps of one entry: applying them takes about as long as making them durable.
const STEPS_TOGETHER: usize = 250;

/// How long the leader waits for the last lines of a task that has failed. Everything else waits meanwhile.
const LAST_WORDS_TIMEOUT: Duration = Duration::from_millis(500);
/// How many of these lines are kept, and how many letters of them.
const LAST_LINES: u64 = 10;
const LAST_LETTERS: usize = 2_000;

/// Leads whenever this scheduler is the leader; ends with the replica.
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
        tracing::info!(term, "this scheduler leads");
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
        tracing::info!(term, "this scheduler no longer leads");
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
            // A round plans on the state as it is, so it has its turn when other steps are done, or overdue.
            if next_round + BALANCE_PAUSE * u32::from(!steps.is_empty()) <= began {
                let round_began = Instant::now();
                steps.extend(self.balance(&mut balancer, &mut planning));
                next_round =
                    began + BALANCE_PAUSE.max(round_began.elapsed() * BALANCE_REST).min(5 * BALANCE_PAUSE);
            }
            let took = began.elapsed();
            self.add_last_words(&mut steps).await;
            if self.propose(steps).await {
                // The state was locked for `took`; leave it alone for as long.
                sleep(took).await;
                continue;
            }
            // Nothing is lost by cancelling either: both only tell of a change.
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

    /// One balancing round. Placement and drains go by its loads until the next.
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

    /// Adds to each failure of an update or a job what the task has printed last: the task is about to be replaced, and its log with it.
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
                    tracing::info!(task = %failure.task, %error, "read the last lines of a failed task")
                }
                Err(_) => {
                    tracing::info!(task = %failure.task, "a failed task's last lines take too long to read")
                }
            }
        }
    }

    /// Proposes all steps in their order and waits for them. Says whether any
    /// did something: if all were refused, the same plan would be refused again.
    async fn propose(&self, steps: Vec<Step>) -> bool {
        steps.iter().for_each(|step| tracing::debug!(op = ?step.op, reason = step.reason, "plan"));
        let proposals = together(steps).into_iter().map(|op| async move {
            let applied = self.cluster.propose_here(Command::new(0, op)).await;
            match applied.map(|applied| applied.result) {
                Ok(Ok(Reply::Steps { done })) => done > 0,
                Ok(Ok(_)) => true,
                Ok(Err(refusal)) => {
                    tracing::debug!(%refusal, "a step was overtaken");
                    false
                }
                Err(error @ ProposeError::Malformed(_)) => {
                    tracing::error!(%error, "a step can't be proposed");
                    false
                }
                Err(error) => {
                    tracing::debug!(%error, "a step was not proposed");
                    false
                }
            }
        });
        join_all(proposals).await.into_iter().any(|did_something| did_something)
    }
}

/// Which of several containers is to blame for a task's failure. An empty name means the main container.
fn failed_container(task: &dray_model::Task) -> String {
    let all = &task.observed.containers;
    let ended = all.iter().find(|one| one.last_exit.is_some() && one.last_exit == task.observed.last_exit);
    ended
        .or_else(|| all.iter().find(|one| one.running && !one.ready))
        .map(|one| one.name.clone())
        .unwrap_or_default()
}

/// The last lines of a task's log; those of its container before, if the present one has printed nothing yet.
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
    Step { op, reason: "what was heard from the nodes".into() }
}

/// The steps as entries of the log: many in one.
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
