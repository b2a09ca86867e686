//! Profiles CRIU's dump and restore by running one extra migration with verbose logging.

use super::fixture::MigrationFixture;
use super::steps::StepDurations;
use crate::report::millis;
use anyhow::{Context, Result};
use dray_e2e::cluster::repository;
use dray_e2e::criu_log::gaps;
use std::fmt::Write as _;
use std::path::{Path, PathBuf};

/// Number of gaps (intervals between log lines) to print for each log.
const TOP_GAPS: usize = 10;

/// Runs one extra migration and returns a report of where CRIU spent its time.
pub(crate) fn profile_migration(scene: &mut MigrationFixture<'_>) -> Result<String> {
    let logs = scene.cluster.criu_logs();
    std::fs::create_dir(&logs).with_context(|| logs.display().to_string())?;
    let cost = scene.migrate_once()?;
    let mut steps = StepDurations::default();
    steps.add(&cost.migration);
    let mut report = format!(
        "Extra migration with verbose CRIU logging (slower): downtime {:.1} ms, freeze {:.1} ms\n{}\n",
        millis(cost.downtime_us),
        millis(cost.migration.freeze_us),
        steps.render()
    );
    for name in ["dump.log", "restore.log"] {
        let kept = save_log(&logs, name, &scene.case.name())?;
        report.push_str(&format_longest_gaps(&kept)?);
    }
    std::fs::remove_dir_all(&logs).with_context(|| logs.display().to_string())?;
    Ok(report)
}

/// Copies a CRIU log from the one instance that has it to `target/bench/criu`, where it outlives the cluster.
fn save_log(logs: &Path, name: &str, case: &str) -> Result<PathBuf> {
    let dir = repository().join("target/bench/criu").join(case);
    std::fs::create_dir_all(&dir).with_context(|| dir.display().to_string())?;
    let instances = std::fs::read_dir(logs)?.collect::<std::io::Result<Vec<_>>>()?;
    let log = instances.iter().map(|instance| instance.path().join(name)).find(|path| path.exists());
    let log = log.with_context(|| format!("{name} not found under {}", logs.display()))?;
    let kept = dir.join(name);
    std::fs::copy(log, &kept).with_context(|| kept.display().to_string())?;
    Ok(kept)
}

fn format_longest_gaps(log: &Path) -> Result<String> {
    let text = String::from_utf8_lossy(&std::fs::read(log)?).into_owned();
    let gaps = gaps(&text);
    let shown = log.canonicalize()?;
    let mut report = format!("{}: longest of {} gaps between log lines:\n", shown.display(), gaps.len());
    gaps.iter().take(TOP_GAPS).try_for_each(|gap| writeln!(report, "{gap}"))?;
    Ok(report)
}
