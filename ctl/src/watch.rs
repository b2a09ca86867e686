//! Watches API objects for changes, reconnecting if the connection to the scheduler is lost.
//!
//! If the stream breaks, another scheduler resumes it after the last complete log index. If no scheduler
//! still has the log from that index, all objects are resent, preceded by [`WatchEvent::Restarted`].

use crate::client::{Client, RetryPolicy};
use crate::error::{CallError, bail_usage};
use crate::object::{self, Object, ObjectKind};
use anyhow::Result;
use dray_proto::v1::watch_response::Object as Received;
use dray_proto::v1::{WatchRequest, WatchResponse};
use std::time::Duration;
use tonic::{Code, Status, Streaming};

/// Delay before reopening a broken watch stream.
const RECONNECT_DELAY: Duration = Duration::from_millis(200);

/// An event from a watch stream.
#[derive(Debug, PartialEq)]
pub(crate) enum WatchEvent {
    /// A watched API object was added or modified. Holds its current state.
    Updated(Object),
    /// A watched API object was removed. Holds its last state.
    Removed(Object),
    /// The watch has delivered all API objects that existed when it started.
    Synced,
    /// The watch restarted and will resend all objects. Discard any state built from earlier events.
    Restarted,
}

/// A watch (stream of change events) on one kind of API object, which reconnects if the stream breaks.
pub(crate) struct Watch<'a> {
    client: &'a Client,
    kind: ObjectKind,
    open: object::Watch,
    /// Selects the objects to watch.
    request: WatchRequest,
    stream: Option<Streaming<WatchResponse>>,
    /// Raft log index of the last completely received change, after which a broken watch resumes. Zero until
    /// the initial list has arrived.
    after: u64,
    synced: bool,
}

impl<'a> Watch<'a> {
    /// Opens a watch, which first reports all existing objects that match `selector`.
    pub(crate) async fn open(client: &'a Client, kind: ObjectKind, selector: &str) -> Result<Watch<'a>> {
        Watch::open_with(client, kind, WatchRequest { label_selector: selector.into(), ..Default::default() })
            .await
    }

    /// Opens a watch restricted to the given workloads or their tasks.
    pub(crate) async fn of_workloads(
        client: &'a Client,
        kind: ObjectKind,
        workloads: Vec<String>,
    ) -> Result<Watch<'a>> {
        Watch::open_with(client, kind, WatchRequest { workloads, ..Default::default() }).await
    }

    async fn open_with(client: &'a Client, kind: ObjectKind, request: WatchRequest) -> Result<Watch<'a>> {
        let Some(open) = kind.watch() else {
            bail_usage!("watching {} is not supported", kind.plural());
        };
        let mut watch = Watch { client, kind, open, request, stream: None, after: 0, synced: false };
        watch.stream = Some(watch.connect(RetryPolicy::FailFast).await?);
        Ok(watch)
    }

    /// Waits for the next watch event, reconnecting if the stream breaks.
    pub(crate) async fn next(&mut self) -> Result<WatchEvent, CallError> {
        loop {
            let Some(stream) = &mut self.stream else {
                match self.connect(RetryPolicy::UntilTimeout).await {
                    Ok(stream) => self.stream = Some(stream),
                    Err(CallError::Refused(status)) => self.handle_stream_error(*status).await?,
                    Err(error) => return Err(error),
                }
                if !self.synced {
                    self.after = 0;
                    return Ok(WatchEvent::Restarted);
                }
                continue;
            };
            match stream.message().await {
                Ok(Some(response)) => {
                    if let Some(change) = self.receive(response) {
                        return Ok(change);
                    }
                }
                Ok(None) => self.pause().await,
                Err(status) => self.handle_stream_error(status).await?,
            }
        }
    }

    /// Whether the watch has no time limit, i.e. `--timeout` wasn't given.
    pub(crate) fn is_endless(&self) -> bool {
        self.client.wait_limit().is_none()
    }

    /// Waits until a scheduler accepts the watch or rejects it with a non-retryable error.
    pub(crate) async fn until_served(&self) {
        loop {
            match self.connect(RetryPolicy::UntilTimeout).await {
                Err(CallError::Unreachable { .. }) => {}
                Err(CallError::Refused(status)) if Client::is_retryable(&status) => {}
                Ok(_) | Err(CallError::Refused(_)) => return,
            }
        }
    }

    fn receive(&mut self, response: WatchResponse) -> Option<WatchEvent> {
        if self.synced || matches!(response.object, Some(Received::Synced(_))) {
            self.after = self.after.max(response.index);
        }
        let object = match response.object? {
            Received::Synced(_) => {
                self.synced = true;
                return Some(WatchEvent::Synced);
            }
            object => self.kind.received(object)?,
        };
        Some(if response.removed { WatchEvent::Removed(object) } else { WatchEvent::Updated(object) })
    }

    async fn pause(&mut self) {
        self.stream = None;
        tokio::time::sleep(RECONNECT_DELAY).await;
    }

    /// Handles a stream error: waits before reconnecting, or fails if the error isn't retryable.
    async fn handle_stream_error(&mut self, status: Status) -> Result<(), CallError> {
        if status.code() == Code::OutOfRange {
            self.synced = false;
        } else if !Client::is_retryable(&status) {
            return Err(CallError::from(status));
        }
        self.pause().await;
        Ok(())
    }

    async fn connect(&self, retry: RetryPolicy) -> Result<Streaming<WatchResponse>, CallError> {
        let after_index = if self.synced { self.after } else { 0 };
        let open = |channel| (self.open)(channel, WatchRequest { after_index, ..self.request.clone() });
        self.client.call_with(retry, Some(crate::client::ATTEMPT_TIMEOUT), open).await
    }
}
