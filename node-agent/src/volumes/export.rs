//! Sends volumes to a user as an archive, and makes volumes of one. A backup is such an archive.
//!
//! An archive is [`MAGIC`], the length of the list of names as 2 bytes (little-endian), the volumes' names with a newline between
//! them, and one snapshot (`snapshot.rs`).

use super::chunks::{chunk_reader, chunk_writer};
use super::snapshot::{Snapshotter, read_array, read_snapshot};
use super::{Volumes, is_moving, snapshot_input};
use crate::instance::{Home, volume_home};
use crate::machine::Machine;
use anyhow::{Context as _, Result, bail, ensure};
use container_volume::{Target, is_volume, sync_parent};
use dray_model::assignment::VolumeDuty;
use dray_model::{Epoch, VolumeDir, VolumeId};
use dray_proto::v1::store_volume_request::Message;
use dray_proto::v1::{StoreVolumeRequest, StoreVolumeResponse, StoreVolumeStart, StoredVolume, VolumeChunk};
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{BufRead, Error, Read, Write};
use std::time::{Duration, Instant};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

/// Says that an archive begins, and in which format.
const MAGIC: [u8; 16] = *b"dray volumes v1\n";

/// How long a task may move or be saved before its volume is exported. The client has the same patience.
const MOVE_PATIENCE: Duration = Duration::from_secs(300);
const LOOK_PAUSE: Duration = Duration::from_millis(500);

type Answers = mpsc::Sender<Result<VolumeChunk, Status>>;

/// Sends volumes as they are at one moment. `dirs` has them by their names in the archive.
pub(crate) fn export(
    volumes: Volumes,
    dirs: BTreeMap<String, VolumeDir>,
) -> ReceiverStream<Result<VolumeChunk, Status>> {
    let (to, stream) = mpsc::channel(4);
    tokio::task::spawn_blocking(move || {
        if let Err(error) = send(&volumes, &dirs, &to) {
            // If the receiver is gone, it needs no error.
            let _ = to.blocking_send(Err(Status::aborted(format!("{error:#}"))));
        }
    });
    ReceiverStream::new(stream)
}

fn send(volumes: &Volumes, dirs: &BTreeMap<String, VolumeDir>, to: &Answers) -> Result<()> {
    let machine = &volumes.machine;
    let began = Instant::now();
    while dirs.values().any(|dir| volume_home(machine, dir).is_mounted() && is_moving(volumes, dir)) {
        ensure!(
            began.elapsed() < MOVE_PATIENCE && !to.is_closed(),
            "its task is being moved or saved; repeat the command later"
        );
        std::thread::sleep(LOOK_PAUSE);
    }
    // After a migration, what is left here is out of date.
    let assignment = volumes.node.assignment();
    let has_left =
        |dir| matches!(assignment.volumes.get(dir), Some(VolumeDuty::Discard | VolumeDuty::Keep { .. }));
    ensure!(!dirs.values().any(has_left), "the volume has left this node; repeat the command");
    let inputs = dirs.values().map(|dir| snapshot_input(volumes, dir, Vec::new())).collect::<Result<_>>()?;
    let mut snapshotter =
        Snapshotter::open(inputs, &machine.bounds.reserve)?.lifting_io_limits(machine, dirs.values().next());
    let mut out = chunk_writer(to.clone(), |data| Ok(VolumeChunk { data }));
    let names = dirs.keys().cloned().collect::<Vec<_>>().join("\n");
    let length = u16::try_from(names.len()).context("too many volumes for one archive")?;
    out.write_all(&[&MAGIC[..], &length.to_le_bytes(), names.as_bytes()].concat())?;
    snapshotter.send(&mut out, &|| !to.is_closed())
}

