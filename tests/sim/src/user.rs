//! A simulated user who writes, reads, and issues random cluster operations.
//!
//! A workload named "counter" has no tasks and serves as a counter, stored in a label. Each
//! increment is retried with the same request ID until it is acknowledged. No read may return less
//! than the value acknowledged before the read started.

use std::collections::BTreeMap;
use std::time::Duration;

use dray_model::MigrationReason;
use dray_model::checkpoint::CheckpointOrigin;
use dray_model::ids::{CheckpointName, MigrationId, NodeName, TaskId};
use dray_model::job::JobPolicy;
use dray_model::spec::{
    Labels, MigrationMode, MigrationOverrides, OnTimeout, WorkloadKind, WorkloadSpec,
};
use dray_scheduler_core::balance::RebalanceTrigger;
use dray_scheduler_core::command::{CheckpointRequest, ImportedImage};
use dray_scheduler_core::{Command, Op, Reply, State};

use crate::events::{Host, SimEvent};
use crate::fabric::Fabric;
use crate::history::History;
use crate::messages::{Packet, UserRequest, UserResponse};
use crate::names::{JOB, name, workload};
use crate::tenants;
use crate::violation::InvariantViolation;

/// How long the user waits for a response before retrying on a random scheduler.
const REQUEST_TIMEOUT_MS: u64 = 1_500;

/// The `maxLag` of replicated volumes. Short, so that some failovers have to wait.
pub const MAX_LAG: Duration = Duration::from_secs(20);

/// The simulated API client.
#[derive(Debug)]
pub struct User {
    nodes: u64,
    number: u64,
    /// The highest counter value that was acknowledged.
    pub acknowledged: u64,
    writing: Option<(u64, u64)>,
    /// All reads and writes of the counter.
    pub history: History,
    /// The minimum value that each pending read must return, by request number.
    reading: BTreeMap<u64, u64>,
    /// Whether the workloads' image has been imported.
    imported: bool,
    importing: u64,
    migrations: Vec<MigrationId>,
    checkpoints: Vec<CheckpointName>,
    version: u64,
    /// Powered-off nodes still to be deleted, each with a number that makes its deletion's request
    /// ID unique.
    to_delete: BTreeMap<u64, u64>,
    /// Unanswered node deletions: the node ID by request number.
    deleting: BTreeMap<u64, u64>,
    /// Whether the user has stopped issuing random operations and only reapplies the desired state,
    /// so that the cluster can converge.
    pub quiet: bool,
    /// Whether the user has stopped changing workloads and nodes, and only writes and reads the
    /// counter.
    pub counter_only: bool,
    /// Whether [`tenants`] use the cluster too.
    pub has_tenants: bool,
}

impl User {
    /// Creates a user for a cluster with `nodes` nodes.
    pub fn new(nodes: u64) -> User {
        User {
            nodes,
            number: 0,
            acknowledged: 0,
            writing: None,
            history: History::default(),
            reading: BTreeMap::new(),
            imported: false,
            importing: 0,
            migrations: Vec::new(),
            checkpoints: Vec::new(),
            version: 0,
            to_delete: BTreeMap::new(),
            deleting: BTreeMap::new(),
            quiet: false,
            counter_only: false,
            has_tenants: false,
        }
    }

    /// Performs the user's next action and schedules the one after it.
    pub fn step(&mut self, fabric: &mut Fabric) {
        let wait_ms = fabric.rng.range(50..500);
        fabric.after(wait_ms, SimEvent::User);
        self.write(fabric);
        self.delete(fabric);

        if fabric.rng.chance(300) {
            let number = self.send_request(None, fabric);
            self.reading.insert(number, self.acknowledged);
            self.history.start_read(number);
        }

        if self.counter_only {
            return;
        }

        if !self.imported {
            self.importing = self.number + 1;
            let reference = "app:1".into();
            let digest = "sha256:a".into();
            self.submit(
                Op::ImportImage(ImportedImage {
                    node: name(1),
                    reference,
                    digest,
                    size_bytes: 1,
                    charge: None,
                    volumes: Vec::new(),
                }),
                fabric,
            );
        } else if self.quiet || fabric.rng.chance(50) {
            self.apply_baseline(fabric);
        } else if fabric.rng.chance(400) {
            let op = self.random_op(fabric);
            self.submit(op, fabric);
        } else if self.has_tenants {
            let op = tenants::random_op(&mut fabric.rng);
            self.submit_as(Some(tenants::USER.into()), op, fabric);
        }
    }

