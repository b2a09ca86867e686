//! Post-copy on a migration's target: fetches the memory that is still on the source node and
//! passes it to the task's pager (userfaultfd handler).
//!
//! ```text
//! pager --requests--> agent --two streams (urgent, background)--> source
//!       <---pages----       <------------------------------------
//! ```
//!
//! An agent crash or a broken connection loses nothing, because the pager repeats its requests when
//! it reconnects. Memory is lost only if the source reports that it no longer has it, or if the
//! leader has declared the source lost and this node can't reach it either. The pager then kills
//! the container.

use std::collections::VecDeque;
use std::io;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use dray_migration::pager::supply::{PageRequest, PageResponse, PagerConnection, SUPPLY_BYTES_MAX};
use dray_migration::{Ranges, Span};
use dray_model::assignment::{Assignment, MigrationAssignment};
use dray_model::ids::{InstanceId, MigrationId};
use dray_model::migration::Side;
use dray_proto::internal::pages_request::Message;
use dray_proto::internal::peer_service_client::PeerServiceClient;
use dray_proto::internal::{PagesRequest, PagesResponse, PagesStart, PagesWanted};
use dray_proto::rpc::Streaming;
use dray_runtime::{Adopted, Container, ContainerPhase};
use futures::future::join_all;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use tonic::transport::Channel;

use super::MigrationTarget;
use crate::instance::{InstanceContainer, active_containers, reconnect_to_shim};
use crate::machine::blocking;
use crate::rpc;
use crate::transfer::{LiveProgress, Pages, PostcopyError, decode, process_number, runs};

/// Delay before reconnecting to the migration's source node to fetch post-copy pages. Short,
/// because the task's threads may be waiting for these pages.
const SOURCE_RETRY_DELAY: Duration = Duration::from_millis(200);
/// Interval at which the post-copy fetcher checks whether CRIU has started to restore a sidecar.
/// Short, because the task is frozen meanwhile.
const SIDECAR_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Timeout for the migration's source node to respond to a request for memory pages. Outlasts
/// several TCP retransmissions, but the task's threads wait this long for a new connection.
const SOURCE_RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of outstanding memory page requests per stream to the migration's source. Further
/// requests queue in the pager (userfaultfd handler). Above the faults of hundreds of threads and
/// the prefetches together.
const MAX_PENDING_REQUESTS: usize = 1024;

/// Starts fetching a restored task's missing memory from the migration's source in the background.
/// Does nothing unless the migration allows post-copy.
pub(crate) fn spawn_postcopy_fetch(target: &MigrationTarget, id: &InstanceId) {
    let target = target.clone();
    let id = id.clone();
    tokio::spawn(async move {
        let Some(migration) = wait_for_incoming_postcopy(&target, &id).await else { return };

        // Keep trying: without the fetch, the task would wait for its pages forever.
        let members = loop {
            match active_containers(&target.machine, &id) {
                Ok(members) => break members,
                Err(error) => {
                    tracing::warn!(instance = %id, "failed to list containers: {error:#}")
                }
            }
            tokio::time::sleep(SOURCE_RETRY_DELAY).await;
        };
        join_all(members.iter().map(|member| fetch_until_done(&target, member))).await;

        target.transfers.remove(migration.migration);
    });
}

/// Returns the task's post-copy migration, or `None` once it is certain that there is none. The
/// persisted assignment may not include the migration yet, but an assignment from a leader does.
async fn wait_for_incoming_postcopy(
    target: &MigrationTarget,
    id: &InstanceId,
) -> Option<MigrationAssignment> {
    let mut assignment = target.node.watch_assignment();
    let current = assignment
        .wait_for(|current| is_from_leader(current) || incoming_postcopy(current, id).is_some())
        .await
        .ok()?;
    incoming_postcopy(&current, id)
}

/// Returns whether a leader has sent the assignment. One that was loaded from disk may be stale.
fn is_from_leader(assignment: &Assignment) -> bool {
    assignment.generation > 0
}

