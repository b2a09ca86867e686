//! `delete`: deletes workloads and other user-deletable objects.

use std::collections::BTreeSet;
use std::process::ExitCode;

use dray_api::Object as _;
use dray_client::{Client, Selection};
use dray_model::VolumeId;
use dray_model::namespace::{self, qualify};
use dray_model::object::key;
use dray_model::selector::Selector;
use dray_proto::v1::{DeleteComposeRequest, Volume};
use tonic::Code;

use crate::apply::project;
use crate::connection::Connection;
use crate::deletion::{
    DeleteOptions, delete_and_wait, delete_objects, parse_selector, report_when_deleted,
};
use crate::error::{UsageError, bail_usage};
use crate::manifest::{self, ComposeArgs, Manifest, Manifests};
use crate::object::{self, Object, ObjectKind, ObjectSelection};
use crate::output::text::dry_suffix;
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

/// What a dry run says about a secret or config in the files, whose users it doesn't check.
const SECRET_DRY_RUN_OUTCOME: &str = "deleted, unless another workload uses it (dry run)";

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
    #[arg(long, conflicts_with = "files")]
    force: bool,
    /// Also delete the workloads' volumes, including detached ones. By default, they are kept and
    /// reused by a workload with the same name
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
    let namespace = connection.namespace();
    let manifests = if args.files.is_empty() {
        None
    } else {
        Some(manifest::load(&args.files, &args.compose, connection)?)
    };
    let mut targets = match &manifests {
        Some(manifests) if manifests.project.is_some() => {
            delete_project(args, manifests, &connection.client()?, out).await?;
            return Ok(ExitCode::SUCCESS);
        }
        Some(manifests) => Targets::in_manifests(manifests)?,
        None => Targets::on_command_line(args, namespace)?,
    };

    let client = connection.client()?;
    check_unambiguous(&client, &args.target, namespace).await?;
    if let Some(selector) = &args.selector {
        targets.main.names =
            names_matching(&client, targets.main.kind, selector, namespace, out).await?;
    }

    // A workload replaces a deleted task at once, under the same name, so this is a restart.
    if targets.main.kind == ObjectKind::Task {
        let Args { wait, dry_run, ignore_not_found, .. } = *args;
        let options = RestartOptions { wait, dry_run, ignore_not_found };
        return restart_tasks(&client, &targets.main.names, options, out).await;
    }

    let options = DeleteOptions {
        dry_run: args.dry_run,
        force: args.force,
        volumes: args.volumes,
        ignore_not_found: args.ignore_not_found,
    };
    let exit_codes = delete_in_order(&client, targets, options, args.wait, out).await?;

    let first_failure = exit_codes.into_iter().find(|code| *code != ExitCode::SUCCESS);
    Ok(first_failure.unwrap_or(ExitCode::SUCCESS))
}

/// Has the cluster delete a Compose project and the other manifests' objects.
async fn delete_project(
    args: &Args,
    manifests: &Manifests,
    client: &Client,
    out: &mut Printer,
) -> anyhow::Result<()> {
    let options = DeleteComposeRequest {
        validate_only: args.dry_run,
        volumes: args.volumes,
        no_wait: !args.wait.is_enabled(),
        ..Default::default()
    };
    let report = |object: &str, outcome: &str, out: &mut Printer| {
        if args.dry_run && manifests.all.iter().any(|manifest| defines_secret(manifest, object)) {
            out.line(format_args!("{object} {SECRET_DRY_RUN_OUTCOME}"))
        } else {
            out.line(format_args!("{object} {outcome}{}", dry_suffix(args.dry_run)))
        }
    };

    project::delete(client, manifests, options, out, report).await
}

/// Whether a manifest defines `object`, which is given as `KIND/NAME`, and is a secret or config.
fn defines_secret(manifest: &Manifest, object: &str) -> bool {
    let kind = manifest.kind();
    key(&kind, manifest.name()) == object && kind.parse::<ObjectKind>().is_ok_and(is_secret)
}

/// Returns the names of a namespace's objects that match `selector`. Prints a note if none does.
async fn names_matching(
    client: &Client,
    kind: ObjectKind,
    selector: &Selector,
    namespace: &str,
    out: &mut Printer,
) -> anyhow::Result<Vec<String>> {
    let selection = kind.selection(&selector.to_string(), Scope::One(namespace));
    let objects = object::select(client, kind, &selection).await?;
    if objects.is_empty() {
        out.note(format_args!("No {} match the selector {selector}.", kind.plural()));
    }
    Ok(objects.iter().map(Object::name).collect())
}

