//! Runs the backups of all backup schedules while this scheduler is the Raft leader.
//!
//! [`dray_scheduler_core::backups`] decides what is due. The repository has the last word: if it
//! has a recent backup, such as one that the previous leader couldn't record, no other is taken.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use dray_backup::{BackupError, BackupGroup, Repository, RetentionPolicy, Upload, Volumes};
use dray_host::clock::unix_ms;
use dray_model::event::shorten;
use dray_model::object::backup::BackupResult;
use dray_scheduler_core::State;
use dray_scheduler_core::backups::{self, Backup};
use futures::StreamExt as _;
use tokio::io::AsyncWriteExt as _;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use crate::api::Api;
use crate::cluster::Cluster;

const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// How long a node or a repository may make no progress.
const IDLE_TIMEOUT: Duration = Duration::from_mins(10);
/// A slower backup fails, because the others to its repository wait for it.
const BYTES_PER_SECOND_MIN: u64 = 256 << 10;
/// Timeout for deleting expired backups, which may rewrite much of the repository.
const PRUNE_TIMEOUT: Duration = Duration::from_hours(6);
const ERROR_BYTES_MAX: usize = 512;

/// What running a backup needs.
#[derive(Debug, Clone)]
pub struct Backups {
    pub cluster: Cluster,
    pub api: Api,
    /// The directories in which local repositories may be.
    pub dirs: Vec<PathBuf>,
}

impl Backups {
    /// Runs until the Raft replica stops.
    pub async fn run(self) {
        // restic tests whether a lock is stale by sending SIGHUP to the process ID in it, which may
        // be ours.
        if let Err(error) = signal(SignalKind::hangup()) {
            return tracing::error!(
                %error,
                "scheduled backups are off: failed to install the SIGHUP handler"
            );
        }

        // Canceling `lead` kills every restic.
        self.cluster.while_leading(|| self.lead()).await;
    }

    async fn lead(&self) {
        let mut running: Vec<(Backup, AbortOnDropHandle<()>)> = Vec::new();
        loop {
            // In this order, the state has the result of each finished backup.
            running.retain(|(_, job)| !job.is_finished());
            let active = backups::active(&self.state());
            running
                .retain(|(backup, _)| active.iter().any(|current| current.inputs == backup.inputs));

            let busy: Vec<&Backup> = running.iter().map(|(backup, _)| backup).collect();
            let due: Vec<Backup> =
                backups::to_start(&active, &busy, unix_ms()).into_iter().cloned().collect();
            for backup in due {
                let job = tokio::spawn(self.clone().attempt(backup.clone()));
                running.push((backup, AbortOnDropHandle::new(job)));
            }

            sleep(CHECK_INTERVAL).await;
        }
    }

    fn state(&self) -> State {
        self.cluster.handle().view(State::clone)
    }

    async fn attempt(self, backup: Backup) {
        let mut result = BackupResult { inputs: backup.inputs, ..backup.last.clone() };
        result.error = self.back_up(&backup, &mut result).await.err().map(explain);
        result.attempt_ms = unix_ms();

        let Backup { schedule, task, .. } = &backup;
        tracing::info!(schedule, %task, error = result.error, "attempted a backup");
        let Some(op) = backups::record(&self.state(), &backup, result) else { return };
        if let Err(error) = self.cluster.propose_as_leader(op).await {
            tracing::warn!(schedule, %task, %error, "failed to record the result of a backup");
        }
    }

