//! Freezes a container at a moment when none of its threads is in vfork(2) or in the vDSO.
//!
//! `posix_spawn`, and so most ways of spawning a process, shares the parent's memory with the child
//! until the child calls execve(2). The parent blocks until then, and CRIU cannot stop a thread
//! blocked that way. A container that spawns processes constantly may always have such a thread. So
//! each vfork parent is interrupted with ptrace(2), which stops it once its wait ends, and the
//! container is thawed briefly. A stopped parent spawns no more children.

use std::collections::BTreeSet;
use std::panic::resume_unwind;
use std::thread;
use std::time::{Duration, Instant};

use dray_criu::{HookRefusal, refusal};
use dray_memory::dirty::process::sharing_address_space;
use dray_process::freezer::{FREEZE_TIMEOUT, Freezer, FreezerError};
use dray_process::sys::ptrace::{interrupt, seize};
use dray_process::traced::wait_untraced;
use procfs::process::{Process, Task};

use crate::vdso::{self, VdsoThread};

/// How long to wait for vfork children to call execve(2) before a dump. After that, the container
/// stays frozen even with a vfork(2) in progress. Far longer than a child needs to get there, but
/// the task's clients wait meanwhile.
const EXEC_TIMEOUT: Duration = Duration::from_millis(250);
/// How long threads get to leave the vDSO. Only those that spin on the clock, on busy CPUs, need
/// more than milliseconds.
const VDSO_TIMEOUT: Duration = Duration::from_secs(1);
/// How long the container is thawed at a time, so that pending vfork(2) calls can finish before a
/// dump. Time for a child to be scheduled, but not for the task to start many more.
const THAW_DURATION: Duration = Duration::from_millis(2);

/// Freezes a container for a dump, waiting for pending vfork(2) calls to finish. An already frozen
/// container is never thawed.
///
/// # Errors
/// Refuses if the freezer fails or times out, or if threads remain traced. The container may then
/// be frozen or running.
pub fn freeze(freezer: &Freezer) -> Result<(), HookRefusal> {
    let failed = |error: FreezerError| refusal(&error);
    if freezer.is_frozen().map_err(failed)? {
        return Ok(());
    }

    if freeze_and_inspect(freezer).map_err(failed)?.needs_thaw() {
        // The kernel detaches from the threads when the tracer thread exits, even if this process
        // is killed.
        let passed = thread::scope(|scope| scope.spawn(|| settle(freezer)).join());
        passed.unwrap_or_else(|panic| resume_unwind(panic)).map_err(failed)?;
        wait_untraced(freezer, FREEZE_TIMEOUT).map_err(|error| refusal(&error))?;
    }

    Ok(())
}

/// Thaws and refreezes the container until no thread is in vfork(2) or in the vDSO, or until the
/// timeout, which is no error. Leaves the container frozen. Must run on a thread of its own, whose
/// exit detaches from the traced threads.
///
/// A thread must leave the vDSO because the target's kernel may have a different one.
fn settle(freezer: &Freezer) -> Result<(), FreezerError> {
    let started = Instant::now();
    loop {
        let unsettled = freeze_and_inspect(freezer)?;
        // Threads get longer to leave the vDSO than vfork children get to call execve(2).
        let timeout = if unsettled.in_vdso.is_empty() { EXEC_TIMEOUT } else { VDSO_TIMEOUT };
        if !unsettled.needs_thaw() || started.elapsed() > timeout {
            tracing::debug!(
                in_vfork = unsettled.in_vfork.len(),
                in_vdso = unsettled.in_vdso.len(),
                took_ms = started.elapsed().as_millis(),
                "waited for threads to leave vfork and the vDSO"
            );
            return Ok(());
        }

        let UnsettledThreads { in_vfork, mut in_vdso } = unsettled;
        // A thread that a signal has stopped must not run, so it stays in the vDSO.
        in_vdso.retain(|thread| !thread.is_stopped);

        // Interrupt each thread before the thaw. A vfork parent then stops as soon as its wait
        // ends, and `stop_outside` can stop the other threads once they have left the vDSO.
        for tid in in_vfork.iter().chain(in_vdso.iter().map(|thread| &thread.tid)) {
            // Fails for a thread that an earlier iteration already seized.
            let _seized = seize(*tid).and_then(|()| interrupt(*tid));
        }

        freezer.thaw()?;
        vdso::stop_outside(in_vdso, started + VDSO_TIMEOUT);
        // Give the vfork children time to call execve(2).
        if !in_vfork.is_empty() {
            thread::sleep(THAW_DURATION);
        }
    }
}

