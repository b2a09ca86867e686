//! The Raft leader's reconciliation loop: declares nodes lost after missed heartbeats, plans the
//! commands that reconcile the cluster, and proposes them to Raft. Only one instance of the loop
//! runs at a time.
//!
//! ```text
//! waiting --elected, confirmed by a quorum, admission open--> leading
//!    ^                                                           |
//!    '--------------------deposed, or on hold--------------------'
//! ```

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use dray_model::ids::{NodeName, TaskId};
use dray_model::task::{ContainerStatus, Exit};
use dray_proto::v1::LogsRequest;
use dray_scheduler_core::assignment::CheckpointAssignments;
use dray_scheduler_core::balance::Balancer;
use dray_scheduler_core::load::Metrics;
use dray_scheduler_core::plan::{PlanStep, PlannerConfig, admissions_after};
use dray_scheduler_core::{Op, Reply, State, plan};
use futures::future::join_all;
use tokio::sync::watch;
use tokio::time::{sleep, timeout, timeout_at};
use tonic::Status;

use crate::api::ImagePuller;
use crate::cluster::Cluster;
use crate::controllers::prepull::Prepulls;
use crate::nodes::agents::AgentChannels;
use crate::nodes::session_registry::SessionRegistry;
use crate::nodes::transfers::ProgressTracker;
use crate::raft::error::ProposeError;
use crate::raft::host::RaftStatus;

/// Interval between the leader's checks of deadlines and node liveness while the cluster state
/// doesn't change. A judgment, between how late a deadline is noticed and the CPU usage of an idle
/// leader.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// Period after a Raft election in which node liveness is checked more often. Pending tasks can't
/// be placed until the first nodes have reconnected to the new leader, so this should be noticed
/// early.
const POST_ELECTION_PERIOD: Duration = Duration::from_secs(1);
/// A tenth of [`CHECK_INTERVAL`], which is affordable for the short [`POST_ELECTION_PERIOD`].
const POST_ELECTION_CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// Minimum interval between load balancing rounds. Large clusters use a longer one, so that
/// balancing takes only a small share of the leader's time. Nodes report no more often than this,
/// so a shorter one would see nothing new.
const BALANCE_INTERVAL: Duration = Duration::from_secs(2);
/// The next balancing round starts after this many times the last one's duration, but within five
/// intervals. Balancing thus takes about one percent of the leader's time.
const BALANCE_IDLE_FACTOR: u32 = 100;

/// Maximum number of commands per reconciliation pass: few enough to apply within a heartbeat, and
/// enough to amortize the planner's scan of all tasks.
const PLAN_STEPS_MAX: usize = 2_000;

/// Maximum number of planned commands batched into one Raft log entry. Applying that many takes
/// about as long as persisting them.
const STEPS_PER_ENTRY: usize = 250;

/// Timeout for fetching the log tails of a plan's failed tasks. The leader loop is blocked
/// meanwhile. So it is short, yet far above a round trip within a cluster.
const LOG_TAIL_TIMEOUT: Duration = Duration::from_millis(500);
/// Maximum number of lines kept from the log of a failed task. Enough for its last error, and few
/// because they go into the Raft log.
const LOG_TAIL_LINES: u64 = 10;
/// Maximum number of characters kept from the log of a failed task: 200 for each of
/// [`LOG_TAIL_LINES`] lines.
const LOG_TAIL_CHARS: usize = 2_000;

/// The reconciliation loop's dependencies.
pub struct Leader {
    pub cluster: Cluster,
    pub sessions: SessionRegistry,
    pub transfers: ProgressTracker,
    pub agents: AgentChannels,
    pub planning: PlannerConfig,
    pub pull: ImagePuller,
}

impl Leader {
    /// Runs the reconciliation loop whenever this scheduler is the Raft leader. Returns when its
    /// Raft replica stops.
    pub async fn run(self) {
        let Leader { cluster, sessions, transfers, .. } = &self;
        let mut raft_status = cluster.handle().subscribe_status();
        while let Ok(term) = raft_status.wait_for(|now| now.is_leader).await.map(|now| now.term) {
            let is_open = cluster.handle().view(|state| sessions.admission().is_open(state, term));
            if !is_open || cluster.handle().read_index().await.is_none() {
                sleep(Duration::from_millis(10)).await;
                continue;
            }

            tracing::info!(term, "acquired leadership");
            sessions.begin_term(cluster.handle().view(CheckpointAssignments::of));
            self.lead(term, &mut raft_status).await;
            sessions.end_term();
            transfers.clear();
            cluster.with_metrics(|_, metrics, _| *metrics = Metrics::default());

            tracing::info!(term, "lost leadership");
        }
    }

