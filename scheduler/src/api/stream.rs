//! Helpers for producing gRPC streams, and for proxying them between API clients and node agents.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use dray_model::NodeName;
use dray_proto::rpc::{Payload, Streaming};
use futures::{Stream, StreamExt, stream};
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Response, Status};

use super::error::relayed;
use crate::cluster::RpcResult;

/// A boxed gRPC response stream.
pub(super) type ResponseStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

/// Maximum number of responses that are queued for a slow client. Two let one be prepared while
/// another is sent, and more would only take memory.
const QUEUE_LEN: usize = 2;
/// How long a client may send nothing. It may be waiting for a slow backup repository. The same as
/// a backup's `IDLE_TIMEOUT`.
const UPLOAD_IDLE_TIMEOUT: Duration = Duration::from_secs(600);

/// The sending half of a response stream.
pub(super) struct Sender<T>(mpsc::Sender<Result<T, Status>>);

impl<T> Sender<T> {
    pub(super) async fn send(&self, message: T) -> Result<(), Status> {
        self.0.send(Ok(message)).await.map_err(|_| Status::cancelled("the client has disconnected"))
    }

    /// Drops the message if the client is behind.
    pub(super) fn send_unless_full(&self, message: T) {
        let _ = self.0.try_send(Ok(message));
    }
}

/// Returns the stream of what `producer` sends, followed by its error if it fails. The producer is
/// canceled when the client disconnects.
pub(super) fn produce<T: Send + 'static, F>(
    producer: impl FnOnce(Sender<T>) -> F,
) -> Response<ResponseStream<T>>
where
    F: Future<Output = Result<(), Status>> + Send + 'static,
{
    let (queue, responses) = mpsc::channel(QUEUE_LEN);
    let producing = producer(Sender(queue.clone()));
    let task = tokio::spawn(async move {
        tokio::select! {
            ended = producing => {
                if let Err(status) = ended {
                    // Sending fails only if the client has disconnected.
                    let _ = queue.send(Err(status)).await;
                }
            }
            () = queue.closed() => {}
        }
    });

    // A producer that has panicked or was dropped at shutdown must not look as if it had finished.
    let error_if_interrupted = stream::once(task).filter_map(|joined| {
        std::future::ready(match joined {
            Ok(()) => None,
            Err(_) => Some(Err(Status::unavailable("the scheduler has interrupted the stream"))),
        })
    });
    Response::new(Box::pin(ReceiverStream::new(responses).chain(error_if_interrupted)))
}

/// Holds the error that terminated a client's request stream.
#[derive(Debug, Clone, Default)]
pub(super) struct StreamErrorSlot(Arc<Mutex<Option<Status>>>);

impl StreamErrorSlot {
    /// Returns the result of an upload to the agent on `node`. An error in the client's stream
    /// takes precedence over the agent's response, because the agent only saw a truncated upload.
    pub(super) fn finish<T>(self, response: RpcResult<T>, node: &NodeName) -> Result<T, Status> {
        self.0.lock().take().map_or(Ok(()), Err)?;
        response.map(Response::into_inner).map_err(|status| relayed(&status, node.as_str()))
    }
}

/// Forwards a client's request stream to an agent until the stream fails or stalls, or `check`
/// rejects a message. The returned [`StreamErrorSlot`] receives that error.
pub(super) fn forward_until_error<T: Send + 'static>(
    first: T,
    rest: impl Stream<Item = Result<T, Status>> + Send + 'static,
    mut check: impl FnMut(&T) -> Result<(), Status> + Send + 'static,
) -> (impl Stream<Item = T> + Send + 'static, StreamErrorSlot) {
    let broken = StreamErrorSlot::default();
    let rest =
        unless_stalled(rest, UPLOAD_IDLE_TIMEOUT).scan(broken.clone(), move |noted, message| {
            let message = message.and_then(|message| check(&message).map(|()| message));
            std::future::ready(message.map_err(|status| *noted.0.lock() = Some(status)).ok())
        });
    (stream::iter([first]).chain(rest), broken)
}

fn unless_stalled<T>(
    upload: impl Stream<Item = Result<T, Status>>,
    timeout: Duration,
) -> impl Stream<Item = Result<T, Status>> {
    tokio_stream::StreamExt::timeout(upload, timeout).map(|message| {
        message.unwrap_or_else(|_| Err(Status::deadline_exceeded("the upload has stalled")))
    })
}

/// Chains a client's first message and remaining stream into one stream for an agent. If the
/// client's stream fails, the agent sees a normal end of stream.
pub(super) fn prepend<T: Payload>(first: T, rest: Streaming<T>) -> impl Stream<Item = T> + Send {
    stream::iter([first]).chain(tokio_stream::StreamExt::map_while(rest, Result::ok))
}

/// Forwards a node agent's gRPC response stream, prefixing every error with the node name `from`.
pub(super) fn prefix_errors_with_node<T: Send + 'static>(
    responses: impl Stream<Item = Result<T, Status>> + Send + 'static,
    from: String,
) -> ResponseStream<T> {
    Box::pin(responses.map(move |response| response.map_err(|status| relayed(&status, &from))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn stream_ends_cleanly_only_if_its_producer_has_finished() {
        for panics in [false, true] {
            let responses = produce(|out| async move {
                out.send(1).await?;
                assert!(!panics);
                Ok(())
            });
            let all: Vec<_> = responses.into_inner().map(|response| response.ok()).collect().await;
            assert_eq!(all, if panics { vec![Some(1), None] } else { vec![Some(1)] });
        }
    }

    #[tokio::test]
    async fn stalled_upload_fails() {
        let upload = unless_stalled(
            stream::iter([Ok(1)]).chain(stream::pending()),
            Duration::from_millis(1),
        );
        let all: Vec<_> =
            upload.take(2).map(|message| message.map_err(|status| status.code())).collect().await;
        assert_eq!(all, [Ok(1), Err(tonic::Code::DeadlineExceeded)]);
    }
}
