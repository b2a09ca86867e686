//! What the copy has to do, as data. Planning a script touches nothing; the target's tracer runs
//! it.

use std::ffi::{CStr, CString};
use std::fmt;

use syscalls::Sysno;

use crate::budget::STEPS_MAX;
use crate::x86_64::Registers;
use crate::{INIT, Id};

/// Free in every process until its files are restored, and so the result of each call that opens
/// one.
pub(crate) const SCRATCH_FD: i32 = 0;

/// The most data that one call should carry. A TCP socket in repair mode takes little more.
pub(crate) const CHUNK_BYTES: usize = 32 << 10;

/// Enough for most socket options, and for an IPv4 address.
const FEW_BYTES: usize = 16;

/// Appends a system call to a script: `call!(script, dup3(from, to, 0))`.
macro_rules! call {
    ($script:expr, $name:ident($($argument:expr),*)) => {
        $script.call(syscalls::Sysno::$name, vec![$($argument.into()),*])
    };
}
pub(crate) use call;

/// Steps in order, each with the thread that it is for.
#[derive(Debug, Default)]
pub(crate) struct Script {
    thread: Id,
    pub(crate) steps: Vec<(Id, Step)>,
}

#[derive(Debug)]
pub(crate) enum Step {
    Call(Call),
    /// The preceding calls create this thread or process.
    Spawned(Id),
    /// The preceding calls end the thread.
    Exited,
    /// The thread's calls since the last other step run beside those of other processes. A series
    /// of these must begin and end with a `Barrier`, and name each process once.
    RunPrecedingInBackground,
    /// Waits for all earlier calls.
    Barrier,
    /// A call that is made only if the preceding one has returned zero.
    IfZero(Call),
    /// Moves the mapping whose address a call has stored at `x86_64::RESULT` to `x86_64::SCRATCH`.
    MoveToScratch {
        bytes: u64,
    },
    /// Gives the thread the registers that it resumes with. It can make no more calls.
    SetRegisters(Box<Registers>),
    Write {
        address: u64,
        bytes: Vec<u8>,
    },

    /// Keeps a source from replacing any other file by a socket.
    ExpectSocket(CString),
    ExpectAffinity(Vec<u8>),
    // These need the tracer's privileges on the host.
    ResizeBuffers {
        fd: i32,
        send_bytes: u32,
        receive_bytes: u32,
    },
    ChooseSegmentId(i32),
}

#[derive(Debug)]
pub(crate) struct Call {
    pub(crate) number: Sysno,
    pub(crate) arguments: Vec<Argument>,
    /// The expected result. If it is negative, any success will do too.
    pub(crate) result: i64,
}

/// Kept small, because 10,000 connections need a million of them during the freeze.
#[derive(Debug)]
pub(crate) enum Argument {
    Number(u64),
    /// Passed as a pointer.
    Bytes(Box<[u8]>),
    /// Like `Bytes`, padded with zeros.
    FewBytes([u8; FEW_BYTES]),
    Nested(Box<Nested>),
}

/// A pointer to a struct, whose word number `pointer` points to `pointee`.
#[derive(Debug)]
pub(crate) struct Nested {
    pub(crate) words: Vec<u64>,
    pub(crate) pointer: usize,
    pub(crate) pointee: Vec<u8>,
}

impl Script {
    /// Chooses the thread for the following steps.
    pub(crate) fn switch_to(&mut self, thread: Id) {
        self.thread = thread;
    }

    pub(crate) fn thread(&self) -> Id {
        self.thread
    }

    pub(crate) fn push(&mut self, step: Step) {
        if !self.is_truncated() {
            self.steps.push((self.thread, step));
        }
    }

    pub(crate) fn is_truncated(&self) -> bool {
        self.steps.len() == STEPS_MAX
    }

    pub(crate) fn call(&mut self, number: Sysno, arguments: Vec<Argument>) -> &mut Self {
        self.push(Step::Call(Call { number, arguments, result: i64::MIN }));
        self
    }

    /// Makes the script fail if the last call has another result.
    pub(crate) fn returning(&mut self, result: impl TryInto<i64>) {
        if let Some((_, Step::Call(call))) = self.steps.last_mut() {
            call.result = result.try_into().unwrap_or(i64::MAX);
        }
    }

    /// Skips the last call unless the one before it returns zero.
    pub(crate) fn if_previous_is_zero(&mut self) {
        if !self.is_truncated()
            && let Some((_, Step::Call(call))) = self.steps.pop()
        {
            self.push(Step::IfZero(call));
        }
    }

