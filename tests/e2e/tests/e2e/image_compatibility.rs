//! Behavior that is common in public images works, also after migrations and in a restored
//! checkpoint.

use std::collections::BTreeSet;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use dray_e2e::cluster::{Cluster, with_cluster};
use dray_e2e::wait;

use crate::TWO_NODES;

const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

/// Script that builds a root file system. busybox drops set-user-ID privileges for most applets,
/// but not for `ping`.
const ROOTFS_SCRIPT: &str = include_str!("image_compatibility/rootfs.sh");

/// A server that starts as root and switches user without an exec, as memcached does.
const SERVER_SCRIPT: &str = include_str!("image_compatibility/server.sh");

/// The fields of the server's container, except for its script.
const SERVER: &str = r#"
    workingDir: /srv/app, command: [sh, -c],
    ulimits: {nofile: 2000}, shmSize: 96Mi, securityContext: {capabilities: {add: [NET_RAW]}},
    tmpfs: [{mountPath: /var/run/app/data/cache}, {mountPath: /var/run/app, size: 1Mi}],
    volumes: [{name: data, mountPath: /var/run/app/data, size: 32Mi}]"#;

/// Script that prints which of the three copies of busybox may open a raw socket.
const PING_SCRIPT: &str = "for dir in bin suid caps; do /$dir/busybox ping -c 1 127.0.0.1 \
                           >/dev/null 2>&1 && echo $dir; done; true";

const LOCKED: &str = "command: [sleep, '9999'], user: '70000', workingDir: /work, tmpfs: [{mountPath: /tmp}],
    volumes: [{name: seed, mountPath: /seed, size: 16Mi, fromImage: true}],
    securityContext: {readOnlyRootFilesystem: true, noNewPrivileges: true, capabilities: {drop: [ALL], add: [NET_RAW]}}";

#[test]
fn common_image_behavior_survives_migration_and_restore() -> Result<()> {
    with_cluster("everyday", TWO_NODES, |cluster| {
        import(cluster)?;
        check_rejected_containers(cluster)?;
        check_zombies_migrate(cluster)?;

        let server = format!("args: [{}], {SERVER}", serde_json::Value::from(SERVER_SCRIPT));
        for (name, container, check) in [
            ("server", server.as_str(), check_server as TaskCheck),
            ("locked", LOCKED, check_locked),
        ] {
            let task = format!("{name}-0");
            cluster.apply(&manifest(name, container))?;
            let home = cluster.wait_running(&task)?.node;
            let away = cluster.other_node(&home)?;

            wait::until_ok("the application to start", WAIT_TIMEOUT, || check(cluster, &task))?;
            let generation = |task: &str| cluster.ctl(&["exec", task, "cat", "/.dray-generation"]);
            let first = generation(&task)?;

            for target in [&away, &home] {
                cluster.migrate_and_wait(&task, target)?;
                check(cluster, &task).with_context(|| format!("after migrating to {target}"))?;
            }

            ensure!(cluster.task(&task)?.restarts == 0, "{task} was restarted");
            cluster.ctl(&["checkpoint", "create", &task, "--name", name, "--leave-running"])?;
            cluster.ctl(&[
                "checkpoint",
                "restore",
                name,
                "--as",
                &format!("{name}-copy"),
                "--allow-shared-random-state",
                "--wait",
            ])?;

            check(cluster, &format!("{name}-copy-0")).context("in the restored checkpoint")?;
            ensure!(
                generation(&task)? == first,
                "migrating or checkpointing changed the generation"
            );
            cluster.ctl(&["checkpoint", "restore", name, "--wait"])?;

            let all =
                BTreeSet::from([first, generation(&task)?, generation(&format!("{name}-copy-0"))?]);
            ensure!(all.len() == 3, "each restore must create a new generation, got {all:?}");
        }

        Ok(())
    })
}

#[test]
fn interrupted_copy_from_the_image_is_completed_on_another_node() -> Result<()> {
    with_cluster("half-filled", TWO_NODES, |cluster| {
        let task = "locked-0";
        import(cluster)?;
        cluster.apply(&manifest("locked", LOCKED))?;
        cluster.wait_running(task)?;
        let pid =
            cluster.processes_of(task)?.into_values().flatten().next().context("no process")?;

        // What a crash in the middle of the copy leaves.
        let seed = format!("/proc/{pid}/root/seed");
        cluster.ctl(&["exec", task, "--", "sh", "-c", "rm -r /seed/* && touch /seed/.part"])?;
        rustix::fs::setxattr(
            &seed,
            "trusted.dray.filling.main",
            &[],
            rustix::fs::XattrFlags::empty(),
        )?;

        cluster.ctl(&["migrate", task, "--wait"])?;
        cluster.ctl(&["restart", "locked"])?;
        wait::until_ok("the files to be back", WAIT_TIMEOUT, || check_locked(cluster, task))
    })
}

type TaskCheck = fn(&Cluster, &str) -> Result<()>;

