//! `cp`: copies files between the local filesystem and a container. Archives from a container are
//! untrusted: `dray_archive` unpacks them only at the destination that the user specified.

use std::io::{self, BufWriter, IsTerminal, Read, Write};
use std::process::ExitCode;

use anyhow::Context;
use bytes::Bytes;
use dray_archive::{Destination, pack, top_name, unpack};
use dray_client::{CallError, Channel, Client, Kind};
use dray_proto::rpc::Streaming;
use dray_proto::v1::copy_in_request::Message;
use dray_proto::v1::copy_out_response::Message as ResponseMessage;
use dray_proto::v1::{CopyInRequest, CopyInStart, CopyOutRequest, CopyOutResponse, Task};
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::io::{StreamReader, SyncIoBridge};

use super::EXIT_INTERRUPTED;
use crate::error::{UsageError, bail_usage};
use crate::object::{Operand, TaskOrWorkload};
use crate::output::Printer;
use crate::output::escape::printable;
use crate::output::progress::TransferProgress;
use crate::stream::container::{ContainerRef, container_client, next};
use crate::wait::unless_interrupted;

/// Maximum number of archive bytes per gRPC message. Large enough that the cost per message doesn't
/// matter, and well within gRPC's default limit of 4 MiB.
const CHUNK_BYTES: usize = 256 << 10;
/// Number of chunks that may wait between the network and the thread that packs or unpacks them.
/// Enough to overlap the two, and more would only take memory.
const QUEUED_CHUNKS: usize = 8;

const EXAMPLES: &str = "\
Examples:
  # Copy a file from a task to the current directory
  clusterctl cp web-0:/etc/nginx/nginx.conf .

  # Copy the contents of a local directory into a task
  clusterctl cp site/. web-0:/srv/www

  # Use - to stream a tar archive to stdout or from stdin
  clusterctl cp web-0:/var/log - | tar t

If the destination is a directory, the source is copied into it; otherwise the source is copied to
that name. Prefix a local path that contains a colon with ./ (./a:b). The image does not need tar.
Files can be copied to and from a paused task, and from a task that has exited.";

#[derive(Debug, Clone, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    /// Local PATH, TASK:PATH, or - to read a tar archive from stdin
    #[arg(value_name = "SOURCE")]
    source: String,
    /// Local PATH, TASK:PATH, or - to write a tar archive to stdout
    #[arg(value_name = "DESTINATION")]
    destination: String,
    /// Container name, for multi-container tasks
    #[arg(short, long, value_name = "NAME")]
    container: Option<String>,
    /// Preserve file ownership. By default, files are owned by you locally and by root in the
    /// container
    #[arg(short, long)]
    archive: bool,
    /// Follow the source if it is a symbolic link
    #[arg(short = 'L', long)]
    follow_link: bool,
}

/// Runs `clusterctl cp`.
pub(crate) async fn run(
    args: &Args,
    client: &Client,
    namespace: &str,
    out: &mut Printer,
) -> anyhow::Result<ExitCode> {
    let container = args.container.as_deref();

    let source = parse_task_path(&args.source, namespace)?;
    let destination = parse_task_path(&args.destination, namespace)?;

    // Both directions yield their warnings, or `None` after Ctrl-C. `download` handles the signal
    // itself, because it must clean up a partial local file.
    let copied = match (source, destination) {
        (Some((task, path)), None) => {
            let from = ContainerRef::resolve(client, &task, container).await?;
            download(args.clone(), from, path, client, out).await
        }
        (None, Some((task, path))) => {
            let to = ContainerRef::resolve(client, &task, container).await?;
            unless_interrupted(upload(args.clone(), to, path, client, out)).await
        }
        _ => bail_usage!("exactly one of source and destination must be TASK:PATH"),
    };

    let copied = copied
        .with_context(|| format!("failed to copy {} to {}", args.source, args.destination))?;
    let Some(warnings) = copied else {
        out.note("Interrupted. Files that were fully copied remain at the destination.");
        return Ok(ExitCode::from(EXIT_INTERRUPTED));
    };

    for warning in warnings.iter() {
        out.warning(printable(warning));
    }

    Ok(ExitCode::SUCCESS)
}

/// Splits `TASK:PATH` into the task's full name and the path. Returns `None` for a local path.
fn parse_task_path(text: &str, namespace: &str) -> Result<Option<(String, String)>, UsageError> {
    let Some((task, path)) = text.split_once(':') else { return Ok(None) };
    if task.is_empty() || TaskOrWorkload::parse(task).is_err() {
        return Ok(None);
    }
    if path.is_empty() {
        bail_usage!("missing path after the colon (for example, {task}:/tmp)");
    }

    Ok(Some((Operand::Task.resolve(task, namespace)?, path.to_owned())))
}

impl Args {
    /// Unpacks a tar archive from a container at the local destination, or writes it to stdout.
    /// Returns warnings about the files that were skipped (devices and named pipes).
    fn unpack_to_destination(&self, mut archive: impl Read, name: &str) -> io::Result<Vec<String>> {
        match self.destination.as_str() {
            "-" => io::copy(&mut archive, &mut io::stdout())
                .and_then(|_| io::stdout().flush())
                .map(|()| Vec::new()),
            path => unpack(
                archive,
                Destination { path: path.as_ref(), name, owners: self.archive, set_id: false },
            ),
        }
    }

    /// Writes the local source path to `archive` as a tar archive. If the source is `-`, copies
    /// stdin unchanged.
    fn pack_source(&self, mut archive: impl Write) -> io::Result<()> {
        match self.source.as_str() {
            "-" => io::copy(&mut io::stdin(), &mut archive).and_then(|_| archive.flush()),
            path => pack(path, self.follow_link, archive),
        }
    }
}

