//! Deletes objects of any kind, and waits until they are gone.

use std::process::ExitCode;

use dray_api::Object as _;
use dray_client::{CallError, Client, Kind, Selection, request_id};
use dray_model::selector::Selector;
use dray_proto::v1::{Namespace, Node, Task, Workload};
use tonic::Code;

use crate::error::bail_usage;
use crate::object::{self, Deletion, ObjectKind, ObjectSelection};
use crate::output::Printer;
use crate::output::progress::Spinner;
use crate::output::text::dry_suffix;
use crate::wait::{WaitFlags, WatchCache, with_timeout};

/// Options for deleting objects.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct DeleteOptions {
    /// Validate the request without deleting anything.
    pub(crate) dry_run: bool,
    /// Delete a node even if it isn't marked lost, or if tasks are waiting for it to come back.
    pub(crate) force: bool,
    /// Also delete a workload's volumes.
    pub(crate) volumes: bool,
    /// Treat a missing object as success.
    pub(crate) ignore_not_found: bool,
}

impl DeleteOptions {
    fn request(self, name: &str) -> Deletion {
        let DeleteOptions { dry_run, force, volumes, .. } = self;
        Deletion {
            name: name.to_owned(),
            force,
            volumes,
            request_id: request_id(),
            validate_only: dry_run,
        }
    }
}

/// The result of deleting several objects.
pub(crate) struct DeleteOutcome {
    /// The objects whose deletion the schedulers have accepted.
    pub(crate) deleted: ObjectSelection,
    /// A failure if they have refused any other.
    pub(crate) exit_code: ExitCode,
}

/// Parses the label selector of a deletion. An empty one, as from an unset shell variable, would
/// select everything.
pub(crate) fn parse_selector(text: &str) -> anyhow::Result<Selector> {
    let selector: Selector = text.parse()?;
    anyhow::ensure!(selector.keys().next().is_some(), "must name at least one label");
    Ok(selector)
}

/// Deletes objects, and waits until they are gone.
pub(crate) async fn delete_and_wait(
    client: &Client,
    target: &ObjectSelection,
    options: DeleteOptions,
    wait: WaitFlags,
    out: &mut Printer,
) -> anyhow::Result<ExitCode> {
    let DeleteOutcome { deleted, exit_code } = delete_objects(client, target, options, out).await?;
    if !options.dry_run {
        report_when_deleted(client, &deleted, wait, out).await?;
    }
    Ok(exit_code)
}

/// Prints the result for objects that are deleted asynchronously, by default once they are gone.
pub(crate) async fn report_when_deleted(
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

    let kind = deleted.kind.singular();
    let done = if wait.is_enabled() { "deleted" } else { "is being deleted" };
    for name in &deleted.names {
        out.line(format_args!("{kind}/{name} {done}"))?;
    }
    Ok(())
}

/// Whether objects of this kind are deleted asynchronously, after the schedulers have accepted the
/// request.
fn is_deleted_asynchronously(kind: ObjectKind) -> bool {
    matches!(kind, ObjectKind::Workload | ObjectKind::Node | ObjectKind::Namespace)
}

/// Deletes objects. If a deletion is rejected, prints the error and continues with the rest. The
/// caller prints the result for kinds that are deleted asynchronously, with
/// [`report_when_deleted`].
pub(crate) async fn delete_objects(
    client: &Client,
    target: &ObjectSelection,
    options: DeleteOptions,
    out: &mut Printer,
) -> anyhow::Result<DeleteOutcome> {
    let kind = target.kind;
    let Some(delete) = kind.info().delete else {
        let deletable = ObjectKind::ALL.iter().filter(|kind| kind.info().delete.is_some());
        let deletable = deletable.map(|kind| kind.plural()).collect::<Vec<_>>().join(", ");
        bail_usage!(
            "cannot delete objects of kind {}; supported kinds: {deletable}",
            kind.singular()
        );
    };

    let mut deleted = Vec::new();
    let mut exit_code = ExitCode::SUCCESS;
    for name in &target.names {
        let request = options.request(name);
        match client.call(|channel| delete(channel, request.clone())).await {
            Ok(name) => {
                let is_reported_later = is_deleted_asynchronously(kind) && !options.dry_run;
                if !is_reported_later {
                    let dry = dry_suffix(options.dry_run);
                    out.line(format_args!("{}/{name} deleted{dry}", kind.singular()))?;
                }
                deleted.push(name);
            }
            Err(error) if options.ignore_not_found && error.code() == Some(Code::NotFound) => {}
            Err(error @ CallError::Refused(_)) => exit_code = out.failure(&error.into()),
            // No scheduler responded, so the remaining requests would time out too.
            Err(error @ CallError::Unreachable { .. }) => return Err(error.into()),
        }
    }

    Ok(DeleteOutcome { deleted: ObjectSelection { kind, names: deleted }, exit_code })
}

