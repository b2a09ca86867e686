//! Files keep their device and inode numbers. Separate kernels are tested in `tests/vm`.

use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use dray_e2e::cluster::faults::{FaultAction, FaultPoint};
use dray_e2e::cluster::{Cluster, with_cluster, with_handover};
use dray_e2e::wait;
use serde_json::json;

use crate::TWO_NODES;

const TASK: &str = "files-0";
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

/// Connects to each of the task's sockets by its path.
const ASK: &str = include_str!("file_identity/ask.py");

#[derive(Debug, PartialEq, Eq)]
struct Numbers {
    inodes: String,
    devices: String,
}

#[test]
fn copied_files_keep_their_inodes_and_locks_need_consent() -> Result<()> {
    with_cluster("inodes", TWO_NODES, |cluster| {
        let before = start(cluster)?;

        // The periodic check finds the locks before a dry run has prompted the full check.
        crate::side_effects::wait_for_migratable(cluster, TASK, "no")?;
        let dry_run = cluster.ctl_output(&["migrate", TASK, "--dry-run"], b"")?;
        ensure!(
            !dry_run.status.success() && format!("{dry_run:?}").contains("/tmp/flock"),
            "{dry_run:?}"
        );
        let refused = cluster
            .wait_for_migration(&cluster.migrate(TASK, &cluster.source_and_target(TASK)?.1)?)?;
        ensure!(refused.failure.contains("--allow-file-renumbering"), "{refused:?}");

        for verify in ["state", "contents"] {
            let migrate =
                ["migrate", TASK, "--wait", "--allow-file-renumbering", "--verify", verify];
            let migrated = cluster.ctl_output(&migrate, b"")?;
            let warnings = String::from_utf8_lossy(&migrated.stderr);
            ensure!(
                migrated.status.success() && warnings.contains("new device or inode numbers"),
                "{migrated:?}"
            );

            let output = cluster.ctl(&["get", "migrations", "-o", "yaml"])?;
            ensure!(output.contains("filesRenumbered: true"), "{output}");
            let after = numbers(cluster, TASK)?;
            ensure!(
                after.inodes == before.inodes && after.devices != before.devices,
                "{before:?} {after:?}"
            );
        }
        Ok(())
    })
}

#[test]
fn target_takes_the_inodes_of_a_layer_that_it_built_differently() -> Result<()> {
    const RENUMBER: &str = include_str!("file_identity/renumber.sh");

    with_cluster("relayer", TWO_NODES, |cluster| {
        let before = start(cluster)?;
        let (home, _) = cluster.source_and_target(TASK)?;
        let migrate = ["migrate", TASK, "--wait", "--allow-file-renumbering"];
        cluster.ctl(&migrate)?;

        let mut renumber = Command::new("nsenter");
        renumber.args(["-m", "-t", &cluster.pid(&home)?.to_string(), "sh", "-ec", RENUMBER]);
        ensure!(
            renumber.arg(cluster.data_dir(&home)?).status()?.success(),
            "failed to change the layers"
        );

        for _ in 0..2 {
            cluster.ctl(&migrate)?;
            ensure!(
                numbers(cluster, TASK)?.inodes == before.inodes,
                "the task's files have other inodes"
            );
        }
        Ok(())
    })
}

#[test]
fn checkpoint_keeps_device_numbers_in_place_but_not_in_a_copy() -> Result<()> {
    with_cluster("devices", TWO_NODES, |cluster| {
        let before = start(cluster)?;
        cluster.ctl(&["checkpoint", "create", TASK, "--name", "saved", "--wait"])?;

        cluster.ctl(&["checkpoint", "restore", "saved", "--wait", "--timeout", "60s"])?;
        check_unchanged(cluster, &before)?;

        let copy = [
            "checkpoint",
            "restore",
            "saved",
            "--wait",
            "--timeout",
            "60s",
            "--allow-shared-random-state",
            "--as",
        ];
        let refused = format!("{:?}", cluster.ctl_output(&[&copy[..], &["copy"]].concat(), b"")?);
        ensure!(refused.contains("--allow-file-renumbering"), "{refused}");

        cluster.ctl(&[&copy[..], &["copy", "--allow-file-renumbering"]].concat())?;
        ensure!(numbers(cluster, "copy-0")?.inodes == before.inodes, "the copy has other inodes");
        Ok(())
    })
}

