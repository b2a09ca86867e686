//! A semaphore at which namespaces take turns, so that one with many slow probes can't delay those
//! of the others.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit};

#[derive(Debug)]
pub(super) struct FairPermits {
    permits: Semaphore,
    /// A lock for each namespace that is waiting. Only its holder queues for a permit.
    turns: Mutex<BTreeMap<String, Arc<tokio::sync::Mutex<()>>>>,
}

impl FairPermits {
    pub(super) fn new(permits: usize) -> FairPermits {
        FairPermits { permits: Semaphore::new(permits), turns: Mutex::default() }
    }

    pub(super) async fn acquire(&self, namespace: &str) -> Option<SemaphorePermit<'_>> {
        let _turn = self.lock_of(namespace).lock_owned().await;
        self.permits.acquire().await.ok()
    }

    fn lock_of(&self, namespace: &str) -> Arc<tokio::sync::Mutex<()>> {
        let mut turns = self.turns.lock();
        turns.retain(|_, lock| Arc::strong_count(lock) > 1);
        turns.entry(namespace.into()).or_default().clone()
    }
}

#[cfg(test)]
mod tests {
    use futures::StreamExt;
    use futures::stream::FuturesUnordered;

    use super::*;

    #[tokio::test]
    async fn busy_namespace_delays_another_by_one_turn() {
        let permits = FairPermits::new(1);
        let taken = permits.acquire("busy").await;

        let wait = async |namespace| (namespace, permits.acquire(namespace).await);
        let mut waiting: FuturesUnordered<_> =
            ["busy", "busy", "busy", "quiet"].map(wait).into_iter().collect();
        assert!(futures::poll!(waiting.next()).is_pending());
        drop(taken);

        let order: Vec<_> = waiting.map(|(namespace, _)| namespace).collect().await;
        assert_eq!(order, ["busy", "quiet", "busy", "busy"]);
    }
}