/// Finds the post-copy migration that brought a task instance to this node. It stays in the node's
/// assignment (desired state) for as long as the source node must keep the task's memory.
fn incoming_postcopy(assignment: &Assignment, id: &InstanceId) -> Option<MigrationAssignment> {
    let ours = |m: &&MigrationAssignment| {
        m.side == Side::Target && m.params.is_postcopy() && m.task.instance() == *id
    };
    assignment.migrations.values().find(ours).cloned()
}

/// Returns whether a leader has declared the source node of the task's post-copy migration lost.
fn is_source_lost(assignment: &Assignment, id: &InstanceId) -> bool {
    let lost = incoming_postcopy(assignment, id).is_none_or(|migration| migration.peer_lost);
    lost && is_from_leader(assignment)
}

/// Fetches memory pages from the migration's source until the container has all of its memory or is
/// gone.
async fn fetch_until_done(target: &MigrationTarget, member: &InstanceContainer) {
    let id = &member.instance;
    while let Some(container) = paging_container(target, member).await {
        let outcome = fetch_once(target, member, &container).await;
        if let FetchOutcome::MemoryLost(reason) = outcome
            && let Err(error) = report_memory_lost(&container, &reason).await
        {
            tracing::warn!(
                instance = %id,
                "failed to tell the container's page fault handler that its memory is lost: \
                 {error:#}"
            );
        }

        tokio::time::sleep(SOURCE_RETRY_DELAY).await;
    }
}

enum FetchOutcome {
    /// The pager has disconnected, or the source may yet become reachable.
    RetryIfStillPaging,
    /// The remaining memory can never be fetched, for this reason.
    MemoryLost(String),
}

/// Connects to the source and serves the container's pager, until either of them disconnects.
async fn fetch_once(
    target: &MigrationTarget,
    member: &InstanceContainer,
    container: &Container,
) -> FetchOutcome {
    let id = &member.instance;
    let migration = incoming_postcopy(&target.node.assignment(), id);
    // The migration stays in this node's assignment for as long as the source keeps the memory.
    let Some(migration) = migration else {
        return FetchOutcome::MemoryLost("the migration source has released the memory".to_owned());
    };

    match serve_pager(target, container, member.number, &migration).await {
        Ok(()) => FetchOutcome::RetryIfStillPaging,
        Err(PostcopyError::Lost(reason)) => FetchOutcome::MemoryLost(reason),
        Err(PostcopyError::Transient(error)) => {
            tracing::debug!(instance = %id, "failed to fetch post-copy memory: {error:#}");
            if is_source_lost(&target.node.assignment(), id) {
                let reason = format!("{} was lost before the post-copy completed", migration.peer);
                FetchOutcome::MemoryLost(reason)
            } else {
                FetchOutcome::RetryIfStillPaging
            }
        }
    }
}

/// Returns the container if a pager (userfaultfd handler) is populating its memory, or is about to.
async fn paging_container(target: &MigrationTarget, id: &InstanceContainer) -> Option<Container> {
    loop {
        let Adopted::Live(container, state) = reconnect_to_shim(&target.machine, id).await.ok()?
        else {
            return None;
        };

        if state.phase != ContainerPhase::Prepared {
            return (state.loading_pages || state.phase == ContainerPhase::Restoring)
                .then_some(container);
        }

        tokio::time::sleep(SIDECAR_POLL_INTERVAL).await;
    }
}

/// Notifies the container's pager (userfaultfd handler) that the memory not yet fetched from the
/// migration's source is lost.
async fn report_memory_lost(container: &Container, reason: &str) -> Result<()> {
    let pager = register_async(container.connect_to_pager()?)?;
    send_to_pager(&pager, PageResponse::Lost { reason }).await?;
    // The pager closes the connection once it has received the message.
    while pager.async_io(Interest::READABLE, PagerConnection::recv_request).await?.is_some() {}
    Ok(())
}

#[expect(
    deprecated,
    reason = "the pager connection owns its descriptor, and the replacement API is unsafe"
)]
fn register_async(pager: PagerConnection) -> io::Result<AsyncFd<PagerConnection>> {
    AsyncFd::new(pager)
}

