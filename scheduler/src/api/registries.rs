//! The service `Registries`. One node speaks to the registry, and gets the login with that one request. The log hears of a
//! pulled image when that node has all of it; the other nodes then fetch it as they fetch an imported one.

mod settings;

use super::Api;
use super::error::{of_refusal, parsed};
use super::images::{ImageAgent, receiver, unable};
use super::stream::{Boxed, relay};
use dray_model::Liveness;
use dray_model::ids::NodeName;
use dray_model::image::{DEFAULT_REGISTRY, Image, normalised, registry_name, repository, split_host};
use dray_model::secret::{Kind, SecretId};
use dray_proto::status::with_reason;
use dray_proto::v1 as wire;
use futures::{TryStreamExt, stream};
use scheduler_core::{Refusal, State};
use std::cmp::Reverse;
use std::net::SocketAddr;
use tonic::{Code, Request, Response, Status};
use wire::image_news::News;
use wire::registries_server::Registries;
use wire::secrets_server::Secrets;

/// How many other nodes a node asks for a layer before it asks the registry.
const PEERS_ASKED: usize = 8;

type Answer<T> = Result<Response<T>, Status>;

#[tonic::async_trait]
impl Registries for Api {
    type PullStream = Boxed<wire::ImageNews>;
    type PushStream = Boxed<wire::ImageNews>;

    async fn login(&self, request: Request<wire::LoginRequest>) -> Answer<wire::LoginResponse> {
        let wire::LoginRequest { registry, replace } = request.into_inner();
        let given = registry.unwrap_or_default();
        let given = wire::Registry { host: registry_name(&given.host), ..given };
        settings::check(&given)?;
        let new =
            if replace { given.clone() } else { settings::filled(&given, &self.stored(&given.host).await?) };
        // Only a new password is tried, so a mirror can be named while the registry is away.
        let tried = wire::Registry { password: given.password, ..self.with_defaults(&new).await? };
        let (node, mut agent) = self.any_agent("").await?;
        let answer = agent.check(tried).await.map_err(|status| unable(&status, &node))?;
        self.store(&new).await?;
        Ok(Response::new(answer.into_inner()))
    }

    async fn logout(&self, request: Request<wire::LogoutRequest>) -> Answer<wire::LogoutResponse> {
        let host = registry_name(&request.get_ref().host);
        let old = if request.get_ref().all { wire::Registry::default() } else { self.stored(&host).await? };
        let rest = wire::Registry { host, username: String::new(), password: String::new(), ..old };
        self.store(&rest).await?;
        Ok(Response::new(wire::LogoutResponse { kept: !settings::entries(&rest).is_empty() }))
    }

    async fn list(&self, _: Request<wire::ListRegistriesRequest>) -> Answer<wire::ListRegistriesResponse> {
        let ids: Vec<_> =
            self.read(|state| state.secrets().map(|secret| secret.id.clone()).collect()).await?;
        let mut registries = Vec::new();
        for id in ids {
            if id.kind == Kind::Registry {
                registries.push(settings::shown(self.stored(&id.name).await?));
            }
        }
        Ok(Response::new(wire::ListRegistriesResponse { registries }))
    }

    async fn pull(&self, request: Request<wire::PullRequest>) -> Answer<Self::PullStream> {
        let request = request.into_inner();
        let reference = normalised(&request.reference);
        let known = self.read(|state| state.image(&reference).cloned()).await?;
        // A digest means the same content for ever.
        if let Some(image) = known.filter(|_| request.if_missing || reference.contains('@')) {
            return Ok(Response::new(Box::pin(stream::iter([Ok(done(image.into()))]))));
        }
        let (node, mut agent) = self.any_agent(&request.node).await?;
        let peers = self.read(|state| peers(state, &node, &reference)).await?;
        let repositories = self.sources(&reference).await?;
        let answer = agent
            .pull(wire::PullOrder {
                reference: reference.clone(),
                platform: request.platform,
                repositories,
                peers,
            })
            .await;
        let news = relay(answer.map_err(|status| unable(&status, &node))?.into_inner(), node.to_string());
        let api = self.clone();
        Ok(Response::new(Box::pin(
            news.and_then(move |news| api.clone().announce_if_done(node.clone(), reference.clone(), news)),
        )))
    }

