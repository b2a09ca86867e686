//! Sends a user's signal to a container's main process.

use std::collections::VecDeque;
use std::sync::Arc;

use dray_model::signal::signal_number;
use dray_proto::status::Reason;
use dray_proto::v1::{SignalRequest, SignalResponse};
use dray_runtime::Container;
use parking_lot::Mutex;
use tonic::Status;

use crate::rpc;
use crate::serve::AgentService;
use crate::serve::selected::SelectedContainer;

/// A client retries within seconds, and each signal takes a Raft write for its audit event first.
const REQUESTS_KEPT: usize = 1024;

/// The latest signal requests, oldest first, so that a retry sends no second signal.
#[derive(Debug, Clone, Default)]
pub(crate) struct SentSignals(Arc<Mutex<VecDeque<SignalRequest>>>);

impl SentSignals {
    /// Remembers a request. Returns whether it is new.
    fn insert(&self, request: &SignalRequest) -> bool {
        let mut sent = self.0.lock();
        if sent.contains(request) {
            return false;
        }

        if sent.len() == REQUESTS_KEPT {
            sent.pop_front();
        }
        sent.push_back(request.clone());
        true
    }

    fn remove(&self, request: &SignalRequest) {
        self.0.lock().retain(|other| other != request);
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
    // `container` counts only for a new request.
    let is_new = agent.sent_signals.insert(request);
    if !is_new {
        return Ok(SignalResponse {});
    }

    // If the RPC were canceled now, a retry would succeed without sending the signal. So there must
    // be no `await` before `send` has handed the signal to a thread, which can't be canceled.
    if let Err(status) = send(agent, container, number).await {
        // Let a retry try again.
        agent.sent_signals.remove(request);
        return Err(status);
    }
    Ok(SignalResponse {})
}

async fn send(
    agent: &AgentService,
    container: Result<Container, Status>,
    number: i32,
) -> Result<(), Status> {
    let container = container?;
    let sent = agent.machine.blocking(move |_| Ok(container.signal(number)?)).await;
    let state = sent.map_err(rpc::internal)?;

    // The scheduler has checked that nothing freezes the task, but that may have changed since.
    if state.paused {
        return Err(Reason::TaskBusy.status(
            "the task had just been frozen when the signal arrived, so it may never receive it",
        ));
    }

    Ok(())
}
