//! The node agent's decision logic: computes the next action for every container from the scheduler's
//! assignment and the observed state.
//!
//! ```text
//! Assignment + Observed --reconcile--> Actions --worker--> Events --observe--> Observed
//!                       --report-----> status reports to the scheduler
//! ```
//!
//! The central invariant: **an instance may run only while the assignment lists its task at the instance's
//! epoch with the desired state `Run`.** This rule alone decides when a frozen source is thawed and a held
//! target is released, regardless of which other messages were received or lost.
//!
//! No I/O, no clock, no randomness.

#![forbid(unsafe_code)]
#![deny(clippy::wildcard_enum_match_arm)]

mod adjusted;
pub mod backoff;
pub mod compression;
pub mod connections;
pub mod converge;
pub mod disk;
pub mod fence;
pub mod health;
pub mod observed;
pub mod pace;
pub mod rate;
pub mod reconcile;
pub mod report;
pub mod several;
pub mod versions;

pub use adjusted::{adjusted, has_the_same};
pub use observed::{Event, Instance, Observed, Pause, Stage};
pub use reconcile::{Action, reconcile};
pub use report::Reports;
