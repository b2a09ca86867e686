//! The scheduler daemon. Runs the pure logic of `dray-scheduler-core` with a disk, a clock and the
//! network.
//!
//! ```text
//! users              -> server -> api          -+
//! agents, schedulers -> server -> internal_api -+-> cluster -> raft -> dray-scheduler-core
//!                                 controllers  -+
//! ```
//!
//! # Modules
//!
//! From the highest layer to the lowest:
//!
//! ```text
//! app           startup, wiring and graceful shutdown
//! server        the TCP and Unix socket listeners
//! metrics       `/metrics` and service discovery for Prometheus
//! controllers   the leader's loops: planning, backups, maintenance, the ingress
//! internal_api  the services for agents and other schedulers
//! api           the user API: workloads, tasks, nodes, migrations, checkpoints, images
//! nodes         the agents' sessions, usage and progress, and channels to them
//! access        authentication, rights, shares and the audit log
//! cluster       reads and writes the replicated state; membership, keys and backups of it
//! raft          the Raft voter: on-disk log, host thread and peer transport
//! config        the configuration file
//! telemetry     the metrics that are recorded between scrapes, and Raft's logger
//! ```

#![forbid(unsafe_code)]

pub mod access;
pub mod api;
pub mod app;
pub mod cluster;
pub mod config;
pub mod controllers;
pub mod internal_api;
pub mod metrics;
pub mod nodes;
pub mod raft;
pub mod server;
pub mod telemetry;
