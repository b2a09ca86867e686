//! The test cluster that executes golden script commands.

mod balancing;

use crate::{secrets, show};
use dray_model::assignment::{
    CheckpointNews, CheckpointReport, CopyReport, ImageReport, MigrationReport, ReplicationOutcome,
    TaskAssignment, TaskReport, VolumeDuty,
};
use dray_model::checkpoint::{CheckpointFigures, CheckpointFile, Origin};
use dray_model::ids::NodeName;
use dray_model::migration::{Engine, Figures, Milestone, Side};
use dray_model::node::{About, Capabilities};
use dray_model::resources::Amounts;
use dray_model::spec::{Labels, MigrationOverrides, WorkloadSpec};
use dray_model::task::Exit;
use dray_model::{CpuFeatures, CpuMillis, Desired, MemoryBytes, TaskPhase};
use scheduler_core::apply::apply_nothing;
use scheduler_core::place::{Room, choose, plan_drain};
use scheduler_core::plan::Config;
use scheduler_core::{Command, Op, Refusal, Reply, State, apply, assignment, plan};
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

pub(crate) struct Bench {
    state: State,
    now_ms: u64,
    nodes: u8,
    config: Config,
    /// The user to whom the next command is attributed.
    user: Option<String>,
    measured: balancing::Measured,
}

/// A parsed script command: positional arguments and `key=value` options.
pub(crate) struct Words<'a> {
    plain: Vec<&'a str>,
    keyed: Vec<(&'a str, &'a str)>,
}

impl<'a> Words<'a> {
    fn of(line: &'a str) -> Words<'a> {
        let (keyed, plain) = line.split(' ').partition::<Vec<_>, _>(|word| word.contains('='));
        Words { plain, keyed: keyed.into_iter().filter_map(|word| word.split_once('=')).collect() }
    }

    pub(crate) fn at(&self, index: usize) -> &'a str {
        self.plain.get(index).unwrap_or_else(|| panic!("missing argument in {:?}", self.plain))
    }

    fn rest(&self, from: usize) -> String {
        self.plain.get(from..).unwrap_or_default().join(" ")
    }

    pub(crate) fn key(&self, name: &str) -> Option<&'a str> {
        self.keyed.iter().find(|(key, _)| *key == name).map(|(_, value)| *value)
    }

    fn labels(&self, name: &str) -> Labels {
        let pairs = self.key(name).into_iter().flat_map(|text| text.split(','));
        pairs.filter_map(|pair| pair.split_once(':')).map(|(k, v)| (k.into(), v.into())).collect()
    }
}

impl Bench {
    pub(crate) fn new() -> Bench {
        let mut state = State::new("10.88.0.0/16".parse().unwrap());
        // The log indexes and timestamps in the scripts count from here.
        apply_nothing(&mut state, 3);
        Bench {
            state,
            now_ms: 1_000_003,
            nodes: 0,
            config: Config::default(),
            user: None,
            measured: Default::default(),
        }
    }

