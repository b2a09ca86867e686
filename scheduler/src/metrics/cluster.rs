//! The metrics that describe the replicated state, which only the leader exports.

use std::fmt::Debug;

use dray_model::node_probe::NodeProbe;
use dray_model::resources::ResourceAmounts;
use dray_model::spec::WorkloadKind;
use dray_model::usage::TaskUsage;
use dray_model::{Node, Task, TaskPhase, namespace};
use dray_scheduler_core::place::can_migrate;
use dray_scheduler_core::state::{FREEZE_BUCKETS_MS, MigrationResult, MigrationTrigger};
use dray_scheduler_core::volume_replication::VolumeGroup;
use dray_scheduler_core::{State, backups, conditions};
use dray_telemetry::{Scrape, seconds, task_labels};
use heck::ToSnakeCase;

const PHASES: [TaskPhase; 9] = {
    use TaskPhase::{
        BackOff, Exited, Failed, Pending, Preparing, Running, Stopped, Stopping, Unknown,
    };
    [Pending, Preparing, Running, BackOff, Stopping, Exited, Failed, Stopped, Unknown]
};

/// What the metrics of one node are read from.
struct NodeRow<'a> {
    node: &'a Node,
    reserved: ResourceAmounts,
    usage: Option<TaskUsage>,
}

/// `usage` has an entry for each node, in order.
pub(super) fn add(scrape: &mut Scrape, state: &State, usage: Vec<Option<TaskUsage>>, now_ms: u64) {
    add_nodes(scrape, state, usage);
    add_probes(scrape, state);
    add_workloads(scrape, state);
    add_tasks(scrape, state, now_ms);
    add_migrations(scrape, state);
    add_volumes(scrape, state, now_ms);
}

/// Adds the metrics of each node. `usage` has each node's measured usage, if it is known, in the
/// order of `state.nodes()`.
fn add_nodes(scrape: &mut Scrape, state: &State, usage: Vec<Option<TaskUsage>>) {
    let cores = |millis: u64| millis as f64 / 1000.0;
    let rows = state.nodes().values().zip(usage).map(|(node, usage)| NodeRow {
        node,
        reserved: state.used(&node.name),
        usage,
    });

    scrape
        .rows(rows, |row| vec![("node", row.node.name.to_string())])
        .add("dray_node_ready", "Whether the node is neither lost nor silent", |row| {
            row.node.is_responsive()
        })
        .add("dray_node_cordoned", "Whether the node gets no new tasks", |row| row.node.cordoned)
        .add("dray_node_drained", "Whether a drain has emptied the node", |row| {
            is_drained(state, row.node)
        })
        .add("dray_node_disk_pressure", "Whether the node's disk is nearly full", |row| {
            row.node.disk_pressure
        })
        .add("dray_node_cpu_capacity_cores", "CPU that the node offers", |row| {
            cores(row.node.info.capacity.cpu_millis)
        })
        .add("dray_node_cpu_reserved_cores", "CPU that the node's tasks request", |row| {
            cores(row.reserved.cpu_millis)
        })
        .add("dray_node_cpu_usage_cores", "CPU in use, as the balancer sees it", |row| {
            row.usage.map(|usage| cores(usage.cpu_millis))
        })
        .add("dray_node_memory_capacity_bytes", "Memory that the node offers", |row| {
            row.node.info.capacity.memory_bytes
        })
        .add("dray_node_memory_reserved_bytes", "Memory that the node's tasks request", |row| {
            row.reserved.memory_bytes
        })
        .add(
            "dray_node_memory_usage_bytes",
            "The working set of all that runs on the node",
            |row| row.usage.map(|usage| usage.working_set_bytes),
        );
}

fn is_drained(state: &State, node: &Node) -> bool {
    node.draining
        && conditions::of_node(state, node)
            .iter()
            .any(|condition| condition.kind == conditions::DRAINED && condition.status)
}

fn add_probes(scrape: &mut Scrape, state: &State) {
    let all =
        state.nodes().values().flat_map(|node| NodeProbe::CONDITIONS.map(|kind| (node, kind)));
    scrape
        .rows(all, |(node, kind)| {
            vec![("node", node.name.to_string()), ("probe", kind.to_string())]
        })
        .add(
            "dray_node_probe_failing",
            "Whether a probe of the node's disk or network fails",
            |(node, kind)| state.faults_of(node).any(|(probe, _)| probe.condition() == *kind),
        );
}

fn add_workloads(scrape: &mut Scrape, state: &State) {
    let services = state.workloads().values().filter(|workload| {
        matches!(workload.spec.kind, WorkloadKind::Service | WorkloadKind::Daemon)
    });

    scrape
        .rows(services, |workload| {
            vec![
                ("namespace", workload.name.namespace().into()),
                ("workload", workload.name.short().into()),
            ]
        })
        .add(
            "dray_workload_replicas_desired",
            "Tasks that a service or daemon should have, except those that a user has paused or \
             stopped",
            |workload| {
                let stopped = state
                    .tasks_of(&workload.name)
                    .filter(|task| task.paused || task.suspended.is_some());
                (workload.wanted() as usize).saturating_sub(stopped.count())
            },
        )
        .add("dray_workload_replicas_ready", "Ready tasks of a service or daemon", |workload| {
            state.tasks_of(&workload.name).filter(|task| state.is_task_ready(task)).count()
        });
}

