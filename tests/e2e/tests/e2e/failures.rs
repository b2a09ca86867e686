//! Failures of agents, links, disks and the host's configuration, with the default timing.

use std::process::Stdio;
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use dray_e2e::cluster::disks::FullDisk;
use dray_e2e::cluster::faults::Partition;
use dray_e2e::cluster::{Cluster, ClusterSize, with_cluster, with_disks, with_machines};
use dray_e2e::manifest::shell;
use dray_e2e::unattended::{ACCEPT_PACKETS, drop_packets};
use dray_e2e::{process, shop, wait};

use crate::{QUORUM, THREE_NODES, TWO_NODES};

const TASK: &str = "app-0";
const SHORT_LEASE: &str = "  lease: 0s\n";
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

#[test]
fn tasks_outlast_an_agent_restart_without_a_leader() -> Result<()> {
    with_cluster("no-leader", TWO_NODES, |cluster| {
        let node = start(cluster, &(app(1) + SHORT_LEASE))?;
        let first = pid(cluster)?;
        cluster.kill("scheduler-1")?;
        cluster.restart(&node)?;

        sleep(Duration::from_secs(12));
        wait_until_thawed(first)?;
        process::kill_and_wait(first)?;
        wait::until("the container to restart", WAIT_TIMEOUT, || {
            Ok(Some(pid(cluster)?).filter(|pid| *pid != first))
        })?;

        cluster.up()
    })
}

#[test]
fn silent_nodes_are_not_ready_and_can_be_declared_off() -> Result<()> {
    with_cluster("declared-off", THREE_NODES, |cluster| {
        let node = start(cluster, &app(1))?;
        let other = cluster.other_node(&node)?;
        cluster.ctl_refused(&["node", "off", &node], b"")?;
        cluster.power_off(&node)?;
        cluster.power_off(&other)?;

        cluster.wait_for_output(&["get", "workloads"], "0/1")?;
        let advice = named_command(&cluster.task(TASK)?.message)?;
        cluster.ctl(&advice.split(' ').skip(1).collect::<Vec<_>>())?;
        wait_until_gone_from(cluster, &node)?;

        cluster.ctl(&["local", "reboot", &node])?;
        cluster.ctl(&["local", "reboot", &other])?;
        cluster.wait_for_output(&["get", "events"], "Rebooted")?;
        cluster.up()
    })
}

#[test]
fn broken_overlay_is_named_and_left() -> Result<()> {
    with_cluster("overlay", THREE_NODES, |cluster| {
        let node = start(cluster, &app(1))?;
        cluster.sh(&node, &drop_packets("input", "udp dport 4789 meta length > 1400"))?;
        cluster.sh(&node, &drop_packets("input", "udp dport 53"))?;
        cluster.sh(&node, &drop_packets("forward", ""))?;

        cluster.wait_for_output(
            &["get", "nodes"],
            "NotReady,OverlayFailed,DNSFailed,ForwardingFailed",
        )?;
        for command in [&["describe", "node", &node][..], &["why", &node], &["get", "events"]] {
            cluster.wait_for_output(command, "allow UDP port 4789")?;
        }
        cluster.ctl_refused(&["cluster", "status"], b"")?;

        wait_until_gone_from(cluster, &node)?;
        ensure!(cluster.task(TASK)?.restarts == 0, "the task wasn't migrated");
        cluster.wait_for_output(&["migrate", TASK, "--to", &node], "`Overlay` fails")?;

        cluster.sh(&node, ACCEPT_PACKETS)?;
        wait_until_healthy(cluster)
    })
}

