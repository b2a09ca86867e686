//! BPF programs and maps (bpf(2)): iterators over kernel objects, and programs attached to cgroups.
#![expect(unsafe_code, reason = "bpf(2) has no safe wrapper")]

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd};

const MAP_CREATE: libc::c_int = 0;
const MAP_UPDATE: libc::c_int = 2;
const MAP_DELETE: libc::c_int = 3;
const PROGRAM_LOAD: libc::c_int = 5;
const PROGRAM_ATTACH: libc::c_int = 8;
const PROGRAM_RUN: libc::c_int = 10;
const TYPES_LOAD: libc::c_int = 18;
const LINK_CREATE: libc::c_int = 28;
const ITERATOR_CREATE: libc::c_int = 33;

const TYPE_DEVICE: u64 = 15;
const TYPE_SOCKET_ADDRESS: u64 = 18;
const TYPE_SOCKET_OPTIONS: u64 = 25;
const TYPE_TRACING: u64 = 26;
const TYPE_SYSCALL: u64 = 31;
const ATTACH_DEVICE: u64 = 6;
const ATTACH_GETSOCKOPT: u64 = 21;
const ATTACH_ITERATOR: u64 = 28;

/// License declared for the BPF programs. Some BPF helpers require a GPL-compatible license.
const LICENSE: &std::ffi::CStr = c"Dual MIT/GPL";

/// ID of the `bpf_seq_write` helper, which writes to the iterator's output.
pub const SEQ_WRITE: i32 = 127;

/// The scope of a BPF iterator: one thread, or all threads of a process.
#[derive(Clone, Copy)]
pub enum IteratorScope {
    One(i32),
    AllOf(i32),
}

/// The type of a BPF map.
#[derive(Clone, Copy, Debug)]
pub enum Kind {
    /// A hash map that allocates memory per entry.
    Hash,
    /// A hash map that evicts the least recently used entry when it is full.
    LruHash,
    /// An array with separate values for each CPU.
    PerCpuArray,
}

/// A BPF map shared between the agent and its BPF programs. Keys and values are arrays of `u32`.
#[derive(Debug)]
pub struct Map {
    fd: OwnedFd,
    key_bytes: usize,
    value_bytes: usize,
}

impl Map {
    pub fn new(
        kind: Kind,
        key_bytes: usize,
        value_bytes: usize,
        max_entries: u32,
    ) -> io::Result<Map> {
        // BPF_MAP_TYPE_HASH with BPF_F_NO_PREALLOC, BPF_MAP_TYPE_LRU_HASH,
        // BPF_MAP_TYPE_PERCPU_ARRAY.
        let (kind, flags) = match kind {
            Kind::Hash => (1, 1),
            Kind::LruHash => (9, 0),
            Kind::PerCpuArray => (6, 0),
        };

        let attributes = [
            kind | (key_bytes as u64) << 32,
            value_bytes as u64 | u64::from(max_entries) << 32,
            flags,
        ];
        let fd = bpf_syscall_fd(MAP_CREATE, &attributes)?;
        Ok(Map { fd, key_bytes, value_bytes })
    }

    pub fn set(&self, key: &[u32], value: &[u32]) -> io::Result<()> {
        assert!(size_of_val(key) == self.key_bytes && size_of_val(value) == self.value_bytes);
        bpf_syscall(MAP_UPDATE, &[self.raw_fd(), pointer(key), pointer(value), 0]).map(drop)
    }

    /// Removes a key from the BPF map. Succeeds if it doesn't exist.
    pub fn remove(&self, key: &[u32]) -> io::Result<()> {
        assert!(size_of_val(key) == self.key_bytes);
        match bpf_syscall(MAP_DELETE, &[self.raw_fd(), pointer(key)]) {
            Err(error) if error.raw_os_error() != Some(libc::ENOENT) => Err(error),
            Ok(_) | Err(_) => Ok(()),
        }
    }

    /// The map's file descriptor, by which BPF programs and bpf(2) refer to it.
    pub fn raw_fd(&self) -> u64 {
        u64::from(self.fd.as_raw_fd().cast_unsigned())
    }
}