fn add_tasks(scrape: &mut Scrape, state: &State, now_ms: u64) {
    let phases: Vec<_> = state.tasks().values().map(|task| task.observed.phase).collect();
    scrape.rows(PHASES, |phase| vec![("phase", snake_case_name(phase))]).add(
        "dray_tasks",
        "Tasks in each phase",
        |phase| phases.iter().filter(|one| *one == phase).count(),
    );

    scrape
        .rows(state.tasks().values(), |task| task_labels(&task.id))
        .add(
            "dray_task_restarts_total",
            "Restarts of the task's containers since it was placed",
            |task| task.observed.restarts,
        )
        .add(
            "dray_task_last_exit_oom_killed",
            "Whether the task last exited for lack of memory",
            |task| task.observed.last_exit.map(|exit| exit.oom_killed),
        )
        .add("dray_task_pending_seconds", "How long the task has been waiting for a node", |task| {
            waiting_ms(state, task, now_ms).map(seconds)
        })
        .add(
            "dray_task_migratable",
            "Whether the running task's manifest, node and processes allow a live migration",
            |task| (task.observed.phase == TaskPhase::Running).then(|| can_migrate(state, task)),
        )
        .add(
            "dray_task_migration_failures",
            "Migrations that have failed or timed out since the last successful one",
            |task| Some(task.migration_history.faults).filter(|faults| *faults > 0),
        );
}

/// Returns how long a task has been waiting for a node, if it is.
fn waiting_ms(state: &State, task: &Task, now_ms: u64) -> Option<u64> {
    if !state.is_waiting(task) || task.suspended.is_some() {
        return None;
    }
    Some(now_ms.saturating_sub(task.observed.since_ms.max(task.created_ms)))
}

fn add_migrations(scrape: &mut Scrape, state: &State) {
    let totals = state.migration_totals();
    let balancer = state.balancer();
    let mode = scrape.rows([balancer.mode], |mode| vec![("mode", snake_case_name(mode))]);
    mode.add("dray_balancer_info", "Always 1, labeled with the balancer's mode", |_| true);

    let outcomes = MigrationTrigger::ALL
        .into_iter()
        .flat_map(|trigger| MigrationResult::ALL.map(|result| (trigger, result)));
    scrape
        .rows(outcomes, |(trigger, result)| {
            vec![("trigger", snake_case_name(trigger)), ("result", snake_case_name(result))]
        })
        .add("dray_migrations_total", "Finished migrations", |(trigger, result)| {
            totals.count(*trigger, *result)
        });

    let in_progress =
        state.migrations().values().filter(|migration| !migration.is_finished()).count();
    scrape.add(
        "dray_migrations_in_progress",
        "Migrations that are queued or under way",
        in_progress,
    );
    scrape.add(
        "dray_migration_sent_bytes_total",
        "Bytes that successful migrations have sent",
        totals.sent_bytes,
    );

    let bounds = FREEZE_BUCKETS_MS.into_iter().map(seconds).chain([f64::INFINITY]);
    scrape.add_histogram(
        "dray_migration_freeze_seconds",
        "How long migrated tasks were frozen",
        totals.freeze_us as f64 / 1e6,
        bounds.zip(totals.freezes).collect(),
    );
}

fn add_volumes(scrape: &mut Scrape, state: &State, now_ms: u64) {
    let replicated = VolumeGroup::all(state).filter_map(|group| Some((group.policy()?, group)));
    scrape
        .rows(replicated, |(_, group)| task_labels(&group.first().id.task))
        .add(
            "dray_volume_replica_lag_seconds",
            "The period of writes that the replica of a task's volumes lacks. Without a replica, \
             their age",
            |(_, group)| match group.complete_replica() {
                Some(replica) => group.current_lag(replica, now_ms).as_secs_f64(),
                None => seconds(now_ms.saturating_sub(group.first().created_ms)),
            },
        )
        .add(
            "dray_volume_replica_max_lag_seconds",
            "The lag above which no failover is automatic",
            |(policy, _)| policy.max_lag.as_secs_f64(),
        );

    let labels = |backup: &backups::Backup| {
        let (_kind, name) = backup.schedule.split_once('/').unwrap_or_default();
        [task_labels(&backup.task), vec![("schedule", namespace::short(name))]].concat()
    };

    scrape
        .rows(backups::active(state).into_iter().filter(|backup| !backup.spec.suspended), labels)
        .add(
            "dray_volume_backup_last_success_timestamp_seconds",
            "When the last stored backup of a task's volumes started, or 0",
            |backup| seconds(backup.last.success_ms),
        )
        .add(
            "dray_volume_backup_interval_seconds",
            "Time between backups of a task's volumes",
            |backup| backup.spec.interval.as_secs_f64(),
        );
}

fn snake_case_name(variant: &impl Debug) -> String {
    format!("{variant:?}").to_snake_case()
}
