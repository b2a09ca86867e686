//! Property tests: applies random commands and checks the invariants after each.

#![expect(clippy::unwrap_used, reason = "a test may panic")]

mod invariants;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use dray_model::assignment::{
    CheckpointAction, CheckpointEvent, CheckpointReport, ImageReport, MigrationReport, TaskReport,
};
use dray_model::checkpoint::{CheckpointFile, CheckpointOrigin, CheckpointStats};
use dray_model::ids::{CheckpointName, Epoch, MigrationId, NodeName, TaskId, WorkloadName};
use dray_model::migration::{DirtyTracking, MigrationStats, Milestone, Side};
use dray_model::node::{Capabilities, NodeInfo};
use dray_model::resources::ResourceAmounts;
use dray_model::spec::{Labels, MigrationOverrides, OnTimeout, WorkloadSpec};
use dray_model::{DesiredState, MigrationReason, TaskPhase};
use dray_scheduler_core::apply::is_redundant;
use dray_scheduler_core::balance::{RebalanceTrigger, balance};
use dray_scheduler_core::codec::{decode_state, encode_state};
use dray_scheduler_core::command::{CheckpointRequest, ImportedImage, NodeReport};
use dray_scheduler_core::plan::PlannerConfig;
use dray_scheduler_core::{Command, Op, Refusal, Reply, State, apply, assignment, plan};
use proptest::prelude::*;
use proptest::test_runner::FileFailurePersistence;

/// One random test step. Its numbers are mapped to nodes, workloads and other objects, so any value
/// is valid.
#[derive(Debug, Clone)]
enum Input {
    Register {
        node: u8,
        boot: u8,
    },
    Lose {
        node: u8,
    },
    DeleteNode {
        node: u8,
        force: bool,
    },
    Apply {
        workload: u8,
        replicas: u32,
        memory_mib: u64,
        never: bool,
        wait: bool,
    },
    Scale {
        workload: u8,
        replicas: u32,
    },
    Delete {
        workload: u8,
    },
    Cordon {
        node: u8,
        drain: bool,
    },
    Uncordon {
        node: u8,
    },
    Migrate {
        workload: u8,
        slot: u32,
        target: Option<u8>,
        group: u32,
        force: bool,
    },
    Rebalance {
        max_migrations: u32,
    },
    Abort {
        pick: u8,
    },
    ReportTask {
        node: u8,
        pick: u8,
        phase: TaskPhase,
        old: bool,
    },
    Milestone {
        pick: u8,
        side: Side,
        milestone: Milestone,
    },
    Stop {
        workload: u8,
        slot: u32,
    },
    Place {
        workload: u8,
        slot: u32,
        node: u8,
    },
    Checkpoint {
        workload: u8,
        slot: u32,
        stop: bool,
        base: Option<u8>,
    },
    Restore {
        pick: u8,
        as_workload: Option<u8>,
    },
    DeleteCheckpoint {
        pick: u8,
    },
    ReportCheckpoint {
        pick: u8,
        node: u8,
        event: CheckpointEvent,
    },
    Import {
        node: u8,
        digest: u8,
    },
    DeleteImage {
        pick: u8,
    },
    /// A node carries out its checkpoint and image assignments.
    SyncFiles {
        node: u8,
    },
    /// The cluster upgrades to the next cluster version, if it can.
    RaiseVersion,
    /// The leader chooses witness nodes, or finalizes its last choice.
    Witnesses {
        settle: bool,
    },
    Plan,
    SyncTasks {
        node: u8,
    },
    Wait {
        seconds: u64,
    },
}

