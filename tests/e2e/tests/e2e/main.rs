//! End-to-end tests with the real binaries, kernel, CRIU and Redis. Each test has its own cluster,
//! and a few run in parallel. Each test finishes with an audit (every task runs exactly once, and
//! nothing else runs) and a check for resources leaked on the host.

mod api;
mod backup_schedules;
mod balancing;
mod blockers;
mod bundle;
mod certificates;
mod checkpoints;
mod command_line;
mod compose;
mod console;
mod criu_builds;
mod disk_limits;
mod docs;
mod encryption;
mod endpoints;
mod engine;
mod failures;
mod file_identity;
mod floating_ips;
mod health;
mod hidden_state;
mod host_software;
mod image_compatibility;
mod images;
mod ingress;
mod install;
mod integrity;
mod invalid_input;
mod io_limits;
mod jobs;
mod lifecycle;
mod logs;
mod maintenance;
mod membership;
mod migration;
mod monitoring;
mod multi_container;
mod namespaces;
mod network;
mod operations;
mod output;
mod port_forwarding;
mod postcopy;
mod postgres;
mod pre_restore;
mod precopy;
mod preserved_state;
mod read_only;
mod recovery;
mod registries;
mod rollback;
mod safe_defaults;
mod scheduler_data_loss;
mod secrets;
mod service_names;
mod shared_paths;
mod side_effects;
mod soak;
mod task_commands;
mod teardown;
mod tenants;
mod updates;
mod verification;
mod volume_groups;
mod volumes;

use dray_e2e::cluster::ClusterSize;

/// The cluster size of tests that need no more than a source and a target.
const TWO_NODES: ClusterSize = ClusterSize { schedulers: 1, nodes: 2 };
/// The cluster size of tests that need a third node, usually for a client.
const THREE_NODES: ClusterSize = ClusterSize { schedulers: 1, nodes: 3 };
/// The cluster size of tests in which a scheduler fails, and of all recovery tests, where agents
/// and nodes fail while three schedulers run.
const QUORUM: ClusterSize = ClusterSize { schedulers: 3, nodes: 3 };
