//! `ApplyService`: validates documents, pulls their images, and writes them as one transaction. The
//! calls that write a single workload, secret or config take the same path.

use std::collections::BTreeSet;

use dray_api::access::{self, Right};
use dray_api::manifest::{
    self, Checked, CheckedSecret, CheckedWorkload, DOCUMENTS_MAX, Definition, Document, identify,
};
use dray_api::tree::Problem;
use dray_model::image::PullPolicy;
use dray_model::object::user::Role;
use dray_model::secret::{PutMode, SecretKind};
use dray_model::spec::Container;
use dray_model::validate::Violation;
use dray_model::{VolumeId, WorkloadName};
use dray_proto::convert::ValidationError;
use dray_proto::status::{LINE_KEY, Reason, violations, with_info};
use dray_proto::v1 as wire;
use dray_scheduler_core::apply::{assume_reassigned, changed_object_fields};
use dray_scheduler_core::command::{Precondition, SecretWrite};
use dray_scheduler_core::{Change, Op, Refusal, Reply, State, WorkloadChange};
use futures::{StreamExt, stream};
use tonic::{Code, Request, Status};
use wire::apply_response::Message;
use wire::apply_result::Result as Applied;
use wire::apply_service_server::ApplyService;

use super::error::{invalid, refusal_status};
use super::images::assume_pulled;
use super::kind::if_match;
use super::stream::{ResponseStream, Sender, produce};
use super::{Api, WriteOptions};
use crate::cluster::RpcResult;

/// Maximum number of one request's workloads that nodes check at once.
const CHECKS_MAX: usize = 8;

/// What a request asks for, besides its documents.
#[derive(Default)]
pub(super) struct ApplyOptions {
    pub(super) write: WriteOptions,
    /// What happens to a secret or config that exists. By default, it is replaced.
    pub(super) mode: Option<PutMode>,
    /// Pull images even for a dry run.
    pub(super) pull: bool,
    /// The Compose project that owns the secrets and configs which are created.
    pub(super) project: String,
    /// Workloads that are applied next. They pick up changed secrets then, in one revision with
    /// their other changes.
    pub(super) deferred: BTreeSet<WorkloadName>,
    /// The old and new names of volumes that a dry run assumes to have been reassigned.
    pub(super) reassigned: Vec<(VolumeId, VolumeId)>,
}

/// Where a request's documents came from, which decides how an error names their fields.
pub(super) enum Origin {
    Text(Vec<Document>),
    Messages,
    Single,
}

/// A valid document, and the etag that its object must have.
pub(super) struct Item {
    object: Checked,
    etag: String,
}

/// An error, and the position of the document that caused it.
type DocumentError = (usize, Status);

impl ApplyService for Api {
    type ApplyStream = ResponseStream<wire::ApplyResponse>;

    async fn apply(&self, request: Request<wire::ApplyRequest>) -> RpcResult<Self::ApplyStream> {
        let request = request.into_inner();
        let namespace = Some(request.namespace).filter(|name| !name.is_empty());
        // YAML aliases can expand even a short text, so `u64::MAX` declares the work as long, which
        // gives it its own thread.
        let (items, origin) = self
            .compute(u64::MAX, move || {
                let (definitions, origin) = read_documents(&request.manifests, request.documents)?;
                Ok::<_, Status>((origin.check(definitions, namespace.as_deref())?, origin))
            })
            .await??;

        let options = ApplyOptions {
            write: WriteOptions {
                request_id: request.request_id,
                validate_only: request.validate_only,
            },
            ..Default::default()
        };

        // Fail before the stream starts, so that a client tries another scheduler.
        self.authorize_items(&items, &options).await?;
        let api = self.clone();
        let progress = request.progress;
        Ok(produce(move |out| async move {
            let (_, results) =
                api.apply_all(&items, &origin, options, progress.then_some(&out)).await?;
            out.report_results(results).await
        }))
    }
}

impl Sender<wire::ApplyResponse> {
    pub(super) async fn report(&self, message: Message) -> Result<(), Status> {
        self.send(wire::ApplyResponse { message: Some(message) }).await
    }