fn check_server(cluster: &Cluster, task: &str) -> Result<()> {
    let pings = format!("su app -c '{PING_SCRIPT}'");
    check_outputs(
        cluster,
        task,
        &[
            ("wget -qO- 127.0.0.1", "/srv/app"),
            ("grep Uid /proc/1/status | cut -f2", "1000680000"),
            ("su app -c 'cat /proc/1/environ' >/dev/null 2>&1 || echo protected", "protected"),
            ("grep 'open files' /proc/1/limits", "Max open files 2000 2000 files"),
            ("ls /opt; cat /new/inner/file", "kept"),
            ("stat -c %s /dev/shm/file; stat -fc %b /dev/shm /run/app", "1048576 24576 256"),
            (
                "stat -c %g /home/app; stat -c %U /home/app/file /run/app/file \
                 /run/app/data/cache/file",
                "197121 app app app",
            ),
            ("grep -c nameserver /etc/resolv.conf", "1"),
            (&pings, "suid caps"),
        ],
    )
}

fn check_locked(cluster: &Cluster, task: &str) -> Result<()> {
    check_outputs(
        cluster,
        task,
        &[
            ("id -u; pwd", "70000 /work"),
            (
                "cd /seed; touch own; stat -c %u:%a .; cat below/file; readlink link",
                "70000:750 sown /nowhere",
            ),
            ("touch /file /tmp/file", "touch: /file: Read-only file system"),
            (
                "grep -E 'CapBnd|NoNewPrivs' /proc/1/status",
                "CapBnd: 0000000000002000 NoNewPrivs: 1",
            ),
            (PING_SCRIPT, ""),
            ("cat /proc/sys/net/ipv4/ping_group_range", "0 65535"),
        ],
    )
}

/// Runs each command in the task and compares its output, with whitespace collapsed, to the
/// expected text.
fn check_outputs(cluster: &Cluster, task: &str, table: &[(&str, &str)]) -> Result<()> {
    let script: Vec<_> =
        table.iter().map(|(command, _)| format!("echo $(exec 2>&1; {command})")).collect();
    let printed = cluster.ctl(&["exec", task, "--", "sh", "-c", &script.join("\n")])?;
    let mut lines = printed.lines();
    for (command, expected) in table {
        let line = lines.next().unwrap_or_default();
        ensure!(line == *expected, "`{command}` in {task} printed {line:?}, not {expected:?}");
    }
    Ok(())
}

/// Checks that a daemon's zombies migrate, although their session leader is a zombie too.
fn check_zombies_migrate(cluster: &Cluster) -> Result<()> {
    cluster.apply(&manifest(
        "dead",
        r#"command: [sh, -c, "setsid sh -c 'sleep 1 & exec sleep 0.5' & exec sleep 999"]"#,
    ))?;

    let check = || check_outputs(cluster, "dead-0", &[("ps -o stat | grep -c Z", "2")]);
    wait::until_ok("two zombies", WAIT_TIMEOUT, check)?;
    cluster.ctl(&["migrate", "dead-0", "--wait"])?;

    check()
}

fn check_rejected_containers(cluster: &Cluster) -> Result<()> {
    for (container, reason) in [
        ("user: app", "no command"),
        ("command: [sh], user: web", "user not found in image: web"),
        ("command: [/caps/busybox]", "add NET_RAW"),
        (
            "command: [sh], securityContext: {capabilities: {add: [NET_ADMIN]}}",
            "capability NET_ADMIN is not allowed",
        ),
    ] {
        let stderr = cluster.ctl_refused(
            &["apply", "--no-wait", "-f", "-"],
            manifest("never", container).as_bytes(),
        )?;
        ensure!(stderr.contains(reason), "{container}: {stderr}");
    }

    ensure!(cluster.tasks()?.is_empty(), "a rejected workload has tasks");
    Ok(())
}

fn manifest(name: &str, container: &str) -> String {
    format!(
        "{{apiVersion: dray/v1, kind: Workload, metadata: {{name: {name}}}, spec: {{type: service,
          migration: {{timeout: 30s, onTimeout: force}},
          template: {{terminationGracePeriod: 0s, containers: [{{name: main, image: 'habits:1', {container}}}]}}}}}}"
    )
}

fn import(cluster: &Cluster) -> Result<()> {
    let root = tempfile::tempdir()?;
    let archive = tempfile::NamedTempFile::new()?;
    let archive = archive.path().to_string_lossy();
    let run = |script: &str| {
        let status = Command::new("sh").args(["-ec", script]).current_dir(&root).status()?;
        ensure!(status.success(), "{script}: {status}");
        Ok(())
    };
    run(ROOTFS_SCRIPT)?;

    // The extended attribute that `setcap cap_net_raw=ep` writes.
    let net_raw = [0x0200_0001_u32, 1 << 13, 0, 0, 0].map(u32::to_le_bytes).concat();
    let flags = rustix::fs::XattrFlags::empty();
    rustix::fs::setxattr(root.path().join("caps/busybox"), "security.capability", &net_raw, flags)?;
    run(&format!("tar --xattrs -cf {archive} ."))?;

    cluster.ctl(&["image", "import", &archive, "--name", "habits:1"]).map(drop)
}
