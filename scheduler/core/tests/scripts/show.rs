//! Formats commands, replies and objects as golden script output.

use dray_model::assignment::{
    Assignment, CheckpointAction, CheckpointAssignment, ImageAssignment, MigrationAssignment,
    TaskAssignment, VolumeAction,
};
use dray_model::condition::Condition;
use dray_model::job::JobRun;
use dray_model::migration::{DirtyTracking, FreezeTrigger};
use dray_model::update::Revision;
use dray_model::usage::millis;
use dray_model::{Checkpoint, MemoryBytes, Migration, Task, Volume, Workload};
use dray_scheduler_core::balance::{Decision, Explanation, Tradeoff};
use dray_scheduler_core::command::CheckpointRequest;
use dray_scheduler_core::place::waiting::reason;
use dray_scheduler_core::plan::PlanStep;
use dray_scheduler_core::{BlockedTask, Op, Refusal, Reply, State, conditions};

pub(crate) fn result(result: &Result<Reply, Refusal>) -> Vec<String> {
    match result {
        Err(Refusal::Transaction { refusals }) => refusals
            .iter()
            .map(|(step, refusal)| format!("step {step} refused: {refusal}"))
            .collect(),
        Ok(Reply::Transaction { replies }) => {
            replies.iter().flat_map(|reply| self::result(&Ok(reply.clone()))).collect()
        }
        Err(refusal) => vec![format!("refused: {refusal}")],
        Ok(Reply::Done | Reply::Batch { .. } | Reply::Resumed { .. }) => vec![],
        Ok(Reply::Session { session }) => vec![format!("session {session}")],
        Ok(Reply::Migrations { ids }) => ids.iter().map(ToString::to_string).collect(),
        Ok(Reply::Workload { change, warnings, .. }) => {
            let warnings = warnings.iter().map(|warning| format!("warning: {warning}"));
            std::iter::once(format!("{change:?}").to_lowercase()).chain(warnings).collect()
        }
        Ok(Reply::Secret { change, effects }) => {
            [vec![format!("{change:?}").to_lowercase()], effects.clone()].concat()
        }
        Ok(Reply::Object { change }) => vec![format!("{change:?}").to_lowercase()],
        Ok(Reply::Checkpoint { name }) => vec![name.to_string()],
        Ok(Reply::Task { task }) => vec![task.to_string()],
    }
}

/// Formats the conditions of an object that is named like `task/web-0`.
pub(crate) fn conditions(state: &State, object: &str, now_ms: u64) -> Vec<String> {
    let all = match object.split_once('/').unwrap() {
        ("workload", name) => {
            conditions::of_workload(state, state.workload(&name.parse().unwrap()).unwrap(), now_ms)
        }
        ("task", id) => conditions::of_task(state, state.task(&id.parse().unwrap()).unwrap()),
        ("node", name) => conditions::of_node(state, state.node(&name.parse().unwrap()).unwrap()),
        ("migration", id) => {
            conditions::of_migration(state.migration(id.parse().unwrap()).unwrap())
        }
        ("checkpoint", name) => {
            conditions::of_checkpoint(state.checkpoint(&name.parse().unwrap()).unwrap())
        }
        _ => panic!("{object} has no conditions"),
    };

    let line = |Condition { kind, status, failed, reason, message }| {
        let failed = if failed { " failed" } else { "" };
        format!("{kind}={status}{failed} ({reason}) {message}").trim_end().to_owned()
    };
    all.into_iter().map(line).collect()
}

pub(crate) fn event(event: &dray_model::event::Event) -> String {
    let times = if event.repeats == 0 { String::new() } else { format!(" x{}", event.repeats + 1) };
    let by = if event.by.is_empty() { String::new() } else { format!(" by {}", event.by) };
    format!("{:?} {}{times}{by}: {}", event.level, event.reason, event.message)
}

pub(crate) fn blocked_task(blocked: &BlockedTask) -> String {
    format!("blocked {}: {}", blocked.task, blocked.reason)
}

pub(crate) fn step(step: &PlanStep) -> String {
    format!("{} ({})", op(&step.op), step.reason)
}

