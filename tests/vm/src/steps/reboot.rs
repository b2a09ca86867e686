//! Real reboots: a rolling one under load, and a plain one. The admin and the clients are on a
//! fourth machine.

use std::sync::atomic::{AtomicU32, Ordering};

use anyhow::{Context as _, Result, ensure};
use dray_e2e::promise::{self, Finish, Load, Site};
use dray_e2e::view::Node;
use dray_e2e::wait;

use super::{TASK, TestStep, VmTestEnv, installs, starts_redis};
use crate::cluster::{LONG_TIMEOUT, SHORT_TIMEOUT, VmCluster};
use crate::payload::MOUNT;

/// The steps of the reboot tier.
pub const STEPS: [TestStep; 3] = [
    TestStep { name: "three commands create a cluster from the packages", run: installs },
    TestStep { name: "a plain reboot drains its node", run: reboots_plainly },
    TestStep { name: "every machine reboots, and no client notices", run: reboots_in_turn },
];

static NEXT_SCRIPT: AtomicU32 = AtomicU32::new(1);

impl Site for VmCluster {
    fn client_address(&self) -> &str {
        self.client.as_ref().map_or("", |client| &client.address)
    }

    fn clusterctl(&self, arguments: &[&str], input: &str) -> Result<String> {
        self.admin()?.put("/run/input", input.as_bytes())?;
        self.as_admin(&format!("{} </run/input", shlex::try_join(arguments.iter().copied())?))
    }

    fn script(&self, script: &str, arguments: &[&str]) -> Result<Finish<'_>> {
        let guest = self.admin()?;
        let unit = format!("script-{}", NEXT_SCRIPT.fetch_add(1, Ordering::Relaxed));
        let python = shlex::try_join([&["python3", "-u", "-c", script], arguments].concat())?;
        let file = format!("/run/{unit}");
        let is_active = format!("systemctl is-active -q {unit}");

        guest.put(
            &file,
            format!("until [ -e {file}.stop ]; do sleep 2; done | {python} >{file}.out 2>&1")
                .as_bytes(),
        )?;

        let start = format!(
            "systemd-run -q --unit={unit} sh {file}; until [ -s {file}.out ]; do sleep 1; done; \
             cat {file}.out"
        );
        let first = guest.run(&start, 2 * LONG_TIMEOUT)?;
        ensure!(first.trim() == "ready", "{first}");

        let stop = format!(
            "touch {file}.stop; while {is_active}; do sleep 1; done; tail -n +2 {file}.out"
        );
        Ok(Box::new(move || Ok(guest.run(&stop, 2 * LONG_TIMEOUT)?.trim().into())))
    }
}

fn boot_id(cluster: &VmCluster, number: usize) -> Result<String> {
    cluster.guest(number)?.run("cat /proc/sys/kernel/random/boot_id", SHORT_TIMEOUT)
}

fn reboots_in_turn(lab: &mut VmTestEnv) -> Result<String> {
    let cluster = &lab.cluster;
    for image in promise::IMAGES {
        // A machine that unpacks an image is too slow for the clocks of the idle ones, such as the
        // admin's.
        let import = || cluster.ctl(&format!("image import {MOUNT}/images/{image}.tar")).map(drop);
        wait::until_ok(&format!("{image} to be imported"), 2 * LONG_TIMEOUT, import)?;
    }

    let boot_ids = || (1..=3).map(|number| boot_id(cluster, number)).collect::<Result<Vec<_>>>();
    let load = Load { websockets: 1000, transactions_per_second: 2, is_emulated: true };
    let before = boot_ids()?;
    let follow = "DRAY_CONFIG=/root/dray.yaml clusterctl cluster reboot";
    let report =
        promise::check(cluster, load, || cluster.admin()?.run(follow, 6 * LONG_TIMEOUT).map(drop))?;
    ensure!(boot_ids()?.iter().all(|id| !before.contains(id)), "a machine hasn't rebooted");

    Ok(report.to_string())
}

fn reboots_plainly(lab: &mut VmTestEnv) -> Result<String> {
    starts_redis(lab)?;
    let cluster = &lab.cluster;
    let node = cluster.task(TASK)?.node;
    let number = super::number_of(&node);
    let before = boot_id(cluster, number)?;
    let earlier = cluster.migrations()?.len();
    let reboot = "printf '[maintenance]\\nshutdown_deadline = \"15m\"\\n' >>/etc/dray/node-agent.toml; systemd-run -q --on-active=1 reboot";
    cluster.guest(number)?.run(reboot, SHORT_TIMEOUT)?;
    wait::until("the machine to boot", 2 * LONG_TIMEOUT, || {
        Ok((boot_id(cluster, number)? != before).then_some(()))
    })?;
    wait::until("the node to be uncordoned", LONG_TIMEOUT, || {
        Ok(cluster.list::<Node>("nodes")?.iter().all(|node| !node.cordoned).then_some(()))
    })?;

    let migrated = cluster
        .migrations()?
        .split_off(earlier)
        .into_iter()
        .find(|migration| migration.task == TASK);
    migrated.context("the task wasn't migrated")?;

    let task = cluster.task(TASK)?;
    ensure!(task.node != node && task.restarts == 0, "{task:?}");
    Ok(format!("{TASK} migrated from {node} to {}", task.node))
}
