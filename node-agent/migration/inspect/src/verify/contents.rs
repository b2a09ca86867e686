//! Checksums of all memory of a frozen container, and of its deleted files and memfds, for
//! `verify: contents`.
//!
//! The source node computes the checksums before CRIU modifies the processes and sends them with
//! the CRIU images. The target node recomputes them from the restored processes once the pager
//! (userfaultfd handler) has filled in every page. They therefore cover the dirty page tracker, the
//! transfer, CRIU and the pager. Files that have a path are verified with their directory tree or
//! volume instead.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use dray_memory::dirty::maps::may_be_old_vdso;
use dray_memory::dirty::{PageBatch, PageReadError, is_hidden_during_dump, read_pages};
use dray_process::bounded;
use dray_process::checksums::{Checksums, for_each_extent};
use dray_process::maps::{MapsLine, map_files_path};
use dray_process::ranges::{PAGE_BYTES, Ranges, Span};
use dray_process::sys::pagemap::{PRESENT_OR_SWAPPED_ENTRY, for_each_entry};
use serde::{Deserialize, Serialize};

use super::VerifyError;
use super::container::{Container, Process, Side};
use crate::manifest::CONTENTS_FILE;
use crate::proc::ProcDir;

/// The checksums of one container's memory, deleted files and memfds.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct ContentChecksums {
    sums: Checksums,
    /// Container PID, start and end of each memory mapping that isn't checksummed because the
    /// source node's kernel owns it, such as the vDSO, or hides it. CRIU may rewrite the former on
    /// the target node.
    skipped: Vec<(u32, u64, u64)>,
}

/// An entry of `/proc/PID/smaps` (proc_pid_smaps(5)).
#[derive(Debug, PartialEq, Eq)]
struct Mapping<'a> {
    line: MapsLine<'a>,
    flags: &'a str,
    /// Whether any page of the mapping is resident or swapped. Language runtimes reserve terabytes
    /// that have no pages.
    is_populated: bool,
}

/// The state of one checksum pass over a container.
struct ChecksumPass<'a> {
    side: Side,
    contents: &'a mut ContentChecksums,
    /// Device, inode, offset and length of the ranges of unlinked files that were already read.
    /// Many processes may share such a file.
    seen: BTreeSet<[u64; 4]>,
}

impl ContentChecksums {
    /// Computes the memory checksums of a container on a migration's source node. All of the
    /// container's threads must be stopped.
    pub(super) fn of_source(container: &Container) -> io::Result<Self> {
        Self::default().read(container)
    }

    pub(super) fn write(&self, images: &Path) -> io::Result<()> {
        fs::write(images.join(CONTENTS_FILE), serde_json::to_vec(self)?)
    }

    /// Verifies a restored container's memory against the checksums in its CRIU image directory, if
    /// there are any.
    pub(super) fn verify(container: &Container, images: &Path) -> Result<(), VerifyError> {
        if !has_content_checksums(images) {
            return Ok(());
        }

        let Self { sums, skipped } = Self::load(images).map_err(VerifyError::Snapshot)?;
        let here = Self { sums: Checksums::default(), skipped }
            .read(container)
            .map_err(VerifyError::Inspect)?;
        Ok(sums.compare(&here.sums)?)
    }

    fn load(images: &Path) -> io::Result<Self> {
        let text = bounded::read_to_string(images.join(CONTENTS_FILE))?;
        Ok(serde_json::from_reader(bounded::json(text.as_bytes()))?)
    }

    fn read(mut self, container: &Container) -> io::Result<Self> {
        let mut pass =
            ChecksumPass { side: container.side, contents: &mut self, seen: BTreeSet::new() };
        for &process in &container.processes {
            pass.add_memory(process)?;
            pass.add_descriptors(process)?;
        }
        Ok(self)
    }
}

