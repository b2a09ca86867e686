//! Lists the threads, mappings and small files of a process, and reads kernel memory. A bad address
//! causes an error, never a crash.

use std::io::{self, BufRead, BufReader, Read};
use std::os::fd::{AsFd, OwnedFd};
use std::sync::OnceLock;

use crate::object::Object;
use crate::sys;

const ELF: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/kernel.bpf.o"));

/// `union block` of kernel.bpf.c. It has a length and an address on the way in, and an error and
/// the bytes on the way out.
type Block = [u64; 32];
const BLOCK_DATA_BYTES: usize = size_of::<Block>() - size_of::<u64>();

/// How many blocks each of the `read_N` programs reads. The last one's blocks fill a page.
const BLOCK_COUNTS: [usize; 4] = [1, 4, 10, BLOCKS_MAX];
const BLOCKS_MAX: usize = 16;

/// The sizes of `struct thread_record` and `struct vma_record` of kernel.bpf.c.
const THREAD_RECORD_BYTES: usize = 40;
const VMA_RECORD_BYTES: usize = 56;
/// The size of `struct small_file_record` of kernel.bpf.c.
const SMALL_FILE_RECORD_BYTES: usize = 16;

/// The maximum size of a [`SmallFile`], as in kernel.bpf.c. Python's `filelock` has the same limit
/// for a lock file. A file in sysfs claims to be larger.
pub const SMALL_FILE_BYTES_MAX: u64 = 1024;

/// How many records are read from an iterator at once. Few, because the kernel fills the rest of
/// the last read of mappings by repeating the final one, which takes time.
const RECORDS_PER_READ: usize = 100;

/// The loaded programs of kernel.bpf.c.
pub struct KernelPrograms {
    list_threads: OwnedFd,
    list_vmas: OwnedFd,
    list_small_files: OwnedFd,
    /// One for each of the [`BLOCK_COUNTS`].
    read: Vec<OwnedFd>,
    locate_per_cpu: OwnedFd,
}

/// The threads that are listed, by a host ID.
#[derive(Clone, Copy)]
pub enum ThreadScope {
    Thread(i32),
    Process(i32),
}

/// A thread at the moment when it was listed.
#[derive(Debug, Clone, Copy)]
pub struct ThreadRecord {
    /// The address of the `task_struct`.
    pub task: u64,
    /// The address of the `pt_regs` with the thread's registers in user space.
    pub registers: u64,
    /// The register `cs`, which selects the CPU's mode.
    pub code_segment: u64,
    /// The signals that wait for the thread or for its process, as in a `sigset_t`.
    pub pending_signals: u64,
    pub blocked_signals: u64,
}

impl ThreadRecord {
    /// Returns the pending signals that the thread doesn't block, as in a `sigset_t`.
    #[must_use]
    pub fn deliverable_signals(&self) -> u64 {
        self.pending_signals & !self.blocked_signals
    }
}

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

/// A regular file of 1 to [`SMALL_FILE_BYTES_MAX`] bytes that a process has open for writing, but
/// not for appending. The file has a name, and nobody has a lock or a lease on it.
#[derive(Debug, Clone, Copy)]
pub struct SmallFile {
    pub fd: u64,
    /// The address of the `struct inode`.
    pub inode: u64,
}

/// Where one CPU's value of a per-CPU array is.
#[derive(Debug, Clone, Copy)]
pub struct PerCpuValue {
    /// The address of the `struct bpf_array`, which is the same for all CPUs.
    pub array: u64,
    pub address: u64,
}

impl KernelPrograms {
    /// Returns the programs, which the first successful call loads.
    ///
    /// # Errors
    /// Fails if the kernel has no BTF, lacks a member of a struct, or rejects a program.
    pub fn get() -> io::Result<&'static Self> {
        static PROGRAMS: OnceLock<KernelPrograms> = OnceLock::new();
        if let Some(programs) = PROGRAMS.get() {
            return Ok(programs);
        }

        let loaded = Self::load();
        sys::trim_heap();

