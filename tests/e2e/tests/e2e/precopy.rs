//! Pre-copy migration: memory and files are copied while the task runs. Whatever fails, the task runs exactly
//! once, its data is intact, and its CPU quota is restored.

use crate::{QUORUM, THREE};
use anyhow::{Context, Result, bail, ensure};
use dray_e2e::client::Counting;
use dray_e2e::cluster::faults::{Action, Cut, Point};
use dray_e2e::cluster::{Cluster, with};
use dray_e2e::load::Load;
use dray_e2e::manifest::load;
use dray_e2e::view::{Migration, Task};
use dray_e2e::wait;
use std::time::Duration;

const PATIENT: Duration = Duration::from_secs(30);
const SOON: Duration = Duration::from_secs(60);
/// Load arguments: dirty 30 MB/s within 32 of 128 MiB, and write files.
const BUSY: [&str; 4] = ["--mib=128", "--hot-mib=32", "--rate=30", "--files=/var/load"];
/// Load arguments: dirty 10 MB/s within 8 of 32 MiB, and write files. For failure tests, which need little
/// memory to copy.
const STEADY: [&str; 4] = ["--mib=32", "--hot-mib=8", "--rate=10", "--files=/var/load"];
const POLICY: &str = "{ mode: precopy, timeout: 40s, downtimeBudget: 200ms }";

/// Test fixture: a load task on the source node, a target node, and clients on the target and on a third
/// node.
pub(crate) struct Scene {
    pub(crate) source: String,
    pub(crate) target: String,
    before: Task,
    quota: Vec<String>,
    pub(crate) load: Load,
    pub(crate) counting: Counting,
}

impl Scene {
    pub(crate) fn set(cluster: &Cluster, arguments: &[&str], policy: &str) -> Result<Scene> {
        cluster.import_load()?;
        cluster.apply(&load("load", 1, arguments, 320, policy))?;
        let before = cluster.running("load-0")?;
        let source = before.node.clone();
        let others: Vec<String> = cluster.node_names().into_iter().filter(|node| *node != source).collect();
        let [target, watcher] = others.try_into().map_err(|others| anyhow::anyhow!("nodes: {others:?}"))?;
        let (load, counting) = (cluster.load("load-0", &target)?, cluster.count("load-0", &watcher)?);
        Ok(Scene { source, target, quota: cluster.cpu_quota("load-0")?, before, load, counting })
    }

    pub(crate) fn node(&self, side: Side) -> &str {
        match side {
            Side::Source => &self.source,
            Side::Target => &self.target,
        }
    }

    pub(crate) fn begin(&self, cluster: &Cluster) -> Result<String> {
        cluster.migrate("load-0", &self.target)
    }

    /// Waits for the migration to finish. Checks that the task runs exactly once on the node that the final
    /// phase implies, without a restart, and with its data and CPU quota intact.
    pub(crate) fn outcome(&mut self, cluster: &Cluster, name: &str) -> Result<Migration> {
        let migration = cluster.migration_over(name)?;
        self.counting.goes_on(PATIENT)?;
        let task = cluster.running("load-0")?;
        let (node, epochs) = match migration.phase.as_str() {
            "cleaned" => (&self.target, 1),
            "aborted" => (&self.source, 0),
            other => bail!("{name} finished in unexpected phase {other}"),
        };
        ensure!(task.node == *node, "{name} {}, but the task is on {}", migration.phase, task.node);
        ensure!(task.epoch == self.before.epoch + epochs && task.restarts == 0, "{task:?}");
        self.load.check().with_context(|| format!("{name} {}", migration.phase))?;
        wait::settled("the task's CPU quota to be restored", PATIENT, || {
            let quota = cluster.cpu_quota("load-0")?;
            ensure!(quota == self.quota, "{quota:?} instead of {:?}", self.quota);
            Ok(())
        })?;
        cluster.audit()?;
        Ok(migration)
    }

    pub(crate) fn end(self) -> Result<()> {
        let tally = self.counting.stop();
        ensure!(tally.errors.is_empty() && tally.last == tally.requests, "client errors or wrong count: {tally:?}");
        Ok(())
    }
}

/// The source or the target node of a migration.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Side {
    Source,
    Target,
}

pub(crate) fn expect(migration: &Migration, phase: &str) -> Result<()> {
    ensure!(migration.phase == phase, "{} {}: {}", migration.name, migration.phase, migration.failure);
    Ok(())
}

