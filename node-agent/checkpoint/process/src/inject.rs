//! Has another process make system calls for us.
//!
//! Some things a process can do only for itself: make a userfaultfd of its memory, put a descriptor into its table, take a
//! file lock. So we stop its first thread with ptrace(2), have that thread make the calls, and let it go on as if nothing
//! had happened:
//!
//! ```text
//! visit: seize ─► interrupt ─► stopped ─► call, call, ... ─► interrupt again ─► registers, signals, rseq put back ─► gone
//!                    └─ doesn't stop in time: nothing has happened
//! ```
//!
//! - **No code of the process is changed.** The thread's instruction pointer is set to a `syscall` instruction that the
//!   process has, in the vDSO, and the thread is stopped again right behind it. Other threads run on.
//! - If the thread was waiting in a call, the kernel continues that call afterwards, with the time that it had left. For that
//!   the registers are put back at a stop of the same kind as the first one, which comes before signals are looked for.
//! - Signals that arrive meanwhile are blocked and stay pending. A stop signal stops the process when the visit is over.
//! - If the thread was in an rseq critical section, it begins that section anew. The kernel would forget the section during
//!   our calls.
//! - The tracer is a thread of its own. When it ends, for whatever reason, the kernel lets go of the process.
//! - Only the tracer knows what the thread gets back. If the tracer may be killed while the process lives on, a child makes
//!   the visit ([`visit_by_child`]).
//! - The process's other threads run on, and may be hostile: they can change the instruction, or the call's arguments. So each
//!   call is checked before it is made, and interrupted if it takes too long.
//!
//! A process in a frozen cgroup can't be visited. It doesn't stop (cgroup v1), or stops and makes no call (v2). In both cases
//! [`visit`] gives up and leaves the process as it was. If the cgroup is frozen *during* a visit, as the shim does when a lease
//! runs out, the visit lasts until the process is thawed or killed.

use std::io;
use std::time::Duration;

use thiserror::Error;

mod child;
mod found;
mod halt;
mod instruction;
mod page;
mod parcel;
mod tracee;
mod wait;

pub use child::visit_by_child;
pub use halt::halted;
pub use tracee::Visit;

/// How long a running process may take to stop. Usually it takes a tenth of a millisecond. A process that waits for a disk
/// or for the child of a vfork(2) doesn't stop at all.
const PATIENCE: Duration = Duration::from_millis(200);

/// How long a restored process that has not run yet may take to stop. Only its own restore waits for it, and a container
/// with little processor time may not get any for a while.
pub const HELD_PATIENCE: Duration = Duration::from_secs(5);

/// How long a stopped process may take to begin a call, and then to end it. Only a frozen process takes longer, or one
/// whose other threads disturb the visit.
const CALL_PATIENCE: Duration = Duration::from_secs(2);

/// Why a process could not be made to do something. Unless it has ended, it goes on as before.
#[derive(Debug, Error)]
pub enum InjectError {
    /// The thread that traces the process can't be started.
    #[error("start a tracing thread")]
    Thread(#[source] io::Error),
    /// The process can't be traced. A debugger traces it, or its first thread has ended.
    #[error("trace process {pid}")]
    Seize {
        /// The process.
        pid: i32,
        /// The cause.
        #[source]
        cause: io::Error,
    },
    /// The process did not stop, or made no call after it had stopped. It is frozen, or in an uninterruptible wait.
    #[error("process {pid} is frozen or busy: it did not stop in time")]
    Busy {
        /// The process.
        pid: i32,
    },
    /// The process runs 32-bit code.
    #[error("process {pid} is not a 64-bit process")]
    NotNative {
        /// The process.
        pid: i32,
    },
    /// None of the process's executable memory has a system call instruction.
    #[error("process {pid} has no system call instruction")]
    NoInstruction {
        /// The process.
        pid: i32,
    },
    /// The process ended during the visit.
    #[error("process {pid} ended")]
    Ended {
        /// The process.
        pid: i32,
    },
    /// The process can't be steered, or its memory can't be reached.
    #[error("{what} of process {pid}")]
    Trace {
        /// The process.
        pid: i32,
        /// What was being done.
        what: &'static str,
        /// The cause.
        #[source]
        cause: io::Error,
    },
    /// The process has made the call, and the call has failed.
    #[error("call {number} in process {pid}")]
    Call {
        /// The process.
        pid: i32,
        /// The call's number.
        number: i64,
        /// The cause.
        #[source]
        cause: io::Error,
    },
}

/// Stops the first thread of process `pid`, lets `errand` make calls with it, and lets it go on. The process gets as much
/// time to stop as a restored one that has not run yet may need. [`visit_by_child`] is for processes that run.
///
/// # Errors
/// When the process can't be stopped, or `errand` fails. Unless the process has ended, it goes on as before.
pub fn visit<T, E>(pid: i32, errand: impl FnOnce(&mut Visit) -> Result<T, E> + Send) -> Result<T, E>
where
    T: Send,
    E: From<InjectError> + Send,
{
    // A thread of its own traces the process, because all requests must come from the thread that has seized it. When that
    // thread ends, the kernel also lets go of a process that was seized and never stopped. Nothing else does that.
    std::thread::scope(|scope| {
        let tracer = std::thread::Builder::new()
            .name("inject".to_owned())
            .spawn_scoped(scope, move || pay(Visit::to(pid)?, HELD_PATIENCE, errand));
        let tracer = tracer.map_err(InjectError::Thread)?;
        tracer.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

/// Makes a whole visit. The calling thread must end afterwards.
fn pay<T, E: From<InjectError>>(
    mut visit: Visit,
    patience: Duration,
    errand: impl FnOnce(&mut Visit) -> Result<T, E>,
) -> Result<T, E> {
    visit.stop(patience, || Ok(()))?;
    visit.hold()?;
    let done = errand(&mut visit);
    visit.end()?;
    done
}