    pub(super) async fn report_results(&self, results: Vec<Applied>) -> Result<(), Status> {
        for result in results {
            self.report(Message::Result(wire::ApplyResult { result: Some(result) })).await?;
        }
        Ok(())
    }
}

impl Api {
    /// Applies one document, and returns the state afterwards and the result.
    pub(super) async fn apply_one(
        &self,
        definition: Definition,
        options: ApplyOptions,
    ) -> Result<(State, Applied), Status> {
        let bytes = definition.encoded_len() as u64;
        let items = self.compute(bytes, || Origin::Single.check(vec![definition], None)).await??;
        if let Some(applied) = self.try_update_without_barrier(&items[0], &options).await? {
            return Ok(applied);
        }

        self.authorize_items(&items, &options).await?;
        let (state, mut results) = self.apply_all(&items, &Origin::Single, options, None).await?;
        Ok((state, results.pop().ok_or_else(|| Status::internal("the document has no result"))?))
    }

    /// Updates a workload without a read barrier, which saves one of two rounds of Raft. That is
    /// possible only if no node has to be asked about its containers. A precondition in the log
    /// entry detects an outdated state instead.
    ///
    /// Returns `None`, and changes nothing, if the caller must take the ordinary path: for other
    /// documents, for dry runs, and for refusals, which may be due to an outdated state.
    async fn try_update_without_barrier(
        &self,
        item: &Item,
        options: &ApplyOptions,
    ) -> Result<Option<(State, Applied)>, Status> {
        let before = self.stale_snapshot();
        let Some(workload) = item.workload() else { return Ok(None) };
        if options.write.validate_only || needs_nodes(&before, workload) {
            return Ok(None);
        }

        // The snapshot is older than this check, so any revocation that the check misses breaks the
        // precondition.
        self.authorize_locally(&[item.change().to_string()], "").await?;
        let precondition = Precondition::of(&before, self.user().as_deref(), &workload.name);
        options.write.check()?;

        // Even one step is a transaction, as on the ordinary path. A retry may take that path, and
        // its request ID must stand for the same operation.
        let op = Op::Transaction { steps: vec![self.step(item, options)?] };
        let written =
            self.write_checked(&before, op, options.write.clone(), Some(precondition)).await?;
        let Ok((state, Reply::Transaction { mut replies })) = written else { return Ok(None) };

        let applied = self.result((&before, &state), item, replies.remove(0), Vec::new())?;
        Ok(Some((state, applied)))
    }

    /// Passes a read barrier, checks that the caller may write all items, and audits the call.
    pub(super) async fn authorize_items(
        &self,
        items: &[Item],
        options: &ApplyOptions,
    ) -> Result<(), Status> {
        self.read_barrier().await?;
        // A declarative object, such as a namespace or a user, needs the right of its kind's `Put`
        // call. A kind without such a call is for cluster admins only.
        for item in items {
            let Checked::Object(object) = &item.object else { continue };
            let put_call = format!("put{}", object.spec.kind());
            let right = access::calls()
                .find(|(call, _)| call.eq_ignore_ascii_case(&put_call))
                .map(|(_, right)| right);
            self.require(
                right.unwrap_or(Right::Cluster(Role::Admin)),
                &format!("apply {}", object.key()),
            )?;
        }

        let objects: Vec<_> = items.iter().map(|item| item.change().to_string()).collect();
        self.authorize(&objects, options.write.detail()).await
    }