/// BPF opcodes (Documentation/bpf/standardization/instruction-set.rst). Plain loads and stores are
/// 64 bits wide.
pub mod code {
    pub const MOVE: u8 = 0xbf;
    pub const SET: u8 = 0xb7;
    /// Loads a map reference into a register. Must be followed by an all-zero instruction word.
    pub const MAP: u8 = 0x18;
    pub const ADD: u8 = 0x07;
    pub const AND: u8 = 0x57;
    pub const LOAD: u8 = 0x79;
    pub const LOAD_INT: u8 = 0x61;
    pub const LOAD_SHORT: u8 = 0x69;
    pub const STORE: u8 = 0x7b;
    pub const STORE_INT: u8 = 0x63;
    pub const IF_EQUAL: u8 = 0x15;
    pub const IF_UNEQUAL: u8 = 0x55;
    /// Jumps if one register is greater than another. The other conditional jumps compare a
    /// register with an immediate.
    pub const IF_ABOVE: u8 = 0x2d;
    pub const CALL: u8 = 0x85;
    pub const EXIT: u8 = 0x95;
}

/// Encodes one `struct bpf_insn` for a little-endian machine.
pub fn insn(code: u8, to: u8, from: u8, offset: i16, value: i32) -> u64 {
    let [o0, o1] = offset.to_le_bytes();
    let [v0, v1, v2, v3] = value.to_le_bytes();
    u64::from_le_bytes([code, from << 4 | to, o0, o1, v0, v1, v2, v3])
}

/// Loads a BPF iterator program. `iterator` is the BTF ID of the iterator to attach to.
pub fn load(instructions: &[u64], iterator: u32) -> io::Result<OwnedFd> {
    load_for(instructions, (TYPE_TRACING, ATTACH_ITERATOR), iterator)
}

/// Loads a BPF program that is attached to nothing, and runs only through [`call`].
pub fn load_callable(instructions: &[u64]) -> io::Result<OwnedFd> {
    load_for(instructions, (TYPE_SYSCALL, 0), 0)
}

/// Runs a program from [`load_callable`], which reads and writes `context`.
pub fn call(program: BorrowedFd<'_>, context: &mut [u64]) -> io::Result<()> {
    // union bpf_attr: program and return value, ..., size of the context, context.
    let address = context.as_mut_ptr().expose_provenance() as u64;
    let mut attributes = [number(&program), 0, 0, 0, 0, size_of_val(context) as u64, address];
    let size = size_of_val(&attributes);

    // SAFETY: the kernel writes only to `attributes` and `context`, within the sizes passed.
    let result =
        unsafe { libc::syscall(libc::SYS_bpf, PROGRAM_RUN, attributes.as_mut_ptr(), size) };
    nix::errno::Errno::result(result)?;
    Ok(())
}

/// Attaches a BPF program that intercepts getsockopt(2) on a cgroup's sockets for the lifetime of
/// the cgroup.
pub fn attach_getsockopt_hook(cgroup: BorrowedFd<'_>, instructions: &[u64]) -> io::Result<()> {
    const ALLOW_MULTI: u64 = 2;
    attach(cgroup, instructions, (TYPE_SOCKET_OPTIONS, ATTACH_GETSOCKOPT), ALLOW_MULTI)
}

/// Attaches a BPF program to a cgroup that may rewrite the address passed to one kind of socket
/// call, such as connect(2). It replaces an earlier program.
pub fn attach_socket_address_program(
    cgroup: BorrowedFd<'_>,
    instructions: &[u64],
    hook: u32,
) -> io::Result<()> {
    attach(cgroup, instructions, (TYPE_SOCKET_ADDRESS, hook.into()), 0)
}

/// Attaches a BPF program that decides which devices a cgroup may access. It replaces an earlier
/// program.
pub fn attach_device_program(cgroup: BorrowedFd<'_>, instructions: &[u64]) -> io::Result<()> {
    attach(cgroup, instructions, (TYPE_DEVICE, ATTACH_DEVICE), 0)
}

fn attach(
    cgroup: BorrowedFd<'_>,
    instructions: &[u64],
    (kind, hook): (u64, u64),
    flags: u64,
) -> io::Result<()> {
    let program = load_for(instructions, (kind, hook), 0)?;
    bpf_syscall(PROGRAM_ATTACH, &[number(&cgroup) | number(&program) << 32, hook | flags << 32])
        .map(drop)
}