fn input() -> impl Strategy<Value = Input> {
    let node = 0..4u8;
    let workload = 0..5u8;
    let slot = 0..3u32;
    let phase = prop_oneof![
        Just(TaskPhase::Pending),
        Just(TaskPhase::Running),
        Just(TaskPhase::BackOff),
        Just(TaskPhase::Exited),
        Just(TaskPhase::Failed),
        Just(TaskPhase::Stopped),
        Just(TaskPhase::Unknown),
    ];

    let milestone = prop_oneof![
        Just(Milestone::Prepared),
        Just(Milestone::PreCopy),
        Just(Milestone::Converged),
        Just(Milestone::Frozen),
        Just(Milestone::Restored),
        Just(Milestone::Resumed),
        Just(Milestone::Filled),
        Just(Milestone::Cleaned),
        Just(Milestone::Failed { failure: "it failed".into() }),
    ];

    let file = || CheckpointFile { digest: "sha256:a".into(), size_bytes: 1, at_ms: 1 };
    let event = prop_oneof![
        2 => Just(CheckpointEvent::Taken { file: file(), stats: CheckpointStats::default() }),
        1 => Just(CheckpointEvent::Failed { failure: "it failed".into() }),
        1 => Just(CheckpointEvent::Held { digest: "sha256:a".into() }),
        1 => Just(CheckpointEvent::Held { digest: "sha256:b".into() }),
        1 => Just(CheckpointEvent::Dropped),
    ];

    let side = prop_oneof![Just(Side::Source), Just(Side::Target)];
    let apply = (workload.clone(), 0..4u32, 100..600u64, any::<bool>(), any::<bool>());
    prop_oneof![
        2 => (node.clone(), 0..2u8).prop_map(|(node, boot)| Input::Register { node, boot }),
        2 => node.clone().prop_map(|node| Input::Lose { node }),
        1 => (node.clone(), any::<bool>()).prop_map(|(node, force)| Input::DeleteNode { node, force }),
        2 => apply.prop_map(|(workload, replicas, memory_mib, never, wait)| {
            Input::Apply { workload, replicas, memory_mib, never, wait }
        }),
        1 => (workload.clone(), 0..4u32).prop_map(|(workload, replicas)| Input::Scale { workload, replicas }),
        1 => workload.clone().prop_map(|workload| Input::Delete { workload }),
        1 => (node.clone(), any::<bool>()).prop_map(|(node, drain)| Input::Cordon { node, drain }),
        1 => node.clone().prop_map(|node| Input::Uncordon { node }),
        4 => (workload.clone(), slot.clone(), proptest::option::of(node.clone()), 1..4u32, any::<bool>())
            .prop_map(|(workload, slot, target, group, force)| {
                Input::Migrate { workload, slot, target, group, force }
            }),
        1 => (1..4u32).prop_map(|max_migrations| Input::Rebalance { max_migrations }),
        1 => any::<u8>().prop_map(|pick| Input::Abort { pick }),
        2 => (node.clone(), any::<u8>(), phase, any::<bool>())
            .prop_map(|(node, pick, phase, old)| Input::ReportTask { node, pick, phase, old }),
        6 => (any::<u8>(), side, milestone)
            .prop_map(|(pick, side, milestone)| Input::Milestone { pick, side, milestone }),
        1 => (workload.clone(), slot.clone()).prop_map(|(workload, slot)| Input::Stop { workload, slot }),
        1 => (workload.clone(), slot.clone(), node.clone())
            .prop_map(|(workload, slot, node)| Input::Place { workload, slot, node }),
        3 => (workload.clone(), slot.clone(), any::<bool>(), proptest::option::of(any::<u8>()))
            .prop_map(|(workload, slot, stop, base)| Input::Checkpoint { workload, slot, stop, base }),
        2 => (any::<u8>(), proptest::option::of(0..5u8))
            .prop_map(|(pick, as_workload)| Input::Restore { pick, as_workload }),
        1 => any::<u8>().prop_map(|pick| Input::DeleteCheckpoint { pick }),
        2 => (any::<u8>(), node.clone(), event).prop_map(|(pick, node, event)| Input::ReportCheckpoint { pick, node, event }),
        1 => (node.clone(), 0..3u8).prop_map(|(node, digest)| Input::Import { node, digest }),
        1 => any::<u8>().prop_map(|pick| Input::DeleteImage { pick }),
        5 => node.clone().prop_map(|node| Input::SyncFiles { node }),
        6 => Just(Input::Plan),
        2 => Just(Input::RaiseVersion),
        2 => any::<bool>().prop_map(|settle| Input::Witnesses { settle }),
        5 => node.prop_map(|node| Input::SyncTasks { node }),
        1 => (1..30u64).prop_map(|seconds| Input::Wait { seconds }),
    ]
}

fn node(number: u8) -> NodeName {
    format!("node-{number}").parse().unwrap()
}