/// Deletes objects without printing anything, stopping at the first error.
pub(crate) async fn delete_quietly(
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

/// Waits until the objects are gone. A new object of the same name doesn't count.
pub(crate) async fn wait_until_deleted(
    client: &Client,
    target: &ObjectSelection,
    out: &mut Printer,
) -> anyhow::Result<()> {
    for name in &target.names {
        match target.kind {
            ObjectKind::Workload => {
                let is_deleting = |one: &Workload| object::workload_status(one).deleting;
                wait_for_termination(client, "workload", name, is_deleting, out).await?;
            }
            ObjectKind::Namespace => {
                let is_deleting =
                    |one: &Namespace| one.status.as_ref().is_some_and(|status| status.deleting);
                wait_for_termination(client, "namespace", name, is_deleting, out).await?;
            }
            ObjectKind::Node => wait_for_removal(client, name, out).await?,
            // Objects of the other kinds are gone once the request has returned.
            _ => {}
        }
    }

    Ok(())
}

/// Waits for a workload or a namespace, which exists until its tasks have stopped. `kind` is also
/// the field that selects those tasks.
async fn wait_for_termination<T: Kind>(
    client: &Client,
    kind: &str,
    name: &str,
    is_deleting: impl Fn(&T) -> bool,
    out: &mut Printer,
) -> anyhow::Result<()> {
    let mut owner = WatchCache::<T>::open(client, Selection::any_of("name", [name])).await?;

    // A task on a lost node has the phase `unknown`, and holds up the deletion. Such tasks are
    // watched only to tell the user what to do.
    let on_lost_nodes = Selection::filter(format!("{kind}={name},phase=unknown"));
    let mut lost_tasks = WatchCache::<Task>::open(client, on_lost_nodes).await?;
    let mut waiting = Spinner::new(out);

    while owner.objects.get(name).is_some_and(&is_deleting) {
        let advice = lost_tasks.objects.values().next().map(lost_task_advice).unwrap_or_default();
        waiting.set_message(out, format!("{kind}/{name}: waiting for termination{advice}"));

        // Cancel-safe: each cache keeps what it has already received.
        tokio::select! {
            changed = owner.changed() => changed?,
            changed = lost_tasks.changed() => changed?,
        }
    }

    Ok(())
}

fn lost_task_advice(task: &Task) -> String {
    let name = task.name();
    let node = &task.node;
    format!(
        "; {name} is on lost node {node}. If the machine is permanently down, run `clusterctl \
         delete node {node} --force`"
    )
}

async fn wait_for_removal(client: &Client, name: &str, out: &mut Printer) -> anyhow::Result<()> {
    let mut nodes = WatchCache::<Node>::open(client, Selection::any_of("name", [name])).await?;
    let mut waiting = Spinner::new(out);

    while let Some(node) = nodes.objects.get(name) {
        anyhow::ensure!(node.deleting, "node/{name} has rejoined the cluster");
        waiting.set_message(
            out,
            format!(
                "node/{name}: waiting for termination; a node is removed once its agent has \
                 stopped and it is marked lost"
            ),
        );
        nodes.changed().await?;
    }

    Ok(())
}
