use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use dray_volume::BlockReceiver;

use super::*;
use crate::machine::volume_links::for_single_transfer;

/// Mounted volumes in a temporary directory.
struct Group {
    dir: tempfile::TempDir,
    count: usize,
    size_bytes: u64,
}

impl Group {
    fn new(count: usize, size_bytes: u64) -> Group {
        let group = Group { dir: tempfile::tempdir().unwrap(), count, size_bytes };
        for index in 0..count {
            volume::create(&group.path("image", index), size_bytes).unwrap();
            fs::create_dir(group.path("files", index)).unwrap();
            volume::mount(&group.path("image", index), &group.path("files", index)).unwrap();
        }
        group
    }

    fn path(&self, name: &str, index: usize) -> PathBuf {
        self.dir.path().join(format!("{name}-{index}"))
    }

    fn snapshotter(&self) -> Snapshotter {
        let input = |index| {
            let image = self.path("image", index);
            let files = self.path("files", index);
            let is_mounted = volume::usage(&image, &files).is_ok();
            let source =
                is_mounted.then(|| for_single_transfer(BlockSender::open(&image, &files).unwrap()));
            SnapshotInput { image, files, source }
        };
        let disk = DiskReserve::new(self.dir.path().into(), 0);
        Snapshotter::open((0..self.count).map(input).collect(), &disk).unwrap()
    }

    /// Restores a snapshot and returns the contents of the file `data` in each volume.
    fn restore(&self, mut stream: &[u8]) -> Vec<Vec<u8>> {
        let open = |index| BlockReceiver::open(&self.path("copy", index), self.size_bytes).unwrap();
        let mut targets: Vec<BlockReceiver> = (0..self.count).map(open).collect();
        read_snapshot(&mut stream, self.count, |index, round| {
            Ok(targets[index].apply(round).map(drop)?)
        })
        .unwrap();
        assert!(stream.is_empty());

        let read = |(index, mut target): (usize, BlockReceiver)| {
            target.finish().unwrap();
            let copy = self.path("copy", index);
            let dir = self.path("restored", index);
            fs::create_dir_all(&dir).unwrap();
            volume::mount(&copy, &dir).unwrap();

            let data = fs::read(dir.join("data"));
            volume::unmount(&dir).unwrap();
            fs::remove_file(copy).unwrap();

            data.unwrap()
        };

        targets.into_iter().enumerate().map(read).collect()
    }
}

impl Drop for Group {
    fn drop(&mut self) {
        for index in 0..self.count {
            volume::unmount(&self.path("files", index)).unwrap();
        }
    }
}

/// Simulates a slow reader by running `work` after every 8 MiB received.
struct SlowReader<F> {
    stream: Vec<u8>,
    work: F,
}

impl<F: FnMut()> Write for SlowReader<F> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let before = self.stream.len() >> 23;
        self.stream.extend(bytes);
        if self.stream.len() >> 23 > before {
            (self.work)();
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[test]
fn snapshot_is_consistent_across_volumes() {
    let group = Group::new(2, 16 << 20);
    let is_done = AtomicBool::new(false);
    let count = AtomicU64::new(0);
    let streams = std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            let files =
                [0, 1].map(|index| File::create(group.path("files", index).join("data")).unwrap());
            while !is_done.load(Ordering::SeqCst) {
                let bytes = count.load(Ordering::SeqCst).to_le_bytes();
                for file in files.iter() {
                    file.write_all_at(&bytes, 0).unwrap();
                }
                count.fetch_add(1, Ordering::SeqCst);
            }
        });

        let snapshot = |_| {
            let before = count.load(Ordering::SeqCst);
            while count.load(Ordering::SeqCst) == before && !writer.is_finished() {
                std::thread::yield_now();
            }
            let mut stream = Vec::new();
            group.snapshotter().send(&mut stream, &|| true).map(|()| stream)
        };
        let streams: Vec<_> = (0..3).map(snapshot).collect();
        is_done.store(true, Ordering::SeqCst);

        streams
    });

    for stream in streams {
        let counts: Vec<u64> = group
            .restore(&stream.unwrap())
            .into_iter()
            .map(|data| u64::from_le_bytes(data.try_into().unwrap()))
            .collect();
        assert!((counts[1]..=counts[1] + 1).contains(&counts[0]), "{counts:?}");
    }
}

#[test]
fn slow_reader_gets_bounded_snapshot_without_blocking_task() {
    const DATA_BYTES: usize = SPOOL_MEMORY_BYTES + (4 << 20);
    let group = Group::new(1, 64 << 20);
    let file = File::create(group.path("files", 0).join("data")).unwrap();
    let mut version = 0;
    // This would deadlock if the volume stayed frozen while waiting for the reader.
    let mut rewrite = || {
        version += 1;
        file.write_all_at(&vec![version; DATA_BYTES], 0).unwrap();
    };
    rewrite();
    let mut reader = SlowReader { stream: Vec::new(), work: &mut rewrite };
    group.snapshotter().send(&mut reader, &|| true).unwrap();
    assert!(reader.stream.len() < 3 * DATA_BYTES, "{} bytes", reader.stream.len());
    let data = group.restore(&reader.stream).remove(0);
    assert!(data[0] > 1 && data == vec![data[0]; DATA_BYTES]);

    let (spool, _) = group.snapshotter().spool_rest().unwrap();
    assert!(spool.is_rolled(), "a large spool should spill to disk");
}

#[test]
fn mounting_idle_volume_fails_snapshot() {
    let group = Group::new(1, 16 << 20);
    volume::unmount(&group.path("files", 0)).unwrap();
    let mut snapshotter = group.snapshotter();
    volume::mount(&group.path("image", 0), &group.path("files", 0)).unwrap();
    let error = snapshotter.send(&mut io::sink(), &|| true).unwrap_err();
    assert!(error.to_string().contains("started using the volume"), "{error}");
}

#[test]
fn volumes_are_thawed_when_the_agent_dies() {
    let group = Group::new(2, 16 << 20);
    let dirs = [0, 1].map(|index| group.path("files", index));
    let mut guard = ThawWatchdog::start(&dirs).unwrap();
    let _frozen = dirs.each_ref().map(|dir| volume::freeze(dir).unwrap());

    // Closing stdin is all that the watchdog sees when the agent dies.
    drop(guard.0.stdin.take());
    assert!(guard.0.wait().unwrap().success());
    for dir in &dirs {
        let freezes = Command::new("fsfreeze").arg("-f").arg(dir).status().unwrap().success();
        assert!(freezes, "{} is still frozen", dir.display());
    }
}
