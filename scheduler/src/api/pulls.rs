//! Pulls, pushes and searches. One node contacts the registry and receives the credentials with
//! that request. If the node can't connect, the next node tries. A pulled image is recorded in the
//! Raft log once the node has all of it. Other nodes then fetch it like an imported image.

mod failover;

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use dray_model::ids::NodeName;
use dray_model::image::{Image, PullPolicy, normalized, repository, split_host};
use dray_model::secret::{SecretId, SecretKind};
use dray_model::spec::Container;
use dray_proto::internal::node_image_event::Event as NodeEvent;
use dray_proto::status::Reason;
use dray_proto::{internal, v1 as wire};
use dray_scheduler_core::State;
use dray_scheduler_core::apply::check_artifact_room;
use failover::Client;
use futures::future::BoxFuture;
use futures::{TryFutureExt, TryStreamExt, stream};
use tokio::sync::{Mutex, OwnedMutexGuard};
use tonic::Status;
use wire::image_event::Event;

use super::Api;
use super::error::{parse_field, refusal_status};
use super::images::{ImageAgent, receivers};
use super::registries::mirrors;
use super::stream::{ResponseStream, Sender};
use crate::cluster::RpcResult;

/// Maximum number of other nodes to ask for a container image layer before falling back to the
/// registry. More would save more downloads, but each dead peer delays the pull.
const LAYER_PEERS_MAX: usize = 8;

/// A callback that pulls a container image into the cluster, optionally for the tenants of a
/// namespace. The error is a message for the user.
pub type ImagePuller =
    Arc<dyn Fn(String, Option<String>) -> BoxFuture<'static, Result<(), String>> + Send + Sync>;

/// Lets a namespace's tenants pull one image at a time, so that each is counted before the next is
/// admitted.
#[derive(Debug, Clone, Default)]
pub(super) struct PullTurns(Arc<parking_lot::Mutex<BTreeMap<String, Arc<Mutex<()>>>>>);

impl PullTurns {
    async fn take(&self, namespace: &str) -> OwnedMutexGuard<()> {
        let turn = self.0.lock().entry(namespace.into()).or_default().clone();
        turn.lock_owned().await
    }
}

impl Api {
    /// Pulls an image, and streams the progress. `pulled_for` is set if the pull is for a tenant,
    /// and names the namespace whose limits it counts against.
    pub(super) async fn pull(
        &self,
        request: wire::PullImageRequest,
        pulled_for: Option<String>,
    ) -> Result<ResponseStream<wire::ImageEvent>, Status> {
        let reference = normalized(&request.name);
        // A reference by digest is immutable, so it needs no second pull.
        let only_if_missing = request.if_missing || reference.contains('@');
        if only_if_missing && let Some(response) = self.already_pulled(&reference).await? {
            return Ok(response);
        }

        // A namespace's pulls take turns, so that each is checked against the space that the
        // earlier ones have left.
        let mut turn = None;
        if let Some(namespace) = &pulled_for {
            turn = Some(self.pull_turns.take(namespace).await);
            // The pull that this one waited for may have fetched the same image. Check that first,
            // because the namespace may have no room left for another pull.
            if only_if_missing && let Some(response) = self.already_pulled(&reference).await? {
                return Ok(response);
            }
            check_artifact_room(&self.snapshot().await?, namespace).map_err(refusal_status)?;
        }

        let agents = self.candidate_agents(&request.node).await?;
        let is_tenant = pulled_for.is_some();
        let mut repositories = self.mirrors_then_registry(&reference).await?;
        if is_tenant {
            self.restrict_tenant_pull(&reference, &mut repositories)?;
        }

        let pull = internal::NodePullRequest {
            reference: reference.clone(),
            platform: request.platform,
            repositories,
            // The peers, other nodes that may have some of the layers, depend on the node that
            // pulls. They are set below.
            peers: Vec::new(),
            suggest_tags: !is_tenant,
        };
        let peers = self.read(|state| peers_by_node(state, &agents, &reference)).await?;
        let progress = failover::progress(agents, move |node, mut agent| {
            let pull = internal::NodePullRequest {
                peers: peers.get(node).cloned().unwrap_or_default(),
                ..pull.clone()
            };
            async move { agent.pull(pull).await }
        });

        let api = self.clone();
        Ok(Box::pin(progress.and_then(move |(node, event)| {
            // This moves the namespace's turn into the stream, which holds it until it is dropped.
            let _turn = &turn;
            api.clone().record_if_done(node, reference.clone(), event, pulled_for.clone())
        })))
    }

