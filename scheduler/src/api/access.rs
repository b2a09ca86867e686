//! Keeps a call within its user's namespaces, and audits it. The server has already checked that
//! the user may make the call somewhere.
//!
//! Objects are named as in events: `KIND/NAME`. Lists and watches restrict their `Selection`, and
//! `Api::write` authorizes each operation, so only a handler that does neither needs to call
//! [`Api::authorize`].

use std::collections::BTreeSet;
use std::sync::Arc;
use std::task::{Context, Poll};

use dray_api::access::Right;
use dray_model::event::shorten;
use dray_model::namespace;
use dray_model::object::user::Role;
use dray_scheduler_core::trust::TrustChange;
use dray_scheduler_core::{Op, State};
use futures::future::{Either, Ready, ready};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::{Service, http};
use tonic::server::NamedService;

use super::Api;
use crate::access::auth::denied;
use crate::access::caller::{AUDIT_TEXT_BYTES_MAX, Caller};
use crate::access::share::WRITE_COST;

/// An API service that is instantiated per request, with the calling user.
#[derive(Clone)]
pub(super) struct PerUser<S> {
    pub(super) api: Api,
    pub(super) serve: fn(Api) -> S,
}

impl<S: NamedService> NamedService for PerUser<S> {
    const NAME: &'static str = S::NAME;
}

impl<B, S: Service<http::Request<B>, Response = http::Response<Body>>> Service<http::Request<B>>
    for PerUser<S>
{
    type Response = S::Response;
    type Error = S::Error;
    type Future = Either<S::Future, Ready<Result<S::Response, S::Error>>>;

    /// Reports that this gRPC service is always ready for a request, like the servers that tonic
    /// generates.
    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<B>) -> Self::Future {
        match request.extensions().get::<Arc<Caller>>().cloned() {
            None => Either::Right(ready(Ok(denied("only users may call the API").into_http()))),
            caller => Either::Left((self.serve)(Api { caller, ..self.api.clone() }).call(request)),
        }
    }
}

impl Api {
    /// Checks that the caller still has access, and may make this call about `objects`. Then audits
    /// the call.
    pub(super) async fn authorize(&self, objects: &[String], detail: &str) -> Result<(), Status> {
        self.confirm_caller().await?;
        self.authorize_locally(objects, detail).await
    }

    /// Checks again that the caller has access, in a call that has been authorized and audited.
    pub(super) async fn reauthorize(&self) -> Result<(), Status> {
        self.authorize(&[], "").await
    }

    /// Passes a read barrier, which checks that the caller still has access, unless the call has
    /// passed one.
    pub(super) async fn confirm_caller(&self) -> Result<(), Status> {
        if self.caller.iter().any(|caller| !caller.is_confirmed()) {
            self.read_barrier().await?;
        }
        Ok(())
    }

    /// Like [`Api::authorize`], by this scheduler's state, which may lack a revocation.
    pub(super) async fn authorize_locally(
        &self,
        objects: &[String],
        detail: &str,
    ) -> Result<(), Status> {
        let Some(caller) = &self.caller else { return Ok(()) };

        caller.recheck()?;
        for object in objects.iter() {
            self.require_access_to(object)?;
        }
        caller.audit(objects, detail).await
    }

    /// Like [`Api::authorize`], for a call about the whole cluster that must work without a leader.
    pub(super) async fn authorize_without_leader(&self, validate_only: bool) -> Result<(), Status> {
        self.authorize_locally(
            &[],
            super::WriteOptions::without_request_id(validate_only).audit_detail(),
        )
        .await
    }

    /// Like [`Api::authorize`], and also records an event, which the object's other users can see.
    pub(super) async fn audit_access(
        &self,
        object: String,
        reason: &str,
        mut message: String,
    ) -> Result<(), Status> {
        shorten(&mut message, AUDIT_TEXT_BYTES_MAX);
        self.authorize(std::slice::from_ref(&object), &message).await?;
        self.charge(WRITE_COST).await;
        let op = Op::RecordEvent { object, reason: reason.to_owned(), message };
        self.cluster.propose(op, self.cluster.new_request_id(), self.user()).await?;
        Ok(())
    }

    /// Checks that the caller may make this call about `object`, whether or not that exists.
    pub(super) fn require_access_to(&self, object: &str) -> Result<(), Status> {
        let Some(caller) = self.caller.as_ref().filter(|caller| caller.is_restricted()) else {
            return Ok(());
        };
        caller.require_access_to(
            object,
            self.cluster.handle().view(|state| namespace_of(state, object)).as_deref(),
        )
    }

