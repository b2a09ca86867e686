//! Creates and updates objects from manifests, for `apply`, `diff` and the commands that write a
//! manifest for the user.
//!
//! The schedulers apply all manifests as one change. Only a Compose project is applied in steps,
//! because its workloads wait for each other; they validate it as a whole first.

mod partial_release;
pub(crate) mod project;
mod prune;
pub(crate) mod request;

use std::cell::RefCell;
use std::process::ExitCode;

use dray_api::Object as _;
use dray_client::Client;
use dray_compose::Project;
use dray_model::selector::Selector;
use dray_proto::v1::apply_result::Result as Applied;
use dray_proto::v1::{
    ApplyRequest, Change, DeleteComposeRequest, ObjectResult, PutWorkloadResponse, Workload,
};
use project::{BuildPolicy, DeployOptions, Deployed};
use prune::PruneScope;
use request::apply_manifests;

use crate::connection::Connection;
use crate::deletion::{parse_selector, wait_until_deleted};
use crate::manifest::{self, ComposeArgs, Manifests};
use crate::object::{self, Object, ObjectKind, ObjectSelection};
use crate::output::text::dry_suffix;
use crate::output::{Format, Printer, enum_name, style};
use crate::render::diff;
use crate::render::secret::Stored;
use crate::wait::{WaitFlags, WaitGoal, wait_until_ready, with_timeout};

// The flags of `clusterctl apply`. A doc comment would replace the command's description.
#[derive(Debug, Default, clap::Args)]
pub(crate) struct ApplyOptions {
    /// Manifest, Compose file, or directory containing either (- for stdin)
    #[arg(short = 'f', long = "filename", required = true, value_name = "FILE")]
    files: Vec<String>,
    /// Validate the request without making changes
    #[arg(long)]
    dry_run: bool,
    /// Print a diff of the changes
    #[arg(long)]
    diff: bool,
    /// Delete the workloads of -l, or of the Compose project, that aren't in the files
    #[arg(long, conflicts_with = "no_wait")]
    prune: bool,
    /// Label selector for --prune, which all of the files' workloads must match
    #[arg(short = 'l', long, value_name = "LABELS", requires = "prune")]
    #[arg(value_parser = parse_selector)]
    selector: Option<Selector>,
    #[command(flatten)]
    wait: WaitFlags,
    /// Output format
    #[arg(short, long, default_value = "table")]
    output: Format,
    #[command(flatten)]
    compose: ComposeArgs,
    /// Rebuild the project's images even if they already exist in the cluster
    #[arg(long, help_heading = "Compose files")]
    build: bool,
}

impl ApplyOptions {
    /// Returns the options equivalent to `apply -f PATH`.
    pub(crate) fn for_file(path: &std::path::Path) -> ApplyOptions {
        ApplyOptions {
            files: vec![path.display().to_string()],
            wait: WaitFlags::NO_WAIT,
            ..ApplyOptions::default()
        }
    }

    fn build_policy(&self) -> BuildPolicy {
        match (self.dry_run, self.build) {
            (true, _) => BuildPolicy::Never,
            (false, true) => BuildPolicy::Always,
            (false, false) => BuildPolicy::IfMissing,
        }
    }
}

/// Applies the files, prints the results, and waits until the workloads are ready.
pub(crate) async fn run(
    args: &ApplyOptions,
    connection: &Connection,
    out: &mut Printer,
) -> anyhow::Result<ExitCode> {
    let manifests = manifest::load(&args.files, &args.compose, connection)?;

    // The scope is validated first, so that a wrong `--prune` fails before anything is changed.
    let prune_scope =
        if args.prune { Some(PruneScope::new(&manifests, args.selector.as_ref())?) } else { None };

    let client = connection.client()?;
    let applied = RefCell::default();
    let orphans = match release(args, &manifests, &client, &applied, out).await {
        Ok(orphans) => orphans,
        Err(error) if args.dry_run => return Err(error),
        Err(error) => return Err(partial_release::explain(error, &applied.take(), &client).await),
    };

    // Pruning comes after the wait, so that a failed rollout leaves the old workloads running.
    if let Some(scope) = &prune_scope {
        prune(args, scope, &manifests, &orphans, &client, out).await?;
    }

    if !args.dry_run
        && let Some(Project { name, .. }) = &manifests.project
    {
        out.note(format_args!("run `clusterctl -n {name} get tasks` to see the project's tasks"));
    }

    Ok(ExitCode::SUCCESS)
}

