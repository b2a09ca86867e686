//! Sends a volume to a user, and makes one of what was sent. A backup is such a stream.

use super::Volumes;
use super::state::{Rounds, is_moving, send_state};
use crate::instance::volume_home;
use crate::machine::Machine;
use anyhow::{Context as _, Result, bail, ensure};
use bytes::Bytes;
use container_volume::{Target, is_volume, send_at_rest, sync_parent};
use dray_model::VolumeDir;
use dray_proto::v1::store_volume_request::Message;
use dray_proto::v1::{StoreVolumeRequest, StoreVolumeResponse, StoreVolumeStart, VolumeChunk};
use std::fs;
use std::io::{BufRead, BufReader, BufWriter, Error, Read, Write};
use std::time::{Duration, Instant};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

/// How many bytes go into one message.
const CHUNK_BYTES: usize = 256 << 10;

/// How long a task may move or be saved before its volume is exported. The client has the same patience.
const MOVE_PATIENCE: Duration = Duration::from_secs(300);
const LOOK_PAUSE: Duration = Duration::from_millis(500);

type Answers = mpsc::Sender<Result<VolumeChunk, Status>>;

/// Sends all of a volume, as it is at one moment.
pub(crate) fn export(volumes: Volumes, dir: VolumeDir) -> ReceiverStream<Result<VolumeChunk, Status>> {
    let (to, stream) = mpsc::channel(4);
    tokio::task::spawn_blocking(move || {
        if let Err(error) = send(&volumes, &dir, &to) {
            // If the receiver is gone, it needs no error.
            let _ = to.blocking_send(Err(Status::aborted(format!("{error:#}"))));
        }
    });
    ReceiverStream::new(stream)
}

fn send(volumes: &Volumes, dir: &VolumeDir, to: &Answers) -> Result<()> {
    let home = volume_home(&volumes.machine, dir);
    ensure!(home.image().exists(), "its contents aren't on this node's disk");
    let mut out = Exporting(BufWriter::with_capacity(CHUNK_BYTES, Chunks(to.clone())));
    if !home.is_mounted() {
        send_at_rest(&home.image(), &mut out)?;
        ensure!(!home.is_mounted(), "a task has begun to use the volume meanwhile; repeat the command");
        return Ok(out.flush()?);
    }
    let began = Instant::now();
    while is_moving(volumes, dir) {
        ensure!(
            began.elapsed() < MOVE_PATIENCE,
            "its task is being moved or saved; repeat the command later"
        );
        ensure!(home.is_mounted() && !to.is_closed(), "its task has left this node; repeat the command");
        std::thread::sleep(LOOK_PAUSE);
    }
    let mut source = home.track(&volumes.node)?;
    source.skip(&[])?;
    send_state(&mut source, &home.files(), &|| !to.is_closed(), &mut out)
}

struct Exporting(BufWriter<Chunks>);

impl Write for Exporting {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.0.write(bytes)
    }

    fn flush(&mut self) -> std::io::Result<()> {
        self.0.flush()
    }
}

impl Rounds for Exporting {
    fn end(&mut self, _: u64) -> Result<()> {
        Ok(self.flush()?)
    }
}

/// Turns everything that is written to it into messages.
struct Chunks(Answers);

impl Write for Chunks {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        let part = &bytes[..bytes.len().min(CHUNK_BYTES)];
        let chunk = VolumeChunk { data: part.to_vec().into() };
        self.0.blocking_send(Ok(chunk)).map_err(|_| Error::other("the connection is closed"))?;
        Ok(part.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

/// Stores what an export has sent as a volume. If that fails, nothing is left of it.
pub(crate) async fn import(
    volumes: &Volumes,
    mut requests: Streaming<StoreVolumeRequest>,
) -> Result<StoreVolumeResponse, Status> {
    let first = requests.message().await?.and_then(|request| request.message);
    let Some(Message::Start(start)) = first else {
        return Err(Status::invalid_argument("the first message must name the volume"));
    };
    let (to, chunks) = mpsc::channel(4);
    let store = volumes.machine.blocking(move |machine| store(machine, &start, chunks));
    // When this ends, the thread sees the end of the stream. If the thread has given up, nobody takes any more.
    let forward = async move {
        loop {
            let message = match requests.message().await {
                Ok(Some(StoreVolumeRequest { message: Some(Message::Chunk(chunk)) })) => Ok(chunk),
                Ok(None) => return,
                Ok(Some(_)) => Err("the stream begins twice".to_owned()),
                Err(status) => Err(status.message().to_owned()),
            };
            let is_last = message.is_err();
            if to.send(message).await.is_err() || is_last {
                return;
            }
        }
    };
    let (stored, ()) = tokio::join!(store, forward);
    let size_bytes = stored.map_err(|error| Status::invalid_argument(format!("{error:#}")))?;
    Ok(StoreVolumeResponse { size_bytes })
}

type Chunk = Result<Bytes, String>;

fn store(machine: &Machine, start: &StoreVolumeStart, chunks: mpsc::Receiver<Chunk>) -> Result<u64> {
    let dir: VolumeDir = start.dir.parse()?;
    let home = volume_home(machine, &dir);
    ensure!(!home.is_there(), "there is a volume {dir} already");
    let stored = home.clear().and_then(|()| {
        let mut target = Target::open(&home.arriving(), start.most_bytes)?;
        let mut stream = BufReader::with_capacity(CHUNK_BYTES, Received { chunks, current: Bytes::new() });
        ensure!(!stream.fill_buf()?.is_empty(), "nothing was sent");
        while !stream.fill_buf()?.is_empty() {
            target.apply(machine.bounds.reserve.guard(&mut stream))?;
        }
        target.finish()?;
        ensure!(is_volume(&home.arriving())?, "it has no file system as volumes have it");
        let size_bytes = fs::metadata(home.arriving())?.len();
        fs::rename(home.arriving(), home.image()).context("name the volume's file")?;
        sync_parent(&home.image())?;
        Ok(size_bytes)
    });
    if stored.is_err() {
        home.remove()?;
    }
    stored
}

/// Reads what has come in messages.
struct Received {
    chunks: mpsc::Receiver<Chunk>,
    current: Bytes,
}

impl Read for Received {
    fn read(&mut self, to: &mut [u8]) -> std::io::Result<usize> {
        while self.current.is_empty() {
            match self.chunks.blocking_recv() {
                Some(Ok(chunk)) => self.current = chunk,
                Some(Err(why)) => return Err(Error::other(why)),
                None => return Ok(0),
            }
        }
        let count = to.len().min(self.current.len());
        to[..count].copy_from_slice(&self.current.split_to(count));
        Ok(count)
    }
}

/// The directory of a volume that a scheduler asks for.
pub(crate) fn named(dir: &str) -> Result<VolumeDir> {
    match dir.parse() {
        Ok(dir) => Ok(dir),
        Err(_) => bail!("the volume's name is malformed"),
    }
}
