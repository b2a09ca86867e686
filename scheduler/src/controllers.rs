//! The loops that run only on the leader.
//!
//! - [`leader`]: the leader's planning loop
//! - [`prepull`]: pulls the images of a cron job before each run
//! - [`backups`]: runs the backups of backup schedules on the leader
//! - [`maintenance`]: drives a rolling maintenance on the leader
//! - [`ingress`]: configures the ingress, and watches its certificates

pub mod backups;
pub mod ingress;
pub mod leader;
pub mod maintenance;
pub mod prepull;
