//! What depends on the CPU: registers, and the stub that runs a batch of system calls.

use std::arch::x86_64::__cpuid_count;
use std::io;
use std::sync::LazyLock;
use std::time::Duration;

use dray_fixups::waits::{CONTINUE, plan_writes};
use dray_process::interrupted::is_interrupted_connect;
use dray_process::interrupted::{REPEAT, is_repeatable_epoll};
use dray_process::kernel::KernelThread;
use dray_process::ranges::Span;
use dray_process::sys::ptrace;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

use crate::error::{Error, Result, Unsupported, require};

/// From the usual `vm.mmap_min_addr` to the end of four-level paging.
const USER_ADDRESSES: Span = Span { start: 0x1_0000, end: 0x7fff_ffff_f000 };

/// What building a process needs for itself. The kernel puts programs and libraries far above, and
/// CRIU puts another kernel's vDSO into the lowest addresses.
const RESERVED: Span = Span { start: 0x4800_0008_0000, end: 0x4800_0020_0000 };

/// For mappings that last for a few calls.
pub(crate) const SCRATCH: Span = Span { start: RESERVED.start, end: RESERVED.start + (512 << 10) };

/// Holds the stub and its batch, until the process is complete.
pub(crate) const STUB: Span = Span { start: SCRATCH.end, end: RESERVED.end };

/// A word after the stub's code, for a call that returns its result through a pointer.
pub(crate) const RESULT: u64 = STUB.start + 0x800;
/// A call in a batch is eight words: its number, six arguments and the expected result.
pub(crate) const CALL_BYTES: u64 = 64;

/// Runs the `rbp` calls at `rbx`, and traps. If one fails, `rbp` isn't zero and `rax` has its
/// result.
#[rustfmt::skip]
pub(crate) const STUB_CODE: [u8; 60] = [
    0x48, 0x8b, 0x03,                   // next:  mov rax, [rbx]
    0x48, 0x8b, 0x7b, 0x08,             //        mov rdi, [rbx + 8]
    0x48, 0x8b, 0x73, 0x10,             //        mov rsi, [rbx + 16]
    0x48, 0x8b, 0x53, 0x18,             //        mov rdx, [rbx + 24]
    0x4c, 0x8b, 0x53, 0x20,             //        mov r10, [rbx + 32]
    0x4c, 0x8b, 0x43, 0x28,             //        mov r8, [rbx + 40]
    0x4c, 0x8b, 0x4b, 0x30,             //        mov r9, [rbx + 48]
    0x0f, 0x05,                         //        syscall
    0x48, 0x3b, 0x43, 0x38,             //        cmp rax, [rbx + 56]
    0x74, 0x0f,                         //        je good
    0x48, 0x3d, 0x00, 0xf0, 0xff, 0xff, //        cmp rax, -4096
    0x77, 0x10,                         //        ja stop
    0x48, 0x83, 0x7b, 0x38, 0x00,       //        cmp qword [rbx + 56], 0
    0x79, 0x09,                         //        jns stop
    0x48, 0x83, 0xc3, 0x40,             // good:  add rbx, CALL_BYTES
    0x48, 0xff, 0xcd,                   //        dec rbp
    0x75, 0xc5,                         //        jnz next
    0xcc,                               // stop:  int3
];

/// Stands in for the vDSO's `getrandom` before Linux 6.11. A query for its parameters fails.
#[rustfmt::skip]
pub(crate) const GETRANDOM_CODE: [u8; 16] = [
    0x6a, 0xda,                   //        push -ENOSYS
    0x58,                         //        pop rax
    0x49, 0xff, 0xc0,             //        inc r8
    0x74, 0x07,                   //        jz done
    0xb8, 0x3e, 0x01, 0x00, 0x00, //        mov eax, SYS_getrandom
    0x0f, 0x05,                   //        syscall
    0xc3,                         // done:  ret
];

/// The stub stops with the first, or with the second once it has unmapped itself.
pub(crate) const STUB_SIGNALS: [i32; 2] = [libc::SIGTRAP, libc::SIGSEGV];

const NT_PRSTATUS: usize = 1;
const NT_PRFPREG: usize = 2;
const NT_X86_XSTATE: usize = 0x202;
/// The XSAVE area has about 11 KiB with AMX, its largest component.
const XSAVE_BYTES_MAX: usize = 16 << 10;
const USER_CS: u64 = 0x33;
const USER_SS: u64 = 0x2b;

/// The register set with all vector registers. QEMU's default CPUs have no XSAVE.
static VECTOR_REGISTERS: LazyLock<usize> = LazyLock::new(|| {
    const OSXSAVE: u32 = 1 << 27;
    if __cpuid_count(1, 0).ecx & OSXSAVE == 0 { NT_PRFPREG } else { NT_X86_XSTATE }
});

/// What two nodes must have in common.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Platform {
    /// The parts of the vector registers and the size of those in use, then the size and offset of
    /// each.
    xsave_layout: Vec<[u32; 2]>,
}

/// What only a tracer can read and write of a thread.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Registers {
    general: GeneralRegisters,
    xsave: ByteBuf,
    signal_mask: u64,
}

/// A `struct user_regs_struct`, indexed by constants such as [`libc::RAX`].
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
struct GeneralRegisters([u64; 27]);

/// Where a batch has stopped.
pub(crate) struct StubProgress {
    pub(crate) calls_left: u64,
    pub(crate) result: i64,
}