fn workload(number: u8) -> WorkloadName {
    format!("w{number}").parse().unwrap()
}

fn node_info(number: u8, boot: u8) -> NodeInfo {
    NodeInfo {
        boot_id: format!("boot-{boot}"),
        labels: Labels::new(),
        capacity: ResourceAmounts {
            cpu_millis: 4000,
            memory_bytes: 1 << 30,
            pids: 1000,
            disk_bytes: 40 << 30,
        },
        peer_address: SocketAddr::from(([10, 77, 0, number], 7002)),
        underlay_ip: Ipv4Addr::new(10, 77, 0, number),
        capabilities: Capabilities {
            criu: "4.2.1".into(),
            dirty_tracking: BTreeSet::from([DirtyTracking::WriteProtect]),
            ..Capabilities::default()
        },
    }
}

/// Returns a workload's fixed type: the fourth is a job, the fifth a daemon, and the others are
/// services.
fn kind(workload: u8) -> &'static str {
    ["service", "service", "service", "job", "daemon"][usize::from(workload)]
}

fn spec(workload: u8, replicas: u32, memory_mib: u64, never: bool, wait: bool) -> WorkloadSpec {
    let kind = kind(workload);
    let job = serde_json::json!({"completions": replicas.max(1), "parallelism": 2, "activeDeadline": "60s"});
    let spec: WorkloadSpec = serde_json::from_value(serde_json::json!({
        "kind": kind, "replicas": if kind == "service" { replicas } else { 1 },
        "job": if kind == "job" { job } else { serde_json::Value::Null },
        "maxUnavailable": if never { serde_json::json!(1) } else { serde_json::Value::Null },
        "template": {"containers": [{
            "name": "main", "image": "redis:7",
            "volumes": if never || wait { serde_json::json!([{"name": "data", "mountPath": "/data", "replicas": 1 + memory_mib % 2}]) } else { serde_json::json!([]) },
            "resources": {"requests": {"memory": format!("{memory_mib}Mi")}},
        }]},
        "migration": {"mode": if never { "never" } else { "auto" }},
        "onNodeLoss": if wait { "wait" } else if never { "restart" } else { "restore" },
        "checkpoint": if replicas == 2 { serde_json::json!({"interval": "10s", "keep": 2}) } else { serde_json::Value::Null },
    }))
    .unwrap();

    spec.with_defaults()
}

fn import(number: u8, digest: u8) -> Op {
    let digest = format!("sha256:{digest}");
    Op::ImportImage(ImportedImage {
        node: node(number),
        reference: "redis:7".into(),
        digest,
        size_bytes: 1,
        charge: None,
        volumes: Vec::new(),
    })
}

fn report_op(
    node: &NodeName,
    session: u64,
    tasks: Vec<TaskReport>,
    migrations: Vec<MigrationReport>,
    checkpoints: Vec<CheckpointReport>,
) -> Op {
    let images = vec![];
    let all_checkpoints = false;
    let discarded_volumes = vec![];
    let replicas = vec![];

    Op::Report(NodeReport {
        node: node.clone(),
        session,
        tasks,
        migrations,
        images,
        checkpoints,
        all_checkpoints,
        discarded_volumes,
        replicas,
        disk_pressure: None,
        failures: None,
    })
}

/// Two Raft replicas that apply the same log, and the history needed to check invariants.
struct World {
    state: State,
    other: State,
    now_ms: u64,
    /// For each task, the highest epoch assigned to any node.
    given: BTreeMap<TaskId, Epoch>,
    /// For each task, the highest epoch that a migration reserved for its target.
    offered: BTreeMap<TaskId, Epoch>,
}

impl World {
    fn new() -> World {
        let state = State::new("10.88.0.0/24".parse().unwrap());
        let given = BTreeMap::new();
        let offered = BTreeMap::new();
        let mut world = World { other: state.clone(), state, now_ms: 1_000_000, given, offered };

        // Initial state: three nodes running two tasks.
        let nodes = (0..3).map(|node| Input::Register { node, boot: 0 });
        let spec =
            Input::Apply { workload: 0, replicas: 2, memory_mib: 200, never: false, wait: false };
        let obey = (0..3).map(|node| Input::SyncTasks { node });
        for input in nodes {
            world.run(&input).unwrap();
        }

        world.apply(import(0, 0)).unwrap().unwrap();
        for input in [spec, Input::Plan, Input::Plan].into_iter().chain(obey) {
            world.run(&input).unwrap();
        }

        world
    }

