//! Lease rules: how long containers may run without contact with a leader.
//!
//! A task that is rescheduled when its node is lost runs under a lease. The leader declares a node lost only
//! after a timeout longer than the lease, counted from the last heartbeat that it acknowledged. The lease is
//! counted from when that heartbeat was *sent*. So the lease always expires, and the container's shim freezes
//! it, before another node may start the task.
//!
//! When all schedulers are down, nothing can be rescheduled, and containers must keep running. An agent
//! without a leader therefore queries the other agents before its lease expires. If more than half of all
//! nodes (itself included) respond, and none has heard from a leader for three quarters of a lease, there is
//! no leader and the agent renews its own lease.
//!
//! Self-renewal is safe because a leader declares nodes lost only after it has been in contact with at least
//! half of them for longer than a lease, with no gap of half a lease. Any majority includes one of those
//! nodes, which reports that contact. Only a leader can renew an expired lease, because the task may already
//! run elsewhere.

use std::time::Duration;

/// Returns when a lease expires, on the same clock as `sent_ms`, the send time of the last acknowledged
/// heartbeat.
pub fn expiry_ms(lease: Duration, sent_ms: u64) -> u64 {
    sent_ms.saturating_add(u64::try_from(lease.as_millis()).unwrap_or(u64::MAX))
}

/// Whether a task's lease (its time-limited right to run) is in its last quarter. The node agent must then
/// ask the other nodes whether they have heard from a leader.
pub fn is_expiring(lease: Duration, remaining: Duration) -> bool {
    !remaining.is_zero() && remaining <= lease / 4
}

/// Whether the other nodes' responses show that the cluster has no leader.
///
/// `responses` has one entry per *other* node: `None` if the node didn't respond, otherwise the time since
/// its last contact with a leader, if it ever had one.
pub fn is_outage(lease: Duration, responses: &[Option<Option<Duration>>]) -> bool {
    let all = responses.len() + 1;
    let reached = responses.iter().flatten().count() + 1;
    let silent = |age: &Option<Duration>| age.is_none_or(|age| age >= lease / 4 * 3);
    2 * reached > all && responses.iter().flatten().all(silent)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outage_requires_unanimous_quorum() {
        let lease = Duration::from_secs(10);
        let (old, new) = (Some(Some(Duration::from_millis(7_500))), Some(Some(Duration::from_secs(7))));
        let table: [(&[Option<Option<Duration>>], bool); 7] = [
            (&[], true),
            (&[None], false),
            (&[Some(None)], true),
            (&[old, None], true),
            (&[old, new], false),
            (&[old, None, None], false),
            (&[old, old, None, None], true),
        ];
        for (answers, outage) in table {
            assert_eq!(is_outage(lease, answers), outage, "{answers:?}");
        }
    }

    #[test]
    fn expired_lease_is_not_expiring() {
        let lease = Duration::from_secs(8);
        let expiring = |seconds| is_expiring(lease, Duration::from_secs(seconds));
        assert_eq!([0, 1, 2, 3, 8].map(expiring), [false, true, true, false, false]);
    }

    #[test]
    fn lease_starts_at_heartbeat_send_time() {
        let lease = Duration::from_secs(10);
        assert_eq!(expiry_ms(lease, 1_000), 11_000);
        assert_eq!(expiry_ms(Duration::MAX, 1_000), u64::MAX);
    }
}
