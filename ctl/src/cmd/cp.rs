//! `cp`: copies files between this machine and a container. What comes from a container isn't trusted: `container_archive`
//! unpacks it only at the place that the user has named.

use super::INTERRUPTED;
use crate::client::Client;
use crate::error::Usage;
use crate::output::Out;
use crate::output::escape::printable;
use crate::output::progress::Receiving;
use crate::stream::container::{containers, next, open_streams, reference};
use crate::wait::unless_interrupted;
use anyhow::Context;
use bytes::Bytes;
use container_archive::{Destination, pack, top_name, unpack};
use dray_proto::v1::copy_in_request::Message;
use dray_proto::v1::copy_response::Message as Said;
use dray_proto::v1::{ContainerRef, CopyInRequest, CopyInStart, CopyOutRequest, CopyResponse};
use std::io::{self, BufWriter, IsTerminal, Read, Write};
use std::path::PathBuf;
use std::process::ExitCode;
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::io::{StreamReader, SyncIoBridge};
use tonic::Streaming;

/// How many bytes go into one message.
const CHUNK_BYTES: usize = 256 << 10;

const EXAMPLES: &str = "\
Examples:
  clusterctl cp web-0:/etc/nginx/nginx.conf .
  clusterctl cp site/. web-0:/srv/www             the contents of a directory
  clusterctl cp web-0:/var/log - | tar t          - is a tar archive on standard output or input

If the destination is a directory, the source is copied into it. Otherwise the destination is the new
name. Write a local path with a colon as ./a:b. The image needs no tar. A paused task takes and gives
files, and a task that has ended gives them.";

/// The arguments of `cp`.
#[derive(Debug, Clone, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    /// PATH, TASK:PATH or -
    #[arg(value_name = "SOURCE")]
    source: String,
    /// PATH, TASK:PATH or -
    #[arg(value_name = "DESTINATION")]
    destination: String,
    /// The container, if the task has several
    #[arg(short, long, value_name = "NAME")]
    container: Option<String>,
    /// Keep the owners of files. Without this they belong to you, or to the container's root
    #[arg(short, long)]
    archive: bool,
    /// If the source is a symbolic link, copy its target
    #[arg(short = 'L', long)]
    follow_link: bool,
}

/// A path in a container.
type Remote = (ContainerRef, String);

/// Runs `cp`.
pub(crate) async fn run(args: &Args, client: &Client, out: &mut Out) -> anyhow::Result<ExitCode> {
    let warnings = match (args.remote(&args.source)?, args.remote(&args.destination)?) {
        (Some(from), None) => download(args.clone(), from, client, out).await,
        (None, Some(to)) => unless_interrupted(upload(args.clone(), to, client, out)).await,
        _ => return Err(Usage("write exactly one of source and destination as TASK:PATH".into()).into()),
    };
    let Some(warnings) = warnings.with_context(|| format!("copy {} to {}", args.source, args.destination))?
    else {
        out.note("Interrupted. Files that were complete stay at the destination.");
        return Ok(ExitCode::from(INTERRUPTED));
    };
    warnings.iter().for_each(|warning| out.warning(printable(warning, "")));
    Ok(ExitCode::SUCCESS)
}

impl Args {
    /// Reads `TASK:PATH`. `None` for a path of this machine.
    fn remote(&self, text: &str) -> Result<Option<Remote>, Usage> {
        match text.split_once(':').filter(|(task, _)| !task.is_empty() && !task.contains('/')) {
            None => Ok(None),
            Some((task, "")) => Err(Usage(format!("write a path after the colon: {task}:/tmp"))),
            Some((task, path)) => Ok(Some((reference(task, self.container.as_deref())?, path.to_owned()))),
        }
    }

