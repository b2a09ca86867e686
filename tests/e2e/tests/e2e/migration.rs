//! Live migration under client load, with injected failures. Whatever fails, the client sees a pause but
//! never an error, and the counter never decreases.

use crate::{QUORUM, THREE};
use anyhow::{Context, Result, bail, ensure};
use dray_e2e::client::Counting;
use dray_e2e::cluster::faults::{Action, Cut, Point};
use dray_e2e::cluster::{Cluster, with};
use dray_e2e::criu_log::gaps;
use dray_e2e::manifest::{COUNT, redis, redis_example, shell};
use dray_e2e::view::{Migration, Task};
use dray_e2e::wait;
use std::time::Duration;

const PATIENT: Duration = Duration::from_secs(30);

/// Test fixture: Redis on the source node, a target node, and a client on the third node.
pub(crate) struct Scene {
    pub(crate) source: String,
    pub(crate) target: String,
    watcher: String,
    before: Task,
    pub(crate) client: Counting,
}

impl Scene {
    /// Starts Redis and a client.
    pub(crate) fn set(cluster: &Cluster, manifest: &str) -> Result<Scene> {
        cluster.import("redis")?;
        cluster.apply(manifest)?;
        let before = cluster.running("redis-0")?;
        let source = before.node.clone();
        let others: Vec<String> = cluster.node_names().into_iter().filter(|node| *node != source).collect();
        let [target, watcher] = others.try_into().map_err(|others| anyhow::anyhow!("nodes: {others:?}"))?;
        let client = cluster.count("redis-0", &watcher)?;
        Ok(Scene { source, target, watcher, before, client })
    }

    /// Checks that the task runs, without a restart, on the node that the migration's final phase implies,
    /// and that the client makes progress.
    pub(crate) fn outcome(&self, cluster: &Cluster, migration: &Migration) -> Result<()> {
        self.client.goes_on(PATIENT)?;
        let task = cluster.running("redis-0")?;
        let (node, epoch) = match migration.phase.as_str() {
            "cleaned" => (&self.target, self.before.epoch + 1),
            "aborted" => (&self.source, self.before.epoch),
            other => bail!("{} finished in unexpected phase {other}", migration.name),
        };
        ensure!(
            task.node == *node,
            "{} {}, but the task is on {}",
            migration.name,
            migration.phase,
            task.node
        );
        ensure!(task.epoch == epoch, "epoch {} instead of {epoch}", task.epoch);
        ensure!(task.restarts == 0, "{} restarts", task.restarts);
        ensure!(task.ip == self.before.ip, "the task's IP address changed from {} to {}", self.before.ip, task.ip);
        cluster.audit()?;
        self.client.goes_on(PATIENT)
    }

    /// Stops the client and checks that it saw no error and that the counter matches its requests.
    pub(crate) fn end(self) -> Result<()> {
        let tally = self.client.stop();
        ensure!(tally.errors.is_empty(), "client errors: {:?}", tally.errors);
        ensure!(
            tally.last == tally.requests,
            "{} replies, but the counter is {}",
            tally.requests,
            tally.last
        );
        Ok(())
    }
}

pub(crate) fn expect(migration: &Migration, phase: &str) -> Result<()> {
    ensure!(migration.phase == phase, "{} {}: {}", migration.name, migration.phase, migration.failure);
    Ok(())
}

#[test]
fn criu_tells_everything_where_it_is_wanted() -> Result<()> {
    with("criu-logs", THREE, |cluster| {
        let scene = Scene::set(cluster, &redis(1, "20s"))?;
        let logs = cluster.criu_logs();
        cluster.moved("redis-0", &scene.target)?;
        ensure!(!logs.exists(), "CRIU logs were kept without being enabled");
        std::fs::create_dir(&logs)?;
        cluster.moved("redis-0", &scene.source)?;
        for (epochs, file) in [(1, "dump.log"), (2, "restore.log")] {
            let path = logs.join(format!("redis-0@{}", scene.before.epoch + epochs)).join(file);
            let log = std::fs::read_to_string(&path).with_context(|| path.display().to_string())?;
            ensure!(gaps(&log).len() > 100, "too few timestamps in {}: {log}", path.display());
        }
        scene.end()
    })
}