    /// Keeps a tenant from using a pull to probe the nodes' ports. A registry that an admin has
    /// configured isn't restricted.
    fn restrict_tenant_pull(
        &self,
        reference: &str,
        repositories: &mut [internal::Repository],
    ) -> Result<(), Status> {
        let (host, _) = repository(reference);
        let registry = SecretId { kind: SecretKind::Registry, name: host };
        if self.stale_snapshot().secret(&registry).is_some() {
            return Ok(());
        }

        check_public(&registry.name)?;
        // The image's registry is last. The earlier entries are mirrors, which an admin has
        // configured.
        if let Some(image_registry) = repositories.last_mut() {
            image_registry.default_port_only = true;
        }
        Ok(())
    }

    /// Returns the whole response to a pull, if the cluster has the image.
    async fn already_pulled(
        &self,
        reference: &str,
    ) -> Result<Option<ResponseStream<wire::ImageEvent>>, Status> {
        let known = self
            .read(|state| self.find::<wire::Image>(state, &state.image(reference)?.reference))
            .await?;
        let Some(image) = known else { return Ok(None) };

        Ok(Some(Box::pin(stream::iter([Ok(done(image))]))))
    }

    /// Pulls a container's image if its pull policy says so. Returns a warning if that has to wait
    /// for a node.
    pub(super) async fn ensure_image(
        &self,
        namespace: &str,
        container: &Container,
        progress: Option<&Sender<wire::ApplyResponse>>,
    ) -> Result<Option<String>, Status> {
        let image = &container.image;
        let policy = container.image_pull_policy;
        if policy == PullPolicy::Never {
            return Ok(None);
        }

        let request = wire::PullImageRequest {
            name: image.clone(),
            if_missing: policy != PullPolicy::Always,
            ..Default::default()
        };

        let pulled_for = self.is_tenant().then(|| namespace.to_owned());
        let mut events = match self.pull(request, pulled_for).await {
            Ok(events) => events,
            Err(status) if Reason::of(&status) == Some(Reason::NoNodes) => {
                return Ok(Some(format!(
                    "skipped the pull because the cluster has no nodes yet; run `clusterctl image \
                     pull {image}` after a node joins"
                )));
            }
            Err(status) => return Err(status),
        };

        while let Some(wire::ImageEvent { event }) = events.try_next().await? {
            let mut pull = wire::PullProgress { image: image.clone(), ..Default::default() };
            match event {
                Some(Event::Progress(bytes)) => pull.progress = Some(bytes),
                Some(Event::Note(note)) => pull.note = note,
                Some(Event::Done(_)) => return Ok(None),
                None => continue,
            }

            if let Some(out) = progress {
                self.report_pull(out, pull).await?;
            }
        }

        Err(Reason::ImageRefused.status("the node ended the pull without an image; try again"))
    }

    async fn report_pull(
        &self,
        out: &Sender<wire::ApplyResponse>,
        pull: wire::PullProgress,
    ) -> Result<(), Status> {
        let message = Some(wire::apply_response::Message::Pull(pull));
        let response = wire::ApplyResponse { message };

        // Never wait for a tenant to read. The image is recorded only at the end of the pull's
        // stream, so a tenant that stalled it could have a node store an image that is never
        // counted.
        if self.is_tenant() {
            out.send_unless_full(response);
            return Ok(());
        }
        out.send(response).await
    }

    pub(super) async fn push(
        &self,
        request: wire::PushImageRequest,
    ) -> Result<ResponseStream<wire::ImageEvent>, Status> {
        let wire::PushImageRequest { name, target } = request;
        let (image, agents) = self.holders(&name).await?;
        let target = if target.is_empty() { name } else { target };
        let repository = Some(self.repository(repository(&target)).await?);
        let push =
            internal::NodePushRequest { digest: image.digest, reference: target, repository };
        let progress = failover::progress(agents, move |_, mut agent| {
            let push = push.clone();
            async move { agent.push(push).await }
        });

        Ok(Box::pin(progress.map_ok(|(_, event)| render_event(event))))
    }

    pub(super) async fn search(
        &self,
        request: wire::SearchImagesRequest,
    ) -> RpcResult<wire::SearchImagesResponse> {
        let wire::SearchImagesRequest { term, tags } = request;
        let repository =
            Some(self.repository(if tags { repository(&term) } else { split_host(&term) }).await?);
        failover::first_response(self.candidate_agents("").await?, |mut agent: Client| {
            let order = internal::NodeSearchRequest { repository: repository.clone(), tags };
            async move { agent.search(order).await }
        })
        .await
    }

    /// Has a node validate a registry's settings, and log in if they include a password.
    pub(super) async fn check_registry(
        &self,
        settings: wire::RegistrySettings,
    ) -> RpcResult<wire::LoginRegistryResponse> {
        failover::first_response(self.candidate_agents("").await?, |mut agent: Client| {
            let settings = settings.clone();
            async move { agent.check(settings).await }
        })
        .await
    }