    /// Pulls the items' images, has nodes check their containers, and writes the items as one
    /// transaction. Returns the resulting state, and one result per item in the order of `items`.
    ///
    /// Call [`Api::authorize_items`] first. Its read barrier makes this scheduler's state recent
    /// enough for every check.
    pub(super) async fn apply_all(
        &self,
        items: &[Item],
        origin: &Origin,
        options: ApplyOptions,
        progress: Option<&Sender<wire::ApplyResponse>>,
    ) -> Result<(State, Vec<Applied>), Status> {
        options.write.check()?;
        let mut warnings = vec![Vec::new(); items.len()];
        if !options.write.validate_only || options.pull {
            self.pull_images(items, progress, &mut warnings)
                .await
                .map_err(|error| origin.error(vec![error]))?;
        }

        self.check_on_nodes(&self.stale_snapshot(), items, &mut warnings)
            .await
            .map_err(|errors| origin.error(errors))?;

        // An object must be written after those that it refers to: secrets first, workloads last.
        // `order` has the index in `items` of each step of the transaction.
        let mut order: Vec<usize> = (0..items.len()).collect();
        order.sort_by_key(|i| (!items[*i].is_secret(), items[*i].workload().is_some()));
        let steps =
            order.iter().map(|i| self.step(&items[*i], &options)).collect::<Result<_, _>>()?;
        let op = Op::Transaction { steps };

        // The pulls may have taken long, so check that the caller still has access.
        self.authorize(&[], "").await?;
        let is_dry_run = options.write.validate_only;
        let mut before = self.stale_snapshot();
        // A dry run skips the steps that precede the write, so its copy of the state pretends that
        // they have happened.
        if is_dry_run {
            assume_reassigned(&mut before, &options.reassigned);
            for (i, workload) in workloads(items) {
                warnings[i].extend(assume_pulled(&mut before, &workload.spec.template));
            }
        }

        let written = self.write_checked(&before, op, options.write, None).await?;
        let (state, reply) = written.map_err(|refusal| origin.write_error(refusal, &order))?;
        let Reply::Transaction { replies } = reply else {
            return Err(Status::internal("the transaction has no replies"));
        };

        // Put the replies back in the order of `items`.
        let mut replies: Vec<_> = order.into_iter().zip(replies).collect();
        replies.sort_by_key(|(i, _)| *i);
        if is_dry_run {
            self.audit_guesses(items, &replies).await?;
        }

        let result = |((i, reply), warnings): ((usize, _), _)| {
            self.result((&before, &state), &items[i], reply, warnings)
        };
        let results = replies.into_iter().zip(warnings).map(result).collect::<Result<_, _>>()?;
        Ok((state, results))
    }

    /// A dry run that leaves a secret unchanged confirms its values.
    async fn audit_guesses(
        &self,
        items: &[Item],
        replies: &[(usize, Reply)],
    ) -> Result<(), Status> {
        for (i, reply) in replies {
            if let Checked::Secret(CheckedSecret { id, .. }) = &items[*i].object
                && id.kind == SecretKind::Secret
                && matches!(reply, Reply::Secret { change: WorkloadChange::Unchanged, .. })
            {
                self.audit_access(id.to_string(), "Reveal", "a dry run had the same values".into())
                    .await?;
            }
        }
        Ok(())
    }

    /// Pulls the image of every container according to its pull policy, each only once.
    async fn pull_images(
        &self,
        items: &[Item],
        progress: Option<&Sender<wire::ApplyResponse>>,
        warnings: &mut [Vec<String>],
    ) -> Result<(), DocumentError> {
        let state = self.stale_snapshot();
        let mut already_pulled = Vec::new();
        for (i, CheckedWorkload { name, spec, .. }) in workloads(items) {
            for (position, container) in spec.template.containers.iter().enumerate() {
                let wanted @ (image, _) = (&container.image, container.image_pull_policy);
                if already_pulled.contains(&wanted) || !needs_pull(&state, container) {
                    continue;
                }

                let field = || format!("{}.image", spec.template.container_path(position));
                let pulled = self.ensure_image(name.namespace(), container, progress).await;
                warnings[i]
                    .extend(pulled.map_err(|status| (i, pull_error(status, &field(), image)))?);

                already_pulled.push(wanted);
            }
        }

        Ok(())
    }

    /// Asks the nodes whether the new containers can start.
    async fn check_on_nodes(
        &self,
        state: &State,
        items: &[Item],
        warnings: &mut [Vec<String>],
    ) -> Result<(), Vec<DocumentError>> {
        let checks: Vec<_> =
            workloads(items).map(|(i, workload)| self.check_workload(state, i, workload)).collect();
        let mut errors = Vec::new();
        for (i, checked) in stream::iter(checks).buffered(CHECKS_MAX).collect::<Vec<_>>().await {
            match checked {
                Ok(found) => warnings[i].extend(found),
                Err(status) => errors.push((i, status)),
            }
        }
        if errors.is_empty() { Ok(()) } else { Err(errors) }
    }

