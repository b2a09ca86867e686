//! The test cluster that executes golden script commands.

mod balancing;
mod maintenance;

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use dray_model::assignment::{
    CheckpointEvent, CheckpointReport, ImageReport, MigrationReport, ReplicaReport,
    ReplicationOutcome, TaskAssignment, TaskReport, VolumeAction,
};
use dray_model::checkpoint::{CheckpointFile, CheckpointOrigin, CheckpointStats};
use dray_model::ids::NodeName;
use dray_model::migration::{
    DirtyTracking, MigrationStats, Milestone, Side, TransferBytes, TransferStatus,
};
use dray_model::namespace::{NamespaceSpec, Quota};
use dray_model::node::{Capabilities, NodeInfo};
use dray_model::object::{ObjectDefinition, ObjectSpec};
use dray_model::resources::Quantities;
use dray_model::resources::ResourceAmounts;
use dray_model::spec::{Labels, MigrationOverrides, WorkloadSpec};
use dray_model::task::{Exit, Migratability};
use dray_model::{CpuFeatures, CpuMillis, DesiredState, MemoryBytes, MigrationReason, TaskPhase};
use dray_scheduler_core::apply::apply_noop;
use dray_scheduler_core::command::{
    CheckpointRequest, ImportedCheckpoint, ImportedImage, NodeReport,
};
use dray_scheduler_core::place::{ClusterSnapshot, choose_targets, plan_drain, separation_warning};
use dray_scheduler_core::plan::PlannerConfig;
use dray_scheduler_core::signal::check_signal;
use dray_scheduler_core::{Change, Command, Op, Refusal, Reply, State, apply, assignment, plan};
use serde_json::Value;

use crate::{secrets, show};

pub(crate) struct Harness {
    state: State,
    now_ms: u64,
    nodes: u8,
    config: PlannerConfig,
    /// The user to whom the next command is attributed.
    user: Option<String>,
    measured: balancing::SimulatedLoad,
    /// The commands that were applied so far.
    pub(crate) log: Vec<Command>,
}

/// A parsed script command: positional arguments and `key=value` options.
pub(crate) struct ScriptArgs<'a> {
    positional: Vec<&'a str>,
    options: Vec<(&'a str, &'a str)>,
}

impl<'a> ScriptArgs<'a> {
    fn parse(line: &'a str) -> ScriptArgs<'a> {
        let (keyed, positional) = line.split(' ').partition::<Vec<_>, _>(|word| word.contains('='));
        ScriptArgs {
            positional,
            options: keyed.into_iter().filter_map(|word| word.split_once('=')).collect(),
        }
    }

    pub(crate) fn at(&self, index: usize) -> &'a str {
        self.positional
            .get(index)
            .unwrap_or_else(|| panic!("missing argument in {:?}", self.positional))
    }

    fn rest(&self, from: usize) -> String {
        self.positional.get(from..).unwrap_or_default().join(" ")
    }

    pub(crate) fn key(&self, name: &str) -> Option<&'a str> {
        self.options.iter().find(|(key, _)| *key == name).map(|(_, value)| *value)
    }

    fn list(&self, name: &str) -> Vec<String> {
        self.key(name).into_iter().flat_map(|text| text.split(',')).map(Into::into).collect()
    }

    fn labels(&self, name: &str) -> Labels {
        let pairs = self.key(name).into_iter().flat_map(|text| text.split(','));
        pairs.filter_map(|pair| pair.split_once(':')).map(|(k, v)| (k.into(), v.into())).collect()
    }
}

impl Harness {
    pub(crate) fn new() -> Harness {
        let mut state = State::new("10.88.0.0/16".parse().unwrap());
        // The log indexes and timestamps in the scripts count from here.
        apply_noop(&mut state, 3);
        Harness {
            state,
            now_ms: 1_000_003,
            nodes: 0,
            config: PlannerConfig::default(),
            user: None,
            measured: Default::default(),
            log: Vec::new(),
        }
    }

