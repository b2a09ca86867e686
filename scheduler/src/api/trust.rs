//! `TrustService`.

use std::ops::RangeInclusive;
use std::time::Duration;

use dray_model::NodeName;
use dray_model::validate::label_violations;
use dray_pki::join;
use dray_proto::status::Reason;
use dray_proto::time::{WireTime, from_ms};
use dray_proto::v1 as wire;
use dray_scheduler_core::trust::{Enrollment, JoinToken, JoinTokenKind, TrustChange, TrustError};
use dray_scheduler_core::{Op, State};
use ring::rand::{SystemRandom, generate};
use tokio::time::{sleep, timeout};
use tonic::{Request, Response, Status};
use wire::trust_service_server::TrustService;

use super::error::{check_violations, invalid, parse_field, parse_optional, refusal_status};
use super::{Api, WriteOptions};
use crate::access::auth::user::Credential;
use crate::cluster::RpcResult;

/// The default lifetime of a join token: time to set up a machine, yet a leaked token is soon
/// useless.
const LIFETIME_DEFAULT_MS: u64 = 3_600_000;
/// The valid lifetimes of a join token. Up to a year, for tokens that are built into machine
/// images.
const LIFETIMES_MS: RangeInclusive<u64> = 1_000..=366 * 24 * 3_600_000;
/// Each token is stored in the replicated state. Far more labels than a node needs.
const LABELS_MAX: usize = 64;
/// How long the start of a rotation waits for this scheduler to save the new key. Generous: it
/// normally takes one `RENEW_INTERVAL` and a disk sync.
const INSTALL_TIMEOUT: Duration = Duration::from_secs(10);
/// A fraction of `RENEW_INTERVAL`, so that polling adds little to the wait.
const INSTALL_POLL_INTERVAL: Duration = Duration::from_millis(50);

impl TrustService for Api {
    async fn create_join_token(
        &self,
        request: Request<wire::CreateJoinTokenRequest>,
    ) -> RpcResult<wire::CreateJoinTokenResponse> {
        let wire::CreateJoinTokenRequest { kind, labels, lifetime, validate_only, node } =
            request.into_inner();
        let kind = parse_token_kind(kind)?;
        let node = parse_optional(&node, "node")?;
        if node.is_some() && kind == JoinTokenKind::Reusable {
            return Err(invalid("node", "must be empty for a reusable token"));
        }

        let lifetime_ms = if lifetime.is_some() { lifetime.ms() } else { LIFETIME_DEFAULT_MS };
        if !LIFETIMES_MS.contains(&lifetime_ms) {
            return Err(invalid("lifetime", "must be between 1 second and 1 year"));
        }
        if labels.len() > LABELS_MAX {
            return Err(invalid("labels", format!("must have at most {LABELS_MAX} entries")));
        }
        check_violations(label_violations(&labels))?;

        // Only the client gets the token's secret. The cluster stores its hash.
        let secret_token = self.generate_join_token().await?;
        let (id, hash) = join::identify(secret_token.secret());
        let token = JoinToken {
            hash,
            kind,
            node,
            labels,
            expires_ms: self.cluster.now_ms() + lifetime_ms,
            used_by: None,
        };
        let rendered = render_token(&id, &token);

        self.change_trust(
            TrustChange::CreateToken { id, token },
            WriteOptions::without_request_id(validate_only),
        )
        .await?;
        // A dry run's token isn't stored, so it is of no use to the client.
        let text = if validate_only { String::new() } else { secret_token.text() };
        Ok(Response::new(wire::CreateJoinTokenResponse { token: Some(rendered), text }))
    }

    async fn list_join_tokens(
        &self,
        _: Request<wire::ListJoinTokensRequest>,
    ) -> RpcResult<wire::ListJoinTokensResponse> {
        let state = self.snapshot().await?;
        let now_ms = self.cluster.now_ms();
        let valid = state.trust().tokens.iter().filter(|(_, token)| token.expires_ms > now_ms);
        let items = valid.map(|(id, token)| render_token(id, token)).collect();
        Ok(Response::new(wire::ListJoinTokensResponse { items }))
    }

