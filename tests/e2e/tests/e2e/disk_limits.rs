//! Disk limits: tasks can't exhaust a node's disk, and full or frozen volumes are handled.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use dray_e2e::cluster::disks::FullDisk;
use dray_e2e::cluster::{Cluster, ClusterSize, with_cluster, with_disks};
use dray_e2e::manifest::shell;
use dray_e2e::{process, wait};
use rustix::fs::{FallocateFlags, fallocate};

use crate::TWO_NODES;

const WAIT_TIMEOUT: Duration = Duration::from_secs(90);

#[test]
fn node_enforces_disk_limits_and_reserve() -> Result<()> {
    with_disks("bounds", TWO_NODES, 128, |cluster| {
        cluster.import("busybox")?;
        cluster.apply(&shell("calm", 1, "exec sleep 9999"))?;
        let home = cluster.wait_running("calm-0")?.node;
        check_layer_is_limited(cluster)?;
        check_writer_is_killed(cluster)?;
        ensure!(cluster.wait_running("calm-0")?.restarts == 0, "an unrelated task was killed");

        let away = cluster.other_node(&home)?;
        cluster.migrate_and_wait("calm-0", &away)?;

        cluster.ctl(&[
            "exec",
            "calm-0",
            "--",
            "sh",
            "-c",
            "dd if=/dev/urandom of=/file bs=1024 count=2048",
        ])?;

        // Leave too little space above the reserve for the file. With no space at all, the
        // scheduler would reject the node for disk pressure.
        let disk = rustix::fs::statvfs(cluster.data_dir(&home)?)?;
        let reserve_kib = disk.f_bavail * disk.f_frsize / 1024 - 1024;
        let limits =
            format!("[limits]\ndisk_reserve = \"{reserve_kib}Ki\"\ncontainer_files = \"1Mi\"\n");
        cluster.configure(&home, &limits)?;

        wait::until_ok("the migration to be rejected", WAIT_TIMEOUT, || {
            let outcome = format!("{:?}", cluster.migrate_and_wait("calm-0", &home));
            ensure!(outcome.contains("of disk") && outcome.contains("disk_reserve"), "{outcome}");
            ensure!(outcome.contains("the target allows 1 MiB"), "{outcome}");
            Ok(())
        })
    })
}

#[test]
fn thick_volume_accepts_writes_on_full_disk() -> Result<()> {
    with_disks("thick", TWO_NODES, 128, |cluster| {
        cluster.import("busybox")?;
        cluster.apply(&with_volume())?;
        check_writes_on_full_disk(cluster, 20)?;
        cluster.ctl(&["migrate", "db-0", "--wait"])?;
        check_writes_on_full_disk(cluster, 20)?;

        let volume = cluster.volumes()?.remove(0);
        let dir = cluster.data_dir(&volume.node)?.join("volumes").join(&volume.directory);
        cluster.sh(&volume.node, &format!("fstrim {}/files", dir.display()))?;
        wait::until("the trimmed space to be allocated again", WAIT_TIMEOUT, || {
            Ok((dir.join("image").metadata()?.blocks() * 512 >= 32 << 20).then_some(()))
        })?;

        // Where a mounted volume can't grow, the restart does it.
        cluster.apply(&with_volume().replace("32Mi", "64Mi"))?;
        cluster.ctl(&["restart", "db", "--wait"])?;
        check_writes_on_full_disk(cluster, 45)
    })
}