    /// Runs one script command and returns its output lines.
    ///
    /// ```text
    /// node NAME [memory=1Gi cpu=4 labels=k:v,.. criu=4.2.1 boot=1 engines=wp,sd features=avx,..]
    /// apply|restart|delete NAME, scale NAME N    [replicas= memory= image= mode= loss= volume=PATH size= copies= select=k:v etag= id=
    /// publish=PORT allow=NAME,NAME]
    /// unvolume VOLUME, attach VOLUME TO  deletes a volume; renames it [delete NAME volumes=yes]
    ///                                    [at-once= min-ready= failing=rollback|pause|alwaysrollback]
    /// secret NAME KEY:NUMBER,.. [mode=Merge|Create], unsecret NAME, pins, fetches NODE NAME/KEY [apply NAME file=NAME/KEY live=NAME/KEY]
    /// manifest NAME JSON                 applies a spec given in the Raft log's JSON format
    /// transaction COMMAND; COMMAND; ..   applies all of the commands or none
    /// namespace NAME [cpu= memory= disk=], unnamespace NAME, objects
    /// conditions KIND/NAME               prints an object's conditions
    /// restart-task TASK, signal TASK     restarts a task; checks whether it takes a signal
    /// undo NAME [REVISION], pause|resume NAME
    /// cordon|uncordon|drain|lose NAME    [session=] [drain NAME within=SECONDS shutdown=yes]
    /// off NODE, expire NODE MILLISECONDS  declares a node off; its leases of up to that length expire [apply NAME lease=]
    /// faults NODE PROBE...               reports the probes that fail
    /// maintain, tick: see `Harness::maintenance`
    /// migrate TASK,.. [NODE] [mode= timeout= timely=cancel|force], abort MIGRATION WHY
    /// rebalance, balancer, taint, use, measure, round, finish, why: see `Harness::balancing`
    /// label NODE [set=k:v remove=KEY], enter TASK, hush NODE; any user command accepts by=USER
    /// reserve MIGRATION [link=]          admits a queued migration, as the leader would
    /// report NODE TASK PHASE [WHY]       at the task's current epoch, or epoch=N; ready=no: not ready
    /// milestone NODE MIGRATION source|target WHAT [WHY]   [files= volumes=: the bytes sent]
    /// import|has|lacks NODE IMAGE DIGEST [volumes=PATH,..]
    /// node NAME [host-paths=PATH,.. shares=PATH,..], apply NAME [host-path=PATH read-only=yes restart=MODE]
    /// checkpoint TASK [NAME]             [base= running=no]
    /// uncheckpoint|restore NAME          [as=WORKLOAD]
    /// taken|held NODE NAME|newest DIGEST, dropped NODE NAME, failed NODE NAME WHY, keeps NODE (reports no
    /// checkpoints)
    /// copied NODE VOLUME                 the node has updated its replica of the volume [idle=GENERATION]
    /// replicate NODE, stall NODE WHY     the node stores all incoming snapshots; fails to send any
    /// failover TASK, relocate VOLUME NODE, disk NODE full|free       [apply NAME volume=PATH,PATH max-lag=SECONDS reserve=]
    /// bring NODE NAME DIGEST LIKE        imports a checkpoint with the same subject as LIKE [criu=]
    /// run NODE...                        each node reports that it carried out its assignment
    /// plan, step, settle                 prints the plan; applies one plan; applies plans until done
    /// tasks, migrations, checkpoints, volumes, revisions NAME, assigned NODE, events OBJECT   print state
    /// wait SECONDS, moves-per-link N, silent NODE..., progress MIGRATION ROUND BYTES
    /// ```
    pub(crate) fn run(&mut self, command: &str) -> Vec<String> {
        let args = ScriptArgs::parse(command);
        self.user = args.key("by").map(Into::into);
        match args.at(0) {
            "plan" => self.plan(),
            "step" => self.step(),
            "settle" => self.settle(),
            "tasks" => {
                self.state.tasks().values().map(|task| show::task(&self.state, task)).collect()
            }
            "migrations" => self.state.migrations().values().map(show::migration).collect(),
            "checkpoints" => self.state.checkpoints().values().map(show::checkpoint).collect(),
            "volumes" => self.state.volumes().records().values().map(show::volume).collect(),
            "services" => {
                self.state.workloads().values().map(|workload| show::service(workload)).collect()
            }
            "transaction" => self.transaction(command.trim_start_matches("transaction ")),
            "signal" => {
                let checked = check_signal(&self.state, &args.at(1).parse().unwrap());
                show::result(&checked.map(|()| Reply::Done))
            }
            "separation" => {
                let task = args.at(1).parse().unwrap();
                separation_warning(&self.state, &task, &[].into()).into_iter().collect()
            }
            "conditions" => show::conditions(&self.state, args.at(1), self.now_ms),
            "objects" => self
                .state
                .objects()
                .keys()
                .chain(self.state.secret_table().keys())
                .cloned()
                .collect(),
            "pins" => secrets::pins(&self.state),
            "fetches" => {
                vec![
                    self.state
                        .may_fetch(&name(args.at(1)), &secrets::source(args.at(2)))
                        .to_string(),
                ]
            }
            "events" => self.events(args.at(1)),
            "revisions" => {
                show::revisions(self.state.workload(&args.at(1).parse().unwrap()).unwrap())
            }
            "assigned" => show::assignment(&assignment(&self.state, &name(args.at(1)))),
            "wait" => {
                self.now_ms += args.at(1).parse::<u64>().unwrap() * 1000;
                vec![]
            }
            "moves-per-link" => {
                self.config.migrations_per_link = Some(args.at(1).parse().unwrap());
                vec![]
            }
            "progress" => self.progress(&args),
            "silent" => {
                self.config.silent = args.positional[1..].iter().map(|node| name(node)).collect();
                vec![]
            }
            "drain" => self.drain(&name(args.at(1)), &args),
            "maintain" | "tick" | "shutdown" => self.maintenance(&args),
            "rebalance" | "balancer" | "taint" | "use" | "measure" | "round" | "finish" | "why" => {
                self.balancing(&args)
            }
            "run" => {
                args.positional[1..].iter().flat_map(|node| self.sync_node(&name(node))).collect()
            }
            _ => {
                let op = self.op(&args);
                show::result(&self.apply(args.key("id"), op))
            }
        }
    }

