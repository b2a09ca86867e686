//! `rename`: gives a workload and its volumes another name.
//!
//! A task's name is its host name and its identity in the cluster, so no running task can be renamed. The old workload is
//! deleted, its volumes get the new name, and the new workload is made. The new manifest is written to a file first. If a step
//! fails, the user gets the commands that are left.

use super::{apply, delete, edit, request_id, unless_interrupted, volume, within};
use crate::client::Client;
use crate::connection::Connection;
use crate::object::{self, Kind, Object, Target, bare};
use crate::output::{Out, yaml};
use anyhow::{Context, bail, ensure};
use dray_model::ids::TaskId;
use dray_model::spec::{WorkloadKind, WorkloadSpec};
use dray_model::volume::VolumeId;
use dray_proto::v1::workloads_client::WorkloadsClient;
use dray_proto::v1::{ApplyWorkloadRequest, Change, Workload};
use std::fmt;
use std::path::PathBuf;
use std::process::ExitCode;

const EXAMPLES: &str = "\
Examples:
  clusterctl rename db orders-db --restart
  clusterctl rename db orders-db --dry-run       print the steps

The tasks are stopped, and new ones start with the same volumes. They lose their memory, their other
files, their logs and their addresses; a job runs again. Earlier revisions, and checkpoints that a policy
has taken, are deleted. Programs that use the old name must be changed.";

/// The arguments of `rename`.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    /// The workload
    #[arg(value_name = "WORKLOAD")]
    old: String,
    /// The workload's new name
    #[arg(value_name = "NAME")]
    new: String,
    /// Agree that the workload's tasks are replaced
    #[arg(long)]
    restart: bool,
    /// Check everything, change nothing
    #[arg(long)]
    dry_run: bool,
}

/// One step of a renaming. It is printed as the command that does the same.
enum Step {
    Delete(String),
    Attach(String, String),
    Apply(PathBuf),
}

/// Runs `rename`.
pub(crate) async fn run(args: &Args, connection: &Connection, out: &mut Out) -> anyhow::Result<ExitCode> {
    let client = Client::new(connection)?;
    let (old, new) = (bare(Kind::Workload, &args.old)?, &args.new);
    let Object::Workload(workload) = object::get(&client, Kind::Workload, &old).await? else {
        bail!("{old} is no workload")
    };
    ensure!(!workload.deleting, "{old} is being deleted");
    let spec: WorkloadSpec = workload.spec.clone().unwrap_or_default().try_into()?;
    check_new(&client, new, spec.clone()).await?;
    check_mentions(&client, &old, new, out).await?;
    let volumes = plan_volumes(&object::list(&client, Kind::Volume, "").await?, &old, new)?;
    ensure!(
        volumes.is_empty() || spec.kind != WorkloadKind::Daemon,
        "a daemon with volumes can't be renamed: its new tasks might get the volumes of other nodes"
    );
    let mut steps: Vec<Step> = [Step::Delete(old.clone())].into_iter().chain(volumes).collect();
    if args.dry_run {
        steps.push(Step::Apply(format!("{new}.yaml").into()));
        steps.iter().try_for_each(|step| out.line(step))?;
        return Ok(ExitCode::SUCCESS);
    }
    ensure!(
        args.restart || object::tasks_of(&client, &old).await?.is_empty(),
        "renaming {old} replaces its tasks, which keep only their volumes; add --restart to do that"
    );
    let renamed =
        Workload { name: new.clone(), labels: workload.labels, spec: workload.spec, ..Default::default() };
    let manifest = edit::draft(new, &yaml(&Object::Workload(renamed))?)?;
    out.note(format_args!("The new manifest is in {} until it is applied.", manifest.display()));
    steps.push(Step::Apply(manifest.clone()));
    perform(&steps, connection, out).await?;
    std::fs::remove_file(manifest)?;
    out.line(format_args!("workload/{old} renamed to {new}"))?;
    Ok(ExitCode::SUCCESS)
}