#[test]
fn cloned_disk_is_refused_and_deleted_replica_is_replaced() -> Result<()> {
    with_cluster("other-disk", TWO_NODES, |cluster| {
        let other = cluster.other_node(&start(cluster, &with_replica(&app(1)))?)?;
        let disk = cluster.data_dir(&other)?;
        cluster.wait_for_output(&["get", "events"], "is complete")?;

        cluster.kill(&other)?;
        std::fs::write(disk.join("hardware-ids"), r#"["original"]"#)?;
        let refusal = cluster.ctl_refused(&["local", "start", &other], b"")?;
        cluster.sh(&other, &named_command(&refusal)?)?;
        wait::until_ok("the agent to start", WAIT_TIMEOUT, || cluster.up())?;

        // The replica of an unused volume gets no further snapshot.
        cluster.ctl(&["scale", "app", "--replicas", "0", "--wait"])?;
        cluster.wait_for_output(&["get", "volumes"], "in sync")?;
        let image = format!("{}/volumes/*/image", disk.display());
        cluster.sh(&other, &format!("rm {image}"))?;
        cluster.wait_for_output(&["get", "events"], "ReplicaMissing")?;
        cluster.wait_for_output(&["get", "volumes"], "in sync")?;
        cluster.sh(&other, &format!("test -e {image}")).map(drop)
    })
}

#[test]
fn volume_of_a_task_that_never_started_leaves_with_a_drain() -> Result<()> {
    with_cluster("unused", TWO_NODES, |cluster| {
        cluster.import("busybox")?;
        cluster.ctl(&["cordon", "node-2"])?;
        let manifest = with_replica(&app(1)).replace(", replicas: 2", "");
        let volumes_dir = cluster.data_dir("node-1")?.join("volumes");
        std::fs::remove_dir(&volumes_dir)?;
        std::fs::write(&volumes_dir, "")?;
        cluster.apply(&manifest)?;
        cluster.wait_for_output(&["get", "events"], "failed to open volume")?;
        cluster.ctl(&["scale", "app", "--replicas", "0", "--no-wait"])?;
        cluster.wait_for_output(&["get", "tasks"], "failed to delete the container")?;
        std::fs::remove_file(volumes_dir)?;

        cluster.ctl(&["uncordon", "node-2"])?;
        cluster.ctl(&["drain", "node-1", "--timeout", "60s"])?;
        cluster.wait_for_output(&["get", "volumes"], "node-2")?;
        cluster.apply(&manifest)?;
        cluster.wait_running(TASK).map(drop)
    })
}

#[test]
fn lost_writes_to_a_volume_restart_its_task() -> Result<()> {
    with_disks("remount", ClusterSize { schedulers: 1, nodes: 1 }, 128, |cluster| {
        let manifest = with_replica(&app(1)).replace("replicas: 2", "reserve: 12Mi");
        let node = start(cluster, &manifest)?;
        let write =
            "head -c 2000000 /dev/urandom >/data/file && mkdir /data/$$ && sync /data/file /data";
        let write = || cluster.ctl(&["exec", TASK, "--", "sh", "-c", write]).map(drop);

        let full = FullDisk::of(&cluster.data_dir(&node)?)?;
        wait::until_ok("an event that reports the loss", WAIT_TIMEOUT, || {
            let written = write();
            let events = cluster.ctl(&["get", "events"])?;
            ensure!(events.contains("writes to volume data were lost"), "{written:?}\n{events}");
            Ok(())
        })?;
        drop(full);

        wait::until_ok("the volume to be writable", WAIT_TIMEOUT, write)
    })
}

#[test]
#[ignore = "waits for a minute of failing probes"]
fn campaign_task_that_cannot_migrate_leaves_with_its_volume() -> Result<()> {
    with_cluster("evicted", THREE_NODES, |cluster| {
        let manifest = with_replica(&app(1)).replace("timeout: 20s", "mode: never");
        let node = start(cluster, &(manifest + SHORT_LEASE))?;

        cluster.sh(&node, &drop_packets("forward", ""))?;
        sleep(Duration::from_secs(50));
        cluster.ctl(&["exec", TASK, "--", "touch", "/data/last"])?;
        wait_until_gone_from(cluster, &node)?;

        cluster.ctl(&["exec", TASK, "--", "test", "-e", "/data/last"])?;
        cluster.sh(&node, ACCEPT_PACKETS).map(drop)
    })
}

#[test]
#[ignore = "waits for a node to be lost"]
fn campaign_only_task_outlasts_two_minutes_without_its_agent() -> Result<()> {
    with_cluster("long-lease", THREE_NODES, |cluster| {
        let node = start(cluster, &app(1))?;
        let before = pid(cluster)?;
        cluster.kill(&node)?;
        sleep(Duration::from_secs(120));
        ensure!(
            cluster.task(TASK)?.message.contains("its lease of 2m"),
            "{:?}",
            cluster.task(TASK)?
        );

        cluster.up()?;
        cluster.wait_running(TASK)?;
        ensure!(pid(cluster)? == before, "the task has restarted");
        wait_until_thawed(before)
    })
}

#[test]
#[ignore = "waits for longer than a node may be silent"]
fn campaign_node_that_reaches_only_followers_is_not_lost() -> Result<()> {
    with_cluster("follower", QUORUM, |cluster| {
        let _cut = Partition::between(cluster, &cluster.leader()?, "node-1")?;
        sleep(Duration::from_secs(30));

        ensure!(!cluster.ctl(&["get", "events"])?.contains("Lost"), "the node was lost");
        wait_until_healthy(cluster)
    })
}

/// Such a scheduler would keep the nodes that it serves on the tasks' old locations.
#[test]
#[ignore = "waits for streams to go stale"]
fn campaign_scheduler_that_only_hears_the_leader_ends_its_streams() -> Result<()> {
    with_machines("one-way", |cluster| {
        let node = cluster.other_node(&cluster.leader()?.replace("scheduler", "node"))?;
        let socket = cluster.layout().socket(cluster.member(&node.replace("node", "scheduler"))?);
        let get = |path| {
            cluster.sh(
                &node,
                &format!(
                    "curl -sS --max-time 40 --unix-socket {} http://x/{path}",
                    socket.display()
                ),
            )
        };

        let watched = std::thread::scope(|scope| {
            let watch = scope.spawn(|| get("v1/nodes:watch"));
            sleep(Duration::from_secs(3));
            cluster.set_partitioned(&node, true)?;
            watch.join().ok().context("the watch has panicked")?
        })?;
        ensure!(watched.contains("node-1") && watched.contains("NO_LEADER"), "{watched}");
        ensure!(get("readyz")?.contains("no leader"), "the scheduler is ready");

        cluster.set_partitioned(&node, false)?;
        wait_until_healthy(cluster)
    })
}

#[test]
#[ignore = "waits for longer than a lease"]
fn campaign_drained_one_of_two_machines_may_go_down() -> Result<()> {
    with_cluster("two-machines", TWO_NODES, |cluster| {
        let node = start(cluster, &(app(1) + SHORT_LEASE))?;
        cluster.ctl(&["drain", &node])?;
        cluster.kill("scheduler-1")?;
        cluster.kill(&node)?;

        sleep(Duration::from_secs(15));
        wait_until_thawed(pid(cluster)?)?;
        cluster.up()
    })
}

#[test]
#[ignore = "waits for a node to be lost"]
fn campaign_failed_disk_causes_a_failover() -> Result<()> {
    with_machines("failed-disk", |cluster| {
        let node = start(cluster, &(with_replica(&app(1)) + SHORT_LEASE))?;
        cluster.wait_for_output(&["get", "events"], "is complete")?;
        cluster.fail_disk(&node)?;

        // By default, only a user may give up the last writes.
        cluster.wait_for_output(&["get", "nodes"], "Lost,DiskFailed")?;
        let advice = named_command(&cluster.task(TASK)?.message)?;
        cluster.ctl(&advice.split(' ').skip(1).collect::<Vec<_>>())?;
        wait_until_gone_from(cluster, &node)?;

        cluster.cut_power(&node)?;
        cluster.restore_power(&node)?;
        wait_until_healthy(cluster)
    })
}

#[test]
#[ignore = "reboots three machines"]
fn campaign_reboot_stops_tasks_that_cannot_leave() -> Result<()> {
    with_machines("one-per-node", |cluster| {
        let apart =
            app(3).replace("  template:\n", "  template:\n    affinity: { awayFrom: [app] }\n");
        start(
            cluster,
            &(apart + "  disruptionBudget: { maxUnavailable: 1 }\n  update: { minReady: 1s }\n"),
        )?;
        cluster.apply(
            &with_replica(&shell("fixed", 1, "exec sleep 9999"))
                .replace("timeout: 20s", "mode: never"),
        )?;
        let home = cluster.wait_running("fixed-0")?.node;

        cluster.wait_for_output(&["cluster", "reboot"], "--allow-stop")?;
        cluster
            .wait_for_output(&["cluster", "reboot", "--allow-stop", "--dry-run"], ", fixed-0")?;
        cluster.ctl(&["cluster", "reboot", "--allow-stop", "--timeout", "4m"])?;
        ensure!(cluster.tasks()?.iter().all(|task| task.ready), "{:?}", cluster.tasks()?);
        ensure!(cluster.task("fixed-0")?.node == home, "the volume has moved");

        cluster.ctl(&["local", "reboot", &home])?;
        wait::until("the restart to count", WAIT_TIMEOUT, || {
            Ok((cluster.wait_running("fixed-0")?.restarts == 1).then_some(()))
        })
    })
}

#[test]
#[ignore = "waits for several rounds of repairs and probes"]
fn campaign_host_changes_are_repaired_or_left() -> Result<()> {
    const ADD_LINK: &str = "ip link add lan link eth0 type macvlan && ip link set lan up && ip \
                            address add dev lan 10.78.0.";

    with_cluster("host", TWO_NODES, |cluster| {
        let add_link =
            |node: &str| cluster.sh(node, &format!("{ADD_LINK}{}/24", &node["node-".len()..]));
        for node in cluster.node_names() {
            add_link(&node)?;
            cluster.restart(&node)?;
        }
        wait::until_ok("the pool", WAIT_TIMEOUT, || cluster.apply(&shop::pool("10.78.0.150")))?;
        let node = start(cluster, &(app(1) + "  floatingIP: auto\n"))?;
        let wait_for =
            |script| wait::until_ok(script, WAIT_TIMEOUT, || cluster.sh(&node, script).map(drop));

        cluster.sh(
            &node,
            "ip link delete lan && ip link set dray-vx down && ip route flush proto 215",
        )?;
        add_link(&node)?;
        wait_for("grep 1 /proc/sys/net/ipv4/conf/lan/forwarding")?;
        wait_for("ip link show dray-vx up | grep . && ip route show proto 215 | grep .")?;

        cluster.sh(&node, "echo 1 >/proc/sys/net/ipv4/ip_forward")?;
        wait_for("nft list chain ip dray forwarded | grep 'oifname != .dray0. accept'")?;

        cluster.sh(&node, "ip link set lan down")?;
        cluster.wait_for_output(&["get", "nodes"], "LinkFailed")?;
        wait_until_gone_from(cluster, &node)?;

        cluster
            .node_names()
            .iter()
            .try_for_each(|node| cluster.sh(node, "ip link delete lan").map(drop))
    })
}

#[test]
#[ignore = "waits for a probe to fail"]
fn campaign_tasks_leave_a_deleted_bridge() -> Result<()> {
    with_cluster("no-bridge", THREE_NODES, |cluster| {
        let node = start(cluster, &app(1))?;
        cluster.sh(&node, "ip link delete dray-vx && ip link delete dray0")?;
        wait::until("the agent to exit", WAIT_TIMEOUT, || {
            Ok(cluster.pid(&node).is_err().then_some(()))
        })?;

        cluster.ctl(&["local", "start", &node])?;
        wait_until_gone_from(cluster, &node)?;
        wait_until_healthy(cluster)
    })
}

#[test]
#[ignore = "disturbs other users of loop devices"]
fn campaign_foreign_loop_device_on_dead_storage_blocks_no_volume() -> Result<()> {
    const ATTACH: &str = "truncate -s 300M dead.img && mkfs.xfs -q dead.img && mkdir dead && \
                          mount -o loop dead.img dead && truncate -s 1M dead/file && losetup \
                          --find --show dead/file && xfs_io -x -c shutdown dead && umount --lazy \
                          dead";

    with_cluster("dead-loop", TWO_NODES, |cluster| {
        let device =
            cluster.sh("client", &format!("cd {} && {ATTACH}", cluster.dir().display()))?;
        let started = start(cluster, &with_replica(&app(1)));

        let detach = "import fcntl; fcntl.ioctl(0, 0x4C01)";
        cluster.sh("client", &format!("python3 -c '{detach}' <{device}"))?;
        cluster.sh("client", &format!("rm -r {}/dead*", cluster.dir().display()))?;
        started.map(drop)
    })
}

#[test]
fn interrupted_upload_is_not_repeated_without_its_data() -> Result<()> {
    with_cluster("upload-cut", ClusterSize { schedulers: 1, nodes: 1 }, |cluster| {
        let mut import = cluster.command(&["volume", "import", "db-0/data"])?;
        let mut import = import.stdin(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
        cluster.wait_for_output(&["audit"], "ImportVolume")?;

        cluster.kill("scheduler-1")?;
        drop(import.stdin.take());
        let error = String::from_utf8(import.wait_with_output()?.stderr)?;
        ensure!(error.contains("run the command again"), "{error}");
        cluster.up()
    })
}

/// Has the default lease.
fn app(replicas: u32) -> String {
    shell("app", replicas, "exec sleep 9999").replace(SHORT_LEASE, "")
}

fn with_replica(manifest: &str) -> String {
    let volume = "volumes: [{ name: data, mountPath: /data, size: 16Mi, replicas: 2 }]";
    manifest.replace("resources:", &format!("{volume}\n        resources:"))
}

/// Returns the node of the first task.
fn start(cluster: &Cluster, manifest: &str) -> Result<String> {
    cluster.import("busybox")?;
    cluster.apply(manifest)?;
    Ok(cluster.wait_running(TASK)?.node)
}

fn pid(cluster: &Cluster) -> Result<i32> {
    cluster.processes_of(TASK)?.into_values().flatten().next().context("the task has no process")
}

fn named_command(message: &str) -> Result<String> {
    let command = message.split_once("run `").and_then(|(_, rest)| rest.split_once('`'));
    Ok(command.with_context(|| format!("no way out in {message:?}"))?.0.into())
}

fn wait_until_thawed(pid: i32) -> Result<()> {
    wait::until("the task to run", WAIT_TIMEOUT, || {
        Ok((!process::is_set_to_freeze(pid)).then_some(()))
    })
}

fn wait_until_gone_from(cluster: &Cluster, node: &str) -> Result<()> {
    wait::until_ok("the task to be ready elsewhere", WAIT_TIMEOUT, || {
        let task = cluster.task(TASK)?;
        ensure!(task.ready && task.node != node, "{task:?}");
        Ok(())
    })
}

fn wait_until_healthy(cluster: &Cluster) -> Result<()> {
    wait::until_ok("the cluster to be healthy", WAIT_TIMEOUT, || {
        cluster.ctl(&["cluster", "status"]).map(drop)
    })
}
