//! Reads kernel memory through BPF. A bad address causes an error, never a crash.

use std::io::{self, Read};
use std::os::fd::{AsFd, OwnedFd};
use std::sync::OnceLock;

use dray_linux::bpf::code::{ADD, AND, CALL, EXIT, IF_EQUAL, LOAD, MAP, MOVE, SET, STORE};
use dray_linux::bpf::{self, IteratorScope, Kind, Map, insn};

use crate::vmas::btf::BtfTypes;

pub(super) const POINTER_BYTES: u64 = 8;

/// One read. It has a length and an address on the way in, and an error and the bytes on the way
/// out.
type Block = [u64; 32];
const BLOCK_DATA_BYTES: usize = size_of::<Block>() - size_of::<u64>();

/// How many blocks each program reads. The kernel copies all of them in and out, so short reads
/// have programs of their own. The last one's blocks fill a page.
const BLOCK_COUNTS: [usize; 4] = [1, 4, 10, BLOCKS_MAX];
const BLOCKS_MAX: usize = 16;

/// The register that points to the end of a BPF program's stack.
const STACK: u8 = 10;

/// An address in the kernel.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Address(pub(super) u64);

pub(super) struct Programs {
    /// One for each of the [`BLOCK_COUNTS`].
    read: Vec<OwnedFd>,
    list_tasks: OwnedFd,
}

/// Reads kernel memory. A bad address causes an error.
pub fn read_kernel(address: u64, length: usize) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; length];
    let mut next = Address(address);
    for part in bytes.chunks_mut(BLOCKS_MAX * BLOCK_DATA_BYTES) {
        next.read_into(part)?;
        next = next.plus(part.len() as u64);
    }
    Ok(bytes)
}

impl Address {
    pub(super) fn is_null(self) -> bool {
        self.0 == 0
    }

    pub(super) fn plus(self, bytes: u64) -> Self {
        Self(self.0.wrapping_add(bytes))
    }

    /// Returns the address of a member of the struct at this address.
    pub(super) fn member(self, structure: &str, member: &str) -> io::Result<Self> {
        Ok(self.plus(offset(structure, member)?.unsigned_abs().into()))
    }

    /// Reads a member that is a pointer.
    pub(super) fn follow(self, structure: &str, member: &str) -> io::Result<Self> {
        self.member(structure, member)?.read_pointer()
    }

    pub(super) fn read_pointer(self) -> io::Result<Self> {
        self.read_u64().map(Self)
    }

    pub(super) fn read_u64(self) -> io::Result<u64> {
        self.read().map(u64::from_ne_bytes)
    }

    pub(super) fn read_u32(self) -> io::Result<u32> {
        self.read().map(u32::from_ne_bytes)
    }

    pub(super) fn read<const N: usize>(self) -> io::Result<[u8; N]> {
        let mut bytes = [0; N];
        self.read_into(&mut bytes)?;
        Ok(bytes)
    }

    /// Reads up to [`BLOCKS_MAX`] blocks with one system call.
    fn read_into(self, bytes: &mut [u8]) -> io::Result<()> {
        let fitting = BLOCK_COUNTS.partition_point(|count| count * BLOCK_DATA_BYTES < bytes.len());
        let blocks = &mut [Block::default(); BLOCKS_MAX][..BLOCK_COUNTS[fitting]];
        for (index, part) in bytes.chunks(BLOCK_DATA_BYTES).enumerate() {
            blocks[index][0] = part.len() as u64;
            blocks[index][1] = self.plus((index * BLOCK_DATA_BYTES) as u64).0;
        }

        bpf::call(Programs::get()?.read[fitting].as_fd(), blocks.as_flattened_mut())?;

        for (part, [error, words @ ..]) in bytes.chunks_mut(BLOCK_DATA_BYTES).zip(blocks) {
            if *error != 0 {
                return Err(io::Error::other("failed to read a struct of the kernel"));
            }
            part.copy_from_slice(&words.map(u64::to_ne_bytes).as_flattened()[..part.len()]);
        }
        Ok(())
    }

    /// Sums the per-CPU counter at this address.
    pub(super) fn sum_per_cpu(self) -> io::Result<u64> {
        static OFFSETS: OnceLock<Vec<u64>> = OnceLock::new();

        let mut sum = 0_u64;
        for offset in cached(&OFFSETS, per_cpu_offsets)? {
            sum = sum.wrapping_add(self.plus(*offset).read_u64()?);
        }

        Ok(sum)
    }
}

impl Programs {
    pub(super) fn get() -> io::Result<&'static Self> {
        static PROGRAMS: OnceLock<Programs> = OnceLock::new();

        cached(&PROGRAMS, Self::load).map_err(|cause| {
            io::Error::other(format!(
                "failed to load a BPF program ({cause}): migration needs a kernel with \
                 CONFIG_DEBUG_INFO_BTF, and without lockdown=confidentiality"
            ))
        })
    }

    fn load() -> io::Result<Self> {
        let iterator = BtfTypes::of_kernel().and_then(|types| types.function("bpf_iter_task"));
        let iterator = iterator.ok_or(io::ErrorKind::Unsupported)?;

        let read = BLOCK_COUNTS.iter().map(|blocks| bpf::load_callable(&read_program(*blocks)));
        Ok(Self {
            read: read.collect::<io::Result<_>>()?,
            list_tasks: bpf::load(&list_tasks_program(), iterator)?,
        })
    }

    /// Returns each thread's `task_struct`, and the `pt_regs` with its registers in user space.
    pub(super) fn tasks(&self, scope: IteratorScope) -> io::Result<Vec<[Address; 2]>> {
        let mut output = Vec::with_capacity(4096);
        bpf::iterate(self.list_tasks.as_fd(), scope)?.read_to_end(&mut output)?;

        let (words, _) = output.as_chunks();
        let (records, _) = words.as_chunks();
        Ok(records.iter().map(|record| record.map(u64::from_ne_bytes).map(Address)).collect())
    }
}

