//! Machines that lose their power during a migration, or all go down in good order: what runs afterwards, and where.

use crate::cluster::{Cluster, PATIENT, SOON, SWITCHES};
use crate::counter::Counter;
use crate::guest::Guest;
use crate::machine::{BOOT, Kernel};
use crate::steps::{Lab, TASK, number_of, only_runs_on, seen, service};
use anyhow::{Context, Result, ensure};
use dray_e2e::view::{Migration, Task};
use dray_e2e::wait;

/// The machine that loses its power. `Cluster::ctl` and the client are on machine 1.
const VICTIM: &str = "machine-3";
/// The second of two replicas.
const SECOND: &str = "redis-1";

/// A machine's agent stops at a known place until it is let go on or loses its power.
struct Hold {
    guest: Guest,
    file: String,
}

impl Hold {
    fn set(cluster: &Cluster, node: &str, point: &str) -> Result<Hold> {
        let (guest, file) = (cluster.guest(number_of(node))?, format!("{SWITCHES}/{node}.{point}"));
        guest.run(&format!("mkdir -p {SWITCHES} && rm -f {file}.reached && echo pause >{file}"), SOON)?;
        Ok(Hold { guest, file })
    }

    fn await_reached(&self) -> Result<()> {
        let script = format!("until [ -e {}.reached ]; do sleep 0.1; done", self.file);
        self.guest.run(&script, PATIENT).map(drop)
    }

    fn let_go(&self) -> Result<()> {
        self.guest.run(&format!("rm {}", self.file), SOON).map(drop)
    }
}

/// The target has everything and restores it when its power goes. The source must go on as if nothing had been, and the
/// machine must come back; it gets the later kernel then.
pub(crate) fn target_loses_it(lab: &mut Lab) -> Result<String> {
    let task = task_on(&lab.cluster, TASK, |node| node != VICTIM, "machine-2")?;
    let counter = Counter::start(lab.cluster.guest(1)?, service(task.ip))?;
    let known = lab.cluster.migrations()?.len();
    let hold = Hold::set(&lab.cluster, VICTIM, "target-received")?;
    lab.cluster.ctl(&format!("migrate --no-wait {TASK} --to {VICTIM}"))?;
    hold.await_reached()?;
    cut_power(lab)?;
    let over = await_phase(&lab.cluster, known, Migration::is_over)?;
    // Whichever is noticed first: that time is up, or that the machine is silent.
    let why = [VICTIM, "not committed within"].iter().any(|why| over.failure.contains(why));
    ensure!(over.phase == "aborted" && why, "{}: {}", over.phase, over.failure);
    let after = lab.cluster.await_running(TASK, Some(&task.node))?;
    ensure!(after.restarts == task.restarts, "it was started anew");
    let tally = counter.stop()?;
    come_back(lab, Kernel::Backports, &[&after.node])?;
    Ok(format!("aborted ({}), {}", over.failure, seen(&tally)))
}

/// Two tasks are on their way from one machine to two others. One is committed: it must go on at its target, with its
/// client's connection. The memory of the other is still being copied, and lost with the machine: it must be started anew
/// elsewhere, once. When the machine is back, which had heard of neither, neither may run there.
pub(crate) fn source_loses_it(lab: &mut Lab) -> Result<String> {
    lab.cluster.ensure_on()?;
    let cluster = &lab.cluster;
    cluster.ctl("scale workload redis --replicas 2 --wait")?;
    let committed = task_on(cluster, TASK, |node| node == VICTIM, VICTIM)?;
    let copied = task_on(cluster, SECOND, |node| node == VICTIM, VICTIM)?;
    let counter = Counter::start(cluster.guest(1)?, service(committed.ip))?;
    let known = cluster.migrations()?.len();

    let copying = Hold::set(cluster, "machine-1", "target-receiving-pages")?;
    cluster.ctl(&format!("migrate --no-wait {SECOND} --to machine-1 --copy-timeout 10m"))?;
    copying.await_reached()?;
    let releasing = Hold::set(cluster, "machine-2", "target-committed")?;
    let _forgetting = Hold::set(cluster, VICTIM, "source-committed")?;
    cluster.ctl(&format!("migrate --no-wait {TASK} --to machine-2"))?;
    releasing.await_reached()?;
    cut_power(lab)?;
    releasing.let_go()?;
    copying.let_go()?;

    let cluster = &lab.cluster;
    let after = cluster.await_running(TASK, Some("machine-2"))?;
    ensure!(after.restarts == committed.restarts, "what was committed was started anew");
    ensure!(after.epoch > committed.epoch, "the right to run it did not change hands");
    let given_up = await_phase(cluster, known, Migration::is_over)?;
    // Whichever is noticed first: that the machine is silent, or that its stream is.
    let why = [VICTIM, "stream ended too early"].iter().any(|why| given_up.failure.contains(why));
    ensure!(given_up.phase == "aborted" && why, "what was copied: {} {}", given_up.phase, given_up.failure);
    let anew = wait::until("the other to be started anew elsewhere", PATIENT, || {
        let task = cluster.task(SECOND)?;
        Ok((task.phase == "running" && task.node != VICTIM).then_some(task))
    })?;
    ensure!(anew.epoch > copied.epoch, "the right to run {SECOND} did not change hands");
    let tally = counter.stop()?;
    come_back(lab, Kernel::Stable, &[&after.node, &anew.node])?;
    let moved = await_phase(&lab.cluster, known + 1, Migration::is_over)?;
    ensure!(moved.phase == "cleaned", "what was committed became {}: {}", moved.phase, moved.failure);
    Ok(format!(
        "{TASK} goes on at {}, {}; {SECOND} began anew on {} ({})",
        after.node,
        seen(&tally),
        anew.node,
        given_up.failure
    ))
}

