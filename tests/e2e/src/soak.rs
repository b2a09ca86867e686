//! Soak test: a sequence of random migrations of mixed workloads, each with a random fault at a
//! random point.
//!
//! ```text
//! plan from seed -> start migration -> inject fault -> heal -> wait -> verify workloads -> next
//! ```
//!
//! Every workload maintains a counter, which exposes lost, duplicated or rolled-back state (see
//! [`workloads`]). If a check fails after a migration, the cluster's logs are saved and the
//! remaining migrations run in a new cluster.

mod inject;
mod plan;
mod results;
mod workloads;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use inject::FaultInjection;
pub use plan::{FaultTrigger, SoakFault, SoakStep};
pub use results::{SoakFailure, SoakResults};
use workloads::SoakWorkloads;

use crate::cluster::disks::THICK_VOLUMES;
use crate::cluster::{Cluster, ClusterSize, with_disks};
use crate::view::Migration;
use crate::wait;

const SIZE: ClusterSize = ClusterSize { schedulers: 3, nodes: 3 };
/// Size of each node's own filesystem.
const DISK_MIB: u64 = 1024;
/// Number of migrations after which the cluster is torn down and the host is checked for leaks.
const MIGRATIONS_PER_CLUSTER: u64 = 25;
/// File name for `clusterctl debug bundle`. The bundle holds up to `BUNDLED_LOG_BYTES` of each
/// daemon's log.
const BUNDLE: &str = "bundle.tar.gz";
const BUNDLED_LOG_BYTES: u64 = 8 << 20;
/// Timeout for a migration, including injected faults.
const MIGRATION_TIMEOUT: Duration = Duration::from_secs(90);

/// Configuration of a soak test run.
#[derive(Debug, Clone)]
pub struct Soak {
    /// Name of the cluster. Only one cluster of a name runs at a time.
    pub name: String,
    /// Seed of the first migration. Each later migration uses the next seed.
    pub first_seed: u64,
    /// Number of migrations to run.
    pub migrations: u64,
    /// The value of `clusterctl migrate --engine`.
    pub engine: String,
    /// Directory that receives a subdirectory of logs for each failure.
    pub output_dir: PathBuf,
}

impl Soak {
    /// Runs all migrations and returns the results, reporting progress after each.
    ///
    /// # Errors
    /// Fails only if a cluster can't be started. Failed checks are recorded in the results.
    pub fn run(&self, on_progress: &mut dyn FnMut(&SoakResults)) -> Result<SoakResults> {
        let mut tally = SoakResults::default();
        let end = self.first_seed + self.migrations;
        let mut seed = self.first_seed;
        while seed < end {
            seed = self.in_one_cluster(
                seed,
                end.min(seed + MIGRATIONS_PER_CLUSTER),
                &mut tally,
                on_progress,
            )?;
        }

        Ok(tally)
    }

    /// Runs migrations in a new cluster until one fails its checks or `end` is reached. Returns the
    /// next seed.
    fn in_one_cluster(
        &self,
        first: u64,
        end: u64,
        tally: &mut SoakResults,
        on_progress: &mut dyn FnMut(&SoakResults),
    ) -> Result<u64> {
        let mut seed = first;
        let mut started = false;
        let ran = with_disks(&self.name, SIZE, DISK_MIB, |cluster| {
            for node in cluster.node_names().iter() {
                cluster.configure(node, THICK_VOLUMES)?;
            }

            let mut workloads = SoakWorkloads::start(cluster)?;
            started = true;
            while seed < end {
                let step = SoakStep::from_seed(seed, &workloads.names(), &cluster.node_names());
                let ended = run_step(cluster, &mut workloads, &step, &self.engine, tally);
                seed += 1;

                if let Err(error) = ended.with_context(|| step.to_string()) {
                    let dir = self.output_dir.join(format!("seed-{}", step.seed));
                    save_logs(cluster, &dir)?;
                    std::fs::write(dir.join("why.txt"), format!("{error:#}\n"))?;
                    return Err(error);
                }

                on_progress(tally);
            }

            workloads.stop()
        });

        match ran {
            Err(error) if started => {
                tally.failures.push(SoakFailure {
                    seed: seed.saturating_sub(1),
                    message: format!("{error:#}"),
                });
                on_progress(tally);
                Ok(seed.max(first + 1))
            }
            ran => ran.map(|()| seed),
        }
    }
}

/// Runs one migration with one fault, then checks the workloads and the cluster.
fn run_step(
    cluster: &Cluster,
    workloads: &mut SoakWorkloads,
    step: &SoakStep,
    engine: &str,
    tally: &mut SoakResults,
) -> Result<()> {
    let source = cluster.wait_running(&step.task)?.node;
    let target = step.target(&source);
    let mut strike = FaultInjection::prepare(cluster, step, &source, &target)?;
    workloads.saturate_volume(cluster, &step.task, true)?;

    let flags = ["--engine", engine, "--verify", step.verification()];
    let name = cluster.migrate_with(&step.task, &target, &flags)?;
    let struck = strike.inject(&name)?;
    strike.heal()?;

    let migration = wait_for_migrations(cluster, &name)?;
    workloads
        .check_progress(cluster, step.fault)
        .with_context(|| format!("{name} {}: {}", migration.phase, migration.failure))?;
    workloads.saturate_volume(cluster, &step.task, false)?;
    cluster.audit()?;

    let differs = |failure: &str| {
        ["would change the task", "content verification failed"]
            .iter()
            .any(|text| failure.contains(text))
    };
    let changing = cluster.migrations()?.into_iter().find(|other| differs(&other.failure));
    ensure!(
        changing.is_none(),
        "migration verification found a difference between source and target: {changing:?}"
    );

    let after = cluster.task(&step.task)?;
    let drained = step.fault.causes_other_migrations();
    let there = if migration.phase == "cleaned" { &target } else { &source };
    ensure!(
        drained || after.node == *there,
        "migration {name} is {}, but the task is on {}",
        migration.phase,
        after.node
    );

    let expected = step.expected_outcome(struck);
    ensure!(
        expected.allows(&migration.phase),
        "migration {name} is {}, but the expected outcome is {expected:?} (fault injected: \
         {struck}): {}",
        migration.phase,
        migration.failure
    );
    tally.record(step, struck, &migration);

    Ok(())
}

fn wait_for_migrations(cluster: &Cluster, name: &str) -> Result<Migration> {
    let all_over = || {
        let all = cluster.migrations()?;
        ensure!(
            all.iter().all(Migration::is_finished),
            "{name} or another migration is still in progress"
        );
        all.into_iter()
            .find(|migration| migration.name == name)
            .map(Some)
            .context("migration not found")
    };

    wait::until(&format!("migration {name} to finish"), MIGRATION_TIMEOUT, all_over)
}

/// Saves debugging data for a failure: the debug bundle that a user would send, plus any daemon
/// logs it doesn't fully contain.
fn save_logs(cluster: &Cluster, dir: &Path) -> Result<()> {
    std::fs::create_dir_all(dir).with_context(|| dir.display().to_string())?;
    std::fs::write(
        dir.join("forwarding.txt"),
        cluster.forwarding_tables().unwrap_or_else(|error| format!("{error:#}")),
    )?;

    let bundle = dir.join(BUNDLE);
    // Remove the bundle of an earlier run with this seed, because `debug bundle` doesn't overwrite
    // files.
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
