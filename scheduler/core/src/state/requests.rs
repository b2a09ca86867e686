//! Request deduplication: caches the replies to recent requests, so that a retried request isn't
//! applied twice.

use std::sync::Arc;

use imbl::OrdMap;
use serde::{Deserialize, Serialize};

use super::edit_all;
use crate::outcome::Reply;
use crate::refusal::Refusal;

/// Number of replies cached, where each step of a transaction counts as one. At 100 writes per
/// second, this covers more than a minute.
pub const REQUESTS_KEPT: u64 = 8192;
/// Maximum size of the warnings in a cached reply. A retry doesn't get the rest. Small, so that
/// [`REQUESTS_KEPT`] replies have at most 4 MiB of them.
const WARNING_BYTES_KEPT: usize = 512;

/// The replies to the most recent successful API requests. Rejected requests aren't cached: they
/// changed nothing and are safe to retry.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplyCache {
    replies: OrdMap<Arc<str>, Arc<CachedReply>>,
    users: OrdMap<Arc<str>, UserRequests>,
    weight: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct CachedReply {
    /// Digest of the operation, to detect a request ID that is reused for a different operation.
    digest: u64,
    reply: Reply,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct UserRequests {
    /// The requests' IDs by their log index.
    ids: OrdMap<u64, Arc<str>>,
    weight: u64,
}

/// A request that has been applied.
#[derive(Clone, Copy)]
pub(crate) struct AppliedRequest<'a> {
    pub(crate) id: &'a str,
    pub(crate) user: &'a str,
    pub(crate) index: u64,
    pub(crate) digest: u64,
}

impl ReplyCache {
    /// Returns the reply if the same request has already succeeded, and refuses an ID that a
    /// different request has used.
    pub(crate) fn look_up(&self, id: &str, digest: u64) -> Result<Option<&Reply>, Refusal> {
        match self.replies.get(id) {
            Some(known) if known.digest != digest => {
                Err(Refusal::RequestIdReused { id: id.to_owned() })
            }
            known => Ok(known.map(|known| &known.reply)),
        }
    }

    /// Whether a request with this ID has succeeded.
    pub(super) fn contains(&self, id: &str) -> bool {
        self.replies.contains_key(id)
    }

    /// Clears the cached replies, but keeps which requests succeeded.
    pub(super) fn clear_replies(&mut self) {
        edit_all(&mut self.replies, |known| Arc::make_mut(known).reply = Reply::Done);
    }

    pub(crate) fn remember(&mut self, request: AppliedRequest<'_>, mut reply: Reply) {
        let weight = weight_of(&reply);
        while self.weight + weight > REQUESTS_KEPT && self.evict(request.index).is_some() {}

        let id = Arc::<str>::from(request.id);
        let own = self.users.entry(request.user.into()).or_default();
        own.ids.insert(request.index, id.clone());
        own.weight += weight;
        self.weight += weight;

        drop_long_warnings(&mut reply);
        self.replies.insert(id, Arc::new(CachedReply { digest: request.digest, reply }));
    }

    /// Removes the oldest reply of the user whose replies are most and oldest. So a busy user can't
    /// push out the recent replies of the others, and those of an idle one don't stay forever.
    fn evict(&mut self, index: u64) -> Option<()> {
        let oldest = self
            .users
            .iter()
            .filter_map(|(user, own)| Some((user, own.ids.get_min()?.0, own.weight)));
        let (user, first, _) = oldest.max_by_key(|(_, first, weight)| {
            index.saturating_sub(*first).saturating_mul(*weight)
        })?;
        let user = user.clone();

        let own = self.users.get_mut(&user)?;
        let weight = weight_of(&self.replies.remove(&own.ids.remove(&first)?)?.reply);
        own.weight -= weight;
        self.weight -= weight;
        if own.ids.is_empty() {
            self.users.remove(&user);
        }
        Some(())
    }
}

#[expect(clippy::wildcard_enum_match_arm, reason = "no other reply grows with its request")]
fn weight_of(reply: &Reply) -> u64 {
    match reply {
        Reply::Transaction { replies } => replies.len().max(1) as u64,
        Reply::Migrations { ids } => ids.len().max(1) as u64,
        _ => 1,
    }
}

fn drop_long_warnings(reply: &mut Reply) {
    if let Reply::Transaction { replies } = reply {
        for nested in replies {
            drop_long_warnings(nested);
        }
    }

    if let Reply::Workload { warnings, .. } | Reply::Secret { effects: warnings, .. } = reply {
        let mut bytes = 0;
        warnings.retain(|warning| {
            bytes += warning.len();
            bytes <= WARNING_BYTES_KEPT
        });
        warnings.shrink_to_fit();
    }
}

#[cfg(test)]
mod tests {
    use dray_model::limits::stored_bytes;

    use super::*;
    use crate::outcome::WorkloadChange;

    #[test]
    fn busy_user_neither_grows_cache_nor_evicts_others() {
        let mut cache = ReplyCache::default();
        cache.remember(
            AppliedRequest { id: "quiet/1", user: "quiet", index: 1, digest: 0 },
            Reply::Done,
        );

        let step = Reply::Workload {
            change: WorkloadChange::Updated,
            warnings: vec!["w".repeat(500); 20],
        };
        for index in 2..300 {
            let request =
                AppliedRequest { id: &format!("busy/{index}"), user: "busy", index, digest: 0 };
            cache.remember(request, Reply::Transaction { replies: vec![step.clone(); 100] });
        }

        assert!(
            cache.contains("quiet/1") && cache.contains("busy/299") && !cache.contains("busy/2")
        );
        assert!(stored_bytes(&cache) < REQUESTS_KEPT * 1024);
    }
}
