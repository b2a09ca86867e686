//! The Compose-specific steps of `apply`, `diff` and `delete`: the project's namespace, image
//! builds, `depends_on` ordering, and checks that objects belong to the project.

use std::collections::BTreeSet;
use std::io::Write;

use anyhow::Context;
use dray_api::Object;
use dray_client::{Client, Selection};
use dray_compose::{DependencyCondition, PROJECT_LABEL, Project};
use dray_model::image::{normalized, pinned};
use dray_model::namespace::explicit;
use dray_model::{VolumeId, namespace};
use dray_proto::status::Reason;
use dray_proto::v1::{Image, Namespace, PullPolicy, PutWorkloadResponse, Volume, Workload};

use crate::deletion::{DeleteOptions, delete_quietly};
use crate::image::build::{BuildOptions, build};
use crate::manifest::{ManifestProblem, ManifestProblems, Manifests};
use crate::object::{self, Namespacing, ObjectKind, ObjectSelection};
use crate::output::Printer;
use crate::restart;
use crate::wait::{WaitGoal, wait_until_ready, wait_until_started};

/// Selects which of a Compose project's images are built.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum BuildPolicy {
    /// Build no container images, for dry runs and diffs.
    Never,
    /// Build only the images that the cluster doesn't have.
    IfMissing,
    Always,
}

/// Prepares to apply a Compose project: checks it against the cluster, prints its warnings, builds
/// its container images, and adds its namespace to the manifests if that is missing. Does nothing
/// without a Compose file.
pub(crate) async fn prepare(
    client: &Client,
    manifests: &mut Manifests,
    policy: BuildPolicy,
    out: &mut Printer,
) -> anyhow::Result<()> {
    let Some(project) = &manifests.project else { return Ok(()) };
    let is_new = client.find::<Namespace>(&project.name).await?.is_none();
    check_owner(client, manifests, out).await?;
    check_external(client, project, manifests, is_new).await?;
    for note in project.warnings.iter() {
        out.warning(note);
    }

    let mut done = BTreeSet::new();
    for wanted in project.builds.clone().iter().filter(|wanted| done.insert(wanted.image.clone())) {
        let image = ensure_image(client, wanted, policy, out)
            .await
            .with_context(|| wanted.location.to_string())?;
        let templates = manifests
            .workloads_mut()
            .filter_map(|workload| workload.spec.as_mut()?.template.as_mut());
        let containers =
            templates.flat_map(|one| one.init_containers.iter_mut().chain(&mut one.containers));

        for container in containers.filter(|container| container.image == wanted.image) {
            match &image {
                // Pin the digest in the template, so that a new build triggers a rolling update.
                Some(image) => container.image = pinned(image.name(), &image.digest),
                // A dry run accepts a missing image only if the pull policy allows pulling it.
                None => container.set_image_pull_policy(PullPolicy::IfNotPresent),
            }
        }
    }

    if is_new {
        manifests.include_project_namespace();
    }

    Ok(())
}

/// Returns the Compose project's workload with the full name `name`.
pub(crate) fn service<'a>(project: &'a Project, name: &str) -> Option<&'a dray_compose::Workload> {
    project.workload(&namespace::relative(name, &project.name))
}

/// Rejects a Compose project if an external secret or config is neither in its namespace nor among
/// the manifests.
async fn check_external(
    client: &Client,
    project: &Project,
    manifests: &Manifests,
    is_new: bool,
) -> anyhow::Result<()> {
    let within = &project.name;
    let first = if is_new {
        format!("`clusterctl namespace create {within}`, then ")
    } else {
        String::new()
    };

    let mut problems = Vec::new();
    for wanted in &project.external {
        let kind = wanted.kind().to_lowercase();
        let name = wanted.name();
        let full = namespace::qualify(name, within);
        let is_defined = manifests.all.iter().any(|one| one.kind() == kind && one.name() == full);
        if !is_defined && find(client, kind.parse()?, &full).await?.is_none() {
            let problem = format!(
                "an external {kind} must be in the project's namespace, and {within} has no \
                 {name}; run {first}`clusterctl -n {within} {kind} create {name} --from-stdin \
                 KEY`"
            );
            problems.push(ManifestProblem::in_compose(wanted.origin(""), &problem));
        }
    }

    if problems.is_empty() { Ok(()) } else { Err(ManifestProblems(problems).into()) }
}