/// Applies the manifests and waits for their workloads. Returns the orphans of a Compose project.
/// The results collect in `applied`, where they remain after an error.
async fn release(
    args: &ApplyOptions,
    manifests: &Manifests,
    client: &Client,
    applied: &RefCell<Vec<Applied>>,
    out: &mut Printer,
) -> anyhow::Result<Vec<String>> {
    let options =
        DeployOptions { build: args.build_policy(), dry_run: args.dry_run, prune: args.prune };
    let on_result = |result: &Applied, out: &mut Printer| {
        applied.borrow_mut().push(result.clone());
        print_result(args, result, out)
    };
    let Deployed { results, orphans } = apply(client, manifests, options, out, on_result).await?;

    // `print_result` has printed the output for people. Other formats print all objects together.
    if !args.output.is_human_readable() {
        print_objects(args, &results, client, out).await?;
    }

    if args.wait.is_enabled() && !args.dry_run {
        let workloads = || results.iter().filter_map(applied_workload);
        wait_until_ready(client, workloads().map(WaitGoal::after_apply).collect(), out).await?;
        // Also wait until the ingress has accepted or refused the workloads' host names.
        crate::wait::wait_for_hosts(client, workloads().collect(), out).await?;
    }

    Ok(orphans)
}

/// Prints the applied objects in a machine-readable format.
async fn print_objects(
    args: &ApplyOptions,
    results: &[Applied],
    client: &Client,
    out: &mut Printer,
) -> anyhow::Result<()> {
    let mut objects = Vec::new();
    for result in results {
        if let Some(object) = applied_object(client, result, args.dry_run).await? {
            objects.push(object);
        }
    }
    out.objects(&objects, style(args.output))
}

/// Deletes the workloads in `scope` that are no longer in the files, and if the scope is a Compose
/// project, its obsolete secrets and configs. `orphans` are such workloads of the Compose project;
/// each one that `scope` doesn't cover gets a warning.
async fn prune(
    args: &ApplyOptions,
    scope: &PruneScope,
    manifests: &Manifests,
    orphans: &[String],
    client: &Client,
    out: &mut Printer,
) -> anyhow::Result<()> {
    let pruned = match scope {
        PruneScope::Project => {
            let options = DeleteComposeRequest {
                prune: true,
                validate_only: args.dry_run,
                no_wait: true,
                ..Default::default()
            };
            let report =
                |object: &str, _: &str, out: &mut Printer| report_pruned(args, object, out);
            project::delete(client, manifests, options, out, report).await?;
            ObjectSelection { kind: ObjectKind::Workload, names: orphans.to_vec() }
        }
        PruneScope::Selected(workloads) => {
            let pruned = workloads.delete_absent(client, args.dry_run).await?;
            for name in &pruned.names {
                report_pruned(args, &format!("workload/{name}"), out)?;
            }
            pruned
        }
    };

    for name in orphans.iter().filter(|name| !pruned.names.contains(name)) {
        project::warn_about_orphan(name, out);
    }

    if !args.dry_run {
        let gone = async |out: &mut Printer| wait_until_deleted(client, &pruned, out).await;
        with_timeout(client, "waiting for the deletion", out, gone).await?;
    }

    Ok(())
}

