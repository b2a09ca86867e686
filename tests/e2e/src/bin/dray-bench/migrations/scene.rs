//! Benchmark fixture: one application under client load, migrated back and forth between two nodes.

use super::case::Case;
use anyhow::{Context, Result, ensure};
use dray_e2e::client::{Counting, now_us};
use dray_e2e::cluster::Cluster;
use dray_e2e::load::Load;
use dray_e2e::manifest::load;
use dray_e2e::view::Migration;
use dray_e2e::wait;
use std::time::Duration;

const PATIENT: Duration = Duration::from_secs(30);
/// Upper bound for migrating the largest case over the slowest link.
const LIMIT: Duration = Duration::from_secs(600);
/// Memory that the application needs in addition to the measured size.
const MARGIN_MIB: u64 = 96;

/// The application, its client, and the two nodes it is migrated between.
pub(crate) struct Scene<'a> {
    pub(crate) cluster: &'a Cluster,
    pub(crate) case: Case,
    /// The next target node, then the current node.
    ends: [String; 2],
    client: Counting,
    load: Load,
}

/// Timings of one migration, in microseconds.
pub(crate) struct Cost {
    pub(crate) migration: Migration,
    /// Downtime: the client's longest wait for a reply.
    pub(crate) stall_us: u64,
    /// Time from the migration request to completion.
    pub(crate) total_us: u64,
}

impl Scene<'_> {
    /// Starts the application and its client.
    pub(crate) fn begin(cluster: &Cluster, case: Case) -> Result<Scene<'_>> {
        cluster.apply(&manifest(case))?;
        let home = cluster.running("load-0")?.node;
        let mut others = cluster.node_names().into_iter().filter(|node| *node != home);
        let (away, watcher) = (others.next().context("cluster needs a second node")?, others.next().context("cluster needs a third node")?);
        let load = cluster.load("load-0", &watcher)?;
        let client = cluster.count("load-0", &watcher)?;
        Ok(Scene { cluster, case, ends: [away, home], client, load })
    }

    /// Migrates the application to the other node.
    pub(crate) fn move_once(&mut self) -> Result<Cost> {
        let from_us = now_us();
        let migration = moved(self.cluster, &self.ends[0])?;
        let until_us = now_us();
        self.ends.swap(0, 1);
        self.client.goes_on(PATIENT)?;
        let stall_us = self.client.tally().longest_stall_us(from_us, until_us);
        Ok(Cost { migration, stall_us, total_us: until_us.saturating_sub(from_us) })
    }

    /// Runs the application's self-check, stops the client and fails if it saw errors.
    pub(crate) fn end(mut self) -> Result<()> {
        self.load.check().context("self-check failed after the last migration")?;
        let tally = self.client.stop();
        ensure!(tally.errors.is_empty(), "client saw errors: {:?}", tally.errors);
        Ok(())
    }
}

fn manifest(case: Case) -> String {
    let arguments = [format!("--mib={}", case.mib), format!("--rate={}", case.rate.megabytes())];
    let arguments = arguments.each_ref().map(String::as_str);
    load("load", 1, &arguments, u64::from(case.mib) + MARGIN_MIB, "{ timeout: 5m }")
}

/// Migrates the task, retrying while the previous migration is still transferring memory. Uses a single
/// `--wait` process, because polling would take CPU time from the measurement.
fn moved(cluster: &Cluster, target: &str) -> Result<Migration> {
    let known: Vec<String> = cluster.migrations()?.into_iter().map(|migration| migration.name).collect();
    let migration = wait::until("the migration to be accepted", LIMIT, || {
        let followed = cluster.ctl(&["migrate", "load-0", "--to", target, "--wait"]);
        let new = cluster.migrations()?.into_iter().find(|migration| !known.contains(&migration.name));
        if new.is_some() { Ok(new) } else { followed.map(|_| None) }
    })?;
    ensure!(migration.phase == "cleaned", "migration ended in phase {}: {}", migration.phase, migration.failure);
    Ok(migration)
}
