//! The functions of libbpf that libbpf-rs doesn't wrap, or wraps only for a `libbpf_rs::Object`.
#![expect(unsafe_code, reason = "calls of C functions")]

use std::ffi::CStr;
use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd};

use libbpf_rs::btf::{BtfKind, TypeId};
use libbpf_rs::{AsRawLibbpf, Btf, ProgramAttachType};

/// Attaches a program for the lifetime of a cgroup. A link, which libbpf-rs would create, would
/// detach the program when this process exits.
pub(crate) fn attach_to_cgroup(
    program: BorrowedFd<'_>,
    cgroup: BorrowedFd<'_>,
    hook: ProgramAttachType,
    flags: u32,
) -> io::Result<()> {
    // SAFETY: the function takes no pointer, and both descriptors are open.
    let result = unsafe {
        libbpf_sys::bpf_prog_attach(program.as_raw_fd(), cgroup.as_raw_fd(), hook as u32, flags)
    };

    check(result).map(drop)
}

/// Runs a program of the type `syscall`, which reads and writes `context`.
pub(crate) fn run(program: BorrowedFd<'_>, context: &mut [u64]) -> io::Result<()> {
    let mut options = libbpf_sys::bpf_test_run_opts {
        sz: size_of::<libbpf_sys::bpf_test_run_opts>(),
        ctx_size_in: u32::try_from(size_of_val(context)).map_err(io::Error::other)?,
        ctx_in: context.as_mut_ptr().cast_const().cast(),
        ..Default::default()
    };

    // SAFETY: only `options` and `context` are written, within the sizes that `options` has.
    let result =
        unsafe { libbpf_sys::bpf_prog_test_run_opts(program.as_raw_fd(), &raw mut options) };
    check(result).map(drop)
}

/// Starts a BPF iterator over one thread, `tid`, or over all threads of the process `pid`. The
/// kernel takes only one of the two, so the other must be zero. Returns a file with the output of
/// `program`.
pub(crate) fn iterate_tasks(program: BorrowedFd<'_>, tid: u32, pid: u32) -> io::Result<File> {
    let mut scope = libbpf_sys::bpf_iter_link_info::default();
    scope.task.tid = tid;
    scope.task.pid = pid;
    let options = libbpf_sys::bpf_link_create_opts {
        sz: size_of::<libbpf_sys::bpf_link_create_opts>(),
        iter_info: &raw mut scope,
        iter_info_len: u32::try_from(size_of_val(&scope)).map_err(io::Error::other)?,
        ..Default::default()
    };

    let hook = libbpf_sys::BPF_TRACE_ITER;
    // SAFETY: `options` and `scope` outlive the call, which returns a new descriptor.
    let link = unsafe {
        let fd = libbpf_sys::bpf_link_create(program.as_raw_fd(), 0, hook, &raw const options);
        OwnedFd::from_raw_fd(check(fd)?)
    };

    // SAFETY: the call takes no pointer, and returns a new descriptor.
    Ok(unsafe { File::from_raw_fd(check(libbpf_sys::bpf_iter_create(link.as_raw_fd()))?) })
}

/// Finds the first type of a kind that has a name. Many a struct shares its name with a function.
pub(crate) fn find_type(btf: &Btf<'_>, kind: BtfKind, name: &CStr) -> Option<TypeId> {
    let btf = btf.as_libbpf_object().as_ptr();

    // SAFETY: both pointers come from references that outlive the call.
    let id = unsafe { libbpf_sys::btf__find_by_name_kind(btf, name.as_ptr(), kind as u32) };
    u32::try_from(id).ok().map(TypeId::from)
}

/// Returns the size of a type in bytes.
pub(crate) fn type_size(btf: &Btf<'_>, id: TypeId) -> Option<usize> {
    let btf = btf.as_libbpf_object().as_ptr();

    // SAFETY: the pointer comes from a reference that outlives the call.
    let size = unsafe { libbpf_sys::btf__resolve_size(btf, id.into()) };
    usize::try_from(size).ok()
}

/// Returns freed memory to the kernel. Before Linux 6.16, libbpf copies the kernel's BTF to the
/// heap, and glibc would keep those megabytes in the shim of each restored container.
pub(crate) fn trim_heap() {
    // SAFETY: the function has no preconditions.
    unsafe { libc::malloc_trim(0) };
}

/// libbpf returns an error as its negative number.
fn check(result: i32) -> io::Result<i32> {
    if result < 0 { Err(io::Error::from_raw_os_error(-result)) } else { Ok(result) }
}
