//! A task's volumes form one consistency group for replication, backups and drains. A volume replica is
//! either complete or reported as incomplete.

use anyhow::{Context, Result, ensure};
use dray_e2e::cluster::disks::Full;
use dray_e2e::cluster::{Cluster, Size, with, with_disks};
use dray_e2e::manifest::shell;
use dray_e2e::wait;
use std::process::{Command, Stdio};
use std::time::Duration;

const TWO: Size = Size { schedulers: 1, nodes: 2 };
const TIMEOUT: Duration = Duration::from_secs(90);

/// Script that prints the counters it finds at startup, then keeps incrementing them: first in `/wal`, then
/// in `/data`.
const COUNT: &str = "echo found $(cat /wal/n /data/n); n=$(cat /data/n); trap 'exit 0' TERM; \
    while true; do n=$((n+1)); for v in wal data; do echo $n >/$v/new; mv /$v/new /$v/n; done; sleep 0.01; done";

fn counter(settings: &str) -> String {
    let volume = |name| format!("{{ name: {name}, mountPath: /{name}, size: 16Mi, {settings} }}");
    let volumes = format!("volumes: [{}, {}]\n        resources:", volume("data"), volume("wal"));
    shell("db", 1, COUNT).replace("resources:", &volumes)
}

/// Returns the counter that the task found at startup. Fails if the two volumes are from different points in
/// time.
fn found(cluster: &Cluster) -> Result<u64> {
    let line = wait::until("the task to start", TIMEOUT, || {
        Ok(cluster.ctl(&["logs", "db-0"])?.lines().find(|line| line.starts_with("found")).map(str::to_owned))
    })?;
    let counts: Vec<u64> = line.split(' ').filter_map(|word| word.parse().ok()).collect();
    ensure!(counts.len() == 2 && (counts[1]..=counts[1] + 1).contains(&counts[0]), "{line}");
    Ok(counts[1])
}

fn count(cluster: &Cluster) -> Result<u64> {
    wait::until("a count", TIMEOUT, || {
        Ok(Some(cluster.ctl(&["exec", "db-0", "--", "cat", "/data/n"])?.trim().parse()?))
    })
}

fn shows(cluster: &Cluster, command: &str, text: &str) -> Result<()> {
    wait::settled(&format!("`{command}` to show {text:?}"), TIMEOUT, || {
        let shown = cluster.ctl(&command.split(' ').collect::<Vec<_>>())?;
        ensure!(shown.contains(text), "{shown}");
        Ok(())
    })
}

fn scale(cluster: &Cluster, replicas: &str) -> Result<()> {
    cluster.ctl(&["scale", "--no-wait", "db", "--replicas", replicas])?;
    wait::settled("the workload to be scaled", TIMEOUT, || {
        ensure!(cluster.tasks()?.len().to_string() == replicas, "the task count doesn't match the replica count");
        Ok(())
    })
}

#[test]
fn a_group_is_exported_drained_and_attached_as_a_whole() -> Result<()> {
    with("volume-group", TWO, |cluster| {
        cluster.import("busybox")?;
        cluster.apply(&counter(""))?;
        let home = cluster.running("db-0")?.node;
        let before = count(cluster)?;
        shows(cluster, "get volumes -o json", "usedInodes")?;
        let archive = cluster.ctl_output(&["volume", "export", "db-0", "-o", "-"], b"")?.stdout;
        let exported = count(cluster)?;
        let refused = cluster.ctl_refused(&["volume", "import", "db-0"], &archive[..archive.len() - 12])?;
        ensure!(cluster.volumes()?.len() == 2, "a truncated archive was imported: {refused}");
        cluster.ctl_with(&["volume", "import", "db-0", "-i", "-"], &archive)?;

        let last = count(cluster)?;
        scale(cluster, "0")?;
        cluster.ctl(&["drain", &home])?;
        let volumes = cluster.volumes()?;
        ensure!(volumes.len() == 4 && volumes.iter().all(|volume| volume.node != home), "{volumes:?}");
        scale(cluster, "1")?;
        ensure!(found(cluster)? >= last, "the drain lost writes");

        scale(cluster, "0")?;
        cluster.ctl(&["volume", "attach", "db-0/data.1", "db-0/data"])?;
        scale(cluster, "1")?;
        ensure!((before..=exported).contains(&found(cluster)?), "the attached volumes don't have the exported data");
        cluster.audit()
    })
}

