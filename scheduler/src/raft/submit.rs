//! Submits this scheduler's writes and read barriers to the leader, in batches.
//!
//! One batch is in flight at a time, and whatever arrives meanwhile forms the next. So the busier a
//! scheduler is, the more requests share one call, one round of Raft and one fsync. Nothing is
//! retried here.

use std::time::Duration;

use bytes::Bytes;
use dray_model::limits::STATE_MESSAGE_BYTES_MAX;
use dray_proto::internal::command_result::Result as WireResult;
use dray_proto::internal::raft_service_client::RaftServiceClient;
use dray_proto::internal::{CommandResult, SubmitRequest, SubmitResponse};
use dray_scheduler_core::Command;
use dray_scheduler_core::codec::{decode_command, decode_result, encode_forwarded, encode_result};
use dray_scheduler_core::consensus::AppliedProposal;
use futures::future::join_all;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, timeout};
use tonic::transport::Channel;

use super::error::ProposeError;
use super::host::RaftHandle;
use super::peers::Peers;

/// Timeout for a single request to the Raft leader. Half of `LEADER_RETRY_TIMEOUT`, which leaves
/// time for a second attempt.
pub const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(4);
/// The size at which a batch takes no further command. Raft's own messages are about as large.
const BATCH_BYTES: usize = 1 << 20;
/// Capacity of the queue, beyond which callers wait. Only bounds memory.
const QUEUE_LEN: usize = 4096;
/// How long a busy scheduler lets the next batch grow, like PostgreSQL's `commit_delay`. This is
/// tokio's shortest sleep.
const COMMIT_DELAY: Duration = Duration::from_millis(1);
/// A scheduler is busy if a batch had this many writes, and took [`BUSY_DURATION`]. A lone writer
/// would gain nothing from the delay.
const BUSY_WRITES: usize = 2;
/// Four times [`COMMIT_DELAY`], so that the delay adds little to such a batch.
const BUSY_DURATION: Duration = Duration::from_millis(4);

/// The queue of requests for the leader, which may be this scheduler. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Submitter {
    queue: mpsc::Sender<Submission>,
}

#[derive(Debug)]
enum Submission {
    Write(Bytes, Writer),
    Read(Reader),
}

/// Waits for a command's result and the batch's index. Dropped if the leader doesn't answer.
type Writer = oneshot::Sender<(CommandResult, u64)>;
/// Waits for the batch's index. Dropped if there is none.
type Reader = oneshot::Sender<u64>;

#[derive(Default)]
struct Batch {
    commands: Vec<Bytes>,
    bytes: usize,
    /// One for each command.
    writers: Vec<Writer>,
    readers: Vec<Reader>,
}

impl Submitter {
    /// Starts the task that sends the batches. It ends with the last clone of the queue.
    pub fn start(raft: RaftHandle, peers: Peers) -> Submitter {
        let (queue, submissions) = mpsc::channel(QUEUE_LEN);
        peers.runtime().clone().spawn(send_batches(raft, peers, submissions));
        Submitter { queue }
    }

    /// Has the leader apply a command.
    ///
    /// # Errors
    /// [`ProposeError::Unknown`] means that the command may have been applied.
    pub async fn propose(&self, command: &Command) -> Result<AppliedProposal, ProposeError> {
        let encoded = encode_forwarded(command)?.into();
        let answer = self.submit(|writer| Submission::Write(encoded, writer)).await;
        let (CommandResult { result }, index) = answer.ok_or(ProposeError::Unknown)?;

        match result {
            Some(WireResult::Outcome(outcome)) => {
                Ok(AppliedProposal { index, result: decode_result(&outcome)? })
            }
            Some(WireResult::NotLeader(_)) => Err(ProposeError::NotLeader(None)),
            Some(WireResult::Overloaded(_)) => Err(ProposeError::Overloaded),
            Some(WireResult::Malformed(problem)) => Err(ProposeError::Malformed(problem)),
            None => Err(ProposeError::Unknown),
        }
    }

    /// Returns a log index that covers all writes which were acknowledged before the call, or
    /// `None` if no leader confirms one.
    pub async fn read_index(&self) -> Option<u64> {
        self.submit(Submission::Read).await
    }

    async fn submit<T>(
        &self,
        submission: impl FnOnce(oneshot::Sender<T>) -> Submission,
    ) -> Option<T> {
        let (reply, answer) = oneshot::channel();
        self.queue.send(submission(reply)).await.ok()?;
        timeout(ATTEMPT_TIMEOUT, answer).await.ok()?.ok()
    }
}

