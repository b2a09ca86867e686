//! An imported checkpoint file and its bases, as a node restores them and builds an incremental
//! checkpoint on them.
//!
//! Each part of the input is a section: its kind, and its content before compression. A header
//! starts the next file.

use anyhow::Result;
use dray_node_agent::storage::checkpoint::{ChainLink, CheckpointChain, CheckpointWriter};
use dray_proto::internal::migrate_request::Message;
use dray_proto::internal::{
    BlockRun, CheckpointEntry, CheckpointIndex, MigrateChunk, MigratePages, MigrateRequest,
};
use prost::Message as _;
use serde_json::json;

use crate::{parts, scratch};

const HEADER: u8 = 1;
const BLOCKS: u8 = 2;
const RECIPE: u8 = 3;
const INDEX: u8 = 4;
const TRAILER: u8 = 5;
/// Set in a section's kind to leave its content uncompressed, so that the fuzzer reaches the zstd
/// decoder.
const VERBATIM: u8 = 0x80;

pub fn run(input: &[u8]) -> Result<()> {
    scratch::confined(|dir| {
        let mut links = Vec::new();
        for sections in parts::split(input).chunk_by(|_, next| next.first() != Some(&HEADER)) {
            let path = dir.join(links.len().to_string());
            let sections = sections.iter().filter_map(|part| section(part));
            std::fs::write(
                &path,
                [b"DRAYCKPT\x04\0\0\0".to_vec(), sections.flatten().collect()].concat(),
            )?;
            links.push(ChainLink { path, key: None });
        }

        let mut chain = CheckpointChain::open(&links)?;
        let header = chain.header().clone();
        let incremental = ChainLink { path: dir.join("incremental"), key: None };
        let mut writer = CheckpointWriter::create(&incremental, &header, Some(&mut chain))?;
        chain.replay(&mut |request| writer.put(request))
    })
}

#[must_use]
pub fn seeds() -> Vec<Vec<u8>> {
    vec![file(None, 0), parts::join([file(Some("sha256:00"), 1), file(None, 0)])]
}

/// Returns the sections of a file whose second entry refers to a block of the file at `depth`.
fn file(base: Option<&str>, depth: u32) -> Vec<u8> {
    let spec = json!({"kind": "service", "replicas": 1, "template": {"containers": [{"name": "a", "image": "a"}]}});
    let header = json!({
        "name": "first", "firstId": 65536, "baseDigest": base, "needs": null, "writtenBy": "fuzz",
        "subject": {"task": "a-0", "labels": {}, "spec": spec, "revision": 1, "ip": "10.88.0.9"},
        "capabilities": dray_model::node::Capabilities::default(),
    });

    let trailer = json!({"atMs": 1, "stats": dray_model::checkpoint::CheckpointStats::default()});
    let runs = [BlockRun { depth: 0, first: 0, count: 1 }, BlockRun { depth, first: 1, count: 1 }];
    let messages =
        [Message::Pages(MigratePages::default()), Message::Chunk(MigrateChunk::default())];
    let entries = messages.into_iter().zip(runs).flat_map(|(message, run)| {
        let request = Some(MigrateRequest { message: Some(message) });
        CheckpointEntry { request, blocks: vec![run] }.encode_length_delimited_to_vec()
    });

    let sections = [
        (HEADER, header.to_string().into()),
        (BLOCKS, b"\x02\0\0\0\x04\0\0\0\x05\0\0\0pagechunk".into()),
        (RECIPE, entries.collect()),
        (
            INDEX,
            CheckpointIndex { hashes: vec![7; 32].into(), blocks: runs.into() }.encode_to_vec(),
        ),
        (TRAILER, trailer.to_string().into()),
    ];

    parts::join(sections.map(|(kind, content)| [vec![kind], content].concat()))
}

fn section(part: &[u8]) -> Option<Vec<u8>> {
    let (&kind, content) = part.split_first()?;
    let plain_bytes = match kind {
        BLOCKS => Some(4 + 4 * usize::from(*content.first()?)),
        RECIPE | INDEX => Some(0),
        _ => None,
    };

    let content = match plain_bytes.and_then(|bytes| content.split_at_checked(bytes)) {
        Some((plain, rest)) => [plain, &zstd::bulk::compress(rest, 1).ok()?].concat(),
        None => content.to_vec(),
    };
    let head =
        [&[kind & !VERBATIM][..], &u32::try_from(content.len()).ok()?.to_le_bytes()].concat();
    let checksum = crc32fast::hash(&[&head[..], &content].concat());
    Some([&head[..], &checksum.to_le_bytes(), &content].concat())
}