pub(crate) fn op(op: &Op) -> String {
    match op {
        Op::IfMatch { op, .. } => self::op(op),
        Op::Batch { steps } => steps.iter().map(self::op).collect::<Vec<_>>().join("; "),
        Op::CreateTask { workload, slot } => {
            format!("create {}", dray_model::TaskId { workload: workload.clone(), slot: *slot })
        }
        Op::Place { task, node } => format!("place {task} on {node}"),
        Op::RestoreCheckpoint { name, .. } => format!("restore {name}"),
        Op::StopTask { task } => format!("stop {task}"),
        Op::RemoveTask { task } => format!("remove {task}"),
        Op::RemoveWorkload { name } => format!("remove workload {name}"),
        Op::CreateMigration { tasks, target, .. } => {
            let target = target.as_ref().map_or("the best node", |node| node.as_str());
            let tasks: Vec<String> = tasks.iter().map(ToString::to_string).collect();
            format!("migrate {} to {target}", tasks.join(","))
        }
        Op::ReserveMigration { id, .. } => format!("reserve {id}"),
        Op::ExtendMigration { id, .. } => format!("extend {id}"),
        Op::ForceMigration { id } => format!("force {id}"),
        Op::AbortMigration { id, failure } => format!("abort {id}: {failure}"),
        Op::CreateCheckpoint(CheckpointRequest { task, base: None, .. }) => {
            format!("checkpoint {task}")
        }
        Op::CreateCheckpoint(CheckpointRequest { task, base: Some(base), .. }) => {
            format!("checkpoint {task} on top of {base}")
        }
        Op::DeleteCheckpoint { name } => format!("delete checkpoint {name}"),
        Op::RemoveNode { node } => format!("remove {node}"),
        Op::FailCheckpoint { name, failure } => format!("fail checkpoint {name}: {failure}"),
        Op::ReleaseFiles => "release files".into(),
        Op::CompleteUpdate { workload, revision } => {
            format!("settle {workload} at revision {revision}")
        }
        Op::FailUpdate { workload, revision, .. } => {
            format!("fail revision {revision} of {workload}")
        }
        Op::StartRun { workload, .. } => format!("start a run of {workload}"),
        Op::SkipRun { workload, .. } => format!("skip a run of {workload}"),
        Op::FinishRun { workload, revision, failure } => {
            let how = failure
                .as_ref()
                .map_or("has succeeded".into(), |f| format!("has failed: {}", f.task));
            format!("run {revision} of {workload} {how}")
        }
        Op::DeleteWorkload { name, .. } => format!("delete workload {name}"),
        Op::StartReplication { id, node } => format!("replicate {id} to {node}"),
        Op::DiscardBase { id, node } => format!("discard the base of {id} on {node}"),
        Op::StopReplication { id } => format!("stop replicating {id}"),
        Op::RecordReplicationError { id, .. } => format!("warn about the replica of {id}"),
        Op::PromoteReplica { id } => format!("promote the replica of {id}"),
        Op::FailOver { task } => format!("fail over {task}"),
        Op::RecordDrainResult { node, blocked } => {
            format!("settle the drain of {node} with {} left", blocked.len())
        }
        Op::RecordBlockedByLoad { node, tasks } => {
            format!("record {} blocked by load on {node}", tasks.len())
        }
        Op::Rebalance { chosen, .. } => {
            let each = chosen
                .iter()
                .map(|one| format!("migrate {} to {}: {}", one.task, one.target, one.reason));
            each.collect::<Vec<_>>().join("\n")
        }
        Op::Preempt(preemption) => {
            let victims: Vec<String> = preemption.victims.iter().map(ToString::to_string).collect();
            format!(
                "preempt {} on {} for {}",
                victims.join(","),
                preemption.node,
                preemption.pending
            )
        }
        Op::Autoscale { name, reason, .. } => format!("autoscale {name} {reason}"),
        Op::RecordEvent { object, reason, message } => format!("{reason} {object} {message}"),
        Op::MoveVolume { id, node } => format!("move {id} to {node}"),
        _ => panic!("not a planner command: {op:?}"),
    }
}

