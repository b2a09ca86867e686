//! `volume backup` and `volume restore`: store volumes in a restic repository.
//!
//! restic runs on the client, so the encryption key never leaves this machine.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context;
use dray_api::Object as _;
use dray_backup::{BackupError, BackupGroup, Repository, RetentionPolicy, Volumes, select_backup};
use dray_client::Client;
use dray_host::clock::unix_ms;

use super::file::{print_imported, receive, send};
use crate::error::{UsageError, bail_usage};
use crate::output::Printer;
use crate::output::text::bytes;
use crate::volume::list;

pub(super) const BACKUP_EXAMPLES: &str = "\
Examples:
  # Create a repository and take the first backup
  export RESTIC_PASSWORD_FILE=~/backup.key
  clusterctl volume backup db-0/data --repo /mnt/backup --init

  # Back up all volumes of the namespace to S3, and keep backups for 7 days
  clusterctl volume backup --all --repo s3:https://s3.example.com/dray --keep-within 7d

Tasks keep running. Each backup is a crash-consistent snapshot of all volumes of a task, and only
changed data is added to the repository. To have the cluster take backups regularly, apply a
BackupSchedule (see docs/data.md).

Requires `restic` on this machine. restic reads the repository password from RESTIC_PASSWORD or
RESTIC_PASSWORD_FILE, and S3 credentials from AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY. Use
`restic snapshots` to list backups and `restic check` to verify them. Keep a copy of the password
elsewhere: backups cannot be restored without it.";

pub(super) const RESTORE_EXAMPLES: &str = "\
Examples:
  # Restore the latest backup
  clusterctl volume restore db-0/data --repo /mnt/backup

  # Restore a specific backup, by its ID from `restic snapshots`
  clusterctl volume restore db-0/data --repo /mnt/backup --snapshot 4f2c9a1b

  # Restore for a different task
  clusterctl volume restore db-0/data --repo /mnt/backup --as test-0

All volumes in the backup are restored together. Existing volumes are never overwritten. If a name
is taken, the new volumes get the next free numeric suffix, and the command prints how to attach
them to the task.";

#[derive(Debug, clap::Args)]
pub(crate) struct BackupArgs {
    /// Volume or task names. All volumes of a task are always backed up together
    #[arg(value_name = "VOLUME", required_unless_present = "all")]
    names: Vec<String>,
    /// Back up the volumes of all tasks in the namespace
    #[arg(long, conflicts_with = "names")]
    all: bool,
    /// restic repository, such as a directory, s3:URL or sftp:HOST:DIR
    #[arg(short, long, value_name = "REPO", env = "RESTIC_REPOSITORY", hide_env_values = true)]
    repo: String,
    /// Create the repository if it does not exist
    #[arg(long)]
    init: bool,
    /// Not supported: apply a BackupSchedule
    #[arg(long, hide = true)]
    every: Option<String>,
    /// Keep this many of the latest backups of each volume and delete older ones
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u32).range(1..))]
    keep: Option<u32>,
    /// Keep the backups of each volume that are newer than this and delete older ones
    #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
    keep_within: Option<Duration>,
}

#[derive(Debug, clap::Args)]
pub(crate) struct RestoreArgs {
    /// Name of the volume or task that was backed up
    #[arg(value_name = "VOLUME")]
    name: String,
    /// restic repository, such as a directory, s3:URL or sftp:HOST:DIR
    #[arg(short, long, value_name = "REPO", env = "RESTIC_REPOSITORY", hide_env_values = true)]
    repo: String,
    /// ID of the backup to restore (default: the latest)
    #[arg(long, value_name = "ID")]
    snapshot: Option<String>,
    /// Restore for a different task, or restore a single volume under a different name
    #[arg(long = "as", value_name = "TASK[/NAME]")]
    restore_as: Option<String>,
}

