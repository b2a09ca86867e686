//! Pre-copies a container's large files without a name, however they are mapped: memfds, anonymous
//! shared memory and shared huge pages, which CRIU treats as memfds, and deleted files. The
//! transfer calls them all memfds.
//!
//! The target writes the pages straight into a new file ([`crate::pages::IncomingMemfd`]), so the
//! freeze only has to compare them.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, Metadata};
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use dray_linux::process::descriptors;
use dray_process::bounded;
use dray_process::locks::LockEntry;
use dray_process::maps::{MapsLine, map_files_path};
use dray_process::ranges::{PAGE, PAGE_BYTES, Ranges};
use dray_process::sys::mapped::MappedFile;
use procfs::Current as _;
use rustix::fs::{Mode, OFlags, statfs};

use super::file_checksums::{FileChecksums, FilePages, bytes_to_pages};
use super::maps::is_shared_memory;
use super::page_checksums::{page_checksum, zero_page_checksum};
use super::read::{PageBatch, PageReadError, PageReadOutcome, read_file_pages};
use super::{MemfdScan, MountPoints, PRECOPIED_FILE_BYTES_MIN, ScanError};
use crate::pages::{FIRST_MEMFD_NUMBER, MEMFDS_MAX, MemfdKind, MemfdOrigin};

/// A larger file is read without a mapping, so that sparse files can't use up the agent's address
/// space.
const MAPPED_PAGES_MAX: usize = (256 << 30) / PAGE;
/// The pathnames of anonymous shared memory and huge pages, and the names that CRIU gives their
/// memfds.
const ANONYMOUS: [&[u8]; 2] = [b"/dev/zero", b"/anon_hugepage"];
const DELETED: &str = " (deleted)";

/// The pre-copied memfds of one container, by number.
#[derive(Debug, Default)]
pub(super) struct Memfds {
    all: BTreeMap<u32, Memfd>,
    /// How many have been found so far. A number is never used twice.
    numbers_used: u32,
    /// The inode numbers of the files that had a write lease when last checked. Opening such a file
    /// would send its holder `SIGIO`.
    leased_inodes: BTreeSet<u64>,
    pub(super) mounts: MountPoints,
}

/// The agent keeps no memfd open while the task runs: it would stay in the task's memory after the
/// task has closed it.
#[derive(Debug)]
struct Memfd {
    /// One of the task's descriptors or mappings in `/proc`.
    path: PathBuf,
    origin: MemfdOrigin,
    is_reported: bool,
    /// The mapping of the last scan, if that was in the freeze. Unmapping would lengthen the
    /// freeze.
    mapped: Option<MappedFile>,
    sums: FileChecksums,
}

/// How many numbers there are for memfds. The transfer identifies a memfd by a number in place of a
/// PID, from [`FIRST_MEMFD_NUMBER`] on. A number is never reused, so they can run out.
const MEMFD_NUMBER_COUNT: u32 = FIRST_MEMFD_NUMBER;

/// An unnamed file of the task. Ordered by size.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct FoundFile {
    data_bytes: u64,
    /// One of the task's descriptors or mappings in `/proc`.
    path: PathBuf,
}