async fn send_to_pager(
    pager: &AsyncFd<PagerConnection>,
    supply: PageResponse<'_>,
) -> io::Result<()> {
    pager.async_io(Interest::WRITABLE, |pager| pager.send_response(supply)).await
}

/// Answers the page requests of a container's pager (userfaultfd handler) with pages from the
/// migration's source, until the pager disconnects. `number` is the container's index in its task.
async fn serve_pager(
    target: &MigrationTarget,
    container: &Container,
    number: u32,
    migration: &MigrationAssignment,
) -> Result<(), PostcopyError> {
    let source = rpc::peer_client(&target.machine, &migration.peer, migration.peer_address)?;
    // A page that a process is waiting for has its own stream, so that it never queues behind the
    // background transfer.
    let mut urgent =
        PageStream::open(source.clone(), migration.migration, number, Priority::Urgent).await?;
    let mut background =
        PageStream::open(source, migration.migration, number, Priority::Background).await?;

    let container = container.clone();
    let pager = blocking(move || Ok(container.connect_to_pager()?)).await?;
    let pager = register_async(pager)?;

    loop {
        // Each stream has its own deadline, so that traffic on one can't hide a stall of the other.
        let deadline =
            [urgent.pending.deadline, background.pending.deadline].into_iter().flatten().min();
        // The next request could be for either stream, so it is read only if both have room.
        let has_room = urgent.has_capacity() && background.has_capacity();
        tokio::select! {
            biased;
            // All arms are cancel-safe: none has consumed a message while it is pending.
            answer = urgent.responses.message() => urgent.handle_response(&pager, answer).await?,
            received = pager.async_io(Interest::READABLE, PagerConnection::recv_request),
                if has_room => {
                let Some(request) = received? else { return Ok(()) };
                let progress = LiveProgress::fetching(request.left_bytes);
                target.transfers.publish(migration.migration, progress);
                if request.urgent { urgent.request(request)? } else { background.request(request)? }
            }
            answer = background.responses.message() =>
                background.handle_response(&pager, answer).await?,
            () = sleep_until(deadline.unwrap_or_else(Instant::now)), if deadline.is_some() => {
                return Err(PostcopyError::Transient(anyhow!(
                    "timed out waiting for pages from {}",
                    migration.peer
                )));
            }
        }
    }
}

/// A stream of memory page requests to the migration's source node. Responses arrive in request
/// order.
struct PageStream {
    /// Index of the container whose memory is fetched.
    container: u32,
    requests: mpsc::Sender<PagesRequest>,
    responses: Streaming<PagesResponse>,
    pending: PendingRequests,
}

/// The requests on one stream that the source has yet to answer, oldest first.
#[derive(Default)]
struct PendingRequests {
    requests: VecDeque<PageRequest>,
    /// When the next response is overdue, or `None` if none is expected. The timeout restarts at
    /// each response, because a request waits for those before it.
    deadline: Option<Instant>,
}

#[derive(PartialEq, Eq)]
enum Priority {
    /// A process is waiting for the pages.
    Urgent,
    Background,
}

impl PageStream {
    async fn open(
        mut source: PeerServiceClient<Channel>,
        migration: MigrationId,
        container: u32,
        priority: Priority,
    ) -> Result<PageStream, PostcopyError> {
        // One extra slot for the start message.
        let (requests, stream) = mpsc::channel(MAX_PENDING_REQUESTS + 1);
        let background = priority == Priority::Background;
        let start = PagesStart { migration: migration.to_string(), background };
        requests.try_send(PagesRequest { message: Some(Message::Start(start)) })?;

        let opened = source.pages(ReceiverStream::new(stream));
        let opened = tokio::time::timeout(SOURCE_RESPONSE_TIMEOUT, opened)
            .await
            .context("timed out opening a memory page stream to the migration source")?;
        let responses = opened.map_err(PostcopyError::from_status)?.into_inner();
        Ok(PageStream { container, requests, responses, pending: PendingRequests::default() })
    }

