//! A fault-free cluster model for testing the load balancer. It uses the production state machine,
//! metrics and planner, with nodes that share their CPUs in proportion to task demand. The planner
//! sees only actual usage, not demand. Migrations are instantaneous.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};

use dray_model::assignment::{MigrationReport, TaskReport};
use dray_model::migration::{DirtyTracking, Milestone, Side};
use dray_model::node::{Capabilities, NodeInfo};
use dray_model::placement::CountedResources;
use dray_model::resources::ResourceAmounts;
use dray_model::usage::{NodeUsage, TaskUsage, UsageHistories, UsageHistory, millis};
use dray_model::{
    DesiredState, Migration, MigrationPhase, NodeName, TaskId, TaskPhase, WorkloadName,
};
use dray_scheduler_core::balance::Balancer;
use dray_scheduler_core::command::{ImportedImage, NodeReport};
use dray_scheduler_core::load::{ClusterLoad, Metrics};
use dray_scheduler_core::plan::PlannerConfig;
use dray_scheduler_core::{Command, Op, Refusal, Reply, State, apply, plan};
use serde_json::{Value, json};

/// A task's resource demand: CPU cores and bytes of memory.
pub type TaskDemand = (f32, u64);

/// A fault-free model of a cluster, driven directly by commands.
#[derive(Debug)]
pub struct ClusterModel {
    /// The schedulers' replicated state.
    pub state: State,
    /// The leader's clock, in milliseconds.
    pub now_ms: u64,
    /// The usage that nodes have reported to the leader.
    pub metrics: Metrics,
    balancer: Balancer,
}

impl Default for ClusterModel {
    fn default() -> ClusterModel {
        let state = State::new("10.88.0.0/16".parse().expect("a valid range"));
        ClusterModel { state, now_ms: 0, metrics: Metrics::default(), balancer: Balancer::new(0) }
    }
}

/// Returns the name of the node with the given index, such as `n00007`.
pub fn node_name(index: usize) -> NodeName {
    format!("n{index:05}").parse().expect("a valid name")
}

/// Parses the index from a model node or workload name, such as `n00007` or `w00007`.
pub fn index_of(name: &str) -> usize {
    name[1..].parse().expect("a name of the model")
}

impl ClusterModel {
    /// Applies an operation to the state machine as the next log entry.
    pub fn apply(&mut self, op: Op) -> Result<Reply, Refusal> {
        let index = self.state.applied() + 1;
        apply(&mut self.state, index, &Command::new(self.now_ms, op)).result
    }

    fn must(&mut self, op: Op) {
        self.apply(op).expect("the model's own command is accepted");
    }

    /// Adds a node. Nodes are assigned to three zones round-robin.
    pub fn add_node(&mut self, cpu_millis: u64, memory_bytes: u64, counted: CountedResources) {
        let index = self.state.nodes().len();
        let ip = Ipv4Addr::from(0xC612_0000 + u32::try_from(index).expect("few nodes"));
        let dirty_tracking = [DirtyTracking::WriteProtect].into();
        let about = NodeInfo {
            boot_id: "1".into(),
            labels: [("zone".into(), format!("z{}", index % 3))].into(),
            capacity: ResourceAmounts { cpu_millis, memory_bytes, pids: 1 << 20, disk_bytes: 0 },
            peer_address: SocketAddr::from((ip, 7100)),
            underlay_ip: ip,
            capabilities: Capabilities {
                criu: "4.2.1".into(),
                dirty_tracking,
                counted,
                ..Capabilities::default()
            },
        };
        self.must(Op::RegisterNode { name: node_name(index), info: Box::new(about) });

        if index == 0 {
            self.must(Op::ImportImage(ImportedImage {
                node: node_name(0),
                reference: "app:1".into(),
                digest: "sha256:1".into(),
                size_bytes: 1,
                charge: None,
                volumes: Vec::new(),
            }));
        }
    }

    /// Adds a service with the given resource `requests`. `template` supplies additional template
    /// fields.
    pub fn add_workload(
        &mut self,
        index: usize,
        replicas: u32,
        requests: &Value,
        mut template: Value,
    ) -> Result<WorkloadName, Refusal> {
        let name: WorkloadName = format!("w{index:05}").parse().expect("a valid name");
        template["containers"] =
            json!([{"name": "main", "image": "app:1", "resources": {"requests": requests}}]);

        let spec = serde_json::from_value(
            json!({"kind": "service", "replicas": replicas, "template": template}),
        );
        let spec = Box::new(spec.expect("a valid spec"));
        self.apply(Op::ApplyWorkload { name: name.clone(), labels: BTreeMap::new(), spec })
            .map(|_| name)
    }