/// Lets a scheduler check the new workload, without the published ports that the old workload still has.
async fn check_new(client: &Client, name: &str, mut spec: WorkloadSpec) -> anyhow::Result<()> {
    spec.template
        .containers
        .iter_mut()
        .for_each(|container| container.ports.retain(|port| port.publish.is_none()));
    let request = ApplyWorkloadRequest {
        name: name.into(),
        spec: Some(spec.into()),
        request_id: request_id(),
        validate_only: true,
        ..Default::default()
    };
    let checked =
        client.call(async |channel| WorkloadsClient::new(channel).apply(request.clone()).await).await?;
    ensure!(checked.change() == Change::Created, "there is a workload {name} already");
    Ok(())
}

/// Refuses if a workload lets the old name connect, but not the new one. Warns of `hostAliases` that will lead nowhere.
async fn check_mentions(client: &Client, old: &str, new: &str, out: &mut Out) -> anyhow::Result<()> {
    for object in object::list(client, Kind::Workload, "").await? {
        let Object::Workload(Workload { name, spec: Some(spec), .. }) = object else { continue };
        let network = spec.network.unwrap_or_default();
        let is_old = |meant: &String| {
            meant == old || meant.parse().is_ok_and(|task: TaskId| task.workload.as_str() == old)
        };
        if network.host_aliases.values().any(is_old) {
            out.warning(format_args!(
                "`hostAliases` of {name} names {old}; change that with `clusterctl edit`"
            ));
        }
        let allowed = network.allow_from.unwrap_or_default();
        let allows = |wanted: &str| allowed.workloads.iter().any(|allowed| allowed == wanted);
        ensure!(
            !allows(old) || allows(new),
            "`allowFrom` of {name} names {old}; add {new} there first: `clusterctl edit {name}`"
        );
    }
    Ok(())
}

/// The steps that give volumes to the new workload. A volume that was left behind keeps its name.
fn plan_volumes(volumes: &[Object], old: &str, new: &str) -> anyhow::Result<Vec<Step>> {
    let mut steps = Vec::new();
    for volume in volumes {
        let id: VolumeId = volume.name().parse()?;
        ensure!(
            id.task.workload.as_str() != new,
            "there is a volume {id} already; delete it, or choose another name"
        );
        if id.task.workload.as_str() == old && !id.is_left_behind() {
            steps.push(Step::Attach(id.to_string(), format!("{new}-{}/{}", id.task.slot, id.name)));
        }
    }
    Ok(steps)
}

async fn perform(steps: &[Step], connection: &Connection, out: &mut Out) -> anyhow::Result<()> {
    for (done, step) in steps.iter().enumerate() {
        let performed = unless_interrupted(step.perform(connection, out)).await;
        performed.and_then(|ended| ended.context("interrupted")).inspect_err(|_| {
            out.note("The renaming isn't finished. These commands finish it:");
            steps[done..].iter().for_each(|step| out.note(format_args!("  {step}")));
        })?;
    }
    Ok(())
}

impl Step {
    async fn perform(&self, connection: &Connection, out: &mut Out) -> anyhow::Result<()> {
        let client = &Client::new(connection)?;
        match self {
            Step::Delete(name) => {
                let target = Target { kind: Kind::Workload, names: vec![name.clone()] };
                delete::quietly(client, &target, delete::How::default()).await?;
                within(client, "stopping the tasks", out, async |out| {
                    delete::until_gone(client, &target, out).await
                })
                .await
            }
            Step::Attach(name, to) => volume::attach(name, to, false, client, out).await,
            Step::Apply(path) => apply::run(&apply::Args::of_file(path), connection, out).await.map(drop),
        }
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Step::Delete(name) => write!(f, "clusterctl delete workload {name} --wait"),
            Step::Attach(name, to) => write!(f, "clusterctl volume attach {name} {to}"),
            Step::Apply(path) => write!(f, "clusterctl apply -f {}", path.display()),
        }
    }
}
