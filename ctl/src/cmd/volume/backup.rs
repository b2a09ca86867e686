//! `volume backup` and `volume restore`: store volumes in a restic repository.
//!
//! restic provides encryption, incremental storage, and backends such as local directories and S3. It runs on
//! the client, so the encryption key never leaves this machine.

use super::file::{print_imported, receive, send};
use super::list;
use super::snapshots::{BackupGroup, ResticSnapshot, RetentionPolicy, select_backup};
use crate::error::{UsageError, bail_usage};
use crate::output::Printer;
use crate::output::text::bytes;
use anyhow::{Context, bail, ensure};
use dray_api::Object as _;
use dray_client::Client;
use dray_linux::clock::unix_ms;
use std::io::ErrorKind;
use std::process::{ExitCode, Stdio};
use std::time::Duration;
use tokio::process::{Child, ChildStdin, Command};

pub(super) const BACKUP_EXAMPLES: &str = "\
Examples:
  # Create a repository and take the first backup
  export RESTIC_PASSWORD_FILE=~/backup.key
  clusterctl volume backup db-0/data --repo /mnt/backup --init

  # Back up all volumes to S3 every 6 hours, and keep backups for 7 days
  clusterctl volume backup --all --repo s3:https://s3.example.com/dray --every 6h --keep-within 7d

Tasks keep running. Each backup is a crash-consistent snapshot of all volumes of a task, and only
changed data is added to the repository. With --every, the command retries after outages, and
restarting it does not take a backup before one is due.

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

/// The restic host name that distinguishes Dray's backups from others in the repository.
const RESTIC_HOST: &str = "dray";

/// Maximum time that `volume backup --every` sleeps between checks. Bounds how soon a failed backup is
/// retried and how soon `--all` notices a new volume.
const RETRY_INTERVAL: Duration = Duration::from_secs(300);

/// Text in restic's error output when the repository doesn't exist.
const RESTIC_NO_REPOSITORY: &str = "Is there a repository";