    /// Marks a powered-off node for deletion. The user assumes that it won't come back.
    pub fn schedule_deletion(&mut self, node: u64) {
        self.to_delete.insert(node, self.number);
    }

    /// Whether the cluster has acknowledged the node's deletion, or none is pending.
    pub fn has_deleted(&self, node: u64) -> bool {
        !self.to_delete.contains_key(&node)
    }

    /// Repeats each pending node deletion until it is acknowledged. Retries share a request ID, so
    /// a late duplicate can't delete a node that has rejoined.
    fn delete(&mut self, fabric: &mut Fabric) {
        for (node, order) in self.to_delete.clone() {
            let op = Op::DeleteNode { node: name(node), force: true };
            let request_id = Some(format!("delete-{node}-{order}"));
            let number = self.send_request(
                Some(Command { now_ms: 0, request_id, op, by: None, precondition: None }),
                fabric,
            );
            self.deleting.insert(number, node);
        }
    }

    /// Applies the baseline state: three `web` tasks that restart on node loss, one `db` task that
    /// waits, no paused rollouts, and no cordoned nodes.
    fn apply_baseline(&mut self, fabric: &mut Fabric) {
        if self.quiet {
            for name in ["copy", JOB] {
                self.submit(Op::DeleteWorkload { name: workload(name), volumes: false }, fabric);
            }
        } else {
            self.submit(job(self.version), fabric);
        }

        if self.has_tenants && self.quiet {
            for op in tenants::cleanup() {
                self.submit(op, fabric);
            }
        } else if self.has_tenants {
            self.submit(tenants::setup(), fabric);
        }

        self.submit(apply("web", 3, self.version, "restart"), fabric);
        self.submit(apply("db", 1, 0, "wait"), fabric);
        for name in ["web", "db"] {
            self.submit(Op::PauseUpdate { name: workload(name), paused: false }, fabric);
        }

        for node in 1..=self.nodes {
            self.submit(Op::Uncordon { node: name(node) }, fabric);
        }
    }

    fn random_op(&mut self, fabric: &mut Fabric) -> Op {
        let node = name(fabric.rng.range(1..self.nodes + 1));
        match fabric.rng.range(0..20) {
            0 => Op::Drain { node },
            1 => Op::Uncordon { node },
            2 => {
                let replicas = u32::try_from(fabric.rng.range(0..5)).unwrap_or(1);
                Op::ScaleWorkload { name: workload("web"), replicas }
            }
            3 => {
                self.version += 1;
                let loss = fabric.rng.pick(&["restart", "restore"]).unwrap_or("restart");
                apply("web", 3, self.version, loss)
            }
            4 if fabric.rng.chance(300) => {
                Op::DeleteWorkload { name: workload("web"), volumes: false }
            }
            6 | 7 => {
                let replicas = u32::from(fabric.rng.chance(750));
                apply("db", replicas, 0, if fabric.rng.chance(700) { "restart" } else { "wait" })
            }
            5 => {
                let id = fabric.rng.pick(&self.migrations).unwrap_or(MigrationId(1));
                Op::AbortMigration { id, failure: "cancelled by the user".into() }
            }
            13 => {
                let task = some_task(fabric.rng.range(0..4));
                let reason = MigrationReason::Consolidation { node: node.clone() };
                let chosen = vec![dray_scheduler_core::command::PlannedMigration {
                    task,
                    target: node,
                    reason,
                }];
                Op::Rebalance { trigger: RebalanceTrigger::User(1), chosen }
            }
            14..18 => self.checkpoint(fabric),
            18 if fabric.rng.chance(500) => {
                Op::PauseUpdate { name: workload("web"), paused: fabric.rng.chance(500) }
            }
            19 if fabric.rng.chance(200) => Op::RestartWorkload { name: workload(JOB) },
            19 if fabric.rng.chance(400) => {
                Op::RestartTask { task: some_task(fabric.rng.range(0..4)) }
            }
            18 => Op::UndoWorkload { name: workload("web"), to: None },
            _ => {
                let target = fabric.rng.chance(700).then_some(node);
                random_migration(fabric, target)
            }
        }
    }

