//! A task's volumes form one consistency group for replication, backups and drains. A volume
//! replica is either complete or reported as incomplete.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use dray_e2e::cluster::disks::FullDisk;
use dray_e2e::cluster::{Cluster, ClusterSize, with_cluster, with_disks};
use dray_e2e::manifest::shell;
use dray_e2e::view::VolumeReplica;
use dray_e2e::wait;

use crate::TWO_NODES;
use crate::backup_schedules::{schedule, secret, wait_for_condition};

const WAIT_TIMEOUT: Duration = Duration::from_secs(90);
/// Where ext4 keeps its magic number.
const MAGIC_OFFSET: u64 = 1080;

/// Script that prints the counters it finds at startup, then keeps incrementing them: first in
/// `/wal`, then in `/data`.
const COUNTER_SCRIPT: &str = "echo found $(cat /wal/n /data/n); n=$(cat /data/n); trap 'exit 0' \
                              TERM; while true; do n=$((n+1)); for v in wal data; do echo $n \
                              >/$v/new; mv /$v/new /$v/n; done; sleep 0.01; done";

fn counter(settings: &str) -> String {
    let volume = |name| format!("{{ name: {name}, mountPath: /{name}, size: 16Mi, {settings} }}");
    let volumes = format!("volumes: [{}, {}]\n        resources:", volume("data"), volume("wal"));
    shell("db", 1, COUNTER_SCRIPT).replace("resources:", &volumes)
}

/// Returns the counter that the task found at startup. Fails if the two volumes are from different
/// points in time.
fn count_at_startup(cluster: &Cluster) -> Result<u64> {
    let line = wait::until("the task to start", WAIT_TIMEOUT, || {
        Ok(cluster
            .ctl(&["logs", "db-0"])?
            .lines()
            .find(|line| line.starts_with("found"))
            .map(str::to_owned))
    })?;
    let counts: Vec<u64> = line.split(' ').filter_map(|word| word.parse().ok()).collect();
    ensure!(counts.len() == 2 && (counts[1]..=counts[1] + 1).contains(&counts[0]), "{line}");
    Ok(counts[1])
}

fn count(cluster: &Cluster) -> Result<u64> {
    wait::until("a count", WAIT_TIMEOUT, || {
        Ok(Some(cluster.ctl(&["exec", "db-0", "--", "cat", "/data/n"])?.trim().parse()?))
    })
}

fn wait_for_output(cluster: &Cluster, command: &str, text: &str) -> Result<()> {
    wait::until_ok(&format!("`{command}` to show {text:?}"), WAIT_TIMEOUT, || {
        let shown = cluster.ctl(&command.split(' ').collect::<Vec<_>>())?;
        ensure!(shown.contains(text), "{shown}");
        Ok(())
    })
}

fn scale(cluster: &Cluster, replicas: &str) -> Result<()> {
    cluster.ctl(&["scale", "--no-wait", "db", "--replicas", replicas])?;
    wait::until_ok("the workload to be scaled", WAIT_TIMEOUT, || {
        ensure!(
            cluster.tasks()?.len().to_string() == replicas,
            "the task count doesn't match the replica count"
        );
        Ok(())
    })
}

/// Waits until the first volume's replica has a snapshot.
fn wait_for_replica(cluster: &Cluster) -> Result<VolumeReplica> {
    wait::until("a replica", WAIT_TIMEOUT, || {
        Ok(cluster.volumes()?.remove(0).copy.filter(|copy| copy.at.is_some()))
    })
}

fn image_of(cluster: &Cluster, node: &str, directory: &str) -> Result<PathBuf> {
    Ok(cluster.data_dir(node)?.join("volumes").join(directory).join("image"))
}

