//! Syncs this node's checkpoint files with its assignment (desired state): fetches missing files
//! and removes unassigned ones.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Write as _;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use dray_model::assignment::{CheckpointAction, CheckpointAssignment};
use dray_model::checkpoint::CheckpointFile;
use dray_model::ids::CheckpointName;
use dray_pki::connect::ExpectedPeer;
use dray_proto::internal::peer_service_client::PeerServiceClient;
use dray_proto::internal::{CheckpointKeys, FetchCheckpointRequest};

use super::Checkpoints;
use super::keys::key_of;
use super::reader::ChainLink;
use super::store::{CheckpointStore, create_private_file, digest_file};
use crate::handle::publish;
use crate::rpc;

/// Delay before a failed download or removal of a checkpoint file is retried. Balances how long a
/// copy is missing against the load on a failing peer or disk.
const CHECKPOINT_RETRY_DELAY: Duration = Duration::from_secs(5);

/// Fetches and removes checkpoint files to match the node's assignment (desired state). Runs until
/// the agent exits.
pub(crate) async fn sync_store(checkpoints: Checkpoints) {
    let mut assignment = checkpoints.node.watch_assignment();
    loop {
        let assigned = assignment.borrow_and_update().clone();
        let mut needs_retry = false;
        // Remove files only on an assignment from a leader. Generation 0 is the persisted
        // assignment, which may be stale.
        if assigned.generation > 0 {
            needs_retry = remove_unassigned(&checkpoints, &assigned.checkpoints).await;
        }

        for wanted in assigned.checkpoints.values() {
            if let Err(error) = ensure_local(&checkpoints, wanted).await {
                tracing::warn!(
                    checkpoint = %wanted.checkpoint,
                    "failed to fetch checkpoint: {error:#}"
                );
                needs_retry = true;
            }
        }

        tokio::select! {
            // Cancel-safe: if the timer fires first, the next call still sees the change.
            changed = assignment.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(CHECKPOINT_RETRY_DELAY), if needs_retry => {}
        }
    }
}

/// Lists this node's checkpoint files and publishes the list for reporting to the leader. Must run
/// before the agent first connects to the leader, because it then reports all files on this node.
pub(crate) async fn scan_store(checkpoints: &Checkpoints) -> Result<()> {
    let kept = checkpoints.blocking(CheckpointStore::list).await;
    publish(&checkpoints.digests, kept.context("failed to list checkpoints")?);
    Ok(())
}

/// Rescans the checkpoint store and publishes the file list for the leader. Errors are only logged.
pub(crate) async fn rescan_store(checkpoints: &Checkpoints) {
    if let Err(error) = scan_store(checkpoints).await {
        tracing::error!("{error:#}");
    }
}

/// Removes unassigned checkpoint files, except for recent imports. Returns whether a retry is
/// needed: a removal failed, or an import that was spared may yet expire without being assigned.
async fn remove_unassigned(
    checkpoints: &Checkpoints,
    assigned: &BTreeMap<CheckpointName, CheckpointAssignment>,
) -> bool {
    // A file that a user has just imported isn't in the assignment yet, so it is spared until the
    // leader assigns it or its grace period expires.
    checkpoints.pending_imports.prune(|name| assigned.contains_key(name));
    let pending_imports = checkpoints.pending_imports.all();
    let has_pending_imports = !pending_imports.is_empty();

    let mut unassigned: Vec<CheckpointName> =
        checkpoints.digests.borrow().keys().cloned().collect();
    unassigned.retain(|name| !assigned.contains_key(name) && !pending_imports.contains(name));
    if unassigned.is_empty() {
        return has_pending_imports;
    }

    let removed = checkpoints.blocking(move |store| {
        for name in &unassigned {
            tracing::info!(
                checkpoint = %name,
                "removing checkpoint that is not assigned to this node"
            );
            store.remove(name)?;
        }
        Ok(())
    });
    let removed = removed.await;
    if let Err(error) = &removed {
        tracing::warn!("failed to remove checkpoint: {error:#}");
    }

    rescan_store(checkpoints).await;
    removed.is_err() || has_pending_imports
}