/// Runs a batch on this scheduler, which should be the leader.
pub async fn execute(raft: &RaftHandle, request: SubmitRequest) -> SubmitResponse {
    let proposals =
        join_all(request.commands.iter().map(|command| propose_encoded(raft, command))).await;

    // These entries were appended after the readers had asked, so their commit confirms the
    // leadership.
    let index = match proposals.iter().flatten().map(|applied| applied.index).max() {
        Some(index) => index,
        None => raft.read_index().await.unwrap_or_default(),
    };

    SubmitResponse { results: proposals.into_iter().map(command_result).collect(), index }
}

async fn propose_encoded(
    raft: &RaftHandle,
    command: &[u8],
) -> Result<AppliedProposal, ProposeError> {
    raft.propose(decode_command(command)?).await
}

fn command_result(proposal: Result<AppliedProposal, ProposeError>) -> CommandResult {
    let result = match proposal.and_then(|applied| Ok(encode_result(&applied.result)?)) {
        Ok(outcome) => Some(WireResult::Outcome(outcome.into())),
        Err(ProposeError::NotLeader(_)) => Some(WireResult::NotLeader(true)),
        Err(ProposeError::Overloaded) => Some(WireResult::Overloaded(true)),
        Err(ProposeError::Malformed(problem)) => Some(WireResult::Malformed(problem)),
        Err(_) => None,
    };
    CommandResult { result }
}

/// Sends the queued submissions to the leader, one batch at a time, and passes each result to its
/// caller. Runs until the queue is closed.
async fn send_batches(raft: RaftHandle, peers: Peers, mut submissions: mpsc::Receiver<Submission>) {
    let own_id = raft.config().id;
    let mut status = raft.subscribe_status();

    while let Some(first) = submissions.recv().await {
        let started = Instant::now();
        let mut batch = Batch::collect(first, &mut submissions);
        let request = SubmitRequest { commands: std::mem::take(&mut batch.commands) };

        let leader = status.borrow().leader;
        let other_leader = leader.filter(|id| *id != own_id).and_then(|id| peers.channel(id));
        let call = send_request(&raft, other_leader, request);

        // Give up on the call as soon as the leader changes, because a call to a dead leader would
        // hold up the batches for its successor. Cancel safe: the callers retry.
        let response = tokio::select! {
            biased;
            response = timeout(ATTEMPT_TIMEOUT, call) => response.ok().flatten(),
            _ = status.wait_for(|latest| latest.leader != leader) => None,
        };

        // A busy scheduler pauses briefly, so that the next batch is larger.
        let is_busy = batch.writers.len() >= BUSY_WRITES && started.elapsed() >= BUSY_DURATION;
        // Without a response, dropping the batch fails its callers.
        if let Some(response) = response {
            batch.respond(response);
        }
        if is_busy {
            sleep(COMMIT_DELAY).await;
        }
    }
}

/// Has the leader run a batch. Without `other_leader`, this scheduler's replica accepts or refuses
/// it. Returns `None` if the call fails.
async fn send_request(
    raft: &RaftHandle,
    other_leader: Option<Channel>,
    request: SubmitRequest,
) -> Option<SubmitResponse> {
    let Some(channel) = other_leader else { return Some(execute(raft, request).await) };

    // A transaction's reply has the warnings of each workload, and may be large.
    let mut client =
        RaftServiceClient::new(channel).max_decoding_message_size(STATE_MESSAGE_BYTES_MAX);
    Some(client.submit(request).await.ok()?.into_inner())
}

impl Batch {
    /// Takes what is already waiting, without the commands whose callers have given up.
    fn collect(first: Submission, waiting: &mut mpsc::Receiver<Submission>) -> Batch {
        let mut batch = Batch::default();
        batch.add(first);
        while batch.bytes < BATCH_BYTES
            && let Ok(next) = waiting.try_recv()
        {
            batch.add(next);
        }
        batch
    }

    fn add(&mut self, submission: Submission) {
        match submission {
            Submission::Write(_, writer) if writer.is_closed() => {}
            Submission::Write(command, writer) => {
                self.bytes += command.len();
                self.commands.push(command);
                self.writers.push(writer);
            }
            Submission::Read(reader) => self.readers.push(reader),
        }
    }

    /// A caller may have stopped waiting, which is harmless.
    fn respond(self, SubmitResponse { results, index }: SubmitResponse) {
        for (writer, result) in self.writers.into_iter().zip(results) {
            let _ = writer.send((result, index));
        }

        if index > 0 {
            for reader in self.readers {
                let _ = reader.send(index);
            }
        }
    }
}
