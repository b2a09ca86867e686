//! Follows changes of objects, also when the scheduler that sends them is lost.
//!
//! If the stream breaks, another scheduler continues it after the last complete
//! index. If no scheduler has the log from there on, it sends all objects again.
//! [`Change::Restarted`] announces that.

use crate::client::{Client, Patience};
use crate::error::{CallError, Usage};
use crate::object::{self, Kind, Object};
use dray_proto::v1::watch_response::Object as Received;
use dray_proto::v1::{WatchRequest, WatchResponse};
use std::time::Duration;
use tonic::{Code, Status, Streaming};

/// How long to wait before a broken stream is opened again.
const PAUSE: Duration = Duration::from_millis(200);

/// What a watch reports.
#[derive(Debug, PartialEq)]
pub(crate) enum Change {
    /// An object as it is now: it is new, or has changed.
    Now(Object),
    /// An object that was removed, as it was last.
    Removed(Object),
    /// All objects that existed at the beginning were reported.
    Synced,
    /// All objects are reported again. Forget what was reported before.
    Restarted,
}

/// A stream of changes of one kind of object.
pub(crate) struct Watch<'a> {
    client: &'a Client,
    kind: Kind,
    open: object::Watch,
    selector: String,
    /// The workloads that are watched, or whose tasks are. If the list is empty, all objects of the kind are watched.
    workloads: Vec<String>,
    stream: Option<Streaming<WatchResponse>>,
    /// The index of the last change that was received completely; zero before the first sync.
    after: u64,
    synced: bool,
}

impl<'a> Watch<'a> {
    /// Opens the stream. It begins with all objects that exist.
    pub(crate) async fn open(client: &'a Client, kind: Kind, selector: &str) -> anyhow::Result<Watch<'a>> {
        Watch::open_some(client, kind, selector, Vec::new()).await
    }

    /// Opens the stream of some workloads, or of their tasks.
    pub(crate) async fn of_workloads(
        client: &'a Client,
        kind: Kind,
        workloads: Vec<String>,
    ) -> anyhow::Result<Watch<'a>> {
        Watch::open_some(client, kind, "", workloads).await
    }

    async fn open_some(
        client: &'a Client,
        kind: Kind,
        selector: &str,
        workloads: Vec<String>,
    ) -> anyhow::Result<Watch<'a>> {
        let Some(open) = kind.watch() else {
            return Err(Usage(format!("{} can't be watched", kind.plural())).into());
        };
        let selector = selector.to_owned();
        let mut watch =
            Watch { client, kind, open, selector, workloads, stream: None, after: 0, synced: false };
        watch.stream = Some(watch.connect(Patience::Short).await?);
        Ok(watch)
    }

    /// Waits for the next change.
    pub(crate) async fn next(&mut self) -> Result<Change, CallError> {
        loop {
            let Some(stream) = &mut self.stream else {
                match self.connect(Patience::Long).await {
                    Ok(stream) => self.stream = Some(stream),
                    Err(CallError::Refused(refusal)) => self.broken(*refusal.0).await?,
                    Err(error) => return Err(error),
                }
                if !self.synced {
                    self.after = 0;
                    return Ok(Change::Restarted);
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
                Err(status) => self.broken(status).await?,
            }
        }
    }

    /// Whether the user has set no limit to the waiting.
    pub(crate) fn is_endless(&self) -> bool {
        self.client.wait_limit().is_none()
    }

    /// Waits until a scheduler would serve the watch, or refuses it for good.
    pub(crate) async fn until_served(&self) {
        loop {
            match self.connect(Patience::Long).await {
                Err(CallError::NoAnswer { .. }) => {}
                Err(CallError::Refused(refusal)) if Client::may_try_again(&refusal.0) => {}
                Ok(_) | Err(CallError::Refused(_)) => return,
            }
        }
    }

    fn receive(&mut self, response: WatchResponse) -> Option<Change> {
        if self.synced || matches!(response.object, Some(Received::Synced(_))) {
            self.after = self.after.max(response.index);
        }
        let object = match response.object? {
            Received::Synced(_) => {
                self.synced = true;
                return Some(Change::Synced);
            }
            object => self.kind.received(object)?,
        };
        Some(if response.removed { Change::Removed(object) } else { Change::Now(object) })
    }

    async fn pause(&mut self) {
        self.stream = None;
        tokio::time::sleep(PAUSE).await;
    }

    /// Waits before a broken stream is opened again; fails if that makes no sense.
    async fn broken(&mut self, status: Status) -> Result<(), CallError> {
        if status.code() == Code::OutOfRange {
            self.synced = false;
        } else if !Client::may_try_again(&status) {
            return Err(CallError::Refused(status.into()));
        }
        self.pause().await;
        Ok(())
    }

    async fn connect(&self, patience: Patience) -> Result<Streaming<WatchResponse>, CallError> {
        let after_index = if self.synced { self.after } else { 0 };
        let request = || WatchRequest {
            label_selector: self.selector.clone(),
            after_index,
            workloads: self.workloads.clone(),
        };
        let open = |channel| (self.open)(channel, request());
        self.client.call_with(patience, Some(crate::client::ATTEMPT), open).await
    }
}
