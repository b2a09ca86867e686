//! Takes over the faults of a restored process, which is held and has not run yet.

use std::fs::File;
use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::os::unix::fs::FileExt;

use thiserror::Error;

use crate::dirty::maps::{carried, of_files, segments};
use crate::pages::{Extents, Taken, TakenProcess};
use checkpoint_process::bounded;
use checkpoint_process::inject::{InjectError, Visit, visit};
use checkpoint_process::ranges::{Ranges, Span};
use checkpoint_process::sys::uffd::{self, Uffd};

use super::present::Presence;
use super::space::Space;

/// How many bytes of present pages are overwritten at once.
const PIECE_BYTES: usize = 64 << 10;

/// Why a process's memory can't be filled. The process must not run.
#[derive(Debug, Error)]
pub enum AttachError {
    /// The store has memory of a process that was not restored.
    #[error("process {process} has stored memory, but was not restored")]
    Missing {
        /// The process, as the container numbers it.
        process: u32,
    },
    /// The store has memory for which the restored process has no suitable mapping.
    #[error(
        "process {process} has stored memory at {address:#x}, where it has nothing mapped that could take it"
    )]
    NotMapped {
        /// The process, as the container numbers it.
        process: u32,
        /// The address of the first such page.
        address: u64,
    },
    /// The process can't make a userfaultfd of its memory for us.
    #[error("get hold of the memory of process {process}")]
    Inject {
        /// The process, as the container numbers it.
        process: u32,
        /// The cause.
        #[source]
        cause: InjectError,
    },
    /// The kernel refuses a step.
    #[error("{step} of process {process}")]
    Step {
        /// The step.
        step: &'static str,
        /// The process, as the container numbers it.
        process: u32,
        /// The cause.
        #[source]
        cause: io::Error,
    },
}

/// A process whose faults are taken over.
#[derive(Debug, Clone, Copy)]
pub(super) struct Process {
    /// The process, as the container numbers it.
    pub(super) number: u32,
    /// The process id on this machine.
    pub(super) pid: i32,
}

/// A process whose faults come to us.
pub(super) struct Attached {
    uffd: Uffd,
    ours: Ranges,
    /// The pages whose contents must be there before the process runs. Some pages are present already, because the restore
    /// or the kernel has touched them. For others the kernel doesn't tell faults.
    pub(super) at_once: Ranges,
}

impl Process {
    /// Registers the ranges that have stored pages. From then on, a thread that touches a missing page waits for us. Shared
    /// memory isn't registered: other processes that have it, and children, would find zeros there. Nor are mappings of files:
    /// the kernel would take missing pages from the file.
    pub(super) fn attach(
        &self,
        device: BorrowedFd<'_>,
        stored: &TakenProcess,
    ) -> Result<Attached, AttachError> {
        let maps =
            bounded::text(format!("/proc/{}/maps", self.pid)).map_err(self.step("read the mappings"))?;
        let memory: Ranges = carried(&maps).into_iter().collect();
        let shared = segments(&maps).into_iter().map(|segment| segment.span);
        let unheard: Ranges = shared.chain(of_files(&maps)).collect();
        let pages: Ranges = stored.pages.iter().map(|extent| extent.span).collect();
        if let Some(lost) = pages.subtract(&memory).subtract(&unheard).iter().next() {
            return Err(AttachError::NotMapped { process: self.number, address: lost.start });
        }
        let fd = visit(self.pid, |visit| new_uffd(visit, device));
        let fd = fd.map_err(|cause| AttachError::Inject { process: self.number, cause })?;
        let carried = stored.carried.intersect(&memory);
        let uffd = Uffd::begin(fd).map_err(self.step("ask for the events"))?;
        let (ours, others) = self.register(&uffd, &carried, &stored.pages)?;
        let at_once = self.present(&carried)?.union(&others).union(&pages.intersect(&unheard));
        Ok(Attached { uffd, ours, at_once })
    }

