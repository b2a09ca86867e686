//! The scenarios that a test subject runs on its memory while the pager fills it.

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::AsRawFd;
use std::process::{Command, exit};
use std::sync::{Arc, Barrier};
use std::thread;

use nix::sys::prctl::set_pdeathsig;
use nix::sys::signal::Signal;

/// Environment variable that selects the scenario.
pub(crate) const SCENARIO: &str = "DRAY_TEST_SCENARIO";

const PAGE: usize = 4096;
const MIB: usize = 1 << 20;

/// Runs a scenario, and exits with 0 only if all memory content was correct. The scenario runs in a
/// forked child so that its main thread is the one that waits, in a syscall that reads no memory
/// and can safely be interrupted while the memory is gone.
pub(crate) fn run(scenario: &str) -> ! {
    if let Some(child) = forked() {
        reap(child);
        exit(0)
    }

    set_pdeathsig(Signal::SIGKILL).expect("die with the test");
    let played = std::panic::catch_unwind(|| play(scenario));
    // SAFETY: `_exit` terminates a forked child that shares no state with its parent.
    unsafe { libc::_exit(i32::from(played.is_err())) }
}

fn play(scenario: &str) {
    match scenario {
        "touch" => touch(),
        "fork" => fork_often(),
        "change" => change(),
        "race" => race(),
        "calls" => calls(),
        "protected" => protected(),
        "threads" => threads(),
        "processes" => processes(),
        "exec" => exec(),
        "ended" => short_lived_children(),
        "crowd" => crowd(),
        "idle children" => many_children(|_| ()),
        "busy children" => many_children(discard_scattered_pages),
        "exit" => {
            let _memory = Memory::filled(64 * MIB, 1);
            wait(&[]);
        }
        other => panic!("unknown scenario {other}"),
    }
}

/// Reports this process's PID and `children` to the test, and waits until the memory has been
/// discarded and a pager attached.
fn wait(children: &[i32]) {
    let own = i32::try_from(std::process::id()).expect("a pid");
    let pids: Vec<String> = [own].iter().chain(children).map(ToString::to_string).collect();
    writeln!(io::stderr(), "waiting {}", pids.join(" ")).expect("write to stderr");
    io::stdin().read_exact(&mut [0]).expect("go");
}

/// Private memory with content derived from a seed. Every eighth page is zero.
#[derive(Clone, Copy)]
struct Memory {
    start: *mut u8,
    bytes: usize,
    seed: u64,
    /// Index of this range's first page within the seeded content.
    first: usize,
}

// SAFETY: the memory stays valid until it is explicitly unmapped, and threads either use disjoint
// parts or only read.
unsafe impl Send for Memory {}
// SAFETY: threads either use disjoint parts of the memory or only read it.
unsafe impl Sync for Memory {}

impl Memory {
    fn filled(bytes: usize, seed: u64) -> Self {
        let memory = Self { start: map(bytes), bytes, seed, first: 0 };
        for page in (0..bytes / PAGE).filter(|page| page % 8 != 7) {
            memory.page(page).copy_from_slice(&content(seed, page));
        }
        memory
    }

    #[expect(clippy::mut_from_ref, reason = "the memory is a raw mapping that Rust doesn't own")]
    fn page(&self, page: usize) -> &mut [u64] {
        assert!((page + 1) * PAGE <= self.bytes);
        // SAFETY: the page is within the mapping and aligned, and nobody else writes to it.
        unsafe { std::slice::from_raw_parts_mut(self.start.add(page * PAGE).cast(), PAGE / 8) }
    }

    fn part(self, first_page: usize, pages: usize) -> Self {
        assert!((first_page + pages) * PAGE <= self.bytes);
        // SAFETY: the offset is within the mapping, as asserted above.
        let start = unsafe { self.start.add(first_page * PAGE) };
        Self { start, bytes: pages * PAGE, first: self.first + first_page, ..self }
    }

    fn check(&self) {
        for page in 0..self.bytes / PAGE {
            self.check_page(page);
        }
    }

    fn check_page(&self, page: usize) {
        let of = self.first + page;
        let expected = if of % 8 == 7 { [0; PAGE / 8] } else { content(self.seed, of) };
        assert!(
            self.page(page) == expected,
            "page {page} (of {of}) of seed {} is corrupted",
            self.seed
        );
    }

    fn check_zeros(&self) {
        for page in 0..self.bytes / PAGE {
            assert!(self.page(page).iter().all(|word| *word == 0), "page {page} is not zeros");
        }
    }

