//! Migration preserves a container's memory, files, sockets and connections.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream, UdpSocket};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use dray_e2e::cluster::{Cluster, with_cluster, with_criu};
use dray_e2e::load::{BACKLOG_PORT, LoadClient, TCP_ECHO_PORT, UDP_ECHO_PORT};
use dray_e2e::manifest::{load, shell};
use dray_e2e::{short_or_full, wait};

use crate::THREE_NODES;

const WAIT_TIMEOUT: Duration = Duration::from_secs(30);
/// Migration policy that forces completion on timeout: a slow machine lengthens the freeze instead
/// of failing the test.
const MIGRATION_POLICY: &str = "{ timeout: 30s, onTimeout: force }";

/// Returns the task's current node, the migration target, and the node that its clients run on.
fn pick_nodes(cluster: &Cluster, task: &str) -> Result<[String; 3]> {
    let home = cluster.wait_running(task)?.node;
    let others: Vec<String> =
        cluster.node_names().into_iter().filter(|node| *node != home).collect();
    let [away, watcher] =
        others.try_into().map_err(|others| anyhow::anyhow!("nodes: {others:?}"))?;
    Ok([home, away, watcher])
}

/// Migrates the task, verifies all its state, and waits until it writes again.
fn migrate_and_verify(
    cluster: &Cluster,
    client: &mut LoadClient,
    task: &str,
    target: &str,
) -> Result<()> {
    let before = client.writes()?;
    cluster.migrate_and_wait(task, target)?;
    client.check().with_context(|| format!("state check failed after migrating to {target}"))?;
    wait::until_ok("the task to resume writing", WAIT_TIMEOUT, || {
        ensure!(client.writes()? > before, "no page written since the migration started");
        Ok(())
    })
}

#[test]
fn three_migrations_keep_memory_files_and_sockets() -> Result<()> {
    with_cluster("three-moves", THREE_NODES, |cluster| {
        cluster.import_load()?;
        let arguments = [
            short_or_full("--mib=24", "--mib=64"),
            "--hot-mib=16",
            "--rate=20",
            "--threads=3",
            "--processes=3",
            "--everything",
        ];
        let arguments = [&arguments[..], &["--files=/var/load"]].concat();
        cluster.apply(&load("load", 1, &arguments, 512, MIGRATION_POLICY))?;

        let [home, away, watcher] = pick_nodes(cluster, "load-0")?;
        let mut client = cluster.load_client("load-0", &watcher)?;
        let counting = cluster.start_counter("load-0", &watcher)?;
        for target in [&away, &home, &away] {
            migrate_and_verify(cluster, &mut client, "load-0", target)?;
            counting.wait_for_progress(WAIT_TIMEOUT)?;
            ensure!(cluster.task("load-0")?.restarts == 0, "the task was restarted");
            cluster.audit()?;
        }

        let tally = counting.stop();
        ensure!(
            tally.errors.is_empty() && tally.last == tally.requests,
            "client errors or wrong count: {tally:?}"
        );

        Ok(())
    })
}

/// TCP and UDP echo clients that run on another node than the task.
struct EchoClients {
    lines: TcpStream,
    datagrams: UdpSocket,
}

impl EchoClients {
    fn connect(cluster: &Cluster, task: &str, from: &str) -> Result<EchoClients> {
        let lines = cluster.connect_tcp(task, TCP_ECHO_PORT, from)?;
        let to = SocketAddr::new(cluster.task(task)?.ip.into(), UDP_ECHO_PORT);
        Ok(EchoClients { lines, datagrams: cluster.connect_udp(to, from)? })
    }

    /// Checks that the TCP stream is echoed completely and in order, and that a datagram is echoed,
    /// retrying if it is lost.
    fn check_echo(&mut self, text: &str) -> Result<()> {
        let bytes = text.repeat(50_000 / text.len()).into_bytes();
        self.lines.write_all(&bytes).context("failed to send")?;
        let mut back = vec![0; bytes.len()];
        self.lines.read_exact(&mut back).context("failed to receive the echo")?;
        ensure!(back == bytes, "the echo differs from the bytes sent");

        wait::until("a datagram to be echoed", WAIT_TIMEOUT, || {
            self.datagrams.send(text.as_bytes())?;
            let mut back = [0; 64];
            let length = self.datagrams.recv(&mut back)?;
            Ok((back[..length] == *text.as_bytes()).then_some(()))
        })
    }
}

