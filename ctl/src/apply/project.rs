//! The Compose-specific steps of `apply`, `diff` and `delete`: image builds, the request that
//! deploys a project, and the clean-up after its deletion.

use std::collections::BTreeSet;
use std::io::Write;
use std::path::Path;
use std::time::Duration;

use anyhow::Context;
use dray_api::Object;
use dray_client::{CallError, Client, Selection};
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
    manifests: &Manifests,
    project: &Project,
    options: DeployOptions,
    out: &mut Printer,
    report: impl Fn(&Applied, &mut Printer) -> anyhow::Result<()>,
) -> anyhow::Result<Deployed> {
    // Warn about the local files before they are sent. The scheduler converts them again and
    // repeats these warnings, which are then skipped.
    let local_warnings: Vec<String> = project.warnings.iter().map(ToString::to_string).collect();
    for warning in &local_warnings {
        out.warning(warning);
    }

    ensure_images(client, project, options.build, out).await?;

    // The scheduler generates the project's manifests from its files, so only the others are sent.
    let plain_manifests: Vec<&Manifest> =
        manifests.all.iter().filter(|manifest| !manifest.is_generated()).collect();
    let document = |manifest: &&Manifest| wire::Document {
        object: Some(manifest.document.definition.clone()),
    };
    let request = wire::ApplyComposeRequest {
        documents: plain_manifests.iter().map(document).collect(),
        timeout: dray_proto::time::duration(client.wait_limit().unwrap_or(Duration::MAX)),
        validate_only: options.dry_run,
        ..request_with_bundle(&manifests.bundle)
    };

    let start =
        async |channel| ComposeServiceClient::new(channel).apply_compose(request.clone()).await;
    let follow = async |responses: Responses, out: &mut Printer| {
        let mut deployed = Deployed::default();
        let read =
            read_responses(responses, &mut deployed, options, &local_warnings, out, &report).await;
        read.map_err(|error| reword_if_partial(error, &deployed, &plain_manifests))?;
        anyhow::Ok(deployed)
    };

    request::call_and_follow(client, start, out, follow)
        .await
        .map_err(|error| request::locate_in_manifests(error, &plain_manifests))
}

/// `locate_in_manifests` turns a refusal into a report that says that nothing was changed. After
/// the first result that is no longer true, so this rewords the report.
fn reword_if_partial(
    error: anyhow::Error,
    deployed: &Deployed,
    manifests: &[&Manifest],
) -> anyhow::Error {
    if error.is::<CallError>() && !deployed.results.is_empty() {
        as_partial_failure(request::locate_in_manifests(error, manifests))
    } else {
        error
    }
}

/// Builds a project's images, as far as `policy` requires. An image that several services share is
/// built only once.
async fn ensure_images(
    client: &Client,
    project: &Project,
    policy: BuildPolicy,
    out: &mut Printer,
) -> anyhow::Result<()> {
    let mut seen_images = BTreeSet::new();
    for image_build in &project.builds {
        let is_new = seen_images.insert(&image_build.image);
        if is_new {
            let building = ensure_image(client, image_build, policy, out);
            building.await.with_context(|| image_build.location.to_string())?;
        }
    }
    Ok(())
}

/// Prints the scheduler's messages until it has finished, and collects its results in `deployed`,
/// where they remain after an error. Skips the warnings that the local conversion has printed.
async fn read_responses(
    mut responses: Responses,
    deployed: &mut Deployed,
    options: DeployOptions,
    printed_warnings: &[String],
    out: &mut Printer,
    print_result: &impl Fn(&Applied, &mut Printer) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    while let Some(message) = responses.next(out).await? {
        match message {
            Message::Result(wire::ApplyResult { result: Some(result) }) => {
                print_result(&result, out)?;
                deployed.results.push(result);
            }
            Message::Orphan(name) if options.prune => deployed.orphans.push(name),
            Message::Orphan(name) => warn_about_orphan(&name, out),
            Message::Warning(text) if !printed_warnings.contains(&text) => out.warning(text),
            Message::Note(text) => out.note(text),
            _ => {}
        }
    }
    Ok(())
}