    /// Remaps the memory with a new size, to `to` or to an address chosen by the kernel.
    fn moved(self, new_bytes: usize, to: Option<*mut u8>) -> Self {
        let fixed = if to.is_some() { libc::MREMAP_FIXED } else { 0 };
        // SAFETY: we own both the mapping and the range at `to`.
        let start = unsafe {
            libc::mremap(
                self.start.cast(),
                self.bytes,
                new_bytes,
                libc::MREMAP_MAYMOVE | fixed,
                to.unwrap_or(std::ptr::null_mut()),
            )
        };
        assert!(start != libc::MAP_FAILED, "{}", io::Error::last_os_error());

        Self { start: start.cast(), bytes: new_bytes.min(self.bytes), ..self }
    }

    fn unmap(self) {
        // SAFETY: the mapping is ours and nobody uses it any more.
        assert_eq!(unsafe { libc::munmap(self.start.cast(), self.bytes) }, 0);
    }

    fn drop_contents(self) {
        // SAFETY: the mapping is ours.
        assert_eq!(unsafe { libc::madvise(self.start.cast(), self.bytes, libc::MADV_DONTNEED) }, 0);
    }

    fn protect(self, how: i32) {
        // SAFETY: the mapping is ours.
        assert_eq!(unsafe { libc::mprotect(self.start.cast(), self.bytes, how) }, 0);
    }
}

fn map(bytes: usize) -> *mut u8 {
    let flags = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_NORESERVE;
    // SAFETY: this creates a new mapping at an address chosen by the kernel.
    let start = unsafe {
        libc::mmap(std::ptr::null_mut(), bytes, libc::PROT_READ | libc::PROT_WRITE, flags, -1, 0)
    };
    assert!(start != libc::MAP_FAILED, "{}", io::Error::last_os_error());
    start.cast()
}

fn content(seed: u64, page: usize) -> [u64; PAGE / 8] {
    let mut state = (page as u64 + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15)
        ^ seed.wrapping_mul(0xd134_2543_de82_ef95);

    // Without optimization, an iterator would be several times slower than this loop.
    let mut words = [0; PAGE / 8];
    let mut at = 0;
    while at < PAGE / 8 {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        words[at] = state | 1;
        at += 1;
    }

    words
}

/// A linear congruential RNG.
struct Lcg(u64);

impl Lcg {
    fn below(&mut self, end: usize) -> usize {
        self.0 =
            self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        usize::try_from(self.0 >> 33).expect("fits") % end
    }
}

/// Runs `work` on `count` threads at once. The threads are started before the memory is discarded.
fn on_threads(count: usize, children: &[i32], work: impl Fn(usize) + Sync) {
    let barrier = Barrier::new(count + 1);
    thread::scope(|scope| {
        for number in 0..count {
            let work = &work;
            let barrier = &barrier;
            scope.spawn(move || {
                barrier.wait();
                work(number);
            });
        }

        thread::sleep(std::time::Duration::from_millis(20));
        wait(children);
        barrier.wait();
    });
}

/// Eight threads each verify random pages, and then all memory.
fn touch() {
    let memory = Memory::filled(128 * MIB, 7);
    on_threads(8, &[], |number| {
        let mut rng = Lcg(number as u64);
        for _ in 0..500 {
            memory.check_page(rng.below(memory.bytes / PAGE));
        }
        memory.check();
    });
}

/// Forks. Returns the child's PID in the parent, and `None` in the child.
fn forked() -> Option<i32> {
    // SAFETY: the child only accesses its own memory, and exits.
    let pid = unsafe { libc::fork() };
    assert!(pid >= 0, "{}", io::Error::last_os_error());
    (pid > 0).then_some(pid)
}

fn reap(pid: i32) {
    let mut status = 0;
    // SAFETY: `status` outlives the call.
    assert_eq!(unsafe { libc::waitpid(pid, &raw mut status, 0) }, pid);
    assert_eq!(status, 0, "a child found corrupted memory");
}

/// Forks children and grandchildren at various times. Each verifies and modifies part of the
/// memory.
fn fork_often() {
    let memory = Memory::filled(64 * MIB, 9);
    wait(&[]);
    let children: Vec<i32> = (0..6)
        .filter_map(|number| {
            let child = forked();
            if child.is_none() {
                let grandchild = if number % 2 == 0 { forked() } else { Some(0) };
                memory.part(number * 1024, 512).drop_contents();
                memory.part(number * 1024, 512).check_zeros();
                memory.part(0, number * 1024).check();
                memory.part(number * 1024 + 512, 1024).check();
                memory.page(16000).fill(1);
                grandchild.filter(|pid| *pid > 0).into_iter().for_each(reap);

                // SAFETY: `_exit` terminates a forked child that shares no state with its parent.
                unsafe { libc::_exit(0) };
            }

            memory.check_page(number * 2500);
            child
        })
        .collect();

    memory.check();
    children.into_iter().for_each(reap);
    memory.check();
}

