//! `apply` and `diff`: create and update workloads from manifests.
//!
//! `apply` validates all manifests, first locally and then on a scheduler. It changes nothing unless all of
//! them are valid.

pub(super) mod project;
mod project_volumes;

use super::{dry_suffix, request_id, secret, style};
use crate::client::Client;
use crate::connection::Connection;
use crate::error::CallError;
use crate::manifest::{
    self, ComposeArgs, ManifestProblem, ManifestProblems, ManifestStatus, Manifests, SecretDocument,
    WorkloadDocument,
};
use crate::object::Object;
use crate::output::{Format, Printer, enum_name};
use crate::render::diff;
use crate::wait::{WaitFlags, WaitGoal, wait_until_ready};
use dray_compose::Project;
use dray_proto::status::details;
use dray_proto::v1::workloads_client::WorkloadsClient;
use dray_proto::v1::{self as wire, ApplyWorkloadRequest, ApplyWorkloadResponse, PutSecretRequest};
use project::BuildPolicy;
use std::process::ExitCode;
use tonic::Code;

const EXAMPLES: &str = "\
Examples:
  # Apply a manifest
  clusterctl apply -f redis.yaml

  # Apply all manifests in a directory and wait up to 2 minutes
  clusterctl apply -f manifests/ --timeout 2m

  # Preview the changes
  clusterctl apply -f redis.yaml --dry-run --diff

  # Apply manifests from stdin
  cat *.yaml | clusterctl apply -f -

  # Deploy a Compose project (see docs/compose.md)
  clusterctl apply -f compose.yaml --profile backup

Missing images are pulled first. If any manifest is invalid or a pull fails, nothing is changed.
Run `clusterctl explain` to see all manifest fields.";

#[derive(Debug, Default, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    /// Manifest, Compose file, or directory containing either (- for stdin)
    #[arg(short = 'f', long = "filename", required = true, value_name = "FILE")]
    files: Vec<String>,
    /// Validate the request without making changes
    #[arg(long)]
    dry_run: bool,
    /// Print a diff of the changes
    #[arg(long)]
    diff: bool,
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

impl Args {
    /// Returns the arguments equivalent to `apply -f PATH`.
    pub(super) fn for_file(path: &std::path::Path) -> Args {
        Args { files: vec![path.display().to_string()], wait: WaitFlags::NO_WAIT, ..Args::default() }
    }
}

/// The manifest arguments of `clusterctl diff -f`.
#[derive(Debug, clap::Args)]
pub(crate) struct DiffArgs {
    /// Manifest, Compose file, or directory containing either (- for stdin)
    #[arg(short = 'f', long = "filename", required = true, value_name = "FILE")]
    files: Vec<String>,
    #[command(flatten)]
    compose: ComposeArgs,
}

impl Args {
    fn build_policy(&self) -> BuildPolicy {
        match (self.dry_run, self.build) {
            (true, _) => BuildPolicy::Never,
            (false, true) => BuildPolicy::Always,
            (false, false) => BuildPolicy::IfMissing,
        }
    }
}