    /// Applies one entry on both replicas and checks all invariants.
    fn apply(&mut self, op: Op) -> Result<Result<Reply, Refusal>, TestCaseError> {
        self.now_ms += 1;
        let command = Command::new(self.now_ms, op);
        let before = self.state.clone();
        let index = before.applied() + 1;
        let outcome = apply(&mut self.state, index, &command);

        if is_redundant(&before, &command.op) {
            prop_assert!(
                outcome.changes.is_empty(),
                "a redundant command changed {:?}",
                outcome.changes
            );
        }

        // The second replica applies the entry after an encode/decode round trip.
        let bytes = dray_scheduler_core::codec::encode_command(&command).unwrap();
        let same = dray_scheduler_core::codec::decode_command(&bytes).unwrap();
        let second = apply(&mut self.other, index, &same);
        prop_assert_eq!(&outcome, &second, "replicas differ");

        if outcome.result.is_err() {
            prop_assert!(outcome.changes.is_empty(), "a refusal changed {:?}", outcome.changes);
            prop_assert_eq!(before.tasks(), self.state.tasks(), "a refusal changed tasks");
            prop_assert_eq!(
                before.migrations(),
                self.state.migrations(),
                "a refusal changed migrations"
            );

            prop_assert_eq!(
                before.checkpoints(),
                self.state.checkpoints(),
                "a refusal changed checkpoints"
            );
        }

        invariants::check_all(&before, &self.state)?;
        invariants::only_affected_assignments_change(&before, &self.state, &outcome.affected)?;
        self.epochs_only_grow(&before)?;

        Ok(outcome.result)
    }

    /// Checks that each epoch is assigned once and that epochs only increase, even across tasks of
    /// the same name. An epoch reserved by a migration is assigned only by that migration's commit.
    fn epochs_only_grow(&mut self, before: &State) -> Result<(), TestCaseError> {
        for task in self.state.tasks().values().filter(|task| task.node.is_some()) {
            let old = before.task(&task.id).filter(|old| old.node.is_some());
            let same_right =
                old.is_some_and(|old| old.epoch == task.epoch && old.node == task.node);
            let highest = self.given.entry(task.id.clone()).or_default();
            if same_right {
                prop_assert_eq!(task.epoch, *highest, "the epoch of {} regressed", task.id);
                continue;
            }

            prop_assert!(
                task.epoch > *highest,
                "{} was assigned epoch {} again",
                task.id,
                task.epoch
            );

            *highest = task.epoch;
            let committed = task.migration.is_some();
            let offered = self.offered.get(&task.id).copied().unwrap_or_default();
            prop_assert!(
                committed || task.epoch > offered,
                "{} was assigned an epoch reserved by a migration",
                task.id
            );
        }

        for migration in self.state.migrations().values() {
            let offered = self.offered.entry(migration.task.clone()).or_default();
            *offered = migration.epoch.next().max(*offered);
        }

        Ok(())
    }

    fn run(&mut self, input: &Input) -> Result<(), TestCaseError> {
        match input {
            Input::Plan => self.plan(),
            Input::SyncTasks { node: number } => self.sync_tasks(&node(*number)),
            Input::SyncFiles { node: number } => self.sync_files(&node(*number)),
            Input::RaiseVersion => self
                .apply(Op::RaiseClusterVersion { to: self.state.cluster_version().next() })
                .map(drop),
            Input::Wait { seconds } => {
                self.now_ms += seconds * 1000;
                Ok(())
            }
            simple => match self.op(simple) {
                Some(op) => self.apply(op).map(drop),
                None => Ok(()),
            },
        }
    }

