//! Takes a task out of service on all nodes before it is signaled.
//!
//! ```text
//! log: stop the task --> every node's catalog --> its DNS, service IPs and published ports
//!                                                                    |
//!     the task's node <--the index that all have applied-- leader <--'
//! ```
//!
//! Nodes report only while the catalog has a stopping task, and only a node that waits asks the
//! leader.

use std::time::Duration;

use dray_model::catalog;
use dray_model::ids::TaskId;
use dray_model::ingress::TASKS_REFRESH_INTERVAL;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::handle::publish;
use crate::network::catalog::Catalog;

/// How long a stopping task waits for the nodes. One whose agent is down can't confirm, and soon
/// counts as silent. Far longer than live nodes need, but it delays the stop.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval between requests to the leader while a task waits. Half of the scheduler's
/// `CATALOG_BATCH_DELAY`, so that polling adds little to the wait.
const REQUEST_INTERVAL: Duration = Duration::from_millis(25);

/// What this node and all nodes have applied of the catalog, as Raft log indexes. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Deregistration {
    catalog: Catalog,
    /// The last catalog with a stopping task that this node has applied. Written by the policy
    /// enforcer.
    pub(crate) applied: watch::Sender<u64>,
    /// Signaled to make the session ask the leader for `confirmed`.
    pub(crate) requests: watch::Sender<()>,
    /// The catalog that all responsive nodes have applied. Written by the session.
    pub(crate) confirmed: watch::Sender<u64>,
}

impl Deregistration {
    pub(crate) fn new(catalog: &Catalog) -> Deregistration {
        let (applied, requests, confirmed) = Default::default();
        Deregistration { catalog: catalog.clone(), applied, requests, confirmed }
    }

    /// Records that the kernel follows `catalog`.
    pub(crate) fn record_applied(&self, catalog: &catalog::Catalog) {
        if catalog
            .services
            .values()
            .flat_map(|service| service.tasks.values())
            .any(|task| task.stop_index > 0)
        {
            publish(&self.applied, catalog.index);
        }
    }

    /// Whether another task of the workload can take over the task's clients.
    fn has_substitute(&self, task: &TaskId) -> bool {
        let catalog = self.catalog.current();
        let mut tasks =
            catalog.services.get(&task.workload).into_iter().flat_map(|service| &service.tasks);
        tasks.any(|(slot, other)| *slot != task.slot && other.ready)
    }

    /// Waits until no node sends new connections to a stopping task, and the ingress no new
    /// requests. Returns at once if they have nowhere else to go: the ingress can hold a request,
    /// but a node can only refuse a connection.
    pub(crate) async fn wait(&self, task: &TaskId, has_routes: bool) {
        if !has_routes && !self.has_substitute(task) {
            return;
        }

        if timeout(CONFIRMATION_TIMEOUT, self.until_confirmed(task)).await.is_err() {
            tracing::warn!(
                %task,
                "stopping the task although not all nodes have taken it out of service"
            );
        }

        if has_routes {
            // The ingress's node has confirmed, but Caddy may have asked its DNS just before.
            sleep(2 * TASKS_REFRESH_INTERVAL).await;
        }
    }

    async fn until_confirmed(&self, task: &TaskId) {
        let stop_index = |catalog: &catalog::Catalog| {
            Some(catalog.services.get(&task.workload)?.tasks.get(&task.slot)?.stop_index)
                .filter(|index| *index > 0)
        };
        let mut catalog = self.catalog.watch();
        let known = catalog.wait_for(|catalog| stop_index(catalog).is_some()).await;
        let Some(index) = known.ok().and_then(|catalog| stop_index(&catalog)) else { return };

        let mut confirmed = self.confirmed.subscribe();
        loop {
            self.requests.send_replace(());
            tokio::select! {
                // Both arms only wait.
                _ = confirmed.wait_for(|confirmed| *confirmed >= index) => return,
                () = sleep(REQUEST_INTERVAL) => {}
            }
        }
    }
}
