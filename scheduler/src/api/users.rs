//! `UserService`.

use std::collections::BTreeSet;
use std::time::Duration;

use dray_api::manifest::Definition;
use dray_api::spec::Message as _;
use dray_model::object::user::{TOKEN_LIFETIME_MAX, Token};
use dray_model::object::{ObjectSpec, StoredObject};
use dray_proto::internal::access_service_server::AccessService;
use dray_proto::internal::{CheckMetricsAccessResponse, UserCredential, user_credential};
use dray_proto::status::Reason;
use dray_proto::time::{WireTime, from_ms};
use dray_proto::v1 as wire;
use dray_scheduler_core::command::NewToken;
use dray_scheduler_core::{Change, Op, State};
use ring::rand::{SystemRandom, generate};
use tonic::{Request, Response, Status};
use wire::user_service_server::UserService;

use super::error::{invalid, required};
use super::kind::{Kind, View, created, reads};
use super::objects::{changed, stored_as_object};
use super::stream::ResponseStream;
use super::{Api, WriteOptions};
use crate::access::auth::user::{Credential, hash, new_token};
use crate::access::caller::{Caller, Claim};
use crate::cluster::RpcResult;
use crate::raft::error::ReadError;

/// The default lifetime of a user's token. Balances the chore of renewing it against how long a
/// leaked one works.
const LIFETIME_DEFAULT_MS: u64 = 90 * 24 * 3_600_000;
/// Fits a line of text. Each token's description is stored in the replicated state.
const DESCRIPTION_BYTES_MAX: usize = 256;

impl UserService for Api {
    type ExportAuditLogStream = ResponseStream<wire::AuditEntry>;

    reads! {
        get_user(GetUserRequest) -> User,
        list_users(ListUsersRequest) -> ListUsersResponse,
        watch_users(WatchUsersRequest) -> WatchUsersResponse in WatchUsersStream
    }

    async fn put_user(&self, request: Request<wire::PutUserRequest>) -> RpcResult<wire::User> {
        let wire::PutUserRequest { user, request_id, validate_only } = request.into_inner();
        self.put_object(
            Definition::User(required(user, "user")?),
            WriteOptions { request_id, validate_only },
        )
        .await
    }

    async fn delete_user(
        &self,
        request: Request<wire::DeleteUserRequest>,
    ) -> RpcResult<wire::User> {
        let wire::DeleteUserRequest { name, etag, request_id, validate_only } =
            request.into_inner();
        self.delete(&name, &etag, WriteOptions { request_id, validate_only }, |key| {
            Op::DeleteObject { key }
        })
        .await
    }

    async fn create_token(
        &self,
        request: Request<wire::CreateTokenRequest>,
    ) -> RpcResult<wire::CreateTokenResponse> {
        let wire::CreateTokenRequest { name, lifetime, description, renewable, validate_only } =
            request.into_inner();
        let lifetime_ms = if lifetime.is_some() { lifetime.ms() } else { LIFETIME_DEFAULT_MS };
        if !(Duration::from_secs(1)..=TOKEN_LIFETIME_MAX)
            .contains(&Duration::from_millis(lifetime_ms))
        {
            return Err(invalid("lifetime", "must be between 1 second and 10 years"));
        }

        if description.len() > DESCRIPTION_BYTES_MAX {
            return Err(invalid(
                "description",
                format!("must be at most {DESCRIPTION_BYTES_MAX} bytes"),
            ));
        }

        let random = generate(&SystemRandom::new())
            .map_err(|_| Status::internal("failed to generate a token"))?;
        let (id, text) = new_token(&name, random.expose());
        let token = NewToken {
            user: name.clone(),
            id: id.clone(),
            hash: hash(&text),
            description,
            lifetime_ms,
            renewable,
        };
        let (state, _) = self
            .write(Op::CreateToken(token), WriteOptions::without_request_id(validate_only))
            .await?;

        Ok(Response::new(wire::CreateTokenResponse {
            token: find_token(&state, &name, &id).map(|stored| render_token(&id, stored)),
            // A dry run's token isn't stored, so it is of no use to the client.
            text: if validate_only { String::new() } else { text },
            ca_certificate: self.cluster.vault().key().root().into(),
        }))
    }

