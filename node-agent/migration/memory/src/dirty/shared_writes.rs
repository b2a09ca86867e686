//! Dirty tracking for a shared memory file, by write protection of every mapping of it (Linux 6.7).
//!
//! Absent pages are protected too, so a page that is written and then swapped out or dropped still
//! shows. Other changes leave a trace, after which the caller must compare all pages:
//!
//! | change | trace |
//! | --- | --- |
//! | exit, exec, fork, munmap(2), mremap(2) | a mapping is gone or has a new [`Vma::generation`] |
//! | a mapping in any other process | the kernel counts more writable mappings |
//! | mmap(2) that is undone before the next scan | a record in the [`MmapLog`] |
//! | write(2), truncation, a punched hole | the file loses its (empty) set of capabilities |
//! | the same, if the task sets those again | an inotify event |

use std::fs::{File, Metadata};
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::sync::LazyLock;
use std::time::Instant;

use dray_process::kernel::{KernelStruct, stat_device};
use dray_process::ranges::{PAGE_BYTES, Ranges, Span};
use dray_process::sys::mapped::MappedFile;
use dray_process::sys::pagemap::{PageRegion, PagemapScan, category, flag};
use dray_process::sys::protect;
use dray_process::threads::map_in_parallel;
use dray_process::vmas::{self, Vma};
use procfs::process::Process;
use procfs::{Current as _, Meminfo};
use rustix::fs::{
    MemfdFlags, XattrFlags, fgetxattr, fremovexattr, fsetxattr, ftruncate, inotify, memfd_create,
};
use rustix::io::ioctl_fionread;

use super::direct::RecentlyDirty;
use super::mmap_log::MmapLog;
use super::writes::WriteTracker;

const CAPABILITIES: &str = "security.capability";
/// A `vfs_cap_data` of revision 2.
const NO_CAPABILITIES: [[u8; 4]; 5] = [[0, 0, 0, 2], [0; 4], [0; 4], [0; 4], [0; 4]];

/// Less data is compared about as quickly.
const DATA_BYTES_MIN: u64 = 64 << 20;
/// Each mapping needs all of its page tables, which every scan walks.
const MAPPED_PER_TABLE_BYTE: u64 = 512;
/// The page tables may take this fraction of the file's data, and of the node's available memory. A
/// larger fraction tracks files with more mappings, at the expense of the node's memory.
const TABLES_DIVISOR: u64 = 4;

/// A process of the container, and its shared mappings of the file that are writable, or can be
/// made so.
#[derive(Debug)]
pub struct Mapper<'a> {
    pub tracker: &'a WriteTracker,
    /// In ascending order.
    pub spans: Vec<Span>,
}

/// Finds the pages of a shared memory file that may have been written since the previous scan.
#[derive(Debug)]
pub struct SharedWriteTracker {
    /// Each process's PID and mappings.
    mappings: Vec<(i32, Vec<Vma>)>,
    /// The address of the file's `struct inode`.
    inode: u64,
    attribute_events: OwnedFd,
    recent: RecentlyDirty,
}