/// Prints that an object, given as `KIND/NAME`, was pruned.
fn report_pruned(args: &ApplyOptions, object: &str, out: &mut Printer) -> std::io::Result<()> {
    let line = format!("{object} pruned{}", dry_suffix(args.dry_run));
    // Machine-readable output must have stdout to itself, and notes go to stderr.
    if args.output.is_human_readable() {
        out.line(line)?;
    } else {
        out.note(line);
    }

    Ok(())
}

/// Prints the changes that manifests would make. Returns whether there are any.
pub(crate) async fn print_diff(
    files: &[String],
    compose: &ComposeArgs,
    connection: &Connection,
    out: &mut Printer,
) -> anyhow::Result<bool> {
    let mut manifests = manifest::load(files, compose, connection)?;
    let client = connection.client()?;

    // Clear the etags so that a stale manifest can still be diffed.
    for workload in manifests.workloads_mut() {
        workload.metadata_mut().etag.clear();
    }

    let dry_run = true;
    let options = DeployOptions { build: BuildPolicy::Never, dry_run, prune: false };
    let print_nothing = |_: &Applied, _: &mut Printer| anyhow::Ok(());
    let mut changes = apply(&client, &manifests, options, out, print_nothing).await?.results;
    changes.retain(|result| change(result) != Change::Unchanged);

    for result in &changes {
        match result {
            Applied::Workload(response) => print_workload_diff(&client, response, out).await?,
            Applied::Secret(response) => Stored::from(response.clone()).report(dry_run, out)?,
            Applied::Config(response) => Stored::from(response.clone()).report(dry_run, out)?,
            Applied::Object(result) => report_object(result, dry_run, out)?,
        }
    }

    Ok(!changes.is_empty())
}

/// Prints how a dry run's workload differs from the current one, and what an update would do. The
/// diff of the specs doesn't show a restart, and is empty if only labels or the values of secrets
/// and configs change.
async fn print_workload_diff(
    client: &Client,
    response: &PutWorkloadResponse,
    out: &mut Printer,
) -> anyhow::Result<()> {
    let Some(new) = &response.workload else { return Ok(()) };

    // The response has no previous spec if a Compose project deletes the workload and creates it
    // again, as it does to move a volume.
    let current = client.find::<Workload>(new.name()).await?;
    let current_spec = current.as_ref().and_then(|current| current.spec.clone());
    diff::print(out, &diff::specs(new.name(), current_spec, new.spec.clone())?)?;

    if response.change() == Change::Updated
        && let Some(current) = &current
    {
        out.line(describe_update(current, new))?;
    }

    Ok(())
}

fn describe_update(current: &Workload, new: &Workload) -> String {
    let revision = |workload: &Workload| workload.status.as_ref().map(|status| status.revision);
    let effect = if revision(current) == revision(new) {
        "without a restart"
    } else if current.spec == new.spec {
        "restarts its tasks with the current secrets and configs"
    } else {
        "restarts its tasks"
    };

    format!("workload/{} configured{}: {effect}", new.name(), dry_suffix(true))
}

/// Applies manifests as one change, or with their Compose project. `report` prints each result.
async fn apply(
    client: &Client,
    manifests: &Manifests,
    options: DeployOptions,
    out: &mut Printer,
    report: impl Fn(&Applied, &mut Printer) -> anyhow::Result<()>,
) -> anyhow::Result<Deployed> {
    if let Some(project) = &manifests.project {
        return project::deploy(client, manifests, project, options, out, report).await;
    }

    let request = ApplyRequest { validate_only: options.dry_run, ..Default::default() };
    let results = apply_manifests(client, &manifests.all, request, out).await?;
    for result in &results {
        report(result, out)?;
    }

    Ok(Deployed { results, orphans: Vec::new() })
}