    /// Runs one script command and returns its output lines.
    ///
    /// ```text
    /// node NAME [memory=1Gi cpu=4 labels=k:v,.. criu=4.2.1 boot=1 engines=wp,sd features=avx,..]
    /// apply|restart|delete NAME, scale NAME N    [replicas= memory= image= mode= loss= volume=PATH size= copies= select=k:v etag= id=
    /// publish=PORT allow=NAME,NAME]
    /// unvolume VOLUME, attach VOLUME TO  deletes a volume; renames it [delete NAME volumes=yes]
    ///                                    [at-once= min-ready= failing=rollback|pause]
    /// secret NAME KEY:NUMBER,.. [mode=Merge|Create], unsecret NAME, pins, fetches NODE NAME/KEY [apply NAME file=NAME/KEY live=NAME/KEY]
    /// manifest NAME JSON                 applies a spec given in the Raft log's JSON format
    /// undo NAME [REVISION], pause|resume NAME
    /// cordon|uncordon|drain|lose NAME    [session=]
    /// migrate TASK,.. [NODE] [mode= timeout= timely=cancel|force], abort MIGRATION WHY
    /// rebalance, balancer, taint, use, measure, round, finish, why: see `Bench::balancing`
    /// label NODE [set=k:v remove=KEY], enter TASK, hush NODE; any user command accepts by=USER
    /// reserve MIGRATION [link=]          admits a queued migration, as the leader would
    /// report NODE TASK PHASE [WHY]       at the task's current epoch, or epoch=N; ready=no: not ready
    /// milestone NODE MIGRATION source|target WHAT [WHY]
    /// import|has|lacks NODE IMAGE DIGEST
    /// checkpoint TASK [NAME]             [base= running=no]
    /// uncheckpoint|restore NAME          [as=WORKLOAD]
    /// taken|held NODE NAME DIGEST, dropped NODE NAME, failed NODE NAME WHY, keeps NODE (reports no
    /// checkpoints)
    /// copied NODE VOLUME                 the node has updated its replica of the volume [idle=GENERATION]
    /// replicate NODE, stall NODE WHY     the node stores all incoming snapshots; fails to send any
    /// failover TASK, relocate VOLUME NODE, disk NODE full|free       [apply NAME volume=PATH,PATH max-lag=SECONDS reserve=]
    /// bring NODE NAME DIGEST LIKE        imports a checkpoint with the same subject as LIKE [criu=]
    /// run NODE...                        each node reports that it carried out its assignment
    /// plan, step, settle                 prints the plan; applies one plan; applies plans until done
    /// tasks, migrations, checkpoints, volumes, revisions NAME, assigned NODE, events OBJECT   print state
    /// wait SECONDS, moves-per-link N, silent NODE...
    /// ```
    pub(crate) fn run(&mut self, command: &str) -> Vec<String> {
        let words = Words::of(command);
        self.user = words.key("by").map(Into::into);
        match words.at(0) {
            "plan" => self.plan(),
            "step" => self.step(),
            "settle" => self.settle(),
            "tasks" => self.state.tasks().values().map(|task| show::task(&self.state, task)).collect(),
            "migrations" => self.state.migrations().values().map(show::migration).collect(),
            "checkpoints" => self.state.checkpoints().values().map(show::checkpoint).collect(),
            "volumes" => self.state.volumes().records().values().map(show::volume).collect(),
            "services" => self.state.workloads().values().map(show::service).collect(),
            "secret" | "unsecret" => show::result(&self.apply(None, secrets::op(&words))),
            "pins" => secrets::pins(&self.state),
            "fetches" => {
                vec![self.state.may_fetch(&name(words.at(1)), &secrets::source(words.at(2))).to_string()]
            }
            "events" => self.events(words.at(1)),
            "revisions" => show::revisions(self.state.workload(&words.at(1).parse().unwrap()).unwrap()),
            "assigned" => show::assignment(&assignment(&self.state, &name(words.at(1)))),
            "wait" => {
                self.now_ms += words.at(1).parse::<u64>().unwrap() * 1000;
                vec![]
            }
            "moves-per-link" => {
                self.config.moves_per_link = Some(words.at(1).parse().unwrap());
                vec![]
            }
            "silent" => {
                self.config.silent = words.plain[1..].iter().map(|node| name(node)).collect();
                vec![]
            }
            "drain" => self.drain(&name(words.at(1))),
            "rebalance" | "balancer" | "taint" | "use" | "measure" | "round" | "finish" | "why" => {
                self.balancing(&words)
            }
            "run" => words.plain[1..].iter().flat_map(|node| self.obey(&name(node))).collect(),
            _ => {
                let op = self.op(&words);
                show::result(&self.apply(words.key("id"), op))
            }
        }
    }

    fn apply(&mut self, id: Option<&str>, op: Op) -> Result<Reply, Refusal> {
        let by = self.user.take();
        self.now_ms += 1;
        let command = Command { now_ms: self.now_ms, request_id: id.map(Into::into), op, by };
        let index = self.state.applied() + 1;
        apply(&mut self.state, index, &command).result
    }

