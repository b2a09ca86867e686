//! The Rust client of Dray's API, which `clusterctl` uses too.
//!
//! ```text
//! let client = Client::with_sockets(&["/run/dray-scheduler/api.sock".into()])?;
//! let tasks = client.list::<Task>(&Selection::filter("node=node-1")).await?;
//! let request =
//!     DrainNodeRequest { name: "node-1".into(), request_id: request_id(), ..Default::default() };
//! client
//!     .call(async |channel| NodeServiceClient::new(channel).drain_node(request.clone()).await)
//!     .await?;
//! ```
//!
//! [`Client::call`] sends any request, and fails over between schedulers. [`Client::get`],
//! [`Client::list`], [`Client::watch`] and [`Client::watch_until`] work for every [`Kind`] of
//! object. [`Client::wait`] has the schedulers wait for a condition of an [`Awaitable`] one.

#![forbid(unsafe_code)]

mod channel;
mod client;
mod error;
mod kind;
mod wait;
mod watch;

pub use channel::Channel;
pub use client::{ATTEMPT_TIMEOUT, Client, RESPONSE_BYTES_MAX, RetryPolicy, SetupError};
pub use error::{CallError, Diagnosis};
pub use kind::{Kind, Selection};
pub use wait::Awaitable;
pub use watch::{Watch, WatchEvent};

/// Generates an idempotency key, so that the schedulers apply a retried write only once.
pub fn request_id() -> String {
    uuid::Uuid::new_v4().to_string()
}
