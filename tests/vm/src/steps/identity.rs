//! Files keep their device and inode numbers between separate kernels.

use std::time::Instant;

use anyhow::{Result, ensure};
use dray_e2e::identifiers::{FINISH_FILE, IMAGE, SCRIPT, wait_for_finish, wait_for_round};
use serde_json::json;

use super::reach::apply;
use crate::cluster::{LONG_TIMEOUT, SHORT_TIMEOUT, VmCluster};
use crate::payload::MOUNT;
use crate::steps::{VmTestEnv, migration_summary, number_of, other_than};

const TASK: &str = "identifiers-0";

pub(crate) fn files_keep_their_numbers(lab: &mut VmTestEnv) -> Result<String> {
    lab.cluster.ensure_on()?;
    let cluster = &lab.cluster;
    let log = || read_log(cluster);
    let numbers = || {
        cluster.ctl(&format!(
            "exec {TASK} -- stat -c '%n %d %i' / /usr/bin/tar /etc/firebird/3.0/firebird.conf \
             /tmp/wal /dev/shm/wal /data/wal"
        ))
    };

    let home = start(cluster)?;
    wait_for_round(LONG_TIMEOUT, log)?;
    let before = numbers()?;
    check_taken_number_is_refused(cluster, other_than(&home))?;

    let mut summaries = Vec::new();
    for target in [other_than(&home), &home] {
        let started = Instant::now();
        let migration = cluster.migrate(TASK, target)?;
        let freeze_us = u128::from(migration.freeze_us);
        ensure!(
            (1..started.elapsed().as_micros()).contains(&freeze_us),
            "a freeze of {freeze_us} µs can't be true"
        );
        summaries.push(migration_summary(&migration));

        let after = numbers()?;
        ensure!(after == before, "before:\n{before}\nafter:\n{after}");
        wait_for_round(LONG_TIMEOUT, log)?;
    }

    cluster.ctl(&format!("exec {TASK} -- touch {FINISH_FILE}"))?;
    wait_for_finish(LONG_TIMEOUT, log)?;
    cluster.ctl("delete workload identifiers --volumes")?;
    Ok(summaries.join("; "))
}

/// Returns the task's log without runit's warnings about the time: the VMs' clocks differ by
/// minutes.
fn read_log(cluster: &VmCluster) -> Result<String> {
    let log = cluster.ctl(&format!("logs {TASK}"))?;
    Ok(log.split_inclusive('\n').filter(|line| !line.contains("warning: time warp")).collect())
}

/// Starts the programs in one task, and returns its node.
fn start(cluster: &VmCluster) -> Result<String> {
    let container = json!({
        "image": IMAGE,
        "command": ["python3", "-c", SCRIPT, "firebird", "runit", "tar_between_machines", "sqlite"],
        "volumes": [{ "name": "data", "mountPath": "/data", "size": "64Mi" }],
    });

    cluster.ctl(&format!("image import {MOUNT}/images/identifiers.tar"))?;
    apply(cluster, "identifiers", "native", container)?;
    Ok(cluster.await_running(TASK, None)?.node)
}

/// Attaches another file to the loop device that the task's volume needs on `target`.
fn check_taken_number_is_refused(cluster: &VmCluster, target: &str) -> Result<()> {
    let minor = cluster.ctl(&format!(
        "exec {TASK} -- python3 -c 'import os; print(os.minor(os.stat(\"/data\").st_dev))'"
    ))?;
    let minor = minor.trim();
    let guest = cluster.guest(number_of(target))?;

    guest.run(
        &format!("truncate -s 1M /tmp/other && losetup /dev/loop{minor} /tmp/other"),
        SHORT_TIMEOUT,
    )?;
    let refused = format!("{:?}", cluster.migrate(TASK, target));
    guest.run(&format!("losetup -d /dev/loop{minor}"), SHORT_TIMEOUT)?;

    ensure!(
        refused.contains(&format!("the device number 7:{minor} is not available")),
        "{refused}"
    );
    Ok(())
}
