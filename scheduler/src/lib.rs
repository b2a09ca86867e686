//! The scheduler daemon. Runs the pure logic of `dray-scheduler-core` with a disk, a clock and the network.
//!
//! ```text
//! users, agents, schedulers -> server -> api, session, endpoints, schedulers
//!                                          -> cluster -> raft -> dray-scheduler-core
//!                                             leader  ->
//! ```
//!
//! # Modules
//!
//! From the highest layer to the lowest:
//!
//! ```text
//! app               startup, wiring and graceful shutdown
//! server            the TCP and Unix socket listeners
//! metrics           `/metrics` and service discovery for Prometheus
//! session           agent sessions: status reports in, assignments out
//! endpoints         streams endpoint locations and the catalog to nodes
//! backups           runs the backups of backup schedules on the leader
//! maintenance       drives a rolling maintenance on the leader
//! ingress           configures the ingress, and watches its certificates
//! api               the user API: workloads, tasks, nodes, migrations, checkpoints, images
//! schedulers        RPCs between schedulers
//! leader            the leader's planning loop
//! prepull           pulls the images of a cron job before each run
//! notifier          wakes the agent sessions that a state change affects
//! upgrade           raises the cluster version once all schedulers and agents support it
//! membership        announces this scheduler to the others, and notices its removal
//! trust             renews certificates, and rotates the cluster key
//! health            whether this scheduler can serve the API
//! transfers         progress of running migrations, shown to users
//! usage             gives every scheduler access to the leader's usage metrics
//! session_registry  registry of agent sessions and their last heartbeats
//! agents            gRPC channels to node agents
//! caller            the user behind a call: rights, revocation and audit entries
//! cluster           reads and writes the replicated state, forwarding to the leader
//! raft              the Raft voter: on-disk log, host thread and peer transport
//! vault             has the cluster key, and encrypts and decrypts secret values
//! audit             the audit log
//! auth              authenticates users and daemons
//! config            the configuration file
//! instruments       the metrics that are recorded between scrapes
//! telemetry         the Raft library's logger
//! ```

#![forbid(unsafe_code)]

pub mod agents;
pub mod api;
pub mod app;
pub mod audit;
pub mod auth;
pub mod backups;
pub mod caller;
pub mod cluster;
pub mod config;
pub mod endpoints;
pub mod health;
pub mod ingress;
pub mod instruments;
pub mod leader;
pub mod maintenance;
pub mod membership;
pub mod metrics;
pub mod notifier;
pub mod prepull;
pub mod raft;
pub mod schedulers;
pub mod server;
pub mod session;
pub mod session_registry;
pub mod share;
pub mod state_backup;
pub mod telemetry;
pub mod transfers;
pub mod trust;
pub mod upgrade;
mod usage;
pub mod vault;