    async fn delete_join_token(
        &self,
        request: Request<wire::DeleteJoinTokenRequest>,
    ) -> RpcResult<wire::DeleteJoinTokenResponse> {
        let wire::DeleteJoinTokenRequest { id, request_id, validate_only } = request.into_inner();
        // The text of a token must reach neither the audit log nor an error.
        if id.len() != join::ID_CHARS {
            return Err(invalid("id", "must be an ID that `clusterctl join-token list` shows"));
        }

        self.change_trust(
            TrustChange::DeleteToken { id },
            WriteOptions { request_id, validate_only },
        )
        .await?;

        Ok(Response::new(wire::DeleteJoinTokenResponse {}))
    }

    /// Approves what a node claims about itself. The request may quote the claims that the admin
    /// has reviewed, and is then refused if they have changed since.
    async fn approve_node(
        &self,
        request: Request<wire::ApproveNodeRequest>,
    ) -> RpcResult<wire::ApproveNodeResponse> {
        let wire::ApproveNodeRequest { name, claims: reviewed_text, validate_only } =
            request.into_inner();
        let node: NodeName = parse_field(&name, "name")?;
        let enrollment = self.read(|state| state.trust().nodes.get(&node).cloned()).await?;
        let unapproved = enrollment.as_ref().and_then(Enrollment::unapproved);
        let unapproved_text = unapproved.map(|claims| claims.text).unwrap_or_default();

        // A node that isn't enrolled is left to the write below, which refuses it.
        let have_claims_changed = !reviewed_text.is_empty() && reviewed_text != unapproved_text;
        if enrollment.is_some() && have_claims_changed {
            return Err(refusal_status(TrustError::ClaimsChanged { node }.into()));
        }

        // The write repeats the claims that were read above, so that it is refused if the node
        // changes them in the meantime.
        let claims = enrollment.and_then(|enrollment| enrollment.claims).map(Box::new);
        self.change_trust(
            TrustChange::Approve { node, claims },
            WriteOptions::without_request_id(validate_only),
        )
        .await?;

        Ok(Response::new(wire::ApproveNodeResponse { claims: unapproved_text }))
    }

    async fn revoke_node(
        &self,
        request: Request<wire::RevokeNodeRequest>,
    ) -> RpcResult<wire::RevokeNodeResponse> {
        let wire::RevokeNodeRequest { name, request_id, validate_only } = request.into_inner();
        let change = TrustChange::Revoke { node: parse_field(&name, "name")? };
        self.change_trust(change, WriteOptions { request_id, validate_only }).await?;
        Ok(Response::new(wire::RevokeNodeResponse {}))
    }

    async fn get_cluster_key(
        &self,
        _: Request<wire::GetClusterKeyRequest>,
    ) -> RpcResult<wire::ClusterKeyFile> {
        self.authorize(&[], "").await?;
        let key = self.cluster.vault().key();
        Ok(Response::new(wire::ClusterKeyFile { text: key.text(), number: key.number() }))
    }

