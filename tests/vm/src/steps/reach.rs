//! Migrations that need another kind of machine than the host: cgroup v2 with its controllers, and
//! two CPU models.

use anyhow::{Result, ensure};
use dray_e2e::wait;
use serde_json::{Value, json};

use crate::cluster::{LONG_TIMEOUT, SHORT_TIMEOUT, VmCluster};
use crate::machine::Kernel;
use crate::payload::MOUNT;
use crate::steps::{TASK, VmTestEnv, migration_summary, other_than};

/// The other VMs' CPU, with the features that x86-64-v3 adds.
const NEWER_CPU: &str = "Nehalem,+xsave,+xsaveopt,+avx,+avx2,+fma,+f16c,+bmi1,+bmi2,+abm,+movbe";

/// Uses glibc's string and math functions, and OpenSSL's SHA-512, all of which have AVX versions.
const COMPUTES: &str = include_str!("reach/computes.py");

pub(crate) fn system_container(lab: &mut VmTestEnv) -> Result<String> {
    lab.cluster.ensure_on()?;
    let cluster = &lab.cluster;
    cluster.ctl(&format!("image import {MOUNT}/images/debian.tar"))?;
    apply(cluster, "debian", "native", json!({ "image": "debian:13", "systemd": true }))?;

    let home = cluster.await_running("debian-0", None)?.node;
    let run = |script: &str| cluster.ctl(&format!("exec debian-0 -- sh -c '{script}'"));
    wait::until_ok("systemd to boot", LONG_TIMEOUT, || {
        run("systemctl is-system-running --wait").map(drop)
    })?;
    run("systemctl set-property --runtime cron MemoryMax=32M CPUWeight=50")?;

    let state = "systemctl is-system-running; systemctl show ssh cron systemd-journald -p MainPID,ActiveState
        cd /sys/fs/cgroup/system.slice/cron.service; cat memory.max cpu.weight pids.max pids.current";
    let before = run(state)?;
    ensure!(before.contains("33554432\n50\n"), "systemd didn't apply the limits: {before}");

    let migration = cluster.migrate("debian-0", other_than(&home))?;
    let after = run(state)?;
    ensure!(after == before, "before:\n{before}\nafter:\n{after}");
    run(
        "systemctl restart cron && systemd-run --wait -p MemoryMax=16M logger moved && journalctl \
         --sync && journalctl -g moved",
    )?;
    cluster.ctl("delete workload debian")?;

    Ok(migration_summary(&migration))
}

pub(crate) fn cpu_baseline(lab: &mut VmTestEnv) -> Result<String> {
    upgrade_cpu(lab)?;
    let cluster = &lab.cluster;
    cluster.ctl(&format!("image import {MOUNT}/images/python.tar"))?;
    cluster.ctl(&format!("image import {MOUNT}/images/caddy.tar"))?;

    let python = |first: &[&str]| json!({ "image": "python:3.11", "command": ([first, &["/usr/bin/python3", "-c", COMPUTES]].concat()) });
    let caddy = json!({ "image": "caddy:2", "command": ["caddy", "respond", "--listen", ":8080", "alive"] });
    let workloads = [
        ("native", "native", python(&[])),
        ("python", "x86-64-v2", python(&[])),
        ("caddy", "x86-64-v2", caddy),
        // Without the switches, the same program must crash. Otherwise this test would prove
        // nothing.
        ("ignorant", "x86-64-v2", python(&["env", "-i"])),
    ];

    for command in ["cordon machine-1", "cordon machine-2"].iter() {
        cluster.ctl(command).map(drop)?;
    }

    for (name, baseline, container) in workloads.clone() {
        apply(cluster, name, baseline, container)?;
        cluster.await_running(&format!("{name}-0"), Some("machine-3"))?;
    }

    for command in ["uncordon machine-1", "uncordon machine-2"].iter() {
        cluster.ctl(command).map(drop)?;
    }

    let refusal = format!("{:?}", cluster.migrate("native-0", "machine-1").err());
    ensure!(refusal.contains("lacks CPU features of the source"), "{refusal}");
    let request = || cluster.ctl("exec caddy-0 -- wget -q -O - 127.0.0.1:8080");
    wait::until_ok("Caddy to answer", LONG_TIMEOUT, || request().map(drop))?;
    for task in ["python-0", "ignorant-0"] {
        wait_for_progress(cluster, task)?;
    }

    for task in ["python-0", "caddy-0", "ignorant-0"] {
        cluster.migrate(task, "machine-1")?;
    }

    wait_for_progress(cluster, "python-0")?;
    ensure!(request()? == "alive", "Caddy's answer changed");
    wait::until_ok("the task without the switches to crash", SHORT_TIMEOUT, || {
        let task = cluster.ctl("describe task ignorant-0")?;
        ensure!(task.contains("132") || task.contains("SIGILL"), "{task}");
        Ok(())
    })?;

    for (name, ..) in workloads.iter() {
        cluster.ctl(&format!("delete workload {name}")).map(drop)?;
    }

    Ok(String::from("glibc, OpenSSL and Go run on; without the switches, SIGILL"))
}

/// Reboots machine 3 with a newer CPU, and the other machines' kernel.
fn upgrade_cpu(lab: &mut VmTestEnv) -> Result<()> {
    lab.cluster.ensure_on()?;
    if lab.cluster.await_running(TASK, None)?.node == "machine-3" {
        lab.cluster.migrate(TASK, "machine-2")?;
    }

    lab.cluster.guest(3)?.run("sync", SHORT_TIMEOUT)?;
    let machine = lab.cluster.machine(3)?;
    machine.set_cpu_model(NEWER_CPU);
    machine.power_on(Kernel::Stable)?;
    machine.await_boot()?;
    wait::until_ok("machine 3 to report its CPU", LONG_TIMEOUT, || {
        ensure!(lab.cluster.ctl("get node machine-3 -o json")?.contains("avx2"), "no AVX2 yet");
        Ok(())
    })?;

    lab.cluster.await_nodes(3)
}

pub(super) fn apply(
    cluster: &VmCluster,
    name: &str,
    baseline: &str,
    mut container: Value,
) -> Result<()> {
    container["name"] = "main".into();
    let spec = json!({
        "migration": { "timeout": "10m", "downtimeBudget": "20s" },
        "template": { "cpuBaseline": baseline, "restart": { "mode": "never" }, "containers": [container] },
    });
    let manifest = json!({ "apiVersion": "dray/v1", "kind": "Workload", "metadata": { "name": name }, "spec": spec });
    cluster.guest(1)?.put("/tmp/manifest", manifest.to_string().as_bytes())?;
    cluster.ctl("apply --no-wait -f /tmp/manifest").map(drop)
}

pub(super) fn wait_for_progress(cluster: &VmCluster, task: &str) -> Result<()> {
    let last = || cluster.ctl(&format!("logs {task} --tail 1"));
    let before = last()?;
    wait::until_ok(&format!("{task} to compute"), LONG_TIMEOUT, || {
        let now = last()?;
        ensure!(now != before && now.trim().parse::<u32>().is_ok(), "{now}");
        Ok(())
    })
}
