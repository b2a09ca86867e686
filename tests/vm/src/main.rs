//! `dray-vm run TIER` boots the VMs, runs the tier's steps and reports each result. The last line
//! is `vm: N passed, N failed`.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::{Parser, Subcommand, ValueEnum};
use dray_vm::cluster::VmCluster;
use dray_vm::counter;
use dray_vm::machine::{Debian, VmPaths, VmSpec};
use dray_vm::payload::{self, PayloadContents, TestBinary};
use dray_vm::steps::part::Part;
use dray_vm::steps::{self, TestStep, VmTestEnv, kernel};

/// Test Dray on QEMU virtual machines
#[derive(Debug, Parser)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Boot the VMs and run the test steps
    Run {
        /// Test tier: a single VM, or a cluster of three with or without a client
        #[arg(value_enum)]
        tier: Tier,
        /// Release of Debian that the VMs run
        #[arg(long, value_enum, value_name = "RELEASE", default_value = "12")]
        debian: Debian,
        /// Root directory of the repository
        #[arg(long, value_name = "DIR")]
        repository: PathBuf,
        /// Cargo's JSON messages from building the kernel crates' tests (not needed for the cluster
        /// tier)
        #[arg(long, value_name = "FILE")]
        tests: Option<PathBuf>,
        /// Run only the setup steps and the steps whose name contains WORD
        #[arg(long, value_name = "WORD")]
        only: Vec<String>,
        /// Run only the Kth of N parts of the kernel tier
        #[arg(long, value_name = "K/N", default_value = "1/1")]
        part: Part,
        /// Keep the VMs running after a failure, until you press Enter
        #[arg(long)]
        hold: bool,
    },
    /// Run the Redis counter client (used inside a VM)
    Count {
        /// Address of the Redis server
        address: SocketAddr,
        /// Stop when this file exists
        #[arg(long)]
        stop: PathBuf,
        /// File to write the statistics to
        #[arg(long)]
        tally: PathBuf,
    },
}

/// A set of VMs and the tests that run on them.
#[derive(Debug, Clone, Copy, ValueEnum)]
enum Tier {
    /// One VM: test the kernel and the kernel-facing crates
    Kernel,
    /// Three VMs: test a cluster
    Cluster,
    /// Four VMs: reboot a cluster under a client's load
    Reboot,
}

impl Tier {
    fn size(self) -> VmSpec {
        match self {
            // This VM runs an entire cluster.
            Tier::Kernel => {
                VmSpec { machines: 1, memory_mib: 3072, cpu_model: "max", has_client: false }
            }
            // With the "max" CPU model, a boot takes 57 s of CPU time instead of 38 s.
            Tier::Cluster => VmSpec {
                machines: 3,
                memory_mib: 1024,
                cpu_model: "Nehalem,+xsave",
                has_client: false,
            },
            Tier::Reboot => VmSpec { memory_mib: 2048, has_client: true, ..Tier::Cluster.size() },
        }
    }

    fn steps(self) -> &'static [TestStep] {
        match self {
            Tier::Kernel => &kernel::STEPS,
            Tier::Cluster => &steps::STEPS,
            Tier::Reboot => &steps::reboot::STEPS,
        }
    }

    /// Returns the number of initial steps that always run, because all other steps depend on them.
    fn setup_steps(self) -> usize {
        match self {
            Tier::Kernel => 2,
            Tier::Cluster => 3,
            Tier::Reboot => 1,
        }
    }
}

fn main() -> Result<()> {
    match Arguments::parse().command {
        Command::Run { tier, debian, repository, tests, only, part, hold } => {
            ensure!(
                part == Part::WHOLE || matches!(tier, Tier::Kernel),
                "only the kernel tier has parts, because the others' steps depend on each other"
            );
            run(tier, debian, &repository, tests.as_deref(), &only, part, hold)
        }
        Command::Count { address, stop, tally } => counter::count(address, &stop, &tally),
    }
}

