//! The BPF program that walks a process's mappings.

use std::fs;
use std::io::{self, BufRead, Read};
use std::os::fd::{AsFd, OwnedFd};

use super::btf::Types;
use crate::sys::bpf::{self, step};

/// The file in which the kernel describes its own types.
const TYPES: &str = "/sys/kernel/btf/vmlinux";

/// The name of the iterator, and of the structure that it walks.
const ITERATOR: &str = "bpf_iter_task_vma";
const MAPPING: &str = "vm_area_struct";

/// The id of the helper function that writes to the iterator's reader.
const SEQ_WRITE: i32 = 127;

/// The size of what the program writes for each mapping: three numbers.
const RECORD: usize = 24;

/// How many bytes are read at a time.
const READ: usize = 32 << 10;

/// A loaded program.
#[derive(Debug)]
pub(super) struct Walker(OwnedFd);

/// One mapping: its addresses and flags.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Mapping {
    start: u64,
    end: u64,
    pub(super) flags: u64,
}

impl Mapping {
    /// The addresses, as a line of `maps` begins with them.
    pub(super) fn addresses(&self) -> String {
        format!("{:08x}-{:08x} ", self.start, self.end)
    }
}

impl Walker {
    pub(super) fn load() -> io::Result<Self> {
        let bytes = fs::read(TYPES)?;
        let unknown = || io::Error::other("the kernel's types are not as expected");
        let types = Types::parse(&bytes).ok_or_else(unknown)?;
        let offset = |member: &str| types.offset(MAPPING, member).ok_or_else(unknown);
        let program = program(offset("vm_start")?, offset("vm_end")?, offset("vm_flags")?);
        Ok(Self(bpf::load(&program, types.function(ITERATOR).ok_or_else(unknown)?)?))
    }

    /// The mappings of process `pid`, in ascending order.
    pub(super) fn walk(&self, pid: i32) -> io::Result<Vec<Mapping>> {
        let mut iterator = bpf::iterate(self.0.as_fd(), pid)?;
        let mut mappings: Vec<Mapping> = Vec::new();
        let mut record = [0; RECORD];
        let mut buffered = io::BufReader::with_capacity(READ, &mut iterator);
        while !buffered.fill_buf()?.is_empty() {
            buffered.read_exact(&mut record)?;
            let found = mapping(&record);
            // When the iterator has reached the end, it repeats the last mapping without an end.
            if mappings.last().is_some_and(|last| found.start <= last.start) {
                break;
            }
            mappings.push(found);
        }
        Ok(mappings)
    }
}

fn mapping(record: &[u8; RECORD]) -> Mapping {
    let (words, _) = record.as_chunks::<8>();
    let [start, end, flags] = [0, 1, 2].map(|at: usize| u64::from_ne_bytes(words[at]));
    Mapping { start, end, flags }
}

/// `if (vma) seq_write(meta->seq, {vma->vm_start, vma->vm_end, vma->vm_flags})`: the context has three pointers, to
/// `meta`, the task and the mapping; `seq` is the first of `meta`.
fn program(start: i16, end: i16, flags: i16) -> [u64; 17] {
    use bpf::code::{ADD, CALL, EXIT, IF_EQUAL, LOAD, MOVE, SET, STORE};
    const STACK: u8 = 10;
    [
        step(MOVE, 6, 1, 0, 0),
        step(LOAD, 7, 6, 16, 0),
        step(IF_EQUAL, 7, 0, 12, 0),
        step(LOAD, 1, 7, start, 0),
        step(STORE, STACK, 1, -24, 0),
        step(LOAD, 1, 7, end, 0),
        step(STORE, STACK, 1, -16, 0),
        step(LOAD, 1, 7, flags, 0),
        step(STORE, STACK, 1, -8, 0),
        step(LOAD, 1, 6, 0, 0),
        step(LOAD, 1, 1, 0, 0),
        step(MOVE, 2, STACK, 0, 0),
        step(ADD, 2, 0, 0, -24),
        step(SET, 3, 0, 0, 24),
        step(CALL, 0, 0, 0, SEQ_WRITE),
        step(SET, 0, 0, 0, 0),
        step(EXIT, 0, 0, 0, 0),
    ]
}