/// The task, moved to `other` if it isn't where it is wanted.
fn task_on(cluster: &Cluster, name: &str, wanted: fn(&str) -> bool, other: &str) -> Result<Task> {
    let task = cluster.await_running(name, None)?;
    if wanted(&task.node) {
        return Ok(task);
    }
    cluster.migrate(name, other)?;
    cluster.await_running(name, Some(other))
}

fn cut_power(lab: &mut Lab) -> Result<()> {
    lab.cluster.machine(number_of(VICTIM))?.cut_power();
    Ok(())
}

/// Switches the machine on again; what runs then, and on which nodes, is what ran before.
fn come_back(lab: &mut Lab, kernel: Kernel, nodes: &[&str]) -> Result<()> {
    only_runs_on(&lab.cluster, nodes).context("while the machine is off")?;
    lab.cluster.machine(number_of(VICTIM))?.switch_on(kernel)?;
    lab.cluster.machine(number_of(VICTIM))?.await_boot()?;
    lab.cluster.await_nodes(3)?;
    only_runs_on(&lab.cluster, nodes).context("after the machine came back")
}

/// The migration of this number, once it is as wanted.
fn await_phase(cluster: &Cluster, number: usize, wanted: fn(&Migration) -> bool) -> Result<Migration> {
    wait::until("the migration to be over", PATIENT, || {
        Ok(cluster.migrations()?.into_iter().nth(number).filter(wanted))
    })
}

/// All machines at once, in good order: nothing but what is on the disks is left of the cluster.
pub(crate) fn all_reboot(lab: &mut Lab) -> Result<String> {
    lab.cluster.ensure_on()?;
    let before = lab.cluster.tasks()?;
    let guests: Vec<_> = (1..=3).map(|number| lab.cluster.guest(number)).collect::<Result<_>>()?;
    let boot_id = "cat /proc/sys/kernel/random/boot_id";
    let mut earlier = Vec::new();
    for guest in &guests {
        earlier.push(guest.run(boot_id, SOON)?);
        guest.run("systemd-run -q --on-active=1 systemctl reboot", SOON)?;
    }
    for (guest, earlier) in guests.iter().zip(&earlier) {
        wait::until("a machine to come back", BOOT, || {
            Ok(Some(guest.run(boot_id, SOON)?).filter(|now| now != earlier))
        })?;
    }
    lab.cluster.await_nodes(3)?;
    // Until a node's agent has said what is left there, the cluster has its tasks as they were before.
    let tasks = wait::until("every task to run once", BOOT, || {
        let tasks = before.iter().map(|task| lab.cluster.await_running(&task.name, None));
        let tasks: Vec<Task> = tasks.collect::<Result<_>>()?;
        only_runs_on(&lab.cluster, &tasks.iter().map(|task| task.node.as_str()).collect::<Vec<_>>())?;
        Ok(Some(tasks))
    })?;
    for (before, after) in before.iter().zip(&tasks) {
        ensure!(after.ip == before.ip, "{}'s address became {}", after.name, after.ip);
    }
    let counter = Counter::start(lab.cluster.guest(1)?, service(tasks[0].ip))?;
    let tally = counter.stop()?;
    Ok(format!("{} tasks run again with their addresses, {} replies", tasks.len(), tally.requests))
}