/// Returns a request with a bundle's Compose files, variables and options, and its attachments: the
/// local files and directories that the Compose files refer to.
fn request_with_bundle(bundle: &Bundle) -> wire::ApplyComposeRequest {
    let path_text = |path: &Path| path.to_string_lossy().into_owned();

    let mut request = wire::ApplyComposeRequest {
        project: bundle.options.name.clone().unwrap_or_default(),
        environment: bundle.options.environment.clone(),
        profiles: bundle.options.profiles.clone(),
        env_files: bundle.options.env_files.iter().map(|path| path_text(path)).collect(),
        directory: path_text(&bundle.directory),
        ..Default::default()
    };

    for (path, content) in &bundle.files {
        request.files.push(wire::ComposeFile { path: path_text(path), text: content.clone() });
    }

    for (path, attachment) in &bundle.attachments {
        let mut encoded = wire::ComposeAttachment { path: path_text(path), ..Default::default() };
        match attachment {
            Attachment::File { content, permissions } => {
                encoded.binary = content.clone().into();
                encoded.secret = permissions.is_private;
                encoded.executable = permissions.is_executable;
            }
            Attachment::Directory => encoded.directory = true,
        }
        request.attachments.push(encoded);
    }

    request
}

/// Rewords the error of a workload that was refused after other objects were applied.
/// [`ManifestProblems`] would claim that nothing was changed.
fn as_partial_failure(error: anyhow::Error) -> anyhow::Error {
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
fn declared_workload<'a>(project: &'a Project, name: &str) -> Option<&'a dray_compose::Workload> {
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
pub(crate) async fn check_owns_names(
    client: &Client,
    manifests: &Manifests,
    out: &mut Printer,
) -> anyhow::Result<()> {
    let Some(project) = &manifests.project else { return Ok(()) };
    check_owns_secrets(client, project, manifests).await?;

    let mut problems = Vec::new();
    let in_namespace = Selection::default().in_namespace(&project.name);
    for existing in client.list::<Workload>(&in_namespace).await? {
        let name = &existing.metadata().name;
        let is_in_project = existing.metadata().labels.get(PROJECT_LABEL) == Some(&project.name);
        match declared_workload(project, name) {
            Some(declared) if !is_in_project => {
                let problem = format!(
                    "workload/{name} already exists and does not belong to this project; choose \
                     another name with --project-name"
                );
                let whole_manifest = "";
                let location = declared.manifest.origin(whole_manifest);
                problems.push(ManifestProblem::in_compose(location, &problem));
            }
            None if is_in_project => {
                let is_deleting = existing.status.as_ref().is_some_and(|status| status.deleting);
                // A workload of an inactive Compose profile is still in the files.
                let is_inactive = project.inactive.contains(&namespace::short(name));
                if !is_deleting && !is_inactive {
                    warn_about_orphan(name, out);
                }
            }
            Some(_) | None => {}
        }
    }

    if problems.is_empty() { Ok(()) } else { Err(ManifestProblems(problems).into()) }
}