#[test]
fn little_is_left_for_the_freeze() -> Result<()> {
    with("precopy", THREE, |cluster| {
        let mut scene = Scene::set(cluster, &BUSY, POLICY)?;
        let name = scene.begin(cluster)?;
        let migration = scene.outcome(cluster, &name)?;
        expect(&migration, "cleaned")?;
        ensure!(!migration.rounds.is_empty(), "no pre-copy rounds: {migration:?}");
        let first = migration.rounds[0].sent_bytes;
        ensure!(first > 128 << 20, "{first} bytes in the first round");
        ensure!(migration.frozen_bytes < first / 2, "{} bytes sent during the freeze", migration.frozen_bytes);
        for phase in ["preCopy", "frozen", "committed", "resumed"] {
            ensure!(migration.history.iter().any(|time| time.phase == phase), "the migration never entered phase {phase}");
        }
        scene.end()
    })
}

#[test]
fn memory_goes_over_several_connections() -> Result<()> {
    with("connections", THREE, |cluster| {
        for node in cluster.node_names() {
            cluster.configure(&node, "[migration]\nconnections = 3\n")?;
        }
        let wide = ["--mib=64", "--hot-mib=16", "--rate=10", "--threads=2", "--processes=2"];
        let mut scene = Scene::set(cluster, &wide, POLICY)?;
        let name = scene.begin(cluster)?;
        let migration = scene.outcome(cluster, &name)?;
        expect(&migration, "cleaned")?;
        ensure!(migration.bytes > 128 << 20, "only {} bytes sent for two processes of 64 MiB each", migration.bytes);
        let log = cluster.log(&scene.source)?;
        ensure!(log.contains("a further connection"), "the migration used only one connection");
        for target in [scene.source.clone(), scene.target.clone()] {
            cluster.moved("load-0", &target)?;
            scene.load.check().with_context(|| format!("on {target}"))?;
        }
        scene.end()
    })
}

/// Pauses a migration at `point`, kills and restarts the agent on `side`, and checks the outcome.
fn agent_killed_at(cluster: &Cluster, scene: &mut Scene, side: Side, point: Point) -> Result<Migration> {
    let held = cluster.failpoint(scene.node(side), point, Action::Pause)?;
    let name = scene.begin(cluster)?;
    held.reached().with_context(|| format!("{side:?} at {point:?}"))?;
    cluster.kill(scene.node(side))?;
    // Remove the failpoint, so that the restarted agent doesn't pause.
    drop(held);
    cluster.up()?;
    scene.outcome(cluster, &name)
}

#[test]
fn an_agent_is_killed_while_memory_goes_over() -> Result<()> {
    with("killed-copying", THREE, |cluster| {
        let mut scene = Scene::set(cluster, &STEADY, POLICY)?;
        for (side, point) in [
            (Side::Source, Point::SourcePreCopy),
            (Side::Target, Point::SourcePreCopy),
            (Side::Target, Point::SourceConverged),
            (Side::Source, Point::SourceConverged),
        ] {
            let held = cluster.failpoint(&scene.source, point, Action::Pause)?;
            let name = scene.begin(cluster)?;
            held.reached().with_context(|| format!("{point:?}"))?;
            cluster.kill(scene.node(side))?;
            drop(held);
            cluster.up()?;
            let migration =
                scene.outcome(cluster, &name).with_context(|| format!("{side:?} at {point:?}"))?;
            expect(&migration, "aborted").with_context(|| format!("{side:?} at {point:?}"))?;
        }
        cluster.moved("load-0", &scene.target).context("failed to migrate after the agent crashes")?;
        scene.load.check()?;
        scene.end()
    })
}

#[test]
fn the_sources_agent_is_killed_when_all_is_dumped() -> Result<()> {
    with("killed-frozen", THREE, |cluster| {
        let mut scene = Scene::set(cluster, &STEADY, POLICY)?;
        let migration = agent_killed_at(cluster, &mut scene, Side::Source, Point::SourceFrozen)?;
        expect(&migration, "aborted")?;
        cluster.moved("load-0", &scene.target).context("failed to retry the migration")?;
        scene.load.check()?;
        scene.end()
    })
}