/// Stores the volumes of an archive. If that fails, nothing is left of it.
pub(crate) async fn import(
    volumes: &Volumes,
    mut requests: Streaming<StoreVolumeRequest>,
) -> Result<StoreVolumeResponse, Status> {
    let first = requests.message().await?.and_then(|request| request.message);
    let Some(Message::Start(start)) = first else {
        return Err(Status::invalid_argument("the first message must name the volume"));
    };
    let (to, chunks) = mpsc::channel(4);
    let store = volumes.machine.blocking(move |machine| store(machine, &start, &mut chunk_reader(chunks)));
    // When this ends, the thread sees the end of the stream. If the thread has given up, nobody takes any more.
    let forward = async move {
        loop {
            let message = match requests.message().await {
                Ok(Some(StoreVolumeRequest { message: Some(Message::Chunk(chunk)) })) => Ok(chunk),
                Ok(None) => return,
                Ok(Some(_)) => Err(Error::other("the stream begins twice")),
                Err(status) => Err(Error::other(status.message().to_owned())),
            };
            let is_last = message.is_err();
            if to.send(message).await.is_err() || is_last {
                return;
            }
        }
    };
    let (stored, ()) = tokio::join!(store, forward);
    let volumes = stored.map_err(|error| Status::invalid_argument(format!("{error:#}")))?;
    Ok(StoreVolumeResponse { volumes })
}

fn store(
    machine: &Machine,
    start: &StoreVolumeStart,
    stream: &mut impl BufRead,
) -> Result<Vec<StoredVolume>> {
    ensure!(!stream.fill_buf()?.is_empty(), "nothing was sent");
    let ids = read_ids(stream, start)?;
    let dir = |id| VolumeDir::new(id, start.created_ms, Epoch(0)).imported(start.number);
    let homes: Vec<Home> = ids.iter().map(|id| volume_home(machine, &dir(id))).collect();
    ensure!(!homes.iter().any(Home::is_there), "this node has the volumes of this import already");
    let sizes = unpack(machine, &homes, start.most_bytes, stream);
    if sizes.is_err() {
        homes.iter().try_for_each(Home::remove)?;
    }
    let stored = |(id, size_bytes): (_, u64)| StoredVolume {
        dir: dir(id).to_string(),
        name: id.to_string(),
        size_bytes,
    };
    Ok(ids.iter().zip(sizes?).map(stored).collect())
}

/// Reads an archive's header. Returns the names that its volumes get.
fn read_ids(stream: &mut impl Read, start: &StoreVolumeStart) -> Result<Vec<VolumeId>> {
    let StoreVolumeStart { task, name, .. } = start;
    ensure!(
        read_array(stream).ok() == Some(MAGIC),
        "this is no archive of `clusterctl volume export`, or one of another format"
    );
    let mut names = vec![0; u16::from_le_bytes(read_array(stream)?).into()];
    stream.read_exact(&mut names).context("read the archive's header")?;
    let names = String::from_utf8_lossy(&names);
    let mut names: Vec<&str> = names.split('\n').collect();
    if !name.is_empty() {
        ensure!(
            names.len() == 1,
            "the archive has the volumes {}; name only the task: {task}",
            names.join(", ")
        );
        names = vec![name];
    }
    let ids =
        names.iter().map(|name| format!("{task}/{name}").parse()).collect::<Result<Vec<VolumeId>, _>>()?;
    let distinct: BTreeSet<&str> = ids.iter().map(VolumeId::base_name).collect();
    ensure!(distinct.len() == ids.len(), "the archive names a volume twice");
    Ok(ids)
}

/// Writes a snapshot into new images, and returns their sizes.
fn unpack(machine: &Machine, homes: &[Home], most_bytes: u64, stream: &mut impl BufRead) -> Result<Vec<u64>> {
    let open = |home: &Home| home.clear().and_then(|()| Ok(Target::open(&home.arriving(), most_bytes)?));
    let mut targets = homes.iter().map(open).collect::<Result<Vec<_>>>()?;
    let apply = |index: usize, round: &mut _| Ok(targets[index].apply(round).map(drop)?);
    read_snapshot(&mut machine.bounds.reserve.guard(&mut *stream), homes.len(), apply)?;
    ensure!(stream.fill_buf()?.is_empty(), "there is something behind the end of the archive");
    let finish = |(home, mut target): (&Home, Target)| {
        target.finish()?;
        ensure!(is_volume(&home.arriving())?, "it has no file system as volumes have it");
        fs::rename(home.arriving(), home.image()).context("name the volume's file")?;
        sync_parent(&home.image())?;
        Ok(fs::metadata(home.image())?.len())
    };
    homes.iter().zip(targets).map(finish).collect()
}

/// The directory of a volume that a scheduler asks for.
pub(crate) fn named(dir: &str) -> Result<VolumeDir> {
    match dir.parse() {
        Ok(dir) => Ok(dir),
        Err(_) => bail!("the volume's name is malformed"),
    }
}