    /// Returns a random checkpoint operation: create, delete or restore.
    fn checkpoint(&mut self, fabric: &mut Fabric) -> Op {
        let known = fabric.rng.pick(&self.checkpoints).filter(|_| fabric.rng.chance(600));
        let Some(name) = known else {
            let base = fabric.rng.pick(&self.checkpoints).filter(|_| fabric.rng.chance(400));
            let task = some_task(fabric.rng.range(0..4));
            let leave_running = fabric.rng.chance(700);
            return Op::CreateCheckpoint(CheckpointRequest {
                task,
                name: None,
                leave_running,
                base,
                origin: CheckpointOrigin::User,
            });
        };
        if fabric.rng.chance(300) {
            return Op::DeleteCheckpoint { name };
        }

        let as_workload = fabric.rng.chance(200).then(|| workload("copy"));
        Op::RestoreCheckpoint { name, as_workload, allow_file_renumbering: false }
    }

    /// Retries the pending counter increment if it has timed out, or starts the next one.
    fn write(&mut self, fabric: &mut Fabric) {
        let waits =
            self.writing.is_some_and(|(_, sent_ms)| fabric.now_ms - sent_ms < REQUEST_TIMEOUT_MS);
        if waits {
            return;
        }

        let count = self.acknowledged + 1;
        self.history.start_write(count);
        let mut labels = Labels::new();
        labels.insert("count".into(), count.to_string());

        let name = workload("counter");
        let op = Op::ApplyWorkload { name, labels, spec: Box::new(spec(0, 0, "restart")) };
        let command = Command {
            now_ms: 0,
            request_id: Some(format!("counter-{count}")),
            op,
            by: None,
            precondition: None,
        };
        let number = self.send_request(Some(command), fabric);
        self.writing = Some((number, fabric.now_ms));
    }

    /// Sends an operation once, without retries. Any outcome is acceptable.
    fn submit(&mut self, op: Op, fabric: &mut Fabric) {
        self.submit_as(None, op, fabric);
    }

    fn submit_as(&mut self, by: Option<String>, op: Op, fabric: &mut Fabric) {
        let request_id = Some(format!("order-{}", self.number));
        self.send_request(
            Some(Command { now_ms: 0, request_id, op, by, precondition: None }),
            fabric,
        );
    }

    fn send_request(&mut self, command: Option<Command>, fabric: &mut Fabric) -> u64 {
        self.number += 1;
        let to = Host::Scheduler(fabric.rng.range(1..4));
        let request = UserRequest { number: self.number, command };
        fabric.send(Host::User, to, Packet::Request(Box::new(request)));
        self.number
    }

    /// Handles a scheduler's response. Fails if a read misses an acknowledged write.
    pub fn on_response(
        &mut self,
        answer: UserResponse,
        fabric: &mut Fabric,
    ) -> Result<(), InvariantViolation> {
        match answer {
            UserResponse::Unavailable { request } => self.forget(request, fabric),
            UserResponse::Written { request, result } => match result {
                Some(Ok(reply)) => self.on_success(request, &reply),
                Some(Err(_)) | None => self.forget(request, fabric),
            },
            UserResponse::Read { request, value } => {
                let floor = self.reading.remove(&request);
                if let Some(value) = value {
                    self.history.finish_read(request, value);
                }

                if let (Some(floor), Some(value)) = (floor, value)
                    && value < floor
                {
                    return Err(InvariantViolation::WriteLost { acknowledged: floor, read: value });
                }
            }
        }

        Ok(())
    }

    /// Abandons a failed request. If it was the pending counter increment, the next step retries
    /// it.
    fn forget(&mut self, request: u64, fabric: &Fabric) {
        self.reading.remove(&request);
        if let Some((number, sent_ms)) = &mut self.writing
            && *number == request
        {
            *sent_ms = fabric.now_ms.saturating_sub(REQUEST_TIMEOUT_MS);
        }
    }

    fn on_success(&mut self, request: u64, reply: &Reply) {
        if self.writing.is_some_and(|(number, _)| number == request) {
            self.acknowledged += 1;
            self.history.finish_write(self.acknowledged);
            self.writing = None;
        }

        if let Some(node) = self.deleting.remove(&request) {
            self.to_delete.remove(&node);
            self.deleting.retain(|_, other| *other != node);
        }

        self.imported |= request == self.importing;
        if let Reply::Migrations { ids } = reply {
            self.migrations.extend(ids);
        }
        if let Reply::Checkpoint { name } = reply {
            self.checkpoints.push(name.clone());
        }
    }
}

