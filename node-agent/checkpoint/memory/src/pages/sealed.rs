//! A store that is handed to another process, as two or three descriptors.
//!
//! The first descriptor is the index. It says how many bytes of pages lie in memory. Then it has for each process its
//! number, its carried and missing ranges, and its extents. The numbers are little-endian and have eight bytes. Only the
//! same program on the same machine reads an index, so it has no version.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read, Seek, Write};
use std::os::fd::OwnedFd;

use rustix::fs::{MemfdFlags, memfd_create};
use thiserror::Error;

use checkpoint_process::ranges::{Ranges, Span};

use super::backing::Backing;
use super::extents::{Extent, Extents};
use super::{ADDRESS_END, Stored};

/// The bytes with which an index begins.
const MAGIC: u64 = u64::from_le_bytes(*b"draypgs2");

/// A complete store. It consists of its descriptors.
#[derive(Debug)]
pub struct SealedStore {
    index: OwnedFd,
    memory: OwnedFd,
    spill: Option<OwnedFd>,
}

/// A store from which a pager reads. Pages that have been filled can be given up.
#[derive(Debug)]
pub struct Taken {
    /// The processes, by their numbers in the container.
    pub processes: BTreeMap<u32, TakenProcess>,
    backing: Backing,
}

/// The stored memory of one process.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TakenProcess {
    /// The memory that CRIU hasn't carried. Pages of it that aren't stored are zeros.
    pub carried: Ranges,
    /// The stored pages.
    pub pages: Extents,
    /// Those of them whose contents are still to come.
    pub missing: Ranges,
}

