//! Golden script tests: commands, and the scheduler's expected decisions.
//!
//! A line that starts with `> ` is a command; see [`Harness::run`]. The lines below it, up to an
//! empty line, are its expected output. `UPDATE_SCRIPTS=1` rewrites the scripts with the actual
//! output: review the diff as carefully as code.

#![expect(clippy::unwrap_used, reason = "a test may panic")]

mod harness;
mod samples;
mod secrets;
mod show;

use dray_model::checkpoint::CHAIN_MAX;
use dray_scheduler_core::Change;
use harness::Harness;

/// Runs a script and compares its output with the expected output.
#[expect(clippy::disallowed_methods, reason = "writes files only when UPDATE_SCRIPTS is set")]
fn check(name: &str, script: &str) {
    let mut harness = Harness::new();
    let mut actual = String::new();
    for line in script.lines() {
        match line.strip_prefix("> ") {
            Some(command) => {
                actual += &format!("{line}\n");
                for printed in harness.run(command) {
                    actual += &format!("{printed}\n");
                }
            }
            None if line.is_empty() || line.starts_with('#') => actual += &format!("{line}\n"),
            // Expected output, which the comparison below checks.
            None => {}
        }
    }

    if std::env::var_os("UPDATE_SCRIPTS").is_some() {
        let file = format!("{}/tests/scripts/{name}.txt", env!("CARGO_MANIFEST_DIR"));
        return std::fs::write(file, actual).unwrap();
    }

    assert!(actual == script, "script output differs; actual output:\n{actual}");
}

macro_rules! scripts {
    ($($name:ident),* $(,)?) => {
        $(
            #[test]
            fn $name() {
                check(stringify!($name), include_str!(concat!(stringify!($name), ".txt")));
            }
        )*
    };
}

scripts!(
    operating,
    image_volumes,
    host_paths,
    written_data,
    reboot_without_restarts,
    daemon_volumes,
    daemon_volumes_stay,
    undo_to_volumes,
    overtaking,
    throttled_before_drain,
    quota_evasion,
    group_deadline,
    contention,
    staying,
    failing_target,
    memory,
    preemption,
    preemption_budget,
    nomination,
    last_resort,
    followers,
    mutual_affinity,
    separation,
    rules,
    capacity,
    autoscaling,
    consolidating,
    multi_container,
    secrets,
    network,
    placing,
    refusals,
    rollout,
    restarting,
    task_restart,
    scaling,
    migrating,
    queue,
    postcopy_target_loss,
    groups,
    converging,
    fitness,
    aborting,
    draining,
    drain_arrivals,
    drain_order,
    drain_deadline,
    lost_target,
    maintenance,
    maintenance_connections,
    maintenance_shutdown,
    maintenance_upgrade,
    shutdown,
    balancing,
    blockers,
    node_loss,
    node_off,
    departing,
    images,
    requests,
    checkpoints,
    rejoining,
    releasing,
    restoring,
    policies,
    readiness,
    pausing,
    silent,
    updating,
    volumes,
    copies,
    consistency_groups,
    replica_drain,
    volume_bases,
    volume_sizes,
    drain_large_volume,
    migration_progress,
    replica_lag,
    idle_volumes,
    disk_pressure,
    jobs,
    schedules,
    daemons,
    interrupting,
    transactions,
    namespaces,
    quotas,
    start_failure,
    stopped_tasks,
    manual_migration,
    pending_replica,
    overcommitted,
    making_room,
    suitable_nodes,
    one_per_node,
    broken_upgrade,
    node_faults,
    leases,
    conditions
);

/// Creates a one-node cluster running a workload that has a checkpoint policy.
fn with_checkpoint_policy(workload: &str) -> Harness {
    let mut harness = Harness::new();
    for command in [
        "node node-1",
        "import node-1 redis:7 sha256:i",
        workload,
        "settle",
        "run node-1",
        "wait 60",
    ] {
        harness.run(command);
    }

    harness
}

/// Returns the name of the checkpoint in progress.
fn checkpoint_in_progress(harness: &mut Harness) -> String {
    let all = harness.run("checkpoints");
    let line = all
        .iter()
        .find(|line| line.contains(" Taking "))
        .expect("a checkpoint should be in progress");
    line.split(' ').next().unwrap().to_owned()
}

#[test]
fn checkpoint_chain_length_is_limited() {
    let mut harness = with_checkpoint_policy("apply redis every=60s keep=100");
    let mut last = String::new();
    for nth in 0..CHAIN_MAX {
        let base = if nth == 0 { String::new() } else { format!(" on top of {last}") };
        assert_eq!(
            harness.run("step"),
            [format!("checkpoint redis-0{base} (due by the workload's checkpoint policy)")]
        );
        last = checkpoint_in_progress(&mut harness);
        harness.run(&format!("taken node-1 {last} sha256:{nth}"));
        harness.run("wait 60");
    }

    let refused = harness.run(&format!("checkpoint redis-0 mine base={last}"));
    assert!(refused[0].contains("is at the maximum chain length"), "{refused:?}");
    assert_eq!(
        harness.run("plan"),
        ["checkpoint redis-0 (due by the workload's checkpoint policy)"]
    );
}

