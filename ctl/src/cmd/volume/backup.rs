//! `volume backup`, `list-backups` and `restore`: use the repository of a backup schedule.

use std::process::ExitCode;

use anyhow::{Context as _, bail, ensure};
use dray_api::Object as _;
use dray_api::json::Json;
use dray_api::wait::{RUN_COMPLETED, Verdict};
use dray_client::{CallError, Client, RetryPolicy, Selection, request_id};
use dray_model::namespace;
use dray_proto::time::WireTime as _;
use dray_proto::v1::backup_schedule_service_client::BackupScheduleServiceClient;
use dray_proto::v1::volume_service_client::VolumeServiceClient;
use dray_proto::v1::{
    BackupSchedule, ListVolumeBackupsRequest, ListVolumeBackupsResponse, RestoreVolumeRequest,
    RestoreVolumeResponse, RunBackupScheduleRequest, TaskBackup, VolumeBackup,
};

use super::file::print_imported;
use crate::connection::NO_ATTEMPT_TIMEOUT;
use crate::error::bail_usage;
use crate::object::Object;
use crate::output::progress::Spinner;
use crate::output::text::{bytes, dry_suffix, rfc3339};
use crate::output::{Format, Printer, style};
use crate::wait::{EXIT_INTERRUPTED, WaitFlags, WatchCache, unless_interrupted, with_timeout};

/// How many digits of a backup's ID are shown, as by restic.
const SHORT_ID_LEN: usize = 8;
/// How often a restore starts, if its scheduler keeps failing in the middle. Enough for a failover,
/// and few because each attempt starts over.
const RESTORE_ATTEMPTS_MAX: u32 = 3;

pub(super) const BACKUP_EXAMPLES: &str = "\
Examples:
  clusterctl volume backup nightly

A BackupSchedule names the repository and selects the volumes (see docs/backups.md). This command
also works while the schedule is suspended. Ctrl-C only stops waiting: the cluster continues.";

pub(super) const LIST_EXAMPLES: &str = "\
Examples:
  clusterctl volume list-backups nightly

The list has all backups of the schedule's namespace, also those of other schedules and clusters.";

pub(super) const RESTORE_EXAMPLES: &str = "\
Examples:
  # Restore the latest backup
  clusterctl volume restore db-0 --schedule nightly

  # Restore a specific backup, by its ID from `volume list-backups`
  clusterctl volume restore db-0 --schedule nightly --backup 4f2c9a1b

  # Restore for a different task
  clusterctl volume restore db-0 --schedule nightly --as test-0

All volumes in the backup are restored together, and appear only once they are complete. Existing
volumes are never overwritten. If a name is taken, the new volumes get the next free numeric suffix,
and the command prints how to attach them to the task. Ctrl-C cancels the restore.";

#[derive(Debug, clap::Args)]
pub(crate) struct BackupArgs {
    /// Backup schedule to run
    #[arg(value_name = "SCHEDULE")]
    schedule: String,
    #[command(flatten)]
    wait: WaitFlags,
    /// Output format
    #[arg(short, long, default_value = "table")]
    output: Format,
}

#[derive(Debug, clap::Args)]
pub(crate) struct ListArgs {
    /// Backup schedule whose repository to read
    #[arg(value_name = "SCHEDULE")]
    schedule: String,
    /// Output format
    #[arg(short, long, default_value = "table")]
    output: Format,
}

#[derive(Debug, clap::Args)]
pub(crate) struct RestoreArgs {
    /// Name of the volume or task that was backed up
    #[arg(value_name = "VOLUME")]
    name: String,
    /// Backup schedule whose repository has the backup, in the namespace of VOLUME
    #[arg(long, value_name = "NAME")]
    schedule: String,
    /// ID of the backup to restore (default: the latest)
    #[arg(long, value_name = "ID")]
    backup: Option<String>,
    /// Restore for a different task, or restore a single volume under a different name
    #[arg(long = "as", value_name = "TASK[/NAME]")]
    restore_as: Option<String>,
    /// Only show which backup would be restored
    #[arg(long)]
    dry_run: bool,
    /// Output format
    #[arg(short, long, default_value = "table")]
    output: Format,
}

