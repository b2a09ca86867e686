//! Tests which tasks run where after a power failure during a migration, and after a clean reboot
//! of all VMs.

use anyhow::{Context, Result, ensure};
use dray_e2e::view::{Migration, Task};
use dray_e2e::wait;

use crate::cluster::{FAILPOINTS_DIR, LONG_TIMEOUT, SHORT_TIMEOUT, VmCluster};
use crate::counter::GuestCounter;
use crate::guest::Guest;
use crate::machine::{BOOT_TIMEOUT, Kernel};
use crate::steps::{TASK, VmTestEnv, client_summary, number_of, only_runs_on, redis_address};

/// The VM that loses power. `VmCluster::ctl` and the client run on machine 1.
const FAILING_NODE: &str = "machine-3";
/// The second Redis replica.
const SECOND_TASK: &str = "redis-1";

/// A failpoint that pauses a VM's agent until it is released or the VM loses power.
struct PausePoint {
    guest: Guest,
    file: String,
}

impl PausePoint {
    fn set(cluster: &VmCluster, node: &str, point: &str) -> Result<PausePoint> {
        let guest = cluster.guest(number_of(node))?;
        let file = format!("{FAILPOINTS_DIR}/{node}.{point}");
        guest.run(
            &format!("mkdir -p {FAILPOINTS_DIR} && rm -f {file}.reached && echo pause >{file}"),
            SHORT_TIMEOUT,
        )?;
        Ok(PausePoint { guest, file })
    }

    fn await_reached(&self) -> Result<()> {
        let script = format!("until [ -e {}.reached ]; do sleep 0.1; done", self.file);
        self.guest.run(&script, LONG_TIMEOUT).map(drop)
    }

    fn release(&self) -> Result<()> {
        self.guest.run(&format!("rm {}", self.file), SHORT_TIMEOUT).map(drop)
    }
}

/// The target loses power after receiving everything, just before the restore. The task must
/// continue unaffected on the source, and the target must rejoin the cluster. It reboots into the
/// newer kernel.
pub(crate) fn target_loses_power(lab: &mut VmTestEnv) -> Result<String> {
    let task = task_on(&lab.cluster, TASK, |node| node != FAILING_NODE, "machine-2")?;
    let counter = GuestCounter::start(lab.cluster.guest(1)?, redis_address(task.ip))?;
    let known = lab.cluster.migrations()?.len();
    let hold = PausePoint::set(&lab.cluster, FAILING_NODE, "target-received")?;
    lab.cluster.ctl(&format!("migrate --no-wait {TASK} --to {FAILING_NODE}"))?;
    hold.await_reached()?;
    cut_power(lab)?;

    let over = await_phase(&lab.cluster, known, Migration::is_finished)?;
    // The reason depends on what is noticed first: the timeout, or the silent node.
    let why = [FAILING_NODE, "not committed within"].iter().any(|why| over.failure.contains(why));
    ensure!(
        over.phase == "aborted" && why,
        "expected an abort caused by the power failure, got {}: {}",
        over.phase,
        over.failure
    );

    let after = lab.cluster.await_running(TASK, Some(&task.node))?;
    ensure!(after.restarts == task.restarts, "task was restarted on the source");
    let tally = counter.stop()?;
    power_on_and_verify(lab, Kernel::Backports, &[&after.node])?;

    Ok(format!("aborted ({}), {}", over.failure, client_summary(&tally)))
}

/// The source loses power while two tasks migrate to two other VMs. The committed migration must
/// continue on its target and keep its client's connection. The other is still in pre-copy, so its
/// task is lost and must restart elsewhere exactly once. When the source comes back, unaware of
/// both outcomes, it must run neither task.
pub(crate) fn source_loses_power(lab: &mut VmTestEnv) -> Result<String> {
    lab.cluster.ensure_on()?;
    let cluster = &lab.cluster;
    cluster.ctl("scale workload redis --replicas 2 --wait")?;

    let committed = task_on(cluster, TASK, |node| node == FAILING_NODE, FAILING_NODE)?;
    let copied = task_on(cluster, SECOND_TASK, |node| node == FAILING_NODE, FAILING_NODE)?;
    let counter = GuestCounter::start(cluster.guest(1)?, redis_address(committed.ip))?;
    let known = cluster.migrations()?.len();

    let copying = PausePoint::set(cluster, "machine-1", "target-receiving-pages")?;
    cluster.ctl(&format!("migrate --no-wait {SECOND_TASK} --to machine-1 --copy-timeout 10m"))?;
    copying.await_reached()?;

    let releasing = PausePoint::set(cluster, "machine-2", "target-committed")?;
    let _forgetting = PausePoint::set(cluster, FAILING_NODE, "source-committed")?;
    cluster.ctl(&format!("migrate --no-wait {TASK} --to machine-2"))?;
    releasing.await_reached()?;
    cut_power(lab)?;
    releasing.release()?;
    copying.release()?;

    let cluster = &lab.cluster;
    let after = cluster.await_running(TASK, Some("machine-2"))?;
    ensure!(
        after.restarts == committed.restarts,
        "task was restarted although its migration was committed"
    );
    ensure!(after.epoch > committed.epoch, "task's epoch did not increase with the commit");

    let aborted = await_phase(cluster, known, Migration::is_finished)?;
    // The reason depends on what is noticed first: the silent node, or its broken memory stream.
    let why = [FAILING_NODE, "source's stream"].iter().any(|why| aborted.failure.contains(why));
    ensure!(
        aborted.phase == "aborted" && why,
        "expected the migration in pre-copy to abort because of the power failure, got {} {}",
        aborted.phase,
        aborted.failure
    );

    let restarted =
        wait::until("the second task to restart on another node", LONG_TIMEOUT, || {
            let task = cluster.task(SECOND_TASK)?;
            Ok((task.phase == "running" && task.node != FAILING_NODE).then_some(task))
        })?;

    ensure!(
        restarted.epoch > copied.epoch,
        "epoch of {SECOND_TASK} did not increase when it was rescheduled"
    );

    let tally = counter.stop()?;
    power_on_and_verify(lab, Kernel::Stable, &[&after.node, &restarted.node])?;
    let moved = await_phase(&lab.cluster, known + 1, Migration::is_finished)?;
    ensure!(
        moved.phase == "cleaned",
        "committed migration ended in phase {}: {}",
        moved.phase,
        moved.failure
    );

    Ok(format!(
        "{TASK} continued on {}, {}; {SECOND_TASK} restarted on {} ({})",
        after.node,
        client_summary(&tally),
        restarted.node,
        aborted.failure
    ))
}

