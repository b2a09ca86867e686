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
use parking_lot::Mutex;
use tokio_stream::StreamExt as _;
use tokio_util::io::{StreamReader, SyncIoBridge};
use tonic::Status;

use super::snapshot::{Snapshotter, read_array, read_snapshot};
use super::{VolumeService, is_volume_in_transfer, snapshot_input};
use crate::instance::{LocalVolume, local_volume, stored_volumes};
use crate::machine::Machine;
use crate::machine::volume_links::for_single_transfer;
use crate::rpc::{self, ResponseSender, ResponseStream, chunk_writer, stream_from_thread};

/// Identifies a volume archive and its format version.
const MAGIC: [u8; 16] = *b"dray volumes v1\n";

/// How long a volume export waits for a migration or checkpoint of the volume's task to finish. The
/// client uses the same timeout. Longer than the largest migrations in docs/measured.md, but the
/// user waits meanwhile.
const TRANSFER_WAIT_TIMEOUT: Duration = Duration::from_secs(300);
/// Small beside an export, so that polling adds little to it.
const TRANSFER_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Held while an import creates its directories or completes its volumes, because two attempts of
/// one request may run at once.
static IMPORT_LOCK: Mutex<()> = Mutex::new(());

/// Streams a point-in-time archive of volumes. `dirs` maps each name in the archive to its volume
/// directory.
pub(crate) fn export(
    volumes: VolumeService,
    dirs: BTreeMap<String, VolumeDir>,
) -> ResponseStream<Chunk> {
    stream_from_thread(rpc::aborted, move |to| send(&volumes, &dirs, to))
}

/// Writes an archive of volumes to `to`. `dirs` is keyed by the name that each volume gets in the
/// archive. Blocks, so it must run on a worker thread.
fn send(
    volumes: &VolumeService,
    dirs: &BTreeMap<String, VolumeDir>,
    to: &ResponseSender<Chunk>,
) -> Result<()> {
    let machine = &volumes.machine;
    // A migration or a checkpoint of the task freezes its volumes too, so wait until none runs.
    wait_for_transfers(volumes, dirs, to)?;

    // If the task has migrated away, another node has the primary copy of its volumes, and the data
    // left here is stale.
    let assignment = volumes.node.assignment();
    let has_left = |dir| assignment.volumes.get(dir).is_some_and(|action| !action.is_primary());
    ensure!(!dirs.values().any(has_left), "the volume is no longer on this node; try again");

    // The task keeps writing to a mounted volume, so track those writes. The tracker serves only
    // this export.
    let inputs = dirs
        .values()
        .map(|dir| {
            snapshot_input(volumes, dir, |local| {
                local.track(machine, &volumes.node).map(for_single_transfer)
            })
        })
        .collect::<Result<_>>()?;
    // The volumes belong to one task, so any of them identifies the I/O limits to lift.
    let mut snapshotter = Snapshotter::open(inputs, &machine.limits.reserve)?
        .lifting_io_limits(machine, dirs.values().next());
    let mut out = chunk_writer(to, |data| Ok(Chunk { data }));

    // The header, and then the snapshot.
    write_header(&mut out, &dirs.keys().cloned().collect::<Vec<_>>())?;
    snapshotter.send(&mut out, &|| !to.is_closed())
}

fn write_header(out: &mut impl Write, names: &[String]) -> Result<()> {
    let names = names.join("\n");
    let length = u16::try_from(names.len()).context("too many volumes for one archive")?;
    Ok(out.write_all(&[&MAGIC[..], &length.to_le_bytes(), names.as_bytes()].concat())?)
}