#[test]
fn the_targets_agent_is_killed_when_all_is_restored() -> Result<()> {
    with("killed-restored", THREE, |cluster| {
        let mut scene = Scene::set(cluster, &STEADY, POLICY)?;
        let migration = agent_killed_at(cluster, &mut scene, Side::Target, Point::TargetRestored)?;
        if migration.phase == "aborted" {
            cluster.moved("load-0", &scene.target).context("failed to retry the migration")?;
            scene.load.check()?;
        }
        scene.end()
    })
}

#[test]
fn the_targets_agent_is_killed_while_memory_is_filled() -> Result<()> {
    with("killed-filling", THREE, |cluster| {
        let mut scene = Scene::set(cluster, &BUSY, POLICY)?;
        let migration = agent_killed_at(cluster, &mut scene, Side::Target, Point::TargetFilling)?;
        expect(&migration, "cleaned")?;
        cluster.moved("load-0", &scene.source).context("failed to migrate back")?;
        scene.load.check()?;
        scene.end()
    })
}

#[test]
fn the_leader_is_killed_while_memory_goes_over() -> Result<()> {
    with("leader-copying", QUORUM, |cluster| {
        let mut scene = Scene::set(cluster, &STEADY, POLICY)?;
        let held = cluster.failpoint(&scene.source, Point::SourcePreCopy, Action::Pause)?;
        let name = scene.begin(cluster)?;
        held.reached()?;
        let leader = cluster.leader()?;
        cluster.kill(&leader)?;
        cluster.leader_after(&leader)?;
        drop(held);
        scene.outcome(cluster, &name)?;
        cluster.up()?;
        scene.end()
    })
}

#[test]
fn the_network_is_cut_while_memory_goes_over() -> Result<()> {
    with("cut-copying", THREE, |cluster| {
        let mut scene = Scene::set(cluster, &STEADY, &POLICY.replace("40s", "8s"))?;
        let held = cluster.failpoint(&scene.source, Point::SourcePreCopy, Action::Pause)?;
        let name = scene.begin(cluster)?;
        held.reached()?;
        // The partition would also cut off the client on the target, so reconnect from the source.
        scene.load = cluster.load("load-0", &scene.source)?;
        let cut = Cut::between(cluster, &scene.target, &scene.source)?;
        drop(held);
        let migration = scene.outcome(cluster, &name)?;
        expect(&migration, "aborted")?;
        drop(cut);
        cluster.apply(&load("load", 1, &STEADY, 320, POLICY)).context("failed to raise the migration timeout")?;
        cluster.moved("load-0", &scene.target).context("failed to retry the migration")?;
        scene.load.check()?;
        scene.end()
    })
}

#[test]
fn a_step_that_fails_leaves_the_task_as_it_was() -> Result<()> {
    with("copying-fails", THREE, |cluster| {
        let mut scene = Scene::set(cluster, &STEADY, POLICY)?;
        for (side, point) in [
            (Side::Source, Point::SourcePreCopy),
            (Side::Source, Point::SourceConverged),
            (Side::Target, Point::TargetReceivingPages),
            (Side::Target, Point::TargetHolding),
            (Side::Target, Point::TargetSealed),
            (Side::Source, Point::SourceFrozen),
            (Side::Target, Point::TargetRestored),
        ] {
            let failing = cluster.failpoint(scene.node(side), point, Action::Fail)?;
            let name = scene.begin(cluster)?;
            let migration = scene.outcome(cluster, &name).with_context(|| format!("{point:?}"))?;
            failing.reached().with_context(|| format!("{point:?}"))?;
            expect(&migration, "aborted").with_context(|| format!("{point:?}"))?;
            ensure!(migration.failure.contains("failpoint"), "{point:?}: {:?}", migration.failure);
        }
        cluster.moved("load-0", &scene.target).context("failed to migrate after the injected failures")?;
        scene.load.check()?;
        scene.end()
    })
}

#[test]
fn a_migration_is_cancelled_while_memory_goes_over() -> Result<()> {
    with("cancelled", THREE, |cluster| {
        let mut scene = Scene::set(cluster, &STEADY, POLICY)?;
        let held = cluster.failpoint(&scene.source, Point::SourcePreCopy, Action::Pause)?;
        let name = scene.begin(cluster)?;
        held.reached()?;
        cluster.ctl(&["cancel", &name])?;
        drop(held);
        let migration = scene.outcome(cluster, &name)?;
        expect(&migration, "aborted")?;
        scene.end()
    })
}

/// Load arguments that dirty memory far faster than the bandwidth limit allows sending it.
const TOO_BUSY: [&str; 3] = ["--mib=64", "--rate=200", "--threads=2"];

