//! Benchmarks the overhead of dirty-page tracking on a process that only writes memory, alternating
//! between no tracking and a scan every 200 ms.

use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use dray_e2e::cluster::built_binary;
use dray_migration::Freezer;
use dray_migration::dirty::{DirtyPageTracker, DirtyTracking};

use crate::report::BenchReport;

const ROUNDS: u32 = 5;
const ROUND: Duration = Duration::from_secs(1);
const SCAN_INTERVAL: Duration = Duration::from_millis(200);
/// Arguments for `dray-load`. The rate is higher than it can reach, so it never sleeps.
const WRITER_ARGS: [&str; 4] = ["--worker", "--mib=256", "--rate=3000", "--threads=1"];

/// Measures the tracking overhead, if the kernel supports dirty-page tracking.
pub(crate) fn measure(report: &mut BenchReport) -> Result<()> {
    let engine = DirtyTracking::detect();
    if engine == DirtyTracking::None {
        println!("skipping: this kernel doesn't support dirty-page tracking");
        return Ok(());
    }

    let mut writer = Writer::start()?;
    let mut alone = Vec::new();
    let mut followed = Vec::new();
    let mut scans = Vec::new();
    for _ in 0..ROUNDS {
        alone.push(writer.speed(&mut || Ok(()))?);
        let mut tracker = DirtyPageTracker::new(engine, Freezer::at(&writer.cgroup)?);
        tracker.scan().context("initial dirty-page scan failed")?;

        let mut scan = || {
            let started = Instant::now();
            tracker.scan()?;
            scans.push(started.elapsed().as_secs_f64() * 1e3);
            Ok(())
        };
        followed.push(writer.speed(&mut scan)?);
    }

    report.add_median("tracked.pages_per_second", "1/s", &followed);
    report.add_median("tracked.pages_per_second.alone", "1/s", &alone);
    let alone = crate::report::median(&alone);
    let followed = crate::report::median(&followed);
    report.add("tracked.slowdown", "%", (1.0 - followed / alone) * 100.0);
    report.add_percentiles("tracked.scan.256MiB", &scans, &[]);

    Ok(())
}

/// A process that writes memory, in its own cgroup. Both are removed on drop.
struct Writer {
    cgroup: PathBuf,
    child: Child,
    commands: ChildStdin,
    responses: BufReader<ChildStdout>,
}

impl Writer {
    fn start() -> Result<Writer> {
        let hierarchies =
            ["/sys/fs/cgroup/freezer", "/sys/fs/cgroup/unified", "/sys/fs/cgroup"].map(Path::new);
        let top = hierarchies
            .into_iter()
            .find(|dir| dir.join("cgroup.procs").exists())
            .context("no cgroup hierarchy found")?;
        let cgroup = top.join("dray-bench-tracked");
        std::fs::create_dir_all(&cgroup).with_context(|| cgroup.display().to_string())?;

        let mut command = Command::new(built_binary("dray-load")?);
        let mut child =
            command.args(WRITER_ARGS).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        std::fs::write(cgroup.join("cgroup.procs"), child.id().to_string())
            .context("failed to move the writer into its cgroup")?;

        let commands = child.stdin.take().context("writer's stdin is not piped")?;
        let responses =
            BufReader::new(child.stdout.take().context("writer's stdout is not piped")?);
        let mut writer = Writer { cgroup, child, commands, responses };
        writer.pages()?;

        Ok(writer)
    }

    /// Returns the number of pages written so far.
    fn pages(&mut self) -> Result<u32> {
        writeln!(self.commands, "writes")?;
        let mut line = String::new();
        ensure!(self.responses.read_line(&mut line)? > 0, "writer process exited");
        line.trim().parse().with_context(|| line)
    }

    /// Measures pages written per second, calling `meanwhile` every 200 ms.
    fn speed(&mut self, meanwhile: &mut dyn FnMut() -> Result<()>) -> Result<f64> {
        let before = self.pages()?;
        let started = Instant::now();
        while started.elapsed() < ROUND {
            std::thread::sleep(SCAN_INTERVAL);
            meanwhile()?;
        }
        Ok(f64::from(self.pages()? - before) / started.elapsed().as_secs_f64())
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        let ended = self.child.kill().and_then(|()| self.child.wait());
        if let Err(error) = ended.map(drop).and_then(|()| std::fs::remove_dir(&self.cgroup)) {
            eprintln!("failed to clean up the writer process: {error}");
        }
    }
}
