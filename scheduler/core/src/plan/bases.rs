//! Discards the unused bases of volumes, when their space is needed or they are unlikely to be
//! used.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use super::Plan;
use crate::command::Op;
use crate::state::State;

/// How long a base is kept, unless a maintenance is still open. Balances the disk space against the
/// chance that the task returns.
const BASE_LIFETIME_MS: u64 = 24 * 3_600_000;

/// Discards the unused bases that have expired or whose space is needed. A base is an outdated copy
/// of a volume, kept so that a later migration to its node has less to send.
pub(super) fn plan_discards(state: &State, now_ms: u64, plan: &mut Plan) {
    let mut unused = Vec::new();
    for volume in state.volumes().records().values() {
        for base in &volume.bases {
            if let Some(since_ms) = base.unused_since_ms
                && let Some(node) = state.node(&base.node)
            {
                unused.push((since_ms, volume, node));
            }
        }
    }

    // Unused bases reserve no disk space, so they must fit into their node's unreserved space. Hand
    // that space out to the most recently used bases first, and discard those that don't fit.
    unused.sort_by_key(|(since_ms, ..)| Reverse(*since_ms));

    let mut free_bytes_by_node = BTreeMap::new();
    for (since_ms, volume, node) in unused {
        let free_bytes =
            free_bytes_by_node.entry(&node.name).or_insert_with(|| state.free(node).disk_bytes);
        // No base expires while a rolling maintenance is unfinished.
        let has_expired = now_ms.saturating_sub(since_ms) >= BASE_LIFETIME_MS
            && state.open_maintenance().is_none();
        let discard = Op::DiscardBase { id: volume.id.clone(), node: node.name.clone() };

        if node.disk_pressure || volume.reserved_bytes > *free_bytes {
            plan.push(discard, "its disk space is needed");
        } else if has_expired {
            plan.push(discard, "it has expired");
        } else {
            *free_bytes -= volume.reserved_bytes;
        }
    }
}
