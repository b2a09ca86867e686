//! Memory that is continuously rewritten and whose expected contents are always known.
//!
//! Each page stores its number and generation, and the rest of the page is derived from those two.
//! A separate table also records the generations, which detects stale or misplaced pages. Memory
//! that was returned to the kernel must read as zero afterwards.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use crate::sys::Block;
use crate::{Arguments, SelfCheck, locked};

const WORDS: usize = 512;
const PAGES_PER_MIB: usize = 256;
const PAGE_BYTES: u64 = 4096;
/// Interval between bursts of writes.
const TICK: Duration = Duration::from_millis(2);
/// Maximum amount of lost time that a writer makes up for after a freeze.
const MAX_CATCH_UP: Duration = Duration::from_millis(20);
/// Size in words of each block that is allocated, filled and freed. `BLOCKS` of them exist at a
/// time.
const BLOCK_WORDS: usize = 32 * 1024;
const BLOCKS: usize = 8;
const CHURN_INTERVAL: Duration = Duration::from_millis(20);

/// The test memory of one process.
#[derive(Clone)]
pub(crate) struct Memory(Arc<Vec<Mutex<Slice>>>);

/// The part of the memory that one thread writes.
struct Slice {
    pages: Vec<[u64; WORDS]>,
    generations: Vec<u64>,
    hot: usize,
    writes: u64,
}

/// Fills the memory and starts the writer threads.
pub(crate) fn start(arguments: &Arguments) -> Memory {
    let threads = arguments.threads.max(1);
    let pages = arguments.mib * PAGES_PER_MIB / threads;
    let hot =
        if arguments.hot_mib == 0 { pages } else { arguments.hot_mib * PAGES_PER_MIB / threads };
    let slices = (0..threads).map(|_| Mutex::new(Slice::new(pages, hot))).collect();
    let memory = Memory(Arc::new(slices));
    let rate = arguments.rate * 1_000_000 / threads as u64;
    for number in (0..threads).filter(|_| rate > 0 && hot > 0) {
        let memory = memory.clone();
        std::thread::spawn(move || memory.0[number].write_forever(rate));
    }

    memory
}

impl Memory {
    /// Returns the number of page writes since startup.
    pub(crate) fn writes(&self) -> u64 {
        self.0.iter().map(|slice| locked(slice).writes).sum()
    }
}

impl SelfCheck for Memory {
    fn name(&self) -> &'static str {
        "memory"
    }

    fn check(&mut self) -> Result<()> {
        self.0.iter().try_for_each(|slice| locked(slice).check())
    }
}

/// The writer loop, for a slice that is shared with the checker behind a mutex.
trait WriteLoop {
    fn write_forever(&self, rate: u64);
}

impl WriteLoop for Mutex<Slice> {
    fn write_forever(&self, rate: u64) {
        let mut last = Instant::now();
        let mut bytes_due = 0;
        loop {
            std::thread::sleep(TICK);
            let now = Instant::now();
            let passed = now.duration_since(last).min(MAX_CATCH_UP);
            last = now;
            bytes_due += u64::try_from(passed.as_micros()).unwrap_or(0) * rate / 1_000_000;
            locked(self).change(bytes_due / PAGE_BYTES);
            bytes_due %= PAGE_BYTES;
        }
    }
}

impl Slice {
    fn new(pages: usize, hot: usize) -> Slice {
        let pages = (0..pages).map(|number| page(number, 0)).collect::<Vec<_>>();
        Slice { generations: vec![0; pages.len()], hot: hot.min(pages.len()), pages, writes: 0 }
    }

    /// Rewrites the next `pages` hot pages, round-robin.
    fn change(&mut self, pages: u64) {
        for _ in 0..pages {
            let number = usize::try_from(self.writes).unwrap_or(0) % self.hot;
            self.generations[number] += 1;
            self.pages[number] = page(number, self.generations[number]);
            self.writes += 1;
        }
    }

    fn check(&self) -> Result<()> {
        for (number, (found, generation)) in self.pages.iter().zip(&self.generations).enumerate() {
            if *found != page(number, *generation) {
                let at = found[0];
                let was = found[1];
                anyhow::bail!(
                    "expected page {number} at generation {generation}, found page {at} at \
                     generation {was}"
                );
            }
        }

        let sum: u64 = self.generations.iter().sum();
        ensure!(
            sum == self.writes,
            "page generations add up to {sum}, but {} writes were made",
            self.writes
        );

        Ok(())
    }
}

/// Returns the expected contents of a page at a generation.
fn page(number: usize, generation: u64) -> [u64; WORDS] {
    let mut words = [0; WORDS];
    let mut state =
        (number as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ generation.wrapping_add(1);
    for word in &mut words {
        state = state.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(0x1405_7b7e_f767_814f);
        *word = state;
    }

    words[0] = number as u64;
    words[1] = generation;
    words
}

/// Memory blocks that are continuously mapped, discarded and unmapped.
pub(crate) struct Churn(Arc<Mutex<Blocks>>);

#[derive(Default)]
struct Blocks {
    /// Each block with the value that it is filled with.
    blocks: VecDeque<(u64, Block)>,
    allocated: u64,
    error: Option<String>,
}

impl Churn {
    pub(crate) fn start() -> Result<Churn> {
        let blocks = Arc::new(Mutex::new(Blocks::default()));
        let churn = Churn(blocks.clone());
        std::thread::Builder::new().name("churn".into()).spawn(move || {
            loop {
                let mut all = locked(&blocks);
                if let Err(error) = all.next() {
                    all.error = Some(format!("{error:#}"));
                }
                drop(all);
                std::thread::sleep(CHURN_INTERVAL);
            }
        })?;

        Ok(churn)
    }
}

impl Blocks {
    /// Allocates a block, discards the contents of another, and unmaps the oldest.
    fn next(&mut self) -> Result<()> {
        let mut block = Block::new(BLOCK_WORDS)?;
        ensure!(block.words().iter().all(|word| *word == 0), "newly mapped block is not zeroed");
        self.allocated += 1;
        block.words().fill(self.allocated);
        self.blocks.push_back((self.allocated, block));

        if let Some((full_of, block)) = self.blocks.get_mut(BLOCKS / 2) {
            block.discard()?;
            *full_of = 0;
        }

        if self.blocks.len() > BLOCKS {
            self.blocks.pop_front();
        }

        Ok(())
    }
}

impl SelfCheck for Churn {
    fn name(&self) -> &'static str {
        "freed memory"
    }

    fn check(&mut self) -> Result<()> {
        let mut all = locked(&self.0);
        if let Some(wrong) = &all.error {
            anyhow::bail!("{wrong}");
        }

        for (full_of, block) in &mut all.blocks {
            let differs = block.words().iter().find(|word| *word != full_of);
            ensure!(differs.is_none(), "block filled with {full_of} contains {differs:?}");
            ensure!(
                block.is_guarded()?,
                "guard page after the block filled with {full_of} is readable"
            );
        }

        Ok(())
    }
}