/// Runs `clusterctl volume backup`. Continues with the other tasks after a failure.
pub(super) async fn backup(
    args: &BackupArgs,
    client: &Client,
    namespace: &str,
    out: &mut Printer,
) -> anyhow::Result<ExitCode> {
    if args.every.is_some() {
        bail_usage!(
            "--every is not supported; to schedule backups, apply a BackupSchedule (see \
             docs/data.md)"
        );
    }

    // Select before opening the repository, so that a mistyped name doesn't create one.
    let mut groups = BackupGroup::select(&volumes(client).await?, &args.names).map_err(explain)?;
    groups.retain(|group| !args.all || dray_model::namespace::of(&group.name) == namespace);
    if groups.is_empty() {
        out.warning(format_args!("the namespace {namespace} has no volumes to back up"));
    }

    let repository = Repository::new(&args.repo);
    if repository.open(args.init).await.map_err(explain)? {
        out.note(format_args!("created repository {}", repository.name()));
    }

    let keep = RetentionPolicy { last: args.keep, within: args.keep_within };
    let mut code = ExitCode::SUCCESS;
    for group in &groups {
        let names = group
            .volumes
            .keys()
            .map(|name| format!("volume/{name}"))
            .collect::<Vec<_>>()
            .join(", ");

        match save(group, &repository, client, out).await {
            Ok(size) => {
                out.line(format_args!("{names} backed up: {} read", bytes(size)))?;
                if let Err(error) = repository.forget_expired(group, keep).await {
                    out.warning(format_args!(
                        "failed to delete expired backups of {names}: {error}"
                    ));
                }
            }
            Err(error) => code = out.failure(&error.context(format!("failed to back up {names}"))),
        }
    }

    Ok(code)
}

async fn save(
    group: &BackupGroup,
    repository: &Repository,
    client: &Client,
    out: &Printer,
) -> anyhow::Result<u64> {
    let mut upload = repository.upload(group)?;
    let size_bytes = match receive(client, &group.name, &mut upload.input, out).await {
        Ok(size_bytes) => size_bytes,
        // Flatten the error: a broken pipe in the cause chain would make `clusterctl` exit
        // silently.
        Err(error) => return Err(upload.abort(format!("{error:#}")).await.into()),
    };
    upload.commit(&volumes(client).await?).await?;
    Ok(size_bytes)
}

/// Runs `clusterctl volume restore`.
pub(super) async fn restore(
    args: &RestoreArgs,
    client: &Client,
    namespace: &str,
    out: &mut Printer,
) -> anyhow::Result<()> {
    let source = dray_model::namespace::of(&args.name);
    if args.restore_as.is_none() && ![source, dray_model::namespace::DEFAULT].contains(&namespace) {
        let short = dray_model::namespace::short(&args.name);
        let message = format!(
            "the backup is from the namespace {source}; add `--as {short}` to restore it into \
             {namespace}, or use `-n {source}`"
        );
        return Err(UsageError(message).into());
    }

    let repository = Repository::new(&args.repo);
    let snapshots = repository.snapshots().await.map_err(explain);
    let snapshots =
        snapshots.with_context(|| format!("failed to open repository {}", repository.name()))?;
    let snapshot = select_backup(&args.name, args.snapshot.as_deref(), &snapshots, unix_ms())
        .map_err(explain)?;
    out.line(format_args!("restoring backup {}", snapshot.describe()))?;

    let (restic, data) = repository.download(snapshot)?;
    let task =
        args.name.split_once('/').filter(|_| snapshot.volumes().len() > 1).map(|(task, _)| task);
    let name = args.restore_as.as_deref().or(task).unwrap_or(&args.name);
    let sent = send(client, name, data).await;

    // If restic failed, the node received a truncated stream.
    let cause = restic.wait().await.err().map(|error| format!(" ({error})")).unwrap_or_default();
    let volumes = sent.with_context(|| {
        format!("failed to restore {name} from backup {}{cause}", snapshot.short_id)
    })?;
    print_imported(name, &volumes, namespace, out)
}

async fn volumes(client: &Client) -> anyhow::Result<Volumes> {
    Ok(list(client)
        .await?
        .iter()
        .map(|volume| (volume.name().to_owned(), volume.created_ms()))
        .collect())
}

fn explain(error: BackupError) -> anyhow::Error {
    match error {
        BackupError::NoRepository { .. } => {
            UsageError(format!("{error}; if the location is correct, use --init to create it"))
                .into()
        }
        BackupError::Usage(message) => UsageError(message).into(),
        BackupError::Failed(_) => error.into(),
    }
}