/// Waits until the volumes' task is neither migrated nor checkpointed, because those freeze its
/// volumes too. Fails on timeout, or if the client disconnects.
fn wait_for_transfers(
    volumes: &VolumeService,
    dirs: &BTreeMap<String, VolumeDir>,
    client: &ResponseSender<Chunk>,
) -> Result<()> {
    let started = Instant::now();
    let is_busy = |dir| {
        local_volume(&volumes.machine, dir).is_mounted() && is_volume_in_transfer(volumes, dir)
    };
    while dirs.values().any(is_busy) {
        ensure!(
            started.elapsed() < TRANSFER_WAIT_TIMEOUT && !client.is_closed(),
            "the volume's task is being migrated or checkpointed; try again later"
        );
        std::thread::sleep(TRANSFER_POLL_INTERVAL);
    }
    Ok(())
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
    let locals = create_dirs(machine, start, &ids)?;

    let kept = unpack(machine, &locals, start.max_bytes, stream)
        .and_then(|()| keep_one_attempt(machine, start.number, &ids, &locals));
    if kept.is_err() {
        for local in &locals {
            local.remove()?;
        }
    }

    kept
}

/// Creates directories that no other attempt uses, even one from the same millisecond.
fn create_dirs(
    machine: &Machine,
    start: &StoreVolumeStart,
    ids: &[VolumeId],
) -> Result<Vec<LocalVolume>> {
    let _lock = IMPORT_LOCK.lock();
    let mut created_ms = start.created_ms;
    loop {
        let dir = |id| VolumeDir::new(id, created_ms, Epoch(0)).for_import(start.number);
        let locals: Vec<_> = ids.iter().map(|id| local_volume(machine, &dir(id))).collect();
        if !locals.iter().any(|local| local.exists() || local.mount_point().exists()) {
            for local in &locals {
                local.clear()?;
            }
            return Ok(locals);
        }

        created_ms = created_ms.wrapping_add(1);
    }
}

/// Turns the images that this attempt has unpacked into `locals` into complete volumes, and returns
/// those.
///
/// A retried import request has the same `import_number`, and its attempts may run at once. If
/// another attempt has completed its volumes first, this deletes `locals` and returns that
/// attempt's volumes, because its scheduler may have died before it could record them.
fn keep_one_attempt(
    machine: &Machine,
    import_number: u64,
    ids: &[VolumeId],
    locals: &[LocalVolume],
) -> Result<Vec<StoredVolume>> {
    let _lock = IMPORT_LOCK.lock();
    let is_first_attempt = find_imported(machine, import_number, ids)?.is_empty();
    if is_first_attempt {
        // If the agent dies between these renames, the next one does the rest (`complete_imports`).
        for local in locals {
            fs::rename(local.import_image(), local.image())
                .context("failed to rename the volume image")?;
        }
        for local in locals {
            sync_parent(&local.image())?;
        }
    } else {
        for local in locals {
            local.remove()?;
        }
    }

    // The renames aren't atomic as a group, so an earlier attempt may have stopped between two.
    let stored = find_imported(machine, import_number, ids)?;
    ensure!(
        stored.len() == ids.len(),
        "an earlier attempt has left only some of the volumes; repeat with a new request ID"
    );

    Ok(stored)
}

/// Returns those of the volumes `ids` that the import with this number has completed.
fn find_imported(machine: &Machine, number: u64, ids: &[VolumeId]) -> Result<Vec<StoredVolume>> {
    let mut images = stored_volumes(machine)?;
    images.retain(|dir, _| dir.is_from_import(number));

    let mut found = Vec::new();
    for id in ids {
        let first_id = Some(VolumeId { task: id.task.clone(), name: id.base_name().to_owned() });
        if let Some((dir, image)) = images.iter().find(|(dir, _)| dir.first_id() == first_id) {
            found.push(StoredVolume {
                name: id.to_string(),
                dir: dir.to_string(),
                size_bytes: image.len(),
            });
        }
    }

    Ok(found)
}

