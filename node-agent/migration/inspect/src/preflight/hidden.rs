//! Finds blockers that `/proc` doesn't show.

use std::time::{Duration, Instant};
use std::{io, thread};

use dray_process::freezer::Freezer;
use dray_process::kernel::{AioRequests, KernelThread};

use super::facts::{self, Descriptor, ProcessFacts};
use super::report::{Blocker, ProcessCondition};

/// How long a container stays frozen for its AIO requests. Far longer than a working disk takes,
/// but the task's clients wait meanwhile.
const AIO_TIMEOUT: Duration = Duration::from_secs(2);
/// Short, because the task is frozen meanwhile. A judgment: about one request to an SSD.
const AIO_POLL_INTERVAL: Duration = Duration::from_micros(200);
/// The size limit for a linkable `O_TMPFILE`, which the target copies during the freeze. The same
/// as for other deleted files (`GHOST_FILE_BYTES_MAX`).
const TMPFILE_BYTES_MAX: u64 = 256 << 20;

/// Waits until a frozen container has no AIO request in flight, or returns a blocker. CRIU would
/// lose such a request. Call this before the last copy of memory and files, which requests change.
///
/// # Errors
/// Fails if the processes can't be listed, or their AIO contexts can't be read from the kernel. A
/// request that takes too long is a blocker, not an error.
pub fn wait_for_aio(freezer: &Freezer) -> io::Result<Option<Blocker>> {
    let deadline = Instant::now() + AIO_TIMEOUT;
    for pid in freezer.pids().map_err(io::Error::other)? {
        if let Some(condition) = wait_for_requests(pid, deadline)? {
            return Ok(Some(Blocker::Process { process: facts::name(pid), condition }));
        }
    }

    Ok(None)
}

fn wait_for_requests(pid: i32, deadline: Instant) -> io::Result<Option<ProcessCondition>> {
    while let Some(leader) = KernelThread::find(pid)? {
        match leader.aio_requests()? {
            AioRequests::None => break,
            AioRequests::Polls => return Ok(Some(ProcessCondition::AioPoll)),
            AioRequests::Transfers if Instant::now() > deadline => {
                return Ok(Some(ProcessCondition::SlowAio));
            }
            AioRequests::Transfers => thread::sleep(AIO_POLL_INTERVAL),
        }
    }

    Ok(None)
}

/// Returns the blockers of a running process that only the kernel's own structs show.
///
/// Reading a struct fails if the process frees it meanwhile, so a failed read counts as no blocker.
/// All conditions but the TCP keys and the programs for `SO_REUSEPORT` are checked again during the
/// freeze.
pub(super) fn blockers(process: &ProcessFacts) -> Vec<Blocker> {
    let Ok(Some(main_thread)) = KernelThread::find(process.pid) else { return Vec::new() };

    let mut conditions = Vec::new();
    if matches!(main_thread.aio_requests(), Ok(AioRequests::Polls)) {
        conditions.push(ProcessCondition::AioPoll);
    }

    for descriptor in &process.descriptors {
        let is_unix = descriptor.socket.is_some_and(|socket| socket.family == libc::AF_UNIX);
        if is_unix && main_thread.has_empty_datagram(descriptor.fd).unwrap_or(false) {
            conditions.push(ProcessCondition::EmptyDatagram(descriptor.fd));
        }

        if descriptor.link.starts_with("socket:")
            && main_thread.has_tcp_keys(descriptor.fd).unwrap_or(false)
        {
            conditions.push(ProcessCondition::TcpKeys(descriptor.fd));
        }

        if descriptor.link.starts_with("socket:")
            && main_thread.has_reuseport_program(descriptor.fd).unwrap_or(false)
        {
            conditions.push(ProcessCondition::ReuseportProgram(descriptor.fd));
        }

        if is_unix && main_thread.has_unread_semaphore(descriptor.fd).unwrap_or(false) {
            conditions.push(ProcessCondition::UnreadSemaphore(descriptor.fd));
        }

        if descriptor.is_partly_read {
            conditions.push(ProcessCondition::PartlyRead(descriptor.link.clone()));
        }

        // An `O_TMPFILE` file that the process may still link has to be replaced with a copy on the
        // target. That is impossible if the file is mapped or too large.
        if is_irreplaceable(descriptor, process)
            && main_thread.is_linkable(descriptor.fd).unwrap_or(false)
        {
            conditions.push(ProcessCondition::LinkableFile(descriptor.fd));
        }
    }

    let blocker = |condition| Blocker::Process { process: process.name.clone(), condition };
    conditions.into_iter().map(blocker).collect()
}

/// Returns whether a descriptor has a deleted file that the target couldn't replace with a copy.
fn is_irreplaceable(descriptor: &Descriptor, process: &ProcessFacts) -> bool {
    let Some(bytes) = descriptor.deleted_bytes else { return false };

    bytes > TMPFILE_BYTES_MAX
        || process.mappings.iter().any(|mapping| mapping.link == descriptor.link)
}