    /// Plans and proposes commands, one pass after another, for as long as this scheduler leads in
    /// `term`.
    #[tracing::instrument(name = "leader", skip(self, raft_status))]
    async fn lead(&self, term: u64, raft_status: &mut watch::Receiver<RaftStatus>) {
        // Holds back a cron job's run until its images have been pulled.
        let mut prepulls = Prepulls::new(self.pull.clone());
        let mut applied = self.cluster.handle().subscribe_applied();
        let elected_at = Instant::now();
        let mut next_liveness_check = Instant::now();
        // Besides the settings, `planning` carries the silent nodes, the migrations' progress and
        // the nodes' loads from one pass to the next. `observe_nodes` and `balance` update them.
        let mut planning = PlannerConfig { steps_max: PLAN_STEPS_MAX, ..self.planning.clone() };
        let mut balancer = self.cluster.with_metrics(|_, _, now_ms| Balancer::new(now_ms));
        let mut next_balancing = elected_at + BALANCE_INTERVAL;

        while self.is_leading(term, raft_status) {
            // Mark the state as seen before planning, so that any later entry ends the wait below.
            applied.borrow_and_update();
            let started = Instant::now();
            // A new leader checks more often at first, because it can't place tasks until it
            // notices that nodes have reconnected.
            let check_interval = check_interval_since(elected_at);

            let mut steps = Vec::new();
            if next_liveness_check <= started {
                steps.extend(self.observe_nodes(&mut planning));
                next_liveness_check = started + check_interval;
            }
            self.add_reconciliation_steps(&mut steps, &planning, &mut prepulls);
            self.cluster.handle().instruments().planning.observe(started.elapsed().as_secs_f64());

            // Balancing needs an up-to-date state, so pending steps put it off, but not forever.
            let postponement = if steps.is_empty() { Duration::ZERO } else { BALANCE_INTERVAL };
            if next_balancing + postponement <= started {
                let round_started = Instant::now();
                steps.extend(self.balance(&mut balancer, &mut planning));
                next_balancing = started + balance_interval_after(round_started.elapsed());
            }

            // The next pass waits for as long as this one took, to leave half of a CPU to others.
            let planning_time = started.elapsed();
            self.attach_log_tails(&mut steps).await;
            let has_changed_state = self.propose(steps).await;
            if has_changed_state {
                sleep(planning_time).await;
                continue;
            }

            // Nothing took effect, so wait for a new log entry, the next check, or a change of
            // leadership. Both arms are cancel safe: they only signal a change.
            tokio::select! {
                _ = timeout(check_interval, applied.changed()) => sleep(planning_time).await,
                _ = raft_status.changed() => {}
            }
        }
    }

    fn is_leading(&self, term: u64, raft_status: &mut watch::Receiver<RaftStatus>) -> bool {
        let raft_status = *raft_status.borrow_and_update();
        let is_held = self.cluster.handle().view(|state| state.identity().is_on_hold());
        raft_status.is_leader && raft_status.term == term && !is_held
    }

    /// Tells the planner which nodes are silent, and how far the migrations are. Returns the
    /// commands that record changes in the nodes' liveness.
    fn observe_nodes(&self, planning: &mut PlannerConfig) -> Vec<PlanStep> {
        let liveness = self.cluster.handle().view(|state| self.sessions.check_liveness(state));
        planning.silent = liveness.silent;
        planning.transfers = self.transfers.subscribe().borrow().clone();
        liveness.verdicts.into_iter().map(liveness_step).collect()
    }