/// Reads a volume archive's header, and returns the volume IDs that its volumes get when imported.
fn read_ids(stream: &mut impl Read, start: &StoreVolumeStart) -> Result<Vec<VolumeId>> {
    let StoreVolumeStart { task, name, .. } = start;
    ensure!(
        read_array(stream).ok() == Some(MAGIC),
        "not an archive created by `clusterctl volume export`, or an unsupported archive format"
    );

    let list_length = u16::from_le_bytes(read_array(stream)?);
    let mut list = vec![0; list_length.into()];
    stream.read_exact(&mut list).context("failed to read the archive header")?;
    let list = String::from_utf8_lossy(&list);
    let mut names: Vec<&str> = list.split('\n').collect();

    // If the request has a volume name, it replaces the one in the archive.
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
    // An imported volume's directory is identified by its base name (`data` for `data.1`), so the
    // base names must differ too.
    let distinct: BTreeSet<&str> = ids.iter().map(VolumeId::base_name).collect();
    ensure!(distinct.len() == ids.len(), "the archive contains a duplicate volume name");

    Ok(ids)
}

/// Writes the volume snapshot in an uploaded archive to the volumes' import images, and syncs and
/// checks all of them.
fn unpack(
    machine: &Machine,
    locals: &[LocalVolume],
    max_bytes: u64,
    stream: &mut impl BufRead,
) -> Result<()> {
    let mut receivers = Vec::new();
    for local in locals {
        receivers.push(BlockReceiver::open(&local.import_image(), max_bytes)?);
    }

    let apply_round = |index: usize, round: &mut _| {
        receivers[index].apply(round)?;
        Ok(())
    };
    // The guard makes reads fail once the disk's free space drops below the node's reserve, so that
    // an upload can't fill the disk.
    read_snapshot(&mut machine.limits.reserve.guard(&mut *stream), locals.len(), apply_round)?;
    ensure!(stream.fill_buf()?.is_empty(), "unexpected data after the end of the archive");

    for (local, mut receiver) in locals.iter().zip(receivers) {
        receiver.finish()?;
        ensure!(
            is_volume(&local.import_image())?,
            "the archive does not contain a valid volume filesystem"
        );
    }

    Ok(())
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use dray_image::DiskReserve;

    use super::super::snapshot::SnapshotInput;
    use super::*;

    /// One block. A real filesystem would make the sample large.
    const IMAGE: [u8; 4096] = [b'v'; 4096];

    fn record_archive(dir: &Path) {
        let scratch = tempfile::tempdir().unwrap();
        let image = scratch.path().join("image");
        fs::write(&image, IMAGE).unwrap();
        let input = SnapshotInput { image, files: scratch.path().join("files"), source: None };
        let disk = DiskReserve::new(scratch.path().into(), 0);

        let mut archive = Vec::new();
        write_header(&mut archive, &["data".to_owned()]).unwrap();
        let mut snapshotter = Snapshotter::open_unchecked(vec![input], &disk).unwrap();
        snapshotter.send(&mut archive, &|| true).unwrap();
        fs::write(dir.join("archive"), archive).unwrap();
    }

    #[test]
    fn recorded_archives_are_read() {
        for sample in dray_samples::recorded("volume-archive", record_archive) {
            let archive = fs::read(sample.join("archive")).unwrap();
            let mut stream = archive.as_slice();
            let start = StoreVolumeStart { task: "db-0".into(), ..StoreVolumeStart::default() };
            let ids = read_ids(&mut stream, &start).unwrap();
            assert_eq!(ids, ["db-0/data".parse::<VolumeId>().unwrap()]);

            let dir = tempfile::tempdir().unwrap();
            let image = dir.path().join("image");
            let mut receiver = BlockReceiver::open(&image, 1 << 20).unwrap();
            read_snapshot(&mut stream, 1, |_, round| {
                receiver.apply(round)?;
                Ok(())
            })
            .unwrap();
            receiver.finish().unwrap();

            assert!(stream.is_empty());
            assert_eq!(fs::read(image).unwrap(), IMAGE);
        }
    }
}