#[test]
fn neighbors_leave_a_thin_volume_its_reservation() -> Result<()> {
    with_disks("promised", ClusterSize { schedulers: 1, nodes: 1 }, 128, |cluster| {
        cluster.import("busybox")?;
        // The test disks are memory-backed, so raise the memory limit.
        let thin = |name: &str, reserve: &str| {
            let volume = format!(
                "volumes: [{{ name: data, mountPath: /data, size: 256Mi, reserve: {reserve} }}]"
            );
            let manifest = shell(name, 1, "exec sleep 9999").replace("64Mi", "256Mi");
            manifest.replace("resources:", &format!("{volume}\n        resources:"))
        };
        cluster.apply(&thin("db", "64Mi"))?;
        cluster.apply(&thin("greedy", "1Mi"))?;
        cluster.wait_running("db-0")?;
        cluster.wait_running("greedy-0")?;
        let run = |task, script| cluster.ctl(&["exec", task, "--", "sh", "-c", script]);

        wait::until_ok("the neighbor's space to be limited", WAIT_TIMEOUT, || {
            for line in run("greedy-0", "df -Pm / /data")?.lines().skip(1) {
                let available: u64 = line.split_whitespace().nth(3).context("df")?.parse()?;
                ensure!(available < 52, "{line}");
            }
            Ok(())
        })?;
        let refused = run("greedy-0", "yes | cat 2>&1 >/data/file; sync -f /data")?;
        ensure!(refused.contains("No space left"), "{refused}");
        wait::until_ok("the disk pressure", WAIT_TIMEOUT, || {
            let nodes = cluster.ctl(&["get", "nodes"])?;
            ensure!(nodes.contains("DiskPressure"), "{nodes}");
            Ok(())
        })?;

        let checkpoint = ["checkpoint", "create", "db-0", "--leave-running"];
        let refused = cluster.ctl_refused(&checkpoint, b"")?;
        ensure!(refused.contains("disk_reserve"), "{refused}");

        run("db-0", "dd if=/dev/zero of=/data/file bs=1M count=52 conv=fsync").map(drop)
    })
}

fn check_writes_on_full_disk(cluster: &Cluster, mib: u32) -> Result<()> {
    let write = format!(
        "dd if=/dev/zero of=/data/file bs=1M count={mib} conv=fsync && rm /data/file && sync -f /data"
    );
    let disk = cluster.data_dir(&cluster.wait_running("db-0")?.node)?;
    // The second write shows that the deleted file's blocks stayed allocated to the volume.
    for _time in 0..2 {
        let _full = FullDisk::of(&disk)?;
        cluster.ctl(&["exec", "db-0", "--", "sh", "-c", &write])?;
    }
    Ok(())
}

/// If teardown left the frozen volume's loop device behind, the leak check after the test would
/// fail.
#[test]
fn teardown_removes_frozen_volume() -> Result<()> {
    with_cluster("icy", ClusterSize { schedulers: 1, nodes: 1 }, |cluster| {
        cluster.import("busybox")?;
        cluster.apply(&with_volume())?;
        let node = cluster.wait_running("db-0")?.node;
        let freeze =
            format!("fsfreeze --freeze {}/volumes/*/files", cluster.data_dir(&node)?.display());
        cluster.ctl(&["local", "exec", &node, "--", "sh", "-c", &freeze]).map(drop)
    })
}

/// An eviction that fails after it has shut the shim down leaves the same state for its retry.
#[test]
fn failed_layer_is_removed_without_its_shim() -> Result<()> {
    with_cluster("no-shim", ClusterSize { schedulers: 1, nodes: 1 }, |cluster| {
        cluster.import("busybox")?;
        let manifest = shell("once", 1, "exec sleep 9999");
        cluster.apply(&manifest.replace("restart: {", "restart: { mode: never,"))?;
        let node = cluster.wait_running("once-0")?.node;
        let (image, ext4_settings) = find_writable_layer(&cluster.data_dir(&node)?)?;

        let shim = cluster.shims_of(&node, "once-0")?.pop().context("the task has no shim")?;
        process::kill_and_wait(shim)?;
        fs::write(ext4_settings.join("trigger_fs_error"), "test")?;

        wait::until("the failed layer to be removed", WAIT_TIMEOUT, || {
            Ok((!image.exists()).then_some(()))
        })?;
        cluster.ctl(&["delete", "workload", "once", "--wait"]).map(drop)
    })
}