#[test]
fn connections_with_queued_data_survive_migration() -> Result<()> {
    with_cluster("connections", THREE_NODES, |cluster| {
        cluster.import_load()?;
        cluster.apply(&load("load", 1, &["--mib=16", "--everything"], 128, MIGRATION_POLICY))?;
        let [home, away, watcher] = pick_nodes(cluster, "load-0")?;
        let mut client = cluster.load_client("load-0", &watcher)?;
        let mut echoes = EchoClients::connect(cluster, "load-0", &watcher)?;
        echoes.check_echo("before")?;

        // Leave unread data in the socket queues of both directions when the task is frozen.
        let mut unread = cluster.connect_tcp("load-0", TCP_ECHO_PORT, &watcher)?;
        let sent: Vec<u8> = (0..300_000_u32).map(|n| n.to_le_bytes()[0]).collect();
        unread.write_all(&sent).context("failed to fill the socket queues")?;
        cluster.migrate_and_wait("load-0", &away)?;
        client.check()?;
        echoes.check_echo("after one move")?;
        cluster.migrate_and_wait("load-0", &home)?;
        echoes.check_echo("after two moves")?;
        client.check()?;

        let mut back = vec![0; sent.len()];
        unread.read_exact(&mut back).context("failed to read the queued data")?;
        ensure!(back == sent, "the queued data differs from the bytes sent");

        Ok(())
    })
}

#[test]
fn short_lived_connections_see_no_reset() -> Result<()> {
    with_cluster("dialling", THREE_NODES, |cluster| {
        cluster.import_load()?;
        cluster.apply(&load("load", 1, &["--mib=16"], 128, MIGRATION_POLICY))?;
        let [home, away, watcher] = pick_nodes(cluster, "load-0")?;
        let dialling = cluster.start_churn("load-0", &watcher, 8)?;
        for target in [&away, &home].repeat(short_or_full(1, 2)) {
            let before = dialling.connections();
            cluster.migrate_and_wait("load-0", target)?;
            wait::until_ok("the clients to make progress", WAIT_TIMEOUT, || {
                ensure!(
                    dialling.connections() > before + 100,
                    "{} calls",
                    dialling.connections() - before
                );
                Ok(())
            })?;
        }

        let errors = dialling.stop();
        ensure!(errors.is_empty(), "{errors:?}");
        Ok(())
    })
}

#[test]
fn unaccepted_connections_abort_migration_and_survive() -> Result<()> {
    with_cluster("backlog", THREE_NODES, |cluster| {
        cluster.import_load()?;
        cluster.apply(&load("load", 1, &["--mib=16"], 128, MIGRATION_POLICY))?;
        let [_, away, watcher] = pick_nodes(cluster, "load-0")?;
        let mut client = cluster.load_client("load-0", &watcher)?;
        let waiting: Vec<TcpStream> = (0..3)
            .map(|_| cluster.connect_tcp("load-0", BACKLOG_PORT, &watcher))
            .collect::<Result<_>>()?;

        let migration = cluster.wait_for_migration(&cluster.migrate_with(
            "load-0",
            &away,
            &["--copy-timeout", "2s"],
        )?)?;
        ensure!(migration.phase == "aborted", "{}", migration.phase);

        let expected = "is not accepting 3 pending connections";
        ensure!(
            migration.failure.contains(expected),
            "{:?} doesn't contain {expected:?}",
            migration.failure
        );

        client.check()?;
        ensure!(client.request("accept")? == "3", "connections were lost from the accept queue");
        migrate_with_idle_connections(cluster, &mut client, &waiting, &away)
    })
}