#[test]
fn a_task_leaves_a_node_whose_disk_is_full() -> Result<()> {
    with_disks("disk-pressure", TWO, 128, |cluster| {
        cluster.import("busybox")?;
        let volume = "volumes: [{ name: data, mountPath: /data, size: 32Mi }]\n        resources:";
        cluster.apply(
            &shell("db", 1, "echo kept >/data/file; sync -f /data; echo synced; exec sleep 9999")
                .replace("resources:", volume),
        )?;
        let home = cluster.running("db-0")?.node;
        shows(cluster, "logs db-0", "synced")?;
        let full = Full::of(&cluster.data_dir(&home)?)?;
        shows(cluster, "get nodes", "DiskPressure")?;
        cluster.apply(&shell("web", 2, "exec sleep 9999"))?;
        ensure!(
            cluster.running("web-0")?.node != home && cluster.running("web-1")?.node != home,
            "a task was placed on the node with disk pressure"
        );
        cluster.ctl(&["migrate", "db-0", "--wait"])?;
        shows(cluster, "exec db-0 -- cat /data/file", "kept")?;
        drop(full);
        shows(cluster, "get events", "NoDiskPressure")
    })
}

#[test]
fn a_compose_volume_follows_its_project() -> Result<()> {
    with("compose-volumes", TWO, |cluster| {
        cluster.import("busybox")?;
        let dir = tempfile::tempdir()?;
        let file = dir.path().join("compose.yaml");
        let apply = |services: &[(&str, &str)]| {
            let service = |(name, volumes): &(&str, &str)| {
                format!(
                    "  {name}: {{ image: 'busybox:1', command: [sleep, '9999'], stop_signal: SIGKILL, volumes: [{volumes}] }}\n"
                )
            };
            let services: String = services.iter().map(service).collect();
            std::fs::write(
                &file,
                format!("name: shop\nservices:\n{services}volumes: {{ up: {{}}, rows: {{}} }}\n"),
            )?;
            let done = cluster.ctl_output(&["apply", "--no-wait", "-f", &file.to_string_lossy()], b"")?;
            let said = String::from_utf8_lossy(&done.stderr).into_owned();
            ensure!(done.status.success(), "{said}");
            Ok(said)
        };
        let apart = [("db", "'rows:/rows'"), ("app", "'up:/up'")];
        ensure!(
            apply(&apart)?.contains("is new") && !apply(&apart)?.contains("volume"),
            "only the first apply should report the new volumes"
        );
        ensure!(
            cluster.running("shop-db-0")?.node != cluster.running("shop-app-0")?.node,
            "both services run on the same node"
        );
        cluster.ctl(&["exec", "shop-app-0", "--", "sh", "-c", "echo photo >/up/file"])?;

        apply(&[apart[0], apart[1], ("backup", "'rows:/b/rows:ro', 'up:/b/up:ro'")])?;
        shows(cluster, "exec shop-db-0 -c app -- cat /up/file", "photo")?;
        ensure!(cluster.tasks()?.len() == 1, "app runs twice");
        apply(&[apart[0], ("web", "'up:/up'")])?;
        shows(cluster, "exec shop-web-0 -- cat /up/file", "photo")?;
        ensure!(cluster.volumes()?.len() == 2, "{:?}", cluster.volumes()?);
        Ok(())
    })
}