fn freeze_and_inspect(freezer: &Freezer) -> Result<UnsettledThreads, FreezerError> {
    freezer.freeze(FREEZE_TIMEOUT)?;
    let pids = freezer.pids()?;

    Ok(UnsettledThreads {
        in_vfork: pending_vforks(&sharing_address_space(&pids))
            .iter()
            .map(|call| call.thread.tid)
            .collect(),
        // Inspecting a process fails while it exits.
        in_vdso: pids
            .iter()
            .flat_map(|pid| vdso::threads_inside(*pid).unwrap_or_default())
            .collect(),
    })
}

/// The frozen threads that must run a little further before a dump.
struct UnsettledThreads {
    in_vfork: Vec<i32>,
    in_vdso: Vec<VdsoThread>,
}

impl UnsettledThreads {
    fn needs_thaw(&self) -> bool {
        !self.in_vfork.is_empty() || self.in_vdso.iter().any(|thread| !thread.is_stopped)
    }
}

/// A vfork(2) call that has not returned yet.
struct PendingVfork {
    /// The blocked parent thread.
    thread: Task,
    child: i32,
}

/// Returns the vfork(2) calls that may be in progress among processes that share an address space.
fn pending_vforks(sharing: &BTreeSet<i32>) -> Vec<PendingVfork> {
    let threads =
        sharing.iter().filter_map(|pid| Process::new(*pid).ok()?.tasks().ok()).flatten().flatten();
    let calls = threads.filter_map(|thread| {
        let child = thread
            .children()
            .ok()?
            .into_iter()
            .map(u32::cast_signed)
            .find(|pid| sharing.contains(pid))?;
        Some(PendingVfork { thread, child })
    });

    calls.collect()
}

/// Returns the running processes that share their address space with another process, other than
/// temporarily for vfork(2).
pub fn sharing_permanently(pids: &[i32]) -> BTreeSet<i32> {
    let all = sharing_address_space(pids);
    let waits = |call: &&PendingVfork| call.thread.stat().is_ok_and(|stat| stat.state == 'D');
    let passing = pending_vforks(&all)
        .iter()
        .filter(waits)
        .flat_map(|call| [call.thread.pid, call.child])
        .collect();

    // Check again, because a vfork call may have returned in the meantime.
    sharing_address_space(&all.difference(&passing).copied().collect::<Vec<_>>())
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::Path;
    use std::process::Command;

    use super::*;

    /// A script that spawns processes constantly. Debian's shell (dash) uses vfork.
    const SPAWN_LOOP_SCRIPT: &str =
        "echo $$ >cgroup.procs; for n in 1 2 3 4; do while /bin/true; do :; done & done; wait";

    /// Counts how many of 30 freezes catch a thread in vfork.
    fn count_freezes_in_vfork(freezer: &Freezer, freeze: impl Fn()) -> usize {
        let is_bad = |_: &u32| {
            freezer.thaw().unwrap();
            thread::sleep(Duration::from_millis(10));
            freeze();
            !sharing_address_space(&freezer.pids().unwrap()).is_empty()
        };
        (0..30).filter(is_bad).count()
    }

    #[test]
    fn freeze_avoids_vfork_on_v1_and_v2() {
        let tops = ["freezer", "unified", "."].map(|name| Path::new("/sys/fs/cgroup").join(name));
        for top in tops.iter().filter(|top| top.join("cgroup.procs").exists()) {
            let dir = top.join(format!("dray-checkpoint-{}-vfork", std::process::id()));
            fs::create_dir(&dir).unwrap();
            let freezer = Freezer::at(&dir).unwrap();
            let mut shell = Command::new("dash")
                .args(["-c", SPAWN_LOOP_SCRIPT])
                .current_dir(&dir)
                .spawn()
                .unwrap();

            let ours = count_freezes_in_vfork(&freezer, || freeze(&freezer).unwrap());
            // Also checks that the parents were resumed: if they were still stopped, this count
            // would be zero.
            let plain =
                count_freezes_in_vfork(&freezer, || freezer.freeze(FREEZE_TIMEOUT).unwrap());
            freezer.kill_all().unwrap();
            shell.wait().unwrap();
            while fs::remove_dir(&dir).is_err() {
                thread::sleep(THAW_DURATION);
            }

            // On a busy machine, a child may not exec within the timeout.
            assert!(ours * 4 < plain, "{}: {ours} and {plain}", top.display());
        }
    }
}
