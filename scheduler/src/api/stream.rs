//! Helpers for proxying gRPC streams between API clients and node agents.

use super::error::relayed;
use futures::{Stream, StreamExt, stream};
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use tonic::{Status, Streaming};

/// A boxed gRPC response stream.
pub(super) type ResponseStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

/// Holds the error that terminated a client's request stream.
#[derive(Debug, Clone, Default)]
pub(super) struct StreamErrorSlot(Arc<Mutex<Option<Status>>>);

impl StreamErrorSlot {
    /// Takes the error that terminated the client's request stream, if any.
    pub(super) fn take(&self) -> Option<Status> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).take()
    }

    fn set(&self, status: Status) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(status);
    }
}

/// Forwards a client's request stream to an agent until the stream fails or `check` rejects a message. The
/// returned [`StreamErrorSlot`] receives that error.
pub(super) fn forward_until_error<T: Send + 'static>(
    first: T,
    rest: impl Stream<Item = Result<T, Status>> + Send + 'static,
    mut check: impl FnMut(&T) -> Result<(), Status> + Send + 'static,
) -> (impl Stream<Item = T> + Send + 'static, StreamErrorSlot) {
    let broken = StreamErrorSlot::default();
    let noted = broken.clone();
    let rest = rest.scan(noted, move |noted, message| {
        let message = message.and_then(|message| check(&message).map(|()| message));
        let message = message.map_err(|status| noted.set(status)).ok();
        std::future::ready(message)
    });
    (stream::iter([first]).chain(rest), broken)
}

/// Chains a client's first message and remaining stream into one stream for an agent. If the client's stream
/// fails, the agent sees a normal end of stream.
pub(super) fn prepend<T: Send + 'static>(
    first: T,
    rest: Streaming<T>,
) -> impl Stream<Item = T> + Send + 'static {
    forward_until_error(first, rest, |_| Ok(())).0
}

/// Forwards a node agent's gRPC response stream, prefixing every error with the node name `from`.
pub(super) fn relay<T: Send + 'static>(
    responses: impl Stream<Item = Result<T, Status>> + Send + 'static,
    from: String,
) -> ResponseStream<T> {
    Box::pin(responses.map(move |answer| answer.map_err(|status| relayed(&status, &from))))
}
