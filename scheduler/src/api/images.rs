//! `ImageService`. An imported image archive is streamed to one node, and
//! the image is then recorded in the Raft log.

use std::cmp::Reverse;
use std::net::SocketAddr;

use dray_api::Object;
use dray_host::clock::unix_ms;
use dray_model::Node;
use dray_model::ids::NodeName;
use dray_model::image::{Image, ImageCharge, PullPolicy, ReferenceParts, normalized};
use dray_model::image_volumes::mountable_paths;
use dray_model::spec::Template;
use dray_proto::internal::StoredImage;
use dray_proto::internal::node_image_service_client::NodeImageServiceClient;
use dray_proto::json::check_image_name;
use dray_proto::rpc::Streaming;
use dray_proto::v1 as wire;
use dray_scheduler_core::ClusterVersion;
use dray_scheduler_core::command::ImportedImage;
use dray_scheduler_core::{Change, Command, Op, Refusal, State, apply};
use imbl::OrdMap;
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status};
use wire::image_service_server::ImageService;
use wire::import_image_request::Message::Start;

use super::error::{missing, no_node, refusal_status, relayed};
use super::kind::{Field, Kind, View, created, own_changes, reads};
use super::{Api, WriteOptions, stream};
use crate::cluster::RpcResult;

/// Maximum number of container image names in one imported image archive. Bounds what a node can
/// add to the Raft log, and is far above a real archive's number.
const IMPORTED_NAMES_MAX: usize = 1000;

/// Maximum number of nodes that try to reach a container registry before it is considered
/// unreachable. Enough to get past a few nodes without a route, but the user waits for each.
const NODES_TRIED_MAX: usize = 5;

/// A node's name, and a gRPC client for its agent's `NodeImageService`.
pub(super) type ImageAgent = (NodeName, NodeImageServiceClient<Channel>);

impl ImageService for Api {
    type PullImageStream = stream::ResponseStream<wire::ImageEvent>;
    type PushImageStream = stream::ResponseStream<wire::ImageEvent>;
    type ExportImageStream = stream::ResponseStream<wire::Chunk>;

    reads! {
        get_image(GetImageRequest) -> Image,
        list_images(ListImagesRequest) -> ListImagesResponse,
        watch_images(WatchImagesRequest) -> WatchImagesResponse in WatchImagesStream
    }

    async fn pull_image(
        &self,
        request: Request<wire::PullImageRequest>,
    ) -> RpcResult<Self::PullImageStream> {
        self.authorize_images([&request.get_ref().name], "").await?;
        self.pull(request.into_inner(), None).await.map(Response::new)
    }

    async fn push_image(
        &self,
        request: Request<wire::PushImageRequest>,
    ) -> RpcResult<Self::PushImageStream> {
        self.authorize_images([&request.get_ref().name, &request.get_ref().target], "").await?;
        self.push(request.into_inner()).await.map(Response::new)
    }

    async fn search_images(
        &self,
        request: Request<wire::SearchImagesRequest>,
    ) -> RpcResult<wire::SearchImagesResponse> {
        self.authorize_images([&request.get_ref().term], "").await?;
        self.search(request.into_inner()).await
    }