/// Runs `clusterctl volume backup`.
pub(super) async fn backup(
    args: &BackupArgs,
    client: &Client,
    out: &mut Printer,
) -> anyhow::Result<ExitCode> {
    let name = &args.schedule;
    let request = RunBackupScheduleRequest {
        name: name.clone(),
        request_id: request_id(),
        validate_only: false,
    };
    let mut schedule = client
        .call(async |channel| {
            BackupScheduleServiceClient::new(channel).run_backup_schedule(request.clone()).await
        })
        .await?;

    if args.wait.is_enabled() {
        let waiting = with_timeout(client, "waiting for the backups", out, async |out| {
            wait_for_run(client, name, out).await
        });
        let Some(completed) = unless_interrupted(waiting).await? else {
            out.note(format_args!("interrupted; backupschedule/{name} continues in the cluster"));
            return Ok(EXIT_INTERRUPTED.into());
        };
        schedule = completed;
    }

    if !args.output.is_human_readable() {
        out.objects(&[Object::BackupSchedule(schedule)], style(args.output))?;
    } else if args.wait.is_enabled() {
        for status in task_backups(&schedule).filter(|status| status.last_success_at.is_some()) {
            out.line(format_args!("task/{} backed up", status.task))?;
        }
    } else {
        out.line(format_args!("backupschedule/{name} started"))?;
    }

    Ok(ExitCode::SUCCESS)
}

/// Shows the progress of a backup schedule's current run, and returns the schedule once that has
/// completed.
async fn wait_for_run(
    client: &Client,
    name: &str,
    out: &mut Printer,
) -> anyhow::Result<BackupSchedule> {
    let selection = Selection::any_of("name", [name]);
    let mut schedules = WatchCache::<BackupSchedule>::open(client, selection).await?;
    let mut spinner = Spinner::new(out);

    loop {
        let schedule = schedules.objects.get(name);
        let schedule = schedule.with_context(|| format!("backupschedule/{name} was deleted"))?;
        let condition = schedule.condition(RUN_COMPLETED).context("the schedule has no status")?;
        let pending_reason = match Verdict::from(condition) {
            Verdict::Met(_) => return Ok(schedule.clone()),
            Verdict::Failed(why) => bail!("failed to back up {why}"),
            Verdict::Pending(pending_reason) => pending_reason,
        };

        let message = match task_backups(schedule).find(|backup| backup.read_bytes > 0) {
            Some(running) => {
                format!("backing up {}: {} read", running.task, bytes(running.read_bytes))
            }
            None => pending_reason,
        };
        spinner.set_message(out, message);
        schedules.changed().await?;
    }
}

fn task_backups(schedule: &BackupSchedule) -> impl Iterator<Item = &TaskBackup> {
    schedule.status.iter().flat_map(|status| &status.tasks)
}

/// Runs `clusterctl volume list-backups`.
pub(super) async fn list(
    args: &ListArgs,
    client: &Client,
    out: &mut Printer,
) -> anyhow::Result<()> {
    let backups = fetch_backups(client, &args.schedule).await?;
    match args.output {
        Format::Data(encoding) => return out.data(encoding, &encoding.adapt(Json::of(&backups))),
        Format::Name => {
            for backup in &backups.items {
                out.line(&backup.id)?;
            }
        }
        Format::Table | Format::Wide if backups.items.is_empty() => {
            let schedule_namespace = namespace::of(&args.schedule);
            out.note(format_args!(
                "the repository has no backups of the namespace {schedule_namespace}"
            ));
        }
        Format::Table | Format::Wide => {
            let heading = ["ID", "TAKEN", "VOLUMES", "VOLUMES CREATED"];
            out.table(&heading, backups.items.iter().map(row))?;
        }
    }

    if !backups.other_namespaces.is_empty() {
        let others = backups.other_namespaces.join(", ");
        out.note(format_args!("a schedule in one of these namespaces would list more: {others}"));
    }

    Ok(())
}

/// Fetches all pages of a schedule's backups.
async fn fetch_backups(client: &Client, name: &str) -> anyhow::Result<ListVolumeBackupsResponse> {
    // Each page takes a listing of the whole repository.
    let mut request =
        ListVolumeBackupsRequest { name: name.into(), page_size: u32::MAX, ..Default::default() };

    let mut items = Vec::new();
    loop {
        let fetch = async |channel| {
            BackupScheduleServiceClient::new(channel).list_volume_backups(request.clone()).await
        };
        let mut page = client.call_with(RetryPolicy::FailFast, NO_ATTEMPT_TIMEOUT, fetch).await?;
        items.append(&mut page.items);
        if page.next_page_token.is_empty() {
            return Ok(ListVolumeBackupsResponse { items, ..page });
        }

        request.page_token = page.next_page_token;
    }
}