#[test]
fn group_is_exported_drained_and_attached_atomically() -> Result<()> {
    with_cluster("volume-group", TWO_NODES, |cluster| {
        cluster.import("busybox")?;
        cluster.apply(&counter(""))?;
        let home = cluster.wait_running("db-0")?.node;
        let before = count(cluster)?;
        wait_for_output(cluster, "get volumes -o json", "usedInodes")?;
        let archive = cluster.ctl_output(&["volume", "export", "db-0", "-o", "-"], b"")?.stdout;
        let exported = count(cluster)?;
        let refused =
            cluster.ctl_refused(&["volume", "import", "db-0"], &archive[..archive.len() - 12])?;
        ensure!(cluster.volumes()?.len() == 2, "a truncated archive was imported: {refused}");
        cluster.ctl_with_stdin(&["volume", "import", "db-0", "-i", "-"], &archive)?;

        let last = count(cluster)?;
        scale(cluster, "0")?;
        cluster.ctl(&["drain", &home])?;
        let volumes = cluster.volumes()?;
        ensure!(
            volumes.len() == 4 && volumes.iter().all(|volume| volume.node != home),
            "{volumes:?}"
        );
        scale(cluster, "1")?;
        ensure!(count_at_startup(cluster)? >= last, "the drain lost writes");

        scale(cluster, "0")?;
        cluster.ctl(&["volume", "attach", "db-0/data.1", "db-0/data"])?;
        scale(cluster, "1")?;
        ensure!(
            (before..=exported).contains(&count_at_startup(cluster)?),
            "the attached volumes don't have the exported data"
        );
        cluster.audit()
    })
}

#[test]
fn volume_that_fails_to_mount_does_not_replace_its_replica() -> Result<()> {
    with_cluster("unmountable", TWO_NODES, |cluster| {
        cluster.import("busybox")?;
        cluster.apply(&counter("replicas: 2, replicationInterval: 5s, maxLag: 10s"))?;
        let home = cluster.wait_running("db-0")?.node;
        let replica = wait_for_replica(cluster)?;

        // Damage a copy of the first volume's image, which the mounted file system can't overwrite.
        let image = image_of(cluster, &home, &cluster.volumes()?[0].directory)?;
        let damaged = image.with_extension("damaged");
        cluster.kill(&home)?;
        fs::copy(&image, &damaged)?;
        File::options().write(true).open(&damaged)?.write_all_at(&[0, 0], MAGIC_OFFSET)?;
        fs::rename(&damaged, &image)?;
        cluster.ctl(&["local", "reboot", &home])?;

        wait_for_output(cluster, "describe task db-0", "failed to open volume db-0/data")?;
        wait_for_output(cluster, "get events", "ReplicaBehind")?;

        // A stopped task's volumes get a last snapshot.
        scale(cluster, "0")?;
        wait_for_output(cluster, "describe volume db-0/data", "failed to replicate")?;
        scale(cluster, "1")?;
        wait_for_output(cluster, "describe task db-0", "clusterctl volume failover")?;
        wait::until_ok("the failover", WAIT_TIMEOUT, || {
            cluster.ctl(&["volume", "failover", "db-0"]).map(drop)
        })?;
        wait::until("the task to run on its replica", WAIT_TIMEOUT, || {
            Ok(Some(cluster.wait_running("db-0")?).filter(|task| task.node == replica.node))
        })?;
        cluster.ctl(&["exec", "db-0", "--", "ls", "/data"]).map(drop)
    })
}

