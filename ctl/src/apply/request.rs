//! Makes the calls that apply objects, shows their progress, and traces their errors back to the
//! manifests.

use anyhow::ensure;
use dray_api::manifest::{Definition, split_field};
use dray_client::{CallError, Channel, Client, request_id};
use dray_model::validate::Violation;
use dray_proto::rpc::Streaming;
use dray_proto::status::{Reason, root_cause, violations};
use dray_proto::v1::apply_response::Message;
use dray_proto::v1::apply_result::Result as Applied;
use dray_proto::v1::apply_service_client::ApplyServiceClient;
use dray_proto::v1::{ApplyRequest, ApplyResponse, Document, PullProgress};
use tonic::{Response, Status};

use crate::manifest::{Manifest, ManifestProblem, ManifestProblems};
use crate::output::Printer;
use crate::output::image_progress::ProgressLine;
use crate::wait::with_timeout;

/// How often a request is sent if its scheduler or the leader fails after its first message. Enough
/// for a failover, and few because each attempt sends everything again.
const APPLY_ATTEMPTS: u32 = 3;

/// The messages of a call that applies objects.
pub(crate) struct Responses {
    first: Option<ApplyResponse>,
    rest: Streaming<ApplyResponse>,
}

/// Applies manifests as one change. `options` has the other fields of the request.
///
/// # Errors
/// Fails with [`ManifestProblems`] if the cluster refuses a manifest.
pub(super) async fn apply_manifests(
    client: &Client,
    manifests: &[Manifest],
    options: ApplyRequest,
    out: &mut Printer,
) -> anyhow::Result<Vec<Applied>> {
    let definitions = manifests.iter().map(|manifest| manifest.document.definition.clone());
    let manifests: Vec<&Manifest> = manifests.iter().collect();
    apply_objects(client, definitions, options, out)
        .await
        .map_err(|error| locate_in_manifests(error, &manifests))
}

/// Converts the error of a refused request into [`ManifestProblems`], if its Compose files or its
/// documents have caused it. `manifests` are the documents.
pub(super) fn locate_in_manifests(error: anyhow::Error, manifests: &[&Manifest]) -> anyhow::Error {
    match error.downcast_ref() {
        Some(CallError::Refused(status)) => {
            problems(manifests, status).map_or(error, anyhow::Error::from)
        }
        Some(CallError::Unreachable { .. }) | None => error,
    }
}

/// Applies objects as one change, and returns their results in the same order.
pub(crate) async fn apply_objects(
    client: &Client,
    definitions: impl IntoIterator<Item = Definition>,
    options: ApplyRequest,
    out: &mut Printer,
) -> anyhow::Result<Vec<Applied>> {
    let documents =
        definitions.into_iter().map(|object| Document { object: Some(object) }).collect();
    let request = ApplyRequest { documents, progress: true, request_id: request_id(), ..options };
    let start = async |channel| ApplyServiceClient::new(channel).apply(request.clone()).await;
    let follow =
        async |responses: Responses, out: &mut Printer| responses.results(client, out).await;
    call_and_follow(client, start, out, follow).await
}

/// Starts a call that is safe to repeat, and lets `follow` read its messages. Starts over if a
/// scheduler fails meanwhile.
pub(crate) async fn call_and_follow<T, F>(
    client: &Client,
    start: impl Fn(Channel) -> F,
    out: &mut Printer,
    follow: impl AsyncFn(Responses, &mut Printer) -> anyhow::Result<T>,
) -> anyhow::Result<T>
where
    F: Future<Output = Result<Response<Streaming<ApplyResponse>>, Status>>,
{
    let mut attempt = 1;
    loop {
        let responses = client.call(|channel| Responses::open(start(channel))).await?;
        match follow(responses, out).await {
            Err(error) if attempt < APPLY_ATTEMPTS && is_interrupted(&error) => attempt += 1,
            result => return result,
        }
    }
}

