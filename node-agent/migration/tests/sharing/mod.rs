//! A test process that shares memory with short-lived children.
#![expect(unsafe_code, reason = "fork and shared mappings have no safe wrapper")]

use std::os::fd::OwnedFd;
use std::ptr;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rustix::fs::{FallocateFlags, MemfdFlags, fallocate, ftruncate, memfd_create};
use rustix::io::pwrite;
use rustix::mm::{MapFlags, ProtFlags, mmap, mmap_anonymous};

const PAGE: usize = 4096;
const PAGES: usize = 64;

/// Changes shared memory until killed: by direct writes, from children, through a descriptor, and
/// by punching holes.
pub fn run(ready: impl Fn()) {
    let access = ProtFlags::READ | ProtFlags::WRITE;
    let file = memfd_create("shared", MemfdFlags::CLOEXEC).expect("memfd");
    ftruncate(&file, (PAGES * PAGE) as u64).expect("size");

    // SAFETY: without MAP_FIXED the kernel picks addresses that nobody uses.
    let (named, nameless) = unsafe {
        (
            mmap(ptr::null_mut(), PAGES * PAGE, access, MapFlags::SHARED, &file, 0).expect("mmap"),
            mmap_anonymous(ptr::null_mut(), PAGES * PAGE, access, MapFlags::SHARED).expect("mmap"),
        )
    };

    ready();
    let mut random = StdRng::seed_from_u64(1);
    loop {
        let page = random.random_range(0..PAGES);
        let value = random.random();

        // SAFETY: the offset is within both mappings, which are never unmapped.
        let at = [named, nameless].map(|start| unsafe { start.cast::<u8>().byte_add(page * PAGE) });
        match random.random_range(0..10) {
            0..5 => in_a_child(|| write(at, value)),
            5..7 => write(at, value),
            7..9 => drop(pwrite(&file, &[value; PAGE], (page * PAGE) as u64).expect("write")),
            _ => punch_hole(&file, page),
        }
    }
}

/// Maps 1 TiB of shared memory in which only the last page has content, and waits.
pub fn hold_sparse(ready: impl Fn()) {
    const BYTES: usize = 1 << 40;

    let file = memfd_create("sparse", MemfdFlags::CLOEXEC).expect("memfd");
    pwrite(&file, &[1], BYTES as u64 - 1).expect("write");

    // SAFETY: without MAP_FIXED the kernel picks addresses that nobody uses.
    unsafe {
        mmap(ptr::null_mut(), BYTES, ProtFlags::READ | ProtFlags::WRITE, MapFlags::SHARED, &file, 0)
    }
    .expect("mmap");
    ready();
    loop {
        std::thread::park();
    }
}

fn write(pages: [*mut u8; 2], value: u8) {
    // SAFETY: the pointers are within the caller's mappings. Other processes may write there too,
    // hence the volatile write.
    pages.iter().for_each(|page| unsafe { page.write_volatile(value) });
}

/// Runs `act` in a forked child, and waits for the child to exit.
fn in_a_child(act: impl Fn()) {
    // SAFETY: the child only writes to memory and exits, taking no lock that another thread may
    // hold.
    unsafe {
        match libc::fork() {
            0 => {
                act();
                libc::_exit(0);
            }
            child => libc::waitpid(child, ptr::null_mut(), 0),
        }
    };
}

fn punch_hole(file: &OwnedFd, page: usize) {
    let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    fallocate(file, flags, (page * PAGE) as u64, PAGE as u64).expect("punch");
}