/// Runs a tier's steps. A failed step doesn't prevent the later ones from running.
fn run(
    tier: Tier,
    debian: Debian,
    repository: &Path,
    tests: Option<&Path>,
    only: &[String],
    part: Part,
    hold: bool,
) -> Result<()> {
    let started = Instant::now();
    let dir = tempfile::Builder::new()
        .prefix("dray-vm-")
        .tempdir()
        .context("failed to create a temporary directory")?;
    let mut lab = prepare(tier.size(), debian, repository, tests, dir.path())?;
    lab.part = part;
    let machines = lab.cluster.machines.len();
    println!(
        "vm: {machines} machines are up ({})",
        format_times(started.elapsed(), lab.cluster.cpu_time())
    );

    let mut passed = 0;
    let mut failed = 0;
    for (number, step) in tier.steps().iter().enumerate() {
        let wanted = only.is_empty() || only.iter().any(|word| step.name.contains(word));
        let is_in_part = part.includes(number) || step.name == kernel::CRATES_STEP;
        match number < tier.setup_steps() || (wanted && is_in_part) {
            true if run_step(&mut lab, step) => passed += 1,
            true if number < tier.setup_steps() => {
                anyhow::bail!("the other steps depend on this one")
            }
            true => failed += 1,
            false => {}
        }
    }

    println!("vm: total ({})", format_times(started.elapsed(), lab.cluster.cpu_time()));
    println!("vm: {passed} passed, {failed} failed");
    if hold && failed > 0 {
        println!(
            "vm: the consoles and guest agents are in {}; press Enter to end",
            dir.path().display()
        );
        std::io::stdin().read_line(&mut String::new())?;
    }

    ensure!(failed == 0, "{failed} steps failed");
    Ok(())
}

/// Runs one step, prints its result, and returns whether it passed.
fn run_step(lab: &mut VmTestEnv, step: &TestStep) -> bool {
    let started = Instant::now();
    let used = lab.cluster.cpu_time();
    let result = (step.run)(lab);
    let took = format_times(started.elapsed(), lab.cluster.cpu_time().saturating_sub(used));
    match &result {
        Ok(seen) => println!("vm: ok      {} ({took}): {seen}", step.name),
        Err(error) => {
            println!("vm: FAILED  {} ({took}): {error:#}\n{}", step.name, lab.cluster.journals());
        }
    }
    result.is_ok()
}

/// Formats wall time and CPU time. On a busy host, only the CPU time is meaningful.
fn format_times(time: Duration, used: Duration) -> String {
    format!("{:.0} s, {:.0} s of CPU", time.as_secs_f32(), used.as_secs_f32())
}

fn prepare(
    size: VmSpec,
    debian: Debian,
    repository: &Path,
    tests: Option<&Path>,
    run: &Path,
) -> Result<VmTestEnv> {
    let own = std::env::current_exe().context("failed to find the current executable")?;
    let programs =
        own.parent().context("path of the current executable has no parent directory")?.to_owned();
    let tests = tests.map_or_else(|| Ok(Vec::new()), built_tests)?;
    let tools = repository.join("target/vm");
    let images = tools.join(format!("debian-{}", debian.version()));
    let paths = VmPaths {
        tools,
        images: images.clone(),
        payload: run.join("payload"),
        run: run.to_owned(),
    };

    let contents = PayloadContents {
        repository: repository.to_owned(),
        binaries_dir: programs,
        criu: "/opt/dray/criu".into(),
        tests: tests.clone(),
    };
    payload::build(&contents, &paths.payload)?;
    let cluster = VmCluster::boot(&paths, size)?;
    Ok(VmTestEnv {
        cluster,
        tests,
        debian,
        images,
        repository: repository.to_owned(),
        part: Part::WHOLE,
    })
}

fn built_tests(messages: &Path) -> Result<Vec<TestBinary>> {
    let text = std::fs::read_to_string(messages)
        .with_context(|| format!("failed to read {}", messages.display()))?;
    payload::tests_in(&text)
}