    /// Appends the commands that reconcile the current state.
    #[tracing::instrument(name = "plan", level = "debug", skip_all)]
    fn add_reconciliation_steps(
        &self,
        steps: &mut Vec<PlanStep>,
        planning: &PlannerConfig,
        prepulls: &mut Prepulls,
    ) {
        let state = self.cluster.handle().view(State::clone);
        // `prepulls` holds back a cron job's run until its images are pulled.
        let planned = self.plan(&state, planning);
        steps.extend(planned.into_iter().filter_map(|step| prepulls.admit(&state, step)));

        // Newly requested migrations may start in the same log entry.
        let admissions = admissions_after(steps.as_slice(), &state, planning);
        steps.extend(admissions);
    }

    fn plan(&self, state: &State, planning: &PlannerConfig) -> Vec<PlanStep> {
        self.transfers
            .retain(|id| state.migration(id).is_some_and(dray_model::Migration::has_progress));
        plan(state, self.cluster.handle().now_ms(state), planning).steps
    }

    /// Runs the load balancer once. Placement and drains use the node loads computed here until its
    /// next run.
    #[tracing::instrument(level = "debug", skip_all)]
    fn balance(&self, balancer: &mut Balancer, planning: &mut PlannerConfig) -> Vec<PlanStep> {
        let started = Instant::now();
        // Frees the last round's loads first, which are as large as the new ones.
        planning.loads = Arc::default();
        planning.loads = Arc::new(self.cluster.with_metrics(|state, metrics, now_ms| {
            metrics.prune(state);
            metrics.loads(state, now_ms)
        }));

        let handle = self.cluster.handle();
        let ops = handle.view(|state| balancer.round(state, &planning.loads, handle.now_ms(state)));
        handle.instruments().balancing.observe(started.elapsed().as_secs_f64());
        tracing::debug!(
            took_ms = started.elapsed().as_millis(),
            tasks = planning.loads.tasks.len(),
            "finished a load balancing round"
        );

        ops.into_iter().map(|op| PlanStep { op, reason: "load balancing".into() }).collect()
    }

    /// Attaches the failed task's last log lines to each planned command that fails a rolling
    /// update or job run, because the task and its log are about to be replaced.
    async fn attach_log_tails(&self, steps: &mut [PlanStep]) {
        // All fetches share one deadline, because the planned commands wait for them.
        let deadline = Instant::now() + LOG_TAIL_TIMEOUT;
        for step in steps {
            let (Op::FailUpdate { failure, .. } | Op::FinishRun { failure: Some(failure), .. }) =
                &mut step.op
            else {
                continue;
            };

            let found = self.cluster.handle().view(|state| locate_failure(state, &failure.task));
            let Some(container) = found else { continue };

            let reading = fetch_log_tail(&self.agents, &container);
            match timeout_at(deadline.into(), reading).await {
                Ok(Ok(tail)) => failure.last_logs = tail,
                Ok(Err(error)) => {
                    tracing::info!(
                        task = %failure.task,
                        %error,
                        "failed to read the last log lines of a failed task"
                    )
                }
                Err(_) => {
                    tracing::info!(
                        task = %failure.task,
                        "timed out reading the last log lines of a failed task"
                    )
                }
            }
        }
    }

    /// Proposes all planned commands to Raft in order and waits for the results. Returns whether
    /// any took effect. If none did, replanning at once is pointless, because the same commands
    /// would be rejected again.
    #[tracing::instrument(level = "debug", skip_all, fields(steps = steps.len()))]
    async fn propose(&self, steps: Vec<PlanStep>) -> bool {
        for step in &steps {
            tracing::debug!(op = ?step.op, reason = step.reason, "plan");
        }
        let proposals = batch_steps(steps).into_iter().map(|op| async move {
            match self.cluster.propose_as_leader(op).await {
                Ok(Reply::Batch { done }) => done > 0,
                Ok(_) => true,
                Err(ProposeError::Refused(refusal)) => {
                    tracing::debug!(
                        %refusal,
                        "reconciliation command rejected because the cluster state has changed"
                    );
                    false
                }
                Err(error @ ProposeError::Malformed(_)) => {
                    tracing::error!(
                        %error,
                        "failed to propose a malformed reconciliation command to Raft"
                    );
                    false
                }
                Err(error) => {
                    tracing::debug!(%error, "failed to propose a reconciliation command to Raft");
                    false
                }
            }
        });

        join_all(proposals).await.into_iter().any(|did_something| did_something)
    }
}

