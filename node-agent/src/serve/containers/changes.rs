//! Lists the changes in a container's writable layer (`task changes`), and creates an image
//! from them (`image commit`).
//!
//! A committed image inherits nothing from the task's manifest, so no environment variable, secret
//! or not, ends up in it.

use std::fs::File;
use std::io::{self, BufWriter, Read, Seek, Write};
use std::time::SystemTime;

use anyhow::{Context as _, Result};
use dray_archive::{ChangeKind, WritableLayer};
use dray_image::{CommitOptions, DiskReserve, ImageReference};
use dray_proto::internal::StoredImage;
use dray_proto::v1::{
    CommitImageRequest, FileChange, ListFileChangesRequest, ListFileChangesResponse,
};
use tokio_util::sync::CancellationToken;
use tonic::Status;

use crate::machine::Machine;
use crate::rpc;
use crate::serve::AgentService;
use crate::serve::image::{describe, parse_reference};
use crate::serve::selected::SelectedContainer;
use crate::storage::images;

/// Number of bytes of a layer that are written between two checks of the free disk space, each of
/// which is a system call.
const WRITE_BUFFER_BYTES: usize = 256 << 10;

pub(super) async fn diff(
    agent: &AgentService,
    wanted: &ListFileChangesRequest,
) -> Result<Vec<ListFileChangesResponse>, Status> {
    let chosen = SelectedContainer::find(agent, &wanted.task, &wanted.container)?;
    let changes = read_writable_layer(agent, &chosen, |_, written| Ok(written.changes()?)).await?;
    let changes = changes.into_iter().map(|(path, change)| {
        let kind = match change {
            ChangeKind::Added => FileChange::Added,
            ChangeKind::Changed => FileChange::Changed,
            ChangeKind::Deleted => FileChange::Deleted,
        };
        ListFileChangesResponse { change: kind.into(), path: path.to_string_lossy().into_owned() }
    });

    Ok(changes.collect())
}

/// Creates an image on this node from a container's image, with its writable layer on top.
pub(super) async fn commit(
    agent: &AgentService,
    request: CommitImageRequest,
) -> Result<StoredImage, Status> {
    let chosen = SelectedContainer::find(agent, &request.task, &request.container)?;
    let options = CommitOptions {
        reference: parse_reference_without_digest(&request.reference)?,
        created: humantime::format_rfc3339_seconds(SystemTime::now()).to_string(),
        created_by: format!("clusterctl image commit {}", chosen.task.task),
        comment: request.message,
    };

    // This future is dropped when the client disconnects, but its blocking threads would go on.
    let cancel = CancellationToken::new();
    let _cancel_on_drop = cancel.clone().drop_guard();

    let layer = read_writable_layer(agent, &chosen, move |machine, written| {
        let limits = &machine.limits;
        pack_layer(written, LayerFile::create(&limits.reserve, limits.image.max_bytes, cancel)?)
    });
    let layer = layer.await?;

    let node_images = agent.images.clone();
    let created = agent.machine.blocking(move |machine| {
        let base = chosen.task.image.context("image not found in the cluster")?;
        let base = machine.images.image(&base.digest.parse()?)?;
        let created = machine.images.commit(&base, layer, &options)?;
        // Protect the image from removal until the scheduler has assigned it to this node.
        let pinned = created.reference.pinned(&created.image.manifest);
        node_images.pending_imports.insert(pinned.to_string());
        Ok(created)
    });
    let created = created.await.map_err(rpc::internal)?;
    images::report_stored_images(&agent.images).await;

    Ok(describe(&created))
}

fn parse_reference_without_digest(text: &str) -> Result<ImageReference, Status> {
    let name = parse_reference(text)?;
    match name.digest() {
        None => Ok(name),
        Some(_) => Err(Status::invalid_argument(format!(
            "image name {text} must not contain a digest; use NAME:TAG"
        ))),
    }
}

/// Reads a container's writable layer. Fails if the container exited or migrated meanwhile, because
/// files could be missing.
async fn read_writable_layer<T: Send + 'static>(
    agent: &AgentService,
    chosen: &SelectedContainer,
    read: impl FnOnce(&Machine, &WritableLayer) -> Result<T> + Send + 'static,
) -> Result<T, Status> {
    let before = chosen.require_started(agent).await?;
    let name = chosen.name.clone();
    let result = agent
        .machine
        .blocking(move |machine| read(machine, &machine.runtime.writable_layer(&name)?))
        .await;

    let after = chosen.require_started(agent).await;
    let is_same_run =
        after.is_ok_and(|after| after.shim == before.shim && after.phase == before.phase);
    if !is_same_run || chosen.has_left(&agent.node.assignment()) {
        return Err(chosen
            .precondition_error("exited or migrated while its files were being read; try again"));
    }

    result.map_err(|error| match error.downcast_ref::<io::Error>().map(io::Error::kind) {
        Some(io::ErrorKind::FileTooLarge | io::ErrorKind::StorageFull) => {
            Status::failed_precondition(format!("{error:#}"))
        }
        _ => rpc::internal(error),
    })
}

