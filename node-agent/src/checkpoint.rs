//! Checkpoints: files from which a container can be made as it was at one moment.
//!
//! ```text
//! take:    what the source of a move sends -> [Writer] -> a file
//! restore: a file, and those that it builds on -> [Chain] -> what the target of a move receives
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
    /// The files in the store, with their digests.
    kept: watch::Sender<BTreeMap<CheckpointName, String>>,
    /// Checkpoints that were imported here and aren't assigned yet.
    pub(crate) expected: Expected<CheckpointName>,
    /// Locked while a file is fetched, so that no file is fetched twice at once.
    fetching: Arc<Mutex<()>>,
}

impl Checkpoints {
    /// Opens the store in the data directory.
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

    /// The digest of a checkpoint's file, if the file is in the store.
    pub(crate) fn digest(&self, name: &CheckpointName) -> Option<String> {
        self.kept.borrow().get(name).cloned()
    }

    /// A receiver that wakes when the files in the store change.
    pub(crate) fn watch(&self) -> watch::Receiver<BTreeMap<CheckpointName, String>> {
        self.kept.subscribe()
    }

    /// Runs work with the store that blocks on a thread of its own.
    pub(crate) async fn blocking<T, F>(&self, work: F) -> Result<T>
    where
        T: Send + 'static,
        F: FnOnce(&Store) -> Result<T> + Send + 'static,
    {
        let store = self.store.clone();
        self.machine.blocking(move |_| work(&store)).await
    }
}