    /// Lets the last call fail with this error.
    pub(crate) fn tolerating(&mut self, error: i32) {
        self.returning(-error);
    }

    /// Writes a setting to a file in `/proc`.
    pub(crate) fn write_file(&mut self, path: &CStr, text: &str) {
        call!(self, open(path, libc::O_WRONLY)).returning(SCRATCH_FD);
        call!(self, write(SCRATCH_FD, text.as_bytes(), text.len())).returning(text.len());
        call!(self, close(SCRATCH_FD));
    }

    pub(crate) fn write_at(&mut self, fd: i32, mut offset: u64, bytes: &[u8]) {
        for chunk in bytes.chunks(CHUNK_BYTES) {
            call!(self, pwrite64(fd, chunk, chunk.len(), offset)).returning(chunk.len());
            offset = offset.saturating_add(chunk.len() as u64);
        }
    }

    /// Frees [`SCRATCH_FD`] again.
    pub(crate) fn keep_scratch_as(&mut self, fd: i32) {
        call!(self, dup2(SCRATCH_FD, fd));
        call!(self, close(SCRATCH_FD));
    }

    /// Duplicates one of init's descriptors as [`SCRATCH_FD`], while other processes have none.
    pub(crate) fn borrow_from_init(&mut self, fd: i32) {
        const NEXT_FD: i32 = SCRATCH_FD + 1;

        if self.thread == INIT {
            return call!(self, dup(fd)).returning(SCRATCH_FD);
        }
        call!(self, pidfd_open(INIT, 0)).returning(SCRATCH_FD);
        call!(self, pidfd_getfd(SCRATCH_FD, fd, 0)).returning(NEXT_FD);
        call!(self, dup2(NEXT_FD, SCRATCH_FD));
        call!(self, close(NEXT_FD));
    }

    /// Opens a process's descriptor again, which gives a new open file description.
    pub(crate) fn reopen(&mut self, process: Id, fd: i32, flags: i32) -> &mut Self {
        call!(self, open(format!("/proc/{process}/fd/{fd}\0").as_bytes(), flags))
    }
}

/// Omits buffers, which may hold the task's secrets.
impl fmt::Display for Call {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let arguments: Vec<_> =
            self.arguments.iter().map(|one| show_argument(self.number, one)).collect();
        write!(f, "{}({})", self.number, arguments.join(", "))
    }
}

fn show_argument(syscall: Sysno, argument: &Argument) -> String {
    match argument {
        Argument::Number(number) => format!("{number:#x}"),
        Argument::Bytes(path) if syscall == Sysno::openat2 && path.starts_with(b"/") => {
            path[..path.len() - 1].escape_ascii().to_string()
        }
        Argument::Bytes(_) | Argument::FewBytes(_) | Argument::Nested(_) => "..".to_owned(),
    }
}

impl From<u64> for Argument {
    fn from(number: u64) -> Self {
        Self::Number(number)
    }
}

impl From<u32> for Argument {
    fn from(number: u32) -> Self {
        Self::Number(number.into())
    }
}

impl From<i32> for Argument {
    fn from(number: i32) -> Self {
        Self::Number(i64::from(number).cast_unsigned())
    }
}

impl From<usize> for Argument {
    fn from(number: usize) -> Self {
        Self::Number(number as u64)
    }
}

impl From<&[u8]> for Argument {
    fn from(bytes: &[u8]) -> Self {
        if bytes.len() > FEW_BYTES {
            return Self::Bytes(bytes.into());
        }

        let mut padded = [0; FEW_BYTES];
        padded[..bytes.len()].copy_from_slice(bytes);
        Self::FewBytes(padded)
    }
}

impl From<&CStr> for Argument {
    fn from(text: &CStr) -> Self {
        Self::Bytes(text.to_bytes_with_nul().into())
    }
}

impl From<Nested> for Argument {
    fn from(nested: Nested) -> Self {
        Self::Nested(Box::new(nested))
    }
}

/// A struct of 64-bit fields.
impl<const N: usize> From<[u64; N]> for Argument {
    fn from(fields: [u64; N]) -> Self {
        fields.map(u64::to_ne_bytes).as_flattened().into()
    }
}

/// A struct of 32-bit fields.
impl<const N: usize> From<[u32; N]> for Argument {
    fn from(fields: [u32; N]) -> Self {
        fields.map(u32::to_ne_bytes).as_flattened().into()
    }
}