    /// Plans and applies the steps immediately, checking that every step is accepted.
    fn plan(&mut self) -> Result<(), TestCaseError> {
        let plan = plan(&self.state, self.now_ms, &PlannerConfig::default());
        prop_assert_eq!(
            &plan,
            &dray_scheduler_core::plan(&self.other, self.now_ms, &PlannerConfig::default())
        );

        let admissions =
            plan::admissions_after(&plan.steps, &self.state, &PlannerConfig::default());
        for step in plan.steps.into_iter().chain(admissions) {
            let refusal = self.apply(step.op.clone())?.err();
            prop_assert_eq!(refusal, None, "planned step {:?} was rejected", step);
        }

        Ok(())
    }

    fn image(&self, pick: u8) -> Option<String> {
        let images = self.state.images();
        images.keys().nth(usize::from(pick) % images.len().max(1)).cloned()
    }

    fn witness_op(&self, settle: bool) -> Op {
        if settle {
            return Op::PruneWitnessSets { since: self.state.witnesses().since() };
        }
        let idle = |name: &&NodeName| self.state.tasks_on(name).count() < 2;
        Op::ChooseWitnesses { members: self.state.nodes().keys().filter(idle).cloned().collect() }
    }

    fn sync_tasks(&mut self, name: &NodeName) -> Result<(), TestCaseError> {
        let Some(session) = self.state.session(name) else { return Ok(()) };
        let tasks = assignment(&self.state, name).tasks.into_values().map(|task| {
            let phase = if task.desired == DesiredState::Run {
                TaskPhase::Running
            } else {
                TaskPhase::Stopped
            };
            TaskReport::new(task.task, task.epoch, phase, self.now_ms)
        });
        let tasks = tasks.collect();
        self.apply(report_op(name, session, tasks, vec![], vec![])).map(drop)
    }

    /// Reports that a node has taken or stored all its assigned checkpoints and images, and dropped
    /// all others.
    fn sync_files(&mut self, name: &NodeName) -> Result<(), TestCaseError> {
        let Some(session) = self.state.session(name) else { return Ok(()) };
        let assigned = assignment(&self.state, name).checkpoints;
        let gone = self.state.checkpoints().values().filter(|c| !assigned.contains_key(&c.name));
        let dropped = gone.filter(|c| c.holders.contains(name)).map(|c| CheckpointReport {
            checkpoint: c.name.clone(),
            event: CheckpointEvent::Dropped,
        });
        let mut reports: Vec<_> = dropped.collect();

        let done = assigned.into_values().map(|c| {
            let event = match c.action {
                CheckpointAction::Take { .. } => CheckpointEvent::Taken {
                    file: CheckpointFile {
                        digest: "sha256:a".into(),
                        size_bytes: 1,
                        at_ms: self.now_ms,
                    },
                    stats: CheckpointStats::default(),
                },
                CheckpointAction::Keep { file } => CheckpointEvent::Held { digest: file.digest },
            };

            CheckpointReport { checkpoint: c.checkpoint, event }
        });
        reports.extend(done);
        self.apply(report_op(name, session, vec![], vec![], reports))?.ok();

        let images = assignment(&self.state, name).images.into_values();
        let images = images.map(|image| ImageReport {
            reference: image.reference,
            digest: image.digest,
            size_bytes: 1,
            removed: image.unused,
            volumes: Vec::new(),
        });

        let mut op = report_op(name, session, vec![], vec![], vec![]);
        if let Op::Report(NodeReport { images: message, .. }) = &mut op {
            message.extend(images);
        }

        self.apply(op).map(drop)
    }

