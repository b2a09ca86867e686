//! Migration preserves a container's memory, files, sockets and connections.

use crate::THREE;
use crate::migration::expect;
use anyhow::{Context, Result, ensure};
use dray_e2e::cluster::{Cluster, with};
use dray_e2e::load::{ECHO_DATAGRAMS, ECHO_LINES, Load, UNSERVED};
use dray_e2e::manifest::{load, shell};
use dray_e2e::wait;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream, UdpSocket};
use std::time::Duration;

const PATIENT: Duration = Duration::from_secs(30);
/// Migration policy that forces completion on timeout: a slow machine lengthens the freeze instead of failing
/// the test.
const POLICY: &str = "{ timeout: 30s, onTimeout: force }";

/// Returns the task's current node, the migration target, and the node that its clients run on.
fn route(cluster: &Cluster, task: &str) -> Result<[String; 3]> {
    let home = cluster.running(task)?.node;
    let others: Vec<String> = cluster.node_names().into_iter().filter(|node| *node != home).collect();
    let [away, watcher] = others.try_into().map_err(|others| anyhow::anyhow!("nodes: {others:?}"))?;
    Ok([home, away, watcher])
}

/// Migrates the task, verifies all its state, and waits until it writes again.
fn moved(cluster: &Cluster, client: &mut Load, task: &str, target: &str) -> Result<()> {
    let before = client.writes()?;
    cluster.moved(task, target)?;
    client.check().with_context(|| format!("state check failed after migrating to {target}"))?;
    wait::settled("the task to resume writing", PATIENT, || {
        ensure!(client.writes()? > before, "no page written since the migration started");
        Ok(())
    })
}

#[test]
fn memory_files_and_sockets_are_right_after_three_moves() -> Result<()> {
    with("three-moves", THREE, |cluster| {
        cluster.import_load()?;
        let arguments =
            ["--mib=64", "--hot-mib=16", "--rate=20", "--threads=3", "--processes=3", "--everything"];
        let arguments = [&arguments[..], &["--files=/var/load"]].concat();
        cluster.apply(&load("load", 1, &arguments, 512, POLICY))?;
        let [home, away, watcher] = route(cluster, "load-0")?;
        let mut client = cluster.load("load-0", &watcher)?;
        let counting = cluster.count("load-0", &watcher)?;
        for target in [&away, &home, &away] {
            moved(cluster, &mut client, "load-0", target)?;
            counting.goes_on(PATIENT)?;
            ensure!(cluster.task("load-0")?.restarts == 0, "the task was restarted");
            cluster.audit()?;
        }
        let tally = counting.stop();
        ensure!(tally.errors.is_empty() && tally.last == tally.requests, "client errors or wrong count: {tally:?}");
        Ok(())
    })
}

/// TCP and UDP echo clients that run on another node than the task.
struct Echoes {
    lines: TcpStream,
    datagrams: UdpSocket,
}

impl Echoes {
    fn begin(cluster: &Cluster, task: &str, from: &str) -> Result<Echoes> {
        let lines = cluster.connected(task, ECHO_LINES, from)?;
        let to = SocketAddr::new(cluster.task(task)?.ip.into(), ECHO_DATAGRAMS);
        Ok(Echoes { lines, datagrams: cluster.datagrams(to, from)? })
    }

    /// Checks that the TCP stream is echoed completely and in order, and that a datagram is echoed, retrying
    /// if it is lost.
    fn come_back(&mut self, text: &str) -> Result<()> {
        let bytes = text.repeat(50_000 / text.len()).into_bytes();
        self.lines.write_all(&bytes).context("failed to send")?;
        let mut back = vec![0; bytes.len()];
        self.lines.read_exact(&mut back).context("failed to receive the echo")?;
        ensure!(back == bytes, "the echo differs from the bytes sent");
        wait::until("a datagram to be echoed", PATIENT, || {
            self.datagrams.send(text.as_bytes())?;
            let mut back = [0; 64];
            let length = self.datagrams.recv(&mut back)?;
            Ok((back[..length] == *text.as_bytes()).then_some(()))
        })
    }
}

#[test]
fn connections_survive_under_way() -> Result<()> {
    with("connections", THREE, |cluster| {
        cluster.import_load()?;
        cluster.apply(&load("load", 1, &["--mib=16", "--everything"], 128, POLICY))?;
        let [home, away, watcher] = route(cluster, "load-0")?;
        let mut client = cluster.load("load-0", &watcher)?;
        let mut echoes = Echoes::begin(cluster, "load-0", &watcher)?;
        echoes.come_back("before")?;
        // Leave unread data in the socket queues of both directions when the task is frozen.
        let mut unread = cluster.connected("load-0", ECHO_LINES, &watcher)?;
        let sent: Vec<u8> = (0..300_000_u32).map(|n| n.to_le_bytes()[0]).collect();
        unread.write_all(&sent).context("failed to fill the socket queues")?;
        cluster.moved("load-0", &away)?;
        client.check()?;
        echoes.come_back("after one move")?;
        cluster.moved("load-0", &home)?;
        echoes.come_back("after two moves")?;
        client.check()?;
        let mut back = vec![0; sent.len()];
        unread.read_exact(&mut back).context("failed to read the queued data")?;
        ensure!(back == sent, "the queued data differs from the bytes sent");
        Ok(())
    })
}