    async fn check_workload(
        &self,
        state: &State,
        i: usize,
        workload: &CheckedWorkload,
    ) -> (usize, Result<Vec<String>, Status>) {
        (i, self.check_startable(state, &workload.name, &workload.spec.template).await)
    }

    /// Returns the operation that writes one document.
    fn step(&self, item: &Item, options: &ApplyOptions) -> Result<Op, Status> {
        let op = match &item.object {
            Checked::Workload(workload) => {
                let CheckedWorkload { name, labels, mut spec } = CheckedWorkload::clone(workload);
                spec.template.default_cpu_baseline(self.cluster.cpu_baseline());
                Op::ApplyWorkload { name, labels, spec: spec.into() }
            }
            Checked::Secret(CheckedSecret { id, entries }) => {
                let write = SecretWrite {
                    id: id.clone(),
                    values: self.cluster.vault().seal(&self.stale_snapshot(), id, entries)?,
                    mode: options.mode.unwrap_or(PutMode::Replace),
                    deferred: options.deferred.clone(),
                    project: options.project.clone(),
                };
                Op::PutSecret(write)
            }
            Checked::Object(object) => Op::PutObject(object.clone()),
        };

        Ok(if_match(item.change(), &item.etag, op))
    }

    /// Builds the API's result for one item from its reply, and from the states before and after
    /// the write. `check_warnings` come from the pulls and the nodes' checks.
    fn result(
        &self,
        (before, state): (&State, &State),
        item: &Item,
        reply: Reply,
        check_warnings: Vec<String>,
    ) -> Result<Applied, Status> {
        Ok(match (&item.object, reply) {
            (Checked::Workload(workload), Reply::Workload { change, warnings }) => {
                let previous =
                    before.workload(&workload.name).filter(|_| change == WorkloadChange::Updated);
                Applied::Workload(wire::PutWorkloadResponse {
                    workload: Some(self.written(state, &workload.name)?),
                    change: render_change(change),
                    previous: previous.map(|old| dray_api::spec::write(old.spec.clone())),
                    warnings: [warnings, check_warnings].concat(),
                })
            }
            (Checked::Secret(CheckedSecret { id, .. }), Reply::Secret { change, effects }) => {
                let key = id.to_string();
                let change = render_change(change);
                match id.kind {
                    SecretKind::Config => Applied::Config(wire::PutConfigResponse {
                        config: Some(self.written(state, &key)?),
                        change,
                        effects,
                    }),
                    _ => Applied::Secret(wire::PutSecretResponse {
                        secret: Some(self.written(state, &key)?),
                        change,
                        effects,
                    }),
                }
            }
            (Checked::Object(object), Reply::Object { change }) => {
                Applied::Object(wire::ObjectResult {
                    kind: object.spec.kind().into(),
                    name: object.name.clone(),
                    change: render_change(change),
                    changed_fields: before
                        .objects()
                        .get(&object.key())
                        .map(|old| changed_object_fields(&old.definition, object))
                        .unwrap_or_default(),
                })
            }
            _ => return Err(Status::internal("a document has the reply of another kind")),
        })
    }
}

impl Item {
    /// Has the write refused if the object exists, so that it can't replace what somebody else has
    /// created since the caller found it missing.
    pub(super) fn require_absent(&mut self) {
        // No object has this etag, and a missing object matches any.
        self.etag = "absent".into();
    }

    pub(super) fn change(&self) -> Change {
        match &self.object {
            Checked::Workload(workload) => Change::Workload(workload.name.clone()),
            Checked::Secret(secret) => Change::Secret(Box::new(secret.id.clone())),
            Checked::Object(object) => Change::Object(object.key()),
        }
    }

    fn is_secret(&self) -> bool {
        matches!(self.object, Checked::Secret(_))
    }

