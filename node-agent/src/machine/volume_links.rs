//! Keeps the links between volumes and their replicas ([`dray_volume::LinkId`]) from one transfer
//! to the next.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use dray_volume::{BlockSender, ReplicaLink};
use parking_lot::Mutex;
use tokio::sync::{Mutex as AsyncMutex, OwnedMutexGuard};

/// A sender that replication and migrations take turns with.
pub(crate) type SharedSender = Arc<AsyncMutex<BlockSender>>;
pub(crate) type SenderGuard = OwnedMutexGuard<BlockSender>;

/// This node's ends of the links, by the directories of its copies.
#[derive(Debug, Default)]
pub(crate) struct VolumeLinks(Mutex<BTreeMap<PathBuf, LinkEnd>>);

#[derive(Debug, Default)]
struct LinkEnd {
    /// Set only while the copy is mounted.
    sender: Option<SharedSender>,
    replica: ReplicaLink,
}

/// Wraps a sender that serves only one transfer.
pub(crate) fn for_single_transfer(sender: BlockSender) -> SenderGuard {
    Arc::new(AsyncMutex::new(sender))
        .try_lock_owned()
        .unwrap_or_else(|_| unreachable!("the mutex is new"))
}

impl VolumeLinks {
    pub(crate) fn sender(&self, dir: &Path) -> Option<SharedSender> {
        self.0.lock().get(dir)?.sender.clone()
    }

    pub(crate) fn share(&self, dir: &Path, sender: BlockSender) -> SenderGuard {
        let guard = for_single_transfer(sender);
        self.0.lock().entry(dir.to_owned()).or_default().sender =
            Some(SenderGuard::mutex(&guard).clone());
        guard
    }

    pub(crate) fn take_sender(&self, dir: &Path) -> Option<SharedSender> {
        self.0.lock().get_mut(dir)?.sender.take()
    }

    pub(crate) fn replica(&self, dir: &Path) -> ReplicaLink {
        self.0.lock().entry(dir.to_owned()).or_default().replica.clone()
    }

    pub(crate) fn retain(&self, is_wanted: impl Fn(&Path) -> bool) {
        self.0.lock().retain(|dir, _| is_wanted(dir));
    }
}