#[test]
fn volume_that_is_damaged_at_rest_is_not_copied() -> Result<()> {
    with_cluster("damaged", TWO_NODES, |cluster| {
        cluster.import("busybox")?;
        cluster.apply(&counter("replicas: 2"))?;
        let home = cluster.wait_running("db-0")?.node;
        let last = count(cluster)?;
        scale(cluster, "0")?;
        wait_for_output(cluster, "get volumes", "in sync")?;

        let image = image_of(cluster, &home, &cluster.volumes()?[0].directory)?;
        File::options().write(true).open(&image)?.write_all_at(&[0, 0], MAGIC_OFFSET)?;

        // A backup is an export, and old backups expire only after a new one.
        let refused = cluster.ctl_refused(&["volume", "export", "db-0", "-o", "-"], b"")?;
        ensure!(refused.contains("doesn't mount") && refused.contains("e2fsck"), "{refused}");

        // A drain updates the replica once more.
        cluster.ctl(&["drain", &home, "--no-wait"])?;
        wait_for_output(cluster, "describe volume db-0/data", "clusterctl volume failover")?;

        cluster.ctl(&["volume", "failover", "db-0"])?;
        scale(cluster, "1")?;
        ensure!(count_at_startup(cluster)? >= last, "the replica lacks the last writes");
        Ok(())
    })
}

#[test]
fn interrupted_resize_is_repaired_before_a_move() -> Result<()> {
    with_cluster("half-resized", TWO_NODES, |cluster| {
        cluster.import("busybox")?;
        cluster.apply(&counter(""))?;
        let home = cluster.wait_running("db-0")?.node;
        let away = cluster.other_node(&home)?;
        let is_sound = || {
            let volume = cluster.volumes()?.remove(0);
            let image = image_of(cluster, &volume.node, &volume.directory)?;
            anyhow::Ok(Command::new("e2fsck").arg("-fn").arg(image).output()?.status.success())
        };

        scale(cluster, "0")?;
        let image = image_of(cluster, &home, &cluster.volumes()?[0].directory)?;
        wait::until_ok("the volume to be unmounted", WAIT_TIMEOUT, || {
            let superblock = Command::new("dumpe2fs").arg("-h").arg(&image).output()?.stdout;
            ensure!(!String::from_utf8(superblock)?.contains("needs_recovery"));
            Ok(())
        })?;

        // A used block that is marked as free doesn't prevent a mount.
        Command::new("debugfs").args(["-w", "-R", "freeb 1"]).arg(&image).output()?;
        fs::write(image.with_extension("resizing"), "")?;
        ensure!(!is_sound()?, "debugfs did no damage");

        cluster.ctl(&["volume", "move", "db-0/data", "--to", &away])?;
        ensure!(is_sound()?, "the volume has moved without its repair");
        Ok(())
    })
}

#[test]
fn task_migrates_off_node_with_full_disk() -> Result<()> {
    with_disks("disk-pressure", TWO_NODES, 128, |cluster| {
        cluster.import("busybox")?;
        let volume = "volumes: [{ name: data, mountPath: /data, size: 32Mi }]\n        resources:";
        cluster.apply(
            &shell("db", 1, "echo kept >/data/file; sync -f /data; echo synced; exec sleep 9999")
                .replace("resources:", volume),
        )?;

        let home = cluster.wait_running("db-0")?.node;
        wait_for_output(cluster, "logs db-0", "synced")?;
        let full = FullDisk::of(&cluster.data_dir(&home)?)?;
        wait_for_output(cluster, "get nodes", "DiskPressure")?;
        cluster.apply(&shell("web", 2, "exec sleep 9999"))?;

        ensure!(
            cluster.wait_running("web-0")?.node != home
                && cluster.wait_running("web-1")?.node != home,
            "a task was placed on the node with disk pressure"
        );

        cluster.ctl(&["migrate", "db-0", "--wait"])?;
        wait_for_output(cluster, "exec db-0 -- cat /data/file", "kept")?;
        drop(full);

        wait_for_output(cluster, "get events", "NoDiskPressure")
    })
}

