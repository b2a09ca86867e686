//! Repeats the attempt to freeze and dump a task while something transient prevents it, and decides
//! when to go back to pre-copy instead.

use std::time::Duration;

use anyhow::{Result, ensure};
use dray_model::Backoff;
use tokio::task::block_in_place;

use super::engine::Engine;
use super::freeze::{
    CompletedDump, Freeze, FreezeAttempt, FreezeFailure, RemainingState, TaskState, freeze_and_dump,
};
use super::frozen::FrozenContainer;
use super::outgoing::{
    OutgoingTransfer, TransferFailure, failed_while_frozen, failed_while_running,
};
use super::precopy::is_group_member;
use super::preflight::waits_for_blockers;
use super::thaw;
use super::throttle::Throttle;

/// Maximum number of times to retry freezing a container after a transient condition prevents its
/// dump, such as a TCP handshake in progress. With [`FREEZE_BACKOFF`], the pauses add up to about a
/// second.
const MAX_FREEZE_RETRIES: u32 = 24;
/// Number of freezes in which pre-restore may find something unsupported, which is often
/// short-lived. Few, because each freezes the task, and CRIU can take over.
const PRE_RESTORE_ATTEMPTS: u32 = 4;
/// Number of attempts to freeze a container that are retried if a socket has an unread UDP
/// datagram. Later attempts let CRIU drop the datagram, as a network might. A quarter of
/// [`MAX_FREEZE_RETRIES`], because a busy socket is never empty.
const DATAGRAM_WAIT_ATTEMPTS: u32 = 6;
/// How long before a retried freeze to start buffering incoming packets, so that the container can
/// accept all pending connections. About one time slice, since clients already wait meanwhile.
const CONNECTION_SETTLE_TIME: Duration = Duration::from_millis(3);
/// The delays between failed attempts to freeze and dump a container. Short, because the causes
/// last about a round trip, and the task dirties memory meanwhile.
const FREEZE_BACKOFF: Backoff =
    Backoff::doubling(Duration::from_millis(5), Duration::from_millis(40));

pub(super) enum FreezeOutcome {
    Dumped(Box<CompletedDump>),
    /// The task is running again. It has forked and its copy wouldn't fit, or the engine has
    /// changed.
    Postponed(Box<RemainingState>),
}

