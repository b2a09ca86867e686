//! `volume backup` and `restore`: volumes in a repository of restic.
//!
//! restic encrypts, stores what has changed since the last backup, and knows directories, S3 and other places. It runs here, so
//! the key never leaves this machine.

use super::file::{receive, say_imported, send};
use super::list;
use super::snapshots::{BackupGroup, Retention, Snapshot, choose};
use crate::client::Client;
use crate::error::Usage;
use crate::output::Out;
use crate::output::text::bytes;
use anyhow::{Context, bail, ensure};
use dray_linux::clock::unix_ms;
use std::io::ErrorKind;
use std::process::{ExitCode, Stdio};
use std::time::Duration;
use tokio::process::{Child, ChildStdin, Command};

pub(super) const BACKUP_EXAMPLES: &str = "\
Examples:
  export RESTIC_PASSWORD_FILE=~/backup.key
  clusterctl volume backup db-0/data --repo /mnt/backup --init         the first time
  clusterctl volume backup --all --repo s3:https://s3.example.com/dray --every 6h --keep-within 7d

The tasks run on. Each backup has all volumes of a task as they were at one moment, as a power cut would have left them,
and takes only what has changed in the repository. With --every, the command outlasts outages, and a restart makes no
backup before one is due. clusterctl calls `restic`, which has to be installed here. It finds the
repository's password in RESTIC_PASSWORD or RESTIC_PASSWORD_FILE, and the keys for S3 in AWS_ACCESS_KEY_ID and
AWS_SECRET_ACCESS_KEY. `restic snapshots` lists the backups, and `restic check` reads them. Keep the password elsewhere,
too: without it nobody can read them.";

pub(super) const RESTORE_EXAMPLES: &str = "\
Examples:
  clusterctl volume restore db-0/data --repo /mnt/backup
  clusterctl volume restore db-0/data --repo /mnt/backup --snapshot 4f2c9a1b     as `restic snapshots` names it
  clusterctl volume restore db-0/data --repo /mnt/backup --as test-0             for another workload

All volumes in the backup are restored together. Nothing is overwritten: if a name is taken, the new volumes get the next
free number, and the command prints how to give them to the task.";

/// By which the backups of clusters are found among others.
const HOST: &str = "dray";

/// How soon a scheduled backup that has failed is tried again, and how soon `--all` notices a new volume.
const RETRY_INTERVAL: Duration = Duration::from_secs(300);

/// What restic asks if there is nothing where a repository should be.
const MISSING: &str = "Is there a repository";

/// The arguments of `volume backup`.
#[derive(Debug, clap::Args)]
pub(crate) struct Backup {
    /// Volumes, as `get volumes` names them, or tasks. A task's volumes are always saved together
    #[arg(value_name = "VOLUME", required_unless_present = "all")]
    names: Vec<String>,
    /// All volumes that belong to tasks
    #[arg(long, conflicts_with = "names")]
    all: bool,
    /// The repository, as restic names it: a directory, s3:URL, sftp:HOST:DIR and others
    #[arg(short, long, value_name = "REPO", env = "RESTIC_REPOSITORY", hide_env_values = true)]
    repo: String,
    /// Make the repository if there is none
    #[arg(long)]
    init: bool,
    /// Keep running, and make a backup whenever the last one is this old
    #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
    every: Option<Duration>,
    /// Delete older backups of the same volume, but keep so many
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u32).range(1..))]
    keep: Option<u32>,
    /// Delete older backups of the same volume, but keep all that are younger than this
    #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
    keep_within: Option<Duration>,
}

/// The arguments of `volume restore`.
#[derive(Debug, clap::Args)]
pub(crate) struct Restore {
    /// The volume or the task that was saved
    #[arg(value_name = "VOLUME")]
    name: String,
    /// The repository
    #[arg(short, long, value_name = "REPO", env = "RESTIC_REPOSITORY", hide_env_values = true)]
    repo: String,
    /// Which backup; the latest if it is left out
    #[arg(long, value_name = "ID")]
    snapshot: Option<String>,
    /// Another task for the volumes, or another name for the only one
    #[arg(long = "as", value_name = "TASK[/NAME]")]
    name_there: Option<String>,
}