/// Returns whether the CRIU image directory includes memory checksums. If so, all of the
/// container's memory must be present before CRIU's `post-restore` hook ends, so that it can be
/// checked.
#[must_use]
pub fn has_content_checksums(images: &Path) -> bool {
    images.join(CONTENTS_FILE).exists()
}

impl ChecksumPass<'_> {
    /// Checksums all of a process's memory, except for mappings that the kernel owns.
    fn add_memory(&mut self, process: Process) -> io::Result<()> {
        let name = format!("the memory of process {}", process.id);
        let pid = process.pid;
        self.contents.sums.add_item(&name, String::new())?;

        let pagemap = File::open(format!("/proc/{pid}/pagemap"))?;
        let mut private_pages = Ranges::new();
        for mapping in parse_smaps(&bounded::read_to_string(format!("/proc/{pid}/smaps"))?) {
            let MapsLine { span, permissions, .. } = mapping.line;
            // A process that has migrated before keeps its old vDSO as anonymous memory, which CRIU
            // may rewrite. Only the source guesses which mapping that is. The target starts with
            // the source's `skipped` list, so that both leave out the same ranges.
            let is_old_vdso =
                self.side == Side::Source && may_be_old_vdso(permissions, mapping.line.name, span);
            let is_shared = permissions.ends_with('s');
            let is_unreadable =
                self.side == Side::Source && !is_shared && is_hidden_during_dump(&mapping.line);

            if mapping.belongs_to_kernel() || is_old_vdso || is_unreadable {
                self.contents.skipped.push((process.id, span.start, span.end));
            } else if is_shared {
                self.add_shared_mapping(&name, pid, &mapping)?;
            } else {
                add_possibly_nonzero(pid, &pagemap, &mapping, &mut private_pages)?;
            }
        }

        // On the target, the loop above may have collected pages that the source has skipped.
        let skipped = self.contents.skipped.iter().filter(|(id, ..)| *id == process.id);
        for &(_, start, end) in skipped {
            private_pages.remove(Span { start, end });
        }

        self.add_pages(&name, pid, &private_pages)
    }

    /// Checksums `pages` of the process with host PID `pid`, as part of the item `name`.
    fn add_pages(&mut self, name: &str, pid: i32, pages: &Ranges) -> io::Result<()> {
        let mut add =
            |batch: PageBatch<'_>| self.contents.sums.add(name, batch.address, batch.bytes);
        // Unreadable pages, such as those beyond the end of a file, count as zeros.
        match read_pages(pid, pages, &Ranges::new(), &mut add) {
            Ok(_) => Ok(()),
            Err(
                PageReadError::Process { cause, .. }
                | PageReadError::Memfd(cause)
                | PageReadError::Sink(cause),
            ) => Err(cause),
        }
    }

    /// Checksums a shared mapping by reading its backing file, because a process's page tables show
    /// only the pages that the process has touched.
    fn add_shared_mapping(
        &mut self,
        name: &str,
        pid: i32,
        mapping: &Mapping<'_>,
    ) -> io::Result<()> {
        let MapsLine { span, offset, .. } = mapping.line;
        let Some(file) = self.open_unlinked(&mapping.file_path(pid), offset, span.bytes())? else {
            return Ok(());
        };

        self.contents.sums.add_file(
            name,
            &file,
            offset..offset.saturating_add(span.bytes()),
            span.start,
        )
    }

    fn add_descriptors(&mut self, process: Process) -> io::Result<()> {
        let mut fds = ProcDir::of(process.pid)?.subdir("fd")?.numeric_entries()?;
        fds.sort_unstable();
        for fd in fds {
            let Some(file) =
                self.open_unlinked(&format!("/proc/{}/fd/{fd}", process.pid), 0, u64::MAX)?
            else {
                continue;
            };

            let name =
                format!("the deleted file or memfd at descriptor {fd} of process {}", process.id);
            self.contents.sums.add_item(&name, String::new())?;

            self.contents.sums.add_file(&name, &file, 0..u64::MAX, 0)?;
        }

        Ok(())
    }

    /// Opens `path` if it is an unlinked regular file and the given range hasn't been read yet.
    fn open_unlinked(&mut self, path: &str, offset: u64, bytes: u64) -> io::Result<Option<File>> {
        let found = fs::metadata(path)?;
        let is_wanted = found.is_file() && found.nlink() == 0;
        let is_new = is_wanted && self.seen.insert([found.dev(), found.ino(), offset, bytes]);
        if is_new { File::open(path).map(Some) } else { Ok(None) }
    }
}