#[test]
fn handed_over_mounts_survive_commits_rollbacks_and_crashes() -> Result<()> {
    with_handover("handover", TWO_NODES, |cluster| {
        let before = start(cluster)?;

        for point in [FaultPoint::TargetReceived, FaultPoint::TargetRestored] {
            let (_, target) = cluster.source_and_target(TASK)?;
            let _failing = cluster.failpoint(&target, point, FaultAction::Fail)?;
            let ended = cluster.wait_for_migration(&cluster.migrate(TASK, &target)?)?;
            ensure!(ended.phase == "aborted" && ended.failure.contains(point.name()), "{ended:?}");
            check_unchanged(cluster, &before)
                .with_context(|| format!("after a failure at {point:?}"))?;
        }

        // The source's agent is killed before the commit, and then the target's after it.
        for (point, kills_source) in
            [(FaultPoint::TargetRestoring, true), (FaultPoint::TargetCommitted, false)]
        {
            let (source, target) = cluster.source_and_target(TASK)?;
            let paused = cluster.failpoint(&target, point, FaultAction::Pause)?;
            let migration = cluster.migrate(TASK, &target)?;
            paused.wait_reached()?;
            cluster.kill(if kills_source { &source } else { &target })?;
            drop(paused);
            cluster.up()?;
            cluster.wait_for_migration(&migration)?;
            check_unchanged(cluster, &before)
                .with_context(|| format!("after a crash at {point:?}"))?;
        }

        let (source, target) = cluster.source_and_target(TASK)?;
        let paused = cluster.failpoint(&target, FaultPoint::TargetRestored, FaultAction::Pause)?;
        cluster.migrate(TASK, &target)?;
        paused.wait_reached()?;
        cluster.kill(&source)?;
        drop(paused);
        check_unchanged(cluster, &before).context("without the source's agent")?;

        cluster.ctl(&["local", "reboot", &source])?;
        cluster.up()?;
        check_unchanged(cluster, &before)
    })
}

#[test]
fn replicated_volume_is_copied_instead_of_handed_over() -> Result<()> {
    with_handover("twofiles", TWO_NODES, |cluster| {
        let volume = "volumes: [{ name: data, mountPath: /data, size: 16Mi, replicas: 2 }]\n        resources:";
        cluster.import("busybox")?;
        cluster.apply(
            &dray_e2e::manifest::shell("files", 1, "exec sleep 9999").replace("resources:", volume),
        )?;
        cluster.wait_running(TASK)?;

        let plan = cluster.ctl(&["migrate", TASK, "--dry-run"])?;
        ensure!(plan.contains("copied"), "{plan}");
        Ok(())
    })
}

fn start(cluster: &Cluster) -> Result<Numbers> {
    let container = json!({
        "image": "python:3.11",
        "user": "0",
        "command": ["python3", "-B", "-c", include_str!("file_identity.py")],
        "volumes": [{ "name": "data", "mountPath": "/data", "size": "32Mi" }],
    });
    let spec = json!({
        "migration": { "downtimeBudget": "5s" },
        "template": { "terminationGracePeriod": "0s", "containers": [container] },
    });
    let manifest = json!({ "apiVersion": "dray/v1", "kind": "Workload", "metadata": { "name": "files" }, "spec": spec });

    cluster.import("python")?;
    cluster.apply(&manifest.to_string())?;
    numbers(cluster, TASK)
}

fn numbers(cluster: &Cluster, task: &str) -> Result<Numbers> {
    wait::until("the task's report", WAIT_TIMEOUT, || {
        let report = cluster.ctl(&["exec", task, "--", "python3", "-B", "-c", ASK])?;
        let (inodes, devices) =
            report.split_once(" on ").context("the task has failed its own checks")?;
        Ok(Some(Numbers { inodes: inodes.to_owned(), devices: devices.to_owned() }))
    })
}

fn check_unchanged(cluster: &Cluster, before: &Numbers) -> Result<()> {
    let now = numbers(cluster, TASK)?;
    ensure!(now == *before && cluster.task(TASK)?.restarts == 0, "{before:?} became {now:?}");
    Ok(())
}