        let programs = loaded.map_err(|cause| {
            io::Error::other(format!(
                "migration needs Linux 6.1 or newer with CONFIG_DEBUG_INFO_BTF, and without \
                 lockdown=confidentiality: {cause}"
            ))
        })?;
        Ok(PROGRAMS.get_or_init(|| programs))
    }

    /// Lists threads, starting with the main thread. The list is empty if they have exited.
    ///
    /// # Errors
    /// Fails if the kernel can't start the iterator.
    pub fn threads(&self, scope: ThreadScope) -> io::Result<Vec<ThreadRecord>> {
        let (tid, pid) = match scope {
            ThreadScope::Thread(tid) => (tid.cast_unsigned(), 0),
            ThreadScope::Process(pid) => (0, pid.cast_unsigned()),
        };

        let mut output = Vec::with_capacity(RECORDS_PER_READ * THREAD_RECORD_BYTES);
        sys::iterate_tasks(self.list_threads.as_fd(), tid, pid)?.read_to_end(&mut output)?;

        let (records, _) = output.as_chunks();
        Ok(records.iter().map(ThreadRecord::decode).collect())
    }

    /// Lists the mappings of a process in the order of their addresses.
    ///
    /// # Errors
    /// Fails if the kernel can't start the iterator.
    pub fn vmas(&self, pid: i32) -> io::Result<Vec<Vma>> {
        let output = sys::iterate_tasks(self.list_vmas.as_fd(), pid.cast_unsigned(), 0)?;
        let mut output = BufReader::with_capacity(RECORDS_PER_READ * VMA_RECORD_BYTES, output);

        let mut vmas: Vec<Vma> = Vec::new();
        let mut record = [0; VMA_RECORD_BYTES];
        while !output.fill_buf()?.is_empty() {
            output.read_exact(&mut record)?;
            let vma = Vma::decode(&record);

            // After reaching the end, the iterator repeats the last mapping forever.
            if vmas.last().is_some_and(|last| vma.start <= last.start) {
                break;
            }
            vmas.push(vma);
        }

        Ok(vmas)
    }

    /// Lists the small files of a process in the order of their descriptors. Its other descriptors
    /// cost no system call. The process should be frozen, because the iterator may keep any file
    /// open for a moment after the process has closed it.
    ///
    /// # Errors
    /// Fails if the kernel can't start the iterator.
    pub fn small_files(&self, pid: i32) -> io::Result<Vec<SmallFile>> {
        let output = sys::iterate_tasks(self.list_small_files.as_fd(), 0, pid.cast_unsigned())?;
        let mut output = BufReader::new(output);

        let mut files: Vec<SmallFile> = Vec::new();
        let mut record = [0; SMALL_FILE_RECORD_BYTES];
        while !output.fill_buf()?.is_empty() {
            output.read_exact(&mut record)?;
            let [fd, inode] = words(&record);

            // After reaching the end, the iterator may start over with another thread.
            if files.last().is_some_and(|last| fd <= last.fd) {
                break;
            }
            files.push(SmallFile { fd, inode });
        }

        Ok(files)
    }

    /// Fills `bytes` with the kernel memory at `address`.
    ///
    /// # Errors
    /// Fails if a part of the range isn't mapped.
    pub fn read(&self, mut address: u64, bytes: &mut [u8]) -> io::Result<()> {
        for part in bytes.chunks_mut(BLOCKS_MAX * BLOCK_DATA_BYTES) {
            self.read_blocks(address, part)?;
            address = address.wrapping_add(part.len() as u64);
        }
        Ok(())
    }

    /// Locates one CPU's value of a per-CPU array. Returns `None` if there is no such CPU.
    ///
    /// # Errors
    /// Fails if the kernel can't run the program.
    pub fn locate_per_cpu(&self, cpu: usize) -> io::Result<Option<PerCpuValue>> {
        let mut query = [cpu as u64, 0, 0];
        sys::run(self.locate_per_cpu.as_fd(), &mut query)?;

        let [_, array, address] = query;
        if address == 0 {
            return Ok(None);
        }
        Ok(Some(PerCpuValue { array, address }))
    }

    fn load() -> io::Result<Self> {
        let object = Object::load("kernel", ELF, &[])?;

        let mut read = Vec::new();
        for count in BLOCK_COUNTS {
            read.push(object.program(&format!("read_{count}"))?);
        }

        Ok(Self {
            list_threads: object.program("list_threads")?,
            list_vmas: object.program("list_vmas")?,
            list_small_files: object.program("list_small_files")?,
            read,
            locate_per_cpu: object.program("locate_per_cpu")?,
        })
    }

    /// Reads up to [`BLOCKS_MAX`] blocks with one system call.
    fn read_blocks(&self, address: u64, bytes: &mut [u8]) -> io::Result<()> {
        let fitting = BLOCK_COUNTS.partition_point(|count| count * BLOCK_DATA_BYTES < bytes.len());
        let blocks = &mut [Block::default(); BLOCKS_MAX][..BLOCK_COUNTS[fitting]];
        for (index, part) in bytes.chunks(BLOCK_DATA_BYTES).enumerate() {
            blocks[index][0] = part.len() as u64;
            blocks[index][1] = address.wrapping_add((index * BLOCK_DATA_BYTES) as u64);
        }

        sys::run(self.read[fitting].as_fd(), blocks.as_flattened_mut())?;

        for (part, [error, words @ ..]) in bytes.chunks_mut(BLOCK_DATA_BYTES).zip(blocks) {
            if *error != 0 {
                return Err(io::Error::other("failed to read a struct of the kernel"));
            }
            part.copy_from_slice(&words.map(u64::to_ne_bytes).as_flattened()[..part.len()]);
        }
        Ok(())
    }
}

impl ThreadRecord {
    fn decode(record: &[u8; THREAD_RECORD_BYTES]) -> Self {
        let [task, registers, code_segment, pending_signals, blocked_signals] = words(record);
        Self { task, registers, code_segment, pending_signals, blocked_signals }
    }
}

impl Vma {
    fn decode(record: &[u8; VMA_RECORD_BYTES]) -> Self {
        let [start, end, flags, offset_pages, file, path, generation] = words(record);
        Self { start, end, flags, offset_pages, path, file, generation: generation.try_into().ok() }
    }
}

fn words<const N: usize>(record: &[u8]) -> [u64; N] {
    let (words, _) = record.as_chunks();
    std::array::from_fn(|index| u64::from_ne_bytes(words[index]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_cpu_has_its_own_value() {
        let programs = KernelPrograms::get().unwrap();
        let cpus = libbpf_rs::num_possible_cpus().unwrap();

        let locate = |cpu| programs.locate_per_cpu(cpu).unwrap().unwrap().address;
        let addresses: std::collections::BTreeSet<u64> = (0..cpus).map(locate).collect();
        assert_eq!(addresses.len(), cpus);
        assert!(programs.locate_per_cpu(cpus).unwrap().is_none());
    }
}
