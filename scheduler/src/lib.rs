//! The scheduler process: gives the decisions of `scheduler-core` a disk, a clock and the network.
//!
//! ```text
//! users, agents, schedulers -> server -> api, session, places, schedulers
//!                                          -> cluster -> raft -> scheduler-core
//!                                             leader  ->
//! ```
//!
//! # Modules
//!
//! Each file and folder in `src` is a room. A room uses only those below it in this list; `tests/rooms` checks that.
//!
//! ```text
//! app         one scheduler from its start to its end
//! server      the ports and the socket that everybody calls
//! session     what agents report, and what they are told to run
//! places      tells nodes where the addresses are that they send to
//! api         the users' API: workloads, tasks, nodes, migrations, checkpoints, images
//! schedulers  what schedulers ask of each other
//! bootstrap   founds a new cluster
//! leader      the loop that plans while this scheduler leads
//! prepull     pulls the images of a cron job before its run
//! herald      wakes the sessions of those nodes that a change concerns
//! upgrade     raises the cluster's level when all schedulers and agents know the next one
//! timing      refuses to start beside schedulers that count leases differently
//! transfers   how moves under way go, for users to see
//! usage       lets any scheduler read the usage that the leader has heard of
//! contacts    which agents are connected, and when each was last heard
//! agents      channels to the nodes' agents
//! cluster     reads and changes the replicated state, wherever the leader is
//! raft        one voter: its log on disk, its thread, its links to the others
//! vault       encrypts and decrypts the values of secrets
//! auth        who may call what
//! config      the configuration file
//! telemetry   the scheduler's own log
//! ```

#![forbid(unsafe_code)]

pub mod agents;
pub mod api;
pub mod app;
pub mod auth;
pub mod bootstrap;
pub mod cluster;
pub mod config;
pub mod contacts;
pub mod herald;
pub mod leader;
pub mod places;
pub mod prepull;
pub mod raft;
pub mod schedulers;
pub mod server;
pub mod session;
pub mod telemetry;
pub mod timing;
pub mod transfers;
pub mod upgrade;
mod usage;
pub mod vault;