/// Returns the disk image of a node's only writable layer, and the directory of its ext4 in sysfs.
fn find_writable_layer(data_dir: &Path) -> Result<(PathBuf, PathBuf)> {
    for device in fs::read_dir("/sys/block")? {
        let device = device?;
        let Ok(image) = fs::read_to_string(device.path().join("loop/backing_file")) else {
            continue;
        };

        let image = PathBuf::from(image.trim_end());
        if image.starts_with(data_dir) && image.ends_with("writable/image") {
            ensure!(image.exists(), "{} is not visible to the test", image.display());
            return Ok((image, Path::new("/sys/fs/ext4").join(device.file_name())));
        }
    }
    bail!("no writable layer in {} is mounted", data_dir.display())
}

fn with_volume() -> String {
    let volume = "volumes: [{ name: data, mountPath: /data, size: 32Mi }]\n        resources:";
    // The test disks are memory-backed, so raise the memory limit.
    shell("db", 1, "exec sleep 9999").replace("64Mi", "256Mi").replace("resources:", volume)
}

/// Starts a task that may fill its writable layer, and migrates it: the limits must hold on a
/// target too.
fn start_greedy(cluster: &Cluster) -> Result<()> {
    let manifest = shell("greedy", 1, "exec sleep 9999");
    // The test disks are memory-backed, so raise the memory limit.
    cluster.apply(
        &manifest.replace("restart: {", "restart: { mode: never,").replace("64Mi", "256Mi"),
    )?;
    cluster.wait_running("greedy-0")?;
    cluster.ctl(&["migrate", "greedy-0", "--wait"]).map(drop)
}

/// Checks that a task can't write more than half of the disk, and still migrates when it has.
fn check_layer_is_limited(cluster: &Cluster) -> Result<()> {
    start_greedy(cluster)?;
    for script in [
        "fallocate -l 70M /file",
        "exec 3>/file; rm /file; fallocate -l 70M /dev/fd/3",
        "sync -f /; yes | cat >/file",
    ] {
        let output = cluster.ctl_output(&["exec", "greedy-0", "--", "sh", "-c", script], b"")?;
        ensure!(
            String::from_utf8_lossy(&output.stderr).contains("No space left"),
            "{script}: {output:?}"
        );
    }

    let describe =
        || cluster.ctl(&["exec", "greedy-0", "--", "sh", "-c", "du -m /file; md5sum /file"]);
    let before = describe()?;
    ensure!(before.starts_with("64"), "{before}");
    cluster.ctl(&["migrate", "greedy-0", "--wait"])?;
    ensure!(describe()? == before, "the full layer has changed");

    let disk = cluster.data_dir(&cluster.task("greedy-0")?.node)?;
    let free_bytes = || rustix::fs::statvfs(&disk).map(|disk| disk.f_bavail * disk.f_frsize);
    cluster.ctl(&["exec", "greedy-0", "--", "sh", "-c", "sync -f /; rm /file; sync -f /"])?;
    wait::until("the deleted file's space", WAIT_TIMEOUT, || {
        Ok((free_bytes()? > 64 << 20).then_some(()))
    })?;
    cluster.ctl(&["delete", "workload", "greedy", "--wait"]).map(drop)
}

/// Checks that a task which fills the rest of the disk is killed, and that its space is freed.
fn check_writer_is_killed(cluster: &Cluster) -> Result<()> {
    start_greedy(cluster)?;
    let disk = cluster.data_dir(&cluster.task("greedy-0")?.node)?;
    let free_bytes = || rustix::fs::statvfs(&disk).map(|disk| disk.f_bavail * disk.f_frsize);
    let other_data = tempfile::tempfile_in(&disk)?;
    fallocate(&other_data, FallocateFlags::empty(), 0, free_bytes()? - (40 << 20))?;

    let _ended =
        cluster.ctl(&["exec", "greedy-0", "--", "sh", "-c", "yes | cat >/file; sync -f /"]);
    wait::until_ok("the task to be killed and its disk space to be freed", WAIT_TIMEOUT, || {
        let task = cluster.task("greedy-0")?;
        ensure!(
            task.message.contains("outside its volumes") && task.message.contains("full"),
            "{task:?}"
        );
        ensure!(free_bytes()? > 30 << 20, "{} bytes are free", free_bytes()?);
        Ok(())
    })?;
    cluster.ctl(&["delete", "workload", "greedy", "--wait"]).map(drop)
}