    /// Puts an archive from a container at the destination. Returns the files that were left out.
    fn store(&self, mut archive: impl Read, name: &str) -> io::Result<Vec<PathBuf>> {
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

    /// Writes the source as an archive.
    fn load(&self, mut archive: impl Write) -> io::Result<()> {
        match self.source.as_str() {
            "-" => io::copy(&mut io::stdin(), &mut archive).and_then(|_| archive.flush()),
            path => pack(path, self.follow_link, archive),
        }
    }
}

/// Copies out of a container. Returns warnings, or `None` after Ctrl-C.
async fn download(
    args: Args,
    (container, path): Remote,
    client: &Client,
    out: &Out,
) -> anyhow::Result<Option<Vec<String>>> {
    if args.destination == "-" && io::stdout().is_terminal() {
        return Err(Usage("the archive would go to the terminal; redirect it, or name a path".into()).into());
    }
    let request = CopyOutRequest { container: Some(container), path, follow_link: args.follow_link };
    let mut answers =
        client.call(async |channel| containers(channel).copy_out(request.clone()).await).await?;
    let (chunks, queue) = mpsc::channel::<Bytes>(8);
    let archive = SyncIoBridge::new(StreamReader::new(ReceiverStream::new(queue).map(io::Result::Ok)));
    let storing = spawn_blocking(move || args.store(archive, top_name(&request.path)));
    let received = unless_interrupted(receive(&mut answers, chunks, Receiving::new(out))).await;
    // Also after an error or Ctrl-C: the thread removes its unfinished file.
    let stored = storing.await?;
    let Some(mut warnings) = received? else { return Ok(None) };
    warnings.extend(
        stored?
            .iter()
            .map(|path| format!("{} is a device or a named pipe, and was left out", path.display())),
    );
    Ok(Some(warnings))
}

/// Passes an archive on until it is complete, or until its reader has failed. Returns the node's warnings.
async fn receive(
    answers: &mut Streaming<CopyResponse>,
    chunks: mpsc::Sender<Bytes>,
    progress: Receiving,
) -> anyhow::Result<Vec<String>> {
    let mut total = 0;
    loop {
        let chunk = match hear(answers).await? {
            Said::Chunk(chunk) => chunk,
            Said::Done(done) => return Ok(done.warnings),
        };
        total += chunk.len() as u64;
        progress.say(total);
        if chunks.send(chunk).await.is_err() {
            return Ok(Vec::new());
        }
    }
}

/// Copies into a container. Returns the node's warnings.
async fn upload(
    args: Args,
    (container, path): Remote,
    client: &Client,
    out: &Out,
) -> anyhow::Result<Vec<String>> {
    let name = if args.source == "-" { "" } else { top_name(&args.source) };
    let start = CopyInStart { container: Some(container), path, name: name.to_owned(), owners: args.archive };
    let call = async |channel, requests| containers(channel).copy_in(requests).await;
    let (requests, mut answers) =
        open_streams(client, CopyInRequest { message: Some(Message::Start(start)) }, call).await?;
    let chunks = Chunks { requests: requests.clone(), progress: Receiving::new(out), total: 0 };
    let sending = async {
        match spawn_blocking(move || args.load(BufWriter::with_capacity(CHUNK_BYTES, chunks))).await? {
            // If the node has hung up, its answer says why.
            Err(error) if !requests.is_closed() => Err(error.into()),
            _ => {
                drop(requests);
                anyhow::Ok(())
            }
        }
    };
    match tokio::try_join!(sending, hear(&mut answers))? {
        ((), Said::Done(done)) => Ok(done.warnings),
        ((), Said::Chunk(_)) => anyhow::bail!("the node has sent an archive instead of an answer"),
    }
}

async fn hear(answers: &mut Streaming<CopyResponse>) -> anyhow::Result<Said> {
    next(answers).await?.and_then(|answer| answer.message).context("the connection was lost; copy again")
}

/// Sends everything that is written to it to the container.
struct Chunks {
    requests: mpsc::Sender<CopyInRequest>,
    progress: Receiving,
    total: u64,
}

impl Write for Chunks {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let part = &bytes[..bytes.len().min(CHUNK_BYTES)];
        let request = CopyInRequest { message: Some(Message::Chunk(part.to_vec().into())) };
        self.requests.blocking_send(request).map_err(|_| io::ErrorKind::ConnectionAborted)?;
        self.total += part.len() as u64;
        self.progress.say(self.total);
        Ok(part.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