/// Computes a value once. A failure isn't kept, because it may be temporary.
pub(super) fn cached<T>(cell: &OnceLock<T>, compute: fn() -> io::Result<T>) -> io::Result<&T> {
    if let Some(value) = cell.get() {
        return Ok(value);
    }

    let value = compute()?;
    Ok(cell.get_or_init(|| value))
}

pub(super) fn offset(structure: &str, member: &str) -> io::Result<i16> {
    let offset = BtfTypes::of_kernel().and_then(|types| types.offset(structure, member));
    offset.ok_or_else(|| {
        io::Error::other(format!("unsupported kernel: its BTF lacks {structure}.{member}"))
    })
}

/// Returns what each CPU adds to a per-CPU pointer. Few kernels list `__per_cpu_offset` among their
/// symbols, so this compares the per-CPU pointer of a BPF map with the addresses of its values.
fn per_cpu_offsets() -> io::Result<Vec<u64>> {
    let map = Map::new(Kind::PerCpuArray, size_of::<u32>(), size_of::<u64>(), 1)?;
    let map_fd = i32::try_from(map.raw_fd()).map_err(io::Error::other)?;
    let program = bpf::load_callable(&locate_value_program(map_fd))?;

    let mut offsets = Vec::new();
    loop {
        let mut context = [offsets.len() as u64, 0];
        bpf::call(program.as_fd(), &mut context)?;

        let [value, array] = context.map(Address);
        if value.is_null() {
            return Ok(offsets);
        }
        offsets.push(value.0.wrapping_sub(array.follow("bpf_array", "pptrs")?.0));
    }
}

/// For each block: `block[0] = probe_read_kernel(stack, block[0], block[1]); block[1..] = stack`
///
/// Only the newest kernels let the helper write to the context directly.
fn read_program(blocks: usize) -> Vec<u64> {
    const PROBE_READ_KERNEL: i32 = 113;
    const BLOCK_BYTES: i16 = 256;
    let words = || (0..BLOCK_BYTES).step_by(size_of::<u64>());

    // For a variable length, the verifier wants the stack initialized.
    let mut program = vec![insn(MOVE, 6, 1, 0, 0), insn(SET, 1, 0, 0, 0)];
    program.extend(words().map(|word| insn(STORE, STACK, 1, word - BLOCK_BYTES, 0)));

    for block in (0..).step_by(size_of::<Block>()).take(blocks) {
        program.extend([
            insn(MOVE, 1, STACK, 0, 0),
            insn(ADD, 1, 0, 0, (-BLOCK_BYTES).into()),
            insn(LOAD, 2, 6, block, 0),
            insn(AND, 2, 0, 0, (BLOCK_BYTES - 1).into()),
            insn(LOAD, 3, 6, block + 8, 0),
            insn(CALL, 0, 0, 0, PROBE_READ_KERNEL),
            insn(STORE, 6, 0, block, 0),
        ]);

        for (from, to) in words().zip(words().skip(1)) {
            program.extend([
                insn(LOAD, 1, STACK, from - BLOCK_BYTES, 0),
                insn(STORE, 6, 1, block + to, 0),
            ]);
        }
    }

    program.extend([insn(SET, 0, 0, 0, 0), insn(EXIT, 0, 0, 0, 0)]);
    program
}

/// `context[1] = map; context[0] = map_lookup_percpu_elem(map, &zero, context[0])`
fn locate_value_program(map_fd: i32) -> Vec<u64> {
    const LOOKUP_PER_CPU: i32 = 195;

    vec![
        insn(MOVE, 6, 1, 0, 0),
        insn(SET, 1, 0, 0, 0),
        insn(STORE, STACK, 1, -8, 0),
        insn(MAP, 1, 1, 0, map_fd),
        0,
        insn(STORE, 6, 1, 8, 0),
        insn(MOVE, 2, STACK, 0, 0),
        insn(ADD, 2, 0, 0, -8),
        insn(LOAD, 3, 6, 0, 0),
        insn(CALL, 0, 0, 0, LOOKUP_PER_CPU),
        insn(STORE, 6, 0, 0, 0),
        insn(SET, 0, 0, 0, 0),
        insn(EXIT, 0, 0, 0, 0),
    ]
}

/// `if (task) seq_write(meta->seq, {task, task_pt_regs(task)})`
fn list_tasks_program() -> Vec<u64> {
    const TASK_REGISTERS: i32 = 175;

    vec![
        insn(MOVE, 6, 1, 0, 0),
        insn(LOAD, 1, 6, 8, 0),
        insn(IF_EQUAL, 1, 0, 9, 0),
        insn(STORE, STACK, 1, -16, 0),
        insn(CALL, 0, 0, 0, TASK_REGISTERS),
        insn(STORE, STACK, 0, -8, 0),
        insn(LOAD, 1, 6, 0, 0),
        insn(LOAD, 1, 1, 0, 0),
        insn(MOVE, 2, STACK, 0, 0),
        insn(ADD, 2, 0, 0, -16),
        insn(SET, 3, 0, 0, 16),
        insn(CALL, 0, 0, 0, bpf::SEQ_WRITE),
        insn(SET, 0, 0, 0, 0),
        insn(EXIT, 0, 0, 0, 0),
    ]
}