async fn check_owns_secrets(
    client: &Client,
    project: &Project,
    manifests: &Manifests,
) -> anyhow::Result<()> {
    for id in manifests.generated_secrets() {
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

/// Returns the secrets and configs that a Compose project has generated, that its files no longer
/// have, and that nothing uses. `former_users` are workloads that don't count, because a dry run
/// has only pretended to delete or update them.
pub(crate) async fn obsolete_secrets(
    client: &Client,
    manifests: &Manifests,
    former_users: &[String],
) -> anyhow::Result<Vec<ObjectSelection>> {
    let Some(project) = &manifests.project else { return Ok(Vec::new()) };
    let within = Selection::default().in_namespace(&project.name);
    let is_former = |user: &String| {
        let workload = user.strip_prefix("workload/");
        former_users.iter().any(|name| workload == Some(name.as_str()))
    };

    let mut obsolete = Vec::new();
    for kind in [ObjectKind::Secret, ObjectKind::Config] {
        let mut names = Vec::new();
        for existing in object::select(client, kind, &within).await? {
            let Some(status) = existing.as_secret() else { continue };
            let name = existing.name();
            let is_unused = status.used_by.iter().all(is_former);
            if status.project == project.name && is_unused && !declares(manifests, kind, &name) {
                names.push(name);
            }
        }
        obsolete.push(ObjectSelection { kind, names });
    }

    Ok(obsolete)
}

/// Whether the files define the secret or config with the full name `name`, or refer to it as
/// `external`.
fn declares(manifests: &Manifests, kind: ObjectKind, name: &str) -> bool {
    let is_defined = manifests
        .all
        .iter()
        .any(|manifest| manifest.kind() == kind.singular() && manifest.name() == name);
    let is_external = manifests.project.as_ref().is_some_and(|project| {
        project.external.iter().any(|external| {
            external.manifest.kind().eq_ignore_ascii_case(kind.singular())
                && namespace::qualify(external.manifest.name(), &project.name) == name
        })
    });

    is_defined || is_external
}

/// Returns the volumes of the services in a Compose project's files whose workloads are gone. That
/// includes detached volumes, which stay under a service's former name when it is renamed.
pub(crate) async fn kept_volumes(
    client: &Client,
    manifests: &Manifests,
    project: &Project,
) -> anyhow::Result<ObjectSelection> {
    let within = Selection::default().in_namespace(&project.name);
    let workloads = client.list::<Workload>(&within).await?;
    let declared_names = declared_volume_names(manifests);

    let mut names = Vec::new();
    for volume in client.list::<Volume>(&within).await? {
        let id: VolumeId = volume.name().parse()?;
        let owner = id.task.workload.as_str();
        let is_declared =
            declared_workload(project, owner).is_some() || declared_names.contains(id.base_name());
        let has_workload = workloads.iter().any(|workload| workload.name() == owner);
        if volume.project == project.name && is_declared && !has_workload {
            names.push(volume.name().to_owned());
        }
    }

    Ok(ObjectSelection { kind: ObjectKind::Volume, names })
}

/// Returns the names of the volumes that the Compose services mount.
fn declared_volume_names(manifests: &Manifests) -> BTreeSet<&str> {
    let generated = manifests.all.iter().filter(|manifest| manifest.is_generated());
    generated
        .filter_map(|manifest| manifest.workload()?.spec.as_ref()?.template.as_ref())
        .flat_map(|template| template.init_containers.iter().chain(&template.containers))
        .flat_map(|container| &container.volumes)
        .map(|mount| mount.name.as_str())
        .collect()
}

/// Deletes the namespace of a deleted Compose project, if Compose created it and nothing is left in
/// it.
pub(crate) async fn delete_namespace(
    client: &Client,
    project: &Project,
    out: &mut Printer,
) -> anyhow::Result<()> {
    let name = &project.name;
    if name == namespace::DEFAULT {
        return Ok(());
    }

    let Some(existing) = client.find::<Namespace>(name).await? else { return Ok(()) };
    let is_from_compose = existing.metadata().labels.get(PROJECT_LABEL) == Some(name);
    if !is_from_compose {
        return Ok(());
    }

    if let Some(leftover) = find_leftover(client, name).await? {
        out.note(format_args!("namespace/{name} is kept because it still has {leftover}"));
        return Ok(());
    }

    let target = ObjectSelection { kind: ObjectKind::Namespace, names: vec![name.clone()] };
    let options = DeleteOptions { ignore_not_found: true, ..Default::default() };
    match delete_quietly(client, &target, options).await {
        Err(error) if error.has_reason(Reason::PermissionDenied) => {
            out.note(format_args!("namespace/{name} is kept because you may not delete it"));
            return Ok(());
        }
        deleted => deleted?,
    }

    // A namespace is deleted asynchronously, and this doesn't wait for it.
    let outcome = if client.find::<Namespace>(name).await?.is_some() {
        "is being deleted"
    } else {
        "deleted"
    };
    Ok(out.line(format_args!("namespace/{name} {outcome}"))?)
}

/// Returns an object that deleting a namespace would take along, as `KIND/NAME`.
async fn find_leftover(client: &Client, name: &str) -> anyhow::Result<Option<String>> {
    let is_content = |kind: &&ObjectKind| {
        kind.namespacing() == Namespacing::InName && kind.info().delete.is_some()
    };
    let is_deleting = |found: &object::Object| match found {
        object::Object::Workload(workload) => object::workload_status(workload).deleting,
        _ => false,
    };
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
    let existing = client.find::<Image>(&name).await?;
    let must_rebuild = policy == BuildPolicy::Always || wanted.always;
    if existing.is_some() && !must_rebuild {
        return Ok(());
    }

    // `Never` is the policy of dry runs and diffs, which only announce the build.
    if policy == BuildPolicy::Never {
        out.note(format_args!("image/{name} would be built"));
        return Ok(());
    }

    out.note(format_args!("building image/{name}"));

    // The temporary file is deleted when this variable is dropped, after the build.
    let inline_dockerfile = match &wanted.inline {
        Some(text) => Some(temporary_file(text).context("failed to write the inline Dockerfile")?),
        None => None,
    };
    let dockerfile = match &inline_dockerfile {
        Some(file) => Some(file.path().to_owned()),
        None => wanted.dockerfile.clone(),
    };

    let options = BuildOptions {
        context: wanted.context.clone(),
        dockerfile,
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
