//! Gets the keys of checkpoints from the schedulers, which give them only to a node that takes or
//! restores a checkpoint. They are kept only until that is done.

use anyhow::{Context as _, Result};
use dray_model::assignment::CheckpointAssignment;
use dray_model::ids::CheckpointName;
use dray_proto::internal::node_secret_service_client::NodeSecretServiceClient;
use dray_proto::internal::{CheckpointKeys, FetchCheckpointKeysRequest};

use super::Checkpoints;
use super::cipher::CheckpointKey;
use crate::storage::secrets::ask_schedulers;

/// Fetches the keys of a checkpoint and of its bases.
pub(crate) async fn fetch_keys(
    checkpoints: &Checkpoints,
    name: &CheckpointName,
) -> Result<CheckpointKeys> {
    // The schedulers of a cluster at version 1 may not know the call.
    if checkpoints.assigned_chain(name)?.iter().all(|link| link.subject.key.is_none()) {
        return Ok(CheckpointKeys::default());
    }

    let fetch = |channel| {
        let request = FetchCheckpointKeysRequest { name: name.to_string() };
        async move { NodeSecretServiceClient::new(channel).fetch_checkpoint_keys(request).await }
    };
    let keys = ask_schedulers(&checkpoints.machine, &checkpoints.node, fetch).await;
    keys.with_context(|| format!("failed to fetch the key of checkpoint {name}"))
}

/// Returns a checkpoint's key, or `None` if its file isn't encrypted.
pub(crate) fn key_of(
    assigned: &CheckpointAssignment,
    keys: &CheckpointKeys,
) -> Result<Option<CheckpointKey>> {
    if assigned.subject.key.is_none() {
        return Ok(None);
    }

    let name = &assigned.checkpoint;
    let key = keys.keys.get(&name.to_string());
    let key = key.with_context(|| format!("the scheduler sent no key for checkpoint {name}"))?;
    CheckpointKey::new(key).map(Some)
}