#[test]
fn compose_volume_follows_its_service() -> Result<()> {
    with_cluster("compose-volumes", TWO_NODES, |cluster| {
        cluster.import("busybox")?;
        let dir = tempfile::tempdir()?;
        let file = dir.path().join("compose.yaml");
        let apply = |services: &[(&str, &str)]| {
            let service = |(name, volumes): &(&str, &str)| {
                // The port goes along with the volume, from one workload to the next.
                let ports = if ["app", "web"].contains(name) { "'28130:80'" } else { "" };
                format!(
                    "  {name}: {{ image: 'busybox:1', command: [sleep, '9999'], \
                     stop_signal: SIGKILL, volumes: [{volumes}], ports: [{ports}] }}\n"
                )
            };
            let services: String = services.iter().map(service).collect();
            fs::write(
                &file,
                format!("name: shop\nservices:\n{services}volumes: {{ up: {{}}, rows: {{}} }}\n"),
            )?;

            let done =
                cluster.ctl_output(&["apply", "--no-wait", "-f", &file.to_string_lossy()], b"")?;
            let stderr = String::from_utf8_lossy(&done.stderr).into_owned();
            ensure!(done.status.success(), "{stderr}");
            // Each workload that leaves the file loses a volume, and is deleted for that.
            ensure!(!stderr.contains("orphaned"), "{stderr}");

            Ok(stderr)
        };

        let apart = [("db", "'rows:/rows'"), ("app", "'up:/up'")];
        ensure!(
            apply(&apart)?.contains("will be created empty") && !apply(&apart)?.contains("volume"),
            "only the first apply should report the new volumes"
        );
        ensure!(
            cluster.wait_running("db-0.shop")?.node != cluster.wait_running("app-0.shop")?.node,
            "both services run on the same node"
        );
        cluster.ctl(&["exec", "app-0.shop", "--", "sh", "-c", "echo photo >/up/file"])?;

        apply(&[apart[0], apart[1], ("backup", "'rows:/b/rows:ro', 'up:/b/up:ro'")])?;
        wait_for_output(cluster, "exec db-0.shop -c app -- cat /up/file", "photo")?;
        ensure!(cluster.tasks()?.len() == 1, "app runs twice");
        apply(&[apart[0], ("web", "'up:/up'")])?;
        wait_for_output(cluster, "exec web-0.shop -- cat /up/file", "photo")?;
        ensure!(cluster.volumes()?.len() == 2, "{:?}", cluster.volumes()?);

        // A detached copy stays under the service's former name, and is deleted with the project.
        let export = ["volume", "export", "web-0.shop/up", "-o", "-"];
        let archive = cluster.ctl_output(&export, b"")?.stdout;
        cluster.ctl_with_stdin(&["volume", "import", "web-0.shop/up", "-i", "-"], &archive)?;
        apply(&apart)?;
        wait_for_output(cluster, "exec app-0.shop -- cat /up/file", "photo")?;

        let printed = cluster.ctl(&["delete", "-f", &file.to_string_lossy(), "--volumes"])?;
        for name in ["app-0.shop/up", "db-0.shop/rows", "web-0.shop/up.1"] {
            ensure!(printed.contains(&format!("volume/{name} deleted")), "{printed}");
        }
        ensure!(cluster.volumes()?.is_empty(), "{:?}", cluster.volumes()?);

        Ok(())
    })
}

