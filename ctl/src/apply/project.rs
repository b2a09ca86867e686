//! The Compose-specific steps of `apply`, `diff` and `delete`: image builds, the request that
//! deploys a project, and the clean-up after its deletion.

use std::collections::BTreeSet;
use std::io::Write;
use std::path::Path;
use std::time::Duration;

use anyhow::Context;
use dray_api::Object;
use dray_client::{Client, Selection};
use dray_compose::{Attachment, Bundle, PROJECT_LABEL, Project};
use dray_model::image::normalized;
use dray_model::namespace::explicit;
use dray_model::{VolumeId, namespace};
use dray_proto::status::Reason;
use dray_proto::v1::apply_response::Message;
use dray_proto::v1::apply_result::Result as Applied;
use dray_proto::v1::compose_service_client::ComposeServiceClient;
use dray_proto::v1::{self as wire, Image, Namespace, Volume, Workload};

use super::request::{self, Responses};
use crate::deletion::{DeleteOptions, delete_quietly};
use crate::image::build::{BuildOptions, build};
use crate::manifest::{Manifest, ManifestProblem, ManifestProblems, Manifests};
use crate::object::{self, Namespacing, ObjectKind, ObjectSelection};
use crate::output::Printer;

/// What the cluster has answered about a Compose project.
#[derive(Default)]
pub(super) struct Deployed {
    pub(super) results: Vec<Applied>,
    /// The project's workloads that are no longer in its files.
    pub(super) orphans: Vec<String>,
}

/// How to deploy a Compose project.
#[derive(Clone, Copy)]
pub(super) struct DeployOptions {
    pub(super) build: BuildPolicy,
    pub(super) dry_run: bool,
    /// Whether the caller may delete the orphans, and therefore warns about them itself.
    pub(super) prune: bool,
}

/// Selects which of a Compose project's images are built.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum BuildPolicy {
    /// Build no container images, for dry runs and diffs.
    Never,
    /// Build only the images that the cluster doesn't have.
    IfMissing,
    Always,
}

/// Builds a Compose project's images, and has the cluster deploy it with the other manifests.
/// `report` prints each result as it arrives.
pub(super) async fn deploy(
    client: &Client,
    (manifests, project): (&Manifests, &Project),
    options: DeployOptions,
    out: &mut Printer,
    report: impl Fn(&Applied, &mut Printer) -> anyhow::Result<()>,
) -> anyhow::Result<Deployed> {
    // Only this machine can warn about its files, and it must do so before it sends them.
    let warnings: Vec<String> = project.warnings.iter().map(ToString::to_string).collect();
    for warning in &warnings {
        out.warning(warning);
    }

    let mut built = BTreeSet::new();
    for wanted in &project.builds {
        if built.insert(&wanted.image) {
            let building = ensure_image(client, wanted, options.build, out);
            building.await.with_context(|| wanted.location.to_string())?;
        }
    }

    let others: Vec<&Manifest> = manifests.all.iter().filter(|one| !one.is_generated()).collect();
    let document =
        |one: &&Manifest| wire::Document { object: Some(one.document.definition.clone()) };
    let request = wire::ApplyComposeRequest {
        documents: others.iter().map(document).collect(),
        timeout: dray_proto::time::duration(client.wait_limit().unwrap_or(Duration::MAX)),
        validate_only: options.dry_run,
        ..request_for(&manifests.bundle)
    };

    let start =
        async |channel| ComposeServiceClient::new(channel).apply_compose(request.clone()).await;
    let follow = async |mut responses: Responses, out: &mut Printer| {
        let mut deployed = Deployed::default();
        loop {
            match responses.next(out).await {
                Ok(Some(Message::Result(wire::ApplyResult { result: Some(result) }))) => {
                    report(&result, out)?;
                    deployed.results.push(result);
                }
                Ok(Some(Message::Orphan(name))) if options.prune => deployed.orphans.push(name),
                Ok(Some(Message::Orphan(name))) => warn_about_orphan(&name, out),
                Ok(Some(Message::Warning(text))) if !warnings.contains(&text) => out.warning(text),
                Ok(Some(Message::Note(text))) => out.note(text),
                Ok(Some(_)) => {}
                Ok(None) => return Ok(deployed),
                Err(error) if deployed.results.is_empty() => return Err(error.into()),
                Err(error) => return Err(late_error(request::locate(error.into(), &others))),
            }
        }
    };

    request::call(client, start, out, follow).await.map_err(|error| request::locate(error, &others))
}

