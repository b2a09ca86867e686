//! The user behind one call: what the call may touch, whether it may go on, and its audit entries.
//!
//! A call is admitted on this scheduler's state, which may lag. [`Caller::confirm`] repeats the
//! check after a read barrier. Every write waits for that, or has the log check that its user is
//! unchanged. So nothing is changed by a call that starts after a revocation.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use dray_api::access::Right;
use dray_model::event::shorten;
use dray_model::object::user::{Role, RoleBinding};
use dray_proto::status::Reason;
use tonic::{Code, Status};

use crate::access::audit::{AuditLog, Entry, Quota};
use crate::access::auth::denied;
use crate::access::auth::user::{Credential, Identity};
use crate::access::share::{Share, Turn};
use crate::cluster::Cluster;

/// Interval at which an open call checks that its user still has access. Balances how long a
/// revoked user keeps a stream against the cost of many idle streams.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long a call stays open on a scheduler that wouldn't hear of a revocation. Far longer than an
/// election, so that a failover ends no session.
const LEADERLESS_MAX: Duration = Duration::from_secs(60);
/// Maximum size of each text in an audit entry that the caller can choose. Fits the longest valid
/// names, yet keeps one entry a small part of `USER_BYTES_PER_DAY`.
pub const AUDIT_TEXT_BYTES_MAX: usize = 512;
/// Maximum number of objects in an audit entry, which must fit into a gRPC message.
const AUDIT_OBJECTS_MAX: usize = dray_api::manifest::DOCUMENTS_MAX;

/// An authenticated call.
#[derive(Debug)]
pub struct Caller {
    cluster: Cluster,
    log: AuditLog,
    claim: Claim,
    identity: Identity,
    /// `None` until the call is admitted.
    share: Option<Share>,
    is_confirmed: AtomicBool,
    is_audited: AtomicBool,
}

/// What the head of a request says.
#[derive(Debug, Clone)]
pub struct Claim {
    pub credential: Credential,
    pub address: Option<SocketAddr>,
    /// The call's name, or an empty string for a request that is no call, such as one for the
    /// OpenAPI file.
    pub call: &'static str,
    pub right: Right,
    /// Whether the request has [`dray_api::access::WITHOUT_ADMIN_HEADER`].
    pub drops_admin_role: bool,
}

impl Caller {
    /// Identifies the user behind a call. Whether the user may make the call isn't checked yet.
    ///
    /// # Errors
    /// `UNAUTHENTICATED` if this scheduler's state doesn't accept the credential.
    pub fn authenticate(cluster: &Cluster, log: &AuditLog, claim: Claim) -> Result<Caller, Status> {
        let mut identity = identify(cluster, &claim.credential)?;
        // `clusterctl ui` asks for an operator's rights at most, so that its link can't obtain
        // credentials that outlast it.
        if claim.drops_admin_role {
            identity.spec.roles = identity.spec.roles.into_iter().map(at_most_operator).collect();
        }

        Ok(Caller {
            cluster: cluster.clone(),
            log: log.clone(),
            claim,
            identity,
            share: None,
            is_confirmed: AtomicBool::new(false),
            is_audited: AtomicBool::new(false),
        })
    }

    #[must_use]
    pub fn with_share(self, share: Share) -> Caller {
        Caller { share: Some(share), ..self }
    }

    /// See [`Share::wait_for_turn`].
    pub async fn wait_for_turn(&self, extra_cost: Duration) -> Option<Turn> {
        self.share.as_ref()?.wait_for_turn(extra_cost).await
    }

    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    pub fn credential(&self) -> &Credential {
        &self.claim.credential
    }

    /// Checks that the user may make the call, in at least one namespace.
    ///
    /// # Errors
    /// `PERMISSION_DENIED`, naming the role that the call requires.
    pub fn check_call(&self) -> Result<(), Status> {
        self.require(self.claim.right, None, &format!("call {}", self.claim.call))
    }

    /// Checks that the user may make the call about `object`. One that is in no namespace takes a
    /// cluster-wide role.
    ///
    /// # Errors
    /// `PERMISSION_DENIED`, naming the object and the role that the call requires.
    pub fn require_access_to(&self, object: &str, namespace: Option<&str>) -> Result<(), Status> {
        let Right::Namespace(role) = self.claim.right else { return Ok(()) };
        let right = if namespace.is_some() { self.claim.right } else { Right::Cluster(role) };
        self.require(right, namespace, &format!("call {} on {object}", self.claim.call))
    }

    /// Checks that the user has `right`, which `action` needs.
    ///
    /// # Errors
    /// `PERMISSION_DENIED`, naming `action` and the missing right.
    pub fn require(
        &self,
        right: Right,
        namespace: Option<&str>,
        action: &str,
    ) -> Result<(), Status> {
        if right.is_held(&self.identity.spec, namespace) {
            return Ok(());
        }

        let needed = match (right, namespace) {
            (Right::Namespace(role), Some(namespace)) => format!("the role {role}:{namespace}"),
            _ => right.to_string(),
        };
        let name = &self.identity.name;

        // A request through `clusterctl ui` has an operator's rights at most, even if its user is
        // an admin. Say so, because the user may well have the missing role.
        if self.claim.drops_admin_role && right.role() == Some(Role::Admin) {
            return Err(denied(format!(
                "a link of `clusterctl ui` may not {action}, which requires {needed}; use the \
                 command line"
            )));
        }

        Err(denied(format!(
            "user {name} may not {action}: that requires {needed}; see `clusterctl auth whoami`"
        )))
    }

