//! `ApplyService`: validates documents, pulls their images, and writes them as one transaction. The
//! calls that write a single workload, secret or config take the same path.

mod documents;
mod origin;

use std::collections::BTreeSet;

pub(super) use documents::{Item, validate_documents};
use documents::{read_documents, validate_in_namespace};
use dray_api::access::{self, Right};
use dray_api::manifest::{Checked, CheckedSecret, CheckedWorkload, Definition};
use dray_model::image::PullPolicy;
use dray_model::object::user::Role;
use dray_model::secret::{PutMode, SecretKind};
use dray_model::spec::Container;
use dray_model::{VolumeId, WorkloadName};
use dray_proto::v1 as wire;
use dray_scheduler_core::apply::{assume_reassigned, changed_object_fields};
use dray_scheduler_core::command::{Precondition, SecretWrite};
use dray_scheduler_core::spec_version::limit_to;
use dray_scheduler_core::{Op, Reply, State, WorkloadChange};
use futures::{StreamExt, stream};
pub(super) use origin::Origin;
use origin::{DocumentError, pull_error};
use tonic::{Request, Status};
use wire::apply_response::Message;
use wire::apply_result::Result as Applied;
use wire::apply_service_server::ApplyService;

use super::images::assume_pulled;
use super::kind::if_match;
use super::stream::{ResponseStream, Sender, produce};
use super::{Api, WriteOptions};
use crate::cluster::RpcResult;

/// Maximum number of one request's workloads that nodes check at once. More would answer a large
/// request sooner, but make nodes unpack more images at once.
const CHECKS_MAX: usize = 8;

/// What a request asks for, besides its documents.
#[derive(Default)]
pub(super) struct ApplyOptions {
    pub(super) write: WriteOptions,
    /// What happens to a secret or config that exists. By default, it is replaced.
    pub(super) mode: Option<PutMode>,
    /// Whether this dry run only checks a real run that follows. It then pulls images, and its
    /// results must not reach the caller.
    pub(super) is_precheck: bool,
    /// Workloads that are applied next. They pick up changed secrets then, in one revision with
    /// their other changes.
    pub(super) deferred: BTreeSet<WorkloadName>,
    /// The old and new names of volumes that a dry run assumes to have been reassigned.
    pub(super) reassigned: Vec<(VolumeId, VolumeId)>,
    /// The workloads that a dry run assumes to have been deleted.
    pub(super) deleted: Vec<WorkloadName>,
}

impl ApplyService for Api {
    type ApplyStream = ResponseStream<wire::ApplyResponse>;

