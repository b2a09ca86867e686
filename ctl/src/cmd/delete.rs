//! `delete`: deletes workloads and other user-deletable objects.

use std::process::ExitCode;

use dray_client::Client;
use dray_model::namespace::qualify;
use dray_model::selector::Selector;
use tonic::Code;

use crate::apply::project;
use crate::connection::Connection;
use crate::deletion::{
    DeleteOptions, delete_and_wait, delete_objects, parse_selector, report_when_deleted,
};
use crate::error::{UsageError, bail_usage};
use crate::manifest::{self, ComposeArgs, Manifests};
use crate::object::{self, Object, ObjectKind, ObjectSelection};
use crate::output::{Printer, Scope};
use crate::restart::{RestartOptions, restart_tasks};
use crate::wait::WaitFlags;

const EXAMPLES: &str = "\
Examples:
  # Delete a workload and its tasks, keeping its volumes
  clusterctl delete redis

  # Delete a workload and its volumes
  clusterctl delete redis --volumes

  # Delete two workloads without waiting for their tasks to stop
  clusterctl delete redis web --no-wait

  # Delete the workloads with a label
  clusterctl delete -l app=shop

  # Replace one task, as `clusterctl restart redis-0` does
  clusterctl delete task redis-0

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
    #[arg(value_name = "[KIND] NAME", conflicts_with = "files")]
    #[arg(required_unless_present_any = ["files", "selector"])]
    target: Vec<String>,
    /// Delete the namespace's workloads, or objects of KIND, that match a label selector
    #[arg(short = 'l', long, value_name = "LABELS", conflicts_with = "files")]
    #[arg(value_parser = parse_selector)]
    selector: Option<Selector>,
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
    /// Delete a node even if it is not marked lost or tasks are waiting for it. The machine must be
    /// shut down
    #[arg(long)]
    force: bool,
    /// Also delete the workloads' volumes. By default, they are kept and reused by a workload with
    /// the same name
    #[arg(long)]
    volumes: bool,
    #[command(flatten)]
    compose: ComposeArgs,
}

/// Runs `clusterctl delete`. Objects are deleted before those that they use: workloads, then the
/// manifests' other objects, then namespaces. A refused deletion doesn't stop the rest, but fails
/// the exit code.
pub(crate) async fn run(
    args: &Args,
    connection: &Connection,
    out: &mut Printer,
) -> anyhow::Result<ExitCode> {
    let manifests = (!args.files.is_empty())
        .then(|| manifest::load(&args.files, &args.compose, connection))
        .transpose()?;
    let Targets { mut first, others, namespaces } =
        targets(args, manifests.as_ref(), connection.namespace())?;
    let client = connection.client()?;
    check_unambiguous(&client, &args.target, connection.namespace()).await?;

    // With a selector, `first` has only a kind so far.
    if let Some(selector) = &args.selector {
        let scope = Scope::One(connection.namespace());
        let selection = first.kind.selection(&selector.to_string(), scope);
        let objects = object::select(&client, first.kind, &selection).await?;
        first.names = objects.iter().map(Object::name).collect();
        if first.names.is_empty() {
            out.note(format_args!("No {} match the selector {selector}.", first.kind.plural()));
        }
    }

    // A workload replaces a deleted task at once, under the same name, so this is a restart.
    if first.kind == ObjectKind::Task {
        let Args { wait, dry_run, ignore_not_found, .. } = *args;
        let options = RestartOptions { wait, dry_run, ignore_not_found };
        return restart_tasks(&client, &first.names, options, out).await;
    }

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
    let mut exit_codes = vec![code];

    for (kind, name) in others {
        // In a dry run the workloads still use their secrets, so the schedulers would reject the
        // deletion.
        if args.dry_run && is_secret(kind) {
            let kind = kind.singular();
            out.line(format_args!(
                "{kind}/{name} deleted, unless another workload uses it (dry run)"
            ))?;
            continue;
        }

        let other = ObjectSelection { kind, names: vec![name] };
        exit_codes.push(delete_objects(&client, &other, options, out).await?.1);
    }

    // Workloads, nodes and namespaces disappear asynchronously, so they are reported only now.
    if !args.dry_run {
        report_when_deleted(&client, &deleted, args.wait, out).await?;
    }

    // A namespace can be deleted only once the volumes of its workloads are gone.
    exit_codes.push(delete_and_wait(&client, &namespaces, options, args.wait, out).await?);

    // `--volumes` also covers the volumes that an earlier deletion of the project has kept.
    if let Some(project) = project.as_ref().filter(|_| args.volumes) {
        let kept_volumes = project::kept_volumes(&client, project).await?;
        exit_codes.push(
            delete_objects(
                &client,
                &kept_volumes,
                DeleteOptions { volumes: false, ..options },
                out,
            )
            .await?
            .1,
        );
    }

    if let Some(project) = project.filter(|_| !args.dry_run) {
        project::delete_namespace(&client, &project, out).await?;
    }

    Ok(exit_codes.into_iter().find(|code| *code != ExitCode::SUCCESS).unwrap_or(ExitCode::SUCCESS))
}

