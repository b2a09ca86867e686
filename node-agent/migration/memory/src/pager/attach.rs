//! Attaches the pager (page fault handler) to a restored process that hasn't run yet, by
//! registering its memory with a userfaultfd.

use std::fs::File;
use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::os::unix::fs::FileExt;

use dray_linux::error::OsError;
use dray_linux::process::open_memory;
use dray_process::bounded;
use dray_process::inject::{InjectError, InjectionSession, inject_syscalls};
use dray_process::ranges::{Ranges, Span};
use dray_process::sys::uffd::{self, Uffd};
use thiserror::Error;

use super::present::Presence;
use super::space::AddressSpace;
use crate::dirty::maps::{private_anonymous, private_file_mappings, segments};
use crate::pages::{Extent, Extents, ProcessPages, UnsealedStore};

/// Bytes per write to `/proc/PID/mem` when overwriting pages that already exist in a restored
/// process. Larger writes save system calls, but need a larger buffer in the shim.
const WRITE_CHUNK_BYTES: usize = 64 << 10;

/// An error while attaching the pager (userfaultfd handler) to a restored process. The process must
/// not run.
#[derive(Debug, Error)]
pub enum AttachError {
    /// Memory pages were received for a process that wasn't restored.
    #[error("received memory pages for process {process}, but it was not restored")]
    Missing {
        /// PID in the container.
        process: u32,
    },
    /// Memory pages were received for an address at which the restored process has no suitable
    /// mapping.
    #[error(
        "received memory pages for process {process} at {address:#x}, but it has no suitable \
         mapping there"
    )]
    NotMapped {
        /// PID in the container.
        process: u32,
        /// Address of the first unmapped page.
        address: u64,
    },
    /// Injecting the syscalls that create the userfaultfd failed.
    #[error("failed to create a userfaultfd in process {process}")]
    Inject {
        /// PID in the container.
        process: u32,
        #[source]
        cause: InjectError,
    },
    #[error("failed to trace process {process} in order to write its memory")]
    Trace {
        /// PID in the container.
        process: u32,
        #[source]
        cause: InjectError,
    },
    /// A syscall on the process's memory failed.
    #[error(transparent)]
    Os(#[from] OsError),
}

/// A restored process whose page faults the pager (userfaultfd handler) takes over.
#[derive(Debug, Clone, Copy)]
pub(super) struct RestoredProcess {
    /// PID in the container.
    pub(super) container_pid: u32,
    /// PID on the host.
    pub(super) pid: i32,
}

/// A restored process with its stored pages, its userfaultfd, and the address ranges that are
/// registered with that.
pub(super) struct Attached {
    process: RestoredProcess,
    uffd: Uffd,
    registered: Ranges,
    /// Pages that must be filled before the process runs, because they won't fault: either the
    /// restore or the kernel has already touched them, or their mapping isn't registered with the
    /// userfaultfd.
    eager: Ranges,
    stored: Extents,
}

impl Attached {
    /// Returns where the page store has the pages that must be present before the process runs.
    pub(super) fn eager_extents(&self) -> impl Iterator<Item = Extent> {
        self.eager.iter().flat_map(|span| self.stored.within(span))
    }

    /// Fills the pages that must be present before the restored process runs. They must already
    /// have arrived in the page store.
    pub(super) fn fill_eager(&self, store: &UnsealedStore) -> Result<(), AttachError> {
        let Err(error) = self.write_eager(store) else { return Ok(()) };

        // With `CONFIG_PROC_MEM_FORCE_PTRACE`, as in Debian's newer kernels, only a process's
        // tracer may write to its read-only pages. Tracing takes time, and the task is frozen.
        tracing::debug!("writing a process's pages as its tracer, because: {error}");
        let process = self.process.container_pid;
        inject_syscalls(self.process.pid, |_session| Ok(self.write_eager(store)))
            .map_err(|cause| AttachError::Trace { process, cause })?
    }

    fn write_eager(&self, store: &UnsealedStore) -> Result<(), AttachError> {
        let process = self.process;
        let memory = open_memory(process.pid).map_err(process.failed_to("open the memory"))?;
        for span in self.eager.iter() {
            process.overwrite(&memory, span, &self.stored, store)?;
        }
        Ok(())
    }

    /// Returns what remains to be served once the eager pages are filled.
    pub(super) fn into_space(mut self) -> (Uffd, AddressSpace) {
        for span in self.eager.iter() {
            self.stored.remove(span);
        }
        (self.uffd, AddressSpace::new(self.stored, self.registered))
    }
}