/// Returns a checkpoint's file and those of all its bases, newest first, each with its key from
/// `keys`. Fetches any that are missing.
pub(crate) async fn ensure_chain_local(
    checkpoints: &Checkpoints,
    name: &CheckpointName,
    keys: &CheckpointKeys,
) -> Result<Vec<ChainLink>> {
    let mut links = Vec::new();
    for assigned in checkpoints.assigned_chain(name)? {
        ensure_local(checkpoints, &assigned).await?;
        let path = checkpoints.store.path(&assigned.checkpoint);
        links.push(ChainLink { path, key: key_of(&assigned, keys)? });
    }

    Ok(links)
}

/// Fetches a checkpoint's file from another node unless it is already stored locally.
async fn ensure_local(checkpoints: &Checkpoints, assigned: &CheckpointAssignment) -> Result<()> {
    // A checkpoint that is still being taken has no file to fetch.
    let CheckpointAction::Keep { file } = &assigned.action else { return Ok(()) };
    // Serialize fetches, so that a second caller finds the file already stored.
    let _guard = checkpoints.fetching.lock().await;
    let name = &assigned.checkpoint;
    if checkpoints.digests.borrow().get(name) == Some(&file.digest) {
        return Ok(());
    }

    let other_holders =
        assigned.holders.iter().filter(|holder| **holder != checkpoints.machine.config.listen);
    let mut failures = Vec::new();
    for holder in other_holders {
        match fetch(checkpoints, &holder.to_string(), name, file).await {
            Ok(()) => {
                tracing::info!(checkpoint = %name, %holder, "fetched checkpoint");
                rescan_store(checkpoints).await;
                return Ok(());
            }
            Err(error) => failures.push(format!("{holder}: {error:#}")),
        }
    }

    if failures.is_empty() {
        bail!("no available node has the file of checkpoint {name}")
    } else {
        bail!("failed to fetch checkpoint {name}: {}", failures.join("; "))
    }
}

/// Downloads a checkpoint's file from the agent at the address `holder`, verifies it, and adds it
/// to this node's store.
async fn fetch(
    checkpoints: &Checkpoints,
    holder: &str,
    name: &CheckpointName,
    file: &CheckpointFile,
) -> Result<()> {
    let mut peer = PeerServiceClient::new(
        checkpoints.machine.credentials.channel_to(holder, ExpectedPeer::AnyNode)?,
    );
    let request =
        FetchCheckpointRequest { name: name.to_string(), digest: file.digest.clone(), keys: None };
    let mut chunks = peer.fetch_checkpoint(request).await.map_err(rpc::remote_error)?.into_inner();
    let temp_file = checkpoints.store.temp_file()?;
    let mut output = create_private_file(&temp_file)?;

    let mut bytes_left = file.size_bytes;
    while let Some(chunk) = chunks.message().await.map_err(rpc::remote_error)? {
        bytes_left = bytes_left
            .checked_sub(chunk.data.len() as u64)
            .context("peer sent more data than the checkpoint file's size")?;
        checkpoints.machine.limits.reserve.check()?;
        tokio::task::block_in_place(|| output.write_all(&chunk.data))
            .context("failed to write the checkpoint file")?;
    }

    let name = name.clone();
    let file = file.clone();
    checkpoints
        .blocking(move |store| {
            verify_received(&output, &temp_file, &file)?;
            store.commit(&temp_file, &name, &file)
        })
        .await
}

/// Syncs a fetched checkpoint file, and compares it with its digest.
fn verify_received(received: &File, path: &Path, file: &CheckpointFile) -> Result<()> {
    received.sync_all().context("failed to sync the checkpoint file")?;

    let got = digest_file(path, file.at_ms)?.digest;
    let expected = &file.digest;
    ensure!(
        got == *expected,
        "digest mismatch in the received checkpoint file: got {got}, expected {expected}"
    );
    Ok(())
}
