//! Finds AIO requests that were submitted and haven't completed (io_submit(2), `fs/aio.c`).

use std::io;

use super::KernelThread;
use super::memory::{Address, POINTER_BYTES};

/// The count without requests: `PERCPU_COUNT_BIAS`, and two references of the context itself.
const IDLE_REFERENCES: u64 = (1 << 63) + 2;
/// Bounds the walk through a table that a running process has freed meanwhile. Far above the 65,536
/// requests that `fs.aio-max-nr` allows by default.
const CONTEXTS_MAX: u32 = 1 << 20;

/// The slowest kind of AIO request that a process has in flight.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AioRequests {
    /// Every request has its completion event.
    None,
    /// Reads, writes or syncs, which complete even while the process is frozen.
    Transfers,
    /// `IOCB_CMD_POLL`, which may never complete.
    Polls,
}

impl KernelThread {
    /// Inspects all AIO contexts of the thread's process.
    ///
    /// # Errors
    /// Fails if the kernel lacks a member, a struct can't be read, or the process has too many AIO
    /// contexts.
    pub fn aio_requests(self) -> io::Result<AioRequests> {
        let mut found = AioRequests::None;
        for context in self.aio_contexts()? {
            let cancelable = context.member("kioctx", "active_reqs")?;
            if cancelable.read_pointer()? != cancelable {
                return Ok(AioRequests::Polls);
            }
            if has_requests(context)? {
                found = AioRequests::Transfers;
            }
        }

        Ok(found)
    }

    /// Returns whether the thread's process has an AIO context.
    ///
    /// # Errors
    /// Fails if the kernel lacks a member, a struct can't be read, or the process has too many AIO
    /// contexts.
    pub fn uses_aio(self) -> io::Result<bool> {
        Ok(!self.aio_contexts()?.is_empty())
    }

    /// Returns the addresses of those AIO contexts of a running process that may have a request in
    /// flight.
    ///
    /// # Errors
    /// Fails if the kernel lacks a member, a struct can't be read, or the process has too many AIO
    /// contexts.
    pub fn busy_aio_contexts(self) -> io::Result<Vec<u64>> {
        let mut busy = Vec::new();
        for context in self.aio_contexts()? {
            // The per-CPU counts are read one by one, so a request that starts and completes
            // meanwhile can cancel out an older one. Its completion moves the ring's tail.
            let tail = context.member("kioctx", "tail")?;
            let tail_before = tail.read_u32()?;
            if has_requests(context)? || tail.read_u32()? != tail_before {
                busy.push(context.0);
            }
        }

        Ok(busy)
    }

    /// Returns the addresses of the process's `struct kioctx`s. A process that is exiting or has
    /// never used AIO has none.
    fn aio_contexts(self) -> io::Result<Vec<Address>> {
        let memory = self.task.follow("task_struct", "mm")?;
        if memory.is_null() {
            return Ok(Vec::new());
        }

        let table = memory.follow("mm_struct", "ioctx_table")?;
        if table.is_null() {
            return Ok(Vec::new());
        }

        let count = table.member("kioctx_table", "nr")?.read_u32()?;
        if count > CONTEXTS_MAX {
            return Err(io::Error::other("the process has too many AIO contexts"));
        }

        let slots = table.member("kioctx_table", "table")?;
        let mut contexts = Vec::new();
        for index in 0..u64::from(count) {
            let context = slots.plus(index * POINTER_BYTES).read_pointer()?;
            if !context.is_null() {
                contexts.push(context);
            }
        }

        Ok(contexts)
    }
}

/// Each request holds a reference until its completion event is in the ring.
fn has_requests(context: Address) -> io::Result<bool> {
    let references = context.member("kioctx", "reqs")?;
    let shared =
        references.follow("percpu_ref", "data")?.member("percpu_ref_data", "count")?.read_u64()?;
    let per_cpu = references.follow("percpu_ref", "percpu_count_ptr")?.sum_per_cpu()?;

    Ok(shared.wrapping_add(per_cpu) != IDLE_REFERENCES)
}