    async fn import_image(
        &self,
        request: Request<Streaming<wire::ImportImageRequest>>,
    ) -> RpcResult<wire::ImportImageResponse> {
        let mut archive = request.into_inner();
        let first = archive.message().await?.ok_or_else(|| missing("start"))?;
        let Some(Start(start)) = first.message.clone() else { return Err(missing("start")) };

        let audit_detail = "";
        self.authorize_images(start.names.iter().chain([&start.name]), audit_detail).await?;
        let (node, address) = self
            .read(best_receiver)
            .await?
            .ok_or_else(|| no_node("no node is ready to import the image; start a node agent"))?;

        // The node sees a failed upload only as a stream that ends early, so the client's error is
        // kept separately.
        let (messages, upload_error) = stream::forward_until_error(first, archive, |_| Ok(()));
        let response = self.agents.upload_client(&node, address)?.import_image(messages).await;
        let response = upload_error.finish(response, &node)?;

        // Don't trust the names that the node returns: they could overwrite other images.
        let checked = self.read(|state| check_names(state, &start, &response.images)).await?;
        if let Err(problem) = checked {
            return Err(Status::failed_precondition(format!(
                "failed to import the archive: {node} returned {problem}"
            )));
        }

        let mut items = Vec::new();
        for image in response.images {
            // An import counts against no namespace's quota.
            let pulled_for = None;
            items.push(self.record_image(node.clone(), image, pulled_for).await?);
        }

        Ok(Response::new(wire::ImportImageResponse { items }))
    }

    async fn tag_image(&self, request: Request<wire::TagImageRequest>) -> RpcResult<wire::Image> {
        let wire::TagImageRequest { name, target, validate_only } = request.into_inner();
        self.authorize_images(
            [&name, &target],
            WriteOptions::without_request_id(validate_only).audit_detail(),
        )
        .await?;

        let (image, (node, mut agent)) = self.holder(&name).await?;
        let tagged = StoredImage { reference: normalized(&target), ..image };
        if validate_only {
            return Ok(Response::new(unrecorded(tagged)));
        }

        let tagged =
            agent.tag(tagged).await.map_err(|status| agent_error(&status, &node))?.into_inner();
        self.record_image_as(&target, node, tagged, None).await.map(Response::new)
    }

    async fn inspect_image(
        &self,
        request: Request<wire::InspectImageRequest>,
    ) -> RpcResult<wire::InspectImageResponse> {
        let (image, (node, mut agent)) = self.holder(&request.get_ref().name).await?;
        let shown = self.find(&self.stale_snapshot(), &image.reference);
        let documents =
            agent.inspect(image).await.map_err(|status| agent_error(&status, &node))?.into_inner();

        Ok(Response::new(wire::InspectImageResponse {
            image: shown,
            manifest: String::from_utf8_lossy(&documents.manifest).into_owned(),
            configuration: self.visible_configuration(&documents.configuration),
        }))
    }

    async fn export_image(
        &self,
        request: Request<wire::ExportImageRequest>,
    ) -> RpcResult<Self::ExportImageStream> {
        self.authorize_images([&request.get_ref().name], "").await?;
        let (image, (node, mut agent)) = self.holder(&request.get_ref().name).await?;
        let chunks =
            agent.export(image).await.map_err(|status| agent_error(&status, &node))?.into_inner();
        Ok(Response::new(stream::prefix_errors_with_node(chunks, node.to_string())))
    }

    async fn delete_image(
        &self,
        request: Request<wire::DeleteImageRequest>,
    ) -> RpcResult<wire::Image> {
        let wire::DeleteImageRequest { name, etag, request_id, validate_only } =
            request.into_inner();
        self.delete(&name, &etag, WriteOptions { request_id, validate_only }, |reference| {
            Op::DeleteImage { reference }
        })
        .await
    }
}

impl Api {
    async fn authorize_images(
        &self,
        names: impl IntoIterator<Item = &String>,
        detail: &str,
    ) -> Result<(), Status> {
        let objects: Vec<_> = names
            .into_iter()
            .filter(|name| !name.is_empty())
            .map(|name| format!("image/{name}"))
            .collect();
        self.authorize(&objects, detail).await
    }

    /// Looks up a container image and one ready node that holds it.
    async fn holder(&self, reference: &str) -> Result<(StoredImage, ImageAgent), Status> {
        let (image, mut agents) = self.holders(reference).await?;
        Ok((image, agents.swap_remove(0)))
    }