impl Memfds {
    /// Finds the large memfds that the processes have open or mapped, and forgets the others. A
    /// memfd that this misses is left to CRIU. Returns the [`skipped_memfd_bytes`], which are
    /// complete only for running processes.
    pub(super) fn discover(&mut self, pids: &[i32], is_frozen: bool) -> Result<u64, ScanError> {
        let mut found = self.find_large_or_known(pids);

        // Give the known memfds their current paths, and forget those that are gone.
        self.all.retain(|_, memfd| {
            let Some(file) = found.remove(&memfd.origin.id()) else { return false };
            memfd.path = file.path;
            true
        });

        // The rest are new. Their number is limited, so prefer the largest.
        let mut largest_first: Vec<FoundFile> = found.into_values().collect();
        largest_first.sort_unstable_by(|one, other| other.cmp(one));

        // Listing the leases is slow, so it is done only for a new file, and never in the freeze.
        let mut needs_leases = !is_frozen;
        let mut skipped_bytes = 0;
        for FoundFile { data_bytes, path } in largest_first {
            if is_frozen && self.is_full() {
                break;
            }

            let Some(pinned) = PinnedFile::at(&path) else { continue };
            let Some(origin) = origin(&pinned.metadata, &pinned.path, &self.mounts) else {
                continue;
            };
            // The task is running, so a path in `/proc` may have come to refer to a known memfd
            // since it was listed.
            if self.is_known(origin.id()) {
                continue;
            }

            if needs_leases && !self.is_full() {
                self.leased_inodes = write_leased_inodes().map_err(ScanError::Leases)?;
                needs_leases = false;
            }

            if self.is_full() || self.leased_inodes.contains(&origin.inode) || !pinned.is_data() {
                skipped_bytes += data_bytes;
            } else {
                self.all.insert(FIRST_MEMFD_NUMBER + self.numbers_used, Memfd::new(path, origin));
                self.numbers_used += 1;
            }
        }

        Ok(skipped_bytes)
    }

    fn is_full(&self) -> bool {
        self.all.len() >= MEMFDS_MAX || self.numbers_used >= MEMFD_NUMBER_COUNT
    }

    /// Lists the processes' unnamed files that are worth pre-copying, by device and inode number. A
    /// known memfd is listed even if it has shrunk.
    fn find_large_or_known(&self, pids: &[i32]) -> BTreeMap<[u64; 2], FoundFile> {
        let mut found = BTreeMap::new();
        for path in pids.iter().flat_map(|pid| candidates(*pid)) {
            let Ok(file) = fs::metadata(&path) else { continue };
            // `blocks` counts 512 bytes each.
            let data_bytes = file.blocks() * 512;
            if data_bytes >= PRECOPIED_FILE_BYTES_MIN || self.is_known(id(&file)) {
                found.entry(id(&file)).or_insert(FoundFile { data_bytes, path });
            }
        }

        found
    }

    fn is_known(&self, file_id: [u64; 2]) -> bool {
        self.ids().any(|known| known == file_id)
    }

    /// Whether every memfd is still where it was found.
    pub(super) fn are_current(&self) -> bool {
        self.all.values().all(|memfd| memfd.open().is_ok())
    }

    /// Returns the device and inode number of each.
    pub(super) fn ids(&self) -> impl Iterator<Item = [u64; 2]> + '_ {
        self.all.values().map(|memfd| memfd.origin.id())
    }

    /// Compares every memfd with the target's copy. Unless `is_exact`, one that is closed meanwhile
    /// counts as empty.
    pub(super) fn compare(&mut self, is_exact: bool) -> Result<Vec<MemfdScan>, ScanError> {
        let mut scans = Vec::new();
        for (&number, memfd) in &mut self.all {
            let FilePages { present, written } = match memfd.compare(is_exact) {
                Err(cause) if is_exact => return Err(ScanError::Memfd(cause)),
                Err(_) => {
                    memfd.sums = FileChecksums::default();
                    FilePages::default()
                }
                Ok(pages) => pages,
            };

            let fresh = !std::mem::replace(&mut memfd.is_reported, true);
            scans.push(MemfdScan { number, origin: memfd.origin.clone(), fresh, present, written });
        }
        Ok(scans)
    }

    /// Copies pages of a memfd to `sink`, and records that the target has them.
    pub(super) fn read<E>(
        &mut self,
        number: u32,
        pages: &Ranges,
        sink: &mut dyn FnMut(PageBatch<'_>) -> Result<(), E>,
    ) -> Result<PageReadOutcome, PageReadError<E>> {
        let memfd = self
            .all
            .get_mut(&number)
            .ok_or(PageReadError::Memfd(io::ErrorKind::NotFound.into()))?;

        let outcome =
            read_file_pages(&memfd.open().map_err(PageReadError::Memfd)?, pages, &mut |batch| {
                for (offset, page) in batch.pages() {
                    memfd.sums.record(offset, page_checksum(page));
                }
                sink(batch)
            })?;
        // Zero pages never reach the callback above, so record them here.
        for offset in outcome.zero.iter().flat_map(|span| (span.start..span.end).step_by(PAGE)) {
            memfd.sums.record(offset, zero_page_checksum());
        }

        Ok(outcome)
    }
}