fn is_secret(kind: ObjectKind) -> bool {
    matches!(kind, ObjectKind::Secret | ObjectKind::Config)
}

/// Rejects arguments whose first word is both an object kind and a workload's name. For example,
/// `cp` is short for `checkpoint`, so if a workload named `cp` exists, `delete cp web` could mean
/// two workloads or one checkpoint.
async fn check_unambiguous(
    client: &Client,
    args: &[String],
    namespace: &str,
) -> anyhow::Result<()> {
    let [first, second, ..] = args else { return Ok(()) };
    let Ok(kind) = first.parse::<ObjectKind>() else { return Ok(()) };
    match object::get(
        client,
        ObjectKind::Workload,
        &qualify(&first.to_ascii_lowercase(), namespace),
    )
    .await
    {
        Ok(_) => {
            let choices =
                format!("`workload/{first} workload/{second}` or `{}/{second}`", kind.singular());
            bail_usage!(
                "{first:?} is ambiguous: it is both a workload and an object kind; use {choices}"
            )
        }
        Err(error) if error.code() == Some(Code::NotFound) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// What `clusterctl delete` must delete, in order.
struct Targets {
    /// The objects on the command line, or the manifests' workloads.
    first: ObjectSelection,
    /// The manifests' other objects. Secrets and configs are last, because the others may use them.
    others: Vec<(ObjectKind, String)>,
    namespaces: ObjectSelection,
}

/// Returns what to delete: the objects of `manifests` if `-f` was given, and otherwise those on the
/// command line. For `--selector`, returns only the kind, and the caller looks up the names.
fn targets(args: &Args, manifests: Option<&Manifests>, namespace: &str) -> anyhow::Result<Targets> {
    // Split the manifests' objects into the three groups. Without manifests, all are empty.
    let defined = manifests.iter().flat_map(|manifests| &manifests.all);
    let defined =
        defined.map(|manifest| Ok((manifest.kind().parse()?, manifest.name().to_owned())));
    let mut others: Vec<(ObjectKind, String)> = defined.collect::<Result<_, UsageError>>()?;
    others.sort_by_key(|(kind, _)| is_secret(*kind));

    let [workloads, namespaces] = [ObjectKind::Workload, ObjectKind::Namespace].map(|kind| {
        let names =
            others.extract_if(.., |(other, _)| *other == kind).map(|(_, name)| name).collect();
        ObjectSelection { kind, names }
    });
    if manifests.is_some() {
        return Ok(Targets { first: workloads, others, namespaces });
    }
    if args.compose != ComposeArgs::default() {
        bail_usage!("--project-name, --profile and --env-file require -f");
    }

    let target = match (&args.selector, &args.target[..]) {
        (None, words) => {
            ObjectSelection::parse_with_default_kind(ObjectKind::Workload, words, namespace)?
        }
        (Some(_), []) => ObjectSelection { kind: ObjectKind::Workload, names: Vec::new() },
        (Some(_), words) => ObjectSelection::parse(words, namespace)?,
    };
    if args.selector.is_some() && !target.names.is_empty() {
        bail_usage!("names cannot be combined with --selector");
    }
    if args.force && target.kind != ObjectKind::Node {
        bail_usage!("--force applies only to nodes");
    }
    if args.volumes && target.kind != ObjectKind::Workload {
        bail_usage!("--volumes applies only to workloads");
    }

    Ok(Targets { first: target, others, namespaces })
}
