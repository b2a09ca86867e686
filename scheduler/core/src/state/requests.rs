//! Request deduplication: caches the replies to recent requests, so that a retried request isn't applied
//! twice.

use super::edit_all;
use crate::outcome::Reply;
use crate::refusal::Refusal;
use imbl::{OrdMap, Vector};
use serde::{Deserialize, Serialize};

/// Number of replies cached for deduplicating retried API requests. At 100 writes per second, this covers
/// more than a minute.
pub const REQUESTS_KEPT: usize = 8192;

/// The replies to the most recent successful API requests, so that a retry isn't applied twice. Rejected
/// requests aren't cached: they changed nothing and are safe to retry.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplyCache {
    order: Vector<String>,
    replies: OrdMap<String, CachedReply>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct CachedReply {
    /// Digest of the operation, to detect a request ID that is reused for a different operation.
    digest: u64,
    reply: Reply,
}

impl ReplyCache {
    /// Returns the reply if the same request has already succeeded, and refuses an ID that a different
    /// request has used.
    pub(crate) fn look_up(&self, id: &str, digest: u64) -> Result<Option<&Reply>, Refusal> {
        match self.replies.get(id) {
            Some(known) if known.digest != digest => Err(Refusal::RequestIdReused { id: id.to_owned() }),
            known => Ok(known.map(|known| &known.reply)),
        }
    }

    /// Clears the cached replies, but keeps which requests succeeded.
    pub(super) fn clear_replies(&mut self) {
        edit_all(&mut self.replies, |known| known.reply = Reply::Done);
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
