//! The node agent's decision logic: computes the next action for every container from the
//! scheduler's assignment and the observed state.
//!
//! ```text
//! Assignment + Observed --reconcile--> Actions --worker--> Events --observe--> Observed
//!                       --report-----> status reports to the scheduler
//! ```
//!
//! The central invariant: **an instance (a task's copy on this node) may run only while the
//! assignment lists its task at the instance's fencing epoch with the desired state `Run`.** This
//! rule alone decides when a migration's frozen source is thawed and when its restored target may
//! start running, regardless of which other messages were received or lost.
//!
//! No I/O, no clock, no randomness.

#![forbid(unsafe_code)]
#![deny(clippy::wildcard_enum_match_arm)]

pub mod backoff;
pub mod compression;
pub mod connections;
pub mod converge;
pub mod counters;
pub mod disk;
pub mod fence;
pub mod health;
pub mod identity;
pub mod multi_container;
pub mod observed;
pub mod rate;
pub mod rate_limit;
pub mod reconcile;
pub mod report;
mod resize;
pub mod versions;

pub use observed::{Instance, InstanceEvent, InstanceStage, ObservedState, PauseState};
pub use reconcile::{InstanceAction, reconcile};
pub use report::StatusReports;
pub use resize::{has_same_resources, instances_to_resize};
