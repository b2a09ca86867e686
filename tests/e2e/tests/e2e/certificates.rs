//! Certificates are renewed, revoked and rotated under a client, and users are revoked.

use std::collections::BTreeSet;
use std::fs;
use std::io::{BufRead, BufReader};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use dray_e2e::client::CounterClient;
use dray_e2e::cluster::{Cluster, with_cluster};
use dray_e2e::link::BandwidthLimit;
use dray_e2e::manifest::{COUNTER_SCRIPT, redis, shell};
use dray_e2e::{short_or_full, wait};

use crate::{QUORUM, THREE_NODES, TWO_NODES};

const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

/// Starts Redis on `node-1`, and a client.
fn start_client(cluster: &Cluster) -> Result<CounterClient> {
    cluster.import("redis")?;
    cluster.apply(&redis(1, "60s"))?;
    if cluster.wait_running("redis-0")?.node != "node-1" {
        cluster.migrate_and_wait("redis-0", "node-1")?;
    }
    cluster.start_counter("redis-0", "node-1")
}

fn stop_client(client: CounterClient) -> Result<()> {
    client.wait_for_progress(WAIT_TIMEOUT)?;
    let tally = client.stop();
    ensure!(tally.errors.is_empty(), "client errors: {:?}", tally.errors);
    Ok(())
}

fn migrate_away(cluster: &Cluster) -> Result<()> {
    let target = if cluster.task("redis-0")?.node == "node-1" { "node-2" } else { "node-1" };
    cluster.migrate_and_wait("redis-0", target).map(drop)
}

fn certificate(cluster: &Cluster, node: &str) -> Result<PathBuf> {
    Ok(cluster.layout().member_dir(cluster.member(node)?).join("tls/cert.pem"))
}

#[test]
fn certificates_of_seconds_are_renewed() -> Result<()> {
    with_cluster("certificates-renewed", TWO_NODES, |cluster| {
        let client = start_client(cluster)?;
        cluster.configure("scheduler-1", "certificate_lifetime = '4s'")?;
        let agent = cluster.pid("node-1")?;
        let mut seen = BTreeSet::new();
        while seen.len() < short_or_full(7, 100) {
            wait::until_ok("a new certificate", WAIT_TIMEOUT, || {
                ensure!(seen.insert(fs::read(certificate(cluster, "node-1")?)?), "it is unchanged");
                Ok(())
            })?;

            // The certificate of node-2 expires while its agent is down.
            match seen.len() {
                3 => cluster.kill("node-2")?,
                ..=5 => {}
                6 => drop(cluster.ctl(&["local", "start", "node-2"])?),
                _ => migrate_away(cluster)?,
            }
        }

        ensure!(cluster.pid("node-1")? == agent, "the agent has restarted");
        stop_client(client)
    })
}

#[test]
fn cluster_key_is_rotated_under_load() -> Result<()> {
    with_cluster("key-rotated", QUORUM, |cluster| {
        let client = start_client(cluster)?;
        cluster.ctl_with_stdin(
            &["secret", "create", "db", "--from-literal", "password=hunter2"],
            b"",
        )?;
        cluster.kill("node-3")?;

        for number in 2..=short_or_full(2, 5) {
            let mut rotate = cluster.command(&["cluster", "rotate-key", "--no-wait"])?;
            ensure!(
                rotate
                    .env("DRAY_CONFIG", cluster.dir().join("config.yaml"))
                    .output()?
                    .status
                    .success()
            );

            let key_number =
                || cluster.ctl_output(&["cluster", "status", "-o", "jsonpath={.keyNumber}"], b"");
            while String::from_utf8(key_number()?.stdout)?.trim() != number.to_string() {
                migrate_away(cluster)?;
                std::thread::sleep(Duration::from_millis(short_or_full(2_000, 0)));
            }
        }

        cluster.up()?;
        cluster.migrate_and_wait("redis-0", "node-3")?;
        ensure!(cluster.ctl(&["secret", "show", "db/password"])?.trim() == "hunter2");

        stop_client(client)
    })
}

#[test]
fn revocation_ends_a_transfer_between_agents() -> Result<()> {
    with_cluster("node-revoked", THREE_NODES, |cluster| {
        let client = start_client(cluster)?;
        cluster.ctl(&[
            "exec",
            "redis-0",
            "--",
            "redis-cli",
            "eval",
            "redis.call('set', 'big', string.rep('ab', 3e6))",
            "0",
        ])?;

        let slow = BandwidthLimit::all(cluster, "4mbit")?;
        let target = cluster.member("node-2")?.listen().to_string();
        cluster.migrate("redis-0", "node-2")?;
        wait::until_ok("pre-copy", WAIT_TIMEOUT, || {
            let migration = cluster.migrations()?.pop().context("no migration")?;
            ensure!(migration.phase == "preCopy", "{migration:?}");

            // The source reports that phase before it has connected. A handshake sends less.
            let sockets =
                cluster.ctl(&["local", "exec", "node-1", "ss", "-Hti", "dst", &target])?;
            let mut acknowledged = sockets
                .split_whitespace()
                .filter_map(|word| word.strip_prefix("bytes_acked:")?.parse::<u64>().ok());
            ensure!(acknowledged.any(|bytes| bytes > 10_000), "nothing was sent: {sockets}");
            Ok(())
        })?;

        cluster.ctl(&["node", "revoke", "node-2"])?;
        wait::until_ok("both agents to notice", WAIT_TIMEOUT, || {
            ensure!(
                cluster.log("node-1")?.contains("closing a connection"),
                "node-1 is still connected"
            );
            ensure!(
                cluster.log("node-2")?.contains("if the node was revoked"),
                "node-2 doesn't say why"
            );
            Ok(())
        })?;

        drop(slow);
        // `local up` certifies a new key.
        cluster.kill("node-2")?;
        fs::remove_file(certificate(cluster, "node-2")?)?;
        cluster.up()?;
        wait::until_ok("a migration to the new key", WAIT_TIMEOUT, || migrate_away(cluster))?;

        stop_client(client)
    })
}

#[test]
fn revoked_user_stops_following_logs() -> Result<()> {
    with_cluster("user-revoked", TWO_NODES, |cluster| {
        cluster.import("busybox")?;
        cluster.apply(&shell("counter", 1, COUNTER_SCRIPT))?;
        cluster.wait_running("counter-0")?;
        cluster.ctl(&["user", "add", "alice", "--role", "viewer"])?;
        let token = cluster.ctl(&["token", "create", "alice", "--renewable"])?;
        let renewal =
            cluster.command(&["token", "renew"])?.env("DRAY_TOKEN", token.trim()).output()?;
        ensure!(renewal.status.success(), "{renewal:?}");

        let mut follow = cluster.command(&["logs", "-f", "counter-0", "--timeout", "60s"])?;
        let mut child = follow.env("DRAY_TOKEN", token.trim()).spawn()?;
        let mut lines = BufReader::new(child.stdout.take().context("no stdout")?).lines();
        lines.next().context("no log line")??;
        cluster.ctl(&["delete", "user", "alice"])?;
        lines.for_each(drop);
        let error = String::from_utf8(child.wait_with_output()?.stderr)?;
        ensure!(error.contains("token"), "{error}");
        Ok(())
    })
}
