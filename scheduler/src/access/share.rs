//! Each user's share of this scheduler, so that nobody can crowd out the others.
//!
//! All users have a limit on open calls. A tenant, whose roles are in namespaces or only read, also
//! gets a limited part of the time: the tenant's calls take turns, each turn is charged, and the
//! next waits until that is paid off.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use dray_proto::status::Reason;
use parking_lot::Mutex;
use tokio::sync::{OwnedMutexGuard, OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep_until};
use tonic::Status;

/// Maximum number of a user's open calls, including streams. Four times the 1,000 watchers of the
/// API benchmark, which cost about 100 KiB each (docs/measured.md).
const CALLS_MAX: usize = 4096;
/// Maximum number of a tenant's open calls. Far below [`CALLS_MAX`], so that many tenants fit into
/// a scheduler's memory.
const TENANT_CALLS_MAX: usize = 256;
/// Maximum number of a tenant's heavy calls: large requests, applies and transfers of files. Few,
/// because each may hold megabytes, or a thread on a node.
const HEAVY_CALLS_MAX: usize = 8;
/// A tenant gets one part in this many of a CPU. A write costs the other schedulers about as much
/// again. A larger part speeds up one tenant, but lets fewer of them saturate a scheduler.
const TIME_DIVISOR: u32 = 10;
/// How far a tenant may be ahead of that, so that a short burst doesn't wait. More would let one
/// tenant's burst delay the others for longer.
const BURST: Duration = Duration::from_secs(2);

/// What a call is charged for TLS and HTTP, which happen outside of a turn. An estimate: the API
/// benchmark serves a gRPC read about every 160 µs (docs/measured.md).
pub const CALL_COST: Duration = Duration::from_micros(200);
/// What a write is charged for its disk syncs. An estimate, near the latency of a lone write
/// (docs/measured.md).
pub const WRITE_COST: Duration = Duration::from_millis(2);
/// What a call to an agent is charged for the node's work. An estimate, between [`CALL_COST`] and
/// [`WRITE_COST`].
pub const AGENT_CALL_COST: Duration = Duration::from_millis(1);
/// What a transfer of files is charged. An estimate, and the highest, because the node starts a
/// thread or a process.
pub const FILE_CALL_COST: Duration = Duration::from_millis(20);
/// What a MiB is charged for being decoded, stored or sent. An estimate, which with
/// [`TIME_DIVISOR`] gives a tenant 2 MiB per second.
pub const MIB_COST: Duration = Duration::from_millis(50);
/// A MiB of JSON took from 90 to 320 ms to transcode and decode, depending on the size of its
/// objects.
pub const REST_MIB_COST: Duration = Duration::from_millis(200);

/// The shares of all users who have made a call.
#[derive(Debug, Clone, Default)]
pub struct Shares(Arc<Mutex<BTreeMap<String, Arc<Account>>>>);

/// A user's share. Each value counts as one open call.
#[derive(Debug)]
pub struct Share {
    account: Arc<Account>,
    is_tenant: bool,
    heavy_call: Option<OwnedSemaphorePermit>,
}

#[derive(Debug)]
struct Account {
    /// When all turns so far will be paid off. Locked during a turn.
    paid_at: Arc<tokio::sync::Mutex<Instant>>,
    heavy_calls: Arc<Semaphore>,
}

/// The right to use the CPU. Its duration is charged when it is dropped, so nothing may be awaited
/// meanwhile.
#[derive(Debug)]
pub struct Turn {
    paid_at: OwnedMutexGuard<Instant>,
    started: Instant,
    extra_cost: Duration,
}

impl Shares {
    /// Counts a new call.
    ///
    /// # Errors
    /// `OVERLOADED` if the user has too many open calls.
    pub fn open(&self, user: &str, is_tenant: bool) -> Result<Share, Status> {
        let mut accounts = self.0.lock();
        let account = accounts.entry(user.into()).or_insert_with(|| {
            Arc::new(Account {
                paid_at: Arc::new(Instant::now().into()),
                heavy_calls: Arc::new(Semaphore::new(HEAVY_CALLS_MAX)),
            })
        });

        let limit = if is_tenant { TENANT_CALLS_MAX } else { CALLS_MAX };
        if Arc::strong_count(account) > limit {
            return Err(Reason::Overloaded.status(format!(
                "user {user} has {limit} open calls on this scheduler, which is the fixed limit; \
                 close some watches, logs or sessions"
            )));
        }

        Ok(Share { account: account.clone(), is_tenant, heavy_call: None })
    }
}

impl Share {
    /// Waits for a turn that costs `extra_cost` besides its duration. Returns `None` at once if the
    /// user needs none.
    pub async fn wait_for_turn(&self, extra_cost: Duration) -> Option<Turn> {
        if !self.is_tenant {
            return None;
        }

        let paid_at = self.account.paid_at.clone().lock_owned().await;
        if *paid_at > Instant::now() + BURST {
            sleep_until(*paid_at - BURST).await;
        }
        Some(Turn { paid_at, started: Instant::now(), extra_cost })
    }

    /// Counts this call as heavy.
    ///
    /// # Errors
    /// `OVERLOADED` if the user has too many. Waiting could deadlock, because they may share an
    /// HTTP/2 window.
    pub fn count_as_heavy(&mut self) -> Result<(), Status> {
        if self.heavy_call.is_none() {
            let permit = self.account.heavy_calls.clone().try_acquire_owned().map_err(|_| {
                Reason::Overloaded.status(format!(
                    "a user may have {HEAVY_CALLS_MAX} large requests, applies, copies and \
                     exports at once; retry later"
                ))
            })?;
            self.heavy_call = Some(permit);
        }
        Ok(())
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        let cost = self.started.elapsed() + self.extra_cost;
        *self.paid_at = self.started.max(*self.paid_at) + cost * TIME_DIVISOR;
    }
}

/// Returns what a request or a command of this size is charged.
pub fn cost_of_bytes(bytes: u64, mib_cost: Duration) -> Duration {
    mib_cost * u32::try_from(bytes >> 10).unwrap_or(u32::MAX) / 1024
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[tokio::test]
    async fn costly_turn_delays_only_its_tenant() {
        let shares = Shares::default();
        let users = [("busy", true), ("quiet", true), ("admin", false)];
        let [busy, quiet, admin] =
            users.map(|(user, is_tenant)| shares.open(user, is_tenant).unwrap());

        busy.wait_for_turn(Duration::from_hours(1)).await;
        admin.wait_for_turn(Duration::from_hours(1)).await;

        let has_turn = [busy, quiet, admin]
            .map(|share| share.wait_for_turn(CALL_COST).now_or_never().is_some());
        assert_eq!(has_turn, [false, true, true]);
    }
}
