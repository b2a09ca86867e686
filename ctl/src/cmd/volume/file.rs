//! `volume export` and `volume import`: stream volumes to and from files, stdout or stdin.

use std::io::IsTerminal;
use std::os::fd::AsFd;
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};

use anyhow::{Context, ensure};
use dray_api::Object as _;
use dray_client::{Channel, Client, RetryPolicy};
use dray_proto::v1::import_volume_request::Message;
use dray_proto::v1::volume_service_client::VolumeServiceClient;
use dray_proto::v1::{
    ExportVolumeRequest, ImportVolumeRequest, ImportVolumeResponse, ImportVolumeStart, Volume,
};
use futures::stream::{self, Stream};
use tokio::fs::File;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tonic::{Response, Status};

use crate::connection::NO_ATTEMPT_TIMEOUT;
use crate::output::Printer;
use crate::output::progress::TransferProgress;
use crate::output::text::bytes;
use crate::stream::container::next;
use crate::stream::download;
use crate::wait::unless_interrupted;

/// Maximum number of volume bytes per gRPC message. Large enough that the cost per message doesn't
/// matter, and well within gRPC's default limit of 4 MiB.
const CHUNK_BYTES: usize = 256 << 10;

/// Exports a volume to `file`, or to stdout if there is none.
pub(super) async fn export(
    client: &Client,
    name: &str,
    file: Option<&Path>,
    out: &mut Printer,
) -> anyhow::Result<()> {
    let Some(path) = file else {
        ensure!(
            !std::io::stdout().is_terminal(),
            "refusing to write a volume to a terminal; use -o FILE or redirect the output"
        );
        download_volume(client, name, &mut dup_as_file(&std::io::stdout())?, out).await?;
        return Ok(());
    };
    let saved =
        download::to_file(path, async |file| download_volume(client, name, file, out).await);
    let size = unless_interrupted(saved).await?.context("interrupted; no file was written")?;
    Ok(out.line(format_args!("volume/{name} exported: {}, {}", path.display(), bytes(size)))?)
}

/// Duplicates stdin or stdout as an async file.
fn dup_as_file(stream: &impl AsFd) -> anyhow::Result<File> {
    Ok(File::from_std(std::fs::File::from(stream.as_fd().try_clone_to_owned()?)))
}

/// Imports volumes from `file`, or from stdin if there is none.
pub(super) async fn import(
    client: &Client,
    name: &str,
    file: Option<&Path>,
    namespace: &str,
    out: &mut Printer,
) -> anyhow::Result<()> {
    let from = match file {
        Some(path) => {
            File::open(path).await.with_context(|| format!("failed to open {}", path.display()))?
        }
        None => dup_as_file(&std::io::stdin())?,
    };
    print_imported(name, &upload_volume(client, name, from).await?, namespace, out)
}

/// Prints the names of the imported volumes, and how to attach them if the requested name was
/// unavailable.
pub(super) fn print_imported(
    requested: &str,
    volumes: &[Volume],
    namespace: &str,
    out: &mut Printer,
) -> anyhow::Result<()> {
    for volume in volumes {
        out.line(format_args!("volume/{} created on {}", volume.name(), volume.node))?;
    }

    // If a name was taken, the scheduler gave all volumes the same numeric suffix, as in `data.1`,
    // so checking the first is enough. `requested` may name a whole task rather than a volume, so
    // the name that the volume should have had is derived by removing the suffix.
    if let Some(actual) = volumes.first().map(Volume::name)
        && actual != requested
        && let Some(taken_name) = without_numeric_suffix(actual)
    {
        let actual = dray_model::namespace::absolute(actual, namespace);
        let taken_name = dray_model::namespace::absolute(taken_name, namespace);
        let attach_note =
            if volumes.len() > 1 { " (this attaches all the imported volumes)" } else { "" };
        out.note(format_args!(
            "the name {taken_name} was not available; to use the new volume, scale the workload to \
             0 and run `clusterctl volume attach {actual} {taken_name}`{attach_note}"
        ));
    }

    Ok(())
}

