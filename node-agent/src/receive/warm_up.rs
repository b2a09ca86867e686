//! Reads into the page cache what the source had cached of a migrated task's volumes.

use std::time::Duration;

use anyhow::Result;
use dray_model::assignment::{MigrationAssignment, TaskAssignment};
use dray_volume::read_into_cache;

use super::MigrationTarget;
use super::requirements::free_task_memory;
use crate::instance::{may_warm_up, notices_opens, volumes};
use crate::transfer::PageCache;

/// Leaves the disk and the CPUs to the requests that have waited through the freeze. Time for a few
/// requests, but the cache stays cold meanwhile.
const START_DELAY: Duration = Duration::from_millis(50);

/// Waits in the background for the migration's commit, and then reads the files that `cache` lists
/// into the page cache. Does nothing if the migration is aborted.
pub(super) fn warm_up_after_commit(
    target: &MigrationTarget,
    migration: &MigrationAssignment,
    cache: PageCache,
) {
    // A task with I/O limits isn't warmed up, because the agent's reads would bypass them.
    if cache.is_empty() || !may_warm_up(&migration.task) {
        return;
    }

    let target = target.clone();
    let id = migration.task.instance();
    let migration = migration.migration;

    tokio::spawn(async move {
        let mut assignment = target.node.watch_assignment();
        // The commit assigns the task to this node, and an abort removes the migration.
        while target.node.task(&id).is_err()
            && assignment.borrow().migrations.contains_key(&migration)
        {
            if assignment.changed().await.is_err() {
                return;
            }
        }

        // Let the task first answer the requests that have waited through the freeze.
        tokio::time::sleep(START_DELAY).await;

        // If the task isn't assigned to this node, the migration was aborted.
        let Ok(task) = target.node.task(&id) else { return };
        target.lifecycle.workers.clone().spawn(&id, move || {
            if let Err(error) = warm_up(&target, &task, &cache) {
                tracing::warn!(
                    instance = %task.instance(),
                    "failed to warm up the page cache: {error:#}"
                );
            }
        });
    });
}

/// Reads the files that `cache` lists, up to the task's memory limit or the node's free memory.
fn warm_up(target: &MigrationTarget, task: &TaskAssignment, cache: &PageCache) -> Result<()> {
    let id = &task.instance();
    let freezer = target.machine.freezer(id)?;

    // The pages are charged to the agent, so the task's limits don't bound them.
    let limit_bytes = memory_limit_bytes(task).min(free_task_memory(&target.machine)?);

    let mut read_bytes = 0;
    let mut count_and_continue = |bytes| {
        read_bytes += bytes;
        // Stop once the task has left or exited, because its removal waits for this thread.
        read_bytes <= limit_bytes
            && target.node.task(id).is_ok()
            && freezer.pids().is_ok_and(|pids| !pids.is_empty())
    };

    for (name, volume) in volumes(&target.machine, id)? {
        // Skip a volume in which the task would notice its files being opened.
        if let Some(files) = cache.get(&name)
            && !notices_opens(&freezer.pids()?, &volume.mount_point())
        {
            read_into_cache(&volume.mount_point(), files, &mut count_and_continue)?;
        }
    }
    tracing::info!(instance = %id, read_bytes, "warmed up the page cache");
    Ok(())
}

/// Returns the sum of the containers' memory limits, or `u64::MAX` if one of them has none.
fn memory_limit_bytes(task: &TaskAssignment) -> u64 {
    let limits = task.template.containers.iter().map(|container| container.resources.limits.memory);
    limits.map(|limit| limit.map_or(u64::MAX, |bytes| bytes.0)).fold(0, u64::saturating_add)
}