    pub(super) fn workload(&self) -> Option<&CheckedWorkload> {
        if let Checked::Workload(workload) = &self.object { Some(workload) } else { None }
    }
}

/// Whether applying a workload may have a node pull an image, or check a container or a port.
fn needs_nodes(state: &State, workload: &CheckedWorkload) -> bool {
    let containers = &workload.spec.template.containers;
    let is_unchanged = state
        .workload(&workload.name)
        .is_some_and(|old| old.spec.template.containers == *containers);

    !is_unchanged || containers.iter().any(|container| needs_pull(state, container))
}

fn needs_pull(state: &State, container: &Container) -> bool {
    container.image_pull_policy == PullPolicy::Always || state.image(&container.image).is_none()
}

fn workloads(items: &[Item]) -> impl Iterator<Item = (usize, &CheckedWorkload)> {
    items.iter().enumerate().filter_map(|(i, item)| Some((i, item.workload()?)))
}

impl Origin {
    pub(super) fn check(
        &self,
        definitions: Vec<Definition>,
        namespace: Option<&str>,
    ) -> Result<Vec<Item>, Status> {
        check(definitions, namespace).map_err(|errors| self.error(errors))
    }

    /// Combines the errors of documents into one that names their fields. An error that isn't about
    /// a document, such as a lost leader, is returned as it is.
    fn error(&self, mut errors: Vec<DocumentError>) -> Status {
        // A call that writes a single object has no documents to name, so its error also stays as
        // it is.
        let passed_through = errors
            .iter()
            .position(|(_, status)| matches!(self, Origin::Single) || is_about_cluster(status));
        if let Some(passed_through) = passed_through {
            return errors.swap_remove(passed_through).1;
        }

        let mut violations = Vec::new();
        for (i, status) in &errors {
            violations.extend(
                violations_of(status).into_iter().map(|violation| self.locate(*i, violation)),
            );
        }

        // The first error decides the reason and the line number.
        let reason = errors
            .first()
            .and_then(|(_, status)| Reason::of(status))
            .unwrap_or(Reason::InvalidField);
        let status = reason.with_violations(&ValidationError { violations });
        with_line(status, errors.first().and_then(|error| self.line_of(error)))
    }

    /// Returns the line of an error's first field, if the documents came as text.
    fn line_of(&self, (i, status): &DocumentError) -> Option<usize> {
        let Origin::Text(documents) = self else { return None };
        let first = violations_of(status).into_iter().next()?;
        Some(documents[*i].position_of(&first.field).line)
    }

    /// Converts the error of a transaction whose steps write the documents at the positions in
    /// `order`.
    fn write_error(&self, refusal: Refusal, order: &[usize]) -> Status {
        let Refusal::Transaction { refusals } = refusal else { return refusal_status(refusal) };
        self.error(
            refusals
                .into_iter()
                .map(|(step, refusal)| (order[step], refusal_status(refusal)))
                .collect(),
        )
    }

    fn locate(&self, i: usize, Violation { field, problem }: Violation) -> Violation {
        match self {
            Origin::Text(documents) => in_text(
                i,
                Problem { position: documents[i].position_of(&field), field, text: problem },
            ),
            Origin::Messages | Origin::Single => {
                Violation { field: format!("documents[{i}].{field}"), problem }
            }
        }
    }
}

fn in_text(i: usize, Problem { position, field, text }: Problem) -> Violation {
    let dot = if field.is_empty() { "" } else { "." };
    Violation {
        field: format!("manifests[{i}]{dot}{field}"),
        problem: format!("line {}: {text}", position.line),
    }
}

fn with_line(status: Status, line: Option<usize>) -> Status {
    match line {
        Some(line) => with_info(&status, LINE_KEY, line.to_string()),
        None => status,
    }
}

/// Returns the fields of a document that an error is about.
fn violations_of(status: &Status) -> Vec<Violation> {
    let field = match (violations(status), Reason::of(status)) {
        (named, _) if !named.is_empty() => return named,
        (_, Some(Reason::EtagMismatch)) => "metadata.etag",
        (_, Some(Reason::TooLarge)) => "spec.template.containers[0].resources",
        _ => "metadata.name",
    };
    vec![Violation { field: field.into(), problem: status.message().into() }]
}