/// Returns `db-0.shop/data` for `db-0.shop/data.1`, and `None` for a name without such a suffix. A
/// dot before the slash starts no suffix, but the namespace.
fn without_numeric_suffix(volume: &str) -> Option<&str> {
    let (stem, _suffix) = volume.rsplit_once('.')?;
    stem.contains('/').then_some(stem)
}

/// Downloads a snapshot of a volume, or of all volumes of a task, into `to`. Returns its size in
/// bytes.
async fn download_volume(
    client: &Client,
    name: &str,
    to: &mut (impl AsyncWrite + Unpin),
    out: &Printer,
) -> anyhow::Result<u64> {
    let open = async |channel| {
        VolumeServiceClient::new(channel)
            .export_volume(ExportVolumeRequest { name: name.to_owned() })
            .await
    };
    let mut chunks = client.call_with(RetryPolicy::FailFast, NO_ATTEMPT_TIMEOUT, open).await?;
    let mut progress = TransferProgress::new(out);

    while let Some(chunk) =
        next(&mut chunks).await.with_context(|| format!("failed to export {name}"))?
    {
        to.write_all(&chunk.data).await.context("failed to write the volume data")?;
        progress.add(&chunk.data);
    }

    to.flush().await.context("failed to write the volume data")?;
    ensure!(progress.bytes > 0, "failed to export {name}: the scheduler sent no data");
    Ok(progress.bytes)
}

/// The input of a volume upload, shared between the retries of the request. Only one attempt can
/// take it, because the input can't be rewound.
type TakeOnce<R> = Arc<Mutex<Option<R>>>;

/// Uploads data in the format of `volume export`, read from `from`, and returns the volumes created
/// from it.
async fn upload_volume<R>(client: &Client, name: &str, from: R) -> anyhow::Result<Vec<Volume>>
where
    R: AsyncRead + Unpin + Send + 'static,
{
    let from: TakeOnce<R> = Arc::new(Mutex::new(Some(from)));
    let send = |channel| try_import(channel, name.to_owned(), Arc::clone(&from));
    let sent = client.call_with(RetryPolicy::FailFast, NO_ATTEMPT_TIMEOUT, send).await;
    Ok(sent.with_context(|| format!("failed to import {name}"))?.items)
}

/// Makes one attempt at an import. Fails if an earlier attempt has taken the input.
async fn try_import<R>(
    channel: Channel,
    name: String,
    from: TakeOnce<R>,
) -> Result<Response<ImportVolumeResponse>, Status>
where
    R: AsyncRead + Unpin + Send + 'static,
{
    if from.lock().unwrap_or_else(PoisonError::into_inner).is_none() {
        return Err(Status::data_loss("the upload was interrupted; run the command again"));
    }

    VolumeServiceClient::new(channel).import_volume(import_requests(name, from)).await
}

/// Builds the gRPC request stream that imports a volume: the name, followed by the data. A read
/// error truncates the stream, which the receiving node detects. The input is taken only when the
/// first chunk is needed, so an attempt that fails before that can be retried.
fn import_requests<R>(
    name: String,
    from: TakeOnce<R>,
) -> impl Stream<Item = ImportVolumeRequest> + Send + 'static
where
    R: AsyncRead + Unpin + Send + 'static,
{
    let request = |message| ImportVolumeRequest { message: Some(message) };
    let start = stream::iter([request(Message::Start(ImportVolumeStart { name }))]);

    // The stream's state is the reader, which is `None` until the first chunk takes it from `from`.
    let chunks = stream::unfold(None, move |reader: Option<R>| {
        let taken = reader.or_else(|| from.lock().unwrap_or_else(PoisonError::into_inner).take());
        async move {
            let mut reader = taken?;
            let mut chunk = vec![0; CHUNK_BYTES];
            let count = match reader.read(&mut chunk).await {
                Ok(0) | Err(_) => return None,
                Ok(count) => count,
            };
            chunk.truncate(count);
            Some((request(Message::Chunk(chunk.into())), Some(reader)))
        }
    });

    stream::StreamExt::chain(start, chunks)
}