    /// Returns a callback that lets the scheduler pull container images like
    /// `clusterctl image pull`.
    pub fn puller(self) -> ImagePuller {
        Arc::new(move |reference, pulled_for| {
            let api = self.clone();
            let pulling = async move {
                let request = wire::PullImageRequest { name: reference, ..Default::default() };
                let mut events = api.pull(request, pulled_for).await?;
                // The stream ends when the pull does. Nobody reads its progress.
                while events.try_next().await?.is_some() {}
                Ok::<(), Status>(())
            };
            Box::pin(pulling.map_err(|status: Status| status.message().to_owned()))
        })
    }

    async fn record_if_done(
        self,
        node: NodeName,
        reference: String,
        event: internal::NodeImageEvent,
        pulled_for: Option<String>,
    ) -> Result<wire::ImageEvent, Status> {
        let Some(NodeEvent::Done(image)) = event.event else { return Ok(render_event(event)) };
        self.record_image_as(&reference, node, image, pulled_for).await.map(done)
    }

    /// Returns gRPC clients for the nodes that may contact a container registry: the named node, or
    /// a few ready nodes if `name` is empty.
    async fn candidate_agents(&self, name: &str) -> Result<Vec<ImageAgent>, Status> {
        self.read(|state| self.image_agents(candidate_nodes(state, name)?)).await?
    }

    /// Returns the repositories to pull a container image from: first the mirrors, each with its
    /// own credentials, then the image's registry.
    async fn mirrors_then_registry(
        &self,
        reference: &str,
    ) -> Result<Vec<internal::Repository>, Status> {
        let own = self.repository(repository(reference)).await?;
        let mut sources = Vec::new();
        for mirror in mirrors(&own) {
            sources.push(self.repository(mirror).await?);
        }
        sources.push(own);
        Ok(sources)
    }
}

/// Refuses a registry with which a pull would probe the nodes' ports. Any name can resolve to a
/// node, so that includes each with a port.
fn check_public(host: &str) -> Result<(), Status> {
    let top_level = host.rsplit('.').next().unwrap_or_default().to_ascii_lowercase();
    let is_public = !host.contains(':')
        && top_level != "localhost"
        && top_level.starts_with(char::is_alphabetic);
    if is_public {
        return Ok(());
    }

    Err(Reason::ImageRefused.status(format!(
        "a namespace's operator can pull from an address, a port or localhost only if an admin \
         has run `clusterctl registry login {host}`; an operator of the whole cluster can also \
         pull the image"
    )))
}

fn candidate_nodes<'a>(state: &'a State, name: &str) -> Result<Vec<&'a dray_model::Node>, Status> {
    if !name.is_empty() {
        return Ok(vec![state.require_node(&parse_field(name, "node")?).map_err(refusal_status)?]);
    }

    let ready = receivers(state);
    if ready.is_empty() {
        let reason = if state.nodes().is_empty() { Reason::NoNodes } else { Reason::NoReadyNode };
        return Err(reason.status("no node is ready to contact the registry; start a node agent"));
    }
    Ok(ready)
}

fn peers_by_node(
    state: &State,
    agents: &[ImageAgent],
    reference: &str,
) -> BTreeMap<NodeName, Vec<String>> {
    agents.iter().map(|(node, _)| (node.clone(), peers(state, node, reference))).collect()
}

/// Returns the addresses of a few nodes from which the node `puller` may fetch image layers:
/// together they hold the container images that it lacks. Prefers other versions of the same image,
/// which share most layers, then the newest images.
fn peers(state: &State, puller: &NodeName, reference: &str) -> Vec<String> {
    let wanted = repository(reference);
    let mut images: Vec<&Image> =
        state.images().values().filter(|image| !image.holders.contains(puller)).collect();
    images.sort_by_cached_key(|image| {
        (repository(&image.reference) != wanted, Reverse(image.imported_ms))
    });

    let mut peers: Vec<&dray_model::Node> = Vec::new();
    for image in images {
        if peers.len() < LAYER_PEERS_MAX
            && !peers.iter().any(|peer| image.holders.contains(&peer.name))
        {
            let mut holders = image.holders.iter().filter_map(|name| state.node(name));
            peers.extend(holders.find(|node| node.is_ready()));
        }
    }

    peers.iter().map(|peer| peer.info.peer_address.to_string()).collect()
}

fn render_event(event: internal::NodeImageEvent) -> wire::ImageEvent {
    let event = event.event.map(|event| match event {
        NodeEvent::Progress(bytes) => Event::Progress(bytes),
        NodeEvent::Note(note) => Event::Note(note),
        NodeEvent::Done(image) => Event::Done(super::images::unrecorded(image)),
    });
    wire::ImageEvent { event }
}

fn done(image: wire::Image) -> wire::ImageEvent {
    wire::ImageEvent { event: Some(Event::Done(image)) }
}