/// Returns the request that has a bundle's files, variables and options.
fn request_for(bundle: &Bundle) -> wire::ApplyComposeRequest {
    let text = |path: &Path| path.to_string_lossy().into_owned();

    let mut request = wire::ApplyComposeRequest {
        project: bundle.options.name.clone().unwrap_or_default(),
        environment: bundle.options.environment.clone(),
        profiles: bundle.options.profiles.clone(),
        env_files: bundle.options.env_files.iter().map(|path| text(path)).collect(),
        directory: text(&bundle.directory),
        ..Default::default()
    };

    for (path, content) in &bundle.files {
        request.files.push(wire::ComposeFile { path: text(path), text: content.clone() });
    }

    for (path, attachment) in &bundle.attachments {
        let mut written = wire::ComposeAttachment { path: text(path), ..Default::default() };
        match attachment {
            Attachment::File { content, permissions } => {
                written.binary = content.clone().into();
                written.secret = permissions.is_private;
                written.executable = permissions.is_executable;
            }
            Attachment::Directory => written.directory = true,
        }
        request.attachments.push(written);
    }

    request
}

/// Rewords the error of a workload that was refused after other objects were applied.
/// [`ManifestProblems`] would claim that nothing was changed.
fn late_error(error: anyhow::Error) -> anyhow::Error {
    match error.downcast::<ManifestProblems>() {
        Ok(ManifestProblems(problems)) => {
            let lines: Vec<String> = problems.iter().map(ToString::to_string).collect();
            anyhow::Error::msg(lines.join("\n"))
        }
        Err(error) => error,
    }
}

pub(super) fn warn_about_orphan(name: &str, out: &mut Printer) {
    out.warning(format_args!(
        "found orphaned workload/{name}, which is no longer in this project's files; run \
         `clusterctl delete {}` to remove it",
        explicit(name)
    ));
}

/// Returns the Compose project's workload with the full name `name`.
fn service<'a>(project: &'a Project, name: &str) -> Option<&'a dray_compose::Workload> {
    project.workload(&namespace::relative(name, &project.name))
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

/// Refuses to delete a Compose project if one of its workload, secret or config names is taken by
/// an object that Compose didn't create. Warns about the project's orphans, which remain.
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
                &format!(
                    "workload/{name} already exists and does not belong to this project; \
                          choose another name with --project-name"
                ),
            )),
            None if is_own
                && !is_deleting
                && !project.inactive.contains(&namespace::short(name)) =>
            {
                warn_about_orphan(name, out)
            }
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

/// Builds the container image of a Compose `build` section, if `policy` requires.
async fn ensure_image(
    client: &Client,
    wanted: &dray_compose::ImageBuild,
    policy: BuildPolicy,
    out: &mut Printer,
) -> anyhow::Result<()> {
    let name = normalized(&wanted.image);
    let known = client.find::<Image>(&name).await?;
    if known.is_some() && policy != BuildPolicy::Always && !wanted.always {
        return Ok(());
    }

    if policy == BuildPolicy::Never {
        out.note(format_args!("image/{name} would be built"));
        return Ok(());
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

    build(client, &options, out).await.map(drop)
}

fn temporary_file(text: &str) -> std::io::Result<tempfile::NamedTempFile> {
    let mut file = tempfile::NamedTempFile::new()?;
    file.write_all(text.as_bytes())?;
    Ok(file)
}
