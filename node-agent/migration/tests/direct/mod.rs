//! A test process that reads with `O_DIRECT`, so that a device writes to its memory.

use std::fs::{File, OpenOptions};
use std::io::{BufRead, stdin};
use std::os::unix::fs::{FileExt, OpenOptionsExt};

const PAGE: usize = 4096;
const PAGES: usize = 64;

/// A page-aligned buffer, as direct I/O requires.
#[derive(Clone)]
#[repr(align(4096))]
struct Page([u8; PAGE]);

/// Reads changing content into the same buffer in an endless loop.
pub fn read_forever(ready: impl Fn()) {
    let file = contents();
    let mut buffer = vec![Page([0; PAGE]); PAGES / 2];
    ready();
    for from in (0..PAGES / 2).cycle() {
        read(&file, &mut buffer, from);
    }
}

/// Reads into the buffer once per line on stdin.
pub fn read_on_command(ready: impl Fn()) {
    let file = contents();
    let mut buffer = vec![Page([0; PAGE]); PAGES / 2];
    ready();
    for (from, _) in stdin().lock().lines().enumerate() {
        read(&file, &mut buffer, from);
    }
}

fn read(file: &File, buffer: &mut [Page], from: usize) {
    for (at, page) in buffer.iter_mut().enumerate() {
        file.read_exact_at(&mut page.0, ((from + at) * PAGE) as u64).expect("read");
    }
}

/// Creates an unlinked file with test data, opened with `O_DIRECT`.
fn contents() -> File {
    let named = tempfile::NamedTempFile::new_in("/var/tmp").expect("a file");
    for page in 0..PAGES {
        let filled = [u8::try_from(page).expect("fits in a byte") + 1; PAGE];
        named.as_file().write_all_at(&filled, (page * PAGE) as u64).expect("write");
    }
    named.as_file().sync_all().expect("sync");
    OpenOptions::new().read(true).custom_flags(libc::O_DIRECT).open(named.path()).expect("O_DIRECT")
}
