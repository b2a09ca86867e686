//! This node's copy of the catalog of all workloads in the cluster ([`dray_model::catalog`]). A
//! scheduler streams updates through `endpoints`.
//!
//! The catalog is also persisted, so a restarted agent can answer DNS queries immediately, even if
//! no scheduler is running.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Result, bail};
use dray_model::catalog::{self, CatalogChange};
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::files::{read_json, write_json};
use crate::machine::{Machine, blocking};

/// Shared handle to the node's copy of the workload catalog. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Catalog {
    path: Arc<Path>,
    current: watch::Sender<Arc<catalog::Catalog>>,
    /// Why the last subscription has ended, until another has delivered the catalog.
    failure: Arc<Mutex<Option<String>>>,
}

impl Catalog {
    /// Loads the catalog that the previous agent process persisted, or starts with an empty one.
    pub(crate) fn open(machine: &Machine) -> Catalog {
        let path: PathBuf = machine.config.run_dir.join("catalog.json");
        let known: catalog::Catalog = read_json(&path).ok().flatten().unwrap_or_default();
        Catalog {
            path: path.into(),
            current: watch::Sender::new(Arc::new(known)),
            failure: Arc::default(),
        }
    }

    pub(crate) fn current(&self) -> Arc<catalog::Catalog> {
        self.current.borrow().clone()
    }

    /// Subscribes to catalog changes.
    pub(crate) fn watch(&self) -> watch::Receiver<Arc<catalog::Catalog>> {
        self.current.subscribe()
    }

    /// Applies a catalog change from a scheduler. `index` is the last Raft log entry that the
    /// scheduler knew.
    pub(crate) fn apply(&self, change: CatalogChange, index: u64) {
        self.current.send_modify(|known| Arc::make_mut(known).apply(change, index));
        *self.failure.lock() = None;
    }

    pub(crate) fn record_failure(&self, failure: String) {
        *self.failure.lock() = Some(failure);
    }

    /// Fails while no scheduler keeps this copy current.
    pub(crate) fn check_subscribed(&self) -> Result<()> {
        match &*self.failure.lock() {
            Some(failure) => bail!(
                "the agent doesn't learn of new services and tasks: {failure}; check that it \
                 reaches the schedulers"
            ),
            None => Ok(()),
        }
    }

    /// Writes the catalog to disk after every change. Runs for the lifetime of the agent.
    pub(crate) async fn run_persist_loop(self) {
        let mut changes = self.watch();
        while changes.changed().await.is_ok() {
            let path = self.path.clone();
            let known = changes.borrow_and_update().clone();
            if let Err(error) = blocking(move || write_json(&path, &*known)).await {
                tracing::warn!("{error:#}");
            }
        }
    }
}