#[derive(Debug, clap::Args)]
pub(crate) struct BackupArgs {
    /// Volume or task names. All volumes of a task are always backed up together
    #[arg(value_name = "VOLUME", required_unless_present = "all")]
    names: Vec<String>,
    /// Back up all volumes that belong to tasks
    #[arg(long, conflicts_with = "names")]
    all: bool,
    /// restic repository, such as a directory, s3:URL or sftp:HOST:DIR
    #[arg(short, long, value_name = "REPO", env = "RESTIC_REPOSITORY", hide_env_values = true)]
    repo: String,
    /// Create the repository if it does not exist
    #[arg(long)]
    init: bool,
    /// Keep running, and take a backup whenever the last one reaches this age
    #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
    every: Option<Duration>,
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

/// Runs `clusterctl volume backup`. With `--every`, it runs forever and retries after errors; only a usage
/// error in the first pass ends it.
pub(super) async fn backup(
    args: &BackupArgs,
    client: &Client,
    out: &mut Printer,
) -> anyhow::Result<ExitCode> {
    let Some(every) = args.every else { return Ok(save_due(args, true, client, out).await?.0) };
    let mut is_first = true;
    loop {
        let next = match save_due(args, is_first, client, out).await {
            Ok((_, next)) => next,
            Err(error) if is_first && error.is::<UsageError>() => return Err(error),
            Err(error) => {
                out.failure(&error.context("backup failed, will retry"));
                every
            }
        };
        is_first = false;
        tokio::time::sleep(next.min(RETRY_INTERVAL)).await;
    }
}

/// Backs up the volumes of each selected task whose backup is due, continuing after failures. Returns the
/// exit code and the time until the next backup is due.
async fn save_due(
    args: &BackupArgs,
    is_first: bool,
    client: &Client,
    out: &mut Printer,
) -> anyhow::Result<(ExitCode, Duration)> {
    let (groups, unknown) = BackupGroup::select(&list(client).await?, &args.names);
    let mut code = ExitCode::SUCCESS;
    for problem in unknown {
        // Check before opening the repository, so that a mistyped name doesn't create one.
        ensure!(!is_first, problem);
        code = out.failure(&problem.into());
    }
    ensure_repository(args, out).await?;
    let (snapshots, every) = (list_snapshots(&args.repo).await?, args.every.unwrap_or_default());
    let mut next = every;
    for group in &groups {
        let due_in = group.due_in(&snapshots, every, unix_ms());
        if !due_in.is_zero() {
            next = next.min(due_in);
            continue;
        }
        let names: Vec<String> =
            group.volumes.iter().map(|volume| format!("volume/{}", volume.name())).collect();
        let names = names.join(", ");
        match save(group, args, client, out).await {
            Ok(size) => {
                out.line(format_args!("{names} backed up: {} read", bytes(size)))?;
                if let Err(error) = forget_expired(group, args).await {
                    out.warning(format_args!("failed to delete expired backups of {names}: {error:#}"));
                }
            }
            Err(error) => code = out.failure(&error.context(format!("failed to back up {names}"))),
        }
    }
    Ok((code, next))
}

async fn save(
    group: &BackupGroup,
    args: &BackupArgs,
    client: &Client,
    out: &mut Printer,
) -> anyhow::Result<u64> {
    let name = &group.name;
    let (file, tags) = (format!("{}.volumes", name.replace('/', ".")), group.tags().join(","));
    let store =
        ["backup", "--quiet", "--stdin", "--stdin-filename", &file, "--host", RESTIC_HOST, "--tag", &tags];
    let mut child = start(restic(&args.repo).args(store).stdin(Stdio::piped()))?;
    let mut stdin = child.stdin.take().context("failed to open restic's stdin")?;
    let received = receive_unchanged(group, &mut stdin, client, out).await;
    if let Err(error) = received {
        // Kill restic before closing its stdin; on EOF it would store the partial volume.
        let status = child.try_wait().context("failed to check whether restic has exited")?;
        child.kill().await.context("failed to kill restic")?;
        // Flatten the error: a broken pipe in the cause chain would make `clusterctl` exit silently.
        match status {
            Some(status) => bail!("restic failed: {status}"),
            None => bail!("{error:#}"),
        }
    }
    drop(stdin);
    wait_for_success(&mut child).await?;
    received
}

/// Streams the volumes of one backup to restic's stdin. They are requested by name, so afterwards this checks
/// that the name still refers to the same volumes, not to replacements.
async fn receive_unchanged(
    group: &BackupGroup,
    to: &mut ChildStdin,
    client: &Client,
    out: &mut Printer,
) -> anyhow::Result<u64> {
    let size_bytes = receive(client, &group.name, to, out).await?;
    ensure!(
        group.is_unchanged_in(&list(client).await?),
        "the volumes of {} were replaced during the backup",
        group.name
    );
    Ok(size_bytes)
}

async fn forget_expired(group: &BackupGroup, args: &BackupArgs) -> anyhow::Result<()> {
    let snapshots = list_snapshots(&args.repo).await?;
    let expired =
        group.expired(&snapshots, RetentionPolicy { last: args.keep, within: args.keep_within }, unix_ms());
    if expired.is_empty() {
        return Ok(());
    }
    let ids = expired.iter().map(|snapshot| &snapshot.id);
    wait_for_success(&mut start(restic(&args.repo).args(["forget", "--quiet", "--prune"]).args(ids))?).await
}

/// Runs `clusterctl volume restore`.
pub(super) async fn restore(args: &RestoreArgs, client: &Client, out: &mut Printer) -> anyhow::Result<()> {
    if let Some(why) = repository_error(&args.repo).await? {
        bail!("failed to open repository {}: {why}", without_password(&args.repo));
    }
    let snapshots = list_snapshots(&args.repo).await?;
    let snapshot = select_backup(&args.name, args.snapshot.as_deref(), &snapshots, unix_ms())?;
    out.line(format_args!("restoring backup {}", snapshot.describe()))?;
    let file = snapshot.paths.first().context("the backup contains no file")?;
    let mut child =
        start(restic(&args.repo).args(["dump", "--quiet", &snapshot.id, file]).stdout(Stdio::piped()))?;
    let stdout = child.stdout.take().context("failed to open restic's stdout")?;
    let task = args.name.split_once('/').filter(|_| snapshot.volumes().len() > 1).map(|(task, _)| task);
    let name = args.restore_as.as_deref().or(task).unwrap_or(&args.name);
    let sent = send(client, name, stdout).await;
    let status = child.wait().await.context("failed to wait for restic")?;
    // If restic failed, it has printed the reason, and the node received a truncated stream.
    let volumes = sent.with_context(|| {
        format!("failed to restore {name} from backup {} (restic {status})", snapshot.short_id)
    })?;
    print_imported(name, &volumes, out)
}

/// Lists all of Dray's volume backups in a restic repository.
async fn list_snapshots(repo: &str) -> anyhow::Result<Vec<ResticSnapshot>> {
    let child =
        start(restic(repo).args(["snapshots", "--json", "--host", RESTIC_HOST]).stdout(Stdio::piped()))?;
    let listed = child.wait_with_output().await.context("failed to wait for restic")?;
    ensure!(listed.status.success(), "failed to list backups: restic failed: {}", listed.status);
    let snapshots: Option<Vec<ResticSnapshot>> =
        serde_json::from_slice(&listed.stdout).context("failed to parse the output of `restic snapshots`")?;
    Ok(snapshots.unwrap_or_default())
}

/// Opens the restic repository and removes stale locks. Creates a missing repository only with `--init`,
/// because an empty directory may be the mount point of a disk that isn't mounted.
async fn ensure_repository(args: &BackupArgs, out: &mut Printer) -> anyhow::Result<()> {
    let (repo, shown) = (&args.repo, without_password(&args.repo));
    let Some(why) = repository_error(repo).await? else {
        return wait_for_success(&mut start(restic(repo).args(["unlock", "--quiet"]).stdout(Stdio::null()))?)
            .await;
    };
    ensure!(why.contains(RESTIC_NO_REPOSITORY), "failed to open repository {shown}: {why}");
    if !args.init {
        bail_usage!("repository {shown} not found; if the location is correct, use --init to create it");
    }
    wait_for_success(&mut start(restic(repo).args(["init", "--quiet"]))?)
        .await
        .context("failed to create the repository")?;
    out.note(format_args!("created repository {shown}"));
    Ok(())
}

/// Tries to open a restic repository. Returns restic's error output on failure, and `None` on success.
async fn repository_error(repo: &str) -> anyhow::Result<Option<String>> {
    let mut probe = restic(repo);
    let probe = probe.args(["cat", "config"]).stdout(Stdio::null()).stderr(Stdio::piped());
    let output = start(probe)?.wait_with_output().await.context("failed to wait for restic")?;
    let stderr = String::from_utf8_lossy(&output.stderr).trim().to_owned();
    Ok((!output.status.success()).then_some(stderr))
}

/// Strips the credentials from a repository URL such as `rest:https://user:password@host/`, for display.
fn without_password(repo: &str) -> String {
    let Some((scheme, rest)) = repo.split_once("://") else { return repo.to_owned() };
    let (host, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
    format!("{scheme}://{}{path}", host.rsplit('@').next().unwrap_or(host))
}

/// Builds a restic command that is killed when this process dies. Otherwise restic would see EOF on stdin and
/// store a partial volume as a complete backup. The repository URL, which may contain a password, is passed
/// in the environment, because arguments are visible to all users.
fn restic(repo: &str) -> Command {
    let mut command = Command::new("setpriv");
    command.args(["--pdeathsig", "KILL", "restic"]).env("RESTIC_REPOSITORY", repo);
    command.stdin(Stdio::null()).kill_on_drop(true);
    command
}

fn start(command: &mut Command) -> anyhow::Result<Child> {
    match command.spawn() {
        Err(error) if error.kind() == ErrorKind::NotFound => bail_usage!(
            "restic or setpriv not found; run `apt install restic util-linux`, or see https://restic.net"
        ),
        started => started.context("failed to start restic"),
    }
}

/// Waits for restic and fails on a non-zero exit status. restic prints its own error details.
async fn wait_for_success(child: &mut Child) -> anyhow::Result<()> {
    let status = child.wait().await.context("failed to wait for restic")?;
    ensure!(status.success(), "restic failed: {status}");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn strips_credentials_from_repository_url() {
        for (repo, shown) in [
            ("rest:https://user:secret@host:8000/a@b/", "rest:https://host:8000/a@b/"),
            ("rest:https://user:secret@host", "rest:https://host"),
            ("s3:https://host/dray", "s3:https://host/dray"),
            ("/mnt/backup", "/mnt/backup"),
        ] {
            assert_eq!(without_password(repo), shown);
        }
    }
}