/// Runs `clusterctl apply`.
pub(crate) async fn run(args: &Args, connection: &Connection, out: &mut Printer) -> anyhow::Result<ExitCode> {
    let mut manifests = manifest::load(&args.files, &args.compose)?;
    let client = Client::new(connection)?;
    project::prepare(&client, &mut manifests, args.build_policy(), out).await?;
    let Manifests { workloads: documents, secrets, project } = &manifests;
    // Pull first: validation inspects the images.
    if !args.dry_run {
        pull(&client, documents, out).await?;
    }
    let handovers = match project {
        Some(project) => project_volumes::plan(&client, &project.name, documents, out).await?,
        None => Vec::new(),
    };
    let mut responses = Vec::new();
    // A single document is validated and applied in one request.
    if args.dry_run || documents.len() + secrets.len() > 1 || !handovers.is_empty() {
        responses = validate(&client, documents, secrets).await?;
    }
    let mut objects = store(args, &client, &manifests, out).await?;
    if args.dry_run {
        for response in &responses {
            report(args, response, out)?;
        }
    } else {
        project_volumes::perform(&client, &handovers, out).await?;
        responses = apply(args, &client, documents, project.as_ref(), out).await?;
    }
    if !args.output.is_human_readable() {
        objects.extend(responses.iter().filter_map(|r| r.workload.clone()).map(Object::Workload));
        out.objects(&objects, style(args.output), objects.len() == 1)?;
    }
    if args.wait.is_enabled() && !args.dry_run {
        let workloads = responses.iter().filter_map(|response| response.workload.as_ref());
        let wanted = workloads.map(WaitGoal::after_apply).collect();
        wait_until_ready(&client, wanted, out).await?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Runs `clusterctl diff -f`. Exits with 0 if nothing would change, 1 if something would, and 2 on error.
pub(crate) async fn diff(
    args: &DiffArgs,
    connection: &Connection,
    out: &mut Printer,
) -> anyhow::Result<ExitCode> {
    match compare(args, connection, out).await {
        Ok(false) => Ok(ExitCode::SUCCESS),
        Ok(true) => Ok(ExitCode::from(1)),
        Err(error) => {
            out.failure(&error);
            Ok(ExitCode::from(2))
        }
    }
}

/// Prints the changes that manifests would make. Returns whether there are any.
async fn compare(args: &DiffArgs, connection: &Connection, out: &mut Printer) -> anyhow::Result<bool> {
    let mut manifests = manifest::load(&args.files, &args.compose)?;
    let client = Client::new(connection)?;
    project::prepare(&client, &mut manifests, BuildPolicy::Never, out).await?;
    let Manifests { workloads: mut documents, secrets, .. } = manifests;
    // Clear the etag so that a stale manifest can still be diffed.
    documents.iter_mut().for_each(|document| document.manifest.status = ManifestStatus::default());
    let responses = validate(&client, &documents, &secrets).await?;
    let mut differs = false;
    for document in &secrets {
        let response = secret::put(&client, secret::request(document, true)).await?;
        if response.change() != wire::Change::Unchanged {
            secret::report(&document.id, &response, true, out)?;
            differs = true;
        }
    }
    for response in &responses {
        show_diff(response, out)?;
    }
    Ok(differs || responses.iter().any(|response| response.change() != wire::Change::Unchanged))
}

/// Validates every manifest with a dry-run request to a scheduler. The error lists the problems of all
/// workloads.
async fn validate(
    client: &Client,
    documents: &[WorkloadDocument],
    secrets: &[SecretDocument],
) -> anyhow::Result<Vec<ApplyWorkloadResponse>> {
    let mut assumed = Vec::new();
    for document in secrets {
        assumed.extend(secret::put(client, secret::request(document, true)).await?.secret);
    }
    let (mut responses, mut found) = (Vec::new(), Vec::new());
    for document in documents {
        let dry_run = ApplyWorkloadRequest {
            validate_only: true,
            assumed_secrets: assumed.clone(),
            ..request(document)
        };
        match send(client, dry_run).await {
            Ok(response) => responses.push(response),
            Err(error) => match problems(document, &error) {
                Some(problems) => found.extend(problems),
                None => return Err(error.into()),
            },
        }
    }
    if found.is_empty() { Ok(responses) } else { Err(ManifestProblems(found).into()) }
}

/// Pulls the image of every container into the cluster, according to its pull policy.
async fn pull(client: &Client, documents: &[WorkloadDocument], out: &mut Printer) -> anyhow::Result<()> {
    let mut done = Vec::new();
    for document in documents {
        let template = &document.manifest.spec.0.template;
        for (i, container) in template.containers.iter().enumerate() {
            let wanted @ (image, policy) = (&container.image, container.image_pull_policy);
            if done.contains(&wanted) {
                continue;
            }
            let field = format!("{}.image", template.container_path(i));
            match super::image::ensure_image(client, image, policy, out).await {
                Ok(()) => done.push(wanted),
                Err(error) if matches!(error.downcast_ref(), Some(CallError::Unreachable { .. })) => {
                    return Err(error);
                }
                Err(error) => {
                    return Err(
                        ManifestProblems(vec![document.problem(&field, &format!("{error:#}"))]).into()
                    );
                }
            }
        }
    }
    Ok(())
}

/// Stores the secrets and configs, which must exist before the workloads that use them.
async fn store(
    args: &Args,
    client: &Client,
    Manifests { workloads, secrets, project }: &Manifests,
    out: &mut Printer,
) -> anyhow::Result<Vec<Object>> {
    // Defer updating these workloads, so that each gets only one new revision, when it is applied. A dry run
    // applies nothing, so there the secret's response must list the workloads that would be updated.
    let applied = workloads.iter().filter(|_| !args.dry_run);
    let deferred: Vec<_> = applied.map(|document| document.manifest.metadata.name.clone()).collect();
    let mut stored = Vec::new();
    for document in secrets {
        let request = PutSecretRequest {
            deferred: deferred.clone(),
            project: project.as_ref().map(|project| project.name.clone()).unwrap_or_default(),
            ..secret::request(document, args.dry_run)
        };
        let response = secret::put(client, request).await?;
        if args.output.is_human_readable() {
            secret::report(&document.id, &response, args.dry_run, out)?;
        }
        stored.extend(response.secret.map(Object::from));
    }
    Ok(stored)
}

/// Applies the workload manifests in order, printing each result immediately.
async fn apply(
    args: &Args,
    client: &Client,
    documents: &[WorkloadDocument],
    project: Option<&Project>,
    out: &mut Printer,
) -> anyhow::Result<Vec<ApplyWorkloadResponse>> {
    let mut responses = Vec::new();
    for document in documents {
        let service = project.and_then(|project| project.workload(&document.manifest.metadata.name));
        if let Some(service) = service {
            project::wait_for_dependencies(client, service, &responses, out).await?;
        }
        let mut response =
            send(client, request(document)).await.map_err(|error| apply_error(document, error))?;
        report(args, &response, out)?;
        if service.is_some() {
            project::retry_failed(client, &mut response, out).await?;
        }
        responses.push(response);
    }
    Ok(responses)
}

fn request(document: &WorkloadDocument) -> ApplyWorkloadRequest {
    let manifest = &document.manifest;
    ApplyWorkloadRequest {
        name: manifest.metadata.name.clone(),
        labels: manifest.metadata.labels.clone(),
        spec: Some(manifest.spec.0.clone().into()),
        etag: document.manifest.status.etag.clone(),
        request_id: request_id(),
        ..Default::default()
    }
}

async fn send(client: &Client, request: ApplyWorkloadRequest) -> Result<ApplyWorkloadResponse, CallError> {
    client.call(async |channel| WorkloadsClient::new(channel).apply(request.clone()).await).await
}

/// Converts the error of a rejected apply request into per-field errors in the manifest. Returns `None` if
/// the error isn't caused by the manifest.
fn problems(document: &WorkloadDocument, error: &CallError) -> Option<Vec<ManifestProblem>> {
    let CallError::Refused(status) = error else { return None };
    let details = details(status);
    let found: Vec<_> = details.violations.iter().map(|v| document.problem(&v.field, &v.problem)).collect();
    if !found.is_empty() {
        return Some(found);
    }
    if details.reason == "EtagMismatch" {
        let problem = format!(
            "workload/{} has been modified since this manifest was read (at revision {}); run `clusterctl diff` to \
             see the changes, or remove `status` to apply it anyway",
            document.manifest.metadata.name, document.manifest.status.revision
        );
        return Some(vec![document.problem("status.etag", &problem)]);
    }
    let field = match details.reason.as_str() {
        "TooLarge" => "spec.template.containers[0].resources",
        reason if reason.contains("Image") => "spec.template.containers[0].image",
        _ if is_document_error(status.code()) => "metadata.name",
        _ => return None,
    };
    Some(vec![document.problem(field, status.message())])
}

/// Whether this gRPC status code indicates a problem with the applied manifest rather than with the cluster.
fn is_document_error(code: Code) -> bool {
    matches!(code, Code::InvalidArgument | Code::FailedPrecondition | Code::NotFound | Code::Aborted)
}

fn apply_error(document: &WorkloadDocument, error: CallError) -> anyhow::Error {
    match problems(document, &error) {
        // `ManifestProblems` would claim that nothing was changed, but earlier documents are already applied.
        Some(problems) => {
            anyhow::Error::msg(problems.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n"))
        }
        None => anyhow::Error::new(error).context(format!("workload/{}", document.manifest.metadata.name)),
    }
}

fn report(args: &Args, response: &ApplyWorkloadResponse, out: &mut Printer) -> anyhow::Result<()> {
    let name = response.workload.as_ref().map_or("", |workload| &workload.name);
    if args.diff {
        show_diff(response, out)?;
    }
    if args.output.is_human_readable() {
        let dry = dry_suffix(args.dry_run);
        out.line(format_args!("workload/{name} {}{dry}", enum_name::change(response.change())))?;
    }
    for warning in response.warnings.iter().filter(|warning| !project::is_expected_warning(warning, response))
    {
        out.warning(format_args!("workload/{name}: {warning}"));
    }
    Ok(())
}

fn show_diff(response: &ApplyWorkloadResponse, out: &mut Printer) -> anyhow::Result<()> {
    let Some(workload) = &response.workload else { return Ok(()) };
    if response.change() == wire::Change::Unchanged {
        return Ok(());
    }
    let text = diff::specs(&workload.name, response.previous.clone(), workload.spec.clone())?;
    Ok(diff::print(out, &text)?)
}
