//! `volume export` and `import`: a volume as a stream of bytes.

use crate::client::{Client, Patience};
use crate::error::CallError;
use crate::output::Out;
use crate::output::progress::Receiving;
use crate::output::text::bytes;
use crate::wait::unless_interrupted;
use anyhow::{Context, bail, ensure};
use dray_proto::v1::import_volume_request::Message;
use dray_proto::v1::volumes_client::VolumesClient;
use dray_proto::v1::{GetRequest, ImportVolumeRequest, Volume};
use futures::stream::{self, Stream};
use std::io::IsTerminal;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use tokio::fs::{File, OpenOptions};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

/// How many bytes go into one message.
const PIECE: usize = 256 << 10;

/// Saves a volume to a file, or prints it.
pub(super) async fn export(
    client: &Client,
    name: &str,
    file: Option<&Path>,
    out: &mut Out,
) -> anyhow::Result<()> {
    let Some(path) = file else {
        ensure!(
            !std::io::stdout().is_terminal(),
            "a volume is no text: add `-o FILE`, or send it to a program"
        );
        receive(client, name, &mut opened(&std::io::stdout())?, out).await?;
        return Ok(());
    };
    let part = PathBuf::from(format!("{}.part-{}", path.display(), std::process::id()));
    let writing = || format!("write {}", part.display());
    let mut file = OpenOptions::new();
    let file = file.write(true).create_new(true).mode(0o600).open(&part).await;
    let mut file = file.with_context(writing)?;
    let received = unless_interrupted(receive(client, name, &mut file, out)).await;
    let Ok(Some(size)) = received else {
        // Nobody can use half a volume.
        let _ = std::fs::remove_file(&part);
        return received.and_then(|_| bail!("interrupted; nothing was written"));
    };
    file.sync_all().await.with_context(writing)?;
    std::fs::rename(&part, path).with_context(|| format!("make {}", path.display()))?;
    Ok(out.line(format_args!("volume/{name} exported: {}, {}", path.display(), bytes(size)))?)
}

/// Standard input or output as a file.
fn opened(stream: &impl AsFd) -> anyhow::Result<File> {
    Ok(File::from_std(std::fs::File::from(stream.as_fd().try_clone_to_owned()?)))
}

/// Makes a volume from a file, or from standard input.
pub(super) async fn import(
    client: &Client,
    name: &str,
    file: Option<&Path>,
    out: &mut Out,
) -> anyhow::Result<()> {
    let volumes = match file {
        Some(path) => {
            let file = File::open(path).await.with_context(|| format!("read {}", path.display()))?;
            send(client, name, file).await?
        }
        None => send(client, name, opened(&std::io::stdin())?).await?,
    };
    say_imported(name, &volumes, out)
}

/// Says what new volumes are called, and how their task gets them.
pub(super) fn say_imported(asked: &str, volumes: &[Volume], out: &mut Out) -> anyhow::Result<()> {
    for volume in volumes {
        out.line(format_args!("volume/{} created on {}", volume.name, volume.node))?;
    }
    let renamed = volumes.first().map(|volume| volume.name.as_str()).filter(|name| *name != asked);
    if let Some((name, (wanted, _))) = renamed.and_then(|name| Some((name, name.split_once('.')?))) {
        let others = if volumes.len() > 1 { ", which attaches all of them" } else { "" };
        out.note(format_args!(
            "there was something in the way of {wanted}; scale its workload to 0, and then `clusterctl volume attach {name} {wanted}`{others}"
        ));
    }
    Ok(())
}

/// Copies what a volume has to `to`. Returns how many bytes that were.
pub(super) async fn receive(
    client: &Client,
    name: &str,
    to: &mut (impl AsyncWrite + Unpin),
    out: &Out,
) -> anyhow::Result<u64> {
    let open = async |channel| VolumesClient::new(channel).export(GetRequest { name: name.to_owned() }).await;
    let mut chunks = client.call_with(Patience::Short, None, open).await?;
    let (receiving, mut size) = (Receiving::new(out), 0);
    let broken = |status: tonic::Status| CallError::Refused(status.into());
    while let Some(chunk) =
        chunks.message().await.map_err(broken).with_context(|| format!("export {name}"))?
    {
        to.write_all(&chunk.data).await.context("write what the volume has")?;
        size += chunk.data.len() as u64;
        receiving.say(size);
    }
    to.flush().await.context("write what the volume has")?;
    if size == 0 {
        bail!("the scheduler sent nothing of {name}");
    }
    Ok(size)
}

/// What is sent can be read only once, also if the first scheduler doesn't take it.
type Once<R> = Arc<Mutex<Option<R>>>;

/// Makes a volume of what `from` has.
pub(super) async fn send<R>(client: &Client, name: &str, from: R) -> anyhow::Result<Vec<Volume>>
where
    R: AsyncRead + Unpin + Send + 'static,
{
    let from: Once<R> = Arc::new(Mutex::new(Some(from)));
    let send = async |channel| {
        VolumesClient::new(channel).import(messages(name.to_owned(), Arc::clone(&from))).await
    };
    let sent = client.call_with(Patience::Short, None, send).await;
    Ok(sent.with_context(|| format!("import {name}"))?.volumes)
}

/// The name, and then the content. A reader that fails ends the stream in the middle, which the node notices.
fn messages<R>(name: String, from: Once<R>) -> impl Stream<Item = ImportVolumeRequest> + Send + 'static
where
    R: AsyncRead + Unpin + Send + 'static,
{
    let request = |message| ImportVolumeRequest { message: Some(message) };
    let content = stream::unfold(None, move |reader: Option<R>| {
        let taken = reader.or_else(|| from.lock().unwrap_or_else(PoisonError::into_inner).take());
        async move {
            let mut reader = taken?;
            let mut piece = vec![0; PIECE];
            let count = reader.read(&mut piece).await.ok().filter(|count| *count > 0)?;
            piece.truncate(count);
            Some((request(Message::Chunk(piece.into())), Some(reader)))
        }
    });
    stream::StreamExt::chain(stream::iter([request(Message::Name(name))]), content)
}