    pub(crate) fn state(&self) -> &State {
        &self.state
    }

    fn progress(&mut self, args: &ScriptArgs<'_>) -> Vec<String> {
        let status = TransferStatus {
            round: args.at(2).parse().unwrap(),
            compared_bytes: args.at(3).parse().unwrap(),
            ..TransferStatus::default()
        };
        self.config.transfers.insert(args.at(1).parse().unwrap(), status);
        Vec::new()
    }

    fn apply(&mut self, id: Option<&str>, op: Op) -> Result<Reply, Refusal> {
        let by = self.user.take();
        self.now_ms += 1;
        let command = Command {
            now_ms: self.now_ms,
            request_id: id.map(Into::into),
            op,
            by,
            precondition: None,
        };
        let index = self.state.applied() + 1;
        let result = apply(&mut self.state, index, &command).result;
        self.log.push(command);
        result
    }

    fn op(&mut self, args: &ScriptArgs<'_>) -> Op {
        let op = self.unconditional_op(args);
        let Some(etag) = args.key("etag") else { return op };
        let object = Change::Workload(args.at(1).parse().unwrap());
        Op::IfMatch { object, etag: etag.into(), op: Box::new(op) }
    }

    fn transaction(&mut self, steps: &str) -> Vec<String> {
        let steps = steps.split("; ").map(|step| self.op(&ScriptArgs::parse(step))).collect();
        show::result(&self.apply(None, Op::Transaction { steps }))
    }

    fn unconditional_op(&mut self, args: &ScriptArgs<'_>) -> Op {
        match args.at(0) {
            "secret" | "unsecret" => secrets::op(args),
            "node" => self.register(args),
            "apply" => Op::ApplyWorkload {
                name: args.at(1).parse().unwrap(),
                labels: args.labels("labels"),
                spec: Box::new(spec(args)),
            },
            "manifest" => manifest(args),
            "scale" => {
                let replicas = args.at(2).parse().unwrap();
                Op::ScaleWorkload { name: args.at(1).parse().unwrap(), replicas }
            }
            "restart" => Op::RestartWorkload { name: args.at(1).parse().unwrap() },
            "delete" => Op::DeleteWorkload {
                name: args.at(1).parse().unwrap(),
                volumes: args.key("volumes").is_some(),
            },
            "unvolume" => Op::DeleteVolume { id: args.at(1).parse().unwrap() },
            "deposit" => self.deposit(args),
            "attach" => Op::AttachVolume {
                id: args.at(1).parse().unwrap(),
                to: args.at(2).parse().unwrap(),
            },
            "undo" => Op::UndoWorkload {
                name: args.at(1).parse().unwrap(),
                to: args.positional.get(2).map(|number| number.parse().unwrap()),
            },
            "pause" | "resume" => {
                Op::PauseUpdate { name: args.at(1).parse().unwrap(), paused: args.at(0) == "pause" }
            }
            "pause-task" => Op::PauseTask { task: args.at(1).parse().unwrap(), paused: true },
            "unpause-task" => Op::PauseTask { task: args.at(1).parse().unwrap(), paused: false },
            "restart-task" => Op::RestartTask { task: args.at(1).parse().unwrap() },
            "stop" => Op::StopTask { task: args.at(1).parse().unwrap() },
            "preempt" => Op::Preempt(dray_scheduler_core::command::Preemption {
                pending: args.at(1).parse().unwrap(),
                node: name(args.at(2)),
                victims: vec![args.at(3).parse().unwrap()],
            }),
            "cordon" => Op::Cordon { node: name(args.at(1)) },
            "uncordon" => Op::Uncordon { node: name(args.at(1)) },
            "forget" => {
                Op::DeleteNode { node: name(args.at(1)), force: args.key("force").is_some() }
            }
            "lose" => self.lose(args),
            "migrate" => self.migrate(args),
            "reserve" => self.reserve(args),
            "abort" => {
                Op::AbortMigration { id: args.at(1).parse().unwrap(), failure: args.rest(2) }
            }
            "import" => Op::ImportImage(ImportedImage {
                node: name(args.at(1)),
                reference: args.at(2).into(),
                digest: args.at(3).into(),
                size_bytes: 1,
                charge: None,
                volumes: args.list("volumes"),
            }),
            "unimport" => Op::DeleteImage { reference: args.at(1).into() },
            "checkpoint" => Op::CreateCheckpoint(CheckpointRequest {
                task: args.at(1).parse().unwrap(),
                name: args.positional.get(2).map(|name| name.parse().unwrap()),
                leave_running: args.key("running") != Some("no"),
                base: args.key("base").map(|name| name.parse().unwrap()),
                origin: CheckpointOrigin::User,
            }),
            "uncheckpoint" => Op::DeleteCheckpoint { name: args.at(1).parse().unwrap() },
            "restore" => Op::RestoreCheckpoint {
                name: args.at(1).parse().unwrap(),
                as_workload: args.key("as").map(|name| name.parse().unwrap()),
                allow_file_renumbering: false,
            },
            _ => self.rare_op(args),
        }
    }

