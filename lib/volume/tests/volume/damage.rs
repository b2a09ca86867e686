//! The check of whether an unused volume still mounts.

use std::assert_matches;
use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::process::Command;

use dray_volume::{self as volume, ImageAtRest, MountError};

use crate::test_dir::{TestDir, run, wait_until_detached};

const SIZE_BYTES: u64 = 16 << 20;

#[test]
fn damage_is_found_until_it_is_repaired() {
    let place = TestDir::new();
    let image = place.path("image");
    volume::create(&image, SIZE_BYTES).unwrap();
    wait_until_detached(&image);
    let sound = fs::read(&image).unwrap();

    for damage in [
        "zap_block -o 1080 -l 2 0",
        // The checksum of the first group's descriptor.
        "zap_block -o 30 -l 2 -p 85 1",
        "zap_block -f <8> 0",
        "clri <2>",
    ] {
        // An earlier check says nothing about the changed image.
        let _earlier = volume::check_mount(&image, 0).unwrap();
        wait_until_detached(&image);
        run(Command::new("debugfs").args(["-w", "-R", damage]).arg(&image));
        assert_matches!(
            volume::check_mount(&image, 0),
            Err(MountError::Corrupt { .. }),
            "{damage}"
        );

        wait_until_detached(&image);
        let repair = File::options().write(true).open(&image).unwrap();
        repair.write_all_at(&sound, 0).unwrap();
    }
    volume::check_mount(&image, 0).unwrap();
}

#[test]
fn check_disturbs_neither_a_repair_nor_a_transfer() {
    let place = TestDir::new();
    let image = place.path("image");
    volume::create(&image, SIZE_BYTES).unwrap();
    wait_until_detached(&image);

    let repair = File::options().write(true).open(&image).unwrap();
    assert_matches!(volume::check_mount(&image, 0), Err(MountError::OpenElsewhere { .. }));
    drop(repair);

    let _first = volume::check_mount(&image, 0).unwrap();
    let transfer = ImageAtRest::open(&image).unwrap();
    volume::check_mount(&image, 0).unwrap();
    transfer.check_unmodified().unwrap();
}
