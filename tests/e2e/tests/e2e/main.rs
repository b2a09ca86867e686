//! End-to-end tests with the real binaries, kernel, CRIU and Redis. Each test has its own cluster, and a few
//! run in parallel. Each test finishes with an audit (every task runs exactly once, and nothing else runs)
//! and a check for resources leaked on the host.

mod accidents;
mod balancing;
mod bounds;
mod bundle;
mod carried;
mod checkpoints;
mod compose;
mod encryption;
mod engine;
mod everyday;
mod health;
mod images;
mod inputs;
mod integrity;
mod io_limits;
mod jobs;
mod lifecycle;
mod logs;
mod migration;
mod network;
mod obstacles;
mod operating;
mod output;
mod places;
mod postcopy;
mod postgres;
mod precopy;
mod read_only;
mod recovery;
mod registries;
mod secrets;
mod service_names;
mod several;
mod soak;
mod unwinding;
mod updates;
mod verbs;
mod verified;
mod volume_groups;
mod volumes;

use dray_e2e::cluster::Size;

/// The cluster size of most tests: one scheduler and three nodes.
const THREE: Size = Size { schedulers: 1, nodes: 3 };
/// The cluster size of tests in which a scheduler fails, and of all recovery tests, where agents and nodes
/// fail while three schedulers run.
const QUORUM: Size = Size { schedulers: 3, nodes: 3 };