/// Whether an error is about the schedulers, whatever the documents say.
fn is_about_cluster(status: &Status) -> bool {
    use Reason::{
        ClusterKey, ClusterOnHold, NoLeader, NotBootstrapped, OutcomeUnknown, Overloaded,
    };
    matches!(
        Reason::of(status),
        Some(NoLeader | OutcomeUnknown | NotBootstrapped | Overloaded | ClusterOnHold | ClusterKey)
    )
}

/// Blames a failed pull on the container's image, unless the schedulers are at fault.
fn pull_error(status: Status, field: &str, image: &str) -> Status {
    if is_about_cluster(&status) {
        return status;
    }
    let reason = Reason::of(&status).filter(|reason| reason.code() != Code::Unavailable);
    let violation = ValidationError::field(field, format!("pulling {image}: {}", status.message()));
    reason.unwrap_or(Reason::ImageRefused).with_violations(&violation)
}

/// Returns a request's documents, which are either text or messages.
fn read_documents(
    text: &str,
    messages: Vec<wire::Document>,
) -> Result<(Vec<Definition>, Origin), Status> {
    if !text.is_empty() && !messages.is_empty() {
        return Err(invalid("documents", "must be empty if `manifests` is set"));
    }

    let (definitions, origin): (Vec<_>, _) = if messages.is_empty() {
        let documents = parse_text(text)?;
        (
            documents.iter().map(|document| document.definition.clone()).collect(),
            Origin::Text(documents),
        )
    } else {
        let object = |(i, document): (usize, wire::Document)| {
            document.object.ok_or_else(|| invalid(&format!("documents[{i}]"), "is empty"))
        };
        (messages.into_iter().enumerate().map(object).collect::<Result<_, _>>()?, Origin::Messages)
    };
    if !(1..=DOCUMENTS_MAX).contains(&definitions.len()) {
        return Err(invalid("manifests", format!("must have from 1 to {DOCUMENTS_MAX} documents")));
    }

    Ok((definitions, origin))
}

fn parse_text(text: &str) -> Result<Vec<Document>, Status> {
    let mut documents = Vec::new();
    let mut problems = Vec::new();
    for (i, parsed) in manifest::parse(text).into_iter().enumerate() {
        match parsed {
            Ok(document) => documents.push(document),
            Err(found) => problems.extend(found.into_iter().map(|problem| (i, problem))),
        }
    }

    let Some((_, first)) = problems.first() else { return Ok(documents) };
    let line = first.position.line;
    let violations = problems.into_iter().map(|(i, problem)| in_text(i, problem)).collect();
    Err(with_line(ValidationError { violations }.into(), Some(line)))
}

/// Validates documents, as far as that needs no cluster.
fn check(
    definitions: Vec<Definition>,
    namespace: Option<&str>,
) -> Result<Vec<Item>, Vec<DocumentError>> {
    let mut items = Vec::new();
    let mut errors = Vec::new();
    let mut seen = BTreeSet::new();
    for (i, mut definition) in definitions.into_iter().enumerate() {
        let qualified = manifest::qualify(&mut definition, namespace);
        let (kind, wire::Metadata { name, etag, .. }) = identify(&definition);
        let object = format!("{kind}/{name}");
        let etag = etag.clone();
        match qualified.and_then(|()| manifest::check(definition)) {
            Ok(_) if !seen.insert(object.clone()) => {
                errors.push((i, invalid("metadata.name", format!("{object} is defined twice"))))
            }
            Ok(object) => items.push(Item { object, etag }),
            Err(invalid) => errors.push((i, invalid.into())),
        }
    }

    if errors.is_empty() { Ok(items) } else { Err(errors) }
}

fn render_change(change: WorkloadChange) -> i32 {
    match change {
        WorkloadChange::Created => wire::Change::Created.into(),
        WorkloadChange::Updated => wire::Change::Updated.into(),
        WorkloadChange::Unchanged => wire::Change::Unchanged.into(),
    }
}
