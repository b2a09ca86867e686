//! Syscall injection: makes another process execute syscalls on our behalf.
//!
//! Some operations only a process itself can perform, such as creating a userfaultfd for its
//! memory, adding a descriptor to its table or taking a file lock. So we stop its main thread with
//! ptrace(2), make that thread execute the syscalls, and resume it transparently:
//!
//! ```text
//! seize ─► interrupt ─► stopped ─► syscalls ─► interrupt again ─► restore registers, ─► detach
//!             │                                                   signals, rseq
//!             └─ does not stop in time: the process is unchanged
//! ```
//!
//! - **The tracee's code is never modified.** The thread's instruction pointer is set to an
//!   existing `syscall` instruction in the vDSO, and the thread is stopped again right after it.
//!   Other threads keep running.
//! - If the thread was blocked in a syscall, the kernel restarts that syscall afterwards with its
//!   remaining timeout. To make that work, the registers are restored at the same kind of ptrace
//!   stop as the initial one, which precedes signal handling.
//! - Signals that arrive during the session are blocked and stay pending. A stop signal takes
//!   effect when the session ends.
//! - If the thread was in an rseq critical section, it restarts that section. The kernel would
//!   otherwise forget the section during the injected syscalls.
//! - The tracer is a dedicated thread. When it exits for any reason, the kernel detaches from the
//!   tracee.
//! - Only the tracer holds the tracee's saved state. If the tracer could be killed while the tracee
//!   lives on, run the session in a child process ([`ChildInjector`]).
//! - The tracee's other threads may be hostile and can change the instruction or the syscall's
//!   arguments. So each syscall is verified before it executes, and interrupted if it takes too
//!   long.
//!
//! Injection does not work on a process in a frozen cgroup, which either does not stop (cgroup v1)
//! or stops but executes no syscall (v2). In both cases [`inject_syscalls`] fails and leaves the
//! process unchanged. If the cgroup is frozen *during* a session, as the container's shim does when
//! the task's lease expires, the session blocks until the process is thawed or killed.

use std::io;
use std::time::Duration;

use thiserror::Error;

mod child;
mod fd_passing;
mod halt;
mod instruction;
mod page;
mod saved_state;
mod tracee;
mod wait;

pub use child::ChildInjector;
pub use halt::{with_container_stopped, with_threads_stopped};
pub use tracee::InjectionSession;

/// Timeout for a running process to stop for ptrace, which usually takes 0.1 ms. A process waiting
/// for disk I/O or for a vfork(2) child does not stop at all. Several time slices on a busy node,
/// but each such process delays the migration by this much.
const RUNNING_STOP_TIMEOUT: Duration = Duration::from_millis(200);

/// Timeout for a restored process that has not run yet to stop for ptrace. It is generous because
/// only that container's restore waits, and a container with a low CPU limit may be throttled for a
/// while.
pub const RESTORED_STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// Timeout for a stopped tracee to enter an injected syscall, and again to exit it. It expires only
/// if the tracee is frozen or its other threads interfere. So it is generous, and two fit well
/// within `CHILD_REPLY_TIMEOUT`.
const INJECTED_SYSCALL_TIMEOUT: Duration = Duration::from_secs(2);

/// An error injecting syscalls into a process. Unless the process has exited, it resumes unchanged.
#[derive(Debug, Error)]
pub enum InjectError {
    #[error("failed to spawn the tracer thread")]
    Thread(#[source] io::Error),
    /// Attaching with ptrace failed, because a debugger is tracing the process or its main thread
    /// has exited.
    #[error("failed to attach to process {pid} with ptrace")]
    Seize {
        pid: i32,
        #[source]
        cause: io::Error,
    },
    /// The process did not stop for ptrace, or stopped but did not execute the injected syscall. It
    /// is frozen or in uninterruptible sleep.
    #[error(
        "timed out waiting for process {pid} to stop for ptrace: the process is frozen or in \
         uninterruptible sleep"
    )]
    Busy { pid: i32 },
    /// The process runs 32-bit code.
    #[error("cannot inject syscalls into process {pid}: it is not a 64-bit process")]
    Not64Bit { pid: i32 },
    /// The process's executable memory contains no `syscall` instruction, or the chosen one was
    /// overwritten.
    #[error(
        "cannot inject syscalls into process {pid}: its memory has no usable syscall instruction"
    )]
    NoInstruction { pid: i32 },
    #[error("process {pid} exited during syscall injection")]
    Exited { pid: i32 },
    /// A ptrace request or an access to the tracee's memory failed.
    #[error("syscall injection into process {pid} failed to {operation}")]
    Trace {
        pid: i32,
        /// The failed operation, as a verb phrase.
        operation: &'static str,
        #[source]
        cause: io::Error,
    },
    /// The process executed the injected syscall, which returned an error.
    #[error("injected syscall {number} failed in process {pid}")]
    Syscall {
        pid: i32,
        /// The syscall number.
        number: i64,
        #[source]
        cause: io::Error,
    },
}

/// Stops the main thread of process `pid` with ptrace, runs `work` to inject syscalls into it, and
/// resumes it. Uses the long stop timeout meant for restored processes that have not run yet; use
/// [`ChildInjector`] for running processes.
///
/// # Errors
/// Fails if the process cannot be stopped or `work` fails. Unless the process has exited, it
/// resumes unchanged.
pub fn inject_syscalls<T, E>(
    pid: i32,
    work: impl FnOnce(&mut InjectionSession) -> Result<T, E> + Send,
) -> Result<T, E>
where
    T: Send,
    E: From<InjectError> + Send,
{
    on_tracer_thread("inject", || {
        run_session(InjectionSession::open(pid)?, RESTORED_STOP_TIMEOUT, work)
    })
}

/// Runs `trace` on a dedicated thread, because all ptrace requests must come from the thread that
/// seized the tracee. That thread's exit is also the only way to detach from a tracee that was
/// seized but never stopped.
fn on_tracer_thread<T: Send, E: From<InjectError> + Send>(
    name: &str,
    trace: impl FnOnce() -> Result<T, E> + Send,
) -> Result<T, E> {
    std::thread::scope(|scope| {
        let tracer = std::thread::Builder::new().name(name.to_owned()).spawn_scoped(scope, trace);
        tracer
            .map_err(InjectError::Thread)?
            .join()
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

/// Stops a process with ptrace, runs `work` to inject syscalls into it, and resumes it. The calling
/// thread must exit afterwards, so that the kernel detaches it in every case.
fn run_session<T, E: From<InjectError>>(
    mut session: InjectionSession,
    stop_timeout: Duration,
    work: impl FnOnce(&mut InjectionSession) -> Result<T, E>,
) -> Result<T, E> {
    session.stop(stop_timeout, || Ok(()))?;
    session.prepare()?;
    let done = work(&mut session);
    session.finish()?;
    done
}

fn trace_error(pid: i32, operation: &'static str, cause: io::Error) -> InjectError {
    if cause.raw_os_error() == Some(libc::ESRCH) {
        return InjectError::Exited { pid };
    }
    InjectError::Trace { pid, operation, cause }
}