/// Formats a workload's revision history, job runs and rolling update.
pub(crate) fn revisions(workload: &Workload) -> Vec<String> {
    let revision = |(number, known): (&u64, &Revision)| {
        let failure = known
            .failure
            .as_ref()
            .map(|failure| format!(", failed: {}: {}", failure.task, failure.reason));

        format!(
            "revision {number} {} ({:?}){}",
            known.image,
            known.origin,
            failure.unwrap_or_default()
        )
    };

    let rollout = workload.rollout.map(|rollout| {
        let back = rollout
            .from
            .map_or("no rollback revision".into(), |from| format!("from revision {from}"));
        format!(
            "to revision {}, {back}{}",
            workload.revision,
            if rollout.paused { ", paused" } else { "" }
        )
    });

    let run = |(number, run): (&u64, &JobRun)| {
        let how = match (&run.failure, run.ended_ms) {
            (Some(failure), _) => format!("failed: {}: {}", failure.task, failure.reason),
            (None, Some(_)) => "succeeded".into(),
            (None, None) => "active".into(),
        };
        format!("run {number} {how}")
    };

    workload
        .revisions
        .iter()
        .map(revision)
        .chain(workload.runs.iter().map(run))
        .chain(rollout)
        .collect()
}

pub(crate) fn task(state: &State, task: &Task) -> String {
    let node = task.node.as_ref().map_or("-", |node| node.as_str());
    let mut line = format!(
        "{} {node} epoch {} revision {} {:?}",
        task.id, task.epoch, task.revision, task.observed.phase
    );
    if task.desired == dray_model::DesiredState::Stop {
        line += " (to stop)";
    }
    if let Some(migration) = task.migration {
        line += &format!(" in {migration}");
    }
    if let Some(checkpoint) = &task.restore {
        line += &format!(" from {checkpoint}");
    }
    if let Some(checkpoint) = &task.suspended {
        line += &format!(" suspended by {checkpoint}");
    }

    let reason = reason(state, task);
    if !reason.is_empty() {
        line += &format!(": {reason}");
    }

    line
}

pub(crate) fn migration(m: &Migration) -> String {
    let failure = m.failure.as_ref().map(|failure| format!(": {failure}")).unwrap_or_default();
    let group = m.group.map(|group| format!(" of {group}")).unwrap_or_default();
    let forced = if m.forced { " (forced)" } else { "" };
    format!(
        "{}{group} {} {} -> {} {:?}{forced}{failure}",
        m.id, m.task, m.source, m.target, m.phase
    )
}

pub(crate) fn assignment(assignment: &Assignment) -> Vec<String> {
    let tasks = assignment.tasks.values().map(|t| {
        let from = t.restore.as_ref().map(|name| format!(" from {name}")).unwrap_or_default();
        format!("{:?} {}@{}{from}{}", t.desired, t.task, t.epoch, mounts(t))
    });
    let migrations = assignment.migrations.values().map(migration_assignment);
    let routes = assignment.routes.iter().map(|(ip, via)| format!("{ip} via {via}"));
    let images = assignment.images.values().map(image);

    let checkpoints = assignment.checkpoints.values().map(checkpoint_assignment);
    let volumes = assignment.volumes.iter().map(|(dir, duty)| match duty {
        VolumeAction::Discard => format!("discard {dir}"),
        VolumeAction::Send { to, replica_dir, idle: true, .. } => {
            format!("send {dir} to {to} as {replica_dir} once")
        }
        VolumeAction::Send { to, replica_dir, interval_ms, .. } => {
            format!("send {dir} to {to} as {replica_dir} every {interval_ms} ms")
        }
        VolumeAction::Base => format!("base {dir}"),
        VolumeAction::Retain => format!("retain {dir}"),
        VolumeAction::Keep { from, .. } => format!("keep {dir} from {from}"),
    });

    let refusal = assignment.refuses_connections.then(|| "refuse connections".to_owned());

    let lines = tasks.chain(migrations).chain(routes).chain(images).chain(checkpoints);
    lines.chain(volumes).chain(refusal).collect()
}