/// Runs `volume backup`. With `--every`, only a mistake that shows at the start ends it.
pub(super) async fn backup(args: &Backup, client: &Client, out: &mut Out) -> anyhow::Result<ExitCode> {
    let Some(every) = args.every else { return Ok(save_due(args, true, client, out).await?.0) };
    let mut is_first = true;
    loop {
        let next = match save_due(args, is_first, client, out).await {
            Ok((_, next)) => next,
            Err(error) if is_first && error.is::<Usage>() => return Err(error),
            Err(error) => {
                out.failure(&error.context("no backup was made; trying again"));
                every
            }
        };
        is_first = false;
        tokio::time::sleep(next.min(RETRY_INTERVAL)).await;
    }
}

/// Saves the groups that are due. If one can't be saved, the others are saved all the same. Returns the time until the next is due.
async fn save_due(
    args: &Backup,
    is_first: bool,
    client: &Client,
    out: &mut Out,
) -> anyhow::Result<(ExitCode, Duration)> {
    let (groups, unknown) = BackupGroup::select(&list(client).await?, &args.names);
    let mut code = ExitCode::SUCCESS;
    for problem in unknown {
        // Before the repository, so that wrong names make none.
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
            group.volumes.iter().map(|volume| format!("volume/{}", volume.name)).collect();
        let names = names.join(", ");
        match save(group, args, client, out).await {
            Ok(size) => {
                out.line(format_args!("{names} saved: {} read", bytes(size)))?;
                if let Err(error) = forget_expired(group, args).await {
                    out.warning(format_args!("older backups of {names} weren't deleted: {error:#}"));
                }
            }
            Err(error) => code = out.failure(&error.context(format!("{names} was not saved"))),
        }
    }
    Ok((code, next))
}

async fn save(group: &BackupGroup, args: &Backup, client: &Client, out: &mut Out) -> anyhow::Result<u64> {
    let name = &group.name;
    let (file, tags) = (format!("{}.volumes", name.replace('/', ".")), group.tags().join(","));
    let store = ["backup", "--quiet", "--stdin", "--stdin-filename", &file, "--host", HOST, "--tag", &tags];
    let mut child = start(restic(&args.repo).args(store).stdin(Stdio::piped()))?;
    let mut stdin = child.stdin.take().context("restic has no standard input")?;
    let received = receive_unchanged(group, &mut stdin, client, out).await;
    if let Err(error) = received {
        // At the end of its input restic would store half a volume.
        let status = child.try_wait().context("look at restic")?;
        child.kill().await.context("end restic")?;
        // Not as a cause: that restic has closed its input is no reason to end in silence.
        match status {
            Some(status) => bail!("restic failed: {status}"),
            None => bail!("{error:#}"),
        }
    }
    drop(stdin);
    ended_well(&mut child).await?;
    received
}

/// Exports a group. The export goes by name, so this checks that the name still means the volumes that the backup is tagged with.
async fn receive_unchanged(
    group: &BackupGroup,
    to: &mut ChildStdin,
    client: &Client,
    out: &mut Out,
) -> anyhow::Result<u64> {
    let size_bytes = receive(client, &group.name, to, out).await?;
    ensure!(group.is_among(&list(client).await?), "{} got other volumes during the backup", group.name);
    Ok(size_bytes)
}

async fn forget_expired(group: &BackupGroup, args: &Backup) -> anyhow::Result<()> {
    let snapshots = list_snapshots(&args.repo).await?;
    let expired =
        group.expired(&snapshots, Retention { last: args.keep, within: args.keep_within }, unix_ms());
    if expired.is_empty() {
        return Ok(());
    }
    let ids = expired.iter().map(|snapshot| &snapshot.id);
    ended_well(&mut start(restic(&args.repo).args(["forget", "--quiet", "--prune"]).args(ids))?).await
}