#[test]
fn a_task_that_changes_too_much_is_slowed_down() -> Result<()> {
    with("throttled", THREE, |cluster| {
        let policy = "{ mode: precopy, timeout: 60s, downtimeBudget: 500ms, bandwidth: 20Mi }";
        let mut scene = Scene::set(cluster, &TOO_BUSY, policy)?;
        let migration = agent_killed_at(cluster, &mut scene, Side::Source, Point::SourceThrottled)?;
        expect(&migration, "aborted").context("the source agent was killed while the task was throttled")?;
        let name = scene.begin(cluster)?;
        let migration = scene.outcome(cluster, &name)?;
        expect(&migration, "cleaned")?;
        ensure!(migration.throttle_percent > 0, "the task wasn't throttled: {migration:?}");
        let before = scene.load.writes()?;
        wait::settled("the task to regain its write rate", PATIENT, || {
            let (from, began) = (scene.load.writes()?, std::time::Instant::now());
            std::thread::sleep(Duration::from_millis(500));
            let pages = scene.load.writes()? - from;
            // On an idle machine, 200 MB/s would be 48,000 pages per second.
            ensure!(pages > 2_000, "{pages} pages in {:?}", began.elapsed());
            Ok(())
        })?;
        ensure!(scene.load.writes()? > before, "the task has stopped writing");
        scene.end()
    })
}

#[test]
fn what_does_not_converge_in_time_is_called_off_or_forced() -> Result<()> {
    with("timeouts", THREE, |cluster| {
        let never = "{ mode: precopy, timeout: 4s, downtimeBudget: 1ms, bandwidth: 1Mi, onTimeout: cancel }";
        let mut scene = Scene::set(cluster, &TOO_BUSY, never)?;
        let name = scene.begin(cluster)?;
        let migration = scene.outcome(cluster, &name)?;
        expect(&migration, "aborted")?;
        ensure!(migration.failure.contains("most of it is for memory: "), "{}", migration.failure);
        cluster.apply(&load("load", 1, &TOO_BUSY, 320, &never.replace("cancel", "force")))?;
        let name = scene.begin(cluster)?;
        let migration = scene.outcome(cluster, &name)?;
        expect(&migration, "cleaned")?;
        ensure!(migration.forced, "the migration wasn't forced: {migration:?}");
        scene.end()
    })
}

/// Load arguments: rewrite 16 MiB of files several times per second.
const BUSY_FILES: [&str; 3] = ["--mib=2", "--files=/var/load", "--file-kib=256"];

#[test]
fn a_task_that_writes_too_many_files_is_called_off_for_that_or_slowed_down() -> Result<()> {
    with("files", THREE, |cluster| {
        let never = "{ mode: precopy, timeout: 5s, downtimeBudget: 50ms, bandwidth: 4Mi }";
        let mut scene = Scene::set(cluster, &BUSY_FILES, never)?;
        let name = scene.begin(cluster)?;
        let migration = scene.outcome(cluster, &name)?;
        expect(&migration, "aborted").context("the first pre-copy round should exceed the timeout")?;
        ensure!(migration.failure.contains("most of it is for files: "), "{}", migration.failure);
        // The bandwidth limit is below the task's write rate, even on a busy machine.
        let slowly = "{ mode: precopy, timeout: 60s, downtimeBudget: 500ms, bandwidth: 8Mi }";
        cluster.apply(&load("load", 1, &BUSY_FILES, 320, slowly))?;
        let name = scene.begin(cluster)?;
        let migration = scene.outcome(cluster, &name)?;
        expect(&migration, "cleaned")?;
        ensure!(migration.throttle_percent > 0, "the task wasn't throttled: {migration:?}");
        scene.end()
    })
}