    fn deposit(&self, args: &ScriptArgs<'_>) -> Op {
        let volume = |name: &&str| {
            let id = name.parse().unwrap();
            let dir = dray_model::VolumeDir::new(&id, self.now_ms, dray_model::Epoch(0));
            dray_scheduler_core::command::ImportedVolume { id, dir, size_bytes: 1 << 30 }
        };

        Op::ImportVolume {
            node: name(args.at(1)),
            volumes: args.positional[2..].iter().map(volume).collect(),
        }
    }

    fn rare_op(&self, args: &ScriptArgs<'_>) -> Op {
        match args.at(0) {
            "failover" => Op::ForceFailover { task: args.at(1).parse().unwrap() },
            "relocate" => {
                Op::MoveVolume { id: args.at(1).parse().unwrap(), node: name(args.at(2)) }
            }
            "off" => Op::MarkNodeOff { node: name(args.at(1)) },
            "expire" => {
                let node = name(args.at(1));
                Op::ExpireLeases {
                    session: self.state.session(&node).unwrap(),
                    node,
                    lease_ms: args.at(2).parse().unwrap(),
                }
            }
            "bring" => self.bring(args),
            "namespace" => namespace(args),
            "unnamespace" => Op::DeleteObject { key: format!("namespace/{}", args.at(1)) },
            "enter" => Op::RecordEvent {
                object: format!("task/{}", args.at(1)),
                reason: "Exec".into(),
                message: "sh".into(),
            },
            "hush" => {
                let node = name(args.at(1));
                Op::RecordSilence {
                    session: self.state.session(&node).unwrap(),
                    node,
                    silent: true,
                }
            }
            "label" => {
                let set = args.labels("set").into_iter().map(|(key, value)| (key, Some(value)));
                let changes = set.chain(args.key("remove").map(|key| (key.into(), None))).collect();
                Op::LabelNode { node: name(args.at(1)), changes }
            }
            _ => self.report(args),
        }
    }

    fn reserve(&self, args: &ScriptArgs<'_>) -> Op {
        let migration = self.state.migration(args.at(1).parse().unwrap()).unwrap();
        let nodes = [&migration.source, &migration.target];
        let limits = nodes.into_iter().map(|node| (node.clone(), 9)).collect();
        let link_limit = args.key("link").map(|number| number.parse().unwrap());
        Op::ReserveMigration { id: migration.id, limits, link_limit }
    }

    fn lose(&self, args: &ScriptArgs<'_>) -> Op {
        let node = name(args.at(1));
        let session = args.key("session").map(|number| number.parse().unwrap());
        let session = session.or(self.state.session(&node)).unwrap_or(0);
        Op::MarkNodeLost { node, session }
    }

    fn bring(&self, args: &ScriptArgs<'_>) -> Op {
        let criu = args.key("criu").unwrap_or_default().into();
        Op::ImportCheckpoint(ImportedCheckpoint {
            node: name(args.at(1)),
            name: args.at(2).parse().unwrap(),
            subject: Box::new(
                self.state.checkpoint(&args.at(4).parse().unwrap()).unwrap().subject.clone(),
            ),
            file: self.file(args.at(3)),
            stats: CheckpointStats::default(),
            needs: Box::new(Capabilities { criu, ..Capabilities::default() }),
        })
    }

