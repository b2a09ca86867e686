//! Backups of the cluster's state. Every scheduler writes its own, so they need neither a leader
//! nor a quorum.

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result};
use dray_host::clock::unix_ms;
use dray_host::file::replace_file_durably;
use dray_pki::backup::Summary;
use dray_scheduler_core::State;
use dray_scheduler_core::codec::RELEASE;
use dray_scheduler_core::consensus::Backup;
use tokio::task::spawn_blocking;

use crate::cluster::Cluster;
use crate::config::StateBackup;

/// Interval between checks whether a backup is due, and so between retries. A backup is up to this
/// late, but a failing one isn't repeated in a tight loop.
const POLL_INTERVAL: Duration = Duration::from_secs(30);
/// Timeout for the command that copies a backup elsewhere. Generous: `BACKUP_BYTES_MAX` takes about
/// this long at 2 MB/s.
const COPY_TIMEOUT: Duration = Duration::from_mins(10);
const EXTENSION: &str = ".backup";

/// Returns a backup file of this scheduler's state. Blocks for as long as a Raft snapshot takes.
///
/// # Errors
/// Fails if the scheduler has no data.
pub fn sealed_snapshot(cluster: &Cluster) -> Result<Vec<u8>> {
    let key = cluster.vault().key();
    let draft = cluster.handle().draft();
    let summary = cluster.handle().view(summarize).context("this scheduler has no data")?;
    Ok(key.seal_backup(summary, draft.finish()?.bytes.to_vec())?)
}

/// Decrypts and decodes a backup file. Blocks.
///
/// # Errors
/// Fails if this scheduler can't restore the file.
pub fn open(cluster: &Cluster, file: &mut [u8]) -> Result<(Summary, Backup)> {
    let (summary, contents) = cluster.vault().key().open_backup(file)?;
    let backup = Backup::decode(contents, &cluster.handle().config());
    let backup = backup.with_context(|| {
        format!("the backup, from release {}, doesn't fit this scheduler", summary.release)
    })?;
    Ok((summary, backup))
}

fn summarize(state: &State) -> Option<Summary> {
    Some(Summary {
        cluster: state.identity().cluster()?,
        index: state.applied(),
        created_ms: unix_ms(),
        release: RELEASE.into(),
        nodes: state.nodes().len(),
        workloads: state.workloads().len(),
        tasks: state.tasks().len(),
    })
}

/// Writes the scheduled backups. Never returns, unless they are disabled.
pub async fn run(cluster: Cluster, settings: StateBackup, data_dir: PathBuf) {
    if settings.keep == 0 {
        return;
    }

    let mut copied = None;
    loop {
        tokio::time::sleep(POLL_INTERVAL.min(settings.interval)).await;
        let error = back_up(&cluster, &settings, &data_dir, &mut copied)
            .await
            .err()
            .map(|error| format!("{error:#}"));
        if let Some(error) = &error {
            tracing::error!("failed to back up the cluster's state: {error}");
        }
        cluster.record_backup_error(error.unwrap_or_default());
    }
}

/// Writes a backup if one is due, and runs `copy_command` on the newest backup. `copied` remembers
/// the last file that was copied, so that each is copied once.
async fn back_up(
    cluster: &Cluster,
    settings: &StateBackup,
    data_dir: &Path,
    copied: &mut Option<PathBuf>,
) -> Result<()> {
    let own_cluster = cluster.clone();
    let own_settings = settings.clone();
    spawn_blocking(move || write_if_due(&own_cluster, &own_settings)).await??;

    let Some(command) = &settings.copy_command else { return Ok(()) };
    let mut oldest_first = list_oldest_first(&settings.dir, &file_name_prefix(cluster))?;
    if let Some((_, newest)) = oldest_first.pop()
        && copied.as_ref() != Some(&newest)
    {
        copy(command, &newest, data_dir)
            .await
            .context("`copy_command` failed; see the scheduler's log")?;
        *copied = Some(newest);
    }
    Ok(())
}

async fn copy(script: &str, backup: &Path, data_dir: &Path) -> Result<()> {
    let mut command = tokio::process::Command::new("sh");
    command
        .args(["-c", script])
        .env("DRAY_BACKUP", backup)
        .current_dir(data_dir)
        .kill_on_drop(true);

    let status = tokio::time::timeout(COPY_TIMEOUT, command.status()).await??;
    anyhow::ensure!(status.success(), "{status}");
    Ok(())
}

/// Writes a backup unless there is one younger than `interval`, and then deletes all but the newest
/// `keep`.
fn write_if_due(
    cluster: &Cluster,
    StateBackup { dir, interval, keep, .. }: &StateBackup,
) -> Result<()> {
    // A state on hold may be outdated, and must not displace better backups.
    let is_empty_or_on_hold = cluster
        .handle()
        .view(|state| state.identity().cluster().is_none() || state.identity().is_on_hold());
    if is_empty_or_on_hold {
        return Ok(());
    }

    let prefix = file_name_prefix(cluster);
    let earlier = list_oldest_first(dir, &prefix)
        .with_context(|| format!("failed to list {}", dir.display()))?;
    if earlier.iter().any(|(written, _)| written.elapsed().is_ok_and(|age| age < *interval)) {
        return Ok(());
    }

    let time =
        humantime::format_rfc3339_seconds(SystemTime::now()).to_string().replace([':', '-'], "");
    let path = dir.join(format!("{prefix}{time}{EXTENSION}"));
    replace_file_durably(&path, &sealed_snapshot(cluster)?)
        .with_context(|| format!("failed to write {}", path.display()))?;
    tracing::info!(path = %path.display(), "backed up the cluster's state");

    // The new backup counts as one of the `keep`. It may have overwritten one of the same name.
    let newest_first = earlier.iter().rev().map(|(_, old)| old).filter(|old| **old != path);
    for old in newest_first.skip(keep - 1) {
        std::fs::remove_file(old).with_context(|| format!("failed to remove {}", old.display()))?;
    }

    Ok(())
}

/// Returns when this scheduler's newest scheduled backup was written.
pub fn newest(cluster: &Cluster, settings: &StateBackup) -> Option<SystemTime> {
    Some(list_oldest_first(&settings.dir, &file_name_prefix(cluster)).ok()?.pop()?.0)
}

/// Files of other clusters and schedulers in the same directory are left alone.
fn file_name_prefix(cluster: &Cluster) -> String {
    format!("{}-scheduler-{}-", cluster.cluster_id(), cluster.id())
}

/// Returns the backups whose names start with `prefix`, oldest first.
fn list_oldest_first(dir: &Path, prefix: &str) -> std::io::Result<Vec<(SystemTime, PathBuf)>> {
    std::fs::create_dir_all(dir)?;
    let mut files = Vec::new();
    for entry in dir.read_dir()? {
        let entry = entry?;
        if entry
            .file_name()
            .to_str()
            .is_some_and(|name| name.starts_with(prefix) && name.ends_with(EXTENSION))
        {
            files.push((entry.metadata()?.modified()?, entry.path()));
        }
    }

    files.sort();
    Ok(files)
}