impl SharedWriteTracker {
    /// Starts tracking, after which the caller must compare all pages once. Returns `None` if that
    /// is impossible, or not worth it.
    pub fn start(file: &File, mappers: &[Mapper<'_>], log: &mut MmapLog) -> Option<Self> {
        let metadata = file.metadata().ok()?;
        // `blocks` counts 512 bytes each.
        if !is_worth_tracking(metadata.blocks() * 512, mappers) {
            return None;
        }

        let mut mappings = Vec::new();
        for Mapper { tracker, spans } in mappers.iter().filter(|mapper| !mapper.spans.is_empty()) {
            tracker.protect_whole(spans).ok()?;
            mappings.push((tracker.pid(), list_vmas(tracker.pid(), spans).ok()?));
        }

        // Check that every protected mapping is a writable mapping of this file, and get the
        // kernel's address of the inode, which counts the writable mappings of all processes.
        let inode = common_inode(mappings.iter().flat_map(|(_, vmas)| vmas), &metadata)?;

        // Start watching for the other traces in the module's table: new mappings, and writes that
        // bypass the mappings.
        log.watch(&metadata).ok()?;
        let attribute_events = mark_with_capabilities(file).ok()?;

        let mut tracker =
            Self { mappings, inode, attribute_events, recent: RecentlyDirty::default() };
        // A direct I/O read (`O_DIRECT`) that is already in flight writes by DMA, which write
        // protection doesn't see. Its buffer may be anywhere, so if a process may be doing such
        // reads, the next scans recheck the whole file.
        let whole_file = Span::new(0, metadata.len().next_multiple_of(PAGE_BYTES));
        tracker.note_direct_reads(&Ranges::from_iter([whole_file]));

        // Tracking is reliable only if nothing but the protected mappings can write to the file.
        let is_only_writer = tracker.is_only_writer(file, log).ok()?;
        is_only_writer.then_some(tracker)
    }

    /// Removes the attribute that tracking has given the file.
    pub fn unmark(file: &File) {
        if is_marked(file) {
            let _removed_meanwhile = fremovexattr(file, CAPABILITIES);
        }
    }

    /// Returns the written pages by offset, and protects them again. `None` means that a write may
    /// have been missed, and that this tracker must be replaced.
    pub fn scan(&mut self, file: &File, log: &mut MmapLog) -> Option<Ranges> {
        let again = self.recent.pages_to_recheck(Instant::now());
        let written = self.written(file, log, flag::PROTECT)?;
        self.note_direct_reads(&written);
        Some(written.union(&again))
    }

    /// Like [`Self::scan`], but protects nothing.
    pub fn scan_frozen(&mut self, file: &File, log: &mut MmapLog) -> Option<Ranges> {
        Some(self.written(file, log, 0)?.union(&self.recent.pages_to_recheck(Instant::now())))
    }

    fn written(&self, file: &File, log: &mut MmapLog, flags: u64) -> Option<Ranges> {
        if !self.is_only_writer(file, log).ok()? {
            return None;
        }

        let parts = map_in_parallel(&self.mappings, |(pid, vmas)| written_by(*pid, vmas, flags));
        parts.into_iter().try_fold(Ranges::new(), |all, part| Some(all.union(&part?)))
    }

    /// Returns whether there is no trace of another writer than the protected mappings.
    fn is_only_writer(&self, file: &File, log: &mut MmapLog) -> io::Result<bool> {
        let has_kept_mark = is_marked(file) && ioctl_fionread(&self.attribute_events)? == 0;
        Ok(has_kept_mark && !log.may_have_mapped(&file.metadata()?) && self.has_all_mappings()?)
    }

    fn has_all_mappings(&self) -> io::Result<bool> {
        let protected: usize = self.mappings.iter().map(|(_, vmas)| vmas.len()).sum();
        let writable: usize =
            KernelStruct::read("inode", self.inode)?.get("i_data.i_mmap_writable")?;
        Ok(writable == protected)
    }

    fn note_direct_reads(&mut self, written: &Ranges) {
        let pids: Vec<i32> = self.mappings.iter().map(|(pid, _)| *pid).collect();
        self.recent.note_scan(&pids, written);
    }
}

/// Gives the file empty capabilities, and returns an inotify descriptor that reports later
/// attribute changes.
fn mark_with_capabilities(file: &File) -> io::Result<OwnedFd> {
    // These wait for a write in progress.
    SharedWriteTracker::unmark(file);
    fsetxattr(file, CAPABILITIES, NO_CAPABILITIES.as_flattened(), XattrFlags::CREATE)?;

    let events = inotify::init(inotify::CreateFlags::CLOEXEC)?;
    inotify::add_watch(
        &events,
        format!("/proc/self/fd/{}", file.as_raw_fd()),
        inotify::WatchFlags::ATTRIB,
    )?;
    Ok(events)
}

fn is_marked(file: &File) -> bool {
    let mut found = [[0_u8; 4]; 5];
    fgetxattr(file, CAPABILITIES, found.as_flattened_mut()).is_ok() && found == NO_CAPABILITIES
}

/// The new page tables are charged to the agent, and stay. So a task must not pile them up.
fn is_worth_tracking(data_bytes: u64, mappers: &[Mapper<'_>]) -> bool {
    if data_bytes < DATA_BYTES_MIN {
        return false;
    }

    let spans = mappers.iter().flat_map(|mapper| &mapper.spans);
    let needed_bytes: u64 =
        spans.map(|span| span.bytes() / MAPPED_PER_TABLE_BYTE + PAGE_BYTES).sum();
    let table_kib =
        |mapper: &Mapper<'_>| Process::new(mapper.tracker.pid()).ok()?.status().ok()?.vmpte;
    let existing_bytes = mappers.iter().filter_map(table_kib).sum::<u64>() * 1024;
    let available_bytes =
        Meminfo::current().ok().and_then(|memory| memory.mem_available).unwrap_or(0);

    needed_bytes.max(existing_bytes) <= data_bytes.min(available_bytes) / TABLES_DIVISOR
}

/// Lists those of a process's mappings that are exactly one of `spans`.
fn list_vmas(pid: i32, spans: &[Span]) -> io::Result<Vec<Vma>> {
    let mut vmas = vmas::list(pid)?;
    vmas.retain(|vma| vma.generation.is_some() && spans.binary_search(&span_of(vma)).is_ok());
    Ok(vmas)
}

/// Returns the address of the file's inode, if all mappings count among its writable ones. The task
/// may have replaced one since the caller found it.
fn common_inode<'a>(vmas: impl Iterator<Item = &'a Vma>, file: &Metadata) -> Option<u64> {
    /// `VM_SHARED` and `VM_MAYWRITE`.
    const WRITABLE: u64 = 1 << 3 | 1 << 5;

    let mut address = None;
    for vma in vmas {
        let inode = KernelStruct::read("file", vma.file).ok()?.follow("f_inode", "inode").ok()?;
        let device = stat_device(inode.follow("i_sb", "super_block").ok()?.get("s_dev").ok()?);
        let number: u64 = inode.get("i_ino").ok()?;
        if (device, number) != (file.dev(), file.ino()) || vma.flags & WRITABLE != WRITABLE {
            return None;
        }
        address = Some(inode.address());
    }
    address
}

/// Returns the file offsets of the pages that a process has written through `vmas`. `flags` are for
/// `PAGEMAP_SCAN`. Returns `None` if the scan fails, or the mappings have changed.
fn written_by(pid: i32, vmas: &[Vma], flags: u64) -> Option<Ranges> {
    static KERNEL_SKIPS_FREED_TABLES: LazyLock<bool> =
        LazyLock::new(|| skips_missing_tables().unwrap_or(true));

    let present_or_swapped = category::PRESENT | category::SWAPPED;
    // Inverted, the mask matches the pages that are neither present nor swapped.
    let empty_entries = PagemapScan {
        category_inverted: present_or_swapped,
        category_mask: present_or_swapped,
        return_mask: present_or_swapped,
        ..PagemapScan::default()
    };
    let pagemap = File::open(format!("/proc/{pid}/pagemap")).ok()?;
    let mut regions = [PageRegion::default(); 128];

    let mut written = Ranges::new();
    for vma in vmas {
        let vma_offset = vma.offset_pages.checked_mul(PAGE_BYTES)?;
        let file_offset = |address| vma_offset + (address - vma.start);
        let mut add = |region: &PageRegion| {
            written.insert(Span::new(file_offset(region.start), file_offset(region.end)))
        };
        // An empty page table entry has lost its write protection, and so counts as written. On
        // older kernels, the scan for written pages skips the entries of a page table that was
        // freed, so a separate scan looks for empty entries.
        if *KERNEL_SKIPS_FREED_TABLES {
            empty_entries.for_each(&pagemap, span_of(vma), &mut regions, &mut add).ok()?;
        }
        written_pages(flags).for_each(&pagemap, span_of(vma), &mut regions, add).ok()?;
    }

    let spans: Vec<_> = vmas.iter().map(span_of).collect();
    let are_mappings_unchanged = list_vmas(pid, &spans).ok()? == vmas;
    are_mappings_unchanged.then_some(written)
}

/// The kernel has a fast path for exactly these masks, in which an empty entry counts as written.
fn written_pages(flags: u64) -> PagemapScan {
    PagemapScan {
        flags: flags | flag::ALL_REGISTERED,
        category_mask: category::WRITTEN,
        return_mask: category::WRITTEN,
        ..PagemapScan::default()
    }
}

/// `MADV_DONTNEED` frees a page table whose pages were all written. Older kernels don't report
/// those.
fn skips_missing_tables() -> io::Result<bool> {
    const PAGES: u16 = 1024;

    let file = memfd_create("probe", MemfdFlags::CLOEXEC)?;
    ftruncate(&file, u64::from(PAGES) * PAGE_BYTES)?;
    let untouched = MappedFile::new(file.as_fd(), PAGES.into())?;
    let uffd = protect::create_uffd()?;
    protect::enable_async(uffd.as_fd())?;
    protect::register(uffd.as_fd(), untouched.span())?;

    let mut regions = [PageRegion::default()];
    written_pages(0).run(
        File::open("/proc/self/pagemap")?.as_fd(),
        untouched.span(),
        &mut regions,
    )?;
    Ok(regions[0].span() != untouched.span())
}

fn span_of(vma: &Vma) -> Span {
    Span { start: vma.start, end: vma.end }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replaced_mapping_does_not_count_as_protected() {
        let (file, _mapped, vma) = mapped_memfd();
        let (_, _mapped_too, other) = mapped_memfd();
        assert!(common_inode([vma, vma].iter(), &file).is_some());

        let anonymous = Vma { file: 0, ..vma };
        let private = Vma { flags: vma.flags & !(1 << 3), ..vma };
        for decoy in [other, anonymous, private] {
            assert_eq!(common_inode([vma, decoy].iter(), &file), None, "{decoy:?}");
        }
    }

    fn mapped_memfd() -> (Metadata, MappedFile, Vma) {
        let file = File::from(memfd_create("mapped", MemfdFlags::CLOEXEC).unwrap());
        file.set_len(PAGE_BYTES).unwrap();
        let mapped = MappedFile::new(file.as_fd(), 1).unwrap();

        let all = vmas::list_files(std::process::id().cast_signed()).unwrap();
        let vma = all.into_iter().find(|vma| span_of(vma) == mapped.span()).unwrap();
        (file.metadata().unwrap(), mapped, vma)
    }
}