    fn op(&mut self, words: &Words<'_>) -> Op {
        let etag = words.key("etag").map(Into::into);
        match words.at(0) {
            "node" => self.register(words),
            "apply" => Op::ApplyWorkload {
                name: words.at(1).parse().unwrap(),
                labels: words.labels("labels"),
                spec: Box::new(spec(words)),
                etag,
            },
            "manifest" => manifest(words),
            "scale" => {
                let replicas = words.at(2).parse().unwrap();
                Op::ScaleWorkload { name: words.at(1).parse().unwrap(), replicas, etag }
            }
            "restart" => Op::RestartWorkload { name: words.at(1).parse().unwrap(), etag },
            "delete" => Op::DeleteWorkload {
                name: words.at(1).parse().unwrap(),
                etag,
                volumes: words.key("volumes").is_some(),
            },
            "unvolume" => Op::DeleteVolume { id: words.at(1).parse().unwrap() },
            "deposit" => self.deposit(words),
            "attach" => {
                Op::AttachVolume { id: words.at(1).parse().unwrap(), to: words.at(2).parse().unwrap() }
            }
            "undo" => Op::UndoWorkload {
                name: words.at(1).parse().unwrap(),
                to: words.plain.get(2).map(|number| number.parse().unwrap()),
                etag,
            },
            "pause" | "resume" => {
                Op::HoldUpdate { name: words.at(1).parse().unwrap(), paused: words.at(0) == "pause" }
            }
            "pause-task" => Op::PauseTask { task: words.at(1).parse().unwrap(), paused: true },
            "unpause-task" => Op::PauseTask { task: words.at(1).parse().unwrap(), paused: false },
            "stop" => Op::StopTask { task: words.at(1).parse().unwrap() },
            "preempt" => Op::Preempt(scheduler_core::command::Preemption {
                pending: words.at(1).parse().unwrap(),
                node: name(words.at(2)),
                victims: vec![words.at(3).parse().unwrap()],
            }),
            "cordon" => Op::Cordon { node: name(words.at(1)) },
            "uncordon" => Op::Uncordon { node: name(words.at(1)) },
            "forget" => Op::DeleteNode { node: name(words.at(1)), force: words.key("force").is_some() },
            "lose" => self.lose(words),
            "migrate" => self.migrate(words),
            "reserve" => self.reserve(words),
            "abort" => Op::AbortMigration { id: words.at(1).parse().unwrap(), failure: words.rest(2) },
            "import" => Op::ImportImage {
                node: name(words.at(1)),
                reference: words.at(2).into(),
                digest: words.at(3).into(),
                size_bytes: 1,
            },
            "unimport" => Op::DeleteImage { reference: words.at(1).into() },
            "checkpoint" => Op::CreateCheckpoint {
                task: words.at(1).parse().unwrap(),
                name: words.plain.get(2).map(|name| name.parse().unwrap()),
                leave_running: words.key("running") != Some("no"),
                base: words.key("base").map(|name| name.parse().unwrap()),
                origin: Origin::User,
            },
            "uncheckpoint" => Op::DeleteCheckpoint { name: words.at(1).parse().unwrap() },
            "restore" => Op::RestoreCheckpoint {
                name: words.at(1).parse().unwrap(),
                as_workload: words.key("as").map(|name| name.parse().unwrap()),
            },
            _ => self.rare_op(words),
        }
    }

    fn deposit(&self, words: &Words<'_>) -> Op {
        let volume = |name: &&str| {
            let id = name.parse().unwrap();
            let dir = dray_model::VolumeDir::new(&id, self.now_ms, dray_model::Epoch(0));
            scheduler_core::command::ImportedVolume { id, dir, size_bytes: 1 << 30 }
        };
        Op::ImportVolume { node: name(words.at(1)), volumes: words.plain[2..].iter().map(volume).collect() }
    }

