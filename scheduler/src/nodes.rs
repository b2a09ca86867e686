//! What this scheduler knows of the nodes beyond the replicated state, and how it reaches them.
//!
//! - [`agents`]: gRPC channels to node agents
//! - [`session_registry`]: registry of agent sessions and their last heartbeats
//! - [`notifier`]: wakes the agent sessions that a state change affects
//! - [`transfers`]: progress of running migrations, shown to users
//! - [`usage`]: gives every scheduler access to the leader's usage metrics
//! - [`upgrade`]: raises the cluster version once all schedulers and agents support it

pub mod agents;
pub mod notifier;
pub mod session_registry;
pub mod transfers;
pub mod upgrade;
pub(crate) mod usage;
