//! Checkpoint files, from which a container can be restored to its state at a point in time.
//!
//! ```text
//! take:    migration stream -> CheckpointWriter -> checkpoint file
//! restore: checkpoint file and its bases -> CheckpointChain -> migration stream
//! ```

mod blocks;
mod format;
mod keep;
mod reader;
mod store;
#[cfg(test)]
mod tests;
mod writer;

pub(crate) use format::{Header, Trailer};
pub(crate) use keep::{chain, find, keep, refresh};
pub(crate) use reader::Chain;
pub(crate) use store::{Store, create, describe};
pub(crate) use writer::Writer;

use crate::expected::Expected;
use crate::handle::NodeHandle;
use crate::machine::Machine;
use anyhow::Result;
use dray_model::ids::CheckpointName;
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::sync::{Mutex, watch};

/// The checkpoints on this node. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Checkpoints {
    pub(crate) machine: Machine,
    pub(crate) node: NodeHandle,
    pub(crate) store: Arc<Store>,
    /// Digest of each file in the store.
    kept: watch::Sender<BTreeMap<CheckpointName, String>>,
    /// Checkpoints that were imported on this node but are not in its assignment yet.
    pub(crate) expected: Expected<CheckpointName>,
    /// Held during a download, so that the same file is never fetched twice concurrently.
    fetching: Arc<Mutex<()>>,
}

impl Checkpoints {
    /// Opens the checkpoint store in the data directory.
    pub(crate) fn open(machine: &Machine, node: &NodeHandle) -> Result<Checkpoints> {
        Ok(Checkpoints {
            store: Arc::new(Store::open(machine.config.data_dir.join("checkpoints"))?),
            machine: machine.clone(),
            node: node.clone(),
            kept: watch::Sender::default(),
            expected: Expected::new(),
            fetching: Arc::default(),
        })
    }

    /// Returns the digest of a checkpoint's file, or `None` if the file is not in the store.
    pub(crate) fn digest(&self, name: &CheckpointName) -> Option<String> {
        self.kept.borrow().get(name).cloned()
    }

    /// Subscribes to changes to the set of stored checkpoint files.
    pub(crate) fn watch(&self) -> watch::Receiver<BTreeMap<CheckpointName, String>> {
        self.kept.subscribe()
    }

    /// Runs a blocking store operation on a worker thread.
    pub(crate) async fn blocking<T, F>(&self, work: F) -> Result<T>
    where
        T: Send + 'static,
        F: FnOnce(&Store) -> Result<T> + Send + 'static,
    {
        let store = self.store.clone();
        self.machine.blocking(move |_| work(&store)).await
    }
}
