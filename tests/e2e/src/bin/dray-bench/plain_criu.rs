//! Baseline for the migration benchmark: the same application in plain namespaces, migrated with
//! plain CRIU (`tests/e2e/by-hand.sh`).

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use dray_e2e::client::{ClientStats, CounterClient, CounterConfig, REQUEST_INTERVAL, now_us};
use dray_e2e::cluster::repository;

use crate::report::millis;

/// Timings of plain-CRIU migrations in milliseconds, one sample per migration.
#[derive(Debug, Default)]
pub(crate) struct PlainCriuTimings {
    /// Downtime: the client's longest wait for a reply.
    pub(crate) downtimes: Vec<f64>,
    /// Freeze time: from the first unanswered request until the application resumed. The client
    /// sends a request every millisecond.
    pub(crate) freezes: Vec<f64>,
    /// Total time from the start of the dump, including CRIU's startup, to the end of the
    /// migration.
    pub(crate) totals: Vec<f64>,
}

/// Two hosts simulated with namespaces, removed on drop.
struct Machines<'a>(&'a Path);

/// Migrates an application with `mib` MiB of memory back and forth, `moves` times.
pub(crate) fn measure(migrations: u32, mib: u32) -> Result<PlainCriuTimings> {
    let dir = tempfile::tempdir().context("failed to create a temporary directory")?;
    let root = dir.path().join("image");
    dray_e2e::load::build_rootfs("dray-load", &root)?;

    let machines = Machines(dir.path());
    let size = format!("--mib={mib}");
    machines.run(&["up"], &[&root, "/bin/dray-load".as_ref(), size.as_ref()])?;

    let client = CounterClient::start(CounterConfig {
        netns: Some("/run/netns/dray-hand-c".into()),
        address: ([10, 88, 100, 1], 6379).into(),
        key: "counter".into(),
        interval: REQUEST_INTERVAL,
        limit: Duration::from_secs(600),
    })?;

    let mut measured = PlainCriuTimings::default();
    for number in 0..migrations {
        let way = if number % 2 == 0 { ["a", "b"] } else { ["b", "a"] };
        measured.add(&machines, way, &client)?;
        std::thread::sleep(Duration::from_millis(300));
    }

    ensure!(client.stop().errors.is_empty(), "client saw errors during the plain CRIU baseline");
    Ok(measured)
}

impl PlainCriuTimings {
    /// Runs one migration and records its timings.
    fn add(
        &mut self,
        machines: &Machines<'_>,
        way: [&str; 2],
        client: &CounterClient,
    ) -> Result<()> {
        let from_us = now_us();
        let printed = machines.run(&["move"], &way.map(Path::new))?;

        // With exponential backoff, TCP may wait up to twice as long as it already has.
        client.wait_for_progress(Duration::from_secs(60))?;
        let (resumed_us, took_us) =
            printed.trim().split_once(' ').with_context(|| format!("{printed:?}"))?;
        let tally = client.stats();
        self.downtimes.push(millis(tally.max_latency_us(from_us, now_us())));
        self.freezes.push(millis(freeze_us(&tally, from_us, resumed_us.parse()?)));
        self.totals.push(millis(took_us.parse()?));

        Ok(())
    }
}

/// Returns the client's longest wait up to the moment the application resumed. Any later wait is
/// caused by the network.
fn freeze_us(tally: &ClientStats, from_us: u64, resumed_us: u64) -> u64 {
    let since = tally.stalls.iter().filter(|stall| stall.at_us >= from_us);
    since.map(|stall| stall.took_us.min(resumed_us.saturating_sub(stall.at_us))).max().unwrap_or(0)
}

impl Machines<'_> {
    /// Runs `by-hand.sh COMMAND DIR ARGUMENTS...` and returns its stdout.
    fn run(&self, command: &[&str], arguments: &[&Path]) -> Result<String> {
        let script = repository().join("tests/e2e/by-hand.sh");
        let mut shell = Command::new(script);
        shell
            .args(command)
            .arg(self.0)
            .args(arguments)
            .stdin(Stdio::null())
            .stderr(Stdio::inherit());

        let output = shell.output().context("failed to run by-hand.sh")?;
        ensure!(output.status.success(), "by-hand.sh {command:?} failed: {}", output.status);
        String::from_utf8(output.stdout).context("output of by-hand.sh is not UTF-8")
    }
}

impl Drop for Machines<'_> {
    fn drop(&mut self) {
        if let Err(error) = self.run(&["down"], &[]) {
            eprintln!("{error:#}");
        }
    }
}

#[cfg(test)]
mod tests {
    use dray_e2e::client::SlowReply;

    use super::*;

    #[test]
    fn freeze_time_ends_at_resume() {
        let stall = |at_us, took_us| SlowReply { at_us, took_us };
        for (stalls, freeze) in [
            (vec![stall(90, 500), stall(200, 300)], 250),
            (vec![stall(200, 900)], 250),
            (vec![stall(200, 240), stall(445, 900)], 240),
            (vec![stall(460, 900)], 0),
        ] {
            let tally = ClientStats { stalls, ..ClientStats::default() };
            assert_eq!(freeze_us(&tally, 100, 450), freeze, "{tally:?}");
        }
    }
}
