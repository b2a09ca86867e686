//! Exports volumes as an archive and imports volumes from one. Backups use the same format.
//!
//! An archive consists of [`MAGIC`], the length of the name list (2 bytes, little-endian), the
//! newline-separated volume names, and one snapshot of all these volumes (see `snapshot.rs`).

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{BufRead, Error, Read, Write};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use dray_model::{Epoch, VolumeDir, VolumeId};
use dray_proto::internal::store_volume_request::Message;
use dray_proto::internal::{
    StoreVolumeRequest, StoreVolumeResponse, StoreVolumeStart, StoredVolume,
};
use dray_proto::rpc::Streaming;
use dray_proto::v1::Chunk;
use dray_volume::{BlockReceiver, is_volume, sync_parent};
use tokio_stream::StreamExt as _;
use tokio_util::io::{StreamReader, SyncIoBridge};
use tonic::Status;

use super::snapshot::{Snapshotter, read_array, read_snapshot};
use super::{VolumeService, is_volume_in_transfer, snapshot_input};
use crate::instance::{LocalVolume, local_volume};
use crate::machine::Machine;
use crate::machine::volume_links::unshared;
use crate::rpc::{self, ResponseSender, ResponseStream, chunk_writer, stream_from_thread};

/// Identifies a volume archive and its format version.
const MAGIC: [u8; 16] = *b"dray volumes v1\n";

/// How long a volume export waits for a migration or checkpoint of the volume's task to finish. The
/// client uses the same timeout.
const TRANSFER_WAIT_TIMEOUT: Duration = Duration::from_secs(300);
const TRANSFER_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Streams a point-in-time archive of volumes. `dirs` maps each name in the archive to its volume
/// directory.
pub(crate) fn export(
    volumes: VolumeService,
    dirs: BTreeMap<String, VolumeDir>,
) -> ResponseStream<Chunk> {
    stream_from_thread(rpc::aborted, move |to| send(&volumes, &dirs, to))
}

fn send(
    volumes: &VolumeService,
    dirs: &BTreeMap<String, VolumeDir>,
    to: &ResponseSender<Chunk>,
) -> Result<()> {
    let machine = &volumes.machine;
    let started = Instant::now();
    let is_busy =
        |dir| local_volume(machine, dir).is_mounted() && is_volume_in_transfer(volumes, dir);
    while dirs.values().any(is_busy) {
        ensure!(
            started.elapsed() < TRANSFER_WAIT_TIMEOUT && !to.is_closed(),
            "the volume's task is being migrated or checkpointed; try again later"
        );
        std::thread::sleep(TRANSFER_POLL_INTERVAL);
    }

    // After a migration, the data left on this node is stale.
    let assignment = volumes.node.assignment();
    let has_left = |dir| assignment.volumes.get(dir).is_some_and(|action| !action.is_primary());
    ensure!(!dirs.values().any(has_left), "the volume is no longer on this node; try again");

    let inputs = dirs
        .values()
        .map(|dir| snapshot_input(volumes, dir, |local| local.track(&volumes.node).map(unshared)))
        .collect::<Result<_>>()?;
    let mut snapshotter = Snapshotter::open(inputs, &machine.limits.reserve)?
        .lifting_io_limits(machine, dirs.values().next());
    let mut out = chunk_writer(to, |data| Ok(Chunk { data }));

    let names = dirs.keys().cloned().collect::<Vec<_>>().join("\n");
    let length = u16::try_from(names.len()).context("too many volumes for one archive")?;
    out.write_all(&[&MAGIC[..], &length.to_le_bytes(), names.as_bytes()].concat())?;

    snapshotter.send(&mut out, &|| !to.is_closed())
}

/// Creates volumes from an uploaded archive. On failure, nothing is left behind.
pub(crate) async fn import(
    volumes: &VolumeService,
    mut requests: Streaming<StoreVolumeRequest>,
) -> Result<StoreVolumeResponse, Status> {
    let first = requests.message().await?.and_then(|request| request.message);
    let Some(Message::Start(start)) = first else {
        return Err(Status::invalid_argument("the first message must identify the volume"));
    };

    let chunks = requests.map(|request| match request.map(|request| request.message) {
        Ok(Some(Message::Chunk(chunk))) => Ok(chunk),
        Ok(_) => Err(Error::other("unexpected message after the start of the import stream")),
        Err(status) => Err(Error::other(status.message().to_owned())),
    });
    let mut archive = SyncIoBridge::new(StreamReader::new(chunks));
    let stored =
        volumes.machine.blocking(move |machine| store(machine, &start, &mut archive)).await;
    let volumes = stored.map_err(rpc::invalid_argument)?;
    Ok(StoreVolumeResponse { volumes })
}

