//! Contexts for asynchronous I/O (io_setup(2)). A context's ID is the address of its ring of
//! events.
//!
//! The freeze waits for all requests, so only their events remain. The kernel alone can advance a
//! ring, so the copy submits requests that do nothing, and their events are overwritten.

use std::os::unix::fs::FileExt as _;

use dray_linux::process::open_memory;
use dray_process::kernel::{KernelStruct, read_kernel};
use dray_process::ranges::Span;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

use crate::container::{Process, words};
use crate::error::{Error, Result, Unsupported, require};
use crate::mappings;
use crate::script::{Nested, SCRATCH_FD, Script, Step, call};
use crate::x86_64::{RESULT, SCRATCH};

/// The size of a `struct io_event`, and of the ring's header.
const SLOT_BYTES: u64 = 32;

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct AioContext {
    ring: Span,
    /// The argument of io_setup(2).
    requests: u32,
    /// The index of the first unread event.
    head: u32,
    unread: ByteBuf,
}

/// Fails if this kernel's rings are all larger: it gives each possible CPU eight slots.
pub(crate) fn check_ring_size(bytes: u64) -> Result<()> {
    let possible = std::fs::read_to_string("/sys/devices/system/cpu/possible")?;
    let last_cpu =
        possible.trim().rsplit(['-', ',']).next().and_then(|number| number.parse::<u64>().ok());
    require(
        last_cpu.is_some_and(|last| ((last + 1) * 8 + 3) * SLOT_BYTES <= bytes),
        Unsupported::Aio,
    )
}

impl AioContext {
    pub(crate) fn read(process: &Process, ring: Span) -> Result<Self> {
        let memory = open_memory(process.pid)?;
        let mut header = [[0; 4]; 3];
        memory.read_exact_at(header.as_flattened_mut(), ring.start)?;
        let [index, slots, head] = header.map(u32::from_ne_bytes);

        let context = find(process, index)?;
        let is_own = context.get::<u64>("user_id")? == ring.start
            && context.get::<u64>("mmap_size")? == ring.bytes();
        let tail: u32 = context.get("tail")?;
        require(is_own && ring.bytes() <= SCRATCH.bytes() && head <= tail, Unsupported::Aio)?;

        let addresses = slot_address(ring, head)..slot_address(ring, tail);
        let mut unread = vec![0; addresses.clone().count()];
        memory.read_exact_at(&mut unread, addresses.start)?;

        // The kernel doubles the number and adds two. It has rounded up, further with more CPUs.
        Ok(Self { ring, requests: slots.saturating_sub(2) / 2, head, unread: unread.into() })
    }

    /// Recreates the context at its original address, with its unread events in their original
    /// slots.
    pub(crate) fn restore(&self, script: &mut Script) -> Result<()> {
        let Self { ring, head, .. } = *self;
        mappings::validate([ring])?;
        let unread_bytes = self.unread.len() as u64;
        let is_valid =
            ring.bytes() <= SCRATCH.bytes() && slot_address(ring, head) + unread_bytes <= ring.end;
        require(is_valid, Error::Invalid("AIO context"))?;
        // A context can take thousands of steps, so don't plan more for a script that is full.
        require(!script.is_truncated(), Unsupported::Size)?;

        self.create_context(script);
        self.restore_events(script);
        Ok(())
    }

    /// io_setup(2) chooses the ring's address itself. Moving the ring afterwards, by way of the
    /// scratch addresses, gives the context its original ID.
    fn create_context(&self, script: &mut Script) {
        let Self { ring, requests, .. } = *self;

        // io_setup(2) requires a zeroed result.
        script.push(Step::Write { address: RESULT, bytes: vec![0; size_of::<u64>()] });
        call!(script, io_setup(requests, RESULT));
        script.push(Step::MoveToScratch { bytes: ring.bytes() });
        mappings::relocate(SCRATCH.start, ring.start, ring.bytes(), script);
    }

    fn restore_events(&self, script: &mut Script) {
        let Self { ring, head, .. } = *self;
        call!(script, eventfd2(0, 0)).returning(SCRATCH_FD);

        // Advance the ring to `head`, with events that are read at once.
        let event_buffer = [0_u64; 4];
        let zero_timeout = [0_u64; 2];
        for _ in 0..head {
            self.add_event(script);
            call!(script, io_getevents(ring.start, 0, 1, event_buffer, zero_timeout)).returning(1);
        }

        // Add a placeholder for each unread event, and overwrite those.
        for _ in 0..self.unread.len() as u64 / SLOT_BYTES {
            self.add_event(script);
        }
        call!(script, close(SCRATCH_FD));
        script.push(Step::Write { address: slot_address(ring, head), bytes: self.unread.to_vec() });
    }

    /// Polls [`SCRATCH_FD`], which is writable.
    fn add_event(&self, script: &mut Script) {
        const IOCB_CMD_POLL: u64 = 5;

        let iocb = [0, 0, IOCB_CMD_POLL, libc::POLLOUT.unsigned_abs().into(), 0, 0, 0, 0];
        let list =
            Nested { words: vec![0], pointer: 0, pointee: iocb.map(u64::to_ne_bytes).concat() };
        call!(script, io_submit(self.ring.start, 1, list)).returning(1);
    }
}

fn slot_address(ring: Span, index: u32) -> u64 {
    ring.start + (u64::from(index) + 1) * SLOT_BYTES
}

/// A child inherits its parent's rings, but not their contexts.
fn find(process: &Process, index: u32) -> Result<KernelStruct> {
    let mm = process.task().follow("mm", "mm_struct")?;
    require(mm.is_set("ioctx_table")?, Unsupported::Aio)?;
    let table = mm.follow("ioctx_table", "kioctx_table")?;
    require(index < table.get("nr")?, Unsupported::Aio)?;

    let address = words(&read_kernel(table.address_of("table")? + u64::from(index) * 8, 8)?)[0];
    require(address != 0, Unsupported::Aio)?;
    Ok(KernelStruct::read("kioctx", address)?)
}
