//! What `apply`, `diff` and `delete` do for a Compose project beyond its manifests: builds, `depends_on`, and the check that a
//! workload belongs to the project.

use crate::client::Client;
use crate::cmd::image::build::{Build, build};
use crate::cmd::request_id;
use crate::manifest::{Manifests, Problem, Problems, SecretDocument};
use crate::object::{self, Kind, Object};
use crate::output::Out;
use crate::wait::{Wanted, until_ready, until_started};
use anyhow::Context;
use dray_compose::{Condition, PROJECT_LABEL, Project};
use dray_model::image::{PullPolicy, normalised, pinned};
use dray_proto::v1::workloads_client::WorkloadsClient;
use dray_proto::v1::{ApplyWorkloadResponse, Image, RestartWorkloadRequest};
use std::collections::BTreeSet;
use std::io::Write;

/// Which of a project's own images are built.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Building {
    /// None, because nothing may change.
    Nothing,
    /// Those that the cluster lacks.
    Missing,
    All,
}

/// Prints a project's notes and builds its images. Without a Compose file among the manifests, nothing happens.
pub(crate) async fn prepare(
    client: &Client,
    manifests: &mut Manifests,
    building: Building,
    out: &mut Out,
) -> anyhow::Result<()> {
    let Some(project) = &manifests.project else { return Ok(()) };
    check_owner(client, manifests, out).await?;
    project.notes.iter().for_each(|note| out.warning(note));
    let mut done = BTreeSet::new();
    for wanted in project.builds.iter().filter(|wanted| done.insert(&wanted.image)) {
        let image =
            ensure_image(client, wanted, building, out).await.with_context(|| wanted.place.to_string())?;
        let containers = manifests
            .workloads
            .iter_mut()
            .flat_map(|document| &mut document.manifest.spec.0.template.containers);
        for container in containers.filter(|container| container.image == wanted.image) {
            match &image {
                // With the digest in the template, a new build replaces the tasks.
                Some(image) => container.image = pinned(&image.reference, &image.digest),
                // A rehearsal accepts a missing image only if it could be pulled.
                None => container.image_pull_policy = PullPolicy::IfNotPresent,
            }
        }
    }
    Ok(())
}

/// Refuses a project whose names are taken by other objects. Warns of workloads that its files no longer have.
pub(crate) async fn check_owner(client: &Client, manifests: &Manifests, out: &mut Out) -> anyhow::Result<()> {
    let Some(project) = &manifests.project else { return Ok(()) };
    check_secrets(client, project, &manifests.secrets).await?;
    let mut problems = Vec::new();
    for object in object::list(client, Kind::Workload, "").await? {
        let Object::Workload(existing) = object else { continue };
        let (name, is_own) = (&existing.name, existing.labels.get(PROJECT_LABEL) == Some(&project.name));
        match project.workload(name) {
            Some(wanted) if !is_own => problems.push(Problem::in_compose(
                wanted.manifest.origin(""),
                &format!("workload/{name} exists and doesn't belong to this project; choose another name with --project-name"),
            )),
            None if is_own && !existing.deleting && !project.inactive.contains(name) => out.warning(format_args!(
                "workload/{name} belongs to this project, but isn't in its files; `clusterctl delete {name}` ends it"
            )),
            Some(_) | None => {}
        }
    }
    if problems.is_empty() { Ok(()) } else { Err(Problems(problems).into()) }
}

async fn check_secrets(client: &Client, project: &Project, secrets: &[SecretDocument]) -> anyhow::Result<()> {
    for SecretDocument { id, .. } in secrets {
        let existing = match object::get(client, Kind::of_secret(id.kind), &id.name).await {
            Err(error) if error.code() == Some(tonic::Code::NotFound) => continue,
            existing => existing?,
        };
        anyhow::ensure!(
            existing.as_secret().is_some_and(|secret| secret.project == project.name),
            "{id} exists and doesn't belong to this project; choose another name with --project-name"
        );
    }
    Ok(())
}

/// Waits for what a workload depends on. `applied` has the workloads before it.
pub(crate) async fn wait_for_needs(
    client: &Client,
    workload: &dray_compose::Workload,
    applied: &[ApplyWorkloadResponse],
    out: &mut Out,
) -> anyhow::Result<()> {
    let name = workload.manifest.name();
    for need in &workload.needs {
        let mut others = applied.iter().filter_map(|response| response.workload.as_ref());
        let Some(other) = others.find(|other| other.name == need.workload) else { continue };
        let met = match need.condition {
            Condition::Started => until_started(client, Wanted::of(other), out).await,
            Condition::Healthy | Condition::Completed => {
                until_ready(client, vec![Wanted::just_ready(other)], out).await
            }
        };
        match met {
            Err(error) if !need.required => {
                out.warning(format_args!("workload/{name} starts all the same: {error:#}"))
            }
            met => met.with_context(|| {
                format!(
                    "workload/{name} and those after it aren't applied, because it depends on {}",
                    other.name
                )
            })?,
        }
    }
    Ok(())
}

/// Runs a job again whose last run has failed. Otherwise the services that wait for it could never start.
pub(crate) async fn retry_failed(
    client: &Client,
    response: &mut ApplyWorkloadResponse,
    out: &mut Out,
) -> anyhow::Result<()> {
    let Some(job) = &mut response.workload else { return Ok(()) };
    if job.runs.iter().any(|run| run.number == job.revision && !run.failure.is_empty()) {
        let request =
            RestartWorkloadRequest { name: job.name.clone(), request_id: request_id(), ..Default::default() };
        *job =
            client.call(async |channel| WorkloadsClient::new(channel).restart(request.clone()).await).await?;
        out.note(format_args!("workload/{} runs again, because its last run has failed", job.name));
    }
    Ok(())
}

/// Whether a warning is no news for a project: its services name those in `allowFrom` that start later.
pub(crate) fn is_expected(warning: &str, response: &ApplyWorkloadResponse) -> bool {
    response.workload.as_ref().is_some_and(|workload| workload.labels.contains_key(PROJECT_LABEL))
        && warning.starts_with("allowFrom: there is no workload")
}

/// The image in the cluster. `None`: it is missing, and nothing may be built.
async fn ensure_image(
    client: &Client,
    wanted: &dray_compose::Build,
    building: Building,
    out: &mut Out,
) -> anyhow::Result<Option<Image>> {
    let name = normalised(&wanted.image);
    let known = object::list(client, Kind::Image, "").await?.into_iter().find_map(|object| match object {
        Object::Image(image) if image.reference == name => Some(image),
        _ => None,
    });
    if known.is_some() && building != Building::All && !wanted.always {
        return Ok(known);
    }
    if building == Building::Nothing {
        out.note(format_args!("image/{name} would be built"));
        return Ok(known);
    }
    out.note(format_args!("building image/{name}"));
    let inline = wanted.inline.as_deref().map(temporary_file).transpose().context("write the Dockerfile")?;
    let order = Build {
        context: wanted.context.clone(),
        dockerfile: inline.as_ref().map(|file| file.path().into()).or_else(|| wanted.dockerfile.clone()),
        args: wanted.args.iter().map(|(name, value)| format!("{name}={value}")).collect(),
        target: wanted.target.clone(),
        name,
        options: Vec::new(),
    };
    build(client, &order, out).await.map(Some)
}

fn temporary_file(text: &str) -> std::io::Result<tempfile::NamedTempFile> {
    let mut file = tempfile::NamedTempFile::new()?;
    file.write_all(text.as_bytes())?;
    Ok(file)
}
