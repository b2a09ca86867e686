//! The `NodeImageService`: serves container image blobs to other nodes, and runs image and registry
//! operations for the schedulers.

use std::time::Duration;

use anyhow::{Result, ensure};
use dray_image::{Digest, ImageReference};
use dray_proto::internal::node_image_event::Event;
use dray_proto::internal::node_image_service_server::NodeImageService;
use dray_proto::status::{CAUSE_KEY, Reason, with_info};
use dray_proto::{internal as wire, v1};
use futures::StreamExt;
use futures::stream::BoxStream;
use tokio::sync::mpsc;
use tokio_util::io::ReaderStream;
use tonic::{Request, Response, Status};

use super::{AgentService, RpcResult, require_node, require_scheduler};
use crate::machine::Machine;
use crate::rpc::{self, CHUNK_BYTES, ResponseStream, chunk_writer, stream_from_thread};
use crate::storage::images::{self, ProgressTracker, registry};

/// Interval between progress updates during a container image pull or push. Often enough for a
/// smooth progress bar.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);

impl NodeImageService for AgentService {
    type FetchBlobStream = BoxStream<'static, Result<v1::Chunk, Status>>;
    type PullStream = ResponseStream<wire::NodeImageEvent>;
    type PushStream = ResponseStream<wire::NodeImageEvent>;
    type ExportStream = ResponseStream<v1::Chunk>;

    async fn fetch_blob(
        &self,
        request: Request<wire::DigestRequest>,
    ) -> RpcResult<Self::FetchBlobStream> {
        require_node(&request)?;
        let digest: Digest = request.get_ref().digest.parse().map_err(refused)?;
        let file = tokio::fs::File::open(self.machine.images.blob_path(&digest)).await?;
        let chunks = ReaderStream::with_capacity(file, CHUNK_BYTES);
        Ok(Response::new(chunks.map(|data| Ok(v1::Chunk { data: data? })).boxed()))
    }

    async fn pull(&self, request: Request<wire::NodePullRequest>) -> RpcResult<Self::PullStream> {
        require_scheduler(&request)?;
        let images = self.images.clone();
        let pull =
            |progress| async move { images::pull(&images, request.get_ref(), &progress).await };
        Ok(stream_progress(pull))
    }

    async fn push(&self, request: Request<wire::NodePushRequest>) -> RpcResult<Self::PushStream> {
        require_scheduler(&request)?;
        let machine = self.machine.clone();
        let push =
            |progress| async move { registry::push(&machine, request.get_ref(), &progress).await };
        Ok(stream_progress(push))
    }

    async fn search(
        &self,
        request: Request<wire::NodeSearchRequest>,
    ) -> RpcResult<v1::SearchImagesResponse> {
        require_scheduler(&request)?;
        registry::search(request.get_ref()).await.map(Response::new).map_err(refused)
    }

    async fn check(
        &self,
        request: Request<v1::RegistrySettings>,
    ) -> RpcResult<v1::LoginRegistryResponse> {
        require_scheduler(&request)?;
        registry::check(request.get_ref()).await.map(Response::new).map_err(refused)
    }

    async fn tag(&self, request: Request<wire::StoredImage>) -> RpcResult<wire::StoredImage> {
        require_scheduler(&request)?;
        let image = self
            .machine
            .blocking(|machine| tag(machine, request.into_inner()))
            .await
            .map_err(refused)?;
        self.images
            .pending_imports
            .insert(dray_model::image::pinned(&image.reference, &image.digest));
        images::report_stored_images(&self.images).await;
        Ok(Response::new(image))
    }

    async fn inspect(
        &self,
        request: Request<wire::StoredImage>,
    ) -> RpcResult<wire::ImageDocuments> {
        require_scheduler(&request)?;
        let documents =
            self.machine.blocking(move |machine| inspect(machine, request.get_ref())).await;
        documents.map(Response::new).map_err(refused)
    }

    async fn export(&self, request: Request<wire::StoredImage>) -> RpcResult<Self::ExportStream> {
        require_scheduler(&request)?;
        let store = self.machine.images.clone();
        let wanted = request.into_inner();
        Ok(Response::new(stream_from_thread(rpc::internal, move |to| {
            let image = store.image(&wanted.digest.parse()?)?;
            let reference = wanted.reference.parse()?;
            Ok(store.save(
                &image,
                &reference,
                &mut chunk_writer(to, |data| Ok(v1::Chunk { data })),
            )?)
        })))
    }

    async fn progress(
        &self,
        request: Request<wire::DigestRequest>,
    ) -> RpcResult<v1::ImageProgress> {
        require_scheduler(&request)?;
        Ok(Response::new(self.images.progress(&request.get_ref().digest.parse().map_err(refused)?)))
    }
}

fn tag(machine: &Machine, image: wire::StoredImage) -> Result<wire::StoredImage> {
    let reference: ImageReference = image.reference.parse()?;
    ensure!(
        reference.digest().is_none(),
        "image name {reference} must not contain a digest; use NAME:TAG"
    );
    ensure!(
        machine.images.tag(&reference, &image.digest.parse()?)?,
        "the image was removed before it could be tagged"
    );
    Ok(image)
}

fn inspect(machine: &Machine, known: &wire::StoredImage) -> Result<wire::ImageDocuments> {
    let image = machine.images.image(&known.digest.parse()?)?;
    let read = |digest| std::fs::read(machine.images.blob_path(digest)).map(Into::into);
    let manifest = read(image.platform_manifest_digest())?;
    let configuration = read(&image.config_blob.digest)?;
    Ok(wire::ImageDocuments { manifest, configuration })
}

/// Runs a container image pull or push and streams its progress. The operation is cancelled if the
/// client disconnects.
fn stream_progress<F>(
    start_work: impl FnOnce(ProgressTracker) -> F,
) -> Response<ResponseStream<wire::NodeImageEvent>>
where
    F: Future<Output = Result<wire::StoredImage>> + Send + 'static,
{
    let (responses, stream) = mpsc::channel(16);
    let progress = ProgressTracker::default();
    let mut work = Box::pin(start_work(progress.clone()));
    tokio::spawn(async move {
        loop {
            // A timeout doesn't cancel the work. It only means that a progress event is due.
            let outcome = tokio::time::timeout(PROGRESS_INTERVAL, &mut work).await.ok();
            let is_last = outcome.is_some();

            let mut events: Vec<Result<Event, Status>> =
                progress.take_notes().into_iter().map(|note| Ok(Event::Note(note))).collect();
            events.push(Ok(Event::Progress(progress.snapshot())));
            if let Some(outcome) = outcome {
                events.push(outcome.map(Event::Done).map_err(refused));
            }

            for event in events {
                let response = event.map(|event| wire::NodeImageEvent { event: Some(event) });
                if responses.send(response).await.is_err() {
                    return;
                }
            }

            if is_last {
                return;
            }
        }
    });

    Response::new(stream.into())
}

fn refused(error: impl Into<anyhow::Error>) -> Status {
    let error = error.into();
    let message = format!("{error:#}");
    match error.downcast::<registry::RegistryUnreachable>() {
        Ok(unreachable) => {
            with_info(&Reason::RegistryUnreachable.status(message), CAUSE_KEY, unreachable.cause)
        }
        Err(_) => Reason::ImageRefused.status(message),
    }
}
