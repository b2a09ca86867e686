//! Checkpoint files, from which a container can be restored to its state at a point in time.
//!
//! ```text
//! take:    migration stream -> CheckpointWriter -> checkpoint file
//! restore: checkpoint file and its bases -> CheckpointChain -> migration stream
//! ```

mod blocks;
mod cipher;
mod format;
mod keys;
mod reader;
mod store;
mod sync;
#[cfg(test)]
mod tests;
mod writer;

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
pub use cipher::CheckpointKey;
use dray_model::assignment::CheckpointAssignment;
use dray_model::checkpoint::CHAIN_MAX;
use dray_model::ids::CheckpointName;
pub(crate) use format::copy_with_key;
pub use format::{CheckpointHeader, CheckpointTrailer};
pub(crate) use keys::{fetch_keys, key_of};
pub use reader::{ChainLink, CheckpointChain};
pub(crate) use store::{CheckpointStore, create_private_file, digest_file};
pub(crate) use sync::{ensure_chain_local, rescan_store, scan_store, sync_store};
use tokio::sync::{Mutex, watch};
pub use writer::CheckpointWriter;

use crate::handle::NodeHandle;
use crate::machine::{Machine, blocking};
use crate::storage::pending_imports::PendingImports;

/// The checkpoints on this node. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Checkpoints {
    pub(crate) machine: Machine,
    pub(crate) node: NodeHandle,
    pub(crate) store: Arc<CheckpointStore>,
    /// Digest of each checkpoint file stored on this node.
    digests: watch::Sender<BTreeMap<CheckpointName, String>>,
    /// Checkpoints that were imported on this node, but that the scheduler has not listed in the
    /// node's assignment (desired state) yet.
    pub(crate) pending_imports: PendingImports<CheckpointName>,
    /// Held while a checkpoint is downloaded, so that the same file is never fetched twice
    /// concurrently.
    fetching: Arc<Mutex<()>>,
}

impl Checkpoints {
    /// Opens the checkpoint store in the data directory.
    pub(crate) fn open(machine: &Machine, node: &NodeHandle) -> Result<Checkpoints> {
        Ok(Checkpoints {
            store: Arc::new(CheckpointStore::open(machine.config.data_dir.join("checkpoints"))?),
            machine: machine.clone(),
            node: node.clone(),
            digests: watch::Sender::default(),
            pending_imports: PendingImports::new(),
            fetching: Arc::default(),
        })
    }

    /// Returns the digest of a checkpoint's file, or `None` if this node does not have the file.
    pub(crate) fn digest(&self, name: &CheckpointName) -> Option<String> {
        self.digests.borrow().get(name).cloned()
    }

    /// Returns the assignments of a checkpoint and of all its bases, newest first.
    fn assigned_chain(&self, name: &CheckpointName) -> Result<Vec<CheckpointAssignment>> {
        let assignment = self.node.assignment();
        let mut chain = Vec::new();
        let mut next = Some(name);
        while let Some(name) = next {
            ensure!(chain.len() < CHAIN_MAX, "checkpoint chain exceeds {CHAIN_MAX} files");
            let assigned = assignment.checkpoints.get(name);
            let assigned = assigned
                .with_context(|| format!("checkpoint {name} is not assigned to this node"))?;
            next = assigned.subject.base.as_ref();
            chain.push(assigned.clone());
        }

        Ok(chain)
    }

    /// Subscribes to changes to the set of stored checkpoint files.
    pub(crate) fn watch(&self) -> watch::Receiver<BTreeMap<CheckpointName, String>> {
        self.digests.subscribe()
    }

    /// Runs a blocking operation on the node's checkpoint files on a worker thread.
    pub(crate) async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&CheckpointStore) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let store = self.store.clone();
        blocking(move || work(&store)).await
    }
}