    fn rare_op(&self, words: &Words<'_>) -> Op {
        match words.at(0) {
            "failover" => Op::ForceFailover { task: words.at(1).parse().unwrap() },
            "relocate" => Op::MoveVolume { id: words.at(1).parse().unwrap(), node: name(words.at(2)) },
            "bring" => self.bring(words),
            "enter" => Op::RecordEvent {
                object: format!("task/{}", words.at(1)),
                reason: "Exec".into(),
                message: "sh".into(),
            },
            "hush" => {
                let node = name(words.at(1));
                Op::NoteSilence { session: self.state.session(&node).unwrap(), node, silent: true }
            }
            "label" => {
                let set = words.labels("set").into_iter().map(|(key, value)| (key, Some(value)));
                let changes = set.chain(words.key("remove").map(|key| (key.into(), None))).collect();
                Op::LabelNode { node: name(words.at(1)), changes }
            }
            _ => self.report(words),
        }
    }

    fn reserve(&self, words: &Words<'_>) -> Op {
        let migration = self.state.migration(words.at(1).parse().unwrap()).unwrap();
        let nodes = [&migration.source, &migration.target];
        let limits = nodes.into_iter().map(|node| (node.clone(), 9)).collect();
        let link_limit = words.key("link").map(|number| number.parse().unwrap());
        Op::ReserveMigration { id: migration.id, limits, link_limit }
    }

    fn lose(&self, words: &Words<'_>) -> Op {
        let node = name(words.at(1));
        let session = words.key("session").map(|number| number.parse().unwrap());
        let session = session.or(self.state.session(&node)).unwrap_or(0);
        Op::LoseNode { node, session }
    }

    fn bring(&self, words: &Words<'_>) -> Op {
        let criu = words.key("criu").unwrap_or_default().into();
        Op::ImportCheckpoint {
            node: name(words.at(1)),
            name: words.at(2).parse().unwrap(),
            subject: Box::new(self.state.checkpoint(&words.at(4).parse().unwrap()).unwrap().subject.clone()),
            file: self.file(words.at(3)),
            figures: CheckpointFigures::default(),
            needs: Box::new(Capabilities { criu, ..Capabilities::default() }),
        }
    }

    /// Builds a migration command, choosing the target nodes as the API does.
    fn migrate(&self, words: &Words<'_>) -> Op {
        let tasks = words.at(1).split(',').map(|task| task.parse().unwrap()).collect();
        let (target, overrides) = (words.plain.get(2).map(|node| name(node)), overrides(words));
        let chosen = target
            .is_none()
            .then(|| choose(Room::with_loads(&self.state, &self.config.loads), &tasks, &overrides));
        Op::CreateMigration { tasks, target, overrides: Box::new(overrides), reason: "user".into(), chosen }
    }

    /// Drains a node, and prints the plan as the API does.
    fn drain(&mut self, node: &NodeName) -> Vec<String> {
        let refusal = show::result(&self.apply(None, Op::Drain { node: node.clone() }));
        let plan = plan_drain(Room::with_loads(&self.state, &self.config.loads), node);
        let moving = plan.moving.iter().map(|task| format!("moving {task}"));
        refusal.into_iter().chain(moving).chain(plan.blocked.iter().map(show::stays)).collect()
    }

    /// Prints an object's events, without timestamps.
    fn events(&self, object: &str) -> Vec<String> {
        let events = self.state.events().iter().filter(|event| event.object == object);
        events.map(show::event).collect()
    }

    fn file(&self, digest: &str) -> CheckpointFile {
        CheckpointFile { digest: digest.into(), size_bytes: 1, at_ms: self.now_ms }
    }

    fn news(&self, words: &Words<'_>) -> CheckpointReport {
        let news = match words.at(0) {
            "taken" => {
                CheckpointNews::Taken { file: self.file(words.at(3)), figures: CheckpointFigures::default() }
            }
            "held" => CheckpointNews::Held { digest: words.at(3).into() },
            "dropped" => CheckpointNews::Dropped,
            _ => CheckpointNews::Failed { failure: words.rest(3) },
        };
        CheckpointReport { checkpoint: words.at(2).parse().unwrap(), news }
    }