/// Why some descriptors aren't those of a store.
#[derive(Debug, Error)]
pub enum UnsealError {
    /// There are too few or too many descriptors.
    #[error("a store has two or three descriptors, not {0}")]
    Descriptors(usize),
    /// The index can't be read.
    #[error("read a store's index")]
    Read(#[source] io::Error),
    /// The index has impossible contents.
    #[error("a store's index has impossible contents: {0}")]
    Strange(&'static str),
}

impl SealedStore {
    pub(super) fn new(backing: Backing, processes: &BTreeMap<u32, Stored>) -> io::Result<Self> {
        let (memory, memory_bytes, spill) = backing.into_files();
        let mut index = File::from(memfd_create("dray-page-index", MemfdFlags::CLOEXEC)?);
        let numbers = encode(memory_bytes, processes);
        let bytes: Vec<u8> = numbers.iter().flat_map(|number| number.to_le_bytes()).collect();
        index.write_all(&bytes)?;
        Ok(Self { index: index.into(), memory, spill })
    }

    /// The descriptors, in the order in which they have to be sent.
    #[must_use]
    pub fn into_fds(self) -> Vec<OwnedFd> {
        [Some(self.index), Some(self.memory), self.spill].into_iter().flatten().collect()
    }

    /// Takes descriptors that were received.
    ///
    /// # Errors
    /// When these can't be the descriptors of a store.
    pub fn from_fds(fds: Vec<OwnedFd>) -> Result<Self, UnsealError> {
        let count = fds.len();
        let mut fds = fds.into_iter();
        match (fds.next(), fds.next(), fds.next(), fds.next()) {
            (Some(index), Some(memory), spill, None) => Ok(Self { index, memory, spill }),
            _ => Err(UnsealError::Descriptors(count)),
        }
    }

    /// Reads the index.
    ///
    /// # Errors
    /// When the index can't be read, or has impossible contents.
    pub fn take(self) -> Result<Taken, UnsealError> {
        let mut index = File::from(self.index);
        let mut bytes = Vec::new();
        index.rewind().and_then(|()| index.read_to_end(&mut bytes)).map_err(UnsealError::Read)?;
        let (memory_bytes, processes) = decode(&bytes).map_err(UnsealError::Strange)?;
        Ok(Taken { processes, backing: Backing::of(self.memory, memory_bytes, self.spill) })
    }
}

impl Taken {
    /// Reads stored bytes.
    ///
    /// # Errors
    /// When the bytes aren't there, or the disk fails.
    pub fn read(&self, offset: u64, bytes: &mut [u8]) -> io::Result<()> {
        self.backing.read(offset, bytes)
    }

    /// Writes bytes that were missing.
    ///
    /// # Errors
    /// When there is no room, or the disk fails.
    pub fn write(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.backing.write(offset, bytes)
    }

    /// Gives up stored bytes, and frees their memory or disk space.
    ///
    /// # Errors
    /// When the file system can't do that.
    pub fn give_up(&self, offset: u64, bytes: usize) -> io::Result<()> {
        self.backing.punch(offset, bytes)
    }
}

fn encode(memory_bytes: u64, processes: &BTreeMap<u32, Stored>) -> Vec<u64> {
    let mut numbers = vec![MAGIC, memory_bytes, processes.len() as u64];
    for (process, stored) in processes {
        let counts = [stored.carried.iter().len(), stored.missing.iter().len(), stored.pages.len()];
        numbers.push(u64::from(*process));
        numbers.extend(counts.map(|count| count as u64));
        for ranges in [&stored.carried, &stored.missing] {
            numbers.extend(ranges.iter().flat_map(|span| [span.start, span.end]));
        }
        numbers.extend(stored.pages.iter().flat_map(|extent| {
            let Extent { span, offset } = extent;
            [span.start, span.end, offset]
        }));
    }
    numbers
}

fn decode(bytes: &[u8]) -> Result<(u64, BTreeMap<u32, TakenProcess>), &'static str> {
    let (numbers, []) = bytes.as_chunks::<8>() else { return Err("its length is odd") };
    let mut numbers = numbers.iter().map(|number| u64::from_le_bytes(*number));
    let mut next = || numbers.next().ok_or("it is too short");
    if next()? != MAGIC {
        return Err("it begins with something else");
    }
    let memory_bytes = next()?;
    let mut processes = BTreeMap::new();
    for _ in 0..next()? {
        let process = u32::try_from(next()?).map_err(|_| "a process has a large number")?;
        let (spans, missing, extents) = (next()?, next()?, next()?);
        let mut taken = TakenProcess::default();
        for _ in 0..spans {
            taken.carried.insert(span(next()?, next()?)?);
        }
        for _ in 0..missing {
            taken.missing.insert(span(next()?, next()?)?);
        }
        let mut behind = 0;
        for _ in 0..extents {
            let extent = Extent { span: span(next()?, next()?)?, offset: next()? };
            if extent.span.start < behind {
                return Err("extents overlap");
            }
            behind = extent.span.end;
            taken.pages.insert(extent);
        }
        processes.insert(process, taken);
    }
    if numbers.next().is_some() { Err("it is too long") } else { Ok((memory_bytes, processes)) }
}

fn span(start: u64, end: u64) -> Result<Span, &'static str> {
    let span = Span { start, end };
    if span.is_empty() || Span::new(start, end) != span || end > ADDRESS_END {
        return Err("a span is no span");
    }
    Ok(span)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stored() -> BTreeMap<u32, Stored> {
        let span = |start: u64, end: u64| Span { start: start << 12, end: end << 12 };
        let pages =
            [(1, 3, 9), (5, 6, 0)].map(|(a, b, offset)| Extent { span: span(a, b), offset: offset << 12 });
        let one = Stored {
            pages: pages.into_iter().collect(),
            missing: [span(5, 6)].into_iter().collect(),
            carried: [span(0, 9)].into_iter().collect(),
        };
        BTreeMap::from([(1, one), (9, Stored::default())])
    }

    #[test]
    fn an_index_is_read_as_it_was_written_or_refused() {
        let numbers = encode(7, &stored());
        let bytes = |numbers: &[u64]| numbers.iter().flat_map(|n| n.to_le_bytes()).collect::<Vec<u8>>();
        let (memory, read) = decode(&bytes(&numbers)).unwrap();
        assert_eq!((memory, read.len()), (7, 2));
        assert_eq!(read[&1].pages, stored()[&1].pages);
        assert_eq!(read[&1].carried, stored()[&1].carried);
        assert_eq!(read[&1].missing, stored()[&1].missing);
        for cut in 0..numbers.len() {
            assert!(decode(&bytes(&numbers[..cut])).is_err(), "cut at {cut}");
        }
        assert!(decode(&bytes(&[numbers.as_slice(), &[0]].concat())).is_err());
        let (mut unaligned, mut reversed) = (numbers.clone(), numbers.clone());
        unaligned[7] += 1;
        reversed.swap(11, 12);
        assert!(decode(&bytes(&unaligned)).is_err() && decode(&bytes(&reversed)).is_err());
    }

    #[test]
    fn other_descriptors_are_refused() {
        let null = || OwnedFd::from(File::open("/dev/null").unwrap());
        assert!(matches!(SealedStore::from_fds(vec![null()]), Err(UnsealError::Descriptors(1))));
        assert!(matches!(
            SealedStore::from_fds(vec![null(), null()]).unwrap().take(),
            Err(UnsealError::Strange(_))
        ));
    }
}