    /// Looks up a container image and the ready nodes that hold it. Fails if there is no such node.
    pub(super) async fn holders(
        &self,
        reference: &str,
    ) -> Result<(StoredImage, Vec<ImageAgent>), Status> {
        let reference = normalized(reference);
        self.read(|state| self.holders_in(state, &reference)).await?
    }

    fn holders_in(
        &self,
        state: &State,
        reference: &str,
    ) -> Result<(StoredImage, Vec<ImageAgent>), Status> {
        let Some(image) = state.image(reference) else {
            return Err(refusal_status(Refusal::UnknownImage { reference: reference.into() }));
        };

        let holders = image.holders.iter().filter_map(|name| state.node(name));
        let agents = self.image_agents(holders.filter(|node| node.is_ready()))?;
        if agents.is_empty() {
            return Err(no_node(format!("no ready node has image {reference}")));
        }

        let Image { reference, digest, size_bytes, volumes, .. } = image.clone();
        Ok((StoredImage { reference, digest, size_bytes, unpacked_bytes: 0, volumes }, agents))
    }

    /// Returns gRPC clients for the container image service of the first `NODES_TRIED_MAX` of
    /// `nodes`.
    pub(super) fn image_agents<'a>(
        &self,
        nodes: impl IntoIterator<Item = &'a Node>,
    ) -> Result<Vec<ImageAgent>, Status> {
        let mut agents = Vec::new();
        for node in nodes.into_iter().take(NODES_TRIED_MAX) {
            let client = self.agents.images_client(&node.name, node.info.peer_address)?;
            agents.push((node.name.clone(), client));
        }
        Ok(agents)
    }

    /// Records in the Raft log a container image that `node` created, under the name the user
    /// requested. Rejects any other name, because the node could otherwise overwrite arbitrary
    /// images.
    pub(super) async fn record_image_as(
        &self,
        wanted: &str,
        node: NodeName,
        image: StoredImage,
        pulled_for: Option<String>,
    ) -> Result<wire::Image, Status> {
        if image.reference != normalized(wanted) {
            let message =
                format!("{node} returned image {:?} instead of {wanted}", image.reference);
            return Err(Status::internal(message));
        }
        self.record_image(node, image, pulled_for).await
    }

    /// Records in the Raft log that `node` holds a container image that a user imported.
    pub(super) async fn record_image(
        &self,
        node: NodeName,
        image: StoredImage,
        pulled_for: Option<String>,
    ) -> Result<wire::Image, Status> {
        check_image_name(&image.reference, &image.digest)?;

        // Agents report the volumes again once the version has risen.
        let has_volumes = self.stale_snapshot().cluster_version() >= ClusterVersion::V2;
        let volumes = if has_volumes { mountable_paths(&image.volumes) } else { Vec::new() };

        let bytes = image.size_bytes.saturating_add(image.unpacked_bytes);
        let op = Op::ImportImage(ImportedImage {
            node,
            reference: image.reference.clone(),
            digest: image.digest.clone(),
            size_bytes: image.size_bytes,
            charge: pulled_for.map(|namespace| ImageCharge { namespace, bytes }),
            volumes,
        });
        let (state, _) = self.write(op, WriteOptions::default()).await?;
        Ok(self.find(&state, &image.reference).unwrap_or_else(|| unrecorded(image)))
    }
}

impl Kind for wire::Image {
    const IS_NAMESPACED: bool = false;

    type Id = String;
    type Record = Image;

    const FIELDS: &[Field<Self>] = &[("digest", |image| image.digest.clone())];

    fn table(state: &State) -> &OrdMap<String, Image> {
        state.images()
    }

    fn change(reference: &String) -> Change {
        Change::Image(reference.clone())
    }

    own_changes!(Image);

    fn render(_: &mut View<'_>, image: &Image) -> wire::Image {
        wire::Image {
            metadata: created(image.imported_ms),
            digest: image.digest.clone(),
            size_bytes: image.size_bytes,
            nodes: image.holders.iter().map(ToString::to_string).collect(),
        }
    }