/// Returns how often a leader that was elected at `elected_at` checks deadlines and liveness.
fn check_interval_since(elected_at: Instant) -> Duration {
    if elected_at.elapsed() < POST_ELECTION_PERIOD {
        POST_ELECTION_CHECK_INTERVAL
    } else {
        CHECK_INTERVAL
    }
}

/// Returns the time until the next balancing round, given how long the last one took.
fn balance_interval_after(round_time: Duration) -> Duration {
    (round_time * BALANCE_IDLE_FACTOR).clamp(BALANCE_INTERVAL, 5 * BALANCE_INTERVAL)
}

/// The container that has caused a task's failure, and the node that has its log.
struct FailedContainer {
    task: TaskId,
    name: String,
    node: NodeName,
    address: SocketAddr,
}

fn locate_failure(state: &State, id: &TaskId) -> Option<FailedContainer> {
    let task = state.task(id)?;
    let node = state.node_of(task)?;
    Some(FailedContainer {
        task: id.clone(),
        name: failed_container(&task.observed.containers, task.observed.last_exit),
        node: node.name.clone(),
        address: node.info.peer_address,
    })
}

/// Returns the name of the container that caused a task's failure. An empty name means the main
/// container.
fn failed_container(containers: &[ContainerStatus], task_exit: Option<Exit>) -> String {
    let ended = containers.iter().find(|one| one.last_exit.is_some() && one.last_exit == task_exit);
    // A sidecar that restarts alone doesn't set the task's exit.
    let crashed = containers.iter().find(|one| one.last_exit.is_some_and(|exit| !exit.success()));
    let unready = containers.iter().find(|one| one.running && !one.ready);

    ended.or(crashed).or(unready).map(|one| one.name.clone()).unwrap_or_default()
}

/// Fetches the last lines of a container's log. Falls back to the previous run's log if the current
/// one is empty.
async fn fetch_log_tail(
    agents: &AgentChannels,
    container: &FailedContainer,
) -> Result<String, Status> {
    for previous in [false, true] {
        let request = LogsRequest {
            task: container.task.to_string(),
            container: container.name.clone(),
            tail_lines: Some(LOG_TAIL_LINES),
            previous,
            ..LogsRequest::default()
        };
        let mut agent = agents.peer_client(&container.node, container.address)?;
        let mut responses = agent.logs(request).await?.into_inner();

        let mut tail = String::new();
        while let Some(response) = responses.message().await? {
            for line in response.lines.iter() {
                tail.push_str(&String::from_utf8_lossy(&line.text));
            }
        }

        if !tail.trim().is_empty() {
            return Ok(last_chars(&tail, LOG_TAIL_CHARS).trim_end().to_owned());
        }
    }

    Ok(String::new())
}

/// Returns the last `count` characters of a text, or all if it has fewer.
fn last_chars(text: &str, count: usize) -> &str {
    let start = text.char_indices().rev().take(count).last().map_or(0, |(offset, _)| offset);
    &text[start..]
}

fn liveness_step(op: Op) -> PlanStep {
    PlanStep { op, reason: "node liveness".into() }
}

/// Batches the planner's commands into Raft log entries of at most `STEPS_PER_ENTRY` commands each.
fn batch_steps(steps: Vec<PlanStep>) -> Vec<Op> {
    let mut ops = steps.into_iter().map(|step| step.op);
    let batches = std::iter::repeat_with(|| ops.by_ref().take(STEPS_PER_ENTRY).collect::<Vec<_>>());
    batches.take_while(|steps| !steps.is_empty()).map(|steps| Op::Batch { steps }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failure_is_blamed_on_a_crashed_sidecar() {
        let container = |name: &str, code: Option<i32>| ContainerStatus {
            name: name.to_owned(),
            running: code.is_none(),
            ready: code.is_none(),
            last_exit: code.map(|code| Exit {
                code,
                signal: 0,
                oom_killed: false,
                node_oom: false,
                at_ms: 0,
            }),
        };
        let containers =
            [container("setup", Some(0)), container("db", None), container("seed", Some(1))];

        assert_eq!(failed_container(&containers, None), "seed");
        assert_eq!(failed_container(&containers[..2], None), "");
    }
}