    /// Builds a migration command, choosing the target nodes as the API does.
    fn migrate(&self, args: &ScriptArgs<'_>) -> Op {
        let tasks = args.at(1).split(',').map(|task| task.parse().unwrap()).collect();
        let target = args.positional.get(2).map(|node| name(node));
        let overrides = overrides(args);
        let chosen = target.is_none().then(|| {
            choose_targets(
                ClusterSnapshot::with_loads(&self.state, &self.config.loads),
                &tasks,
                &overrides,
            )
            .unwrap_or_default()
        });

        Op::CreateMigration {
            tasks,
            target,
            overrides: Box::new(overrides),
            reason: MigrationReason::User,
            chosen,
        }
    }

    /// Drains a node, and prints the plan as the API does.
    fn drain(&mut self, node: &NodeName, args: &ScriptArgs<'_>) -> Vec<String> {
        let op = args.key("within").map_or(Op::Drain { node: node.clone() }, |seconds| {
            Op::DrainWithin {
                node: node.clone(),
                within: Duration::from_secs(seconds.parse().unwrap()),
                is_shutdown: args.key("shutdown").is_some(),
            }
        });
        let refusal = show::result(&self.apply(None, op));

        let plan = plan_drain(ClusterSnapshot::with_loads(&self.state, &self.config.loads), node);
        let how = |task| {
            plan.fallbacks
                .get(task)
                .map(|(method, why)| format!(": {method:?}, {why}"))
                .unwrap_or_default()
        };

        let size = |task| {
            let long =
                plan.transfers.get(task).filter(|(_, estimate)| estimate.duration.as_secs() >= 60);
            long.map(|(target, estimate)| format!(" to {target}: {estimate:?}")).unwrap_or_default()
        };
        let moving =
            plan.leaving.iter().map(|task| format!("moving {task}{}{}", size(task), how(task)));

        refusal
            .into_iter()
            .chain(moving)
            .chain(plan.blocked.iter().map(show::blocked_task))
            .collect()
    }

    /// Prints an object's events, without timestamps.
    fn events(&self, object: &str) -> Vec<String> {
        let events = self.state.events().iter().filter(|event| event.object == object);
        events.map(show::event).collect()
    }

    fn file(&self, digest: &str) -> CheckpointFile {
        CheckpointFile { digest: digest.into(), size_bytes: 1, at_ms: self.now_ms }
    }

    fn checkpoint_report(&self, args: &ScriptArgs<'_>) -> CheckpointReport {
        let event = match args.at(0) {
            "taken" => CheckpointEvent::Taken {
                file: self.file(args.at(3)),
                stats: CheckpointStats::default(),
            },
            "held" => CheckpointEvent::Held { digest: args.at(3).into() },
            "dropped" => CheckpointEvent::Dropped,
            _ => CheckpointEvent::Failed { failure: args.rest(3) },
        };

        let newest = self
            .state
            .checkpoints()
            .values()
            .max_by_key(|one| one.created_ms)
            .filter(|_| args.at(2) == "newest");

        CheckpointReport {
            checkpoint: newest.map_or_else(|| args.at(2).parse().unwrap(), |one| one.name.clone()),
            event,
        }
    }

    fn register(&mut self, args: &ScriptArgs<'_>) -> Op {
        let known = self.state.node(&name(args.at(1))).map(|node| node.info.clone());
        let mut about = known.unwrap_or_else(|| {
            self.nodes += 1;
            node_info(self.nodes, args)
        });
        about.underlay_ip = args.key("ip").map_or(about.underlay_ip, |ip| ip.parse().unwrap());

        if args.key("labels").is_some() {
            about.labels = args.labels("labels");
        }

        for path in args.list("host-paths") {
            about.capabilities.host_paths.insert(path, true);
        }
        for path in args.list("shares") {
            about.capabilities.host_paths.insert(path.clone(), true);
            about.capabilities.shares.insert(path, "server:/export".into());
        }

        let boot_id = args.key("boot").unwrap_or("1").into();
        Op::RegisterNode { name: name(args.at(1)), info: Box::new(NodeInfo { boot_id, ..about }) }
    }

    fn report(&self, args: &ScriptArgs<'_>) -> Op {
        let node = name(args.at(1));
        let session = self.state.session(&node).unwrap_or(0);
        let mut tasks = vec![];
        let mut migrations = vec![];
        let mut images = vec![];
        let mut checkpoints = vec![];

        match args.at(0) {
            "report" => tasks.push(self.task_report(args)),
            "milestone" => migrations.push(milestone(args)),
            "has" | "lacks" => images.push(ImageReport {
                reference: args.at(2).into(),
                digest: args.at(3).into(),
                size_bytes: 1,
                removed: args.at(0) == "lacks",
                volumes: args.list("volumes"),
            }),
            "taken" | "held" | "dropped" | "failed" => {
                checkpoints.push(self.checkpoint_report(args))
            }
            "keeps" | "copied" | "misses" | "replicate" | "stall" | "disk" | "faults" => {}
            other => panic!("unknown command: {other}"),
        }

        let all_checkpoints = args.at(0) == "keeps";
        let discarded_volumes = vec![];
        let replicas = self.replica_reports(args);
        Op::Report(NodeReport {
            node,
            session,
            tasks,
            migrations,
            images,
            checkpoints,
            all_checkpoints,
            discarded_volumes,
            replicas,
            disk_pressure: (args.at(0) == "disk").then(|| args.at(2) == "full"),
            failures: (args.at(0) == "faults").then(|| {
                args.positional[2..]
                    .iter()
                    .map(|probe| (probe.to_string().try_into().unwrap(), "broken".into()))
                    .collect()
            }),
        })
    }

