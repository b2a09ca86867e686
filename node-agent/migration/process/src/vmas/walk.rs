//! The BPF program that walks a process's mappings.

use std::io::{self, BufRead, Read};
use std::os::fd::{AsFd, OwnedFd};

use dray_linux::bpf::{self, IteratorScope, SEQ_WRITE, insn};

use super::btf::BtfTypes;

/// Size of the record that the BPF program writes per mapping: seven 64-bit words.
const RECORD_BYTES: usize = 56;

/// Buffer size for reading memory mappings from the BPF iterator. Kept small because the kernel
/// fills the rest of the last read by repeating the final mapping, which takes time.
const READ_BUFFER_BYTES: usize = 100 * RECORD_BYTES;

/// A loaded BPF iterator program that lists a process's mappings.
#[derive(Debug)]
pub(super) struct VmaWalker(OwnedFd);

/// One memory mapping, as read from the kernel's `vm_area_struct`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Vma {
    pub start: u64,
    pub end: u64,
    pub flags: u64,
    pub offset_pages: u64,
    /// The address of the mapped file's `dentry`, which all mappings of one path share. Zero for
    /// anonymous memory.
    pub path: u64,
    /// The address of the `struct file`. On overlayfs, its inode is that of a layer.
    pub file: u64,
    /// `vm_lock_seq`, which changes whenever the mapping is changed, or copied by fork(2) or
    /// mremap(2) (the kernel's mm/process_addrs.rst). `None` before Linux 6.4.
    pub generation: Option<u32>,
}

impl Vma {
    /// Formats the address range as it appears at the start of a `maps` line.
    pub(super) fn addresses(&self) -> String {
        format!("{:08x}-{:08x} ", self.start, self.end)
    }
}

impl VmaWalker {
    /// Loads the BPF program. Returns `None` if the kernel lacks BTF or rejects the program.
    pub(super) fn load() -> Option<Self> {
        let types = BtfTypes::of_kernel()?;
        let offset = |member| types.offset("vm_area_struct", member);
        let members =
            [offset("vm_start")?, offset("vm_end")?, offset("vm_flags")?, offset("vm_pgoff")?];
        let dentry = types.offset("file", "f_path")? + types.offset("path", "dentry")?;
        let program = program(members, offset("vm_file")?, dentry, offset("vm_lock_seq"));
        bpf::load(&program, types.function("bpf_iter_task_vma")?).ok().map(Self)
    }

    /// Returns the mappings of process `pid` in ascending address order.
    pub(super) fn walk(&self, pid: i32) -> io::Result<Vec<Vma>> {
        let mut iterator = bpf::iterate(self.0.as_fd(), IteratorScope::One(pid))?;
        let mut mappings: Vec<Vma> = Vec::new();
        let mut record = [0; RECORD_BYTES];
        let mut buffered = io::BufReader::with_capacity(READ_BUFFER_BYTES, &mut iterator);
        while !buffered.fill_buf()?.is_empty() {
            buffered.read_exact(&mut record)?;
            let found = mapping(&record);
            // After reaching the end, the iterator repeats the last mapping forever.
            if mappings.last().is_some_and(|last| found.start <= last.start) {
                break;
            }
            mappings.push(found);
        }

        Ok(mappings)
    }
}

fn mapping(record: &[u8; RECORD_BYTES]) -> Vma {
    let (words, _) = record.as_chunks::<8>();
    let [generation, start, end, flags, offset_pages, file, path] =
        std::array::from_fn(|at| u64::from_ne_bytes(words[at]));
    Vma { start, end, flags, offset_pages, path, file, generation: generation.try_into().ok() }
}

/// Builds the BPF iterator program that emits one record per memory mapping: `if (vma)
/// seq_write(meta->seq, {six members of vma, vma->vm_file ? its dentry : 0})`. The context holds
/// pointers to `meta`, the task and the VMA; `seq` is the first member of `meta`.
fn program(
    [start, end, flags, offset]: [i16; 4],
    file: i16,
    dentry: i16,
    generation: Option<i16>,
) -> [u64; 26] {
    use bpf::code::{ADD, CALL, EXIT, IF_EQUAL, LOAD, LOAD_INT, MOVE, SET, STORE};
    const STACK: u8 = 10;

    [
        insn(MOVE, 6, 1, 0, 0),
        insn(LOAD, 7, 6, 16, 0),
        insn(IF_EQUAL, 7, 0, 21, 0),
        generation.map_or(insn(SET, 1, 0, 0, -1), |at| insn(LOAD_INT, 1, 7, at, 0)),
        insn(STORE, STACK, 1, -56, 0),
        insn(LOAD, 1, 7, start, 0),
        insn(STORE, STACK, 1, -48, 0),
        insn(LOAD, 1, 7, end, 0),
        insn(STORE, STACK, 1, -40, 0),
        insn(LOAD, 1, 7, flags, 0),
        insn(STORE, STACK, 1, -32, 0),
        insn(LOAD, 1, 7, offset, 0),
        insn(STORE, STACK, 1, -24, 0),
        insn(LOAD, 1, 7, file, 0),
        insn(STORE, STACK, 1, -16, 0),
        insn(IF_EQUAL, 1, 0, 1, 0),
        insn(LOAD, 1, 1, dentry, 0),
        insn(STORE, STACK, 1, -8, 0),
        insn(LOAD, 1, 6, 0, 0),
        insn(LOAD, 1, 1, 0, 0),
        insn(MOVE, 2, STACK, 0, 0),
        insn(ADD, 2, 0, 0, -56),
        insn(SET, 3, 0, 0, 56),
        insn(CALL, 0, 0, 0, SEQ_WRITE),
        insn(SET, 0, 0, 0, 0),
        insn(EXIT, 0, 0, 0, 0),
    ]
}
