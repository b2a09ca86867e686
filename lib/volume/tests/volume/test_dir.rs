//! A temporary directory for test volumes, which is unmounted and removed even if the test fails.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use dray_volume::{self as volume, GrowError};
use rustix::fs::{FallocateFlags, fallocate};
use rustix::mount::UnmountFlags;
use tempfile::TempDir;

pub(crate) struct TestDir(TempDir);

impl TestDir {
    pub(crate) fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    /// Creates a subdirectory to use as a mount point.
    pub(crate) fn dir(&self, name: &str) -> PathBuf {
        let dir = self.path(name);
        fs::create_dir(&dir).unwrap();
        dir
    }

    /// Creates and mounts a volume. Returns its image path and mount point.
    pub(crate) fn volume(&self, size_bytes: u64) -> (PathBuf, PathBuf) {
        let image = self.path("image");
        let dir = self.dir("volume");
        volume::create(&image, size_bytes).unwrap();
        volume::mount(&image, &dir).unwrap();
        (image, dir)
    }
}

impl Drop for TestDir {
    fn drop(&mut self) {
        for entry in fs::read_dir(self.0.path()).unwrap() {
            let path = entry.unwrap().path();
            let result = if path.is_dir() { volume::unmount(&path) } else { Ok(()) };
            assert!(result.is_ok() || thread::panicking(), "{result:?}");
        }
    }
}

/// Runs e2fsck on an unmounted image, and returns its output if it finds errors.
pub(crate) fn fsck_errors(image: &Path) -> Option<String> {
    wait_until_detached(image);
    let output = Command::new("e2fsck").arg("-fn").arg(image).output().unwrap();
    (!output.status.success()).then(|| String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Polls until a condition holds. Panics after 60 seconds.
pub(crate) fn wait_until(what: &str, condition: impl Fn() -> bool) {
    let started = Instant::now();
    while !condition() {
        assert!(started.elapsed() < Duration::from_secs(60), "timed out waiting until {what}");
        thread::sleep(Duration::from_millis(10));
    }
}

/// Waits until no loop device is backed by `image`. A device can linger while another test scans
/// all devices or spawns a process.
pub(crate) fn wait_until_detached(image: &Path) {
    wait_until("the image is detached", || devices(image).is_empty());
}

/// Lists the loop devices backed by `image`.
pub(crate) fn devices(image: &Path) -> Vec<PathBuf> {
    let devices = fs::read_dir("/sys/block").unwrap().map(|entry| entry.unwrap().path());
    let has_image = |device: &PathBuf| {
        fs::read_to_string(device.join("loop/backing_file"))
            .is_ok_and(|file| Path::new(file.trim()) == image)
    };
    devices.filter(has_image).collect()
}

/// Grows a volume. Returns `false` if that fails because the process lacks `CAP_SYS_RESOURCE`
/// (capability 24).
pub(crate) fn grow(image: &Path, size_bytes: u64) -> bool {
    let status = fs::read_to_string("/proc/self/status").unwrap();
    let mine = status.lines().find_map(|line| line.strip_prefix("CapEff:")).unwrap().trim();
    let allowed = u64::from_str_radix(mine, 16).unwrap() >> 24 & 1 == 1;
    let has_grown = match volume::grow(image, size_bytes) {
        Err(GrowError::Refused { .. }) if !allowed => false,
        result => {
            result.unwrap();
            true
        }
    };

    assert_eq!(volume::needs_to_grow(image, size_bytes).unwrap(), !has_grown);
    has_grown
}

/// A small file system for images, mounted at a temporary directory.
pub(crate) struct HostDisk {
    dir: TempDir,
}

impl HostDisk {
    /// `kind` is a file system with `mkfs`, or one without a device.
    pub(crate) fn new(kind: &str, size_bytes: u64) -> Self {
        let disk = Self { dir: tempfile::tempdir().unwrap() };
        fs::create_dir(disk.root()).unwrap();

        let file = disk.dir.path().join("disk");
        let mut mount = Command::new("mount");
        if ["tmpfs", "ramfs"].contains(&kind) {
            mount.args(["-t", kind, "-o", &format!("size={size_bytes}"), "disk"]);
        } else {
            fs::File::create(&file).unwrap().set_len(size_bytes).unwrap();
            run(Command::new(format!("mkfs.{kind}")).arg("-q").arg(&file));
            mount.args(["-o", "loop"]).arg(&file);
        }
        run(mount.arg(disk.root()));
        disk
    }

    pub(crate) fn root(&self) -> PathBuf {
        self.dir.path().join("root")
    }

    /// Takes all free space, until the returned file is closed.
    pub(crate) fn fill(&self) -> fs::File {
        let file = tempfile::tempfile_in(self.root()).unwrap();
        // Blocks that were freed become available with the next commit.
        rustix::fs::syncfs(&file).unwrap();

        let mut taken = 0;
        for piece in [4 << 20, 64 << 10, 4096] {
            while fallocate(&file, FallocateFlags::empty(), taken, piece).is_ok() {
                taken += piece;
            }
        }
        file
    }
}

impl Drop for HostDisk {
    fn drop(&mut self) {
        let _not_mounted = rustix::mount::unmount(self.root(), UnmountFlags::DETACH);
    }
}

pub(crate) fn run(command: &mut Command) {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {output:?}");
}