#[test]
fn redis_moves_there_and_back_under_a_client() -> Result<()> {
    with("there-and-back", THREE, |cluster| {
        let scene = Scene::set(cluster, &redis_example()?)?;
        for (target, epoch) in
            [(&scene.target, 1), (&scene.source, 2), (&scene.watcher, 3), (&scene.source, 4)]
        {
            let migration = cluster.moved("redis-0", target)?;
            ensure!(migration.freeze_us > 0 && migration.bytes > 0, "migration statistics are missing: {migration:?}");
            scene.client.goes_on(PATIENT)?;
            let task = cluster.task("redis-0")?;
            ensure!(task.epoch == scene.before.epoch + epoch, "epoch {} at {target}", task.epoch);
            ensure!(task.ip == scene.before.ip && task.restarts == 0, "{task:?}");
            cluster.audit()?;
        }
        scene.end()
    })
}

#[test]
fn the_leader_is_killed_during_a_migration() -> Result<()> {
    with("leader-killed", QUORUM, |cluster| {
        let scene = Scene::set(cluster, &redis(1, "30s"))?;
        let held = cluster.failpoint(&scene.source, Point::SourceFrozen, Action::Pause)?;
        let name = cluster.migrate("redis-0", &scene.target)?;
        held.reached()?;
        let leader = cluster.leader()?;
        cluster.kill(&leader)?;
        drop(held);
        scene.outcome(cluster, &cluster.migration_over(&name)?)?;
        cluster.up()?;
        scene.end()
    })
}

/// Pauses a migration at `point`, kills and restarts the agent on `side`, and returns the finished migration.
fn agent_killed_at(cluster: &Cluster, scene: &Scene, side: &str, point: Point) -> Result<Migration> {
    let node = if side == "source" { &scene.source } else { &scene.target };
    let held = cluster.failpoint(node, point, Action::Pause)?;
    let name = cluster.migrate("redis-0", &scene.target)?;
    held.reached().with_context(|| format!("{side} at {point:?}"))?;
    cluster.kill(node)?;
    // Remove the failpoint, so that the restarted agent doesn't pause.
    drop(held);
    cluster.up()?;
    cluster.migration_over(&name)
}

#[test]
fn the_targets_agent_is_killed_before_the_restore() -> Result<()> {
    with("target-killed-early", THREE, |cluster| {
        let scene = Scene::set(cluster, &redis(1, "15s"))?;
        let migration = agent_killed_at(cluster, &scene, "target", Point::TargetReceived)?;
        expect(&migration, "aborted")?;
        scene.outcome(cluster, &migration)?;
        cluster.moved("redis-0", &scene.target).context("failed to retry the migration")?;
        scene.end()
    })
}

#[test]
fn the_targets_agent_is_killed_after_the_restore() -> Result<()> {
    with("target-killed-late", THREE, |cluster| {
        let scene = Scene::set(cluster, &redis(1, "15s"))?;
        let migration = agent_killed_at(cluster, &scene, "target", Point::TargetRestored)?;
        scene.outcome(cluster, &migration)?;
        scene.end()
    })
}

#[test]
fn the_targets_agent_is_killed_after_the_commit() -> Result<()> {
    with("target-killed-committed", THREE, |cluster| {
        let scene = Scene::set(cluster, &redis(1, "15s"))?;
        let migration = agent_killed_at(cluster, &scene, "target", Point::TargetCommitted)?;
        expect(&migration, "cleaned")?;
        scene.outcome(cluster, &migration)?;
        scene.end()
    })
}