#[test]
fn restart_does_not_advise_declaring_a_node_off_twice() {
    let mut harness = with_checkpoint_policy("apply redis volume=/data loss=wait");
    harness.run("lose node-1");
    harness.run("off node-1");

    let refused = harness.run("restart-task redis-0");
    assert!(refused[0].contains("node-1 is off; start its machine"), "{refused:?}");
}

#[test]
fn balancer_migrates_an_affinity_group_as_a_whole_or_not_at_all() {
    let mut harness = Harness::new();
    for command in [
        "node node-1 tracking=wp",
        "import node-1 redis:7 sha256:a",
        "apply a",
        "apply b with=a",
        "settle",
        "run node-1",
        "node node-2 tracking=wp",
        "apply a with=b",
        "taint node-1 add=gpu",
        "measure 10",
        "round",
        "abort m-2 canceled",
    ] {
        harness.run(command);
    }

    assert_eq!(
        harness.run("migrations"),
        [
            "m-1 of g-1 a-0 node-1 -> node-2 Aborted: group member m-2 failed: canceled",
            "m-2 of g-1 b-0 node-1 -> node-2 Aborted: canceled",
        ]
    );
}

#[test]
fn balancer_groups_all_tasks_that_need_the_same_partner() {
    let mut harness = Harness::new();
    for command in [
        "node node-1 tracking=wp",
        "import node-1 redis:7 sha256:a",
        "apply cache",
        "apply web with=cache replicas=2",
        "settle",
        "run node-1",
        "node node-2 tracking=wp",
        "taint node-1 add=gpu",
        "measure 10",
        "round",
        "abort m-1 canceled",
    ] {
        harness.run(command);
    }

    let migrations = harness.run("migrations");
    assert_eq!(migrations.len(), 3, "{migrations:?}");
    for migration in &migrations {
        assert!(migration.contains("of g-1") && migration.contains("Aborted"), "{migrations:?}");
    }
}

#[test]
fn etags_change_with_requests_but_not_with_status() {
    let mut harness = with_checkpoint_policy("apply redis volume=/data loss=wait");
    for command in ["node node-2", "checkpoint redis-0 mine"] {
        harness.run(command);
    }

    let task = Change::Task("redis-0".parse().unwrap());
    let node = Change::Node("node-1".parse().unwrap());
    let volume = Change::Volume(Box::new("redis-0/data".parse().unwrap()));
    let checkpoint = Change::Checkpoint("mine".parse().unwrap());
    let image = Change::Image("redis:7".into());
    let migration = Change::Migration("m-1".parse().unwrap());
    let objects = [&task, &node, &volume, &checkpoint, &image, &migration];

    for (command, expected) in [
        ("taken node-1 mine sha256:b", vec![]),
        ("held node-2 mine sha256:b", vec![]),
        ("report node-1 redis-0 Running restarts=1", vec![]),
        ("pause-task redis-0", vec![&task]),
        ("unpause-task redis-0", vec![&task]),
        ("migrate redis-0 node-2", vec![&migration]),
        ("reserve m-1", vec![]),
        ("abort m-1 canceled", vec![]),
        ("cordon node-1", vec![&node]),
        ("lose node-1", vec![]),
    ] {
        let before = harness.state().clone();
        let output = harness.run(command);
        assert!(output.iter().all(|line| !line.starts_with("refused")), "{command}: {output:?}");

        let after = harness.state();
        let changed = objects.into_iter().filter(|one| before.etag(one) != after.etag(one));
        assert_eq!(changed.collect::<Vec<_>>(), expected, "{command}");
    }

    assert!(objects.iter().all(|one| harness.state().etag(one).is_some()));
}

#[test]
fn failed_checkpoints_count_as_attempts() {
    const TASKS: usize = 30;

    let mut harness = with_checkpoint_policy(&format!("apply redis replicas={TASKS} every=60s"));
    for nth in 0..TASKS {
        assert_eq!(harness.run("step").len(), 1, "after {nth}");
        let name = checkpoint_in_progress(&mut harness);
        harness.run(&format!("failed node-1 {name} no room"));
    }

    assert_eq!(harness.run("plan"), [""; 0]);
}

/// Runs commands whose output doesn't matter, as long as none is refused.
fn run_all(harness: &mut Harness, commands: &[&str]) {
    for command in commands {
        let output = harness.run(command);
        assert!(output.iter().all(|line| !line.contains("refused")), "{command}: {output:?}");
    }
}