#[test]
fn clients_that_come_and_go_see_no_reset() -> Result<()> {
    with("dialling", THREE, |cluster| {
        cluster.import_load()?;
        cluster.apply(&load("load", 1, &["--mib=16"], 128, POLICY))?;
        let [home, away, watcher] = route(cluster, "load-0")?;
        let dialling = cluster.dialling("load-0", &watcher, 8)?;
        for target in [&away, &home, &away, &home] {
            let before = dialling.calls();
            cluster.moved("load-0", target)?;
            wait::settled("the clients to make progress", PATIENT, || {
                ensure!(dialling.calls() > before + 100, "{} calls", dialling.calls() - before);
                Ok(())
            })?;
        }
        let errors = dialling.stop();
        ensure!(errors.is_empty(), "{errors:?}");
        Ok(())
    })
}

#[test]
fn connections_that_nobody_accepts_are_named_and_kept() -> Result<()> {
    with("backlog", THREE, |cluster| {
        cluster.import_load()?;
        cluster.apply(&load("load", 1, &["--mib=16"], 128, POLICY))?;
        let [_, away, watcher] = route(cluster, "load-0")?;
        let mut client = cluster.load("load-0", &watcher)?;
        let waiting: Vec<TcpStream> =
            (0..3).map(|_| cluster.connected("load-0", UNSERVED, &watcher)).collect::<Result<_>>()?;
        let migration = cluster.migration_over(&cluster.migrate("load-0", &away)?)?;
        ensure!(migration.phase == "aborted", "{}", migration.phase);
        let says = "doesn't accept the 3 connections";
        ensure!(migration.failure.contains(says), "{:?} doesn't contain {says:?}", migration.failure);
        client.check()?;
        ensure!(client.ask("accept")? == "3", "connections were lost from the accept queue");
        moved_with(cluster, &mut client, &waiting, &away)
    })
}

/// Migrates the task and checks that its accepted but idle connections stay open.
fn moved_with(cluster: &Cluster, client: &mut Load, silent: &[TcpStream], target: &str) -> Result<()> {
    cluster.moved("load-0", target)?;
    client.check()?;
    for mut stream in silent {
        stream.write_all(b"still there").context("failed to write to an idle connection")?;
        stream.set_nonblocking(true)?;
        let read = stream.read(&mut [0]);
        let open = read.as_ref().is_err_and(|error| error.kind() == std::io::ErrorKind::WouldBlock);
        ensure!(open, "unexpected read on an idle connection: {read:?}");
    }
    Ok(())
}

#[test]
fn two_tasks_that_talk_to_each_other_both_move() -> Result<()> {
    with("talking", THREE, |cluster| {
        cluster.import_load()?;
        cluster.apply(&load("load", 2, &["--mib=16"], 128, POLICY))?;
        let (one, other) = (cluster.running("load-0")?, cluster.running("load-1")?);
        let watcher = cluster.node_names().pop().context("nodes")?;
        let mut clients = [cluster.load("load-0", &watcher)?, cluster.load("load-1", &watcher)?];
        for (client, peer) in clients.iter_mut().zip([&other, &one]) {
            let said = client.ask(&format!("talk {}:{ECHO_LINES}", peer.ip))?;
            ensure!(said == "ok", "{said}");
        }
        // Migrate the tasks one at a time, then both concurrently.
        for (task, avoid) in [(&one, &other), (&other, &one)] {
            let target = elsewhere(cluster, &task.name, &avoid.node)?;
            cluster.moved(&task.name, &target)?;
            clients.iter_mut().try_for_each(Load::check).with_context(|| format!("state check failed after migrating {}", task.name))?;
        }
        let names: Vec<String> = ["load-0", "load-1"]
            .into_iter()
            .map(|task| cluster.migrate(task, &elsewhere(cluster, task, "")?))
            .collect::<Result<_>>()?;
        for name in names {
            let migration = cluster.migration_over(&name)?;
            ensure!(migration.phase == "cleaned", "{name}: {}", migration.failure);
        }
        clients.iter_mut().try_for_each(Load::check).context("state check failed after migrating both tasks")
    })
}

/// Returns a node other than the task's current one, and other than `avoid` if possible.
fn elsewhere(cluster: &Cluster, task: &str, avoid: &str) -> Result<String> {
    let home = cluster.task(task)?.node;
    let mut others: Vec<String> = cluster.node_names().into_iter().filter(|node| *node != home).collect();
    others.sort_by_key(|node| node == avoid);
    others.into_iter().next().context("no second node")
}

/// A container's init can chroot and so control what `/dev/shm` resolves to. Migration must abort instead of
/// copying host files. (The task has no files open outside its new root.)
#[test]
fn nothing_of_the_machine_is_taken_for_a_tasks_own() -> Result<()> {
    with("changed-root", THREE, |cluster| {
        cluster.import("busybox")?;
        let script = "mkdir -p /jail/dev && cp /bin/busybox /jail && ln -s /etc /jail/dev/shm && \
            exec chroot /jail /busybox sh -c 'echo inside; while /busybox sleep 1; do :; done' <&-";
        cluster.apply(&shell("jailed", 1, script))?;
        let [_, away, _] = route(cluster, "jailed-0")?;
        wait::until("the task to chroot", PATIENT, || {
            Ok(cluster.ctl(&["logs", "jailed-0"])?.contains("inside").then_some(()))
        })?;
        let migration = cluster.migration_over(&cluster.migrate("jailed-0", &away)?)?;
        expect(&migration, "aborted")?;
        ensure!(migration.failure.contains("has changed its root to /jail"), "{}", migration.failure);
        ensure!(cluster.running("jailed-0")?.restarts == 0, "the task was restarted");
        cluster.audit()
    })
}
