//! The blocks of a volume, as a migration's target and a replica receive them. Each part of the
//! input is a record without its checksum. Both copies must equal a model in memory.

use std::fs;

use anyhow::{Context as _, Result};
use dray_volume::{BlockReceiver, LocalReplica, ReplicaLink};
use twox_hash::XxHash3_64;

use crate::{parts, scratch};

const START: u64 = u64::from_le_bytes(*b"volume 1");
const DATA: u64 = 1;
const HOLE: u64 = 2;
const END: u64 = 3;
const VOLUME_BYTES_MAX: u64 = 256 << 10;

/// A record's three numbers, and the pattern that is repeated to make its data.
struct Record<'a>([u64; 3], &'a [u8]);

pub fn run(input: &[u8]) -> Result<()> {
    let records: Vec<_> = parts::split(input).into_iter().filter_map(Record::parse).collect();
    scratch::confined(|dir| {
        let image = dir.join("image");
        let replica_dir = dir.join("replica");
        fs::create_dir(&replica_dir)?;

        let mut receiver = BlockReceiver::open(&image, VOLUME_BYTES_MAX)?;
        let mut replica =
            [LocalReplica::open(&replica_dir, VOLUME_BYTES_MAX, ReplicaLink::default())?];
        replica[0].start_resync(None, &mut std::io::sink())?;

        let mut model = Vec::new();
        for round in records.split_inclusive(|record| record.0[0] == END) {
            let stream = encode(round);
            let applied = receiver.apply(&*stream);
            let received = replica[0].receive(&*stream);
            assert!(
                fs::metadata(&image)?.len() <= VOLUME_BYTES_MAX,
                "the volume exceeds its limit"
            );
            assert_eq!(applied.is_ok(), received.is_ok(), "{applied:?}, but {received:?}");

            let completes_snapshot = received?.completes_snapshot;
            for record in round.iter() {
                record.apply(&mut model);
            }

            assert!(fs::read(&image)? == model, "the target's copy differs");
            if completes_snapshot {
                LocalReplica::commit(&mut replica).expect("commit a complete snapshot");
                assert!(
                    fs::read(replica[0].image().context("no snapshot")?)? == model,
                    "the replica differs"
                );
            }
        }

        Ok(receiver.finish()?)
    })
}

#[must_use]
pub fn seeds() -> Vec<Vec<u8>> {
    let rounds = [
        [[START, 0, 16384], [DATA, 0, 8192], [DATA, 12288, 4096], [END, 0, 0]],
        [[START, 1, 16384], [HOLE, 4096, 4096], [DATA, 8192, 4096], [END, 1, 0]],
        [[START, 2, 32768], [HOLE, 0, 4096], [DATA, 20480, 4096], [END, 1, 0]],
    ];
    let records = rounds.as_flattened().iter().zip(1..);
    vec![parts::join(records.map(|(numbers, fill)| [header(*numbers), vec![fill]].concat()))]
}

impl<'a> Record<'a> {
    fn parse(part: &'a [u8]) -> Option<Self> {
        let (numbers, pattern) = part.split_at_checked(24)?;
        Some(Self(
            std::array::from_fn(|nth| u64::from_le_bytes(numbers.as_chunks().0[nth])),
            pattern,
        ))
    }

    fn data(&self) -> Vec<u8> {
        let bytes =
            if self.0[0] == DATA { to_usize(self.0[2].min(2 * VOLUME_BYTES_MAX)) } else { 0 };
        let pattern = [self.1, &[0xff]].concat();
        let mut data = pattern.repeat(bytes.div_ceil(pattern.len()));
        data.truncate(bytes);
        data
    }

    /// Applies a record that the receivers accepted. Panics if the record is out of bounds.
    fn apply(&self, model: &mut Vec<u8>) {
        let [kind, first, second] = self.0;
        match kind {
            START => model.resize(to_usize(second), 0),
            DATA => model[to_usize(first)..][..to_usize(second)].copy_from_slice(&self.data()),
            HOLE => model[to_usize(first)..][..to_usize(second)].fill(0),
            _ => assert_eq!(kind, END),
        }
    }
}

fn encode(round: &[Record<'_>]) -> Vec<u8> {
    let mut stream = Vec::new();
    let mut all = 0;
    for record in round {
        let header = header(record.0);
        let data = record.data();
        let seed = XxHash3_64::oneshot_with_seed(if record.0[0] == END { all } else { 0 }, &header);
        let checksum = XxHash3_64::oneshot_with_seed(seed, &data).to_le_bytes();
        all = XxHash3_64::oneshot_with_seed(all, &checksum);
        stream.extend([&header[..], &checksum, &data].concat());
    }
    stream
}

fn header(numbers: [u64; 3]) -> Vec<u8> {
    numbers.map(u64::to_le_bytes).concat()
}

fn to_usize(number: u64) -> usize {
    usize::try_from(number).expect("a 64-bit machine")
}
