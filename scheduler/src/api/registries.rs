//! The `Registries` gRPC service, for container registries. One node contacts the registry and receives the
//! credentials with that request. If the node can't connect, the next node tries. A pulled image is recorded
//! in the Raft log once the node has all of it. Other nodes then fetch it like an imported image.

mod failover;
mod settings;

use super::Api;
use super::error::{parse_field, refusal_status};
use super::images::{ImageAgent, receivers};
use super::stream::ResponseStream;
use crate::cluster::RpcResult;
use crate::prepull::ImagePuller;
use dray_model::ids::NodeName;
use dray_model::image::{DEFAULT_REGISTRY, Image, normalized, registry_name, repository, split_host};
use dray_model::secret::{SecretId, SecretKind};
use dray_proto::status::with_reason;
use dray_proto::v1 as wire;
use failover::Client;
use futures::{TryFutureExt, TryStreamExt, stream};
use scheduler_core::State;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use tonic::{Code, Request, Response, Status};
use wire::image_event::Event;
use wire::registries_server::Registries;
use wire::secrets_server::Secrets;

/// Maximum number of other nodes to ask for a container image layer before falling back to the registry.
const LAYER_PEERS_MAX: usize = 8;

#[tonic::async_trait]
impl Registries for Api {
    type PullStream = ResponseStream<wire::ImageEvent>;
    type PushStream = ResponseStream<wire::ImageEvent>;

    async fn login(&self, request: Request<wire::LoginRequest>) -> RpcResult<wire::LoginResponse> {
        let wire::LoginRequest { registry, replace } = request.into_inner();
        let given = registry.unwrap_or_default();
        let given = wire::Registry { host: registry_name(&given.host), ..given };
        settings::check(&given)?;
        let new =
            if replace { given.clone() } else { settings::merged(&given, &self.stored(&given.host).await?) };
        // Only a newly given password is verified, so a mirror can be configured while the registry is down.
        let tried = wire::Registry { password: given.password, ..self.with_defaults(&new).await? };
        let check = |mut agent: Client| {
            let tried = tried.clone();
            async move { agent.check(tried).await }
        };
        let response = failover::first_response(self.candidates("").await?, check).await?;
        self.store(&new).await?;
        Ok(response)
    }

    async fn logout(&self, request: Request<wire::LogoutRequest>) -> RpcResult<wire::LogoutResponse> {
        let host = registry_name(&request.get_ref().host);
        let old = if request.get_ref().all { wire::Registry::default() } else { self.stored(&host).await? };
        let rest = wire::Registry { host, username: String::new(), password: String::new(), ..old };
        self.store(&rest).await?;
        Ok(Response::new(wire::LogoutResponse { kept: !settings::entries(&rest).is_empty() }))
    }

    async fn list(&self, _: Request<wire::ListRegistriesRequest>) -> RpcResult<wire::ListRegistriesResponse> {
        let hosts = |state: &State| -> Vec<String> {
            let stored = state.secrets().filter(|secret| secret.id.kind == SecretKind::Registry);
            stored.map(|secret| secret.id.name.clone()).collect()
        };
        let mut registries = Vec::new();
        for host in self.read(hosts).await? {
            registries.push(settings::redacted(self.stored(&host).await?));
        }
        Ok(Response::new(wire::ListRegistriesResponse { registries }))
    }

    async fn pull(&self, request: Request<wire::PullRequest>) -> RpcResult<Self::PullStream> {
        let request = request.into_inner();
        let reference = normalized(&request.reference);
        let known = self.read(|state| state.image(&reference).cloned()).await?;
        // A reference by digest is immutable, so it needs no second pull.
        if let Some(image) = known.filter(|_| request.if_missing || reference.contains('@')) {
            return Ok(Response::new(Box::pin(stream::iter([Ok(done(image.into()))]))));
        }
        let agents = self.candidates(&request.node).await?;
        let repositories = self.sources(&reference).await?;
        let pull = wire::NodePullRequest {
            reference: reference.clone(),
            platform: request.platform,
            repositories,
            peers: Vec::new(),
        };
        let peers_of_each = |state: &State| -> BTreeMap<_, _> {
            agents.iter().map(|(node, _)| (node.clone(), peers(state, node, &reference))).collect()
        };
        let peers = self.read(peers_of_each).await?;
        let progress = failover::progress(agents, move |node, mut agent| {
            let pull =
                wire::NodePullRequest { peers: peers.get(node).cloned().unwrap_or_default(), ..pull.clone() };
            async move { agent.pull(pull).await }
        });
        let api = self.clone();
        Ok(Response::new(Box::pin(progress.and_then(move |(node, progress)| {
            api.clone().announce_if_done(node, reference.clone(), progress)
        }))))
    }

    async fn push(&self, request: Request<wire::CopyImageRequest>) -> RpcResult<Self::PushStream> {
        let wire::CopyImageRequest { source, target } = request.into_inner();
        let (image, agents) = self.holders(&source).await?;
        let repository = Some(self.repository(repository(&target)).await?);
        let push = wire::NodePushRequest { digest: image.digest, reference: target, repository };
        let progress = failover::progress(agents, move |_, mut agent| {
            let push = push.clone();
            async move { agent.push(push).await }
        });
        Ok(Response::new(Box::pin(progress.map_ok(|(_, progress)| progress))))
    }