fn print_result(args: &ApplyOptions, result: &Applied, out: &mut Printer) -> anyhow::Result<()> {
    match result {
        Applied::Workload(response) => report(args, response, out)?,
        _ if !args.output.is_human_readable() => {}
        Applied::Secret(response) => Stored::from(response.clone()).report(args.dry_run, out)?,
        Applied::Config(response) => Stored::from(response.clone()).report(args.dry_run, out)?,
        Applied::Object(result) => report_object(result, args.dry_run, out)?,
    }

    Ok(())
}

fn applied_workload(result: &Applied) -> Option<&Workload> {
    if let Applied::Workload(response) = result { response.workload.as_ref() } else { None }
}

/// Returns the object that was applied. A generic result has only its name, so it is fetched, if it
/// was stored.
async fn applied_object(
    client: &Client,
    result: &Applied,
    dry_run: bool,
) -> anyhow::Result<Option<Object>> {
    Ok(match result {
        Applied::Workload(response) => response.workload.clone().map(Object::Workload),
        Applied::Secret(response) => response.secret.clone().map(Object::Secret),
        Applied::Config(response) => response.config.clone().map(Object::Config),
        Applied::Object(_) if dry_run => None,
        Applied::Object(result) => {
            Some(object::get(client, result.kind.parse()?, &result.name).await?)
        }
    })
}

fn change(result: &Applied) -> Change {
    match result {
        Applied::Workload(response) => response.change(),
        Applied::Secret(response) => response.change(),
        Applied::Config(response) => response.change(),
        Applied::Object(result) => result.change(),
    }
}

fn report_object(result: &ObjectResult, dry_run: bool, out: &mut Printer) -> std::io::Result<()> {
    let change = enum_name::change(result.change());
    let dry = dry_suffix(dry_run);
    let fields = match &result.changed_fields[..] {
        [] => String::new(),
        fields => format!(": {}", fields.join(", ")),
    };
    out.line(format_args!("{}/{} {change}{dry}{fields}", result.kind, result.name))
}

fn report(
    args: &ApplyOptions,
    response: &PutWorkloadResponse,
    out: &mut Printer,
) -> anyhow::Result<()> {
    if args.diff {
        show_diff(response, out)?;
    }

    Ok(report_workload(response, args.output, args.dry_run, out)?)
}

/// Prints what a write did to a workload, if the format is for people, and the warnings.
pub(crate) fn report_workload(
    response: &PutWorkloadResponse,
    format: Format,
    dry_run: bool,
    out: &mut Printer,
) -> std::io::Result<()> {
    let name = response.workload.as_ref().map_or("", Workload::name);
    if format.is_human_readable() {
        let dry = dry_suffix(dry_run);
        out.line(format_args!("workload/{name} {}{dry}", enum_name::change(response.change())))?;
    }

    for warning in &response.warnings {
        out.warning(format_args!("workload/{name}: {warning}"));
    }

    Ok(())
}

fn show_diff(response: &PutWorkloadResponse, out: &mut Printer) -> anyhow::Result<()> {
    let Some(workload) = &response.workload else { return Ok(()) };
    if response.change() == Change::Unchanged {
        return Ok(());
    }
    let text = diff::specs(workload.name(), response.previous.clone(), workload.spec.clone())?;
    Ok(diff::print(out, &text)?)
}

#[cfg(test)]
mod tests {
    use dray_proto::v1::{WorkloadSpec, WorkloadStatus};

    use super::*;

    #[test]
    fn diff_says_whether_tasks_restart() {
        let workload = |revision, spec| Workload {
            spec,
            status: Some(WorkloadStatus { revision, ..Default::default() }),
            ..Default::default()
        };
        let other_spec = || Some(WorkloadSpec::default());

        for (new, ending) in [
            (workload(1, other_spec()), ": without a restart"),
            (workload(2, other_spec()), ": restarts its tasks"),
            (workload(2, None), ": restarts its tasks with the current secrets and configs"),
        ] {
            let line = describe_update(&workload(1, None), &new);
            assert!(line.ends_with(ending), "{line}");
        }
    }
}
