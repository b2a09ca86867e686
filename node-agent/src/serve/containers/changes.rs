//! Lists the changes in a container's writable layer (`task changes`), and creates an image
//! from them (`image commit`).
//!
//! A committed image inherits nothing from the task's manifest, so no environment variable, secret
//! or not, ends up in it.

use std::fs::File;
use std::io::{BufWriter, Seek};
use std::time::SystemTime;

use anyhow::{Context as _, Result};
use dray_archive::{ChangeKind, WritableLayer};
use dray_image::{CommitOptions, ImageReference};
use dray_proto::internal::StoredImage;
use dray_proto::v1::{
    CommitImageRequest, FileChange, ListFileChangesRequest, ListFileChangesResponse,
};
use tonic::Status;

use crate::machine::Machine;
use crate::rpc;
use crate::serve::AgentService;
use crate::serve::image::{describe, parse_reference};
use crate::serve::selected::SelectedContainer;
use crate::storage::images;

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

    let layer = read_writable_layer(agent, &chosen, pack_to_temporary_file).await?;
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
    read: fn(&Machine, &WritableLayer) -> Result<T>,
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

    result.map_err(rpc::internal)
}

/// Packs the writable layer into an unnamed temporary file, so that a crash leaves nothing behind.
fn pack_to_temporary_file(machine: &Machine, written: &WritableLayer) -> Result<File> {
    let mut layer = tempfile::tempfile_in(&machine.config.data_dir)
        .context("failed to create a temporary file for the layer")?;
    written.pack(BufWriter::new(&layer)).context("failed to pack the container's files")?;
    layer.rewind()?;
    Ok(layer)
}