/// Runs `volume restore`.
pub(super) async fn restore(args: &Restore, client: &Client, out: &mut Out) -> anyhow::Result<()> {
    if let Some(why) = why_closed(&args.repo).await? {
        bail!("open the repository {}: {why}", without_password(&args.repo));
    }
    let snapshots = list_snapshots(&args.repo).await?;
    let snapshot = choose(&args.name, args.snapshot.as_deref(), &snapshots, unix_ms())?;
    out.line(format_args!("restoring backup {}", snapshot.describe()))?;
    let file = snapshot.paths.first().context("the backup has no file")?;
    let mut child =
        start(restic(&args.repo).args(["dump", "--quiet", &snapshot.id, file]).stdout(Stdio::piped()))?;
    let stdout = child.stdout.take().context("restic has no standard output")?;
    let task = args.name.split_once('/').filter(|_| snapshot.volumes().len() > 1).map(|(task, _)| task);
    let name = args.name_there.as_deref().or(task).unwrap_or(&args.name);
    let sent = send(client, name, stdout).await;
    let status = child.wait().await.context("wait for restic")?;
    // If restic has failed, it has printed why, and the node has got too little.
    let volumes =
        sent.with_context(|| format!("restore {name} from {} ({status} of restic)", snapshot.short_id))?;
    say_imported(name, &volumes, out)
}

/// All backups of volumes in a repository.
async fn list_snapshots(repo: &str) -> anyhow::Result<Vec<Snapshot>> {
    let child = start(restic(repo).args(["snapshots", "--json", "--host", HOST]).stdout(Stdio::piped()))?;
    let listed = child.wait_with_output().await.context("wait for restic")?;
    ensure!(listed.status.success(), "list the backups: restic failed: {}", listed.status);
    let snapshots: Option<Vec<Snapshot>> =
        serde_json::from_slice(&listed.stdout).context("read restic's list")?;
    Ok(snapshots.unwrap_or_default())
}

/// Opens the repository, or makes it if the user wants that: an empty directory may be a disk that isn't mounted. Locks that a dead
/// restic has left are removed.
async fn ensure_repository(args: &Backup, out: &mut Out) -> anyhow::Result<()> {
    let (repo, shown) = (&args.repo, without_password(&args.repo));
    let Some(why) = why_closed(repo).await? else {
        return ended_well(&mut start(restic(repo).args(["unlock", "--quiet"]).stdout(Stdio::null()))?).await;
    };
    ensure!(why.contains(MISSING), "open the repository {shown}: {why}");
    if !args.init {
        let problem =
            format!("there is no repository {shown}; if this is the right place, `--init` makes one");
        return Err(Usage(problem).into());
    }
    ended_well(&mut start(restic(repo).args(["init", "--quiet"]))?).await.context("make the repository")?;
    out.note(format_args!("made the repository {shown}"));
    Ok(())
}

/// What restic says if it can't open a repository.
async fn why_closed(repo: &str) -> anyhow::Result<Option<String>> {
    let mut look = restic(repo);
    let look = look.args(["cat", "config"]).stdout(Stdio::null()).stderr(Stdio::piped());
    let looked = start(look)?.wait_with_output().await.context("wait for restic")?;
    let said = String::from_utf8_lossy(&looked.stderr).trim().to_owned();
    Ok((!looked.status.success()).then_some(said))
}

/// A repository's name for people: `rest:https://user:password@host/` has a password in it.
fn without_password(repo: &str) -> String {
    let Some((scheme, rest)) = repo.split_once("://") else { return repo.to_owned() };
    let (host, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
    format!("{scheme}://{}{path}", host.rsplit('@').next().unwrap_or(host))
}

/// restic, which ends with this program: at the end of its input it would take half a volume for a whole one. Everybody can read
/// its arguments, so the repository isn't among them.
fn restic(repo: &str) -> Command {
    let mut command = Command::new("setpriv");
    command.args(["--pdeathsig", "KILL", "restic"]).env("RESTIC_REPOSITORY", repo);
    command.stdin(Stdio::null()).kill_on_drop(true);
    command
}

fn start(command: &mut Command) -> anyhow::Result<Child> {
    match command.spawn() {
        Err(error) if error.kind() == ErrorKind::NotFound => {
            Err(Usage("restic isn't installed here: `apt install restic`, or see https://restic.net".into())
                .into())
        }
        started => started.context("start restic"),
    }
}

/// Waits for restic. What it has to say it has printed.
async fn ended_well(child: &mut Child) -> anyhow::Result<()> {
    let status = child.wait().await.context("wait for restic")?;
    ensure!(status.success(), "restic failed: {status}");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_password_is_not_shown() {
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
