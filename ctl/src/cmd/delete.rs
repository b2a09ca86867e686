//! `delete`: deletes workloads and other user-deletable objects.

use super::apply::project;
use super::dry_suffix;
use crate::connection::Connection;
use crate::error::{UsageError, bail_usage};
use crate::manifest::{self, ComposeArgs, Manifests};
use crate::object::{self, Deletion, Object, ObjectKind, ObjectSelection};
use crate::output::Printer;
use crate::output::progress::Spinner;
use crate::wait::{WaitFlags, with_timeout};
use dray_api::Object as _;
use dray_client::{CallError, Client, Selection, request_id};
use dray_model::namespace::qualify;
use dray_proto::v1::{Task, TaskPhase};
use std::process::ExitCode;
use std::time::Duration;
use tonic::Code;

/// Interval between checks whether a deleted object still exists.
const DELETION_POLL_INTERVAL: Duration = Duration::from_millis(200);

const EXAMPLES: &str = "\
Examples:
  # Delete a workload and its tasks, keeping its volumes
  clusterctl delete redis

  # Delete a workload and its volumes
  clusterctl delete redis --volumes

  # Delete two workloads without waiting for their tasks to stop
  clusterctl delete redis web --no-wait

  # Delete the objects in a manifest
  clusterctl delete -f redis.yaml --ignore-not-found

  # Delete a Compose project and its volumes
  clusterctl delete -f compose.yaml --volumes

  # Delete the volume of a task that no longer exists
  clusterctl delete volume redis-0/data

  # Delete a checkpoint
  clusterctl delete checkpoint redis-0-7

  # Delete a namespace with its workloads, secrets and configs
  clusterctl delete namespace shop

  # Remove a decommissioned node
  clusterctl delete node node-3

If an object cannot be deleted, the others are still deleted and the exit code is 1.

Delete a node only if its machine is permanently shut down: its tasks are restarted on other nodes.
If the machine comes back, it joins as a new node and removes its leftover state.";

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    /// Workload names, or an object kind followed by names
    #[arg(required_unless_present = "files", conflicts_with = "files", value_name = "[KIND] NAME")]
    target: Vec<String>,
    /// Delete the objects defined in a manifest or Compose file
    #[arg(short = 'f', long = "filename", value_name = "FILE")]
    files: Vec<String>,
    #[command(flatten)]
    wait: WaitFlags,
    /// Validate the request without making changes
    #[arg(long)]
    dry_run: bool,
    /// Treat "not found" as a successful delete
    #[arg(long)]
    ignore_not_found: bool,
    /// Delete a node even if it is not marked lost or tasks are waiting for it. The machine must be shut down
    #[arg(long)]
    force: bool,
    /// Also delete the workloads' volumes. By default, they are kept and reused by a workload with the same
    /// name
    #[arg(long)]
    volumes: bool,
    #[command(flatten)]
    compose: ComposeArgs,
}

/// Runs `clusterctl delete`.
pub(crate) async fn run(args: &Args, connection: &Connection, out: &mut Printer) -> anyhow::Result<ExitCode> {
    let manifests = (!args.files.is_empty())
        .then(|| manifest::load(&args.files, &args.compose, connection))
        .transpose()?;
    let Targets { first, others, namespaces } = targets(args, manifests.as_ref(), connection.namespace())?;
    let client = connection.client()?;
    check_unambiguous(&client, &args.target, connection.namespace()).await?;
    if let Some(manifests) = &manifests {
        project::check_owner(&client, manifests, out).await?;
    }
    let project = manifests.and_then(|manifests| manifests.project);
    let options = DeleteOptions {
        dry_run: args.dry_run,
        force: args.force,
        volumes: args.volumes,
        // A Compose project may have been only partially applied.
        ignore_not_found: args.ignore_not_found || project.is_some(),
    };
    let (deleted, code) = delete_objects(&client, &first, options, out).await?;
    let mut codes = vec![code];
    for (kind, name) in others {
        // In a dry run the workloads still use their secrets, so the schedulers would reject the deletion.
        if args.dry_run && is_secret(kind) {
            let kind = kind.singular();
            out.line(format_args!("{kind}/{name} deleted, unless another workload uses it (dry run)"))?;
            continue;
        }
        let other = ObjectSelection { kind, names: vec![name] };
        codes.push(delete_objects(&client, &other, options, out).await?.1);
    }
    if !args.dry_run {
        report_when_deleted(&client, &deleted, args.wait, out).await?;
    }
    // A namespace can be deleted only once the volumes of its workloads are gone.
    codes.push(delete_and_wait(&client, &namespaces, options, args.wait, out).await?);
    if let Some(project) = project.as_ref().filter(|_| args.volumes) {
        let kept = project::kept_volumes(&client, project).await?;
        codes.push(delete_objects(&client, &kept, DeleteOptions { volumes: false, ..options }, out).await?.1);
    }
    if let Some(project) = project.filter(|_| !args.dry_run) {
        project::delete_namespace(&client, &project, out).await?;
    }
    Ok(codes.into_iter().find(|code| *code != ExitCode::SUCCESS).unwrap_or(ExitCode::SUCCESS))
}

