//! Transfers shared memory as part of a process's memory: System V segments, and memory for which
//! [`super::memfds`] is not worth it or not available.
//!
//! Each segment is transferred through the first process that has mapped all of it writable and has
//! no guard pages in it (those can be neither read nor written). If there is no such process, the
//! segment is left to CRIU.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::OpenOptionsExt as _;

use dray_process::bounded;
use dray_process::maps::map_files_path;
use dray_process::ranges::{PAGE, PAGE_BYTES, Ranges, Span};

use super::file_checksums::{FileChecksums, bytes_to_pages};
use super::maps::segments;
use super::page_checksums::{page_checksum, zero_page_checksum};
use super::pagemap::has_guard_pages;
use super::read::PageBatch;
use super::{ProcessScan, ScanError};

/// The anonymous shared memory segments of one container.
#[derive(Debug, Default)]
pub(super) struct SharedMemory {
    /// Keyed by [`super::maps::segment_id`].
    segments: BTreeMap<u64, Segment>,
}

/// A shared memory segment, and the one process as part of whose memory it is migrated.
#[derive(Debug)]
struct Segment {
    pid: i32,
    /// The shared memory segment's address range in process `pid`.
    span: Span,
    /// Checksums of the pages as last sent to the migration's target node. `None` if that is
    /// unknown: the target may have nothing at these addresses, or the pages of an earlier mapping.
    sums: Option<FileChecksums>,
}

impl SharedMemory {
    /// Picks the one process as part of whose memory each shared memory segment is migrated, and
    /// adds the segment's mapping to that process's dirty-page scan result. Skips
    /// `precopied_inodes`, which are transferred as memfds.
    pub(super) fn assign_segments(
        &mut self,
        processes: &mut [ProcessScan],
        precopied_inodes: &[u64],
    ) {
        let mut previous_segments = std::mem::take(&mut self.segments);
        // Go by container PID, so that a segment stays with the same process from scan to scan.
        let mut processes: Vec<&mut ProcessScan> = processes.iter_mut().collect();
        processes.sort_unstable_by_key(|scan| scan.process);

        for scan in processes {
            // If the mappings are unreadable, the process has exited or its shared memory is left
            // to CRIU.
            let maps =
                bounded::read_to_string(format!("/proc/{}/maps", scan.pid)).unwrap_or_default();
            for mapped in segments(&maps) {
                if self.segments.contains_key(&mapped.id) || precopied_inodes.contains(&mapped.id) {
                    continue;
                }

                let mut segment = Segment { pid: scan.pid, span: mapped.span, sums: None };
                if !segment.is_transferable().unwrap_or(false) {
                    continue;
                }

                // The old checksums hold only if the target already has this process (it isn't
                // `fresh`), with the segment at the same address.
                if let Some(old) = previous_segments.remove(&mapped.id)
                    && !scan.fresh
                    && (old.pid, old.span) == (segment.pid, segment.span)
                {
                    segment.sums = old.sums;
                }
                scan.mappings.insert(segment.span);
                self.segments.insert(mapped.id, segment);
            }
        }
    }

    /// Compares shared memory with the checksums of what the target node has, and adds the present
    /// and dirty pages to `processes`. Read errors are ignored unless the container is frozen.
    pub(super) fn compare(
        &mut self,
        processes: &mut [ProcessScan],
        is_frozen: bool,
    ) -> Result<(), ScanError> {
        for segment in self.segments.values_mut() {
            let Some(owner) = processes.iter_mut().find(|process| process.pid == segment.pid)
            else {
                continue;
            };

            match segment.scan(owner) {
                Err(cause) if is_frozen => {
                    return Err(ScanError::Process { pid: segment.pid, cause });
                }
                // While the container runs, an error usually means that the process has exited. The
                // next scan picks another process for the segment.
                Ok(()) | Err(_) => {}
            }
        }

        Ok(())
    }

    /// Records the checksums of shared memory pages that were sent to the migration's target node.
    pub(super) fn record_sent(&mut self, pid: i32, batch: PageBatch<'_>) {
        for (address, page) in batch.pages() {
            self.record(pid, address, || page_checksum(page));
        }
    }

