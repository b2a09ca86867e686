//! Streams of answers, and what ends them.

use super::error::relayed;
use futures::{Stream, StreamExt, stream};
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use tonic::{Status, Streaming};

/// A stream of answers.
pub(super) type Boxed<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

/// Why a user's stream broke off.
#[derive(Debug, Clone, Default)]
pub(super) struct Broken(Arc<Mutex<Option<Status>>>);

impl Broken {
    /// The error, if there was one.
    pub(super) fn take(&self) -> Option<Status> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).take()
    }

    fn set(&self, status: Status) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(status);
    }
}

/// A user's messages as a stream to an agent. It ends where the user's broke
/// off or `check` refused one, and the second value knows whether that was so.
pub(super) fn until_broken<T: Send + 'static>(
    first: T,
    rest: impl Stream<Item = Result<T, Status>> + Send + 'static,
    mut check: impl FnMut(&T) -> Result<(), Status> + Send + 'static,
) -> (impl Stream<Item = T> + Send + 'static, Broken) {
    let broken = Broken::default();
    let noted = broken.clone();
    let rest = rest.scan(noted, move |noted, message| {
        let message = message.and_then(|message| check(&message).map(|()| message));
        let message = message.map_err(|status| noted.set(status)).ok();
        std::future::ready(message)
    });
    (stream::iter([first]).chain(rest), broken)
}

/// A user's first message and the others as one stream to an agent. If the user's stream breaks, the agent's ends as if the user
/// had closed it.
pub(super) fn joined<T: Send + 'static>(
    first: T,
    rest: Streaming<T>,
) -> impl Stream<Item = T> + Send + 'static {
    until_broken(first, rest, |_| Ok(())).0
}

/// An agent's answers as our own, with its name at every error.
pub(super) fn relay<T: Send + 'static>(
    answers: impl Stream<Item = Result<T, Status>> + Send + 'static,
    from: String,
) -> Boxed<T> {
    Box::pin(answers.map(move |answer| answer.map_err(|status| relayed(&status, &from))))
}
