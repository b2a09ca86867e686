//! Hands each page stream to the migration that it belongs to.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::{Context as _, Result, bail};
use dray_model::NodeName;
use dray_model::ids::MigrationId;
use dray_pki::tls::{Connection, Peer};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::transfer::{PageStreamReader, Pages, STALL_TIMEOUT};

type Expected = BTreeMap<(MigrationId, NodeName), oneshot::Sender<PageStreamReader>>;

/// The incoming migrations whose sources may still open a page stream. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(crate) struct PageStreams(Arc<Mutex<Expected>>);

/// A migration's page stream, which its source may not have opened yet.
pub(super) struct IncomingPages {
    arrival: oneshot::Receiver<PageStreamReader>,
    stream: Option<PageStreamReader>,
}

impl PageStreams {
    /// Lets `source` open one stream.
    pub(super) fn allow_stream(&self, migration: MigrationId, source: &NodeName) -> IncomingPages {
        let (sender, arrival) = oneshot::channel();
        let mut expected = self.0.lock();
        expected.retain(|_, other| !other.is_closed());
        expected.insert((migration, source.clone()), sender);
        IncomingPages { arrival, stream: None }
    }

    pub(crate) async fn accept(self, connection: Connection) {
        if let Err(error) = self.deliver(connection).await {
            tracing::warn!("refused a page stream: {error:#}");
        }
    }

    async fn deliver(&self, connection: Connection) -> Result<()> {
        let Ok(Peer::Node(source)) =
            connection.peer().as_ref().map(|certificate| certificate.peer.clone())
        else {
            bail!("the caller is not a node");
        };
        let (stream, migration) = PageStreamReader::accept(connection).await?;

        let _has_ended = self.claim(migration, &source)?.send(stream);
        Ok(())
    }

    fn claim(
        &self,
        migration: MigrationId,
        source: &NodeName,
    ) -> Result<oneshot::Sender<PageStreamReader>> {
        let waiting = self.0.lock().remove(&(migration, source.clone()));
        waiting.with_context(|| format!("{source} is not the source of {migration}"))
    }
}

impl IncomingPages {
    /// Returns `None` at the end of a series. Must not be called again after an error.
    pub(super) async fn next(&mut self) -> Result<Option<Pages>> {
        let stream = match &mut self.stream {
            Some(stream) => stream,
            None => self.stream.insert(
                timeout(STALL_TIMEOUT, &mut self.arrival).await.context("no page stream")??,
            ),
        };
        stream.next().await.context("the page stream has failed")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_source_gets_one_stream() {
        let [source, other] = ["node-1", "node-2"].map(|name| name.parse::<NodeName>().unwrap());
        let streams = PageStreams::default();
        let _incoming = streams.allow_stream(MigrationId(1), &source);

        assert!(streams.claim(MigrationId(1), &other).is_err());
        assert!(streams.claim(MigrationId(2), &source).is_err());
        assert!(streams.claim(MigrationId(1), &source).is_ok());
        assert!(streams.claim(MigrationId(1), &source).is_err());
    }
}