    fn replica_reports(&self, args: &ScriptArgs<'_>) -> Vec<ReplicaReport> {
        let stored =
            |idle_generation| ReplicationOutcome::Stored { at_ms: self.now_ms, idle_generation };
        if args.at(0) == "misses" {
            return vec![ReplicaReport {
                dir: args.at(2).parse().unwrap(),
                outcome: ReplicationOutcome::Missing,
            }];
        }

        if args.at(0) == "copied" {
            let generation = args.key("idle").map(|number| number.parse().unwrap());
            let dir = self
                .state
                .volume(&args.at(2).parse().unwrap())
                .unwrap()
                .replica
                .clone()
                .unwrap()
                .dir;
            return vec![ReplicaReport { dir, outcome: stored(generation) }];
        }

        let here = name(args.at(1));
        let assignments = self.state.nodes().keys().flat_map(|from| {
            assignment(&self.state, from).volumes.into_values().map(move |duty| (from, duty))
        });

        let report = |(from, duty): (&NodeName, VolumeAction)| {
            let VolumeAction::Send { node, replica_dir, generation, idle, .. } = duty else {
                return None;
            };

            let outcome = match args.at(0) {
                "replicate" if node == here => stored(idle.then_some(generation)),
                "stall" if *from == here => ReplicationOutcome::Failed { reason: args.rest(2) },
                _ => return None,
            };
            Some(ReplicaReport { dir: replica_dir, outcome })
        };

        assignments.filter_map(report).collect()
    }

    fn task_report(&self, args: &ScriptArgs<'_>) -> TaskReport {
        let id = args.at(2).parse().unwrap();
        let epoch = self.state.task(&id).unwrap().epoch;
        let epoch =
            args.key("epoch").map_or(epoch, |text| dray_model::Epoch(text.parse().unwrap()));

        TaskReport {
            message: args.rest(4),
            restarts: args.key("restarts").map_or(0, |text| text.parse().unwrap()),
            last_exit: args.key("code").map(|code| Exit {
                code: code.parse().unwrap(),
                signal: 0,
                oom_killed: false,
                node_oom: false,
                at_ms: self.now_ms,
            }),
            unready: args.key("ready") == Some("no"),
            migratability: args.key("blocker").map_or_else(
                Default::default,
                |blocker| match blocker {
                    "none" => Migratability::Migratable,
                    found => Migratability::Blocked(found.into()),
                },
            ),
            ..TaskReport::new(id, epoch, phase(args.at(3)), self.now_ms)
        }
    }

    /// Reports that a node has carried out its assignment: all tasks are running or stopped as
    /// desired.
    fn sync_node(&mut self, node: &NodeName) -> Vec<String> {
        let assigned = assignment(&self.state, node);
        let done = |desired| match desired {
            DesiredState::Run => TaskPhase::Running,
            DesiredState::Stop => TaskPhase::Stopped,
        };
        let has_ended = |task: &TaskAssignment| {
            task.desired == DesiredState::Run
                && self.state.is_done(self.state.task(&task.task).unwrap())
        };
        let tasks = assigned.tasks.into_values().filter(|task| !has_ended(task));
        let tasks = tasks.map(|task| TaskReport {
            restarts: task.restarts,
            ..TaskReport::new(task.task, task.epoch, done(task.desired), self.now_ms)
        });
        let tasks = tasks.collect();

        let session = self.state.session(node).unwrap_or(0);
        let migrations = vec![];
        let images = vec![];
        let checkpoints = vec![];
        let discarded =
            assigned.volumes.into_iter().filter(|(_, duty)| *duty == VolumeAction::Discard);
        let all_checkpoints = false;

        let discarded_volumes = discarded.map(|(dir, _)| dir).collect();
        let replicas = vec![];
        let op = Op::Report(NodeReport {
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
        });

        show::result(&self.apply(None, op))
    }

    fn plan(&self) -> Vec<String> {
        plan(&self.state, self.now_ms, &self.config).steps.iter().map(show::step).collect()
    }

