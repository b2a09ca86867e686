//! Writes. Each is first rehearsed on a snapshot, so that what would be refused never reaches the
//! Raft log. A dry run ends there.

use dray_model::limits::{COMMAND_BYTES_MAX, stored_bytes};
use dray_scheduler_core::command::Precondition;
use dray_scheduler_core::{Command, Op, Refusal, Reply, State};
use tonic::Status;

use super::Api;
use super::access::objects_of;
use super::error::{invalid, refusal_status};
use crate::access::share::{MIB_COST, WRITE_COST, cost_of_bytes};
use crate::raft::error::ProposeError;

/// Maximum size of a request ID, which every scheduler remembers. Fits a UUID or a SHA-256 digest
/// in hex, with a prefix.
const REQUEST_ID_BYTES_MAX: usize = 128;

/// The state after a write and its reply, or why it was refused.
pub(super) type Written = Result<(State, Reply), Refusal>;

impl Api {
    /// Authorizes and proposes `op`, and returns the resulting state and the reply.
    pub(super) async fn write(
        &self,
        op: Op,
        options: WriteOptions,
    ) -> Result<(State, Reply), Status> {
        options.check()?;
        self.authorize(&objects_of(&op), options.audit_detail()).await?;
        self.write_authorized(&self.stale_snapshot(), op, options, None)
            .await?
            .map_err(refusal_status)
    }

    /// Rehearses `op` on the snapshot `before`, and proposes it unless it is refused, a dry run or
    /// a retry of an applied request. The inner result has the state machine's refusal.
    ///
    /// The caller has validated `options` and authorized the write. `before` must be from after a
    /// read barrier, unless there is a `precondition`. With one, the state machine refuses the
    /// command if the workload or the user's access has changed since `before`.
    pub(super) async fn write_authorized(
        &self,
        before: &State,
        op: Op,
        options: WriteOptions,
        precondition: Option<Precondition>,
    ) -> Result<Written, Status> {
        let request_id = self.scoped_request_id(&options);
        let is_already_applied = before.has_applied(&request_id) && !options.validate_only;
        if is_already_applied {
            // A retry never reaches the Raft log, so `precondition` can't catch a caller who has
            // lost access since `before`. Check the caller's access here instead.
            self.confirm_caller().await?;
        }

        let bytes = stored_bytes(&op);
        if bytes > COMMAND_BYTES_MAX {
            return Ok(Err(Refusal::CommandTooLarge));
        }

        let now_ms = self.cluster.handle().now_ms(before);
        let command = Command {
            now_ms,
            // Only a retry is rehearsed with its request ID. The state machine then answers from
            // its record of the first attempt, instead of applying `op` again.
            request_id: is_already_applied.then(|| request_id.clone()),
            op,
            by: self.user(),
            precondition: None,
        };
        let (command, rehearsed) = self.rehearse(before, command, bytes).await?;
        if options.validate_only || is_already_applied || rehearsed.is_err() {
            return Ok(rehearsed);
        }
        // Don't keep the rehearsal's copy of the state while waiting for Raft.
        drop(rehearsed);

        // Charge the write to the caller's share of this scheduler's time, which may make it wait.
        self.charge(WRITE_COST + cost_of_bytes(bytes, MIB_COST)).await;
        let command = Command { request_id: Some(request_id), precondition, ..command };
        match self.cluster.propose_command(command).await {
            Ok(reply) => Ok(Ok((self.stale_snapshot(), reply))),
            Err(ProposeError::Refused(refusal)) => Ok(Err(*refusal)),
            Err(error) => Err(error.into()),
        }
    }

    /// Returns the caller's request ID, or a new one. A user can't use up the IDs of others.
    pub(super) fn scoped_request_id(&self, options: &WriteOptions) -> String {
        match self.user() {
            Some(user) if !options.request_id.is_empty() => {
                format!("{user}/{}", options.request_id)
            }
            _ => self.cluster.new_request_id(),
        }
    }

    /// Applies a command to a copy of the state, and asks the nodes about the ports that it would
    /// publish.
    async fn rehearse(
        &self,
        before: &State,
        command: Command,
        bytes: u64,
    ) -> Result<(Command, Written), Status> {
        let mut after = before.clone();
        let index = before.applied() + 1;
        let applying = self.compute(bytes, move || {
            (dray_scheduler_core::apply(&mut after, index, &command), after, command)
        });
        let (outcome, after, command) = applying.await?;

        let refusals = self.check_ports(before, &after, &outcome.changes).await;
        let result = dray_scheduler_core::apply::blame(&command.op, refusals).and(outcome.result);
        Ok((command, result.map(|reply| (after, reply))))
    }
}

/// Options common to all mutating requests.
#[derive(Clone, Default)]
pub(super) struct WriteOptions {
    pub(super) request_id: String,
    pub(super) validate_only: bool,
}

impl WriteOptions {
    pub(super) fn check(&self) -> Result<(), Status> {
        if self.request_id.len() > REQUEST_ID_BYTES_MAX {
            return Err(invalid(
                "request_id",
                format!("must be at most {REQUEST_ID_BYTES_MAX} bytes"),
            ));
        }
        Ok(())
    }

    /// Returns what an audit entry says about these options.
    pub(super) fn audit_detail(&self) -> &'static str {
        if self.validate_only { "dry run" } else { "" }
    }

    /// Returns the options of a request that has no ID, because repeating it does no harm.
    pub(super) fn without_request_id(validate_only: bool) -> WriteOptions {
        WriteOptions { request_id: String::new(), validate_only }
    }
}