#[test]
#[ignore = "waits for maxLag and for a node to be lost"]
fn campaign_a_stale_replica_warns_and_its_failover_waits_for_the_user() -> Result<()> {
    with_disks("stale-replica", Size { schedulers: 1, nodes: 3 }, 128, |cluster| {
        cluster.import("busybox")?;
        cluster.apply(
            &(counter("replicas: 2, replicationInterval: 5s, maxLag: 10s") + "  onNodeLoss: restart\n"),
        )?;
        let home = cluster.running("db-0")?.node;
        let replica = || {
            wait::until("a replica", TIMEOUT, || {
                Ok(cluster.volumes()?.remove(0).copy.filter(|copy| copy.at.is_some()))
            })
        };
        // When a task stops, its last write reaches the replica.
        replica()?;
        let last = count(cluster)?;
        scale(cluster, "0")?;
        shows(cluster, "get volumes", "in sync")?;
        scale(cluster, "1")?;
        cluster.running("db-0")?;

        // After a migration to the replica's node, the source node holds the replica and receives snapshots.
        let primary = replica()?.node;
        cluster.moved("db-0", &primary)?;
        let first = replica()?;
        ensure!(first.node == home, "{first:?}");
        wait::until("a newer snapshot", TIMEOUT, || Ok(Some(replica()?).filter(|now| now.at != first.at)))?;

        let third = cluster
            .node_names()
            .into_iter()
            .find(|node| *node != home && *node != primary)
            .context("nodes")?;
        cluster.ctl(&["cordon", &third])?;
        let full = Full::of(&cluster.data_dir(&home)?)?;
        shows(cluster, "get events", "ReplicaBehind")?;
        shows(cluster, "describe volume db-0/wal", "no room beyond its reserve")?;
        cluster.ctl(&["local", "cut", &primary])?;
        shows(cluster, "describe task db-0", "more than maxLag (10s)")?;
        drop(full);
        cluster.ctl(&["volume", "failover", "db-0"])?;
        wait::until("the failover", TIMEOUT, || {
            Ok(Some(cluster.running("db-0")?).filter(|task| task.node == home))
        })?;
        ensure!(found(cluster)? >= last, "the replica is older than the task's first run");
        cluster.ctl(&["local", "join", &primary]).map(drop)
    })
}

#[test]
#[ignore = "waits for an outage, and runs restic a few dozen times"]
fn campaign_scheduled_backups_outlast_outages_and_a_restore_asks() -> Result<()> {
    with("backup-service", Size { schedulers: 1, nodes: 1 }, |cluster| {
        cluster.import("busybox")?;
        cluster.apply(&counter(""))?;
        let before = count(cluster)?;
        let (repo, log) = (cluster.dir().join("backups"), cluster.dir().join("backup.log"));
        let volume = |arguments: &str| -> Result<Command> {
            let mut command =
                cluster.command(&format!("volume {arguments}").split(' ').collect::<Vec<_>>())?;
            command.env("RESTIC_REPOSITORY", &repo).env("RESTIC_PASSWORD", "secret");
            command.env("XDG_CACHE_HOME", cluster.dir().join("cache"));
            Ok(command)
        };
        let logged = |text: &str| {
            wait::until(text, TIMEOUT, || Ok(std::fs::read_to_string(&log)?.contains(text).then_some(())))
        };

        cluster.kill("scheduler-1")?;
        let file = std::fs::File::create(&log)?;
        let mut service = volume("backup --all --init --every 10s --keep-within 1h")?;
        let mut service = service.stdin(Stdio::null()).stdout(file.try_clone()?).stderr(file).spawn()?;
        let saved = logged("trying again")
            .and_then(|()| cluster.ctl(&["local", "start", "scheduler-1"]))
            .and_then(|_| logged("volume/db-0/wal saved"));
        service.kill()?;
        service.wait()?;
        saved?;

        // Replace the volumes with empty ones, and back those up too.
        cluster.ctl(&["delete", "db", "--volumes", "--wait"])?;
        cluster.apply(&counter(""))?;
        count(cluster)?;
        for _ in 0..2 {
            ensure!(volume("backup db-0/wal --keep 1")?.output()?.status.success(), "the backup failed");
        }
        let asked = String::from_utf8(volume("restore db-0/data")?.output()?.stderr)?;
        let ids: Vec<&str> =
            asked.lines().filter_map(|line| line.strip_prefix("  ")?.split(' ').next()).collect();
        ensure!(ids.len() == 2 && cluster.volumes()?.len() == 2, "{asked}");
        let restored = volume(&format!("restore db-0/data --snapshot {}", ids[0]))?.output()?;
        let said = String::from_utf8([restored.stdout, restored.stderr].concat())?;
        ensure!(
            said.contains(&format!("restoring backup {} of ", ids[0])) && said.contains("attach db-0/data.1"),
            "{said}"
        );
        scale(cluster, "0")?;
        cluster.ctl(&["volume", "attach", "db-0/data.1", "db-0/data"])?;
        scale(cluster, "1")?;
        ensure!(found(cluster)? >= before, "the restored volumes don't have the backed-up data");
        Ok(())
    })
}