    /// Records that `pages` will read as zeros on the migration's target node, which holds no copy
    /// of them.
    pub(super) fn record_zero(&mut self, pid: i32, pages: &Ranges) {
        for address in pages.iter().flat_map(|span| (span.start..span.end).step_by(PAGE)) {
            self.record(pid, address, zero_page_checksum);
        }
    }

    fn record(&mut self, pid: i32, address: u64, checksum: impl FnOnce() -> u64) {
        let holds = |segment: &&mut Segment| {
            segment.pid == pid && (segment.span.start..segment.span.end).contains(&address)
        };
        if let Some(Segment { span, sums: Some(sums), .. }) = self.segments.values_mut().find(holds)
        {
            sums.record(address - span.start, checksum());
        }
    }
}

impl Segment {
    /// Opens the shared memory segment through `/proc/PID/map_files`, and returns it with its size
    /// in pages.
    fn open(&self) -> io::Result<(File, usize)> {
        // A running process may have mapped another file there by now. Without O_NONBLOCK, a lease
        // on that file would block the call.
        let path = map_files_path(self.pid, self.span);
        let file = File::options().read(true).custom_flags(libc::O_NONBLOCK).open(path)?;
        let pages = bytes_to_pages(file.metadata()?.len().next_multiple_of(PAGE_BYTES));
        Ok((file, pages))
    }

    /// Whether the process maps the whole shared memory segment, without guard pages.
    fn is_transferable(&self) -> io::Result<bool> {
        let (_, pages) = self.open()?;
        Ok(pages <= bytes_to_pages(self.span.bytes()) && !has_guard_pages(self.pid, self.span)?)
    }

    /// Compares the shared memory segment with the checksums of what the target node has, and adds
    /// its present and dirty pages to `found`.
    fn scan(&mut self, found: &mut ProcessScan) -> io::Result<()> {
        // After an error, the scan lacks the segment, so the target drops its pages.
        let known_sums = self.sums.take();
        let is_target_known = known_sums.is_some();
        let mut sums = known_sums.unwrap_or_default();

        let (file, pages) = self.open()?;
        // The file may have grown beyond the mapping since the segment was found.
        let pages = pages.min(bytes_to_pages(self.span.bytes()));
        let pages = sums.compare(&file, pages, None)?;
        self.sums = Some(sums);

        let written = if is_target_known { &pages.written } else { &pages.present };
        found.present = found.present.union(&self.addresses(&pages.present));
        found.written = found.written.union(&self.addresses(written));

        Ok(())
    }

    /// Converts offsets in the segment to addresses in its mapping.
    fn addresses(&self, offsets: &Ranges) -> Ranges {
        let start = self.span.start;
        offsets.iter().map(|span| Span::new(start + span.start, start + span.end)).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::process::{Command, Stdio};

    use super::*;

    /// Runs only as root, because nobody else may follow the links in `map_files`.
    #[test]
    fn lease_on_a_file_that_has_replaced_a_segment_is_not_waited_for() {
        if !rustix::process::geteuid().is_root() {
            eprintln!("skipped: only root may follow the links in map_files");
            return;
        }

        // 1024 is `F_SETLEASE`, and 1 `F_WRLCK`. System call 9 is mmap(2), here with `PROT_READ`
        // and `MAP_SHARED`.
        let script = "$SIG{IO} = 'IGNORE'; fcntl(STDIN, 1024, 1) or die $!; \
                      print syscall(9, 0, 4096, 1, 1, 0, 0); close STDOUT; sleep 600";
        let file = tempfile::tempfile_in("/dev/shm").unwrap();
        let mut perl = Command::new("perl");
        perl.args(["-e", script]).stdin(file).stdout(Stdio::piped());
        let mut holder = perl.spawn().unwrap();
        let address = io::read_to_string(holder.stdout.take().unwrap()).unwrap();
        let start: u64 = address.parse().unwrap();

        let pid = holder.id().cast_signed();
        let span = Span::new(start, start + PAGE_BYTES);
        let opened = Segment { pid, span, sums: None }.open();
        holder.kill().unwrap();
        holder.wait().unwrap();

        assert_eq!(opened.unwrap_err().kind(), io::ErrorKind::WouldBlock);
    }
}
