//! Soak test: a sequence of random migrations of mixed workloads, each with a random fault at a random point.
//!
//! ```text
//! plan from seed -> start migration -> inject fault -> heal -> wait -> verify workloads -> next
//! ```
//!
//! Every workload maintains a counter, which exposes lost, duplicated or rolled-back state (see
//! [`programs`]). If a check fails after a migration, the cluster's logs are saved and the remaining
//! migrations run in a new cluster.

mod plan;
mod programs;
mod strike;
mod tally;

pub use plan::{Fault, Moment, Step};
pub use tally::{Failure, Tally};

use crate::cluster::disks::THICK_VOLUMES;
use crate::cluster::{Cluster, Size, with_disks};
use crate::view::Migration;
use crate::wait;
use anyhow::{Context, Result, ensure};
use programs::Programs;
use std::path::{Path, PathBuf};
use std::time::Duration;
use strike::Strike;

const SIZE: Size = Size { schedulers: 3, nodes: 3 };
/// Size of each node's own filesystem.
const DISK_MIB: u64 = 1024;
/// Number of migrations after which the cluster is torn down and the host is checked for leaks.
const MOVES_PER_CLUSTER: u64 = 25;
/// File name for `clusterctl debug bundle`. The bundle holds up to `BUNDLED_LOG_BYTES` of each daemon's log.
const BUNDLE: &str = "bundle.tar.gz";
const BUNDLED_LOG_BYTES: u64 = 8 << 20;
/// Timeout for a migration, including injected faults.
const LIMIT: Duration = Duration::from_secs(90);

/// Configuration of a soak test run.
#[derive(Debug, Clone)]
pub struct Soak {
    /// Name of the cluster. Only one cluster of a name runs at a time.
    pub name: &'static str,
    /// Seed of the first migration. Each later migration uses the next seed.
    pub first: u64,
    /// Number of migrations to run.
    pub moves: u64,
    /// Directory that receives a subdirectory of logs for each failure.
    pub keep: PathBuf,
}

impl Soak {
    /// Runs all migrations and returns the results, reporting progress after each.
    ///
    /// # Errors
    /// Fails only if a cluster can't be started. Failed checks are recorded in the results.
    pub fn run(&self, said: &mut dyn FnMut(&Tally)) -> Result<Tally> {
        let mut tally = Tally::default();
        let end = self.first + self.moves;
        let mut seed = self.first;
        while seed < end {
            seed = self.in_one_cluster(seed, end.min(seed + MOVES_PER_CLUSTER), &mut tally, said)?;
        }
        Ok(tally)
    }

    /// Runs migrations in a new cluster until one fails its checks or `end` is reached. Returns the next
    /// seed.
    fn in_one_cluster(
        &self,
        first: u64,
        end: u64,
        tally: &mut Tally,
        said: &mut dyn FnMut(&Tally),
    ) -> Result<u64> {
        let (mut seed, mut began) = (first, false);
        let ran = with_disks(self.name, SIZE, DISK_MIB, |cluster| {
            cluster.node_names().iter().try_for_each(|node| cluster.configure(node, THICK_VOLUMES))?;
            let mut programs = Programs::start(cluster)?;
            began = true;
            while seed < end {
                let step = Step::of(seed, &programs.names(), &cluster.node_names());
                let ended = move_once(cluster, &mut programs, &step, tally);
                seed += 1;
                if let Err(error) = ended.with_context(|| step.to_string()) {
                    let dir = self.keep.join(format!("seed-{}", step.seed));
                    keep_logs(cluster, &dir)?;
                    std::fs::write(dir.join("why.txt"), format!("{error:#}\n"))?;
                    return Err(error);
                }
                said(tally);
            }
            programs.stop()
        });
        match ran {
            Err(error) if began => {
                tally.failures.push(Failure { seed: seed.saturating_sub(1), what: format!("{error:#}") });
                said(tally);
                Ok(seed.max(first + 1))
            }
            ran => ran.map(|()| seed),
        }
    }
}

/// Runs one migration with one fault, then checks the workloads and the cluster.
fn move_once(cluster: &Cluster, programs: &mut Programs, step: &Step, tally: &mut Tally) -> Result<()> {
    let source = cluster.running(&step.task)?.node;
    let target = step.target(&source);
    let mut strike = Strike::prepare(cluster, step, &source, &target)?;
    programs.saturate_volume(cluster, &step.task, true)?;
    let name = cluster.migrate_with(&step.task, &target, &["--verify", step.verification()])?;
    let struck = strike.strike(&name)?;
    strike.heal()?;
    let migration = over(cluster, &name)?;
    programs
        .go_on(cluster, step.fault)
        .with_context(|| format!("{name} {}: {}", migration.phase, migration.failure))?;
    programs.saturate_volume(cluster, &step.task, false)?;
    cluster.audit()?;
    let differs = |failure: &str| {
        ["would change the task", "content verification failed"].iter().any(|text| failure.contains(text))
    };
    let changing = cluster.migrations()?.into_iter().find(|other| differs(&other.failure));
    ensure!(changing.is_none(), "migration verification found a difference between source and target: {changing:?}");
    let after = cluster.task(&step.task)?;
    let drained = step.fault.moves_others();
    let there = if migration.phase == "cleaned" { &target } else { &source };
    ensure!(drained || after.node == *there, "migration {name} is {}, but the task is on {}", migration.phase, after.node);
    tally.count(step, struck, &migration);
    Ok(())
}

fn over(cluster: &Cluster, name: &str) -> Result<Migration> {
    let all_over = || {
        let all = cluster.migrations()?;
        ensure!(all.iter().all(Migration::is_over), "{name} or another migration is still in progress");
        all.into_iter().find(|migration| migration.name == name).map(Some).context("migration not found")
    };
    wait::until(&format!("migration {name} to finish"), LIMIT, all_over)
}

/// Saves debugging data for a failure: the debug bundle that a user would send, plus any daemon logs it
/// doesn't fully contain.
fn keep_logs(cluster: &Cluster, dir: &Path) -> Result<()> {
    std::fs::create_dir_all(dir).with_context(|| dir.display().to_string())?;
    std::fs::write(
        dir.join("forwarding.txt"),
        cluster.forwarding().unwrap_or_else(|error| format!("{error:#}")),
    )?;
    let bundle = dir.join(BUNDLE);
    // Remove the bundle of an earlier run with this seed, because `debug bundle` doesn't overwrite files.
    if bundle.exists() {
        std::fs::remove_file(&bundle).with_context(|| bundle.display().to_string())?;
    }
    let made = cluster.ctl(&["debug", "bundle", "-o", &bundle.to_string_lossy()]);
    if let Err(error) = &made {
        std::fs::write(dir.join("bundle.txt"), format!("{error:#}\n"))?;
    }
    for entry in std::fs::read_dir(cluster.dir().join("logs"))?.flatten() {
        if made.is_err() || entry.metadata()?.len() > BUNDLED_LOG_BYTES {
            std::fs::copy(entry.path(), dir.join(entry.file_name()))?;
        }
    }
    Ok(())
}