#[test]
fn two_tasks_that_talk_move_as_one_or_not_at_all() -> Result<()> {
    with("group", THREE, |cluster| {
        cluster.import_load()?;
        cluster.apply(&load(
            "load",
            2,
            &["--mib=32", "--rate=5"],
            160,
            POLICY.replace("precopy", "auto").as_str(),
        ))?;
        let tasks = [cluster.running("load-0")?, cluster.running("load-1")?];
        let free = cluster.node_names().into_iter().find(|node| tasks.iter().all(|task| task.node != *node));
        let target = free.context("no node without tasks")?;
        let mut clients = [cluster.load("load-0", &target)?, cluster.load("load-1", &target)?];
        for (client, peer) in clients.iter_mut().zip(tasks.iter().rev()) {
            let said = client.ask(&format!("talk {}:{}", peer.ip, dray_e2e::load::ECHO_LINES))?;
            ensure!(said == "ok", "{said}");
        }
        let group = ["migrate", "load-0", "load-1", "--group", "--to", &target, "--wait", "--timeout", "60s"];
        let failing = cluster.failpoint(&target, Point::TargetRestored, Action::Fail)?;
        let output = cluster.ctl_output(&group, b"")?;
        ensure!(!output.status.success(), "the group migrated despite the failpoint: {output:?}");
        failing.reached()?;
        drop(failing);
        for before in &tasks {
            let after = cluster.running(&before.name)?;
            ensure!(after.node == before.node && after.epoch == before.epoch, "{before:?} became {after:?}");
        }
        clients.iter_mut().try_for_each(Load::check).context("state check failed after the group was aborted")?;
        cluster.ctl(&group)?;
        for before in &tasks {
            let after = cluster.running(&before.name)?;
            ensure!(after.node == target && after.restarts == 0, "{before:?} became {after:?}");
        }
        clients.iter_mut().try_for_each(Load::check).context("state check failed after the group migrated")
    })
}

#[test]
fn a_dry_run_touches_nothing() -> Result<()> {
    with("dry-run", THREE, |cluster| {
        let mut scene = Scene::set(cluster, &STEADY, POLICY)?;
        let look = || -> Result<_> {
            let pids = cluster.processes_of("load-0")?;
            Ok((cluster.task("load-0")?, cluster.migrations()?.len(), pids, cluster.cpu_quota("load-0")?))
        };
        let before = look()?;
        let said = cluster.ctl(&["migrate", "load-0", "--to", &scene.target, "--dry-run"])?;
        ensure!(said.contains(&scene.target) && !said.contains("could not be asked"), "{said}");
        let cut = Cut::between(cluster, &scene.source, &scene.target)?;
        let said = cluster.ctl(&["migrate", "load-0", "--to", &scene.target, "--dry-run"])?;
        ensure!(said.contains("the target could not be asked"), "{said}");
        drop(cut);
        ensure!(look()? == before, "the dry run changed the task or created a migration");
        scene.load.check()?;
        cluster.audit()?;
        let waiting = cluster.connected("load-0", dray_e2e::load::UNSERVED, &scene.target)?;
        let output = cluster.ctl_output(&["migrate", "load-0", "--to", &scene.target, "--dry-run"], b"")?;
        let said = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        ensure!(
            said.contains("doesn't accept the 1 connections"),
            "{said:?} doesn't name the blocker"
        );
        drop(waiting);
        scene.end()
    })
}

#[test]
fn migrations_wait_for_their_turn() -> Result<()> {
    with("turns", THREE, |cluster| {
        cluster.import_load()?;
        cluster.apply(&load("load", 6, &["--mib=32", "--rate=5"], 128, POLICY))?;
        let tasks: Vec<Task> =
            (0..6).map(|n| cluster.running(&format!("load-{n}"))).collect::<Result<_>>()?;
        let (home, other) = (tasks[0].node.clone(), elsewhere(cluster, &tasks[0].node)?);
        for task in tasks.iter().filter(|task| task.node != home) {
            cluster.moved(&task.name, &home)?;
        }
        let names: Vec<String> =
            tasks.iter().map(|task| cluster.migrate(&task.name, &other)).collect::<Result<_>>()?;
        let mut most = 0;
        wait::settled("all migrations to finish", SOON, || {
            let all: Vec<Migration> =
                cluster.migrations()?.into_iter().filter(|m| names.contains(&m.name)).collect();
            let under_way = |m: &&Migration| !["requested", "resumed", "cleaned"].contains(&m.phase.as_str());
            most = most.max(all.iter().filter(under_way).count());
            ensure!(all.iter().all(Migration::is_over), "some migrations are still in progress");
            ensure!(all.iter().all(|m| m.phase == "cleaned"), "{all:?}");
            Ok(())
        })?;
        ensure!((1..=2).contains(&most), "{most} concurrent migrations, expected 1 or 2");
        Ok(())
    })
}

fn elsewhere(cluster: &Cluster, home: &str) -> Result<String> {
    cluster.node_names().into_iter().find(|node| node != home).context("no second node")
}