    async fn push(&self, request: Request<wire::CopyImageRequest>) -> Answer<Self::PushStream> {
        let wire::CopyImageRequest { source, target } = request.into_inner();
        let (image, (node, mut agent)) = self.holder(&source).await?;
        let repository = Some(self.repository(repository(&target)).await?);
        let answer =
            agent.push(wire::PushOrder { digest: image.digest, reference: target, repository }).await;
        Ok(Response::new(relay(
            answer.map_err(|status| unable(&status, &node))?.into_inner(),
            node.to_string(),
        )))
    }

    async fn search(&self, request: Request<wire::SearchRequest>) -> Answer<wire::SearchResponse> {
        let wire::SearchRequest { term, tags } = request.into_inner();
        let repository =
            Some(self.repository(if tags { repository(&term) } else { split_host(&term) }).await?);
        let (node, mut agent) = self.any_agent("").await?;
        let answer = agent.search(wire::SearchOrder { repository, tags }).await;
        Ok(Response::new(answer.map_err(|status| unable(&status, &node))?.into_inner()))
    }
}

impl Api {
    async fn announce_if_done(
        self,
        node: NodeName,
        reference: String,
        news: wire::ImageNews,
    ) -> Result<wire::ImageNews, Status> {
        let Some(News::Done(image)) = news.news else { return Ok(news) };
        self.announce_as(&reference, node, image).await.map(done)
    }

    /// The agent of the named node, or of any ready node if the name is empty.
    async fn any_agent(&self, name: &str) -> Result<ImageAgent, Status> {
        let (node, address) = self.read(|state| chosen(state, name)).await??;
        Ok((node.clone(), self.agents.images_of(&node, address)?))
    }

    /// Where an image may come from: the mirrors, each with its own login, and then the image's registry.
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
        Ok(settings::filled(own, &settings::general(self.stored(DEFAULT_REGISTRY).await?)))
    }

    /// A registry's own settings, which are empty if none are stored.
    async fn stored(&self, host: &str) -> Result<wire::Registry, Status> {
        let id = SecretId { kind: Kind::Registry, name: host.into() };
        let values = self.read(|state| state.secret(&id).map(|secret| secret.values.clone())).await?;
        let entries = values.map(|values| self.cluster.vault().open(&id, &values)).transpose()?;
        Ok(settings::of_entries(host, &entries.unwrap_or_default()))
    }

    /// Stores a registry's settings. If all of them are empty, its object is deleted.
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

fn chosen(state: &State, name: &str) -> Result<(NodeName, SocketAddr), Status> {
    if name.is_empty() {
        let reason = if state.nodes().is_empty() { "NoNodeYet" } else { "NoNode" };
        let none = || {
            with_reason(
                Code::FailedPrecondition,
                reason,
                "no node is ready to ask the registry; start an agent",
            )
        };
        return receiver(state).ok_or_else(none);
    }
    let node: NodeName = parsed(name, "node")?;
    let found = state.node(&node).ok_or_else(|| of_refusal(Refusal::UnknownNode { node }))?;
    Ok((found.name.clone(), found.about.peer_address))
}

/// The addresses of a few nodes that together have the images that `puller` lacks. Other versions of the same image share
/// most layers, so they count first, and then the latest images.
fn peers(state: &State, puller: &NodeName, reference: &str) -> Vec<String> {
    let wanted = repository(reference);
    let mut images: Vec<&Image> =
        state.images().values().filter(|image| !image.holders.contains(puller)).collect();
    images.sort_by_cached_key(|image| (repository(&image.reference) != wanted, Reverse(image.imported_ms)));
    let mut peers: Vec<&dray_model::Node> = Vec::new();
    for image in images {
        if peers.len() < PEERS_ASKED && !peers.iter().any(|peer| image.holders.contains(&peer.name)) {
            let mut holders = image.holders.iter().filter_map(|name| state.node(name));
            peers.extend(holders.find(|node| node.liveness == Liveness::Ready));
        }
    }
    peers.iter().map(|peer| peer.about.peer_address.to_string()).collect()
}

fn done(image: wire::Image) -> wire::ImageNews {
    wire::ImageNews { news: Some(News::Done(image)) }
}