    /// Checks a right beyond the call's own.
    pub(super) fn require(&self, right: Right, action: &str) -> Result<(), Status> {
        let Some(caller) = &self.caller else { return Ok(()) };
        caller.require(right, None, action)
    }

    /// Whether the caller has a role in a namespace.
    pub(super) fn has_role(&self, role: Role, namespace: &str) -> bool {
        self.caller.iter().all(|caller| caller.identity().spec.grants(role, Some(namespace)))
    }

    pub(super) fn is_tenant(&self) -> bool {
        self.caller.iter().any(|caller| caller.identity().spec.is_tenant())
    }

    /// Returns the namespaces that the call is restricted to, or `None` if it isn't.
    pub(super) fn visible_namespaces(&self) -> Option<BTreeSet<String>> {
        self.caller.as_ref()?.visible_namespaces()
    }

    pub(super) fn user(&self) -> Option<String> {
        Some(self.caller.as_ref()?.identity().name.clone())
    }
}

/// Returns the namespace of the object `KIND/NAME`, if it is in one.
pub(super) fn namespace_of(state: &State, object: &str) -> Option<String> {
    let namespace = match object.split_once('/')? {
        ("migration", id) => state.migration(id.parse().ok()?)?.task.namespace(),
        _ => namespace::of_object(object)?,
    };
    Some(namespace.into())
}

/// Returns the objects that a user's operation changes. An operation that isn't listed here changes
/// `cluster`, which requires a cluster-wide role.
pub(super) fn objects_of(op: &Op) -> Vec<String> {
    match op {
        Op::IfMatch { op, .. } => objects_of(op),
        Op::ScaleWorkload { name, .. }
        | Op::RestartWorkload { name }
        | Op::UndoWorkload { name, .. }
        | Op::PauseUpdate { name, .. }
        | Op::DeleteWorkload { name, .. } => vec![format!("workload/{name}")],
        Op::PauseTask { task, .. } | Op::RestartTask { task } | Op::ForceFailover { task } => {
            vec![format!("task/{task}")]
        }
        Op::CreateMigration { tasks, .. } => {
            tasks.iter().map(|task| format!("task/{task}")).collect()
        }
        Op::AbortMigration { id, .. } => vec![format!("migration/{id}")],
        Op::DeleteVolume { id } | Op::MoveVolume { id, .. } => vec![format!("volume/{id}")],
        Op::AttachVolume { id, to } => vec![format!("volume/{id}"), format!("volume/{to}")],
        Op::CreateCheckpoint(request) => {
            let named =
                request.name.iter().chain(&request.base).map(|name| format!("checkpoint/{name}"));
            [format!("task/{}", request.task)].into_iter().chain(named).collect()
        }
        Op::DeleteCheckpoint { name } => vec![format!("checkpoint/{name}")],
        Op::RestoreCheckpoint { name, as_workload, .. } => {
            let workload = as_workload.iter().map(|name| format!("workload/{name}"));
            [format!("checkpoint/{name}")].into_iter().chain(workload).collect()
        }
        Op::PutSecret(write) => vec![write.id.to_string()],
        Op::DeleteSecret { id } => vec![id.to_string()],
        Op::DeleteObject { key } | Op::RunBackupSchedule { key } => vec![key.clone()],
        Op::DeleteEmptyNamespace { name } => vec![format!("namespace/{name}")],
        Op::CreateToken(token) => {
            vec![format!("user/{}", token.user), format!("token/{}", token.id)]
        }
        Op::RenewToken { user, id } | Op::DeleteToken { user, id } => {
            vec![format!("user/{user}"), format!("token/{id}")]
        }
        Op::LabelNode { node, .. }
        | Op::TaintNode { node, .. }
        | Op::Cordon { node }
        | Op::Uncordon { node }
        | Op::MarkNodeOff { node }
        | Op::Drain { node }
        | Op::DrainWithin { node, .. }
        | Op::DeleteNode { node, .. } => vec![format!("node/{node}")],
        Op::ChangeTrust(TrustChange::Approve { node, .. } | TrustChange::Revoke { node }) => {
            vec![format!("node/{node}")]
        }
        Op::ChangeTrust(TrustChange::CreateToken { id, .. } | TrustChange::DeleteToken { id }) => {
            vec![format!("jointoken/{id}")]
        }
        Op::ChangeMembership(change) => vec![format!("scheduler/{}", change.id())],
        Op::DeleteImage { reference } => vec![format!("image/{reference}")],
        // Whoever may apply a workload may have its image pulled, so this needs no further right.
        // The image calls write the images' names to the audit log themselves.
        Op::ImportImage(_) => Vec::new(),
        _ => vec!["cluster".into()],
    }
}