/// Deletes objects, and waits until they are gone.
pub(super) async fn delete_and_wait(
    client: &Client,
    target: &ObjectSelection,
    options: DeleteOptions,
    wait: WaitFlags,
    out: &mut Printer,
) -> anyhow::Result<ExitCode> {
    let (deleted, code) = delete_objects(client, target, options, out).await?;
    if !options.dry_run {
        report_when_deleted(client, &deleted, wait, out).await?;
    }
    Ok(code)
}

/// Prints the result for objects that are deleted asynchronously, by default once they are gone.
async fn report_when_deleted(
    client: &Client,
    deleted: &ObjectSelection,
    wait: WaitFlags,
    out: &mut Printer,
) -> anyhow::Result<()> {
    if !is_deleted_asynchronously(deleted.kind) || deleted.names.is_empty() {
        return Ok(());
    }
    if wait.is_enabled() {
        let gone = async |out: &mut Printer| wait_until_deleted(client, deleted, out).await;
        with_timeout(client, "waiting for the deletion", out, gone).await?;
    }
    let (kind, done) =
        (deleted.kind.singular(), if wait.is_enabled() { "deleted" } else { "is being deleted" });
    Ok(deleted.names.iter().try_for_each(|name| out.line(format_args!("{kind}/{name} {done}")))?)
}

/// Whether objects of this kind are deleted asynchronously, after the schedulers have accepted the request.
fn is_deleted_asynchronously(kind: ObjectKind) -> bool {
    matches!(kind, ObjectKind::Workload | ObjectKind::Node | ObjectKind::Namespace)
}

fn is_secret(kind: ObjectKind) -> bool {
    matches!(kind, ObjectKind::Secret | ObjectKind::Config)
}