#[test]
fn the_sources_agent_is_killed_while_frozen() -> Result<()> {
    with("source-killed", THREE, |cluster| {
        let scene = Scene::set(cluster, &redis(1, "15s"))?;
        let migration = agent_killed_at(cluster, &scene, "source", Point::SourceFrozen)?;
        expect(&migration, "aborted")?;
        scene.outcome(cluster, &migration)?;
        cluster.moved("redis-0", &scene.target).context("failed to retry the migration")?;
        scene.end()
    })
}

#[test]
fn the_sources_agent_is_killed_after_the_commit() -> Result<()> {
    with("source-killed-committed", THREE, |cluster| {
        let scene = Scene::set(cluster, &redis(1, "15s"))?;
        let migration = agent_killed_at(cluster, &scene, "source", Point::SourceCommitted)?;
        expect(&migration, "cleaned")?;
        scene.outcome(cluster, &migration)?;
        scene.end()
    })
}

#[test]
fn the_network_is_cut_during_the_transfer() -> Result<()> {
    with("cut", THREE, |cluster| {
        let scene = Scene::set(cluster, &redis(1, "8s"))?;
        let held = cluster.failpoint(&scene.source, Point::SourceSending, Action::Pause)?;
        let name = cluster.migrate("redis-0", &scene.target)?;
        held.reached()?;
        let cut = Cut::between(cluster, &scene.target, &scene.source)?;
        drop(held);
        let migration = cluster.migration_over(&name)?;
        expect(&migration, "aborted")?;
        scene.client.goes_on(PATIENT).context("client stalled while the nodes were still partitioned")?;
        drop(cut);
        scene.outcome(cluster, &migration)?;
        cluster.moved("redis-0", &scene.target).context("failed to retry the migration")?;
        scene.end()
    })
}

#[test]
fn a_step_that_fails_on_either_side_leaves_the_task_as_it_was() -> Result<()> {
    with("steps-fail", THREE, |cluster| {
        let scene = Scene::set(cluster, &redis(1, "20s"))?;
        for (node, point) in [
            (&scene.target, Point::TargetPrepared),
            (&scene.source, Point::SourceFrozen),
            (&scene.source, Point::SourceSending),
            (&scene.target, Point::TargetReceived),
            (&scene.target, Point::TargetRestored),
        ] {
            let failing = cluster.failpoint(node, point, Action::Fail)?;
            let name = cluster.migrate("redis-0", &scene.target)?;
            let migration = cluster.migration_over(&name)?;
            failing.reached().with_context(|| format!("{point:?}"))?;
            expect(&migration, "aborted").with_context(|| format!("{point:?}"))?;
            ensure!(migration.failure.contains("failpoint"), "{point:?}: {:?}", migration.failure);
            scene.outcome(cluster, &migration).with_context(|| format!("{point:?}"))?;
        }
        cluster.moved("redis-0", &scene.target).context("failed to migrate after the injected failures")?;
        scene.end()
    })
}

/// Script that holds open a deleted file larger than CRIU's ghost file limit.
const UNDUMPABLE: &str = "dd if=/dev/zero of=/tmp/big bs=1M count=300 2>/dev/null; exec 3</tmp/big; rm /tmp/big; \
    trap 'exit 0' TERM; n=0; while true; do n=$((n+1)); echo count $n; sleep 0.1; done";

#[test]
fn a_task_that_cannot_be_dumped_stays_and_says_why() -> Result<()> {
    with("undumpable", THREE, |cluster| {
        cluster.import("busybox")?;
        cluster.apply(&shell("held", 1, UNDUMPABLE))?;
        let before = cluster.running("held-0")?;
        counts_on(cluster, "held-0")?;
        let pids = cluster.processes_of("held-0")?;
        let target = cluster.node_names().into_iter().find(|node| *node != before.node).context("nodes")?;
        let migration = cluster.migration_over(&cluster.migrate("held-0", &target)?)?;
        expect(&migration, "aborted")?;
        ensure!(migration.failure.contains("ghost"), "{:?} doesn't name the file", migration.failure);
        let after = cluster.task("held-0")?;
        ensure!(after.node == before.node && after.epoch == before.epoch && after.restarts == 0, "{after:?}");
        // Only the shell's PID is stable; its children are short-lived.
        let now = cluster.processes_of("held-0")?;
        let lives_on = |(instance, pids): (&_, &Vec<i32>)| {
            now.get(instance).is_some_and(|now| pids.iter().any(|pid| now.contains(pid)))
        };
        ensure!(pids.iter().all(lives_on), "the task's processes changed from {pids:?} to {now:?}");
        counts_on(cluster, "held-0")
    })
}