/// Returns the size of the large unnamed files that pre-copy would leave to CRIU, although the
/// target could recreate them: executables, those with a write lease, and those beyond
/// [`MEMFDS_MAX`].
///
/// # Errors
/// Fails if the node's leases can't be listed.
pub fn skipped_memfd_bytes(pids: &[i32], mounts: MountPoints) -> Result<u64, ScanError> {
    Memfds { mounts, ..Memfds::default() }.discover(pids, false)
}

/// Leaves out the devices, for which stat(2) and `/proc/locks` may differ. A file that merely has
/// the same number as a leased one is left to CRIU.
fn write_leased_inodes() -> io::Result<BTreeSet<u64>> {
    let leases = LockEntry::read_all()?.into_iter().filter(|entry| entry.lock.is_write_lease());
    Ok(leases.map(|entry| entry.file.1).collect())
}

/// Returns the paths in `/proc` of a process's descriptors and mappings that may have no name.
fn candidates(pid: i32) -> Vec<PathBuf> {
    let open = descriptors(pid, |link| link.as_os_str().as_bytes().ends_with(DELETED.as_bytes()))
        .unwrap_or_default();
    let maps = bounded::read_to_string(format!("/proc/{pid}/maps")).unwrap_or_default();
    let is_unnamed = |line: &MapsLine<'_>| {
        line.name.ends_with(DELETED) && !line.name.starts_with("/SYSV")
            || line.name.starts_with("[anon_shmem:")
    };
    let mut mapped: Vec<_> = maps.lines().filter_map(MapsLine::parse).filter(is_unnamed).collect();
    mapped.dedup_by_key(|line| (line.device, line.inode));
    let open = open.into_iter().map(|fd| format!("/proc/{pid}/fd/{fd}").into());
    open.chain(mapped.into_iter().map(|line| map_files_path(pid, line.span))).collect()
}

fn id(file: &Metadata) -> [u64; 2] {
    [file.dev(), file.ino()]
}

/// Opens a link in `/proc`, if it still leads to the unnamed file with this device and inode
/// number.
///
/// # Errors
/// Returns `NotFound` for every failure, whether the link leads elsewhere or can't be opened.
pub fn open_unnamed(link: &Path, wanted: [u64; 2]) -> io::Result<File> {
    let same = PinnedFile::at(link).filter(|pinned| id(&pinned.metadata) == wanted);
    same.and_then(|pinned| pinned.open()).ok_or_else(|| io::ErrorKind::NotFound.into())
}

/// A regular file without a name, which can be inspected before it is opened. The descriptor that
/// has led to the file may be replaced at any time, with a FIFO for example.
struct PinnedFile {
    /// Keeps `path` valid.
    _fd: OwnedFd,
    /// The file's link in `/proc/self/fd`.
    path: PathBuf,
    metadata: Metadata,
}

impl PinnedFile {
    /// Returns `None` unless `link` leads to a regular file without a name.
    fn at(link: &Path) -> Option<PinnedFile> {
        let fd = rustix::fs::open(link, OFlags::PATH | OFlags::CLOEXEC, Mode::empty()).ok()?;
        let path = PathBuf::from(format!("/proc/self/fd/{}", fd.as_raw_fd()));
        let metadata =
            fs::metadata(&path).ok().filter(|file| file.is_file() && file.nlink() == 0)?;
        Some(PinnedFile { _fd: fd, path, metadata })
    }