impl Responses {
    /// Reads the first message, so that the client fails over if a scheduler fails before any pull.
    async fn open(
        started: impl Future<Output = Result<Response<Streaming<ApplyResponse>>, Status>>,
    ) -> Result<Response<Responses>, Status> {
        let mut rest = started.await?.into_inner();
        let first = rest.message().await?;
        Ok(Response::new(Responses { first, rest }))
    }

    /// Returns the results of a call that applies its objects as one change, limited by
    /// `--timeout`.
    pub(crate) async fn results(
        mut self,
        client: &Client,
        out: &mut Printer,
    ) -> anyhow::Result<Vec<Applied>> {
        let read = async |out: &mut Printer| self.read_results(out).await;
        let results = with_timeout(client, "waiting for the pull", out, read).await?;

        ensure!(!results.is_empty(), "the scheduler closed the stream unexpectedly; try again");
        Ok(results)
    }

    async fn read_results(&mut self, out: &mut Printer) -> anyhow::Result<Vec<Applied>> {
        let mut results = Vec::new();
        while let Some(message) = self.next(out).await? {
            if let Message::Result(applied) = message {
                results.extend(applied.result);
            }
        }
        Ok(results)
    }

    /// Shows the call's progress until a message of another kind arrives, and returns that.
    pub(crate) async fn next(&mut self, out: &mut Printer) -> Result<Option<Message>, CallError> {
        let mut line = ProgressLine::new(out);
        while let Some(response) = self.receive().await? {
            match response.message {
                Some(Message::Pull(PullProgress { image, progress: Some(progress), .. })) => {
                    line.update(&format!("pulling {image}"), progress, out);
                }
                Some(Message::Pull(PullProgress { image, note, .. })) => {
                    line.note(&format!("pulling {image}"), &note, out);
                }
                Some(Message::Waiting(what)) => line.show(&what, out),
                Some(message) => return Ok(Some(message)),
                None => {}
            }
        }

        Ok(None)
    }

    async fn receive(&mut self) -> Result<Option<ApplyResponse>, Status> {
        match self.first.take() {
            Some(first) => Ok(Some(first)),
            None => self.rest.message().await,
        }
    }
}

/// Whether a request failed because of a scheduler, and not because of a registry or a manifest.
fn is_interrupted(error: &anyhow::Error) -> bool {
    let Some(CallError::Refused(status)) = error.downcast_ref() else { return false };
    root_cause(status).is_some()
        || matches!(
            Reason::of(status),
            Some(Reason::NoLeader | Reason::NotLeader | Reason::OutcomeUnknown)
        )
}

/// Converts the error of a refused request into errors in its manifests. Returns `None` if the
/// error isn't caused by a manifest.
fn problems(manifests: &[&Manifest], status: &Status) -> Option<ManifestProblems> {
    let locate = |violation: &Violation| locate_violation(manifests, status, violation);
    let found: Vec<_> = violations(status).iter().map(locate).collect::<Option<_>>()?;
    (!found.is_empty()).then_some(ManifestProblems(found))
}

fn locate_violation(
    manifests: &[&Manifest],
    status: &Status,
    violation: &Violation,
) -> Option<ManifestProblem> {
    if violation.field == "files" {
        let (place, problem) = violation.problem.split_once(": ")?;
        return Some(ManifestProblem::in_file(place, problem));
    }

    let (index, field) = split_field(&violation.field)?;
    let manifest = manifests.get(index)?;
    let is_stale = Reason::of(status) == Some(Reason::EtagMismatch) && field == "metadata.etag";
    Some(if is_stale { stale(manifest) } else { manifest.problem(field, &violation.problem) })
}

fn stale(manifest: &Manifest) -> ManifestProblem {
    let kind = manifest.kind();
    let name = manifest.name();
    let text = format!(
        "{kind}/{name} has been modified since this manifest was read; run `clusterctl diff` to \
         see the changes, or remove `metadata.etag` to apply it anyway"
    );
    manifest.problem("metadata.etag", &text)
}
