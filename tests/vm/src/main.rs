//! `dray-vm run TIER`: boots the machines, takes the steps and says which held. Ends with `vm: N passed, N failed`.

use anyhow::{Context, Result, ensure};
use clap::{Parser, Subcommand, ValueEnum};
use dray_vm::cluster::Cluster;
use dray_vm::counter;
use dray_vm::machine::{Place, Size};
use dray_vm::payload::{self, Contents, Test};
use dray_vm::steps::{self, Lab, Step, kernel};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// Whole machines with Dray on them
#[derive(Debug, Parser)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Boot the machines and take every step
    Run {
        /// On one machine alone, or on three that are a cluster
        #[arg(value_enum)]
        tier: Tier,
        /// The repository
        #[arg(long, value_name = "DIR")]
        repository: PathBuf,
        /// What cargo said when it built the kernel crates' tests; the cluster needs none
        #[arg(long, value_name = "FILE")]
        tests: Option<PathBuf>,
        /// Only steps whose name contains one of these, and those before which nothing else can be done
        #[arg(long, value_name = "WORD")]
        only: Vec<String>,
    },
    /// Count on Redis from inside a machine
    Count {
        /// Where Redis listens
        address: SocketAddr,
        /// Until this file is there
        #[arg(long)]
        stop: PathBuf,
        /// Where the result goes
        #[arg(long)]
        tally: PathBuf,
    },
}

/// The machines, and what is to be seen on them.
#[derive(Debug, Clone, Copy, ValueEnum)]
enum Tier {
    /// One: the kernel, and what the kernel-facing crates make of it
    Kernel,
    /// Three: a cluster
    Cluster,
}

impl Tier {
    fn size(self) -> Size {
        match self {
            // It is a whole cluster within one machine.
            Tier::Kernel => Size { machines: 1, memory_mib: 3072, processor: "max" },
            // All that "max" has makes a boot take half as long again: 57 s of processors instead of 38.
            Tier::Cluster => Size { machines: 3, memory_mib: 1024, processor: "Nehalem,+xsave" },
        }
    }

    fn steps(self) -> &'static [Step] {
        match self {
            Tier::Kernel => &kernel::STEPS,
            Tier::Cluster => &steps::STEPS,
        }
    }

    /// So many of its steps make of the machines what all others need.
    fn vital(self) -> usize {
        match self {
            Tier::Kernel => 2,
            Tier::Cluster => 4,
        }
    }
}

fn main() -> Result<()> {
    match Arguments::parse().command {
        Command::Run { tier, repository, tests, only } => run(tier, &repository, tests.as_deref(), &only),
        Command::Count { address, stop, tally } => counter::count(address, &stop, &tally),
    }
}

/// Takes the steps; one that fails doesn't keep the others from being tried.
fn run(tier: Tier, repository: &Path, tests: Option<&Path>, only: &[String]) -> Result<()> {
    let began = Instant::now();
    let dir = tempfile::Builder::new().prefix("dray-vm-").tempdir().context("make a directory")?;
    let mut lab = prepare(tier.size(), repository, tests, dir.path())?;
    let machines = lab.cluster.machines.len();
    println!("vm: {machines} machines are up ({})", took(began.elapsed(), lab.cluster.processor_time()));
    let (mut passed, mut failed) = (0, 0);
    for (number, step) in tier.steps().iter().enumerate() {
        let wanted = only.is_empty() || only.iter().any(|word| step.name.contains(word));
        match number < tier.vital() || wanted {
            true if take(&mut lab, step) => passed += 1,
            true => failed += 1,
            false => {}
        }
    }
    println!("vm: all of it ({})", took(began.elapsed(), lab.cluster.processor_time()));
    println!("vm: {passed} passed, {failed} failed");
    ensure!(failed == 0, "{failed} steps failed");
    Ok(())
}

/// Takes one step and says what came of it: whether it held.
fn take(lab: &mut Lab, step: &Step) -> bool {
    let (began, used) = (Instant::now(), lab.cluster.processor_time());
    let result = (step.run)(lab);
    let took = took(began.elapsed(), lab.cluster.processor_time().saturating_sub(used));
    match &result {
        Ok(seen) => println!("vm: ok      {} ({took}): {seen}", step.name),
        Err(error) => {
            println!("vm: FAILED  {} ({took}): {error:#}\n{}", step.name, lab.cluster.journals());
        }
    }
    result.is_ok()
}

/// The second figure is what counts where other things run beside the machines.
fn took(time: Duration, used: Duration) -> String {
    format!("{:.0} s, {:.0} s of processors", time.as_secs_f32(), used.as_secs_f32())
}

fn prepare(size: Size, repository: &Path, tests: Option<&Path>, run: &Path) -> Result<Lab> {
    let own = std::env::current_exe().context("find the own program")?;
    let programs = own.parent().context("the program is in no directory")?.to_owned();
    let tests = tests.map_or_else(|| Ok(Vec::new()), built_tests)?;
    let images = repository.join("target/vm");
    let place = Place { images: images.clone(), payload: run.join("payload"), run: run.to_owned() };
    let contents = Contents {
        repository: repository.to_owned(),
        programs: programs.clone(),
        criu: "/opt/dray/criu".into(),
        tests: tests.clone(),
    };
    payload::make(&contents, &place.payload)?;
    let cluster = Cluster::boot(&place, &programs.join("clusterctl"), size)?;
    Ok(Lab { cluster, tests, images, repository: repository.to_owned() })
}

fn built_tests(messages: &Path) -> Result<Vec<Test>> {
    let text = std::fs::read_to_string(messages).with_context(|| format!("read {}", messages.display()))?;
    payload::tests_in(&text)
}
