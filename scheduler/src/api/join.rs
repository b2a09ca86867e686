//! `JoinService`, which anybody can call. Nothing is proposed before the caller has shown a token's
//! secret.

use dray_model::NodeName;
use dray_pki::authority::requested_key;
use dray_pki::join::identify;
use dray_pki::tls::Peer;
use dray_proto::internal::join_service_server::{JoinService, JoinServiceServer};
use dray_proto::internal::{JoinRequest, JoinResponse, SchedulerSetup};
use dray_proto::status::Reason;
use dray_proto::v1::AddSchedulerRequest;
use dray_scheduler_core::apply::check_may_join_unencrypted;
use dray_scheduler_core::trust::{JoinToken, TrustChange, TrustError};
use dray_scheduler_core::{Op, State};
use tokio::sync::Semaphore;
use tonic::{Request, Response, Status};

use super::error::{invalid, parse_field, refusal_status};
use super::trust::scheduler_addresses;
use super::{Api, SHORT_REQUEST_BYTES_MAX, WriteOptions};
use crate::cluster::RpcResult;
use crate::cluster::trust::Renewer;

/// Maximum number of calls with an unknown token that wait for this scheduler to catch up with the
/// leader. Few, because anybody can send them, and a real token is unknown only just after its
/// creation.
const CATCH_UPS_MAX: usize = 16;

pub(super) struct Joins {
    api: Api,
    catch_ups: Semaphore,
}

pub(super) fn server(api: Api) -> JoinServiceServer<Joins> {
    let joins = Joins { api, catch_ups: Semaphore::new(CATCH_UPS_MAX) };
    JoinServiceServer::new(joins).max_decoding_message_size(SHORT_REQUEST_BYTES_MAX)
}

impl JoinService for Joins {
    /// Enrolls a new machine's key with a join token, and returns its certificate and settings. If
    /// the token is for a scheduler, the machine calls twice: first to get the scheduler's setup,
    /// and again with `scheduler_address` once that scheduler runs, to add it to the cluster.
    async fn join(&self, request: Request<JoinRequest>) -> RpcResult<JoinResponse> {
        let cluster = &self.api.cluster;
        let JoinRequest {
            secret,
            name,
            request: signing_request,
            scheduler_address,
            cannot_encrypt,
        } = request.into_inner();
        let (token_id, secret_hash) = identify(&secret);
        self.check_token(&token_id, &secret_hash).await?;

        let node: NodeName = parse_field(&name, "name")?;
        if !cannot_encrypt.is_empty() {
            let checked = cluster
                .handle()
                .view(|state| check_may_join_unencrypted(state, &node, &cannot_encrypt));
            checked.map_err(refusal_status)?;
        }

        let key = requested_key(&signing_request)
            .map_err(|_| invalid("request", "must be signed by a P-256 key"))?;
        let join = TrustChange::Join { token: token_id.clone(), node: node.clone(), key: key.id() };
        let (state, _) = self.api.write(Op::ChangeTrust(join), WriteOptions::default()).await?;

        // If the token is for a scheduler, the write has recorded that scheduler's ID in it.
        let token = find_token(&state, &token_id, &secret_hash)?;
        let scheduler = match token.used_by.and_then(|used| used.scheduler_id) {
            Some(scheduler_id) => Some(self.scheduler_setup(&state, scheduler_id)?),
            None => None,
        };
        if scheduler.is_some() && !scheduler_address.is_empty() {
            self.add_scheduler(scheduler_address).await?;
        }

        let enrollment = state.trust().nodes.get(&node);
        let labels = enrollment.map(|enrollment| enrollment.labels.clone()).unwrap_or_default();
        // The new node inherits the settings that nodes have in common from the oldest one.
        let oldest_node = state.nodes().values().min_by_key(|other| other.registered_ms);
        Ok(Response::new(JoinResponse {
            // A node has a WireGuard public key only if its overlay network is encrypted.
            encrypted: oldest_node
                .is_some_and(|oldest| !oldest.info.capabilities.public_key.is_empty()),
            common_settings: oldest_node
                .map(|oldest| oldest.info.capabilities.common_settings.clone())
                .unwrap_or_default(),
            schedulers: scheduler_addresses(&state),
            // The machine has no certificate yet, so the first renewal issues one.
            credentials: Renewer::without_certificate(Peer::Node(node), key).next(cluster)?,
            labels,
            scheduler,
        }))
    }
}

impl Joins {
    /// Fails unless the cluster has the join token `id` with this hash.
    async fn check_token(&self, id: &str, hash: &str) -> Result<(), Status> {
        if self.api.cluster.handle().view(|state| find_token(state, id, hash)).is_ok() {
            return Ok(());
        }

        // This scheduler may not have applied the token's creation yet, so it looks again after a
        // read barrier. Anybody can cause that, so only a few such calls may wait at a time.
        let Ok(_permit) = self.catch_ups.try_acquire() else {
            return Err(Reason::Overloaded.status("too many joins with unknown tokens; try again"));
        };
        find_token(&self.api.snapshot().await?, id, hash)?;
        Ok(())
    }

    async fn add_scheduler(&self, address: String) -> Result<(), Status> {
        // The connection is anonymous, so it may be closed before a large state has been sent to
        // the new scheduler. A separate Tokio task finishes even then.
        let api = self.api.clone();
        let request = AddSchedulerRequest { address, validate_only: false };
        let added = tokio::spawn(async move { api.add_member(request).await }).await;
        added.map_err(|error| Status::internal(error.to_string()))??;
        Ok(())
    }

    fn scheduler_setup(&self, state: &State, id: u64) -> Result<SchedulerSetup, Status> {
        let cluster = &self.api.cluster;
        let timing = toml::to_string(&cluster.timing())
            .map_err(|error| Status::internal(error.to_string()))?;
        let cidr = state.cidr();
        let lifetime = humantime::format_duration(cluster.certificate_lifetime());
        let settings = format!(
            "cluster_cidr = \"{cidr}\"\ncertificate_lifetime = \"{lifetime}\"\n[timing]\n{timing}"
        );
        Ok(SchedulerSetup { id, cluster_key: cluster.vault().key().text(), settings })
    }
}

fn find_token(state: &State, id: &str, hash: &str) -> Result<JoinToken, Status> {
    match state.trust().tokens.get(id) {
        Some(token) if token.hash == hash => Ok(token.clone()),
        _ => Err(refusal_status(TrustError::UnknownToken.into())),
    }
}