    /// Returns the namespaces that the call is restricted to, or `None` if it isn't.
    pub fn visible_namespaces(&self) -> Option<BTreeSet<String>> {
        if !self.is_restricted() {
            return None;
        }

        let role = self.claim.right.role()?;
        Some(self.identity.spec.namespaces(role).map(String::from).collect())
    }

    /// Whether the user may make the call in some namespaces only.
    pub fn is_restricted(&self) -> bool {
        matches!(self.claim.right, Right::Namespace(role) if !self.identity.spec.grants(role, None))
    }

    /// Checks that the user still has all that the call was admitted with.
    ///
    /// # Errors
    /// `UNAUTHENTICATED` if the credential is no longer accepted, and `PERMISSION_DENIED` if the
    /// user has lost a role.
    pub fn recheck(&self) -> Result<(), Status> {
        let Identity { name, spec, .. } = identify(&self.cluster, &self.claim.credential)?;
        if spec.includes(&self.identity.spec) {
            return Ok(());
        }
        Err(denied(format!("user {name} has lost a role during the call")))
    }

    /// Like [`Caller::recheck`], after a read barrier.
    ///
    /// # Errors
    /// Fails like [`Caller::recheck`], and then doesn't mark the call as confirmed.
    pub fn confirm(&self) -> Result<(), Status> {
        self.recheck().inspect(|()| self.is_confirmed.store(true, Ordering::Relaxed))
    }

    pub fn is_confirmed(&self) -> bool {
        self.is_confirmed.load(Ordering::Relaxed)
    }

    /// Records the call in the scheduler's metrics.
    pub fn record_metrics(&self, code: Code, took: Duration) {
        self.cluster.handle().instruments().record_call(self.claim.call, code, took);
    }

    /// Waits until the call must end, and returns why.
    pub async fn revoked(self: Arc<Caller>) -> Status {
        let mut stale = std::pin::pin!(self.cluster.clone().until_stale(LEADERLESS_MAX));
        loop {
            // Both arms only wait.
            tokio::select! {
                () = &mut stale, if self.claim.credential != Credential::Socket =>
                    return self.cluster.not_leader(),
                () = tokio::time::sleep(RECHECK_INTERVAL) => {}
            }
            if let Err(status) = self.recheck() {
                return status;
            }
        }
    }

    /// Writes the call's audit entry, unless it has one or needs none.
    ///
    /// # Errors
    /// Fails if the entry can't be written, except for admins, who must be able to repair the
    /// cluster.
    pub async fn audit(&self, objects: &[String], detail: &str) -> Result<(), Status> {
        if !self.claim.right.is_audited() || self.is_audited.swap(true, Ordering::Relaxed) {
            return Ok(());
        }

        let (listed, rest) = objects.split_at(objects.len().min(AUDIT_OBJECTS_MAX));
        let more = (!rest.is_empty()).then(|| format!("and {} more", rest.len()));
        self.write_audit_entry(Entry {
            objects: listed.iter().cloned().chain(more).collect(),
            detail: detail.into(),
            ..Entry::default()
        })
        .await
    }

    /// Writes an audit entry about the error with which the call has ended, if that is of interest.
    pub async fn audit_failure(&self, status: &Status) {
        let is_denial = matches!(status.code(), Code::PermissionDenied | Code::Unauthenticated);
        if is_denial || self.claim.right.is_audited() {
            let error = Reason::of(status)
                .map_or_else(|| format!("{:?}", status.code()), |known| known.name().into());
            // Other messages may quote the request, and so a secret.
            let detail = if is_denial { status.message().into() } else { String::new() };
            if let Err(full) =
                self.write_audit_entry(Entry { error, detail, ..Entry::default() }).await
            {
                tracing::warn!(call = self.claim.call, code = ?status.code(), "{}", full.message());
            }
        }
    }

    /// Adds the caller's details to an audit entry, and writes it. A failure refuses the call,
    /// unless the caller is a cluster admin.
    async fn write_audit_entry(&self, mut entry: Entry) -> Result<(), Status> {
        for text in entry.objects.iter_mut().chain([&mut entry.detail]) {
            shorten(text, AUDIT_TEXT_BYTES_MAX);
        }

        let entry = Entry {
            scheduler: self.cluster.id(),
            user: self.identity.name.clone(),
            token: self.identity.token.as_ref().map(|(id, _)| id.clone()).unwrap_or_default(),
            address: self.claim.address.map(|address| address.to_string()).unwrap_or_default(),
            call: self.claim.call.into(),
            ..entry
        };

        let is_cluster_admin = self.identity.spec.grants(Role::Admin, None);
        if !is_cluster_admin {
            let appended = self.log.append(entry, Quota::Daily).await;
            return appended.map_err(|error| Reason::AuditLogFull.status(error.to_string()));
        }

        // An admin must be able to repair the cluster even if the audit log can't be written.
        if let Err(error) = self.log.append(entry.clone(), Quota::Unlimited).await {
            tracing::error!(?entry, "{error}");
        }

        Ok(())
    }
}

fn at_most_operator(binding: RoleBinding) -> RoleBinding {
    RoleBinding { role: binding.role.min(Role::Operator), ..binding }
}

fn identify(cluster: &Cluster, credential: &Credential) -> Result<Identity, Status> {
    let raft = cluster.handle();
    let identity = raft.view(|state| credential.authenticate(state, raft.now_ms(state)));
    identity.map_err(|error| Reason::Unauthenticated.status(error.to_string()))
}