/// Forks many children in sequence, each of which exits immediately. Nothing touches the memory
/// meanwhile.
fn short_lived_children() {
    let memory = Memory::filled(8 * MIB, 31);
    wait(&[]);
    for _ in 0..400 {
        let Some(child) = forked() else {
            // SAFETY: `_exit` terminates a forked child that shares no state with its parent.
            unsafe { libc::_exit(0) }
        };
        reap(child);
    }
    memory.check();
}

/// Forks 200 children that all stay alive until the last one has been forked.
fn crowd() {
    let memory = Memory::filled(2 * MIB, 37);
    let (mut gate, opener) = io::pipe().expect("a pipe");
    wait(&[]);

    let child = |number| {
        let child = forked();
        if child.is_none() {
            // SAFETY: this closes the child's copy of the descriptor, which it never uses again.
            unsafe { libc::close(opener.as_raw_fd()) };
            // The read returns when the last writer closes the pipe.
            let _end = gate.read(&mut [0]);
            memory.check_page(number);
            memory.check();
            // SAFETY: `_exit` terminates a forked child that shares no state with its parent.
            unsafe { libc::_exit(0) };
        }

        child.expect("the parent")
    };
    let children: Vec<i32> = (0..200).map(child).collect();
    drop(opener);
    children.into_iter().for_each(reap);

    memory.check();
}

/// The size of the mapping that [`many_children`] never touches.
pub(crate) const UNTOUCHED_BYTES: usize = 512 * MIB;

/// Forks 200 concurrent children, each of which calls `act` on a large mapping.
fn many_children(act: fn(Memory)) {
    let memory = Memory { start: map(UNTOUCHED_BYTES), bytes: UNTOUCHED_BYTES, seed: 0, first: 0 };
    let (mut gate, opener) = io::pipe().expect("a pipe");
    wait(&[]);

    let child = |_| {
        forked().unwrap_or_else(|| {
            set_pdeathsig(Signal::SIGKILL).expect("die with the test");
            act(memory);
            // SAFETY: this closes the child's copy of the descriptor, which it never uses again.
            unsafe { libc::close(opener.as_raw_fd()) };
            let _end = gate.read(&mut [0]);
            // SAFETY: `_exit` terminates a forked child that shares no state with its parent.
            unsafe { libc::_exit(0) }
        })
    };
    let children: Vec<i32> = (0..200).map(child).collect();
    drop(opener);

    children.into_iter().for_each(reap);
}

fn discard_scattered_pages(memory: Memory) {
    for page in (0..memory.bytes / PAGE).step_by(256) {
        // SAFETY: the pages are ours, and nothing refers to them.
        unsafe { libc::madvise(memory.part(page, 2).start.cast(), 2 * PAGE, libc::MADV_DONTNEED) };
    }
}

/// Remaps, resizes, discards and protects memory on one thread, verifying the content as it goes.
fn change() {
    let memory = Memory::filled(128 * MIB, 11);
    let mut parts: Vec<Memory> = (0..64).map(|number| memory.part(number * 512, 512)).collect();
    wait(&[]);

    let mut rng = Lcg(3);
    for round in 0..200 {
        let at = rng.below(parts.len());
        let part = parts[at];
        match round % 8 {
            0 => parts[at] = part.moved(part.bytes, Some(map(part.bytes))),
            1 => {
                // Grow the mapping. The new pages must be zero.
                let grown = part.moved(part.bytes + 64 * PAGE, None);
                Memory { bytes: part.bytes + 64 * PAGE, ..grown }
                    .part(part.bytes / PAGE, 64)
                    .check_zeros();
                parts[at] = grown;
            }
            2 if part.bytes > 64 * PAGE => {
                // Shrink and move the mapping.
                parts[at] = part.moved(part.bytes - 32 * PAGE, Some(map(part.bytes)));
            }
            3 if part.bytes > 64 * PAGE => {
                part.part(16, 16).drop_contents();
                part.part(16, 16).check_zeros();
                for page in (0..32).filter(|page| !(16..32).contains(page)) {
                    part.check_page(page);
                }
                part.part(0, 32).unmap();
                parts[at] = part.part(32, part.bytes / PAGE - 32);
            }
            4 => {
                part.part(0, 8).protect(libc::PROT_READ);
                part.part(0, 8).check();
                part.part(0, 8).protect(libc::PROT_READ | libc::PROT_WRITE);
            }
            5 => {
                // Remap over another mapping, which replaces it.
                let other = parts.swap_remove(rng.below(parts.len()));
                let Some(last) = parts.pop() else { break };
                let bytes = last.bytes.min(other.bytes);
                let kept = last.part(0, bytes / PAGE).moved(bytes, Some(other.start));
                parts.push(kept);
            }
            _ => part.check_page(rng.below(part.bytes / PAGE)),
        }

        if parts.len() < 8 {
            break;
        }
    }

    parts.iter().for_each(Memory::check);
}