    /// Creates a task and starts it on the given node.
    ///
    /// # Errors
    /// Fails if the node can't accept the task, which then stays pending.
    pub fn place(
        &mut self,
        workload: &WorkloadName,
        slot: u32,
        node: usize,
    ) -> Result<(), Refusal> {
        let task = TaskId { workload: workload.clone(), slot };
        self.must(Op::CreateTask { workload: workload.clone(), slot });
        self.apply(Op::Place { task: task.clone(), node: node_name(node) })?;
        self.report_desired_phase(&task);
        Ok(())
    }

    /// Runs the planner until it has nothing left to do, which places pending tasks.
    pub fn settle(&mut self) {
        loop {
            let steps = plan(&self.state, self.now_ms, &PlannerConfig::default()).steps;
            if steps.is_empty() {
                return;
            }

            for op in steps.into_iter().map(|step| step.op) {
                self.must(op.clone());
                if let Op::Place { task, .. } | Op::StopTask { task } = op {
                    self.report_desired_phase(&task);
                }
            }
        }
    }

    fn report_desired_phase(&mut self, id: &TaskId) {
        let task = self.state.task(id).expect("the task exists");
        let phase =
            if task.desired == DesiredState::Run { TaskPhase::Running } else { TaskPhase::Stopped };
        let report = TaskReport::new(id.clone(), task.epoch, phase, self.now_ms);

        self.report(
            &task.node.clone().expect("the task is placed on a node"),
            vec![report],
            Vec::new(),
        );
    }

    fn report(
        &mut self,
        node: &NodeName,
        tasks: Vec<TaskReport>,
        migrations: Vec<MigrationReport>,
    ) {
        self.must(Op::Report(NodeReport {
            node: node.clone(),
            session: self.state.session(node).unwrap_or(0),
            tasks,
            migrations,
            images: Vec::new(),
            checkpoints: Vec::new(),
            all_checkpoints: false,
            discarded_volumes: Vec::new(),
            replicas: Vec::new(),
            disk_pressure: None,
            failures: None,
        }));
    }

    /// Advances time by `ms`, then has all nodes report usage. Returns each node's total CPU demand
    /// in cores.
    pub fn run_for(&mut self, ms: u64, wants: impl Fn(&TaskId) -> TaskDemand) -> Vec<f32> {
        let first = UsageHistory::from_slots(&[], 0, 0, self.now_ms);
        self.now_ms += ms;
        let measure = |node: &dray_model::Node| {
            let all: Vec<_> = self
                .state
                .tasks_on(&node.name)
                .map(|task| (task.id.clone(), wants(&task.id)))
                .collect();
            let wanted: f32 = all.iter().map(|(_, (cores, _))| cores).sum();
            let overload = (wanted * 1000.0 / node.info.capacity.cpu_millis as f32).max(1.0);

            let usage = |(cores, bytes): TaskDemand| TaskUsage {
                cpu_millis: millis(cores / overload),
                cpu_pressure_permille: Some(if overload > 1.0 { 500 } else { 0 }),
                working_set_bytes: bytes,
                unreclaimable_bytes: bytes,
                ..TaskUsage::default()
            };

            // A task's first sample covers the whole period.
            let histories = UsageHistories {
                tasks: all.iter().map(|(id, _)| (id.clone(), first.clone())).collect(),
                other: None,
            };
            let tasks = all.into_iter().map(|(id, wants)| (id, usage(wants))).collect();

            self.metrics.record(
                &self.state,
                node,
                (NodeUsage { tasks, ..NodeUsage::default() }, histories),
                self.now_ms,
            );

            wanted
        };

        self.state.nodes().values().map(measure).collect()
    }

    /// Returns node and task loads as the leader sees them.
    pub fn loads(&self) -> ClusterLoad {
        self.metrics.loads(&self.state, self.now_ms)
    }

    /// Runs one balancing round, completes its migrations, and returns them.
    pub fn balance(&mut self) -> Vec<Migration> {
        let loads = self.loads();
        let mut done = Vec::new();
        for op in self.balancer.round(&self.state, &loads, self.now_ms) {
            let planned = if let Op::Rebalance { chosen, .. } = &op { chosen.len() } else { 0 };
            if let Reply::Migrations { ids } =
                self.apply(op).expect("the balancer's command is accepted")
            {
                assert_eq!(ids.len(), planned, "the state machine rejected a planned migration");
                done.extend(ids.iter().filter_map(|id| self.state.migration(*id).cloned()));
            }
        }

        for members in done.chunk_by(|one, other| one.group.is_some() && one.group == other.group) {
            self.complete(members);
        }

        done
    }

