//! Images on other file systems than ext4.

use std::fs;
use std::path::Path;
use std::process::Command;

use dray_volume::{self as volume, BlockReceiver, LoopDevice, MissingFeature};
use rustix::fs::{IFlags, ioctl_getflags};

use crate::test_dir::{HostDisk, TestDir, devices, run, wait_until_detached};

const MIB: u64 = 1 << 20;

#[test]
fn missing_features_are_found() {
    for (kind, expected) in
        [("ext4", None), ("tmpfs", None), ("ramfs", Some(MissingFeature::Allocation))]
    {
        let disk = HostDisk::new(kind, 16 * MIB);
        let files = || fs::read_dir(disk.root()).unwrap().count();
        let before = files();
        assert_eq!((volume::find_missing_feature(&disk.root()), files()), (expected, before));
    }
}

#[test]
fn btrfs_never_checksums_a_direct_write() {
    let disk = HostDisk::new("btrfs", 256 * MIB);
    let place = TestDir::new();
    let dir = place.dir("volume");
    let [created, received, old] = ["created", "received", "old"].map(|one| disk.root().join(one));
    assert_eq!(volume::find_missing_feature(&disk.root()), None);

    // New files inherit this flag, which conflicts with the one that images need.
    run(Command::new("chattr").arg("+c").arg(disk.root()));
    volume::create(&created, 16 * MIB).unwrap();
    BlockReceiver::open(&received, 16 * MIB).unwrap();
    for image in [&created, &received] {
        let flags = ioctl_getflags(fs::File::open(image).unwrap()).unwrap();
        assert!(flags.contains(IFlags::NOCOW), "{image:?}");
    }

    // Release 1.0 made images without the flag.
    wait_until_detached(&created);
    fs::write(&old, fs::read(&created).unwrap()).unwrap();
    volume::mount(&old, &dir).unwrap();
    assert!(!uses_direct_io(&old));

    let device = Path::new("/dev").join(devices(&old)[0].file_name().unwrap());
    run(Command::new("losetup").arg("--direct-io=on").arg(device));
    assert!(uses_direct_io(&old));
    LoopDevice::stop_unsafe_direct_io(&old).unwrap();
    assert!(!uses_direct_io(&old));
}

fn uses_direct_io(image: &Path) -> bool {
    fs::read_to_string(devices(image)[0].join("loop/dio")).unwrap().trim() == "1"
}