impl Platform {
    pub(crate) fn of_this_node() -> Self {
        const XSAVE_LEAF: u32 = 0xd;

        if *VECTOR_REGISTERS != NT_X86_XSTATE {
            return Self { xsave_layout: Vec::new() };
        }

        let parts = [0].into_iter().chain(2..32).map(|part| __cpuid_count(XSAVE_LEAF, part));
        Self { xsave_layout: parts.map(|part| [part.eax, part.ebx]).collect() }
    }
}

impl Registers {
    /// Reads a tracee that has just been interrupted, and hides that from its epoll_wait(2).
    pub(crate) fn read(tid: i32) -> io::Result<Self> {
        let mut general = GeneralRegisters::read(tid)?;
        if is_repeatable_epoll(
            general.get(libc::ORIG_RAX),
            general.get(libc::RAX),
            general.get(libc::R10),
        ) {
            general.set(libc::RAX, REPEAT.cast_unsigned());
            general.write(tid)?;
        }

        let mut xsave = [0; XSAVE_BYTES_MAX];
        let length = ptrace::register_set(tid, *VECTOR_REGISTERS, &mut xsave)?;
        Ok(Self {
            general,
            xsave: ByteBuf::from(&xsave[..length]),
            signal_mask: ptrace::signal_mask(tid)?,
        })
    }

    pub(crate) fn complete_connect(&mut self, is_connected: impl Fn(i32) -> bool) {
        let [number, result, fd] =
            [libc::ORIG_RAX, libc::RAX, libc::RDI].map(|name| self.general.get(name));
        if is_interrupted_connect(number, result) && i32::try_from(fd).is_ok_and(is_connected) {
            self.general.set(libc::RAX, 0);
        }
    }

    pub(crate) fn instruction_pointer(&self) -> u64 {
        self.general.get(libc::RIP)
    }

    /// The target's kernel repeats an interrupted call, but can't continue one
    /// (restart_syscall(2)).
    pub(crate) fn for_target(
        mut self,
        pid: i32,
        thread: KernelThread,
        now: Duration,
    ) -> Result<Self> {
        let general = &mut self.general;
        require(general.get(libc::CS) == USER_CS, Unsupported::Not64Bit)?;

        let is_in_call = general.get(libc::ORIG_RAX).cast_signed() >= 0;
        if is_in_call && general.get(libc::RAX).cast_signed() == CONTINUE {
            let fail = vec![(libc::RAX, -i64::from(libc::EINTR))];
            for (register, value) in plan_writes(pid, thread, now)?.unwrap_or(fail) {
                general.set(register, value.cast_unsigned());
            }
        }
        Ok(self)
    }

    pub(crate) fn write(&self, tid: i32) -> Result<()> {
        require(self.general.get(libc::CS) == USER_CS, Error::Invalid("code segment"))?;

        self.general.write(tid)?;
        ptrace::set_register_set(tid, *VECTOR_REGISTERS, &self.xsave)?;
        Ok(ptrace::set_signal_mask(tid, self.signal_mask)?)
    }
}

/// Returns whether a task may have a mapping there.
pub(crate) fn is_for_task(Span { start, end }: Span) -> bool {
    let is_user = USER_ADDRESSES.start <= start && start < end && end <= USER_ADDRESSES.end;
    is_user && (end <= RESERVED.start || RESERVED.end <= start)
}

/// Returns `mov rax, address; jmp rax`, as CRIU writes it too.
pub(crate) fn jump_to(address: u64) -> Vec<u8> {
    [&[0x48, 0xb8][..], &address.to_le_bytes(), &[0xff, 0xe0]].concat()
}

/// Reverses [`jump_to`].
pub(crate) fn jump_target(code: &[u8]) -> Option<u64> {
    let address = u64::from_le_bytes(*code.get(2..)?.first_chunk()?);
    code.starts_with(&jump_to(address)).then_some(address)
}

/// Points a stopped thread at a batch.
pub(crate) fn enter_stub(tid: i32, address: u64, calls: u64) -> io::Result<()> {
    let mut registers = GeneralRegisters::default();
    registers.set(libc::CS, USER_CS);
    registers.set(libc::SS, USER_SS);
    registers.set(libc::ORIG_RAX, u64::MAX);
    registers.set(libc::RIP, STUB.start);
    registers.set(libc::RBX, address);
    registers.set(libc::RBP, calls);
    registers.write(tid)
}

pub(crate) fn stub_progress(tid: i32) -> io::Result<StubProgress> {
    let registers = GeneralRegisters::read(tid)?;
    Ok(StubProgress {
        calls_left: registers.get(libc::RBP),
        result: registers.get(libc::RAX).cast_signed(),
    })
}

impl GeneralRegisters {
    fn read(tid: i32) -> io::Result<Self> {
        let mut words = [[0; 8]; 27];
        ptrace::register_set(tid, NT_PRSTATUS, words.as_flattened_mut())?;
        Ok(Self(words.map(u64::from_ne_bytes)))
    }

    fn write(&self, tid: i32) -> io::Result<()> {
        ptrace::set_register_set(tid, NT_PRSTATUS, self.0.map(u64::to_ne_bytes).as_flattened())
    }

    fn get(&self, register: i32) -> u64 {
        self.0[register.unsigned_abs() as usize]
    }

    fn set(&mut self, register: i32, value: u64) {
        self.0[register.unsigned_abs() as usize] = value;
    }
}