    fn op(&self, input: &Input) -> Option<Op> {
        let task = |number: &u8, slot: &u32| TaskId { workload: workload(*number), slot: *slot };
        Some(match input {
            Input::Register { node: n, boot } => {
                Op::RegisterNode { name: node(*n), info: Box::new(node_info(*n, *boot)) }
            }
            Input::Lose { node: n } => Op::MarkNodeLost {
                node: node(*n),
                session: self.state.session(&node(*n)).unwrap_or(0),
            },
            Input::DeleteNode { node: n, force } => {
                Op::DeleteNode { node: node(*n), force: *force }
            }
            Input::Apply { workload: w, replicas, memory_mib, never, wait } => Op::ApplyWorkload {
                name: workload(*w),
                labels: Labels::new(),
                spec: Box::new(spec(*w, *replicas, *memory_mib, *never, *wait)),
            },
            Input::Scale { workload: w, replicas } => {
                Op::ScaleWorkload { name: workload(*w), replicas: *replicas }
            }
            Input::Delete { workload: w } => {
                Op::DeleteWorkload { name: workload(*w), volumes: false }
            }
            Input::Cordon { node: n, drain: true } => Op::Drain { node: node(*n) },
            Input::Cordon { node: n, drain: false } => Op::Cordon { node: node(*n) },
            Input::Uncordon { node: n } => Op::Uncordon { node: node(*n) },
            Input::Rebalance { max_migrations } => self.rebalance(*max_migrations),
            Input::Migrate { workload: w, slot, target, group, force } => Op::CreateMigration {
                tasks: (*slot..slot + group).map(|slot| task(w, &slot)).collect(),
                target: target.map(node),
                overrides: Box::new(MigrationOverrides {
                    on_timeout: Some(on_timeout(*force, *slot)),
                    timeout: Some(Duration::from_secs(30)),
                    ..MigrationOverrides::default()
                }),
                reason: MigrationReason::User,
                chosen: None,
            },
            Input::Abort { pick } => {
                Op::AbortMigration { id: self.pick(*pick)?, failure: "user".into() }
            }
            Input::Stop { workload: w, slot } => Op::StopTask { task: task(w, slot) },
            Input::Place { workload: w, slot, node: n } => {
                Op::Place { task: task(w, slot), node: node(*n) }
            }
            Input::ReportTask { node: n, pick, phase, old } => {
                self.task_report(&node(*n), *pick, *phase, *old)?
            }
            Input::Milestone { pick, side, milestone } => {
                self.milestone(*pick, *side, milestone)?
            }
            Input::Checkpoint { workload: w, slot, stop, base } => {
                Op::CreateCheckpoint(CheckpointRequest {
                    task: task(w, slot),
                    name: None,
                    leave_running: !stop,
                    base: base.and_then(|pick| self.checkpoint(pick)),
                    origin: CheckpointOrigin::User,
                })
            }
            Input::Restore { pick, as_workload } => Op::RestoreCheckpoint {
                name: self.checkpoint(*pick)?,
                as_workload: as_workload.map(workload),
                allow_file_renumbering: false,
            },
            Input::DeleteCheckpoint { pick } => {
                Op::DeleteCheckpoint { name: self.checkpoint(*pick)? }
            }
            Input::ReportCheckpoint { pick, node: n, event } => {
                let report =
                    CheckpointReport { checkpoint: self.checkpoint(*pick)?, event: event.clone() };
                report_op(&node(*n), self.state.session(&node(*n))?, vec![], vec![], vec![report])
            }
            Input::Witnesses { settle } => self.witness_op(*settle),
            Input::Import { node: n, digest } => import(*n, *digest),
            Input::DeleteImage { pick } => Op::DeleteImage { reference: self.image(*pick)? },
            Input::RaiseVersion
            | Input::Plan
            | Input::SyncTasks { .. }
            | Input::SyncFiles { .. }
            | Input::Wait { .. } => {
                return None;
            }
        })
    }

    /// Picks an existing checkpoint.
    fn checkpoint(&self, pick: u8) -> Option<CheckpointName> {
        let names: Vec<_> = self.state.checkpoints().keys().collect();
        names.get(usize::from(pick) % names.len().max(1)).map(|name| (*name).clone())
    }

    /// Picks one of the three newest migrations.
    fn pick(&self, pick: u8) -> Option<MigrationId> {
        let ids: Vec<MigrationId> = self.state.migrations().keys().rev().take(3).copied().collect();
        ids.get(usize::from(pick) % ids.len().max(1)).copied()
    }

    /// Returns the command that the API proposes for `clusterctl rebalance`.
    fn rebalance(&self, max_migrations: u32) -> Op {
        let trigger = RebalanceTrigger::User(max_migrations);
        let chosen = balance(&self.state, &Default::default(), self.now_ms, trigger).migrations;
        Op::Rebalance { trigger, chosen }
    }