    fn step(&mut self) -> Vec<String> {
        let mut printed = Vec::new();
        for step in plan(&self.state, self.now_ms, &self.config).steps {
            printed.push(show::step(&step));
            if let Err(refusal) = self.apply(None, step.op) {
                printed.push(format!("  refused: {refusal}"));
            }
        }
        printed
    }

    fn settle(&mut self) -> Vec<String> {
        let mut printed = Vec::new();
        for _ in 0..100 {
            match self.step() {
                step if step.is_empty() => return printed,
                step => printed.extend(step),
            }
        }
        panic!("the planner doesn't converge: {printed:?}")
    }
}

fn name(text: &str) -> NodeName {
    text.parse().unwrap()
}

fn node_info(number: u8, args: &ScriptArgs<'_>) -> NodeInfo {
    let cpu: CpuMillis = args.key("cpu").unwrap_or("4").parse().unwrap();
    let memory: MemoryBytes = args.key("memory").unwrap_or("1Gi").parse().unwrap();
    let disk: MemoryBytes = args.key("disk").unwrap_or("0").parse().unwrap();
    let criu = args.key("criu").unwrap_or("4.2.1").into();
    let listed = |key: &str| args.key(key).into_iter().flat_map(|text| text.split(','));

    let dirty_tracking = listed("tracking").map(|word| match word {
        "wp" => DirtyTracking::WriteProtect,
        "sd" => DirtyTracking::SoftDirty,
        other => panic!("unknown dirty tracking: {other}"),
    });

    let cpu_features =
        CpuFeatures { flags: listed("features").map(Into::into).collect(), xsave_bytes: 0 };
    let dirty_tracking = dirty_tracking.collect();
    NodeInfo {
        boot_id: String::new(),
        labels: args.labels("labels"),
        capacity: ResourceAmounts {
            cpu_millis: cpu.0,
            memory_bytes: memory.0,
            pids: 1000,
            disk_bytes: disk.0,
        },
        peer_address: SocketAddr::from(([10, 77, 0, number], 7002)),
        underlay_ip: Ipv4Addr::new(10, 77, 0, number),
        capabilities: Capabilities {
            criu,
            cpus: 4,
            dirty_tracking,
            cpu_features,
            firewall: args.key("filter") != Some("no"),
            counted: balancing::gpus(args),
            ..Capabilities::default()
        },
    }
}

fn namespace(args: &ScriptArgs<'_>) -> Op {
    let bytes = |key| args.key(key).map(|text| text.parse().unwrap());
    let quota = Quota {
        cpu: args.key("cpu").map(|text| text.parse().unwrap()),
        memory: bytes("memory"),
        disk: bytes("disk"),
        limits: Quantities { memory: bytes("limits"), ..Quantities::default() },
        ..Quota::default()
    };

    let default_limits = Quantities { memory: bytes("default-limit"), ..Quantities::default() };
    let spec =
        ObjectSpec::Namespace(NamespaceSpec { quota, default_limits, ..NamespaceSpec::default() });
    Op::PutObject(Box::new(ObjectDefinition {
        name: args.at(1).into(),
        labels: Labels::new(),
        spec,
    }))
}

fn manifest(args: &ScriptArgs<'_>) -> Op {
    let spec = dray_model::stored::from_slice(args.rest(2).as_bytes()).unwrap();
    Op::ApplyWorkload { name: args.at(1).parse().unwrap(), labels: Labels::new(), spec }
}

/// Builds the volume specs. The first volume is named `data`; the others are named after their
/// mount paths.
fn volumes(args: &ScriptArgs<'_>) -> Vec<Value> {
    let copies: u32 = args.key("copies").unwrap_or("1").parse().unwrap();
    let max_lag = args.key("max-lag").map(|seconds| format!("{seconds}s"));
    let volume = |(at, path): (usize, &str)| {
        serde_json::json!({
            "name": if at == 0 { "data" } else { &path[1..] }, "mountPath": path, "replicas": copies, "maxLag": max_lag,
            "size": args.key("size").unwrap_or("10Gi"), "reserve": args.key("reserve"),
        })
    };

    args.key("volume")
        .into_iter()
        .flat_map(|paths| paths.split(','))
        .enumerate()
        .map(volume)
        .collect()
}