#[test]
fn a_command_that_runs_inside_stands_against_a_move_until_it_ends() -> Result<()> {
    with("exec-moves", THREE, |cluster| {
        cluster.import("busybox")?;
        cluster.apply(&shell("counter", 1, COUNT))?;
        let home = cluster.running("counter-0")?.node;
        let target = cluster.node_names().into_iter().find(|node| *node != home).context("nodes")?;
        let rehearse = ["migrate", "counter-0", "--to", &target, "--dry-run"];
        let mut command = cluster.command(&["exec", "-i", "counter-0", "--", "cat"])?;
        let mut child = command.stdin(std::process::Stdio::piped()).spawn()?;
        wait::settled("the dry run to report the exec process", PATIENT, || {
            let output = cluster.ctl_output(&rehearse, b"")?;
            let said = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
            ensure!(!output.status.success() && said.contains("from outside (exec)"), "{said}");
            Ok(())
        })?;
        // Closing stdin makes `cat` exit.
        drop(child.stdin.take());
        child.wait()?;
        wait::settled("the dry run to succeed", PATIENT, || cluster.ctl(&rehearse).map(drop))?;
        cluster.moved("counter-0", &target)?;
        counts_on(cluster, "counter-0")
    })
}

/// Waits until the counter in the task's log increases.
fn counts_on(cluster: &Cluster, task: &str) -> Result<()> {
    let last = || -> Result<u64> {
        let log = cluster.ctl(&["logs", task, "--tail", "1"])?;
        log.trim().rsplit(' ').next().and_then(|n| n.parse().ok()).with_context(|| format!("log: {log:?}"))
    };
    let before = wait::until("the first line", PATIENT, || last().map(Some))?;
    wait::settled("the log to grow", PATIENT, || {
        let now = last()?;
        ensure!(now > before, "{now} after {before}");
        Ok(())
    })
}

/// Script whose eleven processes share over 8 MiB copy-on-write after forking. Their combined memory limit is
/// 64 MiB.
const FORKS: &str = "x=$(head -c 8388608 /dev/zero | tr '\\0' x); \
    for n in 1 2 3 4 5 6 7 8 9 10; do (while true; do sleep 1; done) & done; wait";

#[test]
fn memory_that_would_not_fit_once_it_is_unshared_stays() -> Result<()> {
    with("unshared", THREE, |cluster| {
        cluster.import("busybox")?;
        cluster.apply(&shell("forks", 1, FORKS))?;
        let before = cluster.running("forks-0")?;
        wait::settled("the dry run to reject the task", PATIENT, || {
            let output = cluster.ctl_output(&["migrate", "forks-0", "--dry-run"], b"")?;
            let said = String::from_utf8_lossy(&output.stdout);
            ensure!(output.status.code() == Some(1) && said.contains("over its limit of 67108864"), "{said}");
            Ok(())
        })?;
        let target = cluster.node_names().into_iter().find(|node| *node != before.node);
        let name = cluster.migrate("forks-0", &target.context("no second node")?)?;
        let migration = cluster.migration_over(&name)?;
        ensure!(
            migration.phase == "aborted" && migration.failure.contains("over its limit"),
            "{migration:?}"
        );
        let after = cluster.running("forks-0")?;
        ensure!(after.node == before.node && after.restarts == 0, "{before:?} became {after:?}");
        Ok(())
    })
}
