//! Notices mmap(2) of a file, through the records that the kernel writes for profilers
//! (perf_event_open(2)).
//!
//! These records are the only reliable trace of a mapping that has been unmapped again: a task
//! could avoid or erase any other. The kernel writes them to one ring buffer per CPU.

use std::collections::BTreeSet;
use std::fs::{self, Metadata};
use std::os::unix::fs::MetadataExt as _;
use std::{fmt, io};

use perf_event::data::Record;
use perf_event::events::Software;
use perf_event::{Builder, ReadFormat, Sampler};
use rustix::fs::makedev;

/// Holds about 4,000 records. It is about what perf maps per CPU by default
/// (`perf_event_mlock_kb`).
const RING_BYTES: usize = 512 << 10;

/// The mappings that any process on this machine creates. Costs nothing until a file is watched.
#[derive(Default)]
pub struct MmapLog {
    cpus: Vec<usize>,
    /// One for each of `cpus`.
    rings: Vec<Sampler>,
    /// The device and inode of each watched file that has no new mapping.
    undisturbed: BTreeSet<(u64, u64)>,
}

impl MmapLog {
    /// Starts to watch a file, and forgets its earlier mappings.
    pub(super) fn watch(&mut self, file: &Metadata) -> io::Result<()> {
        self.catch_up();
        if self.rings.is_empty() {
            self.cpus = online_cpus()?;
            self.rings = self.cpus.iter().copied().map(open_ring).collect::<io::Result<_>>()?;
        }

        self.undisturbed.insert((file.dev(), file.ino()));
        Ok(())
    }

    /// Returns `false` only if the file certainly wasn't mapped since [`Self::watch`].
    pub(super) fn may_have_mapped(&mut self, file: &Metadata) -> bool {
        self.catch_up();
        !self.undisturbed.contains(&(file.dev(), file.ino()))
    }

    fn catch_up(&mut self) {
        if self.read_records().is_none() {
            *self = Self::default();
        }
    }

    /// Drains the ring buffers, and removes each file that was mapped from `undisturbed`. Returns
    /// `None` if a record may be missing.
    fn read_records(&mut self) -> Option<()> {
        for ring in &mut self.rings {
            let before = ring.read_full().ok()?;
            // Give up on a ring that is refilled as fast as it is read.
            let mut budget_bytes = 2 * RING_BYTES;
            while let Some(record) = ring.next_record() {
                budget_bytes = budget_bytes.checked_sub(record.len())?;
                // Each fork and exit has a record too.
                let Record::Mmap2(mapping) = record.parse_record().ok()? else { continue };
                let device = makedev(mapping.maj()?, mapping.min()?);
                self.undisturbed.remove(&(device, mapping.ino()?));
            }

            let after = ring.read_full().ok()?;
            // A perf event stops recording for good when its CPU goes offline. Its `time_enabled`
            // then stops too, so two equal readings mean that records may be missing.
            let has_stopped = after.time_enabled() == before.time_enabled();
            if after.lost()? > 0 || has_stopped {
                return None;
            }
        }

        // A CPU that came online after the rings were opened has none, so its mappings were missed.
        if online_cpus().ok()? == self.cpus { Some(()) } else { None }
    }
}

impl fmt::Debug for MmapLog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MmapLog").field("undisturbed", &self.undisturbed).finish_non_exhaustive()
    }
}

fn open_ring(cpu: usize) -> io::Result<Sampler> {
    let counter = Builder::new(Software::DUMMY)
        .any_pid()
        .one_cpu(cpu)
        .mmap(true)
        .mmap_data(true)
        .mmap2(true)
        .read_format(ReadFormat::LOST | ReadFormat::TOTAL_TIME_ENABLED)
        .enabled(true)
        .build()?;
    counter.sampled(RING_BYTES)
}

/// Parses a list such as `0-3,6`.
fn online_cpus() -> io::Result<Vec<usize>> {
    let parse = |number: &str| number.parse::<usize>().map_err(io::Error::other);

    let mut cpus = Vec::new();
    for range in fs::read_to_string("/sys/devices/system/cpu/online")?.trim().split(',') {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        cpus.extend(parse(first)?..=parse(last)?);
    }
    Ok(cpus)
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::os::fd::AsFd as _;

    use dray_process::sys::mapped::MappedFile;
    use rustix::fs::{MemfdFlags, memfd_create};
    use rustix::thread::{CpuSet, sched_getcpu, sched_setaffinity};

    use super::*;

    #[test]
    fn mapping_counts_for_its_file_until_that_is_watched_again() {
        let mut log = MmapLog::default();
        let (file, mapped) = watched_file(&mut log);
        let (_open, other) = watched_file(&mut log);

        // Other processes may fill a ring, after which every file counts as mapped.
        let was_exact = (0..20).any(|_| {
            log.watch(&other).unwrap();
            std::thread::spawn(|| {}).join().unwrap();
            map_briefly(&file);
            assert!(log.may_have_mapped(&mapped));

            log.watch(&mapped).unwrap();
            !log.may_have_mapped(&mapped) && !log.may_have_mapped(&other)
        });
        assert!(was_exact);
    }

    #[test]
    fn full_ring_hides_no_mapping() {
        let mut one_cpu = CpuSet::new();
        one_cpu.set(sched_getcpu());
        sched_setaffinity(None, &one_cpu).unwrap();

        let mut log = MmapLog::default();
        let (file, mapped) = watched_file(&mut log);
        let (noise, _) = watched_file(&mut log);
        // Filling a ring of the usual size would also fill those of concurrent tests.
        log.rings =
            log.rings.into_iter().map(|ring| ring.into_counter().sampled(4096).unwrap()).collect();

        for _ in 0..100 {
            map_briefly(&noise);
        }
        map_briefly(&file);
        assert!(log.may_have_mapped(&mapped));
    }

    fn watched_file(log: &mut MmapLog) -> (File, Metadata) {
        let file = File::from(memfd_create("watched", MemfdFlags::CLOEXEC).unwrap());
        file.set_len(4096).unwrap();

        let metadata = file.metadata().unwrap();
        log.watch(&metadata).unwrap();
        (file, metadata)
    }

    fn map_briefly(file: &File) {
        MappedFile::new(file.as_fd(), 1).unwrap();
    }
}