    async fn search(&self, request: Request<wire::SearchRequest>) -> RpcResult<wire::SearchResponse> {
        let wire::SearchRequest { term, tags } = request.into_inner();
        let repository =
            Some(self.repository(if tags { repository(&term) } else { split_host(&term) }).await?);
        let search = |mut agent: Client| {
            let order = wire::NodeSearchRequest { repository: repository.clone(), tags };
            async move { agent.search(order).await }
        };
        failover::first_response(self.candidates("").await?, search).await
    }
}

impl Api {
    /// Returns a callback that lets the scheduler pull container images like `clusterctl image pull`.
    pub fn puller(self) -> ImagePuller {
        Arc::new(move |reference| {
            let api = self.clone();
            let pulling = async move {
                let request = Request::new(wire::PullRequest { reference, ..Default::default() });
                api.pull(request).await?.into_inner().try_for_each(async |_| Ok(())).await
            };
            Box::pin(pulling.map_err(|status: Status| status.message().to_owned()))
        })
    }

    async fn announce_if_done(
        self,
        node: NodeName,
        reference: String,
        progress: wire::ImageEvent,
    ) -> Result<wire::ImageEvent, Status> {
        let Some(Event::Done(image)) = progress.event else { return Ok(progress) };
        self.announce_as(&reference, node, image).await.map(done)
    }

    /// Returns gRPC clients for the nodes that may contact a container registry: the named node, or a few
    /// ready nodes if `name` is empty.
    async fn candidates(&self, name: &str) -> Result<Vec<ImageAgent>, Status> {
        self.read(|state| self.image_agents(candidate_nodes(state, name)?)).await?
    }

    /// Returns the repositories to pull a container image from: first the mirrors, each with its own
    /// credentials, then the image's registry.
    async fn sources(&self, reference: &str) -> Result<Vec<wire::Repository>, Status> {
        let own = self.repository(repository(reference)).await?;
        let mut sources = Vec::new();
        for mirror in settings::mirrors(&own) {
            sources.push(self.repository(mirror).await?);
        }
        sources.push(own);
        Ok(sources)
    }

    async fn repository(&self, (host, name): (String, String)) -> Result<wire::Repository, Status> {
        Ok(wire::Repository { registry: Some(self.with_defaults(&self.stored(&host).await?).await?), name })
    }

    async fn with_defaults(&self, own: &wire::Registry) -> Result<wire::Registry, Status> {
        Ok(settings::merged(own, &settings::shared_defaults(self.stored(DEFAULT_REGISTRY).await?)))
    }

    /// Loads a container registry's stored settings, without the defaults shared by all registries. Returns
    /// empty settings if none are stored.
    async fn stored(&self, host: &str) -> Result<wire::Registry, Status> {
        let id = SecretId { kind: SecretKind::Registry, name: host.into() };
        let values = self.read(|state| state.secret(&id).map(|secret| secret.values.clone())).await?;
        let entries = values.map(|values| self.cluster.vault().open(&id, &values)).transpose()?;
        Ok(settings::from_entries(host, &entries.unwrap_or_default()))
    }

    /// Stores a container registry's settings as a secret of kind `Registry`, or deletes that secret if all
    /// settings are empty.
    async fn store(&self, registry: &wire::Registry) -> Result<(), Status> {
        let (kind, name, entries) =
            (wire::SecretKind::Registry.into(), registry.host.clone(), settings::entries(registry));
        if entries.is_empty() {
            let request = wire::DeleteSecretRequest { kind, name, ..Default::default() };
            return Secrets::delete(self, Request::new(request)).await.map(drop);
        }
        let entries = entries.into_iter().map(|(key, value)| (key, value.into())).collect();
        let request = wire::PutSecretRequest { kind, name, entries, ..Default::default() };
        Secrets::put(self, Request::new(request)).await.map(drop)
    }
}

fn candidate_nodes<'a>(state: &'a State, name: &str) -> Result<Vec<&'a dray_model::Node>, Status> {
    if name.is_empty() {
        let reason = if state.nodes().is_empty() { "NoNodeYet" } else { "NoNode" };
        let message = "no node is ready to contact the registry; start a node agent";
        let none = || with_reason(Code::FailedPrecondition, reason, message);
        return Some(receivers(state)).filter(|ready| !ready.is_empty()).ok_or_else(none);
    }
    Ok(vec![state.require_node(&parse_field(name, "node")?).map_err(refusal_status)?])
}

/// Returns the addresses of a few nodes from which the node `puller` may fetch image layers: together they
/// hold the container images that it lacks. Prefers other versions of the same image, which share most
/// layers, then the newest images.
fn peers(state: &State, puller: &NodeName, reference: &str) -> Vec<String> {
    let wanted = repository(reference);
    let mut images: Vec<&Image> =
        state.images().values().filter(|image| !image.holders.contains(puller)).collect();
    images.sort_by_cached_key(|image| (repository(&image.reference) != wanted, Reverse(image.imported_ms)));
    let mut peers: Vec<&dray_model::Node> = Vec::new();
    for image in images {
        if peers.len() < LAYER_PEERS_MAX && !peers.iter().any(|peer| image.holders.contains(&peer.name)) {
            let mut holders = image.holders.iter().filter_map(|name| state.node(name));
            peers.extend(holders.find(|node| node.is_ready()));
        }
    }
    peers.iter().map(|peer| peer.info.peer_address.to_string()).collect()
}

fn done(image: wire::Image) -> wire::ImageEvent {
    wire::ImageEvent { event: Some(Event::Done(image)) }
}
