//! A container's writable layer, as a migration or a checkpoint delivers it. Each part of the input
//! is the payload of a frame, and an empty part ends a round.

use std::fs;
use std::os::unix::fs::{FileExt, symlink};
use std::path::Path;

use anyhow::Result;
use dray_migration::files::{TreePolicy, TreePurpose, TreeReceiver, TreeSender, TreeState};

use crate::{parts, scratch};

pub fn run(input: &[u8]) -> Result<()> {
    scratch::confined(|dir| {
        let policy =
            TreePolicy { purpose: TreePurpose::Layer, owners: Vec::from_iter(Some(0..65536)) };
        let mut receiver = TreeReceiver::open(dir)?.with_max_bytes(1 << 20).with_policy(policy);
        for round in
            parts::split(input).split(|part| part.is_empty()).filter(|round| !round.is_empty())
        {
            receiver.apply(&*encode(round))?;
        }
        Ok(())
    })
}

#[must_use]
pub fn seeds() -> Vec<Vec<u8>> {
    vec![parts::join(scratch::confined(two_rounds).expect("send a tree"))]
}

fn two_rounds(dir: &Path) -> Result<Vec<Vec<u8>>> {
    fs::create_dir(dir.join("subdir"))?;
    fs::write(dir.join("subdir/deleted"), "content")?;
    fs::File::create(dir.join("sparse"))?.write_all_at(b"end", 1 << 16)?;
    fs::hard_link(dir.join("sparse"), dir.join("linked"))?;
    symlink("../canary", dir.join("escape"))?;
    symlink("..", dir.join("parent"))?;

    let mut sender = TreeSender::open(dir)?;
    let mut first = Vec::new();
    let mut second = Vec::new();
    sender.send(&mut first, TreeState::Live, &[])?;
    fs::remove_file(dir.join("subdir/deleted"))?;
    fs::write(dir.join("sparse"), "shorter")?;
    sender.send(&mut second, TreeState::Frozen, &[])?;

    Ok([payloads(&first), payloads(&second)].concat())
}

/// Returns the payloads of a round's frames. The last one is empty.
fn payloads(mut stream: &[u8]) -> Vec<Vec<u8>> {
    let mut payloads = Vec::new();
    while payloads.last() != Some(&Vec::new()) {
        let length = u32::from_le_bytes(stream.as_chunks().0[0]) as usize;
        payloads.push(stream[8..][..length].to_vec());
        stream = &stream[8 + length..];
    }
    payloads
}

fn encode(payloads: &[&[u8]]) -> Vec<u8> {
    let mut stream = Vec::new();
    let mut digest = ring::digest::Context::new(&ring::digest::SHA256);
    for payload in payloads {
        let length = u32::try_from(payload.len()).expect("a short input");
        let header = [length, crc32fast::hash(payload)].map(u32::to_le_bytes).concat();
        digest.update(&header);
        stream.extend([&header, *payload].concat());
    }
    [&stream[..], &[0; 8], digest.finish().as_ref()].concat()
}
