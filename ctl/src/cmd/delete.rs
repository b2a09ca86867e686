//! `delete`: deletes objects of any kind that users may delete.

use super::apply::project;
use super::{dry_suffix, request_id};
use crate::client::Client;
use crate::connection::Connection;
use crate::error::{CallError, Usage};
use crate::manifest::{self, ComposeArgs, Manifests};
use crate::object::{self, Deletion, Kind, Object, Target};
use crate::output::Out;
use crate::output::progress::Waiting;
use crate::wait::WaitFlags;
use crate::wait::within;
use dray_model::secret::SecretId;
use dray_proto::v1::{Task, TaskPhase};
use std::process::ExitCode;
use std::time::Duration;
use tonic::Code;

/// How long to wait between two checks whether an object still exists.
const PAUSE: Duration = Duration::from_millis(200);

const EXAMPLES: &str = "\
Examples:
  clusterctl delete redis                               delete a workload and its tasks; volumes are kept
  clusterctl delete redis --volumes                     delete the data, too
  clusterctl delete redis web --no-wait                 return before the tasks have ended
  clusterctl delete -f redis.yaml --ignore-not-found    delete the workloads of a manifest
  clusterctl delete -f compose.yaml --volumes           delete a Compose project with its data
  clusterctl delete volume redis-0/data                 delete the data of a task that is gone
  clusterctl delete checkpoint redis-0-7
  clusterctl delete node node-3                         forget a machine that won't come back

If one object can't be deleted, the others are deleted all the same, and the exit code is 1.

Delete a node only if its machine is off and stays off: its tasks start on other nodes. If the
machine comes back, it joins as a new node and removes what it still has.";

/// The arguments of `delete`.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    /// The workloads; or another kind of object, and names
    #[arg(required_unless_present = "files", conflicts_with = "files", value_name = "[KIND] NAME")]
    target: Vec<String>,
    /// Delete the workloads, secrets and configurations of these manifests or Compose files
    #[arg(short = 'f', long = "filename", value_name = "FILE")]
    files: Vec<String>,
    #[command(flatten)]
    wait: WaitFlags,
    /// Check everything, change nothing
    #[arg(long)]
    dry_run: bool,
    /// Don't fail if something doesn't exist
    #[arg(long)]
    ignore_not_found: bool,
    /// Delete a node even if it isn't lost yet, or if tasks wait for it. Its machine must be off
    #[arg(long)]
    force: bool,
    /// Delete the workloads' volumes, too. Without this flag they are kept, and a workload of the same name finds them
    #[arg(long)]
    volumes: bool,
    #[command(flatten)]
    compose: ComposeArgs,
}

/// Runs `delete`.
pub(crate) async fn run(args: &Args, connection: &Connection, out: &mut Out) -> anyhow::Result<ExitCode> {
    let manifests =
        (!args.files.is_empty()).then(|| manifest::load(&args.files, &args.compose)).transpose()?;
    let (target, secrets) = targets(args, manifests.as_ref())?;
    let client = Client::new(connection)?;
    check_unambiguous(&client, &args.target).await?;
    if let Some(manifests) = &manifests {
        project::check_owner(&client, manifests, out).await?;
    }
    let project = manifests.and_then(|manifests| manifests.project);
    let how = How {
        dry_run: args.dry_run,
        force: args.force,
        volumes: args.volumes,
        // A project may have been applied only in part.
        ignore_not_found: args.ignore_not_found || project.is_some(),
    };
    let (deleted, mut code) = all(&client, &target, how, out).await?;
    for SecretId { kind, name } in secrets {
        // After a dry run the workloads still use their secrets, so the schedulers would refuse.
        if args.dry_run {
            out.line(format_args!(
                "{kind}/{name} deleted, unless another workload uses it{}",
                dry_suffix(true)
            ))?;
            continue;
        }
        let (_, ended) =
            all(&client, &Target { kind: Kind::of_secret(kind), names: vec![name] }, how, out).await?;
        if ended != ExitCode::SUCCESS {
            code = ended;
        }
    }
    if lingers(deleted.kind) && !args.dry_run {
        if args.wait.is_enabled() {
            within(&client, "deleting", out, async |out| until_gone(&client, &deleted, out).await).await?;
        }
        let done = if !args.wait.is_enabled() { "is being deleted" } else { "deleted" };
        for name in &deleted.names {
            out.line(format_args!("{}/{name} {done}", deleted.kind.word()))?;
        }
    }
    Ok(code)
}

/// Whether an object is still there for a while after the schedulers have agreed to delete it.
fn lingers(kind: Kind) -> bool {
    matches!(kind, Kind::Workload | Kind::Node)
}