/// Returns a request to migrate one task, or several as a migration group, with random parameters.
fn random_migration(fabric: &mut Fabric, target: Option<NodeName>) -> Op {
    let members = if fabric.rng.chance(350) { fabric.rng.range(2..4) } else { 1 };
    let first = fabric.rng.range(0..4);
    let mode = [
        None,
        Some(MigrationMode::PreCopy),
        Some(MigrationMode::StopCopy),
        Some(MigrationMode::PostCopy),
    ];

    let overrides = MigrationOverrides {
        mode: fabric.rng.pick(&mode).flatten(),
        // Sometimes shorter than the time to send a single page.
        downtime_budget: Some(Duration::from_millis(fabric.rng.range(20..200))),
        timeout: Some(Duration::from_millis(fabric.rng.range(1_000..15_000))),
        on_timeout: fabric.rng.pick(&[OnTimeout::Cancel, OnTimeout::Force, OnTimeout::PostCopy]),
        ..MigrationOverrides::default()
    };

    Op::CreateMigration {
        tasks: (first..first + members).map(some_task).collect(),
        target,
        overrides: Box::new(overrides),
        reason: MigrationReason::User,
        chosen: None,
    }
}

/// Returns one of the four baseline tasks: `web-0` to `web-2`, or `db-0`.
fn some_task(number: u64) -> TaskId {
    let slot = u32::try_from(number % 4).unwrap_or(0);
    TaskId { workload: workload(if slot == 3 { "db" } else { "web" }), slot: slot % 3 }
}

/// Reads the user's counter from the replicated state.
pub fn counter_value(state: &State) -> u64 {
    let label = state
        .workload(&workload("counter"))
        .and_then(|counter| counter.labels.get("count").cloned());
    label.and_then(|text| text.parse().ok()).unwrap_or(0)
}

fn apply(name: &str, replicas: u32, version: u64, loss: &str) -> Op {
    let mut spec = Box::new(spec(replicas, version, loss));
    if name == "db" {
        // The node loss policy is random, so the volumes are often replicated.
        let copies = if loss == "restart" { 2 } else { 1 };
        let max_lag = (copies > 1).then(|| format!("{}s", MAX_LAG.as_secs()));
        let volume = |name| serde_json::json!({"name": name, "mountPath": format!("/{name}"), "replicas": copies, "replicationInterval": "5s", "maxLag": max_lag});
        let volume = serde_json::json!([volume("data"), volume("wal")]);
        spec.template.containers[0].volumes =
            serde_json::from_value(volume).expect("valid volumes");
    }
    Op::ApplyWorkload { name: workload(name), labels: Labels::new(), spec }
}

/// Returns the operation that applies the job: three completions, two in parallel. Each `version`
/// starts a new run.
fn job(version: u64) -> Op {
    let mut spec = spec(3, version, "restart");
    // Request no resources, so that other workloads have capacity to migrate.
    spec.template.containers[0].resources = Default::default();
    spec.kind = WorkloadKind::Job;
    spec.update = Default::default();

    spec.job = Some(JobPolicy {
        completions: 3,
        parallelism: 2,
        active_deadline: None,
        ttl_after_finished: None,
    });
    let spec = Box::new(spec.with_defaults());
    Op::ApplyWorkload { name: workload(JOB), labels: Labels::new(), spec }
}

/// Builds a service spec. With the `restore` node loss policy, it also takes periodic checkpoints.
fn spec(replicas: u32, version: u64, loss: &str) -> WorkloadSpec {
    let policy = (loss == "restore").then(|| serde_json::json!({"interval": "5s", "keep": 2}));
    let update = match version % 2 {
        0 => serde_json::json!({}),
        _ => serde_json::json!({"minReady": "2s", "progressDeadline": "30s"}),
    };

    serde_json::from_value(serde_json::json!({
        "kind": "service", "replicas": replicas,
        "template": {
            "containers": [{
                "name": "main", "image": "app:1",
                "env": [{"name": "VERSION", "value": version.to_string()}],
                "resources": {"requests": {"memory": "200Mi"}},
            }],
            "restart": {"backoff": "200ms", "backoffMax": "2s"},
        },
        "migration": {"timeout": "20s"},
        "update": update,
        "onNodeLoss": loss,
        "lease": if version % 3 == 1 { "12s" } else { "0s" },
        "checkpoint": policy,
    }))
    .expect("a valid spec")
}