/// Copies files out of a container. Returns warnings, or `None` after Ctrl-C.
async fn download(
    args: Args,
    from: ContainerRef,
    path: String,
    client: &Client,
    out: &Printer,
) -> anyhow::Result<Option<Vec<String>>> {
    if args.destination == "-" && io::stdout().is_terminal() {
        bail_usage!(
            "refusing to write a tar archive to a terminal; redirect the output or specify a path"
        );
    }

    let ContainerRef { task, container } = from;
    let request = CopyOutRequest { task, container, path, follow_link: args.follow_link };
    let mut responses = client
        .call(async |channel| container_client(channel).copy_out(request.clone()).await)
        .await?;

    // Unpacking blocks, so it runs on a thread that reads the archive from a channel.
    let (chunks, queue) = mpsc::channel::<Bytes>(QUEUED_CHUNKS);
    let archive =
        SyncIoBridge::new(StreamReader::new(ReceiverStream::new(queue).map(io::Result::Ok)));
    let unpacking_thread =
        spawn_blocking(move || args.unpack_to_destination(archive, top_name(&request.path)));

    let received =
        unless_interrupted(receive(&mut responses, chunks, TransferProgress::new(out))).await;

    // Join the thread even after an error or Ctrl-C, so that it removes its partial file.
    let unpacked = unpacking_thread.await?;
    let Some(mut warnings) = received? else { return Ok(None) };
    warnings.extend(unpacked?);

    Ok(Some(warnings))
}

/// Forwards the chunks of a tar archive from the node to the thread that unpacks it, until the
/// archive is complete or unpacking fails. Returns the node's warnings.
async fn receive(
    responses: &mut Streaming<CopyOutResponse>,
    chunks: mpsc::Sender<Bytes>,
    mut progress: TransferProgress,
) -> anyhow::Result<Vec<String>> {
    loop {
        let message = next(responses).await?.and_then(|response| response.message);
        let chunk = match message.context("connection lost; retry the copy")? {
            ResponseMessage::Chunk(chunk) => chunk,
            ResponseMessage::Done(done) => return Ok(done.warnings),
        };
        progress.add(&chunk);

        if chunks.send(chunk).await.is_err() {
            return Ok(Vec::new());
        }
    }
}

/// Copies local files into a container. Returns the warnings from the container's node.
async fn upload(
    args: Args,
    to: ContainerRef,
    path: String,
    client: &Client,
    out: &Printer,
) -> anyhow::Result<Vec<String>> {
    let ContainerRef { task, container } = to;

    // The archive can't be sent twice, so the upload can't fail over to another scheduler. Find one
    // that responds before starting it.
    let mut service = container_client(responsive_channel(client, &task).await?);

    // An archive from stdin has no single top-level name. The empty name makes the node unpack all
    // of its entries into `path`.
    let name = if args.source == "-" { "" } else { top_name(&args.source) };
    let start = CopyInStart { task, container, path, name: name.to_owned(), owners: args.archive };
    let (requests, queue) = mpsc::channel(QUEUED_CHUNKS);
    requests.send(CopyInRequest { message: Some(Message::Start(start)) }).await?;

    let sending = send_archive(args, requests, TransferProgress::new(out));
    let unpacking =
        async { Ok(service.copy_in(ReceiverStream::new(queue)).await.map_err(CallError::from)?) };
    let ((), response) = tokio::try_join!(sending, unpacking)?;
    Ok(response.into_inner().warnings)
}

/// Returns the channel to a scheduler that has just responded to a cheap request for `task`.
async fn responsive_channel(client: &Client, task: &str) -> Result<Channel, CallError> {
    let probe = async |channel: Channel| {
        Ok(Task::get(channel.clone(), task.to_owned()).await?.map(|_| channel))
    };
    client.call(probe).await
}

/// Packs the source on a thread, and sends the archive to `requests`. Returning ends the request
/// stream, which tells the node that the archive is complete.
async fn send_archive(
    args: Args,
    requests: mpsc::Sender<CopyInRequest>,
    progress: TransferProgress,
) -> anyhow::Result<()> {
    let chunks = ChunkWriter { requests: requests.clone(), progress };
    let pack = move || args.pack_source(BufWriter::with_capacity(CHUNK_BYTES, chunks));
    match spawn_blocking(pack).await? {
        Ok(()) => Ok(()),
        // If the node has closed the stream, its response has the reason.
        Err(_) if requests.is_closed() => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// A [`Write`] adapter that uploads its input to the container in chunks.
struct ChunkWriter {
    requests: mpsc::Sender<CopyInRequest>,
    progress: TransferProgress,
}

impl Write for ChunkWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let part = &bytes[..bytes.len().min(CHUNK_BYTES)];
        let request = CopyInRequest { message: Some(Message::Chunk(part.to_vec().into())) };
        self.requests.blocking_send(request).map_err(|_| io::ErrorKind::ConnectionAborted)?;
        self.progress.add(part);
        Ok(part.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::parse_task_path;

    #[test]
    fn colon_after_a_directory_is_part_of_a_local_path() {
        for (text, task) in [
            ("web-0:/etc", Some("web-0.shop")),
            ("deploy/web:/etc", Some("deploy/web.shop")),
            ("./task/a:b", None),
            ("site/a:b", None),
            ("/a:b", None),
        ] {
            let found = parse_task_path(text, "shop").unwrap().map(|(task, _)| task);
            assert_eq!(found.as_deref(), task, "{text}");
        }
    }
}