    /// Completes a single migration, or all members of a group.
    fn complete(&mut self, members: &[Migration]) {
        let nodes = members.iter().flat_map(|member| [&member.source, &member.target]);
        self.must(Op::ReserveMigration {
            id: members[0].id,
            limits: nodes.map(|node| (node.clone(), u32::MAX)).collect(),
            link_limit: None,
        });

        let report = |id, side, milestone| {
            vec![MigrationReport { migration: id, side, milestone, stats: Default::default() }]
        };
        for milestone in [Milestone::Prepared, Milestone::Restored, Milestone::Resumed] {
            for Migration { id, target, .. } in members {
                self.report(target, Vec::new(), report(*id, Side::Target, milestone.clone()));
            }
        }

        for Migration { id, source, .. } in members {
            self.report(source, Vec::new(), report(*id, Side::Source, Milestone::Cleaned));
            let ended = self.state.migration(*id);
            assert!(ended.is_none_or(|ended| ended.phase == MigrationPhase::Cleaned));
        }
    }
}

/// A one-day usage trace in five-minute steps, for tasks without resource requests.
#[derive(Debug, Clone, Default)]
pub struct DayTrace {
    /// Resource demand, indexed by task and then by step.
    pub demand: Vec<Vec<TaskDemand>>,
    /// The index of each task's initial node.
    pub start: Vec<usize>,
    /// Number of nodes.
    pub nodes: usize,
    /// CPU cores per node.
    pub cores: u64,
}

/// The result of replaying a [`DayTrace`] against the balancer.
#[derive(Debug, Clone, Default)]
pub struct Replay {
    /// For each step after the first: each node's CPU demand in cores, and the number of nodes with
    /// tasks.
    pub steps: Vec<(Vec<f32>, usize)>,
    /// The migrations performed, each with the index of its step.
    pub migrations: Vec<(usize, Migration)>,
}

/// Duration of one trace step: five minutes.
pub const STEP_MS: u64 = 300_000;

impl DayTrace {
    /// Replays the trace, balancing after each step. The resulting placement must then serve the
    /// next step's demand.
    pub fn replay(&self, mode: dray_model::balancer::BalancerMode) -> Replay {
        let mut model = ClusterModel::default();
        let mut replay = Replay::default();
        for _ in 0..self.nodes {
            model.add_node(self.cores * 1000, 1 << 50, CountedResources::new());
        }

        model.must(Op::ConfigureBalancer { mode: Some(mode), eagerness: None, quiet_hours: None });
        for (index, node) in self.start.iter().enumerate() {
            let name =
                model.add_workload(index, 1, &json!({}), json!({})).expect("a valid workload");
            model.place(&name, 0, *node).expect("a task without requests fits");
        }

        let steps = self.demand.first().map_or(0, Vec::len);
        for step in 0..steps {
            let demand: Vec<_> = self.demand.iter().map(|workload| workload[step]).collect();
            let wanted = model.run_for(STEP_MS, |task| demand[index_of(task.workload.as_str())]);
            let in_use = model
                .state
                .nodes()
                .keys()
                .filter(|node| !model.state.usage(node).tasks.is_empty())
                .count();
            replay.steps.extend((step > 0).then_some((wanted, in_use)));

            if step + 1 < steps {
                replay
                    .migrations
                    .extend(model.balance().into_iter().map(|migration| (step, migration)));
            }
        }

        replay
    }
}

/// Reimplements `numpy.random.default_rng(1)` (PCG64), so that replays start from the same
/// placement as the reference model.
#[derive(Debug)]
pub struct NumpyRng(u128);

impl Default for NumpyRng {
    fn default() -> NumpyRng {
        NumpyRng(207_833_532_711_051_698_738_587_646_355_624_148_094)
    }
}

#[expect(clippy::cast_possible_truncation, reason = "the generator is defined by its truncations")]
impl NumpyRng {
    fn next(&mut self) -> u64 {
        const MULTIPLIER: u128 = 0x2360_ED05_1FC6_5DA4_4385_DF64_9FCC_F645;
        self.0 = self
            .0
            .wrapping_mul(MULTIPLIER)
            .wrapping_add(194_290_289_479_364_712_180_083_596_243_593_368_443);
        ((self.0 >> 64) as u64 ^ self.0 as u64).rotate_right((self.0 >> 122) as u32)
    }

    /// Returns a uniformly distributed number from `low` to `high`.
    pub fn uniform(&mut self, low: f64, high: f64) -> f32 {
        (low + (high - low) * (self.next() >> 11) as f64 / (1u64 << 53) as f64) as f32
    }

    /// Returns a random permutation of `0..count`.
    pub fn permutation(mut self, count: usize) -> Vec<usize> {
        let mut words = std::iter::repeat_with(|| self.next())
            .flat_map(|word| [word as u32, (word >> 32) as u32]);
        let mut all: Vec<usize> = (0..count).collect();
        for at in (1..count).rev() {
            let mask = (at + 1).next_power_of_two() - 1;
            all.swap(
                at,
                words
                    .by_ref()
                    .map(|word| word as usize & mask)
                    .find(|other| *other <= at)
                    .unwrap_or(at),
            );
        }

        all
    }
}