    fn register(&mut self, words: &Words<'_>) -> Op {
        let known = self.state.node(&name(words.at(1))).map(|node| node.about.clone());
        let mut about = known.unwrap_or_else(|| {
            self.nodes += 1;
            about(self.nodes, words)
        });
        about.underlay_ip = words.key("ip").map_or(about.underlay_ip, |ip| ip.parse().unwrap());
        if words.key("labels").is_some() {
            about.labels = words.labels("labels");
        }
        let boot_id = words.key("boot").unwrap_or("1").into();
        Op::RegisterNode { name: name(words.at(1)), about: Box::new(About { boot_id, ..about }) }
    }

    fn report(&self, words: &Words<'_>) -> Op {
        let node = name(words.at(1));
        let session = self.state.session(&node).unwrap_or(0);
        let (mut tasks, mut migrations, mut images, mut checkpoints) = (vec![], vec![], vec![], vec![]);
        match words.at(0) {
            "report" => tasks.push(self.task_report(words)),
            "milestone" => migrations.push(milestone(words)),
            "has" | "lacks" => images.push(ImageReport {
                reference: words.at(2).into(),
                digest: words.at(3).into(),
                size_bytes: 1,
                removed: words.at(0) == "lacks",
            }),
            "taken" | "held" | "dropped" | "failed" => checkpoints.push(self.news(words)),
            "keeps" | "copied" | "replicate" | "stall" | "disk" => {}
            other => panic!("unknown command: {other}"),
        }
        let all_checkpoints = words.at(0) == "keeps";
        let discarded_volumes = vec![];
        let copies = self.replica_reports(words);
        Op::Report {
            node,
            session,
            tasks,
            migrations,
            images,
            checkpoints,
            all_checkpoints,
            discarded_volumes,
            copies,
            disk_pressure: (words.at(0) == "disk").then(|| words.at(2) == "full"),
        }
    }

    fn replica_reports(&self, words: &Words<'_>) -> Vec<CopyReport> {
        let stored = |idle_generation| ReplicationOutcome::Stored { at_ms: self.now_ms, idle_generation };
        if words.at(0) == "copied" {
            let generation = words.key("idle").map(|number| number.parse().unwrap());
            let dir = self.state.volume(&words.at(2).parse().unwrap()).unwrap().copy.clone().unwrap().dir;
            return vec![CopyReport { dir, outcome: stored(generation) }];
        }
        let here = name(words.at(1));
        let duties = self.state.nodes().keys().flat_map(|from| {
            assignment(&self.state, from).volumes.into_values().map(move |duty| (from, duty))
        });
        let report = |(from, duty): (&NodeName, VolumeDuty)| {
            let VolumeDuty::Send { node, copy, generation, idle, .. } = duty else { return None };
            let outcome = match words.at(0) {
                "replicate" if node == here => stored(idle.then_some(generation)),
                "stall" if *from == here => ReplicationOutcome::Failed { reason: words.rest(2) },
                _ => return None,
            };
            Some(CopyReport { dir: copy, outcome })
        };
        duties.filter_map(report).collect()
    }

    fn task_report(&self, words: &Words<'_>) -> TaskReport {
        let id = words.at(2).parse().unwrap();
        let epoch = self.state.task(&id).unwrap().epoch;
        let epoch = words.key("epoch").map_or(epoch, |text| dray_model::Epoch(text.parse().unwrap()));
        TaskReport {
            message: words.rest(4),
            restarts: words.key("restarts").map_or(0, |text| text.parse().unwrap()),
            last_exit: words.key("code").map(|code| Exit {
                code: code.parse().unwrap(),
                signal: 0,
                oom_killed: false,
                node_oom: false,
                at_ms: self.now_ms,
            }),
            unready: words.key("ready") == Some("no"),
            ..TaskReport::new(id, epoch, phase(words.at(3)), self.now_ms)
        }
    }

