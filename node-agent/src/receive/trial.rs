//! The *trial restore*, which shows that a checkpoint can be restored before its task is stopped.
//!
//! The checkpoint is restored and verified as it would be later, but into the task's trial instance
//! (`lifecycle/trial.rs`), which is killed while it is still frozen.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, bail};
use dray_agent_core::identity::Renumbering;
use dray_migration::preflight::{Blocker, TargetResource};
use dray_migration::restore::TcpRestoreMode;
use dray_model::assignment::TaskAssignment;
use dray_model::ids::InstanceId;
use dray_model::migration::Side;
use dray_model::spec::Verification;
use dray_proto::internal::MigrateRequest;
use dray_proto::internal::migrate_request::Message;
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

use super::MigrationTarget;
use super::filesystems::IncomingFilesystems;
use super::from_checkpoint::{describe_incoming_task, replay};
use super::inbox::Inbox;
use super::requirements::{UnmetRequirement, check_requirements};
use super::restore::PreparedRestore;
use super::unpack::IncomingTask;
use crate::instance::{TaskDemand, restore_boot_id};
use crate::lifecycle::{prepare_for_restore, remove_trial, trial_of};
use crate::machine::Machine;
use crate::storage::checkpoint::CheckpointChain;
use crate::transfer::clock::Stopwatch;

/// Passes a checkpoint's messages on to a trial instance.
///
/// A task may be too large to fit on its node twice. Its pages are then read, but not loaded. CRIU
/// doesn't depend on them, because they arrive only once it has restored the processes.
#[derive(Debug, PartialEq, Eq)]
enum PageFilter {
    Load,
    Skip { skipped_bytes: u64 },
}

/// Restores a checkpoint beside `original`, the frozen instance of which it was taken, and removes
/// the copy again.
pub(crate) async fn try_checkpoint(
    target: &MigrationTarget,
    original: &InstanceId,
    chain: CheckpointChain,
    cancel: &CancellationToken,
) -> Result<()> {
    let trial = trial_of(&target.node.task(original)?)?;
    // An earlier removal may have failed.
    remove_trial(&target.lifecycle, &trial).await?;

    let restored = cancel.run_until_cancelled(Box::pin(restore_copy(target, &trial, chain))).await;
    if let Err(error) = remove_trial(&target.lifecycle, &trial).await {
        // The trial's result stands, and the agent's next start tries again.
        let message = format!("failed to remove the copy that tested a checkpoint: {error:#}");
        target.node.warn(Some(&original.task), "TrialNotRemoved", message);
    }
    restored.context("checkpoint canceled")?
}

async fn restore_copy(
    target: &MigrationTarget,
    trial: &TaskAssignment,
    chain: CheckpointChain,
) -> Result<()> {
    let id = trial.instance();
    let (demand, mut pages) = check_capacity(&target.machine, &chain)?;
    let incoming = describe_incoming_task(target, trial, &chain, demand);
    // The real restore gets the original's device numbers back.
    incoming.identity.admit(None)?;

    prepare_for_restore(&target.lifecycle, &id, trial, TcpRestoreMode::Close).await?;
    // The copy never starts, so its exit isn't reported.
    let (_, never_started) = oneshot::channel();
    let mut prepared = PreparedRestore::new(target, &id, trial, never_started).await?;
    let inbox = open_inbox(target, incoming).await?;

    let filter = move |request| pages.apply(request);
    let mut clock = Stopwatch::start(Side::Target);
    let received = replay(&mut prepared, inbox, chain, filter, &mut clock).await?;
    prepared.restore_for_trial(received).await?;
    target.machine.failpoint("checkpoint-restored").await
}

/// Parses the checkpoint's requirements, and decides whether the copy gets its pages. Fails if this
/// node can't hold the copy even without them.
fn check_capacity(machine: &Machine, chain: &CheckpointChain) -> Result<(TaskDemand, PageFilter)> {
    let header = chain.header();
    let (demand, unmet) =
        check_requirements(machine, &BTreeMap::new(), &serde_json::to_vec(&header.needs)?)?;

    // Memory that is compared, or that is part of CRIU's images, can't be skipped.
    let skippable_bytes = match header.subject.spec.migration.verify {
        Verification::Contents => 0,
        Verification::State => {
            chain.trailer().stats.memory_bytes.saturating_sub(demand.needs.checkpoint_bytes)
        }
    };
    Ok((demand, PageFilter::choose(&unmet, skippable_bytes)?))
}

async fn open_inbox(target: &MigrationTarget, task: IncomingTask) -> Result<Inbox> {
    let id = task.id.clone();
    let thread_target = target.clone();
    let create = move |machine: &Machine| {
        if let Some(boot_id) = &task.boot_id {
            restore_boot_id(machine, &task.id, boot_id)?;
        }

        let mut files =
            IncomingFilesystems::create(&thread_target, &task, Some(Renumbering::Copy))?;
        // Other device numbers can't mislead processes that never run.
        files.renumbering = None;
        Ok((task, files))
    };

    let (task, files) = target.lifecycle.run_tracked(&id, create).await?;
    Ok(Inbox::new(target, task, files))
}

impl PageFilter {
    fn choose(unmet: &[UnmetRequirement], skippable_bytes: u64) -> Result<PageFilter> {
        match unmet {
            [] => Ok(PageFilter::Load),
            [
                UnmetRequirement::Blocker(Blocker::InsufficientCapacity {
                    of: TargetResource::Memory,
                    needed,
                    available,
                }),
            ] if needed.saturating_sub(skippable_bytes) <= *available => {
                Ok(PageFilter::Skip { skipped_bytes: 0 })
            }
            _ => {
                let unmet: Vec<_> = unmet.iter().map(ToString::to_string).collect();
                bail!(
                    "its node can't hold a second copy of it: {}; free that on the node, migrate \
                     the task to a larger one, or use --leave-running",
                    unmet.join("; ")
                )
            }
        }
    }

    fn apply(&mut self, mut request: MigrateRequest) -> Option<MigrateRequest> {
        let PageFilter::Skip { skipped_bytes } = self else { return Some(request) };
        match &mut request.message {
            Some(Message::Pages(pages)) => {
                *skipped_bytes += pages.data.len() as u64;
                return None;
            }
            Some(Message::End(end)) => end.bytes = end.bytes.saturating_sub(*skipped_bytes),
            Some(_) | None => {}
        }
        Some(request)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_are_skipped_only_if_that_makes_the_copy_fit() {
        let lacks = |of| {
            UnmetRequirement::Blocker(Blocker::InsufficientCapacity {
                of,
                needed: 100,
                available: 30,
            })
        };
        let choose = |unmet: &[_], skippable_bytes| PageFilter::choose(unmet, skippable_bytes).ok();

        assert_eq!(choose(&[], 70), Some(PageFilter::Load));
        let skips = Some(PageFilter::Skip { skipped_bytes: 0 });
        assert_eq!(choose(&[lacks(TargetResource::Memory)], 70), skips);
        assert_eq!(choose(&[lacks(TargetResource::Memory)], 69), None);
        assert_eq!(choose(&[lacks(TargetResource::Disk)], 70), None);
    }
}
