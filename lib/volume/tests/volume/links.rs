//! Tests that a linked replica is neither read nor sent again, and that any other is repaired.

use std::assert_matches;
use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

use dray_volume::{self as volume, BlockSender, LocalReplica, LoopDevice, ReplicaLink};
use proptest::prelude::*;
use rustix::fs::CWD;
use rustix::mount::{OpenTreeFlags, open_tree};

use crate::replication::{receive_and_commit, resync, send_at_rest};
use crate::test_dir::{TestDir, wait_until_detached};

const MIB: u64 = 1 << 20;
const SIZE: u64 = 32 * MIB;
const DATA_BYTES: usize = 8 << 20;
/// The checksums of the data take more.
const LINKED_BASELINE_BYTES: usize = 2000;

/// A volume and its replica, which has one snapshot.
struct Pair {
    sender: BlockSender,
    primary: PathBuf,
    secondary: PathBuf,
    link: ReplicaLink,
    files: PathBuf,
    test_dir: TestDir,
}

impl Pair {
    fn new() -> Self {
        let test_dir = TestDir::new();
        let (image, files) = test_dir.volume(SIZE);
        fs::write(files.join("data"), vec![1; DATA_BYTES]).unwrap();

        let mut pair = Self {
            sender: BlockSender::open(&image, &files).unwrap(),
            primary: test_dir.path(""),
            secondary: test_dir.dir("copy"),
            link: ReplicaLink::default(),
            files,
            test_dir,
        };
        pair.update(&mut pair.replica());
        pair
    }

    fn replica(&self) -> LocalReplica {
        LocalReplica::open(&self.secondary, SIZE, self.link.clone()).unwrap()
    }

    fn write(&self, byte: u8) {
        overwrite(&self.files.join("data"), u64::from(byte) << 16, &[byte; 4096]);
    }

    /// Sends a snapshot, and checks it. Returns whether the link was used, and the bytes sent.
    fn update(&mut self, replica: &mut LocalReplica) -> (bool, u64) {
        let is_linked = resync(&mut self.sender, replica) < LINKED_BASELINE_BYTES;

        let mut round = Vec::new();
        let frozen = volume::freeze(&self.files).unwrap();
        self.sender.send_final(&mut round, &frozen).unwrap();
        receive_and_commit(replica, &round[..]).unwrap();
        self.sender.confirm();

        assert!(fs::read(self.primary.join("image")).unwrap() == fs::read(replica.path()).unwrap());
        (is_linked, round.len() as u64)
    }
}

fn overwrite(path: &Path, offset: u64, data: &[u8]) {
    File::options().write(true).open(path).unwrap().write_all_at(data, offset).unwrap();
}

#[test]
fn link_survives_an_undone_snapshot() {
    let mut pair = Pair::new();
    let mut replica = pair.replica();
    resync(&mut pair.sender, &mut replica);
    pair.write(2);

    let mut round = Vec::new();
    pair.sender.pending().unwrap();
    pair.sender.send_while(&mut round, &|| true).unwrap();
    replica.receive(&round[..]).unwrap();
    drop(replica);

    assert_matches!(pair.update(&mut pair.replica()), (true, ..MIB));
}

#[test]
fn modified_replica_is_compared() {
    let mut pair = Pair::new();
    // Older kernels take timestamps once per tick.
    thread::sleep(Duration::from_millis(20));
    overwrite(&pair.secondary.join("image"), 10 * MIB, b"damage");

    assert_matches!(pair.update(&mut pair.replica()), (false, ..MIB));
}

#[test]
fn link_ends_when_the_image_is_detached() {
    let mut pair = Pair::new();
    let image = pair.primary.join("image");
    volume::unmount(&pair.files).unwrap();
    wait_until_detached(&image);
    volume::mount(&image, &pair.files).unwrap();

    assert!(!pair.sender.is_current());
    assert_eq!(pair.sender.link(), None);
}