fn store(
    machine: &Machine,
    start: &StoreVolumeStart,
    stream: &mut impl BufRead,
) -> Result<Vec<StoredVolume>> {
    ensure!(!stream.fill_buf()?.is_empty(), "the volume archive is empty");
    let ids = read_ids(stream, start)?;
    let dir = |id| VolumeDir::new(id, start.created_ms, Epoch(0)).for_import(start.number);
    let locals: Vec<LocalVolume> = ids.iter().map(|id| local_volume(machine, &dir(id))).collect();
    ensure!(
        !locals.iter().any(LocalVolume::exists),
        "the volumes of this import already exist on this node"
    );

    let sizes = unpack(machine, &locals, start.max_bytes, stream);
    if sizes.is_err() {
        for local in &locals {
            local.remove()?;
        }
    }

    let stored = |(id, size_bytes): (_, u64)| StoredVolume {
        dir: dir(id).to_string(),
        name: id.to_string(),
        size_bytes,
    };
    Ok(ids.iter().zip(sizes?).map(stored).collect())
}

/// Reads a volume archive's header, and returns the volume IDs that its volumes get when imported.
fn read_ids(stream: &mut impl Read, start: &StoreVolumeStart) -> Result<Vec<VolumeId>> {
    let StoreVolumeStart { task, name, .. } = start;
    ensure!(
        read_array(stream).ok() == Some(MAGIC),
        "not an archive created by `clusterctl volume export`, or an unsupported archive format"
    );

    let mut names = vec![0; u16::from_le_bytes(read_array(stream)?).into()];
    stream.read_exact(&mut names).context("failed to read the archive header")?;
    let names = String::from_utf8_lossy(&names);
    let mut names: Vec<&str> = names.split('\n').collect();
    if !name.is_empty() {
        ensure!(
            names.len() == 1,
            "the archive contains multiple volumes ({}); specify only the task: {task}",
            names.join(", ")
        );
        names = vec![name];
    }

    let ids = names
        .iter()
        .map(|name| format!("{task}/{name}").parse())
        .collect::<Result<Vec<VolumeId>, _>>()?;
    let distinct: BTreeSet<&str> = ids.iter().map(VolumeId::base_name).collect();
    ensure!(distinct.len() == ids.len(), "the archive contains a duplicate volume name");

    Ok(ids)
}

/// Writes the volume snapshot in an uploaded archive to new disk images, one per volume, and
/// returns their sizes.
fn unpack(
    machine: &Machine,
    locals: &[LocalVolume],
    max_bytes: u64,
    stream: &mut impl BufRead,
) -> Result<Vec<u64>> {
    let mut targets = Vec::new();
    for local in locals {
        local.clear()?;
        targets.push(BlockReceiver::open(&local.incoming_image(), max_bytes)?);
    }

    let apply = |index: usize, round: &mut _| Ok(targets[index].apply(round).map(drop)?);
    read_snapshot(&mut machine.limits.reserve.guard(&mut *stream), locals.len(), apply)?;
    ensure!(stream.fill_buf()?.is_empty(), "unexpected data after the end of the archive");

    locals.iter().zip(targets).map(|(local, target)| install_image(local, target)).collect()
}

/// Makes a completely received image the volume's, and returns its size in bytes.
fn install_image(local: &LocalVolume, mut target: BlockReceiver) -> Result<u64> {
    target.finish()?;
    ensure!(
        is_volume(&local.incoming_image())?,
        "the archive does not contain a valid volume filesystem"
    );

    fs::rename(local.incoming_image(), local.image())
        .context("failed to rename the volume image")?;
    sync_parent(&local.image())?;
    Ok(fs::metadata(local.image())?.len())
}