pub(crate) fn volume(v: &Volume) -> String {
    let used = if v.used { "used" } else { "new" };
    let used = if v.ephemeral { &format!("{used}, ephemeral") } else { used };
    let replica = |kind: &str, copy: &dray_model::VolumeReplica| {
        let at = copy.at_ms.map_or("empty".into(), |at_ms| format!("of {at_ms}"));
        format!(
            ", {kind} on {} ({}) in {}",
            copy.node,
            if copy.in_sync { "in sync" } else { &at },
            copy.dir
        )
    };
    let retired = v.retired_replica.iter().map(|copy| replica("retired replica", copy));

    let bases = v.bases.iter().map(|base| format!(", base on {} in {}", base.node, base.dir));
    let error = v.replication_error.iter().map(|error| format!("; {error}"));
    let copy: String = v
        .replica
        .iter()
        .map(|copy| replica("copy", copy))
        .chain(retired)
        .chain(bases)
        .chain(error)
        .collect();

    format!("{} {} {} {used}, in {}{copy}", v.id, v.node, MemoryBytes(v.size_bytes), v.dir)
}

fn image(i: &ImageAssignment) -> String {
    if i.unused {
        return format!("drop image {}", i.reference);
    }
    format!("image {} {} from {} holders", i.reference, i.digest, i.holders.len())
}

fn checkpoint_assignment(c: &CheckpointAssignment) -> String {
    let readers: Vec<&str> = c.readers.iter().map(|reader| reader.as_str()).collect();
    let name = &c.checkpoint;
    let readers = readers.join(",");
    match &c.action {
        CheckpointAction::Take { epoch, leave_running, .. } => {
            let then = if *leave_running { "" } else { ", then stop" };
            format!("take {name} of {}@{epoch}{then}", c.subject.task)
        }
        CheckpointAction::Keep { file } => {
            format!("keep {name} {} from {} holders, for {readers}", file.digest, c.holders.len())
        }
    }
}

/// Formats the volumes of an assigned task.
fn mounts(task: &TaskAssignment) -> String {
    task.volumes.iter().map(|volume| format!(" with {}", volume.dir)).collect()
}

pub(crate) fn checkpoint(c: &Checkpoint) -> String {
    let holders: Vec<&str> = c.holders.iter().map(|holder| holder.as_str()).collect();
    let mut line = format!("{} {} {:?} {:?}", c.name, c.subject.task, c.phase, c.reason);
    if let Some(base) = &c.subject.base {
        line += &format!(" on {base}");
    }
    if !holders.is_empty() {
        line += &format!(" at {}", holders.join(","));
    }
    if c.deleted {
        line += " (deleted)";
    }

    line + &c.failure.as_ref().map(|failure| format!(": {failure}")).unwrap_or_default()
}

fn migration_assignment(m: &MigrationAssignment) -> String {
    let id = m.migration;
    let task = &m.task;
    let mut line =
        format!("{:?} of {id} {}@{} {:?}{}", m.side, task.task, task.epoch, m.phase, mounts(task));
    if m.params.dirty_tracking != DirtyTracking::None {
        line += &format!(" by {:?}", m.params.dirty_tracking);
    }
    if m.freeze != FreezeTrigger::WhenReady {
        line += &format!(", freeze: {:?}", m.freeze);
    }
    line
}

pub(crate) fn service(workload: &Workload) -> String {
    format!("{} {}", workload.name, workload.service_ip.map_or("-".into(), |ip| ip.to_string()))
}

/// Formats the numbers of an explanation, in thousandths.
pub(crate) fn assessments(explanation: &Explanation) -> Vec<String> {
    let mut lines = Vec::new();
    if let Some(node) = &explanation.node {
        let numbers =
            [node.load.cpu_share(), node.average_cpu_share, node.load.cost(), node.min_price];
        let [cpu, average, cost, min_price] = numbers.map(millis);
        lines
            .push(format!("{} cpu={cpu} average={average} cost={cost} min={min_price}", node.name));
    }

    for task in &explanation.tasks {
        let decision = match &task.decision {
            Decision::Stays => "stays".into(),
            Decision::Planned { target } => format!("is planned for {target}"),
            Decision::Migrating { target } => format!("migrates to {target}"),
        };
        let cpu = task.demand.map_or(0, |demand| demand.current().cpu_millis);
        lines.push(format!("{} {decision} cpu={cpu}", task.task));

        if let Some(Tradeoff { target, relief, target_cost, price }) = &task.tradeoff {
            let target = target.as_ref().map_or("nowhere", |node| node.as_str());
            let [relief, added, price] = [*relief, *target_cost, *price].map(millis);
            lines.push(format!("  to {target}: relief={relief} added={added} price={price}"));
        }
    }

    lines
}