#[test]
fn link_survives_swapping_roles() {
    let mut pair = Pair::new();
    for turn in 1..=3 {
        let files = pair.test_dir.dir(&format!("files-{turn}"));
        let mut replica = pair.replica();
        let device =
            LoopDevice::ensure_at(replica.path(), volume::CHOSEN_MINORS.end - 20 - u32::from(turn))
                .unwrap();
        let mut sender = replica.prepare_sender(&device, &files).unwrap();
        // Like udev, this fills the device's cache with old blocks.
        fs::read(format!("/dev/loop{}", device.minor())).unwrap();

        fs::write(pair.files.join(turn.to_string()), "new").unwrap();
        assert_matches!(pair.update(&mut replica), (true, ..MIB));
        replica.promote(&mut sender).unwrap();
        volume::mount_device(&device, replica.path(), &files).unwrap();
        assert_eq!(fs::read(files.join(turn.to_string())).unwrap(), b"new");

        // The next update has to undo this.
        pair.write(10 + turn);
        let old_image = pair.primary.join("image");
        let old_device = LoopDevice::find(&old_image).unwrap().unwrap();
        // Keeps the file system alive beyond the unmount, as a starting container's namespace does.
        let flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC;
        let other_mount = open_tree(CWD, &pair.files, flags).unwrap();
        volume::unmount(&pair.files).unwrap();
        let releasing = thread::spawn(move || {
            thread::sleep(Duration::from_millis(50));
            drop(other_mount);
        });
        pair.sender.demote(&old_device, &pair.link);
        releasing.join().unwrap();
        drop(old_device);
        wait_until_detached(&old_image);

        std::mem::swap(&mut pair.primary, &mut pair.secondary);
        pair.sender = sender;
        pair.files = files;
    }

    drop(pair);
    LoopDevice::remove_unused();
}

/// Creates a file with the given blocks. `None` is a hole.
fn write_image(path: &Path, blocks: &[Option<u8>]) {
    let file = File::create(path).unwrap();
    file.set_len(blocks.len() as u64 * 4096).unwrap();
    for (number, block) in (0..).zip(blocks) {
        if let Some(byte) = block {
            file.write_all_at(&[*byte; 4096], number * 4096).unwrap();
        }
    }
}

fn blocks() -> impl Strategy<Value = Vec<Option<u8>>> {
    prop::collection::vec(prop::option::of(0..3_u8), 1..40)
}

proptest! {
    #[test]
    fn any_base_is_repaired_with_only_its_differences(
        wanted in blocks(),
        base in blocks(),
        is_snapshot: bool,
    ) {
        let test_dir = TestDir::new();
        let image = test_dir.path("image");
        let dir = test_dir.dir("copy");
        write_image(&image, &wanted);
        write_image(&dir.join("image"), &base);
        let before = fs::read(dir.join("image")).unwrap();
        let open = || {
            LocalReplica::open(&dir, wanted.len() as u64 * 4096, ReplicaLink::default()).unwrap()
        };

        let mut replica = open();
        let mut round = Vec::new();
        send_at_rest(&image, &mut replica, &mut round);
        replica.receive(&round[..]).unwrap();
        let mut pending = fs::read(replica.path()).unwrap();
        for hole in replica.prepare_verification() {
            pending[usize::try_from(hole.start).unwrap()..][..hole.count()].fill(0);
        }
        prop_assert!(pending == fs::read(&image).unwrap());
        drop(replica);

        let mut replica = open();
        prop_assert!(fs::read(replica.path()).unwrap() == before, "the rollback has failed");
        if !is_snapshot {
            replica.forget_snapshot().unwrap();
        }
        round.clear();
        send_at_rest(&image, &mut replica, &mut round);
        let received = receive_and_commit(&mut replica, &round[..]).unwrap();

        let lacking = wanted
            .iter()
            .enumerate()
            .filter(|(at, block)| block.is_some() && base.get(*at) != Some(block));
        prop_assert_eq!(received.summary.data_bytes, lacking.count() as u64 * 4096);
        prop_assert!(fs::read(dir.join("image")).unwrap() == fs::read(&image).unwrap());
    }
}