async fn find(
    client: &Client,
    kind: ObjectKind,
    name: &str,
) -> anyhow::Result<Option<object::Object>> {
    match object::get(client, kind, name).await {
        Err(error) if error.code() == Some(tonic::Code::NotFound) => Ok(None),
        found => Ok(Some(found?)),
    }
}

/// Rejects a Compose project if one of its workload, secret or config names is taken by an object
/// that Compose didn't create. Warns about orphaned workloads, which are no longer in the project's
/// files.
pub(crate) async fn check_owner(
    client: &Client,
    manifests: &Manifests,
    out: &mut Printer,
) -> anyhow::Result<()> {
    let Some(project) = &manifests.project else { return Ok(()) };
    check_secrets(client, project, manifests).await?;
    let mut problems = Vec::new();
    for existing in
        client.list::<Workload>(&Selection::default().in_namespace(&project.name)).await?
    {
        let name = &existing.metadata().name;
        let labels = &existing.metadata().labels;
        let is_own = labels.get(PROJECT_LABEL) == Some(&project.name);
        let is_deleting = existing.status.as_ref().is_some_and(|status| status.deleting);
        match service(project, name) {
            Some(wanted) if !is_own => problems.push(ManifestProblem::in_compose(
                wanted.manifest.origin(""),
                &format!("workload/{name} already exists and does not belong to this project; \
                          choose another name with --project-name"),
            )),
            None if is_own && !is_deleting && !project.inactive.contains(&namespace::short(name)) => out.warning(format_args!(
                "found orphaned workload/{name}, which is no longer in this project's files; run \
                 `clusterctl delete {}` to remove it", explicit(&name)
            )),
            Some(_) | None => {}
        }
    }

    if problems.is_empty() { Ok(()) } else { Err(ManifestProblems(problems).into()) }
}

async fn check_secrets(
    client: &Client,
    project: &Project,
    manifests: &Manifests,
) -> anyhow::Result<()> {
    for id in manifests.secrets() {
        let Some(existing) = find(client, ObjectKind::of_secret(id.kind), &id.name).await? else {
            continue;
        };

        anyhow::ensure!(
            existing.as_secret().is_some_and(|secret| secret.project == project.name),
            "{id} already exists and does not belong to this project; choose another name with \
             --project-name"
        );
    }
    Ok(())
}

/// Returns the volumes that an earlier deletion has kept of the services in a Compose project's
/// files.
pub(crate) async fn kept_volumes(
    client: &Client,
    project: &Project,
) -> anyhow::Result<ObjectSelection> {
    let within = Selection::default().in_namespace(&project.name);
    let workloads = client.list::<Workload>(&within).await?;
    let volumes = client.list::<Volume>(&within).await?;
    let is_kept = |volume: &&Volume| {
        let owner = volume
            .name()
            .parse::<VolumeId>()
            .map(|id| String::from(id.task.workload))
            .unwrap_or_default();
        volume.project == project.name
            && service(project, &owner).is_some()
            && workloads.iter().all(|workload| workload.name() != owner)
    };
    let names = volumes.iter().filter(is_kept).map(|volume| volume.name().into()).collect();
    Ok(ObjectSelection { kind: ObjectKind::Volume, names })
}

/// Deletes the namespace of a deleted Compose project, if Compose created it and nothing is left in
/// it.
pub(crate) async fn delete_namespace(
    client: &Client,
    project: &Project,
    out: &mut Printer,
) -> anyhow::Result<()> {
    let name = &project.name;
    let is_own = |found: Namespace| found.metadata().labels.get(PROJECT_LABEL) == Some(name);
    if name == namespace::DEFAULT || !client.find(name).await?.is_some_and(is_own) {
        return Ok(());
    }

    if let Some(left) = find_leftover(client, name).await? {
        out.note(format_args!("namespace/{name} is kept because it still has {left}"));
        return Ok(());
    }

    let target = ObjectSelection { kind: ObjectKind::Namespace, names: vec![name.clone()] };
    match delete_quietly(
        client,
        &target,
        DeleteOptions { ignore_not_found: true, ..Default::default() },
    )
    .await
    {
        Err(error) if error.has_reason(Reason::PermissionDenied) => {
            out.note(format_args!("namespace/{name} is kept because you may not delete it"));
            return Ok(());
        }
        deleted => deleted?,
    }

    let done = if client.find::<Namespace>(name).await?.is_some() {
        "is being deleted"
    } else {
        "deleted"
    };
    Ok(out.line(format_args!("namespace/{name} {done}"))?)
}

