//! `/metrics` and Prometheus' service discovery. Both work without a leader, from this scheduler's
//! state.

mod cluster;
mod targets;

use std::sync::Arc;
use std::time::UNIX_EPOCH;

use axum::Router;
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::routing::{MethodRouter, get};
use dray_pki::tls::Credentials;
use dray_scheduler_core::State;
use dray_telemetry::Scrape;
use tokio::sync::Mutex;

use crate::cluster::Cluster;
use crate::cluster::state_backup;
use crate::config::StateBackup;
use crate::raft::host::RaftStatus;

/// Starts the paths of all routes.
pub const PATH: &str = "/metrics";

const JSON: &str = "application/json";

/// What a scrape reads.
pub struct Exporter {
    pub cluster: Cluster,
    pub credentials: Credentials,
    pub backups: StateBackup,
}

impl Exporter {
    /// Returns the routes. The caller checks who may use them.
    pub fn router(self) -> Router {
        let exporter = Arc::new(Mutex::new(self));

        Router::new()
            .route(PATH, serve(&exporter, dray_telemetry::CONTENT_TYPE, Exporter::scrape))
            .route(
                "/metrics/targets/schedulers",
                serve(&exporter, JSON, |_, state| targets::schedulers(state)),
            )
            .route(
                "/metrics/targets/nodes",
                serve(&exporter, JSON, |_, state| targets::nodes(state)),
            )
            .route(
                "/metrics/targets/workloads",
                serve(&exporter, JSON, |_, state| targets::workloads(state)),
            )
    }

    fn scrape(&self, state: &State) -> String {
        let mut scrape = Scrape::new(self.credentials.certificate().map(|own| own.expires_ms));
        let raft = self.cluster.handle();
        let status = raft.status();
        raft.instruments().clone().add_to(&mut scrape);
        self.add_raft(&mut scrape, state, status);
        self.add_backups(&mut scrape);

        // Only one scheduler describes the cluster, so that sums are right.
        if status.is_leader {
            let now_ms = raft.now_ms(state);
            let usage = self.cluster.with_metrics(|_, metrics, _| {
                state.nodes().keys().map(|node| metrics.total(node, now_ms)).collect()
            });
            cluster::add(&mut scrape, state, usage, now_ms);
        }

        scrape.into_text()
    }

    fn add_raft(&self, scrape: &mut Scrape, state: &State, status: RaftStatus) {
        scrape.add("dray_raft_is_leader", "Whether this scheduler is the leader", status.is_leader);

        scrape.add(
            "dray_raft_has_leader",
            "Whether this scheduler knows a leader",
            status.leader.is_some(),
        );

        scrape.add("dray_raft_term", "The Raft term, which each election increments", status.term);
        let (_term, last_index) = self.cluster.handle().last_entry();
        scrape.add(
            "dray_raft_last_index",
            "Index of the last entry in this scheduler's log",
            last_index,
        );

        scrape.add("dray_raft_applied_index", "Index of the last applied entry", state.applied());
        scrape.add(
            "dray_raft_voters",
            "Number of voting schedulers",
            state.members().voters().count(),
        );

        scrape.add(
            "dray_cluster_on_hold",
            "Whether the cluster refuses changes",
            state.identity().is_on_hold(),
        );
    }

    fn add_backups(&self, scrape: &mut Scrape) {
        let is_enabled = self.backups.keep > 0;
        let newest = state_backup::newest(&self.cluster, &self.backups)
            .and_then(|at| at.duration_since(UNIX_EPOCH).ok());
        scrape.add(
            "dray_state_backup_last_success_timestamp_seconds",
            "When this scheduler last backed up the cluster's state, or 0",
            is_enabled.then(|| newest.unwrap_or_default().as_secs()),
        );

        scrape.add(
            "dray_state_backup_interval_seconds",
            "Time between backups of the cluster's state",
            is_enabled.then_some(self.backups.interval.as_secs_f64()),
        );
    }
}

/// Returns a `GET` handler that responds with what `render` makes of the current state. In a large
/// cluster a response takes a while, so only one thread works on them.
fn serve(
    exporter: &Arc<Mutex<Exporter>>,
    content_type: &'static str,
    render: fn(&Exporter, &State) -> String,
) -> MethodRouter {
    let exporter = exporter.clone();

    get(async move || {
        let exporter = exporter.lock_owned().await;
        let rendering = tokio::task::spawn_blocking(move || {
            let state = exporter.cluster.handle().view(State::clone);
            render(&exporter, &state)
        });

        match rendering.await {
            Ok(text) => Ok(([(CONTENT_TYPE, content_type)], text)),
            Err(_) => Err(StatusCode::INTERNAL_SERVER_ERROR),
        }
    })
}
