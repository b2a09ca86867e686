//! Benchmarks the overhead of dirty-page tracking on a process that only writes memory, alternating between
//! no tracking and a scan every 200 ms.

use crate::report::Report;
use anyhow::{Context, Result, ensure};
use container_checkpoint::Freezer;
use container_checkpoint::dirty::{Engine, Tracker};
use dray_e2e::cluster::program;
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::time::{Duration, Instant};

const ROUNDS: u32 = 5;
const ROUND: Duration = Duration::from_secs(1);
const SCANS: Duration = Duration::from_millis(200);
/// Arguments for `dray-load`. The rate is higher than it can reach, so it never sleeps.
const PROGRAM: [&str; 4] = ["--worker", "--mib=256", "--rate=3000", "--threads=1"];

/// Measures the tracking overhead, if the kernel supports dirty-page tracking.
pub(crate) fn measure(report: &mut Report) -> Result<()> {
    let engine = Engine::detect();
    if engine == Engine::None {
        println!("skipping: this kernel doesn't support dirty-page tracking");
        return Ok(());
    }
    let mut writer = Writer::start()?;
    let (mut alone, mut followed, mut scans) = (Vec::new(), Vec::new(), Vec::new());
    for _ in 0..ROUNDS {
        alone.push(writer.speed(&mut || Ok(()))?);
        let mut tracker = Tracker::new(engine, Freezer::at(&writer.cgroup)?);
        tracker.scan().context("initial dirty-page scan failed")?;
        let mut scan = || {
            let began = Instant::now();
            tracker.scan()?;
            scans.push(began.elapsed().as_secs_f64() * 1e3);
            Ok(())
        };
        followed.push(writer.speed(&mut scan)?);
    }
    report.add_median("tracked.pages_per_second", "1/s", &followed);
    report.add_median("tracked.pages_per_second.alone", "1/s", &alone);
    let (alone, followed) = (crate::report::median(&alone), crate::report::median(&followed));
    report.add("tracked.slowdown", "%", (1.0 - followed / alone) * 100.0);
    report.add_spread("tracked.scan.256MiB", &scans, &[]);
    Ok(())
}

/// A process that writes memory, in its own cgroup. Both are removed on drop.
struct Writer {
    cgroup: PathBuf,
    child: Child,
    commands: ChildStdin,
    answers: BufReader<ChildStdout>,
}

impl Writer {
    fn start() -> Result<Writer> {
        let hierarchies =
            ["/sys/fs/cgroup/freezer", "/sys/fs/cgroup/unified", "/sys/fs/cgroup"].map(Path::new);
        let top =
            hierarchies.into_iter().find(|dir| dir.join("cgroup.procs").exists()).context("no cgroup hierarchy found")?;
        let cgroup = top.join("dray-bench-tracked");
        std::fs::create_dir_all(&cgroup).with_context(|| cgroup.display().to_string())?;
        let mut command = Command::new(program("dray-load")?);
        let mut child = command.args(PROGRAM).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        std::fs::write(cgroup.join("cgroup.procs"), child.id().to_string()).context("failed to move the writer into its cgroup")?;
        let commands = child.stdin.take().context("writer's stdin is not piped")?;
        let answers = BufReader::new(child.stdout.take().context("writer's stdout is not piped")?);
        let mut writer = Writer { cgroup, child, commands, answers };
        writer.pages()?;
        Ok(writer)
    }

    /// Returns the number of pages written so far.
    fn pages(&mut self) -> Result<u32> {
        writeln!(self.commands, "writes")?;
        let mut line = String::new();
        ensure!(self.answers.read_line(&mut line)? > 0, "writer process exited");
        line.trim().parse().with_context(|| line)
    }

    /// Measures pages written per second, calling `meanwhile` every 200 ms.
    fn speed(&mut self, meanwhile: &mut dyn FnMut() -> Result<()>) -> Result<f64> {
        let (before, began) = (self.pages()?, Instant::now());
        while began.elapsed() < ROUND {
            std::thread::sleep(SCANS);
            meanwhile()?;
        }
        Ok(f64::from(self.pages()? - before) / began.elapsed().as_secs_f64())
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