    fn open(&self) -> Option<File> {
        // Without O_NONBLOCK, a lease on the file would block the call.
        let flags = libc::O_NONBLOCK | libc::O_NOATIME;
        File::options().read(true).custom_flags(flags).open(&self.path).ok()
    }

    /// Whether the file is readable, and neither a binary nor a script. A restore reopens a memfd,
    /// after which it couldn't be executed.
    fn is_data(&self) -> bool {
        let mut magic = [0; 4];
        let is_read = self.open().is_some_and(|file| file.read_exact_at(&mut magic, 0).is_ok());
        is_read && magic != *b"\x7fELF" && !magic.starts_with(b"#!/")
    }
}

/// Decides how the target recreates the file that is open at `path`. Returns `None` if that is left
/// to CRIU.
fn origin(file: &Metadata, path: &Path, mounts: &MountPoints) -> Option<MemfdOrigin> {
    let link = fs::read_link(path).ok()?;
    let name = link.as_os_str().as_bytes().strip_suffix(DELETED.as_bytes())?;
    let is_huge = statfs(path).ok()?.f_type == libc::HUGETLBFS_MAGIC;
    let kind = if is_huge || is_shared_memory(file.dev()) {
        // Holes in huge pages can't be skipped, and would take forever to compare.
        if is_huge && file.len() > huge_pool_bytes() {
            return None;
        }
        let name =
            name.strip_prefix(b"/memfd:").or(ANONYMOUS.contains(&name).then_some(name))?.to_vec();
        MemfdKind::Memory { name, huge_page_bytes: if is_huge { file.blksize() } else { 0 } }
    } else {
        let (mount, is_transferred) = mounts.iter().rfind(|(point, _)| link.starts_with(point))?;
        if !*is_transferred {
            return None;
        }
        MemfdKind::Deleted { mount: mount.clone() }
    };

    Some(MemfdOrigin { device: file.dev(), inode: file.ino(), kind })
}

/// Returns the size of all of the node's huge pages.
fn huge_pool_bytes() -> u64 {
    procfs::Meminfo::current().ok().and_then(|memory| memory.hugetlb).unwrap_or(0)
}

impl Memfd {
    fn new(path: PathBuf, origin: MemfdOrigin) -> Memfd {
        Memfd { path, origin, is_reported: false, mapped: None, sums: FileChecksums::default() }
    }

    fn open(&self) -> io::Result<File> {
        open_unnamed(&self.path, self.origin.id())
    }

    fn compare(&mut self, is_frozen: bool) -> io::Result<FilePages> {
        self.mapped = None;
        let file = self.open()?;
        let pages = bytes_to_pages(file.metadata()?.len().next_multiple_of(PAGE_BYTES));
        if self.origin.huge_page_bytes() > 0 && pages > bytes_to_pages(huge_pool_bytes()) {
            return Err(io::ErrorKind::FileTooLarge.into());
        }

        // Reading a hole through a mapping would fill it at the agent's expense. A running task
        // could punch some, and those between huge pages can't be found.
        if is_frozen && pages <= MAPPED_PAGES_MAX && self.origin.huge_page_bytes() == 0 {
            self.mapped = MappedFile::new(file.as_fd(), pages).ok();
        }

        self.sums.compare(&file, pages, self.mapped.as_ref())
    }
}

#[cfg(test)]
mod tests {
    use rustix::fs::{MemfdFlags, memfd_create};

    use super::*;

    /// Returns how many descriptors and mappings this process has of the memfd `name`.
    fn references(name: &str) -> usize {
        let is_ours = |path: &PathBuf| {
            fs::read_link(path).is_ok_and(|link| link.to_string_lossy().contains(name))
        };
        candidates(std::process::id().cast_signed()).into_iter().filter(is_ours).count()
    }

