//! Watches API objects for changes, reconnecting if the connection to the scheduler is lost.
//!
//! If the stream breaks, another scheduler resumes it after the last complete log index. If no
//! scheduler still has the log from that index, all objects are resent, preceded by
//! [`WatchEvent::Restarted`].

use std::ops::ControlFlow;
use std::time::Duration;

use dray_proto::v1::WatchEventType;
use futures::stream::TryStreamExt;
use tonic::{Code, Status};

use crate::client::{ATTEMPT_TIMEOUT, Client, RetryPolicy};
use crate::error::CallError;
use crate::kind::{Kind, Messages, Selection, WatchMessage};

/// Delay before reopening a broken watch stream. Short beside an election, yet a failing scheduler
/// isn't called in a tight loop.
const RECONNECT_DELAY: Duration = Duration::from_millis(200);

/// An event from a watch stream.
#[derive(Debug, PartialEq)]
pub enum WatchEvent<T> {
    /// A watched API object was added or modified. Holds its current state.
    Updated(T),
    /// A watched API object was removed, or no longer matches the selection. Only its name is
    /// reliable.
    Removed(T),
    /// The watch has delivered all API objects that existed when it started.
    Synced,
    /// The watch restarted and will resend all objects. Discard any state built from earlier
    /// events.
    Restarted,
}

/// A watch (stream of change events) on one kind of API object, which reconnects if the stream
/// breaks.
pub struct Watch<'a, T> {
    client: &'a Client,
    selection: Selection,
    stream: Option<Messages<T>>,
    /// Raft log index of the last completely received change, after which a broken watch resumes.
    /// Zero until the initial list has arrived.
    last_index: u64,
    synced: bool,
}

impl Client {
    /// Opens a watch, which first reports all existing objects of the selection.
    ///
    /// # Errors
    /// Fails like [`Client::call`] if no scheduler accepts the watch.
    pub async fn watch<T: Kind>(&self, selection: Selection) -> Result<Watch<'_, T>, CallError> {
        let mut watch =
            Watch { client: self, selection, stream: None, last_index: 0, synced: false };
        watch.stream = Some(watch.connect(RetryPolicy::FailFast).await?);
        Ok(watch)
    }

    /// Calls `judge` with an object's current state and after each change, until it breaks. The
    /// state is `None` while the object doesn't exist. Has no time limit.
    ///
    /// # Errors
    /// Fails if the watch can't be opened, or like [`Watch::next`] if it can't be continued.
    pub async fn watch_until<T: Kind, R>(
        &self,
        name: &str,
        mut judge: impl FnMut(Option<&T>) -> ControlFlow<R>,
    ) -> Result<R, CallError> {
        let mut watch = self.watch::<T>(Selection::filter(format!("name={name}"))).await?;
        let mut current = None;
        loop {
            match watch.next().await? {
                WatchEvent::Updated(object) => current = Some(object),
                WatchEvent::Removed(_) | WatchEvent::Restarted => current = None,
                WatchEvent::Synced => {}
            }

            // Until the initial list is complete, `None` doesn't mean that the object is missing.
            if watch.synced
                && let ControlFlow::Break(result) = judge(current.as_ref())
            {
                return Ok(result);
            }
        }
    }
}

impl<T: Kind> Watch<'_, T> {
    /// Waits for the next watch event, reconnecting if the stream breaks.
    ///
    /// # Errors
    /// Fails if a scheduler ends or refuses the watch with an error that isn't retryable, or if
    /// none responds to a reconnect within the client's timeout.
    pub async fn next(&mut self) -> Result<WatchEvent<T>, CallError> {
        loop {
            let Some(stream) = &mut self.stream else {
                match self.connect(RetryPolicy::UntilTimeout).await {
                    Ok(stream) => self.stream = Some(stream),
                    // This also clears `synced` if the log to resume from is gone.
                    Err(CallError::Refused(status)) => self.back_off_or_fail(*status).await?,
                    Err(error) => return Err(error),
                }

                // A watch that isn't synced can't resume: its initial list was incomplete, or the
                // scheduler no longer has the log. All objects are sent again, from index zero.
                if !self.synced {
                    self.last_index = 0;
                    return Ok(WatchEvent::Restarted);
                }

                continue;
            };

            match stream.try_next().await {
                Ok(Some(response)) => {
                    if let Some(change) = self.receive(response) {
                        return Ok(change);
                    }
                }
                Ok(None) => self.drop_stream_and_wait().await,
                Err(status) => self.back_off_or_fail(status).await?,
            }
        }
    }

    /// Whether the watch's client has no timeout set.
    pub fn is_endless(&self) -> bool {
        self.client.wait_limit().is_none()
    }

    /// Waits until a scheduler accepts the watch or rejects it with a non-retryable error.
    pub async fn until_served(&self) {
        loop {
            match self.connect(RetryPolicy::UntilTimeout).await {
                Err(CallError::Unreachable { .. }) => {}
                Err(CallError::Refused(status)) if Client::is_retryable(&status) => {}
                Ok(_) | Err(CallError::Refused(_)) => return,
            }
        }
    }

    fn receive(&mut self, (event, object, index): WatchMessage<T>) -> Option<WatchEvent<T>> {
        self.synced |= event == WatchEventType::Synced;
        self.last_index = self.last_index.max(index);
        match event {
            WatchEventType::Put => object.map(WatchEvent::Updated),
            WatchEventType::Deleted => object.map(WatchEvent::Removed),
            WatchEventType::Synced => Some(WatchEvent::Synced),
            WatchEventType::Unspecified => None,
        }
    }

    async fn drop_stream_and_wait(&mut self) {
        self.stream = None;
        tokio::time::sleep(RECONNECT_DELAY).await;
    }

    /// Handles a stream error: waits before reconnecting, or fails if the error isn't retryable.
    async fn back_off_or_fail(&mut self, status: Status) -> Result<(), CallError> {
        if status.code() == Code::OutOfRange {
            self.synced = false;
        } else if !Client::is_retryable(&status) {
            return Err(CallError::from(status));
        }
        self.drop_stream_and_wait().await;
        Ok(())
    }

    async fn connect(&self, retry: RetryPolicy) -> Result<Messages<T>, CallError> {
        let after_index = if self.synced { self.last_index } else { 0 };
        let open = |channel| T::watch(channel, self.selection.clone(), after_index);
        self.client.call_with(retry, Some(ATTEMPT_TIMEOUT), open).await
    }
}
