//! Sends a user's signal to a container's main process.

use std::collections::VecDeque;
use std::sync::Arc;

use dray_model::signal::signal_number;
use dray_proto::status::Reason;
use dray_proto::v1::{SignalRequest, SignalResponse};
use dray_runtime::Container;
use parking_lot::Mutex;
use tonic::Status;

use crate::machine::blocking;
use crate::rpc;
use crate::serve::AgentService;
use crate::serve::selected::SelectedContainer;

/// A client retries within seconds, and each signal takes a Raft write for its audit event first.
const REQUESTS_KEPT: usize = 1024;

/// Whether a request's signal has been sent. Each attempt holds the lock until it knows.
type IsSent = Arc<tokio::sync::Mutex<bool>>;

/// The latest signal requests, oldest first, so that a retry sends no second signal.
#[derive(Debug, Clone, Default)]
pub(crate) struct SentSignals(Arc<Mutex<VecDeque<(SignalRequest, IsSent)>>>);

impl SentSignals {
    /// Waits for the request's earlier attempts, and runs `send` unless one of them has succeeded.
    async fn send_once(
        &self,
        request: &SignalRequest,
        send: impl FnOnce() -> Result<(), Status> + Send + 'static,
    ) -> Result<(), Status> {
        let mut is_sent = self.remember(request).lock_owned().await;
        if *is_sent {
            return Ok(());
        }

        // The thread takes over the lock, because it goes on if the RPC is canceled.
        let sending = blocking(move || {
            let result = send();
            *is_sent = result.is_ok();
            Ok(result)
        });
        sending.await.map_err(rpc::internal)?
    }

    fn remember(&self, request: &SignalRequest) -> IsSent {
        let mut requests = self.0.lock();
        if let Some((_, is_sent)) = requests.iter().find(|(other, _)| other == request) {
            return Arc::clone(is_sent);
        }

        if requests.len() == REQUESTS_KEPT {
            requests.pop_front();
        }
        let is_sent = IsSent::default();
        requests.push_back((request.clone(), Arc::clone(&is_sent)));
        is_sent
    }
}

/// Sends the signal, unless this request is a retry of one that was sent. With `validate_only`,
/// only checks that the container is running.
pub(super) async fn signal(
    agent: &AgentService,
    request: &SignalRequest,
) -> Result<SignalResponse, Status> {
    let number = signal_number(&request.signal).map_err(rpc::invalid_argument)?;
    let chosen = SelectedContainer::find(agent, &request.task, &request.container)?;
    let container = chosen.running(agent).await;

    if request.validate_only {
        return container.map(|_| SignalResponse {});
    }

    // A retry must succeed even if its first attempt has ended the container, so an error in
    // `container` counts only if the signal has yet to be sent.
    agent.sent_signals.send_once(request, move || send(&container?, number)).await?;
    Ok(SignalResponse {})
}

fn send(container: &Container, number: i32) -> Result<(), Status> {
    let state = container.signal(number).map_err(anyhow::Error::from).map_err(rpc::internal)?;

    // The scheduler has checked that nothing freezes the task, but that may have changed since.
    if state.paused {
        return Err(Reason::TaskBusy.status(
            "the task had just been frozen when the signal arrived, so it may never receive it",
        ));
    }

    Ok(())
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::sync::mpsc;

    use futures::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn retry_succeeds_only_if_an_attempt_has() {
        for first_result in [Ok(()), Err(Status::internal("the first attempt failed"))] {
            let is_sent = first_result.is_ok();
            let signals = SentSignals::default();
            let request = SignalRequest::default();
            let (finish, result) = mpsc::channel::<Result<(), Status>>();

            // The first call is canceled while its thread is still sending.
            let first = signals.send_once(&request, move || result.recv().unwrap());
            assert!(first.now_or_never().is_none());

            let fail = || Err(Status::internal("the retry failed"));
            let mut retry = pin!(signals.send_once(&request, fail));
            assert!(retry.as_mut().now_or_never().is_none());

            finish.send(first_result).unwrap();
            assert_eq!(retry.await.is_ok(), is_sent);
        }
    }
}
