//! Randomly changes a directory tree, in every way that an application could.
#![expect(clippy::cast_possible_truncation, reason = "random numbers are small")]

use std::fs::{self, File, Permissions};
use std::os::unix::fs::{FileExt, OpenOptionsExt, PermissionsExt, lchown, symlink};
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use rustix::fs::{
    CWD, FallocateFlags, FileType, Mode, RenameFlags, XattrFlags, fallocate, lremovexattr,
    lsetxattr, makedev, mknodat, renameat_with,
};

use crate::mapping::Mapping;

/// Major number for test device nodes, from the range for local use, which the kernel never assigns
/// (devices.txt).
const UNUSED_MAJOR: u32 = 60;

/// Applies random changes to a directory tree. Changes that fail, for example because a path is
/// missing or has the wrong type, are skipped.
pub(crate) struct Mutator {
    root: PathBuf,
    seed: u64,
    /// The mapped files. Each has a dedicated name that no other change uses.
    mappings: Vec<Mapping>,
}

impl Mutator {
    pub(crate) fn new(root: &Path, seed: u64) -> Self {
        Self { root: root.to_owned(), seed: seed | 1, mappings: Vec::new() }
    }

    /// Returns a xorshift random number less than `below`.
    fn random(&mut self, below: u64) -> u64 {
        self.seed ^= self.seed << 13;
        self.seed ^= self.seed >> 7;
        self.seed ^= self.seed << 17;
        (self.seed >> 11) % below
    }

    fn bytes(&mut self, most: u64) -> Vec<u8> {
        let length = self.random(most);
        let value = self.random(255);
        (0..length).map(|at| (value + at / 1000) as u8).collect()
    }

    /// Returns a random path from a small set, so that changes often collide.
    fn path(&mut self) -> PathBuf {
        let depth = self.random(3);
        let mut path = self.root.clone();
        for _ in 0..depth {
            path.push(format!("d{}", self.random(2)));
        }
        let names = ["d0", "d1", "a", "b", "c", "d", "e-f", "d0-"];
        path.join(names[self.random(names.len() as u64) as usize])
    }

    pub(crate) fn change(&mut self) {
        let path = self.path();
        let other = self.path();
        match self.random(24) {
            0..4 => self.write(&path, 0, 100_000),
            4..6 => self.overwrite(&path),
            6 => self.large(&path),
            7 => drop(file(&path).map(|file| file.set_len(self.random(400_000)))),
            8 => self.punch(&path),
            9 => drop(fs::rename(path, other)),
            10 => drop(renameat_with(CWD, path, CWD, other, RenameFlags::EXCHANGE)),
            11 => drop(fs::hard_link(path, other)),
            12 => drop(fs::remove_file(path)),
            13 | 14 => drop(fs::create_dir_all(path)),
            15 => drop(fs::remove_dir_all(path).and_then(|()| fs::create_dir(other))),
            16 => drop(symlink(["here", "nowhere", "a"][self.random(3) as usize], path)),
            17 => {
                drop(fs::set_permissions(path, Permissions::from_mode(self.random(0o10000) as u32)))
            }
            18 => drop(lchown(path, Some(self.random(65536) as u32), Some(self.random(9) as u32))),
            19 => self.attribute(&path),
            20 => self.node(&path),
            21 => self.age(&path),
            22 => self.replace(&path),
            _ => self.map(),
        }
    }

    fn overwrite(&mut self, path: &Path) {
        let data = self.bytes(20_000);
        let offset = self.random(200_000);
        drop(file(path).map(|file| file.write_all_at(&data, offset)));
    }

    fn large(&mut self, path: &Path) {
        let offset = self.random(30) << 20;
        self.write(path, offset, 600_000);
    }

    /// Creates or truncates a file, and writes random data at `offset`.
    fn write(&mut self, path: &Path, offset: u64, most: u64) {
        let data = self.bytes(most);
        drop(File::create_new(path).or_else(|_| file(path)).map(|file| {
            drop(file.set_len(0));
            file.write_all_at(&data, offset)
        }));
    }

    fn punch(&mut self, path: &Path) {
        let offset = self.random(64) << 12;
        let length = (self.random(64) + 1) << 10;
        let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        drop(file(path).map(|file| fallocate(file, flags, offset, length)));
    }

    fn attribute(&mut self, path: &Path) {
        let name = ["user.a", "trusted.overlay.opaque", "trusted.b"][self.random(3) as usize];
        match self.random(3) {
            0 => drop(lremovexattr(path, name)),
            _ => drop(lsetxattr(path, name, &self.bytes(99), XattrFlags::empty())),
        }
    }

    fn node(&mut self, path: &Path) {
        let mode = Mode::from_bits_truncate(0o640);
        match self.random(4) {
            0 => drop(UnixListener::bind(path)),
            1 => drop(mknodat(CWD, path, FileType::Fifo, mode, 0)),
            2 => drop(mknodat(
                CWD,
                path,
                FileType::CharacterDevice,
                mode,
                makedev(UNUSED_MAJOR, self.random(9) as u32),
            )),
            _ => drop(mknodat(CWD, path, FileType::CharacterDevice, Mode::empty(), makedev(0, 0))),
        }
    }

    fn age(&mut self, path: &Path) {
        let time = SystemTime::UNIX_EPOCH + Duration::from_nanos(self.random(1 << 60));
        drop(file(path).map(|file| file.set_modified(time)));
    }

    /// Replaces a file atomically, by writing a new file and renaming it.
    fn replace(&mut self, path: &Path) {
        let new = self.root.join("new");
        drop(fs::write(&new, self.bytes(50_000)).and_then(|()| fs::rename(&new, path)));
    }

    /// Maps a file, writes to one that is mapped, or unmaps one.
    fn map(&mut self) {
        match self.random(8) {
            0 if self.mappings.len() < 4 => {
                let name = format!("mapped{}", self.random(4));
                let path = self.root.join(name);
                if !path.exists() {
                    drop(fs::write(&path, self.bytes(200_000)));
                }
                self.mappings.extend(Mapping::new(&path));
            }
            1 => drop(self.mappings.pop()),
            _ => {
                let offset = self.random(1 << 20);
                let value = self.random(255);
                if let Some(mapping) = self.mappings.last_mut() {
                    mapping.poke(offset as usize, value as u8);
                }
            }
        }
    }
}

fn file(path: &Path) -> std::io::Result<File> {
    // Without O_NONBLOCK, opening a FIFO would block until it has a reader.
    let flags = libc::O_NONBLOCK | libc::O_NOFOLLOW;
    let file = File::options().write(true).custom_flags(flags).open(path)?;
    if file.metadata()?.is_file() { Ok(file) } else { Err(std::io::ErrorKind::InvalidInput.into()) }
}
