//! Checks for memfds, System V IPC and POSIX message queues.

use std::fs::File;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::{Context, Result, ensure};

use crate::{KernelObject, sys};

const SEALS: libc::c_int = libc::F_SEAL_SHRINK | libc::F_SEAL_GROW | libc::F_SEAL_SEAL;
const BYTES: usize = 64 * 1024;

/// A memfd that is sealed against resizing.
pub(crate) struct SealedMemfd {
    file: File,
    round: u8,
}

impl SealedMemfd {
    pub(crate) fn new() -> Result<SealedMemfd> {
        let file = File::from(sys::memfd(c"state")?);
        file.write_all_at(&[0; BYTES], 0)?;
        sys::seal(file.as_fd(), SEALS)?;
        Ok(SealedMemfd { file, round: 0 })
    }
}

impl KernelObject for SealedMemfd {
    fn check(&mut self) -> Result<()> {
        let mut bytes = vec![0; BYTES];
        self.file.read_exact_at(&mut bytes, 0)?;
        ensure!(
            bytes.iter().all(|byte| *byte == self.round),
            "memfd is not filled with {}",
            self.round
        );

        ensure!(sys::seals(self.file.as_fd())? == SEALS, "memfd seals changed");
        ensure!(self.file.set_len(1).is_err(), "sealed memfd can be truncated");
        self.round = self.round.wrapping_add(1);

        Ok(self.file.write_all_at(&[self.round; BYTES], 0)?)
    }
}

/// A System V set of three semaphores.
pub(crate) struct Semaphores {
    set: libc::c_int,
    round: libc::c_int,
}

const SEMAPHORE_KEY: libc::key_t = 0x5e4;
const SEGMENT_KEY: libc::key_t = 0x5e5;
const MESSAGE_KEY: libc::key_t = 0x5e6;

impl Semaphores {
    pub(crate) fn new() -> Result<Semaphores> {
        let semaphores = Semaphores { set: sys::semget(SEMAPHORE_KEY, 3)?, round: 0 };
        semaphores.set()?;
        Ok(semaphores)
    }

    fn set(&self) -> Result<()> {
        Ok((0..3)
            .try_for_each(|number| sys::set_semaphore(self.set, number, self.round + number))?)
    }
}

impl KernelObject for Semaphores {
    fn check(&mut self) -> Result<()> {
        ensure!(
            sys::semget(SEMAPHORE_KEY, 3)? == self.set,
            "key refers to a different semaphore set"
        );

        for number in 0..3 {
            let value = sys::semaphore(self.set, number)?;
            ensure!(
                value == self.round + number,
                "semaphore value is {value}, expected {}",
                self.round + number
            );
        }

        self.round = (self.round + 1) % 30_000;
        self.set()
    }
}

/// A System V shared memory segment.
pub(crate) struct Segment {
    id: libc::c_int,
    words: &'static [AtomicU64],
    round: u64,
}

const WORDS: usize = 64 * 512;

impl Segment {
    pub(crate) fn new() -> Result<Segment> {
        let (id, words) = sys::segment(SEGMENT_KEY, WORDS)?;
        Ok(Segment { id, words, round: 0 })
    }
}

impl KernelObject for Segment {
    /// Checks the segment's contents, and that attaching it again by key maps the same memory.
    fn check(&mut self) -> Result<()> {
        let all = |words: &[AtomicU64], round: u64| {
            words.iter().all(|word| word.load(Ordering::Relaxed) == round)
        };
        ensure!(all(self.words, self.round), "segment is not filled with {}", self.round);
        self.round += 1;
        for word in self.words.iter() {
            word.store(self.round, Ordering::Relaxed);
        }

        let again = sys::reattach_and_compare(SEGMENT_KEY, self.words)?;
        ensure!(again == Some(self.id), "key refers to a different shared memory segment");
        Ok(())
    }
}

/// A System V message queue holding five messages of different types.
pub(crate) struct SysvQueue {
    queue: libc::c_int,
    round: u8,
}

impl SysvQueue {
    pub(crate) fn new() -> Result<SysvQueue> {
        let messages = SysvQueue { queue: sys::msgget(MESSAGE_KEY)?, round: 0 };
        messages.send()?;
        Ok(messages)
    }

    fn send(&self) -> Result<()> {
        Ok((1..=5).try_for_each(|kind| sys::send_message(self.queue, kind, [self.round; 64]))?)
    }
}

impl KernelObject for SysvQueue {
    /// Receives the messages out of order and checks their contents.
    fn check(&mut self) -> Result<()> {
        for kind in [3, 1, 5, 2, 4] {
            let text = sys::receive_message(self.queue, kind)
                .with_context(|| format!("failed to receive the message of type {kind}"))?;
            ensure!(
                text == [self.round; 64],
                "message of type {kind} has unexpected contents {text:?}"
            );
        }

        self.round = self.round.wrapping_add(1);
        self.send()
    }
}

/// A POSIX message queue holding three messages of different priorities.
pub(crate) struct PosixQueue {
    queue: OwnedFd,
    round: u8,
}

impl PosixQueue {
    pub(crate) fn new() -> Result<PosixQueue> {
        let posix = PosixQueue { queue: sys::mq_open(c"/state")?, round: 0 };
        posix.send()?;
        Ok(posix)
    }

    fn send(&self) -> Result<()> {
        Ok([2, 9, 4].into_iter().try_for_each(|priority| {
            sys::mq_send(self.queue.as_fd(), &[self.round; 10], priority)
        })?)
    }
}

impl KernelObject for PosixQueue {
    /// Checks that the queue's capacity is unchanged and that messages arrive in priority order.
    fn check(&mut self) -> Result<()> {
        let fill = sys::mq_fill(self.queue.as_fd())?;
        ensure!(fill == (8, 3), "queue (capacity, length) is {fill:?}, expected (8, 3)");
        for priority in [9, 4, 2] {
            let found = sys::mq_receive(self.queue.as_fd())?;
            ensure!(
                found == (vec![self.round; 10], priority),
                "received {found:?}, expected the message with priority {priority}"
            );
        }

        self.round = self.round.wrapping_add(1);
        self.send()
    }
}