/// Creates a BPF socket storage map that holds three `u32`s per socket for the lifetime of the
/// socket.
pub fn socket_storage() -> io::Result<OwnedFd> {
    const SOCKET_STORAGE: u64 = 24;
    const NO_PREALLOCATION: u64 = 1;

    // Socket storage requires BTF (Documentation/bpf/btf.rst): a header, type 1 `int`, type 2
    // `int[3]`, and the strings.
    let words =
        [&[0x1_eb9f_u32, 24, 0, 40, 40, 5][..], &[1, 1 << 24, 4, 32], &[0, 3 << 24, 0, 1, 1, 3]]
            .concat();
    let described: Vec<u8> =
        words.into_iter().flat_map(u32::to_le_bytes).chain(*b"\0int\0").collect();
    let types = bpf_syscall_fd(TYPES_LOAD, &[pointer(&described), 0, described.len() as u64])?;

    // union bpf_attr: map type and key size, value size, flags, ..., BTF fd and key type ID, value
    // type ID.
    bpf_syscall_fd(
        MAP_CREATE,
        &[SOCKET_STORAGE | 4 << 32, 12, NO_PREALLOCATION, 0, 0, 0, number(&types) | 1 << 32, 2],
    )
}

/// Stores the value for a socket in a BPF map created by [`socket_storage`].
pub fn store(map: BorrowedFd<'_>, socket: BorrowedFd<'_>, value: &[u32; 3]) -> io::Result<()> {
    let key = [socket.as_raw_fd()];
    bpf_syscall(MAP_UPDATE, &[number(&map), pointer(&key), pointer(value), 0]).map(drop)
}

fn load_for(instructions: &[u64], (kind, attachment): (u64, u64), id: u32) -> io::Result<OwnedFd> {
    // union bpf_attr as 64-bit words: program type and instruction count, instructions, license,
    // ..., expected attach type (upper half), ..., BTF ID (upper half).
    let mut attributes = [0_u64; 16];
    attributes[0] = kind | (instructions.len() as u64) << 32;
    attributes[1] = pointer(instructions);
    attributes[2] = pointer(LICENSE.to_bytes_with_nul());

    if kind == TYPE_SYSCALL {
        const SLEEPABLE: u64 = 16;
        attributes[5] = SLEEPABLE << 32;
    }

    attributes[8] = attachment << 32;
    attributes[13] = u64::from(id) << 32;
    bpf_syscall_fd(PROGRAM_LOAD, &attributes)
}

/// Runs a BPF iterator program over `threads` and returns a file from which its output can be read.
pub fn iterate(program: BorrowedFd<'_>, threads: IteratorScope) -> io::Result<File> {
    // union bpf_iter_link_info: TID, PID.
    let info = match threads {
        IteratorScope::One(tid) => [tid, 0, 0, 0],
        IteratorScope::AllOf(pid) => [0, pid, 0, 0],
    };
    let link = bpf_syscall_fd(
        LINK_CREATE,
        &[number(&program), ATTACH_ITERATOR, pointer(&info), size_of_val(&info) as u64],
    )?;
    bpf_syscall_fd(ITERATOR_CREATE, &[number(&link)]).map(File::from)
}

fn number(fd: &impl AsRawFd) -> u64 {
    fd.as_raw_fd().cast_unsigned().into()
}

fn pointer<T>(to: &[T]) -> u64 {
    to.as_ptr().expose_provenance() as u64
}

/// Runs a bpf(2) command that returns a new file descriptor.
fn bpf_syscall_fd(command: libc::c_int, attributes: &[u64]) -> io::Result<OwnedFd> {
    let fd = bpf_syscall(command, attributes)?;
    // SAFETY: the kernel just created this descriptor, so nothing else owns it.
    Ok(unsafe { OwnedFd::from_raw_fd(fd) })
}

fn bpf_syscall(command: libc::c_int, attributes: &[u64]) -> io::Result<i32> {
    // SAFETY: the size passed is that of `attributes`. The memory it points to is only read, and
    // outlives the call.
    let result = unsafe {
        libc::syscall(libc::SYS_bpf, command, attributes.as_ptr(), size_of_val(attributes))
    };
    i32::try_from(nix::errno::Errno::result(result)?).map_err(io::Error::other)
}