/// Rejects arguments whose first word is both an object kind and a workload's name. For example, `cp` is
/// short for `checkpoint`, so if a workload named `cp` exists, `delete cp web` could mean two workloads or
/// one checkpoint.
async fn check_unambiguous(client: &Client, args: &[String], namespace: &str) -> anyhow::Result<()> {
    let [first, second, ..] = args else { return Ok(()) };
    let Ok(kind) = first.parse::<ObjectKind>() else { return Ok(()) };
    match object::get(client, ObjectKind::Workload, &qualify(&first.to_ascii_lowercase(), namespace)).await {
        Ok(_) => {
            let choices = format!("`workload/{first} workload/{second}` or `{}/{second}`", kind.singular());
            bail_usage!("{first:?} is ambiguous: it is both a workload and an object kind; use {choices}")
        }
        Err(error) if error.code() == Some(Code::NotFound) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Options for deleting objects.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct DeleteOptions {
    /// Validate the request without deleting anything.
    pub(super) dry_run: bool,
    /// Delete a node even if it isn't marked lost, or if tasks are waiting for it to come back.
    pub(super) force: bool,
    /// Also delete a workload's volumes.
    pub(super) volumes: bool,
    /// Treat a missing object as success.
    pub(super) ignore_not_found: bool,
}

impl DeleteOptions {
    fn request(self, name: &str) -> Deletion {
        let DeleteOptions { dry_run, force, volumes, .. } = self;
        Deletion { name: name.to_owned(), force, volumes, request_id: request_id(), validate_only: dry_run }
    }
}

/// Deletes objects and returns the deleted ones. If a deletion is rejected, prints the error and continues
/// with the rest. The caller prints the result for kinds that are deleted asynchronously (see [`is_deleted_asynchronously`]).
pub(super) async fn delete_objects(
    client: &Client,
    target: &ObjectSelection,
    options: DeleteOptions,
    out: &mut Printer,
) -> anyhow::Result<(ObjectSelection, ExitCode)> {
    let kind = target.kind;
    let Some(delete) = kind.info().delete else {
        let can = ObjectKind::ALL.iter().filter(|kind| kind.info().delete.is_some());
        let can = can.map(|kind| kind.plural()).collect::<Vec<_>>().join(", ");
        bail_usage!("cannot delete objects of kind {}; supported kinds: {can}", kind.singular());
    };
    let (mut deleted, mut code) = (Vec::new(), ExitCode::SUCCESS);
    for name in &target.names {
        let request = options.request(name);
        match client.call(|channel| delete(channel, request.clone())).await {
            Ok(name) if is_deleted_asynchronously(kind) && !options.dry_run => deleted.push(name),
            Ok(name) => {
                out.line(format_args!("{}/{name} deleted{}", kind.singular(), dry_suffix(options.dry_run)))?;
                deleted.push(name);
            }
            Err(error) if options.ignore_not_found && error.code() == Some(Code::NotFound) => {}
            Err(error @ CallError::Refused(_)) => code = out.failure(&error.into()),
            // No scheduler responded, so the remaining requests would time out too.
            Err(error @ CallError::Unreachable { .. }) => return Err(error.into()),
        }
    }
    Ok((ObjectSelection { kind, names: deleted }, code))
}

/// Deletes objects without printing anything, stopping at the first error.
pub(super) async fn delete_quietly(
    client: &Client,
    target: &ObjectSelection,
    options: DeleteOptions,
) -> Result<(), CallError> {
    let Some(delete) = target.kind.info().delete else { return Ok(()) };
    for name in &target.names {
        let request = options.request(name);
        match client.call(|channel| delete(channel, request.clone())).await {
            Err(error) if options.ignore_not_found && error.code() == Some(Code::NotFound) => {}
            deleted => drop(deleted?),
        }
    }
    Ok(())
}

/// What `clusterctl delete` must delete, in order.
struct Targets {
    /// The objects on the command line, or the manifests' workloads.
    first: ObjectSelection,
    /// The manifests' other objects. Secrets and configs are last, because the others may use them.
    others: Vec<(ObjectKind, String)>,
    namespaces: ObjectSelection,
}

fn targets(args: &Args, manifests: Option<&Manifests>, namespace: &str) -> anyhow::Result<Targets> {
    let defined = manifests.iter().flat_map(|manifests| &manifests.all);
    let defined = defined.map(|manifest| Ok((manifest.kind().parse()?, manifest.name().to_owned())));
    let mut others: Vec<(ObjectKind, String)> = defined.collect::<Result<_, UsageError>>()?;
    others.sort_by_key(|(kind, _)| is_secret(*kind));
    let [workloads, namespaces] = [ObjectKind::Workload, ObjectKind::Namespace].map(|kind| {
        let names = others.extract_if(.., |(other, _)| *other == kind).map(|(_, name)| name).collect();
        ObjectSelection { kind, names }
    });
    if manifests.is_some() {
        return Ok(Targets { first: workloads, others, namespaces });
    }
    if args.compose != ComposeArgs::default() {
        bail_usage!("--project-name, --profile and --env-file require -f");
    }
    let target = ObjectSelection::parse_with_default_kind(ObjectKind::Workload, &args.target, namespace)?;
    if args.force && target.kind != ObjectKind::Node {
        bail_usage!("--force applies only to nodes");
    }
    if args.volumes && target.kind != ObjectKind::Workload {
        bail_usage!("--volumes applies only to workloads");
    }
    Ok(Targets { first: target, others, namespaces })
}

/// Returns a progress message suffix that explains what delays a deletion, such as a task on a lost node.
async fn delay_reason(client: &Client, kind: ObjectKind, name: &str) -> anyhow::Result<String> {
    if kind == ObjectKind::Node {
        return Ok("; a node is removed once its agent has stopped and it is marked lost".into());
    }
    let field = if kind == ObjectKind::Namespace { "namespace" } else { "workload" };
    let tasks = client.list::<Task>(&Selection::any_of(field, [name])).await?;
    let lost = tasks.into_iter().find(|task| task.phase() == TaskPhase::Unknown);
    let why = |task: Task| {
        let (id, node) = (task.name(), &task.node);
        format!(
            "; {id} is on lost node {node}. If the machine is permanently down, run `clusterctl delete node {node} --force`"
        )
    };
    Ok(lost.map(why).unwrap_or_default())
}

pub(super) async fn wait_until_deleted(
    client: &Client,
    target: &ObjectSelection,
    out: &mut Printer,
) -> anyhow::Result<()> {
    let mut waiting = Spinner::new(out);
    for name in &target.names {
        loop {
            match object::get(client, target.kind, name).await {
                Ok(Object::Workload(new)) if !object::workload_status(&new).deleting => break,
                Ok(Object::Namespace(new)) if !new.status.as_ref().is_some_and(|status| status.deleting) => {
                    break;
                }
                Ok(Object::Node(node)) if !node.deleting => {
                    anyhow::bail!("node/{name} has rejoined the cluster")
                }
                Ok(_) => {
                    let why = delay_reason(client, target.kind, name).await?;
                    let kind = target.kind.singular();
                    waiting.set_message(out, format!("{kind}/{name}: waiting for termination{why}"));
                }
                Err(error) if error.code() == Some(Code::NotFound) => break,
                Err(error) => return Err(error.into()),
            }
            tokio::time::sleep(DELETION_POLL_INTERVAL).await;
        }
    }
    Ok(())
}
