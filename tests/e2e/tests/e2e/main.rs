//! Real binaries, real kernel, real CRIU, real Redis. Every test has a cluster
//! of its own, and a few run at a time; each ends with an audit (every task runs exactly
//! once, nothing else runs) and a look for anything left on the machine.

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

/// What most tests need: three nodes.
const THREE: Size = Size { schedulers: 1, nodes: 3 };
/// What tests need in which a scheduler fails, and all tests of recovery: agents and nodes fail there beside a full quorum.
const QUORUM: Size = Size { schedulers: 3, nodes: 3 };
