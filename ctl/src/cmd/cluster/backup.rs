//! `cluster backup`, `verify-backup` and `restore`: save and restore the cluster's state.

use std::path::Path;
use std::process::ExitCode;

use anyhow::Context as _;
use dray_client::{Client, RetryPolicy};
use dray_pki::authority::ClusterKey;
use dray_proto::time::WireTime as _;
use dray_proto::v1::cluster_service_client::ClusterServiceClient;
use dray_proto::v1::restore_cluster_request::Message;
use dray_proto::v1::{BackupClusterRequest, RestoreClusterRequest, RestoreClusterStart};
use futures::stream::BoxStream;
use tokio_stream::StreamExt as _;

use super::recovery::{join_or_none, show_how_to_resume};
use crate::cluster_status;
use crate::cmd::EXIT_INTERRUPTED;
use crate::connection::NO_ATTEMPT_TIMEOUT;
use crate::output::describe::fields;
use crate::output::text::{bytes, count, dry_suffix, rfc3339};
use crate::output::{Format, Printer};
use crate::stream::{download, upload};

pub(super) const BACKUP_HELP: &str = "\
Examples:
  clusterctl cluster backup cluster.backup

A backup has workloads, secrets, users and nodes, but no volumes: see `clusterctl volume backup`.
It is encrypted with the cluster key. Every scheduler also writes one each hour.";

pub(super) const VERIFY_HELP: &str = "\
Examples:
  clusterctl cluster verify-backup cluster.backup --cluster-key cluster.key";

pub(super) const RESTORE_HELP: &str = "\
Examples:
  # After all schedulers are lost: on the machine of one with an empty data directory
  clusterctl cluster restore cluster.backup

A restore stops no task: the cluster waits on hold for `clusterctl cluster resume`. See
docs/recovery.md.";

/// Downloads a backup of the cluster's state to `path`. It comes from the most up-to-date
/// scheduler, so this also works without a quorum.
pub(super) async fn create(
    path: &Path,
    client: &Client,
    out: &mut Printer,
) -> anyhow::Result<ExitCode> {
    let (best_scheduler, status) = cluster_status::best_scheduler_and_status(client).await?;
    let client = best_scheduler.as_ref().unwrap_or(client);
    let open = async |channel| {
        ClusterServiceClient::new(channel).backup_cluster(BackupClusterRequest {}).await
    };
    let chunks = client.call_with(RetryPolicy::FailFast, NO_ATTEMPT_TIMEOUT, open).await?;

    // `None` means that the user has pressed Ctrl-C.
    let Some(size) = download::save(chunks, path, out).await? else {
        return Ok(EXIT_INTERRUPTED.into());
    };

    if !crate::render::status::has_leader(&status) {
        out.warning("the cluster has no leader, so the backup may lack the latest changes");
    }

    out.line(format_args!(
        "cluster {} backed up: {}, {}",
        status.cluster_id,
        path.display(),
        bytes(size)
    ))?;

    Ok(ExitCode::SUCCESS)
}

/// Checks that the backup at `path` is intact and opens with the cluster key in `key_file`, and
/// prints its summary.
pub(super) fn verify(
    path: &Path,
    key_file: &Path,
    format: Format,
    out: &mut Printer,
) -> anyhow::Result<()> {
    let read = |path: &Path| {
        std::fs::read(path).with_context(|| format!("failed to read {}", path.display()))
    };
    let (summary, _contents) = ClusterKey::load(key_file)?
        .open_backup(&mut read(path)?)
        .with_context(|| path.display().to_string())?;

    if let Format::Data(encoding) = format {
        let mut json = serde_json::to_value(&summary)?;
        // The ID serializes as a number, but users know it in hexadecimal.
        json["cluster"] = summary.cluster.to_string().into();
        return out.data(encoding, &json);
    }

    out.line(format_args!("{} is intact", path.display()))?;
    let contents = [
        count(summary.nodes, "node"),
        count(summary.workloads, "workload"),
        count(summary.tasks, "task"),
    ]
    .join(", ");

    let rows = [
        ("Cluster", summary.cluster.to_string()),
        ("Taken", rfc3339(summary.created_ms)),
        ("Release", summary.release),
        ("Contents", contents),
    ];
    Ok(out.line(fields(&rows).trim_end())?)
}

/// Uploads a backup to one scheduler, which restores the cluster from it. Then shows how to resume
/// the cluster, which is on hold.
pub(super) async fn restore(
    path: &Path,
    validate_only: bool,
    client: &Client,
    out: &mut Printer,
) -> anyhow::Result<ExitCode> {
    let size = upload::checked_size(path)?;

    // This client talks to only one scheduler, so that a retry can't create a second cluster.
    let scheduler = cluster_status::scheduler_for_new_cluster(client).await?;
    let send = async |channel, chunks: BoxStream<'static, _>| {
        let start = tokio_stream::once(Message::Start(RestoreClusterStart { validate_only }));
        let requests = start
            .chain(chunks.map(Message::Chunk))
            .map(|message| RestoreClusterRequest { message: Some(message) });
        ClusterServiceClient::new(channel).restore_cluster(requests).await
    };
    let restored = upload::send(&scheduler, path, size, send, out).await?;

    out.line(format_args!(
        "cluster {} restored as of {}{}; removed schedulers: {}",
        restored.cluster_id,
        rfc3339(restored.taken_at.ms()),
        dry_suffix(validate_only),
        join_or_none(&restored.removed_schedulers)
    ))?;

    if validate_only {
        return Ok(ExitCode::SUCCESS);
    }
    show_how_to_resume(&scheduler, out).await
}