    #[test]
    fn executable_counts_as_skipped() {
        let skipped_bytes = |contents: &[u8]| {
            let file = File::from(memfd_create("skipped", MemfdFlags::CLOEXEC).unwrap());
            file.write_all_at(&vec![1; PRECOPIED_FILE_BYTES_MIN.try_into().unwrap()], 0).unwrap();
            file.write_all_at(contents, 0).unwrap();

            // Another process holds the file, because other tests have memfds in this one.
            let mut sleep = std::process::Command::new("sleep");
            let mut holder = sleep.arg("600").stdin(file).spawn().unwrap();
            let bytes = skipped_memfd_bytes(&[holder.id().cast_signed()], MountPoints::new());
            holder.kill().unwrap();
            holder.wait().unwrap();
            bytes.unwrap()
        };

        assert_eq!(skipped_bytes(b"data"), 0);
        assert_eq!(skipped_bytes(b"\x7fELF"), PRECOPIED_FILE_BYTES_MIN);
    }

    /// Counts the skipped bytes of a process that takes a write lease on its standard input, and
    /// then runs the Perl code `then`.
    #[track_caller]
    fn check_lease_survives(then: &str) {
        // On overlayfs, a mapping wouldn't keep the lease.
        let file = tempfile::tempfile_in("/dev/shm").unwrap();
        file.write_all_at(&vec![1; PRECOPIED_FILE_BYTES_MIN.try_into().unwrap()], 0).unwrap();
        let inode = file.metadata().unwrap().ino();

        // The holder closes its output once it is ready: 1024 is `F_SETLEASE`, 1 `F_WRLCK`.
        let script = format!("fcntl(STDIN, 1024, 1) or die $!; {then}; close STDOUT; sleep 600");
        let mut perl = std::process::Command::new("perl");
        perl.args(["-e", &script]).stdin(file).stdout(std::process::Stdio::piped());
        let mut holder = perl.spawn().unwrap();
        drop(perl);
        io::read_to_string(holder.stdout.take().unwrap()).unwrap();

        let mounts = MountPoints::from([(PathBuf::from("/"), true)]);
        let bytes = skipped_memfd_bytes(&[holder.id().cast_signed()], mounts);
        let leased = write_leased_inodes();
        holder.kill().unwrap();
        holder.wait().unwrap();

        assert!(leased.unwrap().contains(&inode));
        assert_eq!(bytes.unwrap(), PRECOPIED_FILE_BYTES_MIN);
    }

    #[test]
    fn counting_skipped_bytes_breaks_no_lease() {
        check_lease_survives("");
    }

    /// Runs only as root, because nobody else may follow the links in `map_files`.
    #[test]
    fn lease_that_only_a_mapping_keeps_is_not_broken() {
        if !rustix::process::geteuid().is_root() {
            eprintln!("skipped: only root may follow the links in map_files");
            return;
        }

        // System call 9 is mmap(2), here with `PROT_READ` and `MAP_SHARED`.
        check_lease_survives("syscall(9, 0, 4096, 1, 1, 0, 0) != -1 or die $!; close STDIN");
    }

    /// A reference would keep a closed memfd in the task's memory, and a mapping would fill holes
    /// that the task punches.
    #[test]
    fn running_tasks_memfd_is_neither_held_nor_mapped() {
        let file = File::from(memfd_create("tracked", MemfdFlags::CLOEXEC).unwrap());
        file.write_all_at(&vec![1; PRECOPIED_FILE_BYTES_MIN.try_into().unwrap()], 0).unwrap();
        let mut memfds = Memfds::default();
        memfds.discover(&[std::process::id().cast_signed()], false).unwrap();
        memfds.all.retain(|_, memfd| memfd.origin.id() == id(&file.metadata().unwrap()));
        assert_eq!(memfds.compare(false).unwrap()[0].written.bytes(), PRECOPIED_FILE_BYTES_MIN);
        assert_eq!(references("memfd:tracked"), 1);
        drop(file);
        assert!(!memfds.are_current() && memfds.compare(false).unwrap()[0].present.is_empty());
        assert!(
            memfds.compare(true).is_err(),
            "a memfd that is lost in the freeze must fail the migration"
        );
    }
}