    async fn renew_token(
        &self,
        request: Request<wire::RenewTokenRequest>,
    ) -> RpcResult<wire::Token> {
        let Some(Credential::Token { user, id, .. }) =
            self.caller.as_deref().map(Caller::credential)
        else {
            return Err(invalid(
                "token",
                "is missing: the call is authenticated by a certificate or a socket",
            ));
        };

        let op = Op::RenewToken { user: user.clone(), id: id.clone() };
        let (state, _) = self
            .write(op, WriteOptions::without_request_id(request.get_ref().validate_only))
            .await?;

        let token = find_token(&state, user, id)
            .ok_or_else(|| Reason::Unauthenticated.status("the token has been revoked"))?;
        Ok(Response::new(render_token(id, token)))
    }

    async fn delete_token(
        &self,
        request: Request<wire::DeleteTokenRequest>,
    ) -> RpcResult<wire::User> {
        let wire::DeleteTokenRequest { name, id, request_id, validate_only } = request.into_inner();
        let op = |_| Op::DeleteToken { user: name.clone(), id };
        self.update(&name, "", WriteOptions { request_id, validate_only }, op).await
    }

    async fn get_identity(
        &self,
        _: Request<wire::GetIdentityRequest>,
    ) -> RpcResult<wire::Identity> {
        let identity = self
            .caller
            .as_ref()
            .ok_or_else(|| Status::internal("the call has no user"))?
            .identity();

        Ok(Response::new(wire::Identity {
            user: identity.name.clone(),
            roles: identity.spec.clone().write().roles,
            token: identity.token.as_ref().map(|(id, token)| render_token(id, token)),
        }))
    }

    async fn export_audit_log(
        &self,
        request: Request<wire::ExportAuditLogRequest>,
    ) -> RpcResult<Self::ExportAuditLogStream> {
        Ok(self.merged_audit_logs(request.into_inner()))
    }
}

impl AccessService for Api {
    /// Tells a node whether the credential that a client has presented to it may read metrics.
    async fn check_metrics_access(
        &self,
        request: Request<UserCredential>,
    ) -> RpcResult<CheckMetricsAccessResponse> {
        // A scheduler without a cluster knows no users. It must fail as uninitialized, instead of
        // rejecting a credential that may be valid.
        if self.cluster.handle().cluster_id().is_none() {
            return Err(ReadError::Uninitialized.into());
        }

        let credential = match required(request.into_inner().credential, "credential")? {
            user_credential::Credential::Authorization(header) => Credential::of_header(&header),
            user_credential::Credential::User(name) => Ok(Credential::Certificate(name)),
        };
        let credential =
            credential.map_err(|error| Reason::Unauthenticated.status(error.to_string()))?;

        // Check the credential as if its owner had called this scheduler for metrics.
        let claim = Claim {
            credential,
            address: None,
            call: "Metrics",
            right: dray_api::access::METRICS,
            drops_admin_role: false,
        };
        Caller::authenticate(&self.cluster, &self.audit, claim)?.check_call()?;

        Ok(Response::new(CheckMetricsAccessResponse {}))
    }
}

impl Kind for wire::User {
    const IS_NAMESPACED: bool = false;

    stored_as_object!(ObjectSpec::USER);

    fn affected(_: &State, changes: &BTreeSet<&Change>) -> BTreeSet<String> {
        changed(ObjectSpec::USER, changes)
    }

    fn render(_: &mut View<'_>, object: &StoredObject) -> wire::User {
        let tokens = object
            .status
            .iter()
            .filter_map(|(id, entry)| Some(render_token(id, entry.as_token()?)));
        let mut tokens: Vec<_> = tokens.collect();
        tokens.sort_by_key(|token| token.created_at.ms());

        wire::User {
            metadata: created(object.created_ms),
            spec: object.definition.spec.as_user().map(|spec| spec.clone().write()),
            status: Some(wire::UserStatus { tokens }),
        }
    }
}

/// Looks up one of a user's tokens, which are stored as the entries of the user's status.
fn find_token<'a>(state: &'a State, user: &str, id: &str) -> Option<&'a Token> {
    state.user_named(user)?.status.get(id)?.as_token()
}

fn render_token(id: &str, token: &Token) -> wire::Token {
    wire::Token {
        id: id.into(),
        description: token.description.clone(),
        created_at: from_ms(token.created_ms),
        expires_at: from_ms(token.expires_ms),
        renewable: token.renewal_ms.is_some(),
    }
}