/// Threads unmap and remap memory concurrently, so that one thread's destination is another's old
/// range.
fn race() {
    let seeds = 0..8_u64;
    let all: Vec<Vec<Memory>> = seeds
        .map(|seed| (0..40).map(|number| Memory::filled(64 * PAGE, seed * 100 + number)).collect())
        .collect();

    on_threads(all.len(), &[], |number| {
        let mut rng = Lcg(number as u64);
        for memory in &all[number] {
            let spare = map((64 + rng.below(64)) * PAGE);
            let grown = memory.moved((64 + rng.below(64) + 1) * PAGE, None);
            let again = grown.moved(64 * PAGE, Some(spare));
            again.check_page(rng.below(64));

            if rng.below(3) == 0 {
                again.check();
                again.unmap();
            } else {
                again.moved((65 + rng.below(64)) * PAGE, None).check();
            }
        }
    });
}

/// Makes syscalls that read from and write to missing pages.
fn calls() {
    let memory = Memory::filled(64 * MIB, 13);
    let file = tempfile::tempfile().expect("a file");
    let file: File = file;

    // SAFETY: the range is a live mapping of plain bytes.
    let bytes = unsafe { std::slice::from_raw_parts_mut(memory.start, memory.bytes) };
    let (mut reader, mut writer) = io::pipe().expect("a pipe");
    wait(&[]);

    // Start at the end, which the pager's background fill reaches last.
    use std::os::unix::fs::FileExt;

    let tail = bytes.len() - 8 * MIB;
    file.write_all_at(&bytes[tail..], 0).expect("write from missing memory");
    let mut copy = vec![0; 8 * MIB];
    file.read_exact_at(&mut copy, 0).expect("read");
    assert!(copy == bytes[tail..]);

    let middle = 32 * MIB;
    let pages = 256;
    file.read_exact_at(&mut bytes[middle..middle + pages * PAGE], 0)
        .expect("read into missing memory");
    assert!(bytes[middle..middle + pages * PAGE] == copy[..pages * PAGE]);

    for at in (16 * MIB..17 * MIB).step_by(3 * PAGE) {
        writer.write_all(&bytes[at..at + 16]).expect("write to a pipe");
        reader.read_exact(&mut bytes[at + 24 * MIB..at + 24 * MIB + 16]).expect("read from a pipe");
        assert!(bytes[at..at + 16] == bytes[at + 24 * MIB..at + 24 * MIB + 16]);
    }

    memory.part(0, 16 * MIB / PAGE).check();
    assert!(file.as_raw_fd() > 2);
}

/// Checks that `PROT_NONE` and read-only mappings get their content too.
fn protected() {
    let memory = Memory::filled(32 * MIB, 17);
    let none = memory.part(100, 2000);
    let read_only = memory.part(4000, 2000);
    none.protect(libc::PROT_NONE);
    read_only.protect(libc::PROT_READ);
    wait(&[]);
    read_only.check();
    none.protect(libc::PROT_READ);
    memory.check();
}

/// Runs 200 threads, each of which verifies its own part of the memory and its stack.
fn threads() {
    let memory = Memory::filled(64 * MIB, 19);
    let pages = memory.bytes / PAGE / 200;
    on_threads(200, &[], |number| {
        let own: [usize; 512] = std::array::from_fn(|at| at * number);
        memory.part(number * pages, pages).check();
        assert!(own.iter().enumerate().all(|(at, value)| *value == at * number));
    });
}

/// Forks three children before the memory is discarded. Each verifies both inherited memory and its
/// own.
fn processes() {
    let memory = Memory::filled(32 * MIB, 23);
    let mut gates = Vec::new();
    let children: Vec<i32> = (0..3)
        .map(|number| {
            let (mut gate, opener) = io::pipe().expect("a pipe");
            let Some(child) = forked() else {
                let own = Memory::filled(16 * MIB, 100 + number);
                drop(opener);

                // The read returns when the last writer closes the pipe.
                let _end = gate.read(&mut [0]);
                memory.check();
                own.check();

                // SAFETY: `_exit` terminates a forked child that shares no state with its parent.
                unsafe { libc::_exit(0) };
            };
            gates.push(opener);

            child
        })
        .collect();

    let shared = Arc::new(memory);
    thread::sleep(std::time::Duration::from_millis(300));
    wait(&children);

    // Later children have inherited the write ends of earlier children's pipes.
    gates.clear();
    shared.check();
    children.into_iter().for_each(reap);
}

/// Spawns children that exec another binary, and finally execs the process itself.
fn exec() {
    let memory = Memory::filled(64 * MIB, 29);
    wait(&[]);
    for number in 0..10 {
        assert!(Command::new("/bin/true").status().expect("run").success());
        memory.check_page(number * 1000);
    }

    use std::os::unix::process::CommandExt;

    panic!("{}", Command::new("/bin/true").exec());
}