impl OutgoingTransfer<'_> {
    /// Freezes the container and dumps it. If the checks find something transient, such as a TCP
    /// handshake in progress, the container is briefly thawed and frozen again. If quick retries
    /// can't help, the freeze is postponed, and the caller goes back to pre-copy.
    ///
    /// Cancellation doesn't interrupt an attempt, because CRIU must let go of the task itself.
    pub(super) async fn freeze_with_retries(
        &self,
        mut remaining: RemainingState,
        throttle: &Throttle,
    ) -> Result<FreezeOutcome, TransferFailure> {
        let mut retries = 0;
        let mut pre_restore_failures = 0;
        // `freeze_and_dump` sets this flag once it has told the leader of the freeze. The freeze's
        // deadline then leaves no time to fall back to CRIU.
        let mut is_reported_to_leader = false;

        loop {
            let freeze = self.new_freeze(retries, &remaining.engine, throttle);
            let attempt = freeze_and_dump(freeze, remaining, &mut is_reported_to_leader).await;
            let failure = match attempt {
                Ok(dumped) => return Ok(FreezeOutcome::Dumped(Box::new(dumped))),
                Err(failure) => failure,
            };
            let (cause, mut unsent) = self.thaw_if_retryable(failure, retries).await?;

            // If pre-restore keeps finding something unsupported, go back to pre-copy with CRIU.
            if cause.is::<dray_prerestore::Error>() {
                pre_restore_failures += 1;
            }
            if pre_restore_failures == PRE_RESTORE_ATTEMPTS {
                self.fall_back_to_criu(&mut unsent.engine, &cause, is_reported_to_leader)
                    .map_err(failed_while_running)?;
                return Ok(FreezeOutcome::Postponed(unsent));
            }

            if retries == MAX_FREEZE_RETRIES || self.cancel.is_cancelled() {
                return Err(failed_while_running(cause));
            }
            tokio::time::sleep(FREEZE_BACKOFF.delay(retries)).await;

            // If the task has forked, the processes that CRIU restores may not fit the task's
            // memory limit. That condition outlasts these quick retries, so go back to pre-copy and
            // wait there. A transfer that doesn't wait for blockers fails instead.
            if !unsent.engine.is_pre_restore() && self.candidate.is_over_memory_limit() {
                if !waits_for_blockers(self.request.migration.as_ref()) {
                    return Err(failed_while_running(cause));
                }
                return Ok(FreezeOutcome::Postponed(unsent));
            }

            remaining = *unsent;
            retries += 1;
        }
    }

    /// Thaws the task after a failed attempt to freeze it, if the attempt can be repeated. Returns
    /// the failure's cause, and the state that remains to be sent. Any other failure ends the
    /// transfer.
    async fn thaw_if_retryable(
        &self,
        failure: FreezeFailure,
        retries: u32,
    ) -> Result<(anyhow::Error, Box<RemainingState>), TransferFailure> {
        let FreezeFailure { cause, task } = failure;
        match *task {
            TaskState::Retryable(packets, unsent) => {
                tracing::info!(
                    tries = retries,
                    "retrying freeze after a transient blocker: {cause:#}"
                );
                thaw::thaw_detached(self.source, self.id, self.request.ip, Some(packets))
                    .await
                    .map_err(failed_while_frozen)?;
                self.candidate.clear_dumps().map_err(failed_while_running)?;
                Ok((cause, unsent))
            }
            TaskState::Running => {
                // Make the task's next migration prefer CRIU.
                if cause.is::<dray_prerestore::Error>() {
                    self.source.aborted_pre_restores.put(self.id, ());
                }
                Err(failed_while_running(cause))
            }
            TaskState::Frozen(packets) => {
                // The migration's abort thaws the task, and delivers these packets.
                let frozen = FrozenContainer { packets, ..FrozenContainer::default() };
                self.source.frozen.put(self.id, frozen);
                Err(failed_while_frozen(cause))
            }
        }
    }

    /// Sets up one attempt to freeze the task. `retries` is 0 for the first.
    fn new_freeze(&self, retries: u32, engine: &Engine, throttle: &Throttle) -> Freeze {
        let attempt = FreezeAttempt {
            ip: self.request.ip,
            settle_time: if retries == 0 { Duration::ZERO } else { CONNECTION_SETTLE_TIME },
            wait_for_datagrams: retries < DATAGRAM_WAIT_ATTEMPTS,
            wait_for_closed_sockets: self.waits_for_closed_sockets(),
            needs_inspection: !engine.is_pre_restore()
                || !waits_for_blockers(self.request.migration.as_ref()),
            max_downtime: self.request.params.max_downtime_ms.map(Duration::from_millis),
            cancel: self.cancel.clone(),
        };

        Freeze {
            source: self.source.clone(),
            candidate: self.candidate.clone(),
            throttle: throttle.clone(),
            stream: self.stream.clone(),
            attempt,
        }
    }

    /// Switches `engine` from pre-restore to CRIU, which has to copy all memory again. Fails if
    /// there is no time for that, because the task's group is frozen or the leader has been told of
    /// the freeze.
    fn fall_back_to_criu(
        &self,
        engine: &mut Engine,
        cause: &anyhow::Error,
        leader_knows_of_freeze: bool,
    ) -> Result<()> {
        // Record the failure first, so that the task's next migration starts with CRIU if one of
        // the steps below ends this one.
        self.source.aborted_pre_restores.put(self.id, ());
        block_in_place(|| engine.fall_back(cause))?;

        let is_in_group = self.request.migration.as_ref().is_some_and(is_group_member);
        ensure!(
            !is_in_group,
            "{cause:#}, and the frozen group can't wait for CRIU's pre-copy: try again"
        );
        ensure!(
            !leader_knows_of_freeze,
            "{cause:#}, and the freeze's deadline leaves no time for CRIU's pre-copy: try again"
        );
        Ok(())
    }
}