    /// Drives a migration through all its phases to completion.
    fn complete(&mut self, id: MigrationId) -> Result<(), TestCaseError> {
        let migration = self.state.migration(id).unwrap().clone();
        let nodes = [&migration.source, &migration.target];
        let limits = nodes.map(|node| (node.clone(), u32::MAX)).into();
        self.apply(Op::ReserveMigration { id, limits, link_limit: None })?.unwrap();

        for (side, milestone) in [
            (Side::Target, Milestone::Prepared),
            (Side::Target, Milestone::Restored),
            (Side::Target, Milestone::Resumed),
            (Side::Source, Milestone::Cleaned),
        ] {
            let name = if side == Side::Source { &migration.source } else { &migration.target };
            let report = MigrationReport {
                migration: id,
                side,
                milestone,
                stats: MigrationStats::default(),
            };
            let session = self.state.session(name).unwrap();
            self.apply(report_op(name, session, vec![], vec![report], vec![]))?.unwrap();
        }

        Ok(())
    }

    /// Builds a report from any node about any task, which may be false.
    fn task_report(&self, name: &NodeName, pick: u8, phase: TaskPhase, old: bool) -> Option<Op> {
        let tasks: Vec<_> = self.state.tasks().values().collect();
        let task = tasks.get(usize::from(pick) % tasks.len().max(1))?;
        let epoch = Epoch(task.epoch.0.saturating_sub(u64::from(old)));
        let report = TaskReport::new(task.id.clone(), epoch, phase, self.now_ms);
        let session = self.state.session(name)?;
        Some(report_op(name, session, vec![report], vec![], vec![]))
    }

    fn milestone(&self, pick: u8, side: Side, milestone: &Milestone) -> Option<Op> {
        let migration = self.state.migration(self.pick(pick)?)?;
        let name = if side == Side::Source { &migration.source } else { &migration.target };
        let report = MigrationReport {
            migration: migration.id,
            side,
            milestone: milestone.clone(),
            stats: MigrationStats::default(),
        };
        let session = self.state.session(name)?;
        Some(report_op(name, session, vec![], vec![report], vec![]))
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 48,
        failure_persistence: Some(Box::new(FileFailurePersistence::Direct("tests/properties.regressions"))),
        ..ProptestConfig::default()
    })]

    #[test]
    fn random_commands_keep_invariants(inputs in proptest::collection::vec(input(), 1..120)) {
        let mut world = World::new();
        for (step, input) in inputs.iter().enumerate() {
            world.run(input)?;
            if step % 16 == 0 {
                // A replica that restarts from a snapshot has an identical state.
                let bytes = encode_state(&world.other).unwrap();
                let restored = decode_state(&bytes).unwrap();
                prop_assert_eq!(&restored, &world.other, "the snapshot round trip changed the state");
                world.other = restored;
            }
        }
        prop_assert_eq!(encode_state(&world.state).unwrap(), encode_state(&world.other).unwrap());
    }

    #[test]
    fn planner_converges(inputs in proptest::collection::vec(input(), 1..60)) {
        let mut world = World::new();
        for input in &inputs {
            world.run(input)?;
        }
        let quiet = (0..50).any(|_| {
            let idle = plan(&world.state, world.now_ms, &PlannerConfig::default()).is_empty();
            idle || world.plan().is_err()
        });
        prop_assert!(quiet, "the planner doesn't converge");
    }
    #[test]
    fn balancer_converges(inputs in proptest::collection::vec(input(), 1..60)) {
        let mut world = World::new();
        for input in &inputs {
            world.run(input)?;
        }
        for _ in 0..50 {
            let op = world.rebalance(100);
            let Op::Rebalance { chosen, .. } = &op else { panic!("{op:?}") };
            let moves = chosen.len();
            let reply = world.apply(op)?;
            let Ok(Reply::Migrations { ids }) = reply else { panic!("{reply:?}") };
            prop_assert_eq!(ids.len(), moves, "a planned migration was rejected");
            if ids.is_empty() {
                return Ok(());
            }
            ids.into_iter().try_for_each(|id| world.complete(id))?;
        }
        prop_assert!(false, "the balancer doesn't converge");
    }
}

/// Picks a migration's timeout policy from the test inputs.
fn on_timeout(force: bool, slot: u32) -> OnTimeout {
    match (force, slot % 2) {
        (true, 0) => OnTimeout::Force,
        (true, _) => OnTimeout::PostCopy,
        (false, _) => OnTimeout::Cancel,
    }
}