    /// Starts replacing the cluster key, unless a rotation is in progress already. Returns the new
    /// key's number and CA certificate.
    async fn rotate_cluster_key(
        &self,
        request: Request<wire::RotateClusterKeyRequest>,
    ) -> RpcResult<wire::RotateClusterKeyResponse> {
        let credential = self.caller.as_ref().map(|caller| caller.credential());
        if matches!(credential, Some(Credential::Certificate(_))) {
            return Err(Reason::ClusterKey.status(
                "a rotation would invalidate the certificate that you use; use a token \
                 (`clusterctl token create`), or a scheduler's Unix socket",
            ));
        }

        let validate_only = request.get_ref().validate_only;
        let vault = self.cluster.vault();
        // The new key travels in the Raft log, so it is sealed (encrypted) with this scheduler's
        // newest key.
        let sealed_key =
            vault.seal_next_key().map_err(|error| Status::internal(format!("{error:#}")))?;
        let state = self
            .change_trust(
                TrustChange::StartRotation { key: sealed_key },
                WriteOptions::without_request_id(validate_only),
            )
            .await?;
        // The write succeeds without starting a rotation if the key that did the sealing isn't the
        // one that the cluster uses.
        if state.trust().rotation.is_none() {
            return Err(Reason::ClusterKey
                .status("the schedulers don't all use the newest key yet; try again"));
        }

        // The response needs the new key's CA certificate, so wait until this scheduler has saved
        // the key from the log in its vault. A dry run logs no key.
        let number = state.trust().key_number() + 1;
        if !validate_only {
            self.wait_for_key(number).await?;
        }

        Ok(Response::new(wire::RotateClusterKeyResponse {
            number,
            ca_certificate: vault.key().roots_since(number),
        }))
    }
}

impl Api {
    /// Generates a token with a random secret, and with what a machine needs to find and recognize
    /// this cluster.
    async fn generate_join_token(&self) -> Result<join::JoinToken, Status> {
        let secret = generate(&SystemRandom::new())
            .map_err(|_| Status::internal("failed to generate a token"))?;
        let schedulers = scheduler_addresses(&self.snapshot().await?);
        let key = self.cluster.vault().key();

        join::JoinToken::new(self.cluster.cluster_id(), schedulers, key.root(), secret.expose())
            .map_err(|error| Status::internal(error.to_string()))
    }

    /// Waits until this scheduler's background loop has saved the cluster key `number`.
    async fn wait_for_key(&self, number: u32) -> Result<(), Status> {
        let saved = async {
            while self.cluster.vault().key().number() < number {
                sleep(INSTALL_POLL_INTERVAL).await;
            }
        };

        timeout(INSTALL_TIMEOUT, saved).await.map_err(|_| {
            Reason::ClusterKey.status(
                "the rotation has started, but this scheduler failed to save the key; see its log",
            )
        })
    }

    async fn change_trust(
        &self,
        change: TrustChange,
        options: WriteOptions,
    ) -> Result<State, Status> {
        Ok(self.write(Op::ChangeTrust(change), options).await?.0)
    }
}

/// Returns the addresses of all schedulers.
pub(super) fn scheduler_addresses(state: &State) -> Vec<String> {
    state.members().current().values().map(|member| member.address.to_string()).collect()
}

fn parse_token_kind(kind: i32) -> Result<JoinTokenKind, Status> {
    let kind = wire::JoinTokenKind::try_from(kind).map_err(|_| invalid("kind", "is unknown"))?;
    Ok(match kind {
        wire::JoinTokenKind::Unspecified | wire::JoinTokenKind::Node => JoinTokenKind::Node,
        wire::JoinTokenKind::Scheduler => JoinTokenKind::Scheduler,
        wire::JoinTokenKind::Reusable => JoinTokenKind::Reusable,
    })
}

fn render_token(id: &str, token: &JoinToken) -> wire::JoinToken {
    let kind = match token.kind {
        JoinTokenKind::Node => wire::JoinTokenKind::Node,
        JoinTokenKind::Scheduler => wire::JoinTokenKind::Scheduler,
        JoinTokenKind::Reusable => wire::JoinTokenKind::Reusable,
    };

    wire::JoinToken {
        id: id.into(),
        kind: kind.into(),
        node: token.node.as_ref().map(NodeName::to_string).unwrap_or_default(),
        labels: token.labels.clone(),
        expires_at: from_ms(token.expires_ms),
        used_by: token.used_by.as_ref().map(|used| used.node.to_string()).unwrap_or_default(),
    }
}