/// Deletes the main objects (those on the command line, or the manifests' workloads), then the
/// manifests' other objects, and then their namespaces. Returns the exit code of each step.
async fn delete_in_order(
    client: &Client,
    targets: Targets,
    options: DeleteOptions,
    wait: WaitFlags,
    out: &mut Printer,
) -> anyhow::Result<Vec<ExitCode>> {
    // The volumes are listed first, because they may be gone right after their workloads.
    let volumes =
        if options.volumes { volumes_of(client, &targets.main.names).await? } else { Vec::new() };
    let main = delete_objects(client, &targets.main, options, out).await?;
    let mut exit_codes = vec![main.exit_code];

    for (kind, name) in targets.others {
        // In a dry run the workloads still use their secrets, so the schedulers would reject the
        // deletion.
        if options.dry_run && is_secret(kind) {
            out.line(format_args!("{}/{name} {SECRET_DRY_RUN_OUTCOME}", kind.singular()))?;
            continue;
        }

        let other = ObjectSelection { kind, names: vec![name] };
        exit_codes.push(delete_objects(client, &other, options, out).await?.exit_code);
    }

    // If the main objects are workloads, nodes or namespaces, they disappear asynchronously. Wait
    // for that and report it only now, so that the other deletions aren't held up.
    if !options.dry_run {
        report_when_deleted(client, &main.deleted, wait, out).await?;
    }

    let outcome = match (options.dry_run, wait.is_enabled()) {
        (true, _) => "deleted (dry run)",
        (false, true) => "deleted",
        (false, false) => "is being deleted",
    };
    for id in volumes.iter().filter(|id| is_owned_by(id, &main.deleted.names)) {
        out.line(format_args!("volume/{id} {outcome}"))?;
    }

    // A namespace can be deleted only once the volumes of its workloads are gone.
    exit_codes.push(delete_and_wait(client, &targets.namespaces, options, wait, out).await?);
    Ok(exit_codes)
}

/// Returns all volumes of the workloads with these full names, including detached ones.
async fn volumes_of(client: &Client, workloads: &[String]) -> anyhow::Result<Vec<VolumeId>> {
    let namespaces: BTreeSet<String> =
        workloads.iter().map(|name| namespace::of(name).into()).collect();

    let mut ids = Vec::new();
    for namespace in &namespaces {
        for volume in client.list::<Volume>(&Selection::default().in_namespace(namespace)).await? {
            let id: VolumeId = volume.name().parse()?;
            if is_owned_by(&id, workloads) {
                ids.push(id);
            }
        }
    }

    Ok(ids)
}

fn is_owned_by(volume: &VolumeId, workloads: &[String]) -> bool {
    workloads.iter().any(|name| name == volume.task.workload.as_str())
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

    let workload_name = qualify(&first.to_ascii_lowercase(), namespace);
    match object::get(client, ObjectKind::Workload, &workload_name).await {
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
    main: ObjectSelection,
    /// The manifests' other objects. Secrets and configs are last, because the others may use them.
    others: Vec<(ObjectKind, String)>,
    namespaces: ObjectSelection,
}

impl Targets {
    /// Returns the objects that the manifests of `-f` define.
    fn in_manifests(manifests: &Manifests) -> Result<Targets, UsageError> {
        let mut workloads = Vec::new();
        let mut others = Vec::new();
        let mut namespaces = Vec::new();
        for manifest in &manifests.all {
            let name = manifest.name().to_owned();
            match manifest.kind().parse::<ObjectKind>()? {
                ObjectKind::Workload => workloads.push(name),
                ObjectKind::Namespace => namespaces.push(name),
                kind => others.push((kind, name)),
            }
        }
        others.sort_by_key(|(kind, _)| is_secret(*kind));

        Ok(Targets {
            main: ObjectSelection { kind: ObjectKind::Workload, names: workloads },
            others,
            namespaces: ObjectSelection { kind: ObjectKind::Namespace, names: namespaces },
        })
    }

    /// Returns the objects that the arguments name. For `--selector`, that is only their kind, and
    /// the caller looks up the names.
    fn on_command_line(args: &Args, namespace: &str) -> anyhow::Result<Targets> {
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

        Ok(Targets {
            main: target,
            others: Vec::new(),
            namespaces: ObjectSelection { kind: ObjectKind::Namespace, names: Vec::new() },
        })
    }
}