impl Mapping<'_> {
    fn file_path(&self, pid: i32) -> String {
        map_files_path(pid, self.line.span).display().to_string()
    }

    /// Returns whether the mapping is the vDSO or its data, an aio(7) ring, device memory, or
    /// memory that the kernel may drop at any time.
    fn belongs_to_kernel(&self) -> bool {
        ["[vdso]", "[vvar", "[vsyscall]", "[uprobes]", "/[aio]"]
            .iter()
            .any(|name| self.line.name.starts_with(name))
            || ["io", "pf", "dp"].iter().any(|flag| self.has_flag(flag))
    }

    fn has_flag(&self, flag: &str) -> bool {
        self.flags.split_ascii_whitespace().any(|other| other == flag)
    }
}

/// Adds to `pages` those pages of a private mapping that can be nonzero: those that its file has
/// data for, and those in memory or swap.
fn add_possibly_nonzero(
    pid: i32,
    pagemap: &File,
    mapping: &Mapping<'_>,
    pages: &mut Ranges,
) -> io::Result<()> {
    // hugetlbfs doesn't report a file's holes, so all of its pages would count as data.
    let is_hugetlb = mapping.has_flag("ht");
    if mapping.line.has_file() && !is_hugetlb {
        add_file_data(pid, mapping, pages)?;
    }
    if mapping.is_populated {
        add_populated(pagemap, mapping.line.span, pages)?;
    }
    Ok(())
}

/// Adds to `pages` those pages of a private file mapping that are backed by file data, so that only
/// they are checksummed. Reading the holes of a memfd or tmpfs file would allocate them, which can
/// exceed the task's memory limit. A mapping may also extend terabytes past the end of its file.
fn add_file_data(pid: i32, mapping: &Mapping<'_>, pages: &mut Ranges) -> io::Result<()> {
    let span = mapping.line.span;
    let offset = mapping.line.offset;
    let path = mapping.file_path(pid);
    if !fs::metadata(&path)?.is_file() {
        return Ok(());
    }

    for_each_extent(&File::open(path)?, offset..offset.saturating_add(span.bytes()), |data| {
        let start = data.start - offset;
        let end = data.end.next_multiple_of(PAGE_BYTES) - offset;
        pages.insert(Span { start: span.start + start, end: span.start + end });
        Ok(())
    })
}

fn parse_smaps(smaps: &str) -> Vec<Mapping<'_>> {
    const SIZES: [&str; 4] = ["Rss", "Swap", "Private_Hugetlb", "Shared_Hugetlb"];

    let mut all: Vec<Mapping<'_>> = Vec::new();
    for line in smaps.lines() {
        if let Some(line) = MapsLine::parse(line) {
            all.push(Mapping { line, flags: "", is_populated: false });
        } else if let Some(((key, value), last)) = line.split_once(':').zip(all.last_mut()) {
            last.is_populated |= SIZES.contains(&key) && value.trim() != "0 kB";
            last.flags = if key == "VmFlags" { value } else { last.flags };
        }
    }

    all
}

/// Adds the pages of an anonymous mapping that are in memory or in swap. All others are zeros.
fn add_populated(pagemap: &File, span: Span, pages: &mut Ranges) -> io::Result<()> {
    for_each_entry(pagemap, span, |start, entry| {
        if entry & PRESENT_OR_SWAPPED_ENTRY != 0 {
            pages.insert(Span::page(start));
        }
    })
}