/// Returns an object that deleting a namespace would take along, as `KIND/NAME`.
async fn find_leftover(client: &Client, name: &str) -> anyhow::Result<Option<String>> {
    let is_content = |kind: &&ObjectKind| {
        kind.namespacing() == Namespacing::InName && kind.info().delete.is_some()
    };
    let is_deleting = |found: &object::Object| matches!(found, object::Object::Workload(workload) if object::workload_status(workload).deleting);
    for kind in ObjectKind::ALL.iter().filter(is_content) {
        let all = object::select(client, *kind, &Selection::default().in_namespace(name)).await?;
        if let Some(left) = all.iter().find(|found| !is_deleting(found)) {
            return Ok(Some(format!("{}/{}", kind.singular(), left.name())));
        }
    }
    Ok(None)
}

/// Waits until a workload's `depends_on` conditions are met. `applied` holds the workloads applied
/// so far.
pub(crate) async fn wait_for_dependencies(
    client: &Client,
    project: &Project,
    workload: &dray_compose::Workload,
    applied: &[&Workload],
    out: &mut Printer,
) -> anyhow::Result<()> {
    let name = namespace::qualify(workload.manifest.name(), &project.name);
    for need in &workload.depends_on {
        let awaited = namespace::qualify(&need.workload, &project.name);
        let Some(other) = applied.iter().find(|other| other.name() == awaited) else { continue };
        let met = match need.condition {
            DependencyCondition::Started => {
                wait_until_started(client, WaitGoal::for_workload(other), out).await
            }
            DependencyCondition::Healthy | DependencyCondition::Completed => {
                wait_until_ready(client, vec![WaitGoal::ready_once(other)], out).await
            }
        };

        match met {
            Err(error) if !need.required => out.warning(format_args!(
                "starting workload/{name} although an optional dependency failed: {error:#}"
            )),
            met => met.with_context(|| {
                format!(
                    "workload/{name} and the remaining workloads were not applied: failed waiting \
                     for dependency {}",
                    other.name()
                )
            })?,
        }
    }

    Ok(())
}

/// Reruns a Compose project's job if its last run failed. Otherwise the services that depend on it
/// could never start.
pub(crate) async fn retry_failed(
    client: &Client,
    response: &mut PutWorkloadResponse,
    out: &mut Printer,
) -> anyhow::Result<()> {
    let Some(job) = &mut response.workload else { return Ok(()) };
    let Some(status) = &job.status else { return Ok(()) };
    if status.runs.iter().any(|run| run.number == status.revision && run.failure.is_some()) {
        *job = restart::send(client, job, false).await?;
        out.note(format_args!("rerunning workload/{} because its last run failed", job.name()));
    }
    Ok(())
}

/// Returns the container image for a Compose `build` section, first building it if `policy`
/// requires. Returns `None` if the cluster lacks the image and building is disabled.
async fn ensure_image(
    client: &Client,
    wanted: &dray_compose::ImageBuild,
    policy: BuildPolicy,
    out: &mut Printer,
) -> anyhow::Result<Option<Image>> {
    let name = normalized(&wanted.image);
    let known = client.find::<Image>(&name).await?;
    if known.is_some() && policy != BuildPolicy::Always && !wanted.always {
        return Ok(known);
    }

    if policy == BuildPolicy::Never {
        out.note(format_args!("image/{name} would be built"));
        return Ok(known);
    }

    out.note(format_args!("building image/{name}"));
    let inline = wanted
        .inline
        .as_deref()
        .map(temporary_file)
        .transpose()
        .context("failed to write the inline Dockerfile")?;

    let options = BuildOptions {
        context: wanted.context.clone(),
        dockerfile: inline
            .as_ref()
            .map(|file| file.path().into())
            .or_else(|| wanted.dockerfile.clone()),
        args: wanted.args.iter().map(|(name, value)| format!("{name}={value}")).collect(),
        target: wanted.target.clone(),
        name,
        options: Vec::new(),
    };

    build(client, &options, out).await.map(Some)
}

fn temporary_file(text: &str) -> std::io::Result<tempfile::NamedTempFile> {
    let mut file = tempfile::NamedTempFile::new()?;
    file.write_all(text.as_bytes())?;
    Ok(file)
}