    /// Reports that a node has carried out its assignment: all tasks are running or stopped as desired.
    fn obey(&mut self, node: &NodeName) -> Vec<String> {
        let assigned = assignment(&self.state, node);
        let done = |desired| match desired {
            Desired::Run => TaskPhase::Running,
            Desired::Stop => TaskPhase::Stopped,
        };
        let has_ended = |task: &TaskAssignment| {
            task.desired == Desired::Run && self.state.is_done(self.state.task(&task.task).unwrap())
        };
        let tasks = assigned.tasks.into_values().filter(|task| !has_ended(task));
        let tasks = tasks.map(|task| TaskReport {
            restarts: task.restarts,
            ..TaskReport::new(task.task, task.epoch, done(task.desired), self.now_ms)
        });
        let (tasks, session) = (tasks.collect(), self.state.session(node).unwrap_or(0));
        let (migrations, images, checkpoints) = (vec![], vec![], vec![]);
        let discarded = assigned.volumes.into_iter().filter(|(_, duty)| *duty == VolumeDuty::Discard);
        let (all_checkpoints, discarded_volumes) = (false, discarded.map(|(dir, _)| dir).collect());
        let copies = vec![];
        let op = Op::Report {
            node: node.clone(),
            session,
            tasks,
            migrations,
            images,
            checkpoints,
            all_checkpoints,
            discarded_volumes,
            copies,
            disk_pressure: None,
        };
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

fn about(number: u8, words: &Words<'_>) -> About {
    let cpu: CpuMillis = words.key("cpu").unwrap_or("4").parse().unwrap();
    let memory: MemoryBytes = words.key("memory").unwrap_or("1Gi").parse().unwrap();
    let disk: MemoryBytes = words.key("disk").unwrap_or("0").parse().unwrap();
    let criu = words.key("criu").unwrap_or("4.2.1").into();
    let listed = |key: &str| words.key(key).into_iter().flat_map(|text| text.split(','));
    let engines = listed("engines").map(|word| match word {
        "wp" => Engine::WriteProtect,
        "sd" => Engine::SoftDirty,
        other => panic!("unknown engine: {other}"),
    });
    let cpu_features = CpuFeatures { flags: listed("features").map(Into::into).collect(), xsave_bytes: 0 };
    let engines = engines.collect();
    About {
        boot_id: String::new(),
        labels: words.labels("labels"),
        capacity: Amounts { cpu_millis: cpu.0, memory_bytes: memory.0, pids: 1000, disk_bytes: disk.0 },
        peer_address: SocketAddr::from(([10, 77, 0, number], 7002)),
        underlay_ip: Ipv4Addr::new(10, 77, 0, number),
        capabilities: Capabilities {
            criu,
            cpus: 4,
            engines,
            cpu_features,
            packet_filter: words.key("filter") != Some("no"),
            counted: balancing::gpus(words),
            ..Capabilities::default()
        },
    }
}

fn manifest(words: &Words<'_>) -> Op {
    let spec = serde_json::from_str(&words.rest(2)).unwrap();
    Op::ApplyWorkload { name: words.at(1).parse().unwrap(), labels: Labels::new(), spec, etag: None }
}

/// Builds the volume specs. The first volume is named `data`; the others are named after their mount paths.
fn volumes(words: &Words<'_>) -> Vec<serde_json::Value> {
    let copies: u32 = words.key("copies").unwrap_or("1").parse().unwrap();
    let max_lag = words.key("max-lag").map(|seconds| format!("{seconds}s"));
    let volume = |(at, path): (usize, &str)| {
        serde_json::json!({
            "name": if at == 0 { "data" } else { &path[1..] }, "mountPath": path, "replicas": copies, "maxLag": max_lag,
            "size": words.key("size").unwrap_or("10Gi"), "reserve": words.key("reserve"),
        })
    };
    words.key("volume").into_iter().flat_map(|paths| paths.split(',')).enumerate().map(volume).collect()
}

fn spec(words: &Words<'_>) -> WorkloadSpec {
    let replicas: u32 = words.key("replicas").unwrap_or("1").parse().unwrap();
    let requests = serde_json::json!({"memory": words.key("memory"), "cpu": words.key("cpu")});
    let ends = matches!(words.key("kind"), Some("job" | "cron"));
    let number = |key: &str| words.key(key).map_or(1, |text| text.parse::<u32>().unwrap());
    let job = ends.then(|| {
        let (deadline, keep) = (words.key("deadline"), words.key("keep-for"));
        serde_json::json!({
            "completions": number("completions"), "parallelism": number("parallel"), "activeDeadline": deadline,
            "ttlAfterFinished": keep,
        })
    });
    let cron = words.key("cron").map(|schedule| {
        serde_json::json!({"schedule": schedule, "concurrencyPolicy": words.key("if-running").unwrap_or("forbid")})
    });
    let checkpoint = words.key("every").map(|every| {
        let keep: u32 = words.key("keep").unwrap_or("3").parse().unwrap();
        serde_json::json!({"interval": every, "keep": keep})
    });
    let spec: WorkloadSpec = serde_json::from_value(serde_json::json!({
        "kind": words.key("kind").unwrap_or("service"), "replicas": replicas, "checkpoint": checkpoint,
        "job": job, "cron": cron, "maxUnavailable": words.key("may-be-missing").map(|_| number("may-be-missing")),
        "template": {
            "containers": [{
                "name": "main", "image": words.key("image").unwrap_or("redis:7"),
                "env": words.key("env").map(|value| serde_json::json!({"name": "VALUE", "value": value}))
                    .into_iter().collect::<Vec<_>>(),
                "files": secrets::files(words),
                "resources": {"requests": requests},
                "volumes": volumes(words),
                "ports": words.key("publish").map(|port| serde_json::json!({"port": 80, "publish": port.parse::<u16>().unwrap()}))
                    .into_iter().collect::<Vec<_>>(),
            }],
            "nodeSelector": words.labels("select"),
            "terminationGracePeriod": words.key("grace").unwrap_or("10s"),
        },
        "allowFrom": words.key("allow").map(|names| names.split(',').collect::<Vec<_>>()),
        "migration": {"mode": words.key("mode").unwrap_or("auto"), "timeout": "1m"},
        "onNodeLoss": Some(words.key("loss").unwrap_or("restart")).filter(|loss| *loss != "unsaid"),
        "update": {
            "parallelism": words.key("at-once").unwrap_or("1").parse::<u32>().unwrap(),
            "minReady": words.key("min-ready").unwrap_or("10s"),
            "onFailure": words.key("failing").unwrap_or("rollback"),
            "order": words.key("order").unwrap_or("stopFirst"),
        },
    }))
    .unwrap();
    balancing::with_rules(spec, words).completed()
}

fn phase(word: &str) -> TaskPhase {
    serde_json::from_value(word.into()).unwrap()
}

fn milestone(words: &Words<'_>) -> MigrationReport {
    let side = if words.at(3) == "source" { Side::Source } else { Side::Target };
    let milestone = match words.at(4) {
        "prepared" => Milestone::Prepared,
        "precopy" => Milestone::PreCopy,
        "converged" => Milestone::Converged,
        "frozen" => Milestone::Frozen,
        "restored" => Milestone::Restored,
        "resumed" => Milestone::Resumed,
        "filled" => Milestone::Filled,
        "cleaned" => Milestone::Cleaned,
        "failed" => Milestone::Failed { failure: words.rest(5) },
        other => panic!("unknown milestone: {other}"),
    };
    MigrationReport { migration: words.at(2).parse().unwrap(), side, milestone, figures: Figures::default() }
}

fn overrides(words: &Words<'_>) -> MigrationOverrides {
    let word = |key: &str| words.key(key).map(serde_json::Value::from);
    MigrationOverrides {
        mode: word("mode").map(|mode| serde_json::from_value(mode).unwrap()),
        timeout: words.key("timeout").map(|seconds| Duration::from_secs(seconds.parse().unwrap())),
        on_timeout: word("timely").map(|what| serde_json::from_value(what).unwrap()),
        ..MigrationOverrides::default()
    }
}