    fn not_found(reference: String) -> Status {
        refusal_status(Refusal::UnknownImage { reference })
    }

    fn id(name: &str) -> Result<String, Status> {
        Ok(normalized(name))
    }
}

/// Converts an image that the cluster has no record of under this name.
pub(super) fn unrecorded(
    StoredImage { reference, digest, size_bytes, .. }: StoredImage,
) -> wire::Image {
    wire::Image { digest, size_bytes, ..wire::Image::named(reference) }
}

/// Checks the container image names that a node found in an imported archive, and rejects those
/// that the user didn't request. Otherwise the node could overwrite arbitrary images.
fn check_names(
    state: &State,
    start: &wire::ImportImageStart,
    images: &[StoredImage],
) -> Result<(), String> {
    if images.len() > IMPORTED_NAMES_MAX {
        return Err(format!("more than {IMPORTED_NAMES_MAX} images"));
    }

    let requested =
        if start.name.is_empty() { &start.names[..] } else { std::slice::from_ref(&start.name) };
    for image in images {
        // If the user gave no name, the archive's own names count, but they may not replace an
        // image with other content.
        let is_allowed = if requested.is_empty() {
            state.images().get(&image.reference).is_none_or(|known| known.digest == image.digest)
        } else {
            requested.iter().any(|name| normalized(name) == image.reference)
        };
        if !is_allowed {
            return Err(format!(
                "the unexpected image name {:?}; specify the name with --name",
                image.reference
            ));
        }
    }

    Ok(())
}

/// Converts a node agent's gRPC error for the API client, turning `Unimplemented` into advice to
/// upgrade the agent.
pub(super) fn agent_error(status: &Status, node: &NodeName) -> Status {
    if status.code() != Code::Unimplemented {
        return relayed(status, node.as_str());
    }
    Status::failed_precondition(format!(
        "the agent on {node} does not support this operation; upgrade Dray on that node"
    ))
}

/// For a dry run, adds the container images that would be pulled to a copy of the cluster
/// state. Returns one warning per image.
pub(super) fn assume_pulled(state: &mut State, template: &Template) -> Vec<String> {
    let mut warnings = Vec::new();
    // An image needs a node that holds it, and for a dry run any ready node will do.
    let Some(node) = state.ready_nodes().next().map(|node| node.name.clone()) else {
        return warnings;
    };

    for container in &template.containers {
        let reference = container.image.clone();
        if container.image_pull_policy == PullPolicy::Never || state.image(&reference).is_some() {
            continue;
        }

        warnings.push(format!(
            "image {reference} would be pulled; a dry run does not check that it exists"
        ));

        // Apply the command that a pull would write, with placeholders for what only it finds out.
        let digest = ReferenceParts::split(&reference).digest.unwrap_or("unknown").to_owned();
        let op = Op::ImportImage(ImportedImage {
            node: node.clone(),
            reference,
            digest,
            size_bytes: 0,
            charge: None,
            volumes: Vec::new(),
        });
        let next_index = state.applied() + 1;
        apply(state, next_index, &Command::new(unix_ms(), op));
    }

    warnings
}

/// Returns the best node to receive a new container image or an imported checkpoint.
pub(super) fn best_receiver(state: &State) -> Option<(NodeName, SocketAddr)> {
    receivers(state).first().map(|node| (node.name.clone(), node.info.peer_address))
}

/// Returns the ready nodes as candidates for storing a new container image, most free memory first.
/// Cordoned nodes may have a full disk and sort after the others. Hollow nodes (simulated, for
/// scalability tests) sort last.
pub(super) fn receivers(state: &State) -> Vec<&Node> {
    let mut ready: Vec<&Node> = state.ready_nodes().collect();
    ready.sort_by_cached_key(|node| {
        (
            node.info.capabilities.kernel.is_empty(),
            node.cordoned,
            Reverse(state.free(node).memory_bytes),
        )
    });
    ready
}