#[test]
fn unrestorable_task_does_not_hide_its_pending_sibling() {
    let mut harness = Harness::new();
    run_all(
        &mut harness,
        &[
            "node node-1 tracking=wp",
            "import node-1 redis:7 sha256:i",
            "apply web memory=800Mi",
            "settle",
            "run node-1",
            "checkpoint web-0 a",
            "taken node-1 a sha256:a",
            // No node can restore this checkpoint, however much capacity is freed.
            "bring node-1 newer sha256:b a criu=5.0",
            "restore newer",
            "run node-1",
            "apply low memory=800Mi priority=-1",
            "settle",
            "run node-1",
            "scale web 2",
            "settle",
            "measure 30",
        ],
    );

    assert_eq!(harness.run("round"), ["preempt low-0 on node-1 for web-1"]);
}

#[test]
fn why_names_the_memory_shortage_that_a_migration_would_cause() {
    let mut harness = Harness::new();
    run_all(
        &mut harness,
        &[
            "node node-1 tracking=wp",
            "import node-1 redis:7 sha256:i",
            "apply a",
            "apply b automatic=no",
            "settle",
            "node node-2 tracking=wp",
            "cordon node-1",
            "apply c automatic=no",
            "settle",
            "uncordon node-1",
            "run node-1 node-2",
            "use a-0 cpu=2 memory=300Mi",
            "use b-0 cpu=2",
            "use c-0 memory=575Mi",
            "measure 1200",
        ],
    );

    let why = harness.run("why a-0").join("\n");
    let expected = "Stays: node-2 has capacity, but migrating there would leave it short of memory";
    assert!(why.contains(expected), "{why}");
}

#[test]
fn drain_counts_the_files_of_a_task_whose_volume_was_sent_as_a_delta() {
    let mut harness = Harness::new();
    run_all(
        &mut harness,
        &[
            "node node-1 tracking=wp",
            "import node-1 redis:7 sha256:i",
            "apply db volume=/data size=600Gi",
            "settle",
            "run node-1",
            "node node-2 tracking=wp",
            "migrate db-0 node-2",
            "reserve m-1",
            "milestone node-2 m-1 target prepared",
            "milestone node-2 m-1 target restored",
            "milestone node-2 m-1 target resumed",
            "milestone node-1 m-1 source cleaned files=11Gi volumes=1Gi",
            "run node-1 node-2",
            "use db-0 volumes=500Gi",
            "measure 60",
        ],
    );

    let plan = harness.run("drain node-2").join("\n");
    assert!(plan.contains(&format!("bytes: {},", 510_u64 << 30)), "{plan}");
}

#[test]
fn drain_counts_the_writable_layer_of_a_task_that_has_never_migrated() {
    let mut harness = Harness::new();
    run_all(
        &mut harness,
        &[
            "node node-1 tracking=wp",
            "import node-1 redis:7 sha256:a",
            "apply web",
            "settle",
            "run node-1",
            "node node-2 tracking=wp",
            "use web-0 layer=20Gi",
            "measure 60",
        ],
    );

    let plan = harness.run("drain node-1 within=60").join("\n");
    assert!(plan.contains(&format!("bytes: {},", 20_u64 << 30)), "{plan}");
}

#[test]
fn refused_expansion_names_the_growth_of_all_volumes_on_the_node() {
    let mut harness = Harness::new();
    run_all(
        &mut harness,
        &[
            "node node-1 disk=30Gi",
            "import node-1 redis:7 sha256:i",
            "apply db volume=/data size=10Gi replicas=2",
            "settle",
        ],
    );

    let refusal = harness.run("apply db volume=/data size=16Gi replicas=2").join("\n");
    let expected =
        "needs 6Gi more (12Gi with the workload's other volumes), but node-1 has only 10Gi free";
    assert!(refusal.contains(expected), "{refusal}");
}

#[test]
fn task_in_backoff_does_not_take_the_try_of_another_node() {
    let mut harness = Harness::new();
    run_all(
        &mut harness,
        &[
            "node node-1 tracking=wp",
            "import node-1 redis:7 sha256:i",
            "node node-2 tracking=wp",
            "node node-3 tracking=wp",
            "apply web replicas=5 prefer=disk=ssd",
            "settle",
            "run node-1 node-2 node-3",
            "node node-4 tracking=wp labels=disk:ssd",
            // Only web-0, which shares node-1 with web-3, can migrate.
            "report node-2 web-1 Running blocker=io_uring",
            "report node-3 web-2 Running blocker=io_uring",
            "report node-1 web-3 Running blocker=io_uring",
            "report node-2 web-4 Running blocker=io_uring",
            "measure 7200",
        ],
    );
    let planned = harness.run("round").join("\n");
    assert!(planned.starts_with("migrate web-0 to node-4"), "{planned}");

    // The two fuller nodes take two of the three tries.
    run_all(
        &mut harness,
        &["reserve m-1", "abort m-1 no image", "report node-3 web-2 Running blocker=none"],
    );
    let planned = harness.run("round").join("\n");
    assert!(planned.starts_with("migrate web-2 to node-4"), "{planned}");
}