/// Refuses `delete cp web` if there is a workload `cp`: the line may mean two workloads, or one checkpoint.
async fn check_unambiguous(client: &Client, words: &[String]) -> anyhow::Result<()> {
    let [first, second, ..] = words else { return Ok(()) };
    let Ok(kind) = first.parse::<Kind>() else { return Ok(()) };
    match object::get(client, Kind::Workload, &first.to_ascii_lowercase()).await {
        Ok(_) => {
            let choices = format!("`workload/{first} workload/{second}` or `{}/{second}`", kind.word());
            Err(Usage(format!("{first:?} is both a workload and a kind of object; write {choices}")).into())
        }
        Err(error) if error.code() == Some(Code::NotFound) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// How to delete objects.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct How {
    /// Check everything, change nothing.
    pub(super) dry_run: bool,
    /// Delete a node even if it isn't lost, or if tasks wait for it.
    pub(super) force: bool,
    /// Delete a workload's volumes, too.
    pub(super) volumes: bool,
    /// An object that doesn't exist is no error.
    pub(super) ignore_not_found: bool,
}

/// Deletes objects, and returns those that were deleted. If one is refused, the error is printed and the others are
/// deleted all the same. Nothing is printed of an object that [`lingers`].
pub(super) async fn all(
    client: &Client,
    target: &Target,
    how: How,
    out: &mut Out,
) -> anyhow::Result<(Target, ExitCode)> {
    let kind = target.kind;
    let Some(delete) = kind.facts().delete else {
        let can = Kind::ALL.iter().filter(|kind| kind.facts().delete.is_some());
        let can = can.map(|kind| kind.plural()).collect::<Vec<_>>().join(", ");
        return Err(Usage(format!("a {} can't be deleted; these can: {can}", kind.word())).into());
    };
    let (mut deleted, mut code) = (Vec::new(), ExitCode::SUCCESS);
    for name in target.names.iter().cloned() {
        let (request_id, validate_only) = (request_id(), how.dry_run);
        let request = Deletion { name, force: how.force, volumes: how.volumes, request_id, validate_only };
        match client.call(|channel| delete(channel, request.clone())).await {
            Ok(name) if lingers(kind) && !how.dry_run => deleted.push(name),
            Ok(name) => {
                out.line(format_args!("{}/{name} deleted{}", kind.word(), dry_suffix(how.dry_run)))?;
                deleted.push(name);
            }
            Err(error) if how.ignore_not_found && error.code() == Some(Code::NotFound) => {}
            Err(error @ CallError::Refused(_)) => code = out.failure(&error.into()),
            // No scheduler answers, and the requests for the other objects would only wait as long again.
            Err(error @ CallError::NoAnswer { .. }) => return Err(error.into()),
        }
    }
    Ok((Target { kind, names: deleted }, code))
}

/// Deletes objects, and prints nothing.
///
/// # Errors
/// The first one that is refused.
pub(super) async fn quietly(client: &Client, target: &Target, how: How) -> Result<(), CallError> {
    let Some(delete) = target.kind.facts().delete else { return Ok(()) };
    for name in target.names.iter().cloned() {
        let (force, volumes) = (how.force, how.volumes);
        let request = Deletion { name, force, volumes, request_id: request_id(), validate_only: how.dry_run };
        match client.call(|channel| delete(channel, request.clone())).await {
            Err(error) if !(how.ignore_not_found && error.code() == Some(Code::NotFound)) => {
                return Err(error);
            }
            Ok(_) | Err(_) => {}
        }
    }
    Ok(())
}

/// What to delete first, and the secrets of the manifests.
fn targets(args: &Args, manifests: Option<&Manifests>) -> anyhow::Result<(Target, Vec<SecretId>)> {
    if let Some(documents) = manifests {
        let names =
            documents.workloads.iter().map(|document| document.manifest.metadata.name.clone()).collect();
        let secrets = documents.secrets.iter().map(|secret| secret.id.clone()).collect();
        return Ok((Target { kind: Kind::Workload, names }, secrets));
    }
    if args.compose != ComposeArgs::default() {
        return Err(Usage("--project-name, --profile and --env-file need -f".into()).into());
    }
    let target = Target::parse_of(Kind::Workload, &args.target)?;
    if args.force && target.kind != Kind::Node {
        return Err(Usage("--force is for nodes".into()).into());
    }
    if args.volumes && target.kind != Kind::Workload {
        return Err(Usage("--volumes is for workloads".into()).into());
    }
    Ok((target, Vec::new()))
}

/// Which lost node keeps a workload from being deleted.
async fn held_up(client: &Client, kind: Kind, name: &str) -> anyhow::Result<String> {
    if kind == Kind::Node {
        return Ok("; a node goes when its agent has ended and it is lost".into());
    }
    let tasks = object::tasks_of(client, name).await?;
    let lost = tasks.into_iter().find(|task| task.phase() == TaskPhase::Unknown);
    let why = |Task { id, node, .. }| {
        format!(
            "; {id} is on {node}, which is lost. If its machine stays off: `clusterctl delete node {node} --force`"
        )
    };
    Ok(lost.map(why).unwrap_or_default())
}

pub(super) async fn until_gone(client: &Client, target: &Target, out: &mut Out) -> anyhow::Result<()> {
    let mut waiting = Waiting::new(out);
    for name in &target.names {
        loop {
            match object::get(client, target.kind, name).await {
                Ok(Object::Workload(new)) if !new.deleting => break,
                Ok(Object::Node(node)) if !node.deleting => {
                    anyhow::bail!("node/{name} is in the cluster again")
                }
                Ok(_) => {
                    let why = held_up(client, target.kind, name).await?;
                    waiting.say(
                        out,
                        format!("{}/{name}: waiting until all of it has ended{why}", target.kind.word()),
                    );
                }
                Err(error) if error.code() == Some(Code::NotFound) => break,
                Err(error) => return Err(error.into()),
            }
            tokio::time::sleep(PAUSE).await;
        }
    }
    Ok(())
}
