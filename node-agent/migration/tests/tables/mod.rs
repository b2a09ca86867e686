//! A test process that remaps memory so that the kernel moves a whole page table.
#![expect(unsafe_code, reason = "mapping and moving memory has no safe wrapper")]

use std::ffi::c_void;
use std::ptr;

use rustix::mm::{Advice, MapFlags, MremapFlags, ProtFlags};
use rustix::mm::{madvise, mmap_anonymous, mremap_fixed};

/// The address range covered by one last-level page table.
const TABLE_BYTES: usize = 2 << 20;
const PAGE: usize = 4096;

/// Prints the address of 32 pages, waits for a line on stdin, and remaps 32 other pages over them.
pub fn remap_on_command(report: impl Fn(&str)) {
    let access = ProtFlags::READ | ProtFlags::WRITE;
    // SAFETY: without MAP_FIXED the kernel picks addresses that nobody uses.
    let area =
        unsafe { mmap_anonymous(ptr::null_mut(), 5 * TABLE_BYTES, access, MapFlags::PRIVATE) }
            .expect("mmap");

    // SAFETY: the range is the mapping created above, and this advice doesn't change its content.
    unsafe { madvise(area, 5 * TABLE_BYTES, Advice::LinuxNoHugepage) }.expect("madvise");
    let first = area.map_addr(|address| address.next_multiple_of(TABLE_BYTES));
    let from = first;
    let to = first.wrapping_byte_add(2 * TABLE_BYTES);
    fill(from, 1);
    fill(to, 2);
    report("ready");
    report(&to.addr().to_string());

    let mut line = String::new();
    std::io::stdin().read_line(&mut line).expect("a command");

    // SAFETY: both ranges are within the mapping created above, and nothing refers to their old
    // content.
    unsafe { mremap_fixed(from, TABLE_BYTES, TABLE_BYTES, MremapFlags::MAYMOVE, to) }
        .expect("mremap");
    report("done");

    std::thread::park();
}

fn fill(start: *mut c_void, with: u8) {
    for page in 0..32 {
        // SAFETY: `start` points to a writable area of `TABLE_BYTES` bytes.
        unsafe { start.cast::<u8>().byte_add(page * PAGE).write_volatile(with) };
    }
}