fn spec(args: &ScriptArgs<'_>) -> WorkloadSpec {
    let replicas: u32 = args.key("replicas").unwrap_or("1").parse().unwrap();
    let requests = serde_json::json!({"memory": args.key("memory"), "cpu": args.key("cpu")});
    let ends = matches!(args.key("kind"), Some("job" | "cron"));
    let number = |key: &str| args.key(key).map_or(1, |text| text.parse::<u32>().unwrap());

    let job = ends.then(|| {
        let deadline = args.key("deadline");
let keep = args.key("keep-for");
        serde_json::json!({
            "completions": number("completions"), "parallelism": number("parallel"), "activeDeadline": deadline,
            "ttlAfterFinished": keep,
        })
    });

    let cron = args.key("cron").map(|schedule| {
        serde_json::json!({"schedule": schedule, "concurrencyPolicy": args.key("if-running").unwrap_or("forbid")})
    });
    let checkpoint = args.key("every").map(|every| {
        let keep: u32 = args.key("keep").unwrap_or("3").parse().unwrap();
        serde_json::json!({"interval": every, "keep": keep})
    });

    let spec: WorkloadSpec = serde_json::from_value(serde_json::json!({
        "kind": args.key("kind").unwrap_or("service"), "replicas": replicas, "checkpoint": checkpoint,
        "job": job, "cron": cron, "maxUnavailable": args.key("may-be-missing").map(|_| number("may-be-missing")),
        "template": {
            "containers": [{
                "name": "main", "image": args.key("image").unwrap_or("redis:7"),
                "env": args.key("env").map(|value| serde_json::json!({"name": "VALUE", "value": value}))
                    .into_iter().collect::<Vec<_>>(),
                "files": secrets::files(args),
                "resources": {"requests": requests, "limits": {"memory": args.key("limit")}},
                "volumes": volumes(args),
                "hostPaths": args.key("host-path").map(|path| serde_json::json!({"path": path, "mountPath": "/host", "readOnly": args.key("read-only").is_some()}))
                    .into_iter().collect::<Vec<_>>(),
                "ports": args.key("publish").map(|port| serde_json::json!({"port": 80, "publish": port.parse::<u16>().unwrap()}))
                    .into_iter().collect::<Vec<_>>(),
            }],
            "nodeSelector": args.labels("select"),
            "restart": {"mode": args.key("restart").unwrap_or("always")},
            "terminationGracePeriod": args.key("grace").unwrap_or("10s"),
        },
        "allowFrom": args.key("allow").map(|names| names.split(',').collect::<Vec<_>>()),
        "migration": {
            "mode": args.key("mode").unwrap_or("auto"), "timeout": args.key("no-timeout").is_none().then_some("1m"),
            "onTimeout": args.key("timely").unwrap_or("cancel"), "fallback": args.key("fallback").unwrap_or("none"),
        },
        "lease": Some(args.key("lease").unwrap_or("0s")).filter(|lease| *lease != "unsaid"),
        "onNodeLoss": Some(args.key("loss").unwrap_or("restart")).filter(|loss| *loss != "unsaid"),
        "update": {
            "parallelism": args.key("at-once").unwrap_or("1").parse::<u32>().unwrap(),
            "minReady": args.key("min-ready").unwrap_or("10s"),
            "onFailure": args.key("failing").unwrap_or("rollback"),
            "order": args.key("order").unwrap_or("stopFirst"),
        },
    }))
    .unwrap();

    balancing::with_rules(spec, args).with_defaults()
}

fn phase(word: &str) -> TaskPhase {
    serde_json::from_value(word.into()).unwrap()
}

fn milestone(args: &ScriptArgs<'_>) -> MigrationReport {
    let side = if args.at(3) == "source" { Side::Source } else { Side::Target };
    let milestone = match args.at(4) {
        "prepared" => Milestone::Prepared,
        "precopy" => Milestone::PreCopy,
        "converged" => Milestone::Converged,
        "frozen" => Milestone::Frozen,
        "restored" => Milestone::Restored,
        "resumed" => Milestone::Resumed,
        "filled" => Milestone::Filled,
        "cleaned" => Milestone::Cleaned,
        "failed" => Milestone::Failed { failure: args.rest(5) },
        other => panic!("unknown milestone: {other}"),
    };

    let bytes = |key| args.key(key).map_or(0, |text| text.parse::<MemoryBytes>().unwrap().0);
    let stats = MigrationStats {
        bytes: TransferBytes { files: bytes("files"), ..TransferBytes::default() },
        volume_bytes: bytes("volumes"),
        ..MigrationStats::default()
    };

    MigrationReport { migration: args.at(2).parse().unwrap(), side, milestone, stats }
}

fn overrides(args: &ScriptArgs<'_>) -> MigrationOverrides {
    let word = |key: &str| args.key(key).map(Value::from);
    MigrationOverrides {
        mode: word("mode").map(|mode| serde_json::from_value(mode).unwrap()),
        timeout: args.key("timeout").map(|seconds| Duration::from_secs(seconds.parse().unwrap())),
        bandwidth: args.key("bandwidth").map(|rate| rate.parse().unwrap()),
        on_timeout: word("timely").map(|what| serde_json::from_value(what).unwrap()),
        ..MigrationOverrides::default()
    }
}
