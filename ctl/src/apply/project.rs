//! The Compose-specific steps of `apply`, `diff` and `delete`: image builds, and the requests that
//! deploy and delete a project.

use std::collections::BTreeSet;
use std::io::Write;
use std::path::Path;
use std::time::Duration;

use anyhow::Context;
use dray_client::{CallError, Client};
use dray_compose::{Attachment, Bundle, Project};
use dray_model::image::normalized;
use dray_model::namespace::explicit;
use dray_proto::v1::apply_response::Message;
use dray_proto::v1::apply_result::Result as Applied;
use dray_proto::v1::compose_service_client::ComposeServiceClient;
use dray_proto::v1::{self as wire, Image};

use super::request::{self, Responses};
use crate::image::build::{BuildOptions, build};
use crate::manifest::{Manifest, ManifestProblems, Manifests};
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

    let plain_manifests = plain_manifests(manifests);
    let request = wire::ApplyComposeRequest {
        validate_only: options.dry_run,
        ..request_with_files(client, manifests)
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

/// Has the cluster delete or prune a Compose project with the other manifests. `options` has the
/// request's other fields. `report` prints each object, given as `KIND/NAME`, and its outcome.
pub(crate) async fn delete(
    client: &Client,
    manifests: &Manifests,
    options: wire::DeleteComposeRequest,
    out: &mut Printer,
    report: impl Fn(&str, &str, &mut Printer) -> std::io::Result<()>,
) -> anyhow::Result<()> {
    let described = request_with_files(client, manifests);
    let request = wire::DeleteComposeRequest {
        files: described.files,
        project: described.project,
        environment: described.environment,
        profiles: described.profiles,
        env_files: described.env_files,
        attachments: described.attachments,
        directory: described.directory,
        documents: described.documents,
        timeout: described.timeout,
        ..options
    };

    let start =
        async |channel| ComposeServiceClient::new(channel).delete_compose(request.clone()).await;
    let follow = async |mut responses: Responses, out: &mut Printer| {
        while let Some(message) = responses.next(out).await? {
            match message {
                Message::Deleted(object) => report(&object, "deleted", out)?,
                Message::Deleting(object) => report(&object, "is being deleted", out)?,
                Message::Orphan(name) => warn_about_orphan(&name, out),
                Message::Note(text) => out.note(text),
                _ => {}
            }
        }
        anyhow::Ok(())
    };

    request::call_and_follow(client, start, out, follow)
        .await
        .map_err(|error| request::locate_in_manifests(error, &plain_manifests(manifests)))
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

/// Returns the manifests that are sent beside a project. The scheduler generates the project's own
/// from its files.
fn plain_manifests(manifests: &Manifests) -> Vec<&Manifest> {
    manifests.all.iter().filter(|manifest| !manifest.is_generated()).collect()
}

/// Returns a request with all that was passed with `-f`, and with `--timeout`.
fn request_with_files(client: &Client, manifests: &Manifests) -> wire::ApplyComposeRequest {
    let document =
        |manifest: &Manifest| wire::Document { object: Some(manifest.document.definition.clone()) };
    wire::ApplyComposeRequest {
        documents: plain_manifests(manifests).into_iter().map(document).collect(),
        timeout: dray_proto::time::duration(client.wait_limit().unwrap_or(Duration::MAX)),
        ..request_with_bundle(&manifests.bundle)
    }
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