    fn has_capacity(&self) -> bool {
        self.pending.requests.len() < MAX_PENDING_REQUESTS
    }

    fn request(&mut self, want: PageRequest) -> Result<()> {
        let wanted = PagesWanted {
            process: process_number(self.container, want.process),
            runs: runs(&Ranges::from_iter([want.pages])),
        };
        self.requests.try_send(PagesRequest { message: Some(Message::Wanted(wanted)) })?;
        self.pending.push(want, Instant::now());
        Ok(())
    }

    /// Passes memory pages from the migration's source to the container's pager (userfaultfd
    /// handler).
    async fn handle_response(
        &mut self,
        pager: &AsyncFd<PagerConnection>,
        answer: Result<Option<PagesResponse>, Status>,
    ) -> Result<(), PostcopyError> {
        let answer = answer
            .map_err(PostcopyError::from_status)?
            .context("the migration source closed the memory page stream")?;
        let want = self
            .pending
            .pop(Instant::now())
            .context("the migration source sent an unsolicited page response")?;
        Ok(deliver(pager, self.container, &want, answer).await?)
    }
}

impl PendingRequests {
    fn push(&mut self, request: PageRequest, now: Instant) {
        self.requests.push_back(request);
        self.deadline.get_or_insert(now + SOURCE_RESPONSE_TIMEOUT);
    }

    /// Removes the request that a response has just answered.
    fn pop(&mut self, now: Instant) -> Option<PageRequest> {
        let answered = self.requests.pop_front();
        self.deadline = (!self.requests.is_empty()).then_some(now + SOURCE_RESPONSE_TIMEOUT);
        answered
    }
}

/// Sends the memory pages in the migration source's response to the pager (userfaultfd handler).
/// Requested pages that the response omits are zero pages.
async fn deliver(
    pager: &AsyncFd<PagerConnection>,
    container: u32,
    request: &PageRequest,
    response: PagesResponse,
) -> Result<()> {
    let process = request.process;
    let requested = Ranges::from_iter([request.pages]);
    let mut zeros = requested.clone();

    for message in response.pages {
        let pages = decode(message)?;
        let unrequested = pages.ranges.subtract(&requested);
        ensure!(
            pages.process == process_number(container, process) && unrequested.is_empty(),
            "the source sent pages that were not requested"
        );
        zeros = zeros.subtract(&pages.ranges);
        deliver_data(pager, process, pages).await?;
    }

    for pages in zeros.iter() {
        send_to_pager(pager, PageResponse::Zero { process, pages }).await?;
    }

    Ok(())
}

/// Sends the contents of `pages` to the pager, in pieces that fit into its messages.
async fn deliver_data(pager: &AsyncFd<PagerConnection>, process: u32, pages: Pages) -> Result<()> {
    // `data` has the spans' bytes back to back.
    let mut data = pages.data;
    for span in pages.ranges.iter() {
        for start in (span.start..span.end).step_by(SUPPLY_BYTES_MAX) {
            let piece = Span { start, end: span.end.min(start + SUPPLY_BYTES_MAX as u64) };
            let bytes = data.split_to(usize::try_from(piece.bytes())?);
            let response = PageResponse::Pages { process, address: start, bytes: &bytes };
            send_to_pager(pager, response).await?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_response_postpones_a_streams_deadline() {
        let request = PageRequest { process: 1, pages: Span::page(0), urgent: true, left_bytes: 0 };
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut pending = PendingRequests::default();

        pending.push(request, at(0));
        pending.push(request, at(1));
        assert_eq!(pending.deadline, Some(at(0) + SOURCE_RESPONSE_TIMEOUT));

        assert_eq!(pending.pop(at(2)), Some(request));
        assert_eq!(pending.deadline, Some(at(2) + SOURCE_RESPONSE_TIMEOUT));

        assert_eq!(pending.pop(at(3)), Some(request));
        assert_eq!(pending.deadline, None);
    }
}