/// Returns the task, after migrating it to `other` if its node doesn't satisfy `wanted`.
fn task_on(cluster: &VmCluster, name: &str, wanted: fn(&str) -> bool, other: &str) -> Result<Task> {
    let task = cluster.await_running(name, None)?;
    if wanted(&task.node) {
        return Ok(task);
    }
    cluster.migrate(name, other)?;
    cluster.await_running(name, Some(other))
}

fn cut_power(lab: &mut VmTestEnv) -> Result<()> {
    lab.cluster.machine(number_of(FAILING_NODE))?.cut_power();
    Ok(())
}

/// Powers the failed VM back on, and checks that Redis runs on exactly `nodes` both before and
/// after.
fn power_on_and_verify(lab: &mut VmTestEnv, kernel: Kernel, nodes: &[&str]) -> Result<()> {
    only_runs_on(&lab.cluster, nodes).context("while the machine is off")?;
    lab.cluster.machine(number_of(FAILING_NODE))?.power_on(kernel)?;
    lab.cluster.machine(number_of(FAILING_NODE))?.await_boot()?;
    lab.cluster.await_nodes(3)?;
    only_runs_on(&lab.cluster, nodes).context("after the machine came back")
}

/// Waits until the migration at index `number` satisfies `wanted`, and returns it.
fn await_phase(
    cluster: &VmCluster,
    number: usize,
    wanted: fn(&Migration) -> bool,
) -> Result<Migration> {
    wait::until("the migration to finish", LONG_TIMEOUT, || {
        Ok(cluster.migrations()?.into_iter().nth(number).filter(wanted))
    })
}

/// Cleanly reboots all VMs at once, so that the cluster must recover from its disks alone.
pub(crate) fn all_reboot(lab: &mut VmTestEnv) -> Result<String> {
    lab.cluster.ensure_on()?;
    let before = lab.cluster.tasks()?;
    let guests: Vec<_> = (1..=3).map(|number| lab.cluster.guest(number)).collect::<Result<_>>()?;
    let boot_id = "cat /proc/sys/kernel/random/boot_id";
    let mut earlier = Vec::new();
    for guest in &guests {
        earlier.push(guest.run(boot_id, SHORT_TIMEOUT)?);
        guest.run("systemd-run -q --on-active=1 systemctl reboot", SHORT_TIMEOUT)?;
    }

    for (guest, earlier) in guests.iter().zip(&earlier) {
        wait::until("a machine to reboot", BOOT_TIMEOUT, || {
            Ok(Some(guest.run(boot_id, SHORT_TIMEOUT)?).filter(|now| now != earlier))
        })?;
    }

    lab.cluster.await_nodes(3)?;
    // The cluster shows a node's pre-reboot task states until its agent reports.
    let tasks = wait::until("every task to run once", BOOT_TIMEOUT, || {
        let tasks = before.iter().map(|task| lab.cluster.await_running(&task.name, None));
        let tasks: Vec<Task> = tasks.collect::<Result<_>>()?;
        only_runs_on(
            &lab.cluster,
            &tasks.iter().map(|task| task.node.as_str()).collect::<Vec<_>>(),
        )?;
        Ok(Some(tasks))
    })?;

    for (before, after) in before.iter().zip(&tasks) {
        ensure!(
            after.ip == before.ip,
            "IP of {} changed to {} after the reboot",
            after.name,
            after.ip
        );
    }

    let counter = GuestCounter::start(lab.cluster.guest(1)?, redis_address(tasks[0].ip))?;
    let tally = counter.stop()?;
    Ok(format!(
        "{} tasks are running again with the same IPs, {} replies",
        tasks.len(),
        tally.requests
    ))
}
