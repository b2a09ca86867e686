//! What this node knows of all workloads of the cluster ([`dray_model::catalog`]). A scheduler tells it by way of `places`.
//!
//! The catalog is kept in a file, too. So a restarted agent can answer at once, also if no scheduler runs.

use crate::machine::Machine;
use dray_linux::file::replace_file;
use dray_model::catalog::{self, CatalogChange};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::sync::watch;

/// The catalog. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Catalog {
    path: Arc<Path>,
    known: Arc<watch::Sender<Arc<catalog::Catalog>>>,
}

impl Catalog {
    /// Begins with what an earlier agent knew.
    pub(crate) fn open(machine: &Machine) -> Catalog {
        let path: PathBuf = machine.config.run_dir.join("catalog.json");
        let known = std::fs::read(&path).ok().and_then(|text| serde_json::from_slice(&text).ok());
        let known: catalog::Catalog = known.unwrap_or_default();
        Catalog { path: path.into(), known: Arc::new(watch::Sender::new(Arc::new(known))) }
    }

    /// What is known now.
    pub(crate) fn known(&self) -> Arc<catalog::Catalog> {
        self.known.borrow().clone()
    }

    /// A receiver that wakes at each change.
    pub(crate) fn watch(&self) -> watch::Receiver<Arc<catalog::Catalog>> {
        self.known.subscribe()
    }

    /// Takes in what a scheduler tells, and the last log entry that it knew.
    pub(crate) fn apply(&self, change: CatalogChange, index: u64) {
        self.known.send_modify(|known| Arc::make_mut(known).apply(change, index));
    }

    /// Writes each change to the file, for ever.
    pub(crate) async fn keep(self) {
        let mut changes = self.watch();
        while changes.changed().await.is_ok() {
            let (path, known) = (self.path.clone(), changes.borrow_and_update().clone());
            let written = tokio::task::spawn_blocking(move || {
                replace_file(&path, &serde_json::to_vec(&*known)?).map_err(std::io::Error::other)
            });
            if let Ok(Err(error)) = written.await {
                tracing::warn!("write {}: {error}", self.path.display());
            }
        }
    }
}