    async fn apply(&self, request: Request<wire::ApplyRequest>) -> RpcResult<Self::ApplyStream> {
        let request = request.into_inner();
        let namespace = Some(request.namespace).filter(|name| !name.is_empty());
        // YAML aliases can expand even a short text, so parsing always gets a thread.
        let parsing = self.compute_on_thread(move || {
            let (definitions, origin) = read_documents(&request.manifests, request.documents)?;
            let items = validate_in_namespace(definitions, namespace.as_deref())
                .map_err(|errors| origin.combine_errors(errors))?;
            Ok::<_, Status>((items, origin))
        });
        let (items, origin) = parsing.await??;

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
        let wants_progress = request.progress;
        Ok(produce(move |out| async move {
            let progress = if wants_progress { Some(&out) } else { None };
            let (_, results) = api.apply_all(&items, &origin, options, progress).await?;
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
        let items =
            self.compute(bytes, || validate_documents(vec![definition], &Origin::Single)).await??;
        if let Some(applied) = self.try_update_without_barrier(&items[0], &options).await? {
            return Ok(applied);
        }

        self.authorize_items(&items, &options).await?;
        let (state, mut results) = self.apply_all(&items, &Origin::Single, options, None).await?;
        Ok((state, results.pop().ok_or_else(|| Status::internal("the document has no result"))?))
    }

    /// Updates a workload without first catching up with the leader (a read barrier), which saves
    /// one of two rounds of Raft. That is possible only if no node has to be asked about the
    /// workload's containers. This scheduler's state may be outdated, so the log entry carries a
    /// precondition: the workload and the calling user must still be as this scheduler saw them.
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

        // This check uses the local state, so it may miss that the user's access was revoked. That
        // is safe because `before` was taken earlier and lacks the revocation too: the precondition
        // then fails when the entry is applied.
        self.authorize_locally(&[item.change().to_string()], "").await?;
        let precondition = Precondition::of(&before, self.user().as_deref(), &workload.name);
        options.write.check()?;

        // Wrap the single step in a transaction, as the ordinary path does. A retry of this request
        // may take the ordinary path, and its request ID must stand for the same operation there.
        let mut warnings = Vec::new();
        let op = Op::Transaction { steps: vec![self.write_op(item, options, &mut warnings)?] };
        let written =
            self.write_authorized(&before, op, options.write.clone(), Some(precondition)).await?;
        let Ok((state, Reply::Transaction { mut replies })) = written else { return Ok(None) };

        let applied = self.render_result(&before, &state, item, replies.remove(0), warnings)?;
        Ok(Some((state, applied)))
    }

    /// Passes a read barrier, checks that the caller may write all items, and audits the call.
    pub(super) async fn authorize_items(
        &self,
        items: &[Item],
        options: &ApplyOptions,
    ) -> Result<(), Status> {
        self.read_barrier().await?;

        // A declarative object, such as a namespace or a user, needs a right beyond the call's own.
        for item in items {
            let Checked::Object(object) = &item.object else { continue };
            let right = right_to("put", object.spec.kind());
            self.require(right, &format!("apply {}", object.key()))?;
        }

        let objects: Vec<_> = items.iter().map(|item| item.change().to_string()).collect();
        self.authorize(&objects, options.write.audit_detail()).await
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
        let is_dry_run = options.write.validate_only;
        let mut warnings = self.pull_and_check(items, origin, &options, progress).await?;

        let order = write_order(items);
        let steps = order.iter().map(|&i| self.write_op(&items[i], &options, &mut warnings[i]));
        let transaction = Op::Transaction { steps: steps.collect::<Result<_, _>>()? };

        // The pulls may have taken long, and the caller's access may have been revoked meanwhile.
        self.reauthorize().await?;

        let mut before = self.stale_snapshot();
        // A real run would by now have pulled the images, and attached the volumes in
        // `options.reassigned` under their new names. A dry run must predict the same result, so
        // edit its private snapshot as if those steps had happened.
        if is_dry_run {
            assume_reassigned(&mut before, &options.deleted, &options.reassigned);
            for (i, workload) in workloads(items) {
                warnings[i].extend(assume_pulled(&mut before, &workload.spec.template));
            }
        }

        let precondition = None;
        let written =
            self.write_authorized(&before, transaction, options.write, precondition).await?;
        let (after, reply) = written.map_err(|refusal| origin.write_error(refusal, &order))?;
        let replies = replies_by_item(reply, order)?;
        // A dry run that leaves a secret unchanged confirms the secret's value to the caller.
        if is_dry_run && !options.is_precheck {
            self.audit_revealed_secrets(items, &replies).await?;
        }

        let mut results = Vec::new();
        for ((item, reply), warnings) in items.iter().zip(replies).zip(warnings) {
            results.push(self.render_result(&before, &after, item, reply, warnings)?);
        }
        Ok((after, results))
    }

    /// Pulls the items' images, and has nodes check their containers. A dry run pulls only with
    /// [`ApplyOptions::is_precheck`]. Returns the warnings of each item.
    async fn pull_and_check(
        &self,
        items: &[Item],
        origin: &Origin,
        options: &ApplyOptions,
        progress: Option<&Sender<wire::ApplyResponse>>,
    ) -> Result<Vec<Vec<String>>, Status> {
        let mut warnings = vec![Vec::new(); items.len()];
        if !options.write.validate_only || options.is_precheck {
            self.pull_images(items, progress, &mut warnings)
                .await
                .map_err(|error| origin.combine_errors(vec![error]))?;
        }

        self.check_on_nodes(&self.stale_snapshot(), items, &mut warnings)
            .await
            .map_err(|errors| origin.combine_errors(errors))?;
        Ok(warnings)
    }

    /// Audits the secrets that a dry run leaves unchanged, because that confirms their values to
    /// the caller.
    async fn audit_revealed_secrets(
        &self,
        items: &[Item],
        replies: &[Reply],
    ) -> Result<(), Status> {
        for (item, reply) in items.iter().zip(replies) {
            if let Checked::Secret(CheckedSecret { id, .. }) = &item.object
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
                let image = &container.image;
                let wanted = (image, container.image_pull_policy);
                if already_pulled.contains(&wanted) || !needs_pull(&state, container) {
                    continue;
                }

                match self.ensure_image(name.namespace(), container, progress).await {
                    Ok(warning) => warnings[i].extend(warning),
                    Err(status) => {
                        let field = format!("{}.image", spec.template.container_path(position));
                        return Err((i, pull_error(status, &field, image)));
                    }
                }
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

    /// Returns the operation that writes one document, and adds to the document's `warnings`.
    fn write_op(
        &self,
        item: &Item,
        options: &ApplyOptions,
        warnings: &mut Vec<String>,
    ) -> Result<Op, Status> {
        let op = match &item.object {
            Checked::Workload(workload) => {
                let CheckedWorkload { name, labels, mut spec } = CheckedWorkload::clone(workload);
                spec.template.fill_in_cpu_baseline(self.cluster.cpu_baseline());
                warnings.extend(limit_to(self.stale_snapshot().cluster_version(), &mut spec));
                Op::ApplyWorkload { name, labels, spec: spec.into() }
            }
            Checked::Secret(CheckedSecret { id, entries }) => {
                let write = SecretWrite {
                    id: id.clone(),
                    values: self.cluster.vault().seal(&self.stale_snapshot(), id, entries)?,
                    mode: options.mode.unwrap_or(PutMode::Replace),
                    deferred: options.deferred.clone(),
                    project: item.project.clone(),
                };
                Op::PutSecret(write)
            }
            Checked::Object(object) => Op::PutObject(object.clone()),
        };

        Ok(if_match(item.change(), &item.etag, op))
    }

    /// Builds the API's result for one item from its reply, and from the states before and after
    /// the write. `check_warnings` come from the pulls and the nodes' checks.
    fn render_result(
        &self,
        before: &State,
        after: &State,
        item: &Item,
        reply: Reply,
        check_warnings: Vec<String>,
    ) -> Result<Applied, Status> {
        Ok(match (&item.object, reply) {
            (Checked::Workload(workload), Reply::Workload { change, warnings }) => {
                let is_update = change == WorkloadChange::Updated;
                let previous = if is_update { before.workload(&workload.name) } else { None };
                Applied::Workload(wire::PutWorkloadResponse {
                    workload: Some(self.written(after, &workload.name)?),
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
                        config: Some(self.written(after, &key)?),
                        change,
                        effects,
                    }),
                    _ => Applied::Secret(wire::PutSecretResponse {
                        secret: Some(self.written(after, &key)?),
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

/// Returns the right that a kind's call needs, such as that of `put` and `namespace`. A kind
/// without such a call is for cluster admins only.
pub(super) fn right_to(verb: &str, kind: &str) -> Right {
    let name = format!("{verb}{kind}");
    match access::calls().find(|(call, _)| call.eq_ignore_ascii_case(&name)) {
        Some((_, right)) => right,
        None => Right::Cluster(Role::Admin),
    }
}

/// Returns the positions of `items` in the order in which they are written. An object must be
/// written after those that it refers to.
fn write_order(items: &[Item]) -> Vec<usize> {
    let mut order: Vec<usize> = (0..items.len()).collect();
    order.sort_by_key(|&i| match items[i].object {
        Checked::Secret(_) => 0,
        Checked::Object(_) => 1,
        Checked::Workload(_) => 2,
    });
    order
}

/// Takes the reply of a transaction whose steps follow [`write_order`], and returns one reply per
/// item, in the items' own order.
fn replies_by_item(reply: Reply, order: Vec<usize>) -> Result<Vec<Reply>, Status> {
    let Reply::Transaction { replies } = reply else {
        return Err(Status::internal("the transaction has no replies"));
    };

    let mut numbered: Vec<(usize, Reply)> = order.into_iter().zip(replies).collect();
    numbered.sort_by_key(|(i, _)| *i);
    Ok(numbered.into_iter().map(|(_, reply)| reply).collect())
}

/// Whether applying a workload may have a node pull an image, or check a container or a port.
fn needs_nodes(state: &State, workload: &CheckedWorkload) -> bool {
    let containers = &workload.spec.template.containers;
    let is_unchanged = state.workload(&workload.name).is_some_and(|old| {
        old.spec.template.clone().without_image_volumes().containers == *containers
    });

    !is_unchanged || containers.iter().any(|container| needs_pull(state, container))
}

fn needs_pull(state: &State, container: &Container) -> bool {
    container.image_pull_policy == PullPolicy::Always || state.image(&container.image).is_none()
}

fn workloads(items: &[Item]) -> impl Iterator<Item = (usize, &CheckedWorkload)> {
    items.iter().enumerate().filter_map(|(i, item)| Some((i, item.workload()?)))
}

fn render_change(change: WorkloadChange) -> i32 {
    match change {
        WorkloadChange::Created => wire::Change::Created.into(),
        WorkloadChange::Updated => wire::Change::Updated.into(),
        WorkloadChange::Unchanged => wire::Change::Unchanged.into(),
    }
}