#[test]
#[ignore = "waits for maxLag and for a node to be lost"]
fn campaign_stale_replica_warns_and_needs_manual_failover() -> Result<()> {
    with_disks("stale-replica", ClusterSize { schedulers: 1, nodes: 3 }, 128, |cluster| {
        cluster.import("busybox")?;
        cluster.apply(
            &(counter("replicas: 2, replicationInterval: 5s, maxLag: 10s")
                + "  onNodeLoss: restart\n"),
        )?;

        let home = cluster.wait_running("db-0")?.node;
        let replica = || wait_for_replica(cluster);

        // When a task stops, its last write reaches the replica.
        replica()?;
        let last = count(cluster)?;
        scale(cluster, "0")?;
        wait_for_output(cluster, "get volumes", "in sync")?;
        scale(cluster, "1")?;
        cluster.wait_running("db-0")?;

        // After a migration to the replica's node, the source node holds the replica and receives
        // snapshots.
        let primary = replica()?.node;
        cluster.migrate_and_wait("db-0", &primary)?;
        let first = replica()?;
        ensure!(first.node == home, "{first:?}");
        wait::until("a newer snapshot", WAIT_TIMEOUT, || {
            Ok(Some(replica()?).filter(|now| now.at != first.at))
        })?;

        let third = cluster
            .node_names()
            .into_iter()
            .find(|node| *node != home && *node != primary)
            .context("nodes")?;
        cluster.ctl(&["cordon", &third])?;

        let full = FullDisk::of(&cluster.data_dir(&home)?)?;
        wait_for_output(cluster, "get events", "ReplicaBehind")?;
        wait_for_output(cluster, "describe volume db-0/wal", "less than the reserve of")?;
        cluster.ctl(&["local", "disconnect", &primary])?;
        wait_for_output(cluster, "describe task db-0", "exceeds maxLag (10s)")?;
        drop(full);
        cluster.ctl(&["volume", "failover", "db-0"])?;
        wait::until("the failover", WAIT_TIMEOUT, || {
            Ok(Some(cluster.wait_running("db-0")?).filter(|task| task.node == home))
        })?;
        ensure!(
            count_at_startup(cluster)? >= last,
            "the replica is older than the task's first run"
        );

        cluster.ctl(&["local", "reconnect", &primary]).map(drop)
    })
}

#[test]
#[ignore = "waits for an outage, and runs restic a few dozen times"]
fn campaign_backups_survive_outage_and_restore_needs_snapshot() -> Result<()> {
    with_cluster("backup-service", ClusterSize { schedulers: 1, nodes: 1 }, |cluster| {
        cluster.import("busybox")?;
        cluster.apply(&counter(""))?;
        let before = count(cluster)?;
        let repo = cluster.dir().join("backups/all");

        cluster.kill("node-1")?;
        cluster.apply(&secret("default", "secret"))?;
        cluster.apply(&schedule("default", &repo, "interval: 10s, keepWithin: 1h"))?;
        wait_for_condition(cluster, "default", "Failed", "failed to export")?;
        cluster.kill("scheduler-1")?;
        cluster.ctl(&["local", "start", "scheduler-1"])?;
        cluster.ctl(&["local", "start", "node-1"])?;
        wait_for_condition(cluster, "default", "BackedUp", "")?;
        cluster.ctl(&["delete", "backupschedule", "all"])?;

        // Replace the volumes with empty ones, and back those up too.
        cluster.ctl(&["delete", "db", "--volumes", "--wait"])?;
        cluster.apply(&counter(""))?;
        count(cluster)?;

        cluster.apply(&schedule("default", &repo, "interval: 1h, keepLast: 1, suspended: true"))?;
        for _ in 0..2 {
            cluster.ctl(&["volume", "backup", "all"])?;
        }

        let restore = ["volume", "restore", "db-0/data", "--schedule", "all"];
        let prompt = cluster.ctl_refused(&restore, b"")?;
        let ids: Vec<&str> =
            prompt.lines().filter_map(|line| line.strip_prefix("  ")?.split(' ').next()).collect();
        ensure!(ids.len() == 2 && cluster.volumes()?.len() == 2, "{prompt}");

        let restored = cluster.ctl_output(&[&restore[..], &["--backup", ids[0]]].concat(), b"")?;
        let output = String::from_utf8([restored.stdout, restored.stderr].concat())?;
        ensure!(
            output.contains(&format!("restoring backup {} of ", ids[0]))
                && output.contains("attach db-0/data.1"),
            "{output}"
        );

        scale(cluster, "0")?;
        cluster.ctl(&["volume", "attach", "db-0/data.1", "db-0/data"])?;
        scale(cluster, "1")?;
        ensure!(
            count_at_startup(cluster)? >= before,
            "the restored volumes don't have the backed-up data"
        );

        Ok(())
    })
}