fn row(backup: &VolumeBackup) -> Vec<String> {
    vec![
        short_id(backup).into(),
        rfc3339(backup.taken_at.ms()),
        backup.volumes.join(","),
        rfc3339(backup.volumes_created_at.ms()),
    ]
}

fn short_id(backup: &VolumeBackup) -> &str {
    backup.id.get(..SHORT_ID_LEN).unwrap_or(&backup.id)
}

/// Runs `clusterctl volume restore`.
pub(super) async fn restore(
    args: &RestoreArgs,
    client: &Client,
    current_namespace: &str,
    out: &mut Printer,
) -> anyhow::Result<ExitCode> {
    check_target_namespace(args, current_namespace)?;

    let request = RestoreVolumeRequest {
        name: args.name.clone(),
        schedule: args.schedule.clone(),
        backup: args.backup.clone().unwrap_or_default(),
        to: args.restore_as.clone().unwrap_or_default(),
        request_id: request_id(),
        validate_only: args.dry_run,
    };
    let restoring = with_timeout(client, "restoring the backup", out, async |out| {
        follow_restore(client, &request, out).await
    });
    let restored = unless_interrupted(restoring).await;
    let Some(result) = restored.with_context(|| format!("failed to restore {}", args.name))? else {
        out.note("interrupted; the restore leaves no volume, unless it had already read all data");
        return Ok(EXIT_INTERRUPTED.into());
    };

    match args.output {
        Format::Data(encoding) => out.data(encoding, &encoding.adapt(Json::of(&result)))?,
        Format::Name => {
            let volumes: Vec<_> = result.items.into_iter().map(Object::Volume).collect();
            out.object_list(&volumes, style(Format::Name))?;
        }
        Format::Table | Format::Wide => {
            let requested = args.restore_as.as_ref().unwrap_or(&args.name);
            print_imported(requested, &result.items, current_namespace, out)?;
        }
    }

    Ok(ExitCode::SUCCESS)
}

/// Without `--as`, the volumes go back to the backup's namespace. Refuses that if the user has
/// selected another namespace, and so probably expects them there.
fn check_target_namespace(args: &RestoreArgs, current_namespace: &str) -> anyhow::Result<()> {
    let source_namespace = namespace::of(&args.name);
    let has_selected_other =
        current_namespace != source_namespace && current_namespace != namespace::DEFAULT;
    if has_selected_other && args.restore_as.is_none() {
        let short = namespace::short(&args.name);
        bail_usage!(
            "the backup is from the namespace {source_namespace}; add `--as {short}` to restore \
             it into {current_namespace}, or use `-n {source_namespace}`"
        );
    }
    Ok(())
}

/// Shows a restore's progress, and returns its backup and its volumes. If the scheduler fails, the
/// restore starts over, and its request ID keeps it from creating the volumes twice.
async fn follow_restore(
    client: &Client,
    request: &RestoreVolumeRequest,
    out: &mut Printer,
) -> anyhow::Result<RestoreVolumeResponse> {
    let start =
        async |channel| VolumeServiceClient::new(channel).restore_volume(request.clone()).await;
    let mut spinner = Spinner::new(out);
    let mut backup = None;
    let mut attempts = 1;
    let mut responses = client.call_with(RetryPolicy::FailFast, NO_ATTEMPT_TIMEOUT, &start).await?;

    loop {
        let response = match responses.message().await {
            Ok(response) => response,
            Err(status) if Client::is_retryable(&status) && attempts < RESTORE_ATTEMPTS_MAX => {
                spinner.print_above(out, "the restore was interrupted; starting over");
                attempts += 1;
                responses =
                    client.call_with(RetryPolicy::UntilTimeout, NO_ATTEMPT_TIMEOUT, &start).await?;
                continue;
            }
            Err(status) => return Err(CallError::from(status).into()),
        };
        // Only a dry run ends the stream without a message that has the volumes.
        let Some(response) = response else {
            ensure!(request.validate_only, "the scheduler returned no volume");
            return Ok(RestoreVolumeResponse { backup, ..Default::default() });
        };

        // The first message names the backup, the last has the volumes, and the rest are progress.
        if let Some(selected) = response.backup {
            let taken = rfc3339(selected.taken_at.ms());
            let dry = dry_suffix(request.validate_only);
            let line = format!("restoring backup {} of {taken}{dry}", short_id(&selected));
            spinner.print_above(out, &line);
            backup = Some(selected);
        } else if response.items.is_empty() {
            spinner.set_message_quietly(out, format!("{} read", bytes(response.read_bytes)));
        } else {
            return Ok(RestoreVolumeResponse { backup, ..response });
        }
    }
}
