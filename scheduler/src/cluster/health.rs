//! Whether this scheduler can serve the API, as the gRPC health service and `/readyz` report it.

use axum::Router;
use axum::http::StatusCode;
use axum::routing::get;
use tonic_health::ServingStatus;
use tonic_health::server::HealthReporter;

use crate::cluster::{Cluster, FRESHNESS_INTERVAL};

/// Returns why this scheduler can't serve reads and writes now, or `None` if it can. A scheduler
/// forgets its leader one election timeout after it has lost contact with a quorum.
pub fn problem(cluster: &Cluster) -> Option<&'static str> {
    let raft = cluster.handle();
    if raft.cluster_id().is_none() {
        return Some("this scheduler belongs to no cluster yet");
    }
    if cluster.is_cut_off() {
        return Some("this scheduler reaches no leader");
    }
    raft.view(|state| state.identity().is_on_hold()).then_some("the cluster is on hold")
}

/// Returns the routes `/healthz`, which says that the process runs, and `/readyz`.
pub fn router(cluster: Cluster) -> Router {
    Router::new()
        .route("/healthz", get(async || "ok\n"))
        .route("/readyz", get(move || std::future::ready(readiness(&cluster))))
}

fn readiness(cluster: &Cluster) -> (StatusCode, String) {
    match problem(cluster) {
        Some(problem) => (StatusCode::SERVICE_UNAVAILABLE, format!("{problem}\n")),
        None => (StatusCode::OK, "ok\n".into()),
    }
}

/// Keeps the health service's status up to date.
pub async fn report(cluster: Cluster, reporter: HealthReporter) {
    let mut status = cluster.handle().subscribe_status();
    let mut applied = cluster.handle().subscribe_applied();
    let mut reported = None;
    loop {
        let current = if problem(&cluster).is_none() {
            ServingStatus::Serving
        } else {
            ServingStatus::NotServing
        };
        if reported != Some(current) {
            reported = Some(current);
            // The empty name stands for the whole server.
            reporter.set_service_status("", current).await;
        }

        // A scheduler also becomes stale by the mere passing of time, hence the timer.
        // Cancel safe: all arms only wait. The senders live as long as `cluster`.
        let _ = tokio::select! {
            changed = status.changed() => changed,
            changed = applied.changed() => changed,
            () = tokio::time::sleep(FRESHNESS_INTERVAL) => Ok(()),
        };
    }
}