    async fn back_up(&self, backup: &Backup, result: &mut BackupResult) -> Result<()> {
        let Backup { schedule, spec, secret, task, volumes, .. } = backup;
        let sealed = self.state().secret(secret).context("the secret was deleted")?.values.clone();
        let entries = self.cluster.vault().open(secret, &sealed)?;
        let repository = Repository::confined(&spec.repository, entries, &self.dirs)?;
        let cluster = self.cluster.handle().cluster_id().context("the cluster has no ID")?;
        let owner = Some(format!("{cluster}/{schedule}"));
        let group = BackupGroup { name: task.to_string(), volumes: volumes.clone(), owner };

        match unless_idle(repository.open(backup.may_create))
            .await
            .context("the repository doesn't respond")?
        {
            Err(error @ BackupError::NoRepository { .. }) if spec.create_repository => {
                bail!(
                    "{error}; it has had backups, so it isn't created again unless you delete and \
                     apply this schedule"
                )
            }
            opened => opened?,
        };

        let snapshots = unless_idle(repository.snapshots()).await??;
        let now_ms = unix_ms();
        let recent = group.latest_within(&snapshots, spec.interval, now_ms);
        drop(snapshots);

        if let Some(taken_ms) = recent {
            result.success_ms = taken_ms;
        } else {
            let limit =
                IDLE_TIMEOUT + Duration::from_secs(backup.size_bytes / BYTES_PER_SECOND_MIN);
            let saved = timeout(limit, self.save(&repository, &group, backup.size_bytes)).await;
            result.size_bytes = saved.context("the node or the repository is too slow")??;
            result.success_ms = now_ms;
        }

        result.repository.clone_from(&spec.repository);
        let keep = RetentionPolicy { last: backup.keep_last(), within: spec.keep_within };
        let forgotten = async {
            anyhow::Ok(timeout(PRUNE_TIMEOUT, repository.forget_expired(&group, keep)).await??)
        };
        forgotten.await.context("the backup is stored, but expired ones could not be deleted")
    }

    /// Stores a backup, and returns its size.
    async fn save(
        &self,
        repository: &Repository,
        group: &BackupGroup,
        volume_bytes: u64,
    ) -> Result<u64> {
        let mut upload = repository.upload(group)?;
        let size_bytes = match self.export(&group.name, volume_bytes, &mut upload).await {
            Ok(size_bytes) => size_bytes,
            Err(error) => return Err(upload.abort(format!("{error:#}")).await.into()),
        };
        self.cluster.local_read_index().await?;

        let current: Volumes = self
            .state()
            .volumes()
            .records()
            .iter()
            .map(|(id, volume)| (id.to_string(), volume.created_ms))
            .collect();
        unless_idle(upload.commit(&current)).await??;

        Ok(size_bytes)
    }

    async fn export(&self, task: &str, volume_bytes: u64, upload: &mut Upload<'_>) -> Result<u64> {
        let failed =
            |status: tonic::Status| anyhow!("failed to export the volumes: {}", status.message());
        let mut chunks = unless_idle(self.api.export(task, false)).await?.map_err(failed)?;
        let mut size_bytes = 0;
        while let Some(chunk) = unless_idle(chunks.next()).await? {
            let data = chunk.map_err(failed)?.data;
            unless_idle(upload.input.write_all(&data))
                .await?
                .context("failed to write to restic")?;
            size_bytes += data.len() as u64;

            // The factor allows for the stream's framing.
            ensure!(
                size_bytes / 2 <= volume_bytes,
                "the node sent more data than the volumes hold"
            );
        }

        ensure!(size_bytes > 0, "failed to export the volumes: the node sent no data");
        Ok(size_bytes)
    }
}

async fn unless_idle<T>(step: impl Future<Output = T>) -> Result<T> {
    timeout(IDLE_TIMEOUT, step)
        .await
        .map_err(|_| anyhow!("no progress for {} minutes", IDLE_TIMEOUT.as_secs() / 60))
}

/// Formats an error as one short line.
fn explain(error: anyhow::Error) -> String {
    let mut text = format!("{error:#}").split_whitespace().collect::<Vec<_>>().join(" ");
    if let Some(BackupError::NoRepository { .. }) = error.downcast_ref() {
        text.push_str("; if the location is correct, set `createRepository: true`");
    }
    shorten(&mut text, ERROR_BYTES_MAX);
    text
}