impl RestoredProcess {
    /// Registers the restored process's address ranges that have pages in the page store with a new
    /// userfaultfd, so that a thread touching a missing page blocks until the page is filled.
    /// Shared memory isn't registered, because other processes and children that map it would see
    /// zeros. Neither are file mappings, where the kernel would read missing pages from the file.
    pub(super) fn attach(
        &self,
        device: BorrowedFd<'_>,
        stored: ProcessPages,
    ) -> Result<Attached, AttachError> {
        let maps = bounded::read_to_string(format!("/proc/{}/maps", self.pid))
            .map_err(self.failed_to("read the mappings"))?;
        let anonymous: Ranges = private_anonymous(&maps).into_iter().collect();
        let shared = segments(&maps).into_iter().map(|segment| segment.span);
        let shared_or_file: Ranges = shared.chain(private_file_mappings(&maps)).collect();
        let stored_pages: Ranges = stored.pages.iter().map(|extent| extent.span).collect();

        let unmapped_pages = stored_pages.subtract(&anonymous).subtract(&shared_or_file);
        if let Some(unmapped) = unmapped_pages.iter().next() {
            return Err(AttachError::NotMapped {
                process: self.container_pid,
                address: unmapped.start,
            });
        }

        let fd = inject_syscalls(self.pid, |session| new_uffd(session, device));
        let fd = fd.map_err(|cause| AttachError::Inject { process: self.container_pid, cause })?;
        // `excluded` is the memory that was left out of CRIU's dump, for the pager to fill.
        let excluded = stored.excluded.intersect(&anonymous);
        let uffd = Uffd::new(fd).map_err(self.failed_to("enable the userfaultfd events"))?;
        let (registered, unsupported) = self.register(&uffd, &excluded, &stored.pages)?;
        // These pages will never fault, because they exist already or their mapping isn't
        // registered. So they must be written eagerly, before the process runs.
        let eager = self
            .present(&excluded)?
            .union(&unsupported)
            .union(&stored_pages.intersect(&shared_or_file));

        Ok(Attached { process: *self, uffd, registered, eager, stored: stored.pages })
    }

    /// Registers the mappings that have pages in the page store with the userfaultfd. Returns the
    /// registered ranges, and the stored pages in mappings that userfaultfd doesn't support
    /// (droppable mappings, shadow stacks), which must be filled before the process runs.
    ///
    /// `excluded` is the anonymous memory that was left out of CRIU's dump, for the pager to fill.
    fn register(
        &self,
        uffd: &Uffd,
        excluded: &Ranges,
        stored: &Extents,
    ) -> Result<(Ranges, Ranges), AttachError> {
        let mut registered = Ranges::new();
        let mut unsupported = Ranges::new();
        for span in excluded.iter().filter(|span| stored.within(*span).next().is_some()) {
            match uffd.register(span) {
                Ok(()) => registered.insert(span),
                Err(cause) if cause.raw_os_error() == Some(libc::EINVAL) => {
                    for extent in stored.within(span) {
                        unsupported.insert(extent.span);
                    }
                }
                Err(cause) => return Err(self.failed_to("register the memory")(cause)),
            }
        }

        Ok((registered, unsupported))
    }

    /// Returns the pages in `ranges` that are already present in the process.
    fn present(&self, ranges: &Ranges) -> Result<Ranges, AttachError> {
        find_present(self.pid, ranges).map_err(self.failed_to("find the present pages"))
    }

    /// Overwrites pages that already exist in the restored process with their content from the page
    /// store. A tracer's writes to `/proc/PID/mem` ignore page protection: the kernel copies
    /// private pages on write, and the shared mappings are writable.
    fn overwrite(
        &self,
        memory: &File,
        present: Span,
        stored: &Extents,
        store: &UnsealedStore,
    ) -> Result<(), AttachError> {
        for start in (present.start..present.end).step_by(WRITE_CHUNK_BYTES) {
            let piece = Span { start, end: present.end.min(start + WRITE_CHUNK_BYTES as u64) };
            // Pages that the store doesn't have are zero pages, and are overwritten too.
            let mut content = vec![0_u8; usize::try_from(piece.bytes()).unwrap_or_default()];
            for extent in stored.within(piece) {
                let at = usize::try_from(extent.span.start - start).unwrap_or_default();
                let bytes = usize::try_from(extent.span.bytes()).unwrap_or_default();
                let part = &mut content[at..at + bytes];
                store
                    .read(extent.offset, part)
                    .map_err(self.failed_to("read the stored memory"))?;
            }

            memory
                .write_all_at(&content, start)
                .map_err(self.failed_to("overwrite the present pages"))?;
        }

        Ok(())
    }

    fn failed_to(&self, step: &'static str) -> impl FnOnce(io::Error) -> AttachError {
        let process = self.container_pid;
        move |cause| OsError::new(format!("{step} of process {process}"), cause).into()
    }
}

fn find_present(pid: i32, ranges: &Ranges) -> io::Result<Ranges> {
    let presence = Presence::open(pid)?;
    let mut found = Ranges::new();
    for span in ranges.iter() {
        presence.find(span, &mut found)?;
    }
    Ok(found)
}

/// Creates a userfaultfd by injecting syscalls into the restored process, because a userfaultfd is
/// bound to the address space of its creator. The permission comes from `device`, an open
/// `/dev/userfaultfd`.
fn new_uffd(
    session: &mut InjectionSession,
    device: BorrowedFd<'_>,
) -> Result<OwnedFd, InjectError> {
    let device = session.install_fd(device)?;
    let flags = (libc::O_CLOEXEC | libc::O_NONBLOCK).unsigned_abs();
    let made = session.syscall(
        libc::SYS_ioctl,
        [u64::from(device.unsigned_abs()), uffd::NEW, flags.into(), 0, 0, 0],
    );
    session.close(device)?;
    session.take_fd(made?)
}
