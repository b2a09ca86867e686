//! The keys with which nodes encrypt checkpoint files.
//!
//! Each checkpoint has its own key, which derives from the cluster key and is stored nowhere. A
//! node gets it only while it takes, restores, imports or exports the checkpoint.

use bytes::Bytes;
use dray_model::checkpoint::{Checkpoint, CheckpointKeyId};
use dray_model::ids::{CheckpointName, NodeName};
use dray_pki::authority::ClusterKey;
use dray_proto::internal::CheckpointKeys;
use dray_proto::status::Reason;
use dray_scheduler_core::State;
use dray_scheduler_core::checkpoints::{chain, may_decrypt};
use tonic::Status;

use crate::access::auth::denied;
use crate::api::Api;
use crate::api::error::parse_field;

impl Api {
    /// Returns the keys of a checkpoint and of its bases, if `node` takes or restores it.
    pub(in crate::api) async fn checkpoint_keys_for(
        &self,
        node: &NodeName,
        name: &str,
    ) -> Result<CheckpointKeys, Status> {
        let name: CheckpointName = parse_field(name, "name")?;
        let state = self.snapshot().await?;
        match state.checkpoint(&name) {
            Some(checkpoint) if may_decrypt(&state, node, checkpoint) => {
                self.chain_keys(&state, checkpoint)
            }
            Some(_) | None => {
                Err(denied(format!("{node} neither takes nor restores checkpoint {name}")))
            }
        }
    }

    /// Returns the keys of a checkpoint and of its bases.
    pub(super) fn chain_keys(
        &self,
        state: &State,
        checkpoint: &Checkpoint,
    ) -> Result<CheckpointKeys, Status> {
        let cluster_key = self.cluster.vault().key();
        let mut found = CheckpointKeys::default();
        for link in chain(state, checkpoint) {
            if let Some(id) = link.subject.key {
                found.keys.insert(link.name.to_string(), derive_key(&cluster_key, &link.name, id)?);
            }
        }
        Ok(found)
    }
}

pub(super) fn derive_key(
    cluster_key: &ClusterKey,
    name: &CheckpointName,
    id: CheckpointKeyId,
) -> Result<Bytes, Status> {
    // Stored checkpoints depend on this text.
    let derived = cluster_key.derive(&format!("checkpoint {name} {}", id.chosen_ms));
    match (1..).zip(derived).find(|(number, _)| *number == id.key_number) {
        Some((_, key)) => Ok(Bytes::copy_from_slice(key.as_ref())),
        None => Err(Reason::ClusterKey.status(format!(
            "this scheduler's cluster.key lacks the key for checkpoint {name}; replace the file \
             with the newest one of this cluster, and restart the scheduler"
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_checkpoint_has_its_own_key_which_survives_a_rotation() {
        let first = ClusterKey::generate().unwrap();
        let rotated = first.rotated().unwrap();
        let key = |cluster_key, name: &str, key_number, chosen_ms| {
            let id = CheckpointKeyId { key_number, chosen_ms };
            derive_key(cluster_key, &name.parse().unwrap(), id).ok()
        };

        let original = key(&first, "a", 1, 5).unwrap();
        assert_eq!(key(&rotated, "a", 1, 5).unwrap(), original);
        for (name, key_number, chosen_ms) in
            [("b", 1, 5), ("a.shop", 1, 5), ("a", 2, 5), ("a", 1, 6)]
        {
            assert_ne!(key(&rotated, name, key_number, chosen_ms).unwrap(), original);
        }
        assert_eq!(key(&first, "a", 2, 5), None);
    }
}
