//! Request deduplication: caches the replies to recent requests, so that a retried request isn't applied
//! twice.

use crate::outcome::Reply;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};

/// Number of replies cached for deduplicating retried API requests. At 100 writes per second, this covers
/// more than a minute.
pub const REQUESTS_KEPT: usize = 8192;

/// The replies to the most recent successful API requests, so that a retry isn't applied twice. Rejected
/// requests aren't cached: they changed nothing and are safe to retry.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplyCache {
    order: VecDeque<String>,
    replies: BTreeMap<String, CachedReply>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct CachedReply {
    /// Digest of the operation, to detect a request ID that is reused for a different operation.
    digest: u64,
    reply: Reply,
}

/// The result of looking up a request ID in the reply cache.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum RequestLookup<'a> {
    /// No cached reply has this request ID, so the request counts as new.
    New,
    /// The same request has already succeeded with this reply.
    Repeated(&'a Reply),
    /// A different request has already used this ID.
    Reused,
}

impl ReplyCache {
    pub(crate) fn look_up(&self, id: &str, digest: u64) -> RequestLookup<'_> {
        match self.replies.get(id) {
            None => RequestLookup::New,
            Some(known) if known.digest == digest => RequestLookup::Repeated(&known.reply),
            Some(_) => RequestLookup::Reused,
        }
    }

    /// Clears the cached replies, but keeps which requests succeeded.
    pub(super) fn clear_replies(&mut self) {
        self.replies.values_mut().for_each(|known| known.reply = Reply::Done);
    }

    pub(crate) fn remember(&mut self, id: &str, digest: u64, reply: Reply) {
        if self.order.len() == REQUESTS_KEPT
            && let Some(oldest) = self.order.pop_front()
        {
            self.replies.remove(&oldest);
        }
        self.order.push_back(id.to_owned());
        self.replies.insert(id.to_owned(), CachedReply { digest, reply });
    }
}
