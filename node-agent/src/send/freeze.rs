//! One attempt to freeze and dump a task: runs its [`steps`] on a worker thread, and reports a
//! long freeze to the leader.

mod criu;
mod pre_restore;
mod steps;

use std::convert::Infallible;
use std::time::{Duration, Instant};

use agent_core::InstanceEvent;
use anyhow::anyhow;
use dray_model::ids::InstanceId;
use tokio::sync::oneshot;
use tokio::time::sleep;

use super::MigrationSource;
use super::engine::Engine;
use crate::instance::{dump_dir, remove_dump};
pub(super) use steps::{CompletedDump, Freeze, FreezeAttempt, FreezeFailure, RemainingState, TaskState};

/// How long a CRIU dump may take before the freeze is reported to the leader, which then starts its deadline for frozen
/// tasks. A shorter freeze is reported after the dump, because reporting takes time.
const FREEZE_REPORT_DELAY: Duration = Duration::from_millis(500);
/// The delay for a freeze with a limit. An attempt that thaws for a pending handshake must not start the leader's clock.
const LIMITED_FREEZE_REPORT_DELAY: Duration = Duration::from_millis(30);
/// Interval between warnings that CRIU still holds a container whose dump was canceled.
const STUCK_DUMP_WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// Waits until the dump is complete. The task can then be killed or thawed through its source.
pub(super) async fn freeze_and_dump(
    freeze: Freeze,
    remaining: RemainingState,
) -> Result<CompletedDump, FreezeFailure> {
    let source = freeze.source.clone();
    let attempt = freeze.attempt.clone();
    let id = freeze.candidate.member.instance.clone();

    let (on_frozen, froze) = oneshot::channel();
    let worker = tokio::task::spawn_blocking(move || match remaining.engine {
        Engine::Criu(engine) => freeze.run(engine, remaining.trees, on_frozen),
        Engine::PreRestore(engine) => freeze.run(engine, remaining.trees, on_frozen),
    });
    let joined = tokio::select! {
        biased;
        joined = worker => joined,
        // This arm only reports on the freeze and never completes.
        never = report_slow_freeze(froze, &attempt, &source, &id) => match never {},
    };

    let failure = match joined {
        Ok(Ok((dumped, frozen))) => {
            source.frozen.put(&id, frozen);
            return Ok(dumped);
        }
        Ok(Err(failure)) => failure,
        Err(_) => TaskState::Frozen(None).because(anyhow!("dump thread panicked")),
    };

    // The next step may need the images' space.
    remove_dump(&source.machine, &id).await;
    Err(failure)
}

/// Notifies the node's event loop if a container has been frozen for long and its dump is still running.
/// After the dump is canceled, stops CRIU, and logs periodic warnings while it is stuck. CRIU is never killed, because
/// it holds the task's processes. Without its directory it fails to create its next image, and then releases them.
async fn report_slow_freeze(
    froze: oneshot::Receiver<()>,
    attempt: &FreezeAttempt,
    source: &MigrationSource,
    id: &InstanceId,
) -> Infallible {
    if froze.await.is_ok() {
        let delay = if attempt.is_limited { LIMITED_FREEZE_REPORT_DELAY } else { FREEZE_REPORT_DELAY };
        attempt.cancel.run_until_cancelled(sleep(delay)).await;
        source.node.send_event(id, InstanceEvent::Froze).await;
    }
    attempt.cancel.cancelled().await;
    let started = Instant::now();
    // The removal fails while CRIU keeps adding images.
    while dump_dir(&source.machine, id).exists() && started.elapsed() < STUCK_DUMP_WARNING_INTERVAL {
        remove_dump(&source.machine, id).await;
        sleep(Duration::from_millis(1)).await;
    }
    loop {
        sleep(STUCK_DUMP_WARNING_INTERVAL).await;
        let waited = started.elapsed().as_secs();
        tracing::warn!(instance = %id, "CRIU still holds the container {waited} s after the dump was canceled");
    }
}