/// Migrates the task and checks that its accepted but idle connections stay open.
fn migrate_with_idle_connections(
    cluster: &Cluster,
    client: &mut LoadClient,
    idle: &[TcpStream],
    target: &str,
) -> Result<()> {
    cluster.migrate_and_wait("load-0", target)?;
    client.check()?;
    for mut stream in idle {
        stream.write_all(b"still there").context("failed to write to an idle connection")?;
        stream.set_nonblocking(true)?;
        let read = stream.read(&mut [0]);
        let open = read.as_ref().is_err_and(|error| error.kind() == std::io::ErrorKind::WouldBlock);
        ensure!(open, "unexpected read on an idle connection: {read:?}");
    }
    Ok(())
}

#[test]
fn both_ends_of_a_connection_migrate() -> Result<()> {
    with_cluster("talking", THREE_NODES, |cluster| {
        cluster.import_load()?;
        cluster.apply(&load("load", 2, &["--mib=16"], 128, MIGRATION_POLICY))?;
        let one = cluster.wait_running("load-0")?;
        let other = cluster.wait_running("load-1")?;
        let watcher = cluster.node_names().pop().context("nodes")?;
        let mut clients =
            [cluster.load_client("load-0", &watcher)?, cluster.load_client("load-1", &watcher)?];
        for (client, peer) in clients.iter_mut().zip([&other, &one]) {
            let reply = client.request(&format!("talk {}:{TCP_ECHO_PORT}", peer.ip))?;
            ensure!(reply == "ok", "{reply}");
        }

        // Migrate the tasks one at a time, then both concurrently.
        for (task, avoid) in [(&one, &other), (&other, &one)] {
            let target = other_node(cluster, &task.name, &avoid.node)?;
            cluster.migrate_and_wait(&task.name, &target)?;
            clients
                .iter_mut()
                .try_for_each(LoadClient::check)
                .with_context(|| format!("state check failed after migrating {}", task.name))?;
        }

        let names: Vec<String> = ["load-0", "load-1"]
            .into_iter()
            .map(|task| cluster.migrate(task, &other_node(cluster, task, "")?))
            .collect::<Result<_>>()?;
        for name in names {
            let migration = cluster.wait_for_migration(&name)?;
            ensure!(migration.phase == "cleaned", "{name}: {}", migration.failure);
        }

        clients
            .iter_mut()
            .try_for_each(LoadClient::check)
            .context("state check failed after migrating both tasks")
    })
}

/// Returns a node other than the task's current one, and other than `avoid` if possible.
fn other_node(cluster: &Cluster, task: &str, avoid: &str) -> Result<String> {
    let home = cluster.task(task)?.node;
    let mut others: Vec<String> =
        cluster.node_names().into_iter().filter(|node| *node != home).collect();
    others.sort_by_key(|node| node == avoid);
    others.into_iter().next().context("no second node")
}

/// A container's init can chroot, and so control what `/dev/shm` resolves to. A migration must copy
/// the real one, and not the host's files. CRIU must not open the FIFO.
#[test]
fn chrooted_task_migrates_and_stays_chrooted() -> Result<()> {
    with_criu("changed-root", THREE_NODES, |cluster| {
        cluster.import("busybox")?;
        let script = include_str!("preserved_state/chroot.sh");
        cluster.apply(&shell("jailed", 1, script))?;

        let logs = || cluster.ctl(&["logs", "jailed-0"]);
        let wait_for_lines = |lines| {
            wait::until("the task to list its root", WAIT_TIMEOUT, || {
                Ok((logs()?.lines().count() > lines).then_some(()))
            })
        };

        for _there_and_back in 0..2 {
            let [_, away, _] = pick_nodes(cluster, "jailed-0")?;
            wait_for_lines(0)?;
            cluster.migrate_and_wait("jailed-0", &away)?;
            wait_for_lines(logs()?.lines().count())?;
        }

        ensure!(logs()?.lines().all(|line| line == "/busybox /dev /proc"), "{}", logs()?);
        ensure!(
            cluster.ctl(&["exec", "jailed-0", "--", "ls", "/dev/shm"])? == "own\n",
            "wrong files in /dev/shm"
        );

        cluster.audit()
    })
}