/// Packs the writable layer into `layer`, and returns that file ready to be read.
fn pack_layer(written: &WritableLayer, mut layer: LayerFile) -> Result<LayerFile> {
    // Refuse before writing anything: once half of the disk's reserve is gone, the agent kills
    // containers.
    written
        .check_size(|size_bytes| layer.check_fits(size_bytes))
        .and_then(|()| written.pack(BufWriter::with_capacity(WRITE_BUFFER_BYTES, &mut layer)))
        .context("failed to pack the container's files")?;
    layer.file.rewind()?;
    Ok(layer)
}

/// The temporary file of a new image layer. Writes fail at the image size limit and at the disk's
/// reserve. Reads and writes fail once the commit is canceled.
struct LayerFile {
    /// The file has no name, so a crash leaves nothing behind.
    file: File,
    size_bytes: u64,
    max_bytes: u64,
    reserve: DiskReserve,
    cancel: CancellationToken,
}

impl LayerFile {
    fn create(reserve: &DiskReserve, max_bytes: u64, cancel: CancellationToken) -> Result<Self> {
        let file = tempfile::tempfile_in(&reserve.dir)
            .context("failed to create a temporary file for the layer")?;
        Ok(Self { file, size_bytes: 0, max_bytes, reserve: reserve.clone(), cancel })
    }

    /// Checks that the file may grow by `more_bytes`.
    fn check_fits(&self, more_bytes: u64) -> io::Result<()> {
        const ADVICE: &str = "delete large files in the container, or move them to a volume (a \
                              sparse file counts with its full size)";
        self.check_not_canceled()?;

        let max_bytes = self.max_bytes;
        if self.size_bytes.saturating_add(more_bytes) > max_bytes {
            let text = format!(
                "image size exceeds the limit of {max_bytes} bytes (`limits.image`); {ADVICE}"
            );
            return Err(io::Error::new(io::ErrorKind::FileTooLarge, text));
        }

        if self.reserve.bytes.saturating_add(more_bytes) > self.reserve.free_bytes()? {
            let text = format!(
                "the image doesn't fit on the node's disk (`limits.disk_reserve`); free up space \
                 there, {ADVICE}"
            );
            return Err(io::Error::new(io::ErrorKind::StorageFull, text));
        }

        Ok(())
    }

    fn check_not_canceled(&self) -> io::Result<()> {
        if self.cancel.is_cancelled() {
            return Err(io::Error::other("the commit was canceled"));
        }
        Ok(())
    }
}

impl Write for LayerFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.check_fits(bytes.len() as u64)?;
        let count = self.file.write(bytes)?;
        self.size_bytes += count as u64;
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

impl Read for LayerFile {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.check_not_canceled()?;
        self.file.read(buffer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn layer_file(reserve_bytes: u64, max_bytes: u64) -> LayerFile {
        let reserve = DiskReserve::new(std::env::temp_dir(), reserve_bytes);
        LayerFile::create(&reserve, max_bytes, CancellationToken::new()).unwrap()
    }

    #[test]
    fn large_sparse_file_is_refused_before_anything_is_written() {
        let dir = tempfile::tempdir().unwrap();
        File::create(dir.path().join("sparse")).unwrap().set_len(3 << 20).unwrap();
        std::fs::hard_link(dir.path().join("sparse"), dir.path().join("twin")).unwrap();
        let upper = File::open(dir.path()).unwrap().into();
        let written = WritableLayer { upper, layers: Vec::new(), injected_paths: Vec::new() };

        let layer = layer_file(0, 2 << 20);
        let file = layer.file.try_clone().unwrap();
        let error = format!("{:#}", pack_layer(&written, layer).map(drop).unwrap_err());
        assert!(error.contains("sparse: image size exceeds the limit"), "{error}");
        assert_eq!(file.metadata().unwrap().len(), 0);

        // The hard link doesn't count a second time.
        pack_layer(&written, layer_file(0, 4 << 20)).unwrap();
    }

    #[test]
    fn writes_stop_at_the_size_limit_and_the_reserve() {
        let mut layer = layer_file(0, 5);
        layer.write_all(b"12345").unwrap();
        assert_eq!(layer.write_all(b"6").unwrap_err().kind(), io::ErrorKind::FileTooLarge);

        let error = layer_file(u64::MAX, 5).write_all(b"1").unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::StorageFull);
    }

    #[test]
    fn canceling_stops_reads_and_writes() {
        let mut layer = layer_file(0, 5);
        layer.cancel.cancel();
        layer.write_all(b"1").unwrap_err();
        layer.read_to_end(&mut Vec::new()).unwrap_err();
    }
}