    /// Fills the pages that can't wait. The store must have them by now.
    pub(super) fn complete(
        &self,
        attached: Attached,
        stored: &TakenProcess,
        store: &Taken,
    ) -> Result<(Uffd, Space), AttachError> {
        let mut missing = stored.pages.clone();
        let memory = self.memory()?;
        for span in attached.at_once.iter() {
            self.overwrite(&memory, span, &missing, store)?;
            missing.remove(span);
        }
        Ok((attached.uffd, Space::new(missing, attached.ours)))
    }

    /// Registers the mappings that have stored pages, and returns them. Also returns the stored pages of mappings whose
    /// faults the kernel doesn't tell (droppable ones, shadow stacks). These pages are filled before the process runs.
    fn register(
        &self,
        uffd: &Uffd,
        carried: &Ranges,
        stored: &Extents,
    ) -> Result<(Ranges, Ranges), AttachError> {
        let (mut ours, mut others) = (Ranges::new(), Ranges::new());
        for span in carried.iter().filter(|span| stored.within(*span).next().is_some()) {
            match uffd.register(span) {
                Ok(()) => ours.insert(span),
                Err(cause) if cause.raw_os_error() == Some(libc::EINVAL) => {
                    stored.within(span).for_each(|extent| others.insert(extent.span));
                }
                Err(cause) => return Err(self.step("register memory")(cause)),
            }
        }
        Ok((ours, others))
    }

    /// The pages of `ranges` that are present already.
    fn present(&self, ranges: &Ranges) -> Result<Ranges, AttachError> {
        let find = || {
            let presence = Presence::of(self.pid)?;
            let mut found = Ranges::new();
            ranges.iter().try_for_each(|span| presence.find(span, &mut found))?;
            Ok(found)
        };
        find().map_err(self.step("look for present pages"))
    }

    fn memory(&self) -> Result<File, AttachError> {
        let opened = File::options().write(true).open(format!("/proc/{}/mem", self.pid));
        opened.map_err(self.step("open the memory"))
    }

    /// Writes the stored contents to present pages, whatever their protection. For private memory the kernel makes new
    /// pages, and shared memory may be written to.
    fn overwrite(
        &self,
        memory: &File,
        present: Span,
        stored: &Extents,
        store: &Taken,
    ) -> Result<(), AttachError> {
        for start in (present.start..present.end).step_by(PIECE_BYTES) {
            let piece = Span { start, end: present.end.min(start + PIECE_BYTES as u64) };
            let mut content = vec![0_u8; usize::try_from(piece.bytes()).unwrap_or_default()];
            for extent in stored.within(piece) {
                let at = usize::try_from(extent.span.start - start).unwrap_or_default();
                let bytes = usize::try_from(extent.span.bytes()).unwrap_or_default();
                let part = &mut content[at..at + bytes];
                store.read(extent.offset, part).map_err(self.step("read the stored memory"))?;
            }
            memory.write_all_at(&content, start).map_err(self.step("overwrite present pages"))?;
        }
        Ok(())
    }

    fn step(&self, step: &'static str) -> impl FnOnce(io::Error) -> AttachError {
        let process = self.number;
        move |cause| AttachError::Step { step, process, cause }
    }
}

/// Has the process make a userfaultfd, because it must belong to the process's own memory. The permission is that of
/// whoever opened the device.
fn new_uffd(visit: &mut Visit, device: BorrowedFd<'_>) -> Result<OwnedFd, InjectError> {
    let device = visit.hand_over(device)?;
    let flags = (libc::O_CLOEXEC | libc::O_NONBLOCK).unsigned_abs();
    let made =
        visit.call(libc::SYS_ioctl, [u64::from(device.unsigned_abs()), uffd::NEW, flags.into(), 0, 0, 0]);
    visit.close(device)?;
    let number = i32::try_from(made?).unwrap_or(-1);
    let fetched = visit.fetch(number);
    visit.close(number)?;
    fetched
}
