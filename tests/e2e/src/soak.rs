//! Random moves of mixed programs, each with a random fault at a random moment, one after the other.
//!
//! ```text
//! plan (from a seed) -> begin the move -> strike -> heal -> over? -> every program runs once, as before -> next
//! ```
//!
//! Every program counts for a client that notices whatever is lost, repeated or forgotten (see [`programs`]). A move that
//! leaves anything else behind is a failure: its cluster is thrown away, with its logs kept, and the next moves go on in
//! another one.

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
/// Each node has a disk of its own that is so large.
const DISK_MIB: u64 = 1024;
/// Moves in one cluster, which is then compared with what was there before it.
const MOVES_PER_CLUSTER: u64 = 25;
/// What `clusterctl debug bundle` is kept as, and how much of a daemon's log is in it.
const BUNDLE: &str = "bundle.tar.gz";
const BUNDLED_LOG_BYTES: u64 = 8 << 20;
/// A move may take so long, faults and all.
const LIMIT: Duration = Duration::from_secs(90);

/// What to do, and where to keep what is left of failures.
#[derive(Debug, Clone)]
pub struct Soak {
    /// The cluster's name; one at a time.
    pub name: &'static str,
    /// The first move's seed; each further one's is one more.
    pub first: u64,
    /// How many.
    pub moves: u64,
    /// A directory for each failure goes in here.
    pub keep: PathBuf,
}

impl Soak {
    /// Makes all moves and counts what came of them.
    ///
    /// # Errors
    /// When no cluster can be started. What goes wrong with a move is in the tally.
    pub fn run(&self, said: &mut dyn FnMut(&Tally)) -> Result<Tally> {
        let mut tally = Tally::default();
        let end = self.first + self.moves;
        let mut seed = self.first;
        while seed < end {
            seed = self.in_one_cluster(seed, end.min(seed + MOVES_PER_CLUSTER), &mut tally, said)?;
        }
        Ok(tally)
    }

    /// Makes moves until one fails or it is time for another cluster; says with which seed to go on.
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

/// One move and one fault; afterwards everything is as it should be, or it is an error.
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
    ensure!(changing.is_none(), "the comparison has found a difference: {changing:?}");
    let after = cluster.task(&step.task)?;
    let drained = step.fault.moves_others();
    let there = if migration.phase == "cleaned" { &target } else { &source };
    ensure!(drained || after.node == *there, "{name} {}, but it is on {}", migration.phase, after.node);
    tally.count(step, struck, &migration);
    Ok(())
}

fn over(cluster: &Cluster, name: &str) -> Result<Migration> {
    let all_over = || {
        let all = cluster.migrations()?;
        ensure!(all.iter().all(Migration::is_over), "{name} or another is under way");
        all.into_iter().find(|migration| migration.name == name).map(Some).context("it is forgotten")
    };
    wait::until(&format!("{name} to end"), LIMIT, all_over)
}

/// What a person needs to find out why: the bundle that a user would send, and of the daemons' logs what isn't in it.
fn keep_logs(cluster: &Cluster, dir: &Path) -> Result<()> {
    std::fs::create_dir_all(dir).with_context(|| dir.display().to_string())?;
    std::fs::write(
        dir.join("forwarding.txt"),
        cluster.forwarding().unwrap_or_else(|error| format!("{error:#}")),
    )?;
    let bundle = dir.join(BUNDLE);
    // Of an earlier run with the same seed: a bundle overwrites nothing.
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
