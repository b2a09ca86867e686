use std::path::{Path, PathBuf};

use bytes::Bytes;
use dray_model::checkpoint::{CheckpointFile, CheckpointStats, CheckpointSubject};
use dray_proto::internal::migrate_request::Message;
use dray_proto::internal::{
    BlockRun, CheckpointIndex, MigrateChunk, MigrateEnd, MigratePages, MigrateRequest, PageRun,
};
use prost::Message as _;

use super::format::{SectionKind, SectionReader, SectionWriter};
use super::store::digest_file;
use super::writer::INDEX_BLOCKS;
use super::*;

fn subject() -> CheckpointSubject {
    let spec = serde_json::json!({
        "kind": "service", "replicas": 1,
        "template": {"containers": [{"name": "main", "image": "redis:7"}]},
    });

    CheckpointSubject {
        task: "redis-0".parse().unwrap(),
        labels: Default::default(),
        spec: serde_json::from_value(spec).unwrap(),
        revision: 1,
        ip: [10, 88, 0, 9].into(),
        image_digest: None,
        base: None,
        key: None,
    }
}

fn header(base: Option<&str>) -> CheckpointHeader {
    CheckpointHeader {
        name: "first".parse().unwrap(),
        subject: subject(),
        first_id: 65_536,
        base_digest: base.map(str::to_owned),
        needs: serde_json::Value::Null,
        capabilities: Default::default(),
        written_by: "test".into(),
    }
}

const TRAILER: CheckpointTrailer = CheckpointTrailer {
    at_ms: 5,
    stats: CheckpointStats {
        memory_bytes: 1,
        content_bytes: 2,
        freeze_us: 3,
        took_us: 4,
        had_locks: false,
    },
};

fn noise(seed: u64, bytes: usize) -> Bytes {
    let mut state = seed;
    let next = std::iter::repeat_with(|| {
        state =
            state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        state.to_be_bytes()[0]
    });
    next.take(bytes).collect::<Vec<_>>().into()
}

/// Builds a migration stream of 200 pages and an archive. The first `changed` pages differ from
/// those of `task(0)`.
fn task(changed: u64) -> Vec<MigrateRequest> {
    let memory = (0..200).map(|page| {
        let data = noise(if page < changed { 1000 + page } else { page }, 4096);
        Message::Pages(MigratePages {
            process: 1,
            runs: vec![PageRun { first: page, count: 1 }],
            data,
            coding: 0,
            checksum: 7,
        })
    });

    let chunk = |data, last| {
        Message::Chunk(MigrateChunk { archive: "files".into(), data, last, coding: 0 })
    };
    let archive = [chunk(noise(7, 1 << 20), false), chunk(Bytes::new(), true)];
    let end = Message::End(MigrateEnd { bytes: (200 << 12) + (1 << 20) });
    let messages = memory.chain(archive).chain([end]);
    messages.map(|message| MigrateRequest { message: Some(message) }).collect()
}

/// Each file has a key of its own, which follows from its name.
fn encrypted(path: &Path) -> ChainLink {
    let key = [path.file_name().unwrap().as_encoded_bytes()[0]; 32];
    ChainLink { path: path.to_owned(), key: Some(CheckpointKey::new(&key).unwrap()) }
}

fn plain(path: &Path) -> ChainLink {
    ChainLink { path: path.to_owned(), key: None }
}

fn open(paths: &[PathBuf]) -> Result<CheckpointChain> {
    CheckpointChain::open(&paths.iter().map(|path| encrypted(path)).collect::<Vec<_>>())
}

fn write_plain(path: &Path, messages: &[MigrateRequest]) {
    let mut writer = CheckpointWriter::create(&plain(path), &header(None), None).unwrap();
    for message in messages {
        writer.put(message.clone()).unwrap();
    }
    writer.finish(&TRAILER).unwrap();
}

fn write(
    path: &Path,
    header: &CheckpointHeader,
    base: Option<&mut CheckpointChain>,
    messages: &[MigrateRequest],
) -> u64 {
    let mut writer = CheckpointWriter::create(&encrypted(path), header, base).unwrap();
    messages.iter().try_for_each(|message| writer.put(message.clone())).unwrap();
    writer.finish(&TRAILER).unwrap();
    std::fs::metadata(path).unwrap().len()
}

fn replayed(paths: &[PathBuf]) -> Result<Vec<MigrateRequest>> {
    replay(open(paths)?)
}

fn replay(mut chain: CheckpointChain) -> Result<Vec<MigrateRequest>> {
    let mut all = Vec::new();
    chain.replay(&mut |message| {
        all.push(message);
        Ok(())
    })?;
    Ok(all)
}

fn sections(path: &Path, kind: SectionKind) -> usize {
    let file = std::fs::File::open(path).unwrap();
    let mut file = SectionReader::start(file, encrypted(path).key.as_ref()).unwrap();
    let all = std::iter::from_fn(|| file.read().unwrap());
    all.filter(|(found, _)| *found == kind).count()
}

#[test]
fn checkpoint_round_trips() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("a");
    write(&path, &header(None), None, &task(0));
    assert_eq!(replayed(std::slice::from_ref(&path)).unwrap(), task(0));
    let chain = open(&[path]).unwrap();
    assert_eq!((chain.header(), chain.trailer()), (&header(None), &TRAILER));
}

#[test]
fn recorded_checkpoints_are_read() {
    let runs = vec![PageRun { first: 3, count: 1 }];
    let data = Bytes::from(vec![7_u8; 4096]);
    let pages = MigratePages { process: 1, runs, data, coding: 0, checksum: 7 };
    let messages = [Message::Pages(pages), Message::End(MigrateEnd { bytes: 4096 })]
        .map(|message| MigrateRequest { message: Some(message) });
    let record = |dir: &Path| {
        write_plain(&dir.join("checkpoint"), &messages);
        write(&dir.join("encrypted"), &header(None), None, &messages);
    };

    for sample in dray_samples::recorded("checkpoint", record) {
        // Release 1.0 wrote no encrypted files.
        let encrypted =
            Some(encrypted(&sample.join("encrypted"))).filter(|link| link.path.exists());
        for link in encrypted.into_iter().chain([plain(&sample.join("checkpoint"))]) {
            let chain = CheckpointChain::open(&[link]).unwrap();
            assert_eq!((chain.header(), chain.trailer()), (&header(None), &TRAILER));
            assert_eq!(replay(chain).unwrap(), messages);
        }
    }
}

#[test]
fn encrypted_file_shows_nothing_and_needs_its_key() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name);
    write_plain(&path("export"), &task(0));
    write(&path("a"), &header(None), None, &task(0));

    // The header's text, and a page that doesn't compress.
    for secret in [&b"redis:7"[..], &noise(3, 32)] {
        let shows = |name| {
            std::fs::read(path(name)).unwrap().windows(secret.len()).any(|part| part == secret)
        };
        assert_eq!((shows("export"), shows("a")), (true, false));
    }

    for (link, reason) in [
        (plain(&path("a")), "checkpoint export"),
        (ChainLink { path: path("a"), ..encrypted(&path("b")) }, "another key"),
        (encrypted(&path("export")), "should be encrypted"),
    ] {
        let refused = format!("{:#}", CheckpointChain::open(&[link]).unwrap_err());
        assert!(refused.contains(reason), "{refused}");
    }
}

#[test]
fn sections_of_an_encrypted_file_cannot_be_exchanged() {
    const PREAMBLE_BYTES: usize = 44;
    let key = encrypted(Path::new("a")).key;
    let [file, rewritten] = [(); 2].map(|()| {
        let mut writer = SectionWriter::start(Vec::new(), key.as_ref()).unwrap();
        writer.write(SectionKind::Blocks, vec![1; 8]).unwrap();
        writer.write(SectionKind::Blocks, vec![2; 8]).unwrap();
        writer.out
    });
    let (preamble, sections) = file.split_at(PREAMBLE_BYTES);
    let (first, second) = sections.split_at(sections.len() / 2);
    let read = |section: &[u8]| {
        let file = [preamble, section].concat();
        SectionReader::start(&file[..], key.as_ref()).unwrap().read().ok()
    };

    assert_eq!(read(first), Some(Some((SectionKind::Blocks, vec![1; 8]))));
    assert_eq!(read(second), None);
    assert_eq!(read(&rewritten[PREAMBLE_BYTES..]), None);
}

#[test]
fn plain_file_can_be_imported_and_be_the_base_of_an_encrypted_one() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name);
    write_plain(&path("old"), &task(0));

    let export = std::fs::File::open(path("old")).unwrap();
    let import = std::fs::File::create(path("a")).unwrap();
    copy_with_key(export, import, encrypted(&path("a")).key.as_ref()).unwrap();
    assert_eq!(replayed(&[path("a")]).unwrap(), task(0));

    let mut base = CheckpointChain::open(&[plain(&path("old"))]).unwrap();
    write(&path("b"), &header(Some("sha256:a")), Some(&mut base), &task(3));
    let chain = CheckpointChain::open(&[encrypted(&path("b")), plain(&path("old"))]).unwrap();
    assert_eq!(replay(chain).unwrap(), task(3));
}

#[test]
fn base_whose_index_names_missing_blocks_is_refused() {
    for depth in [0, 1, u32::MAX] {
        let dir = tempfile::tempdir().unwrap();
        let blocks = vec![BlockRun { depth, first: 0, count: 1 }];
        let index = CheckpointIndex { hashes: vec![7; 16].into(), blocks }.encode_to_vec();
        let file = std::fs::File::create(dir.path().join("a")).unwrap();
        let mut file = SectionWriter::start(file, None).unwrap();
        file.write(SectionKind::Header, serde_json::to_vec(&header(None)).unwrap()).unwrap();
        file.write(SectionKind::Index, zstd::bulk::compress(&index, 1).unwrap()).unwrap();
        file.write(SectionKind::Trailer, serde_json::to_vec(&TRAILER).unwrap()).unwrap();

        let mut base = CheckpointChain::open(&[plain(&dir.path().join("a"))]).unwrap();
        let next = CheckpointWriter::create(
            &plain(&dir.path().join("b")),
            &header(Some("sha256:a")),
            Some(&mut base),
        );
        assert!(format!("{:#}", next.err().unwrap()).contains("missing block"), "depth {depth}");
    }
}

#[test]
fn incremental_checkpoint_stores_only_changes() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name);
    let full = write(&path("a"), &header(None), None, &task(0));
    let mut base = open(&[path("a")]).unwrap();
    let less = write(&path("b"), &header(Some("sha256:a")), Some(&mut base), &task(3));
    assert!(less < full / 20, "{less} of {full}");

    let mut base = open(&[path("b"), path("a")]).unwrap();
    let least = write(&path("c"), &header(Some("sha256:b")), Some(&mut base), &task(3));
    assert!(least < less, "{least} of {less}");
    assert_eq!(replayed(&[path("b"), path("a")]).unwrap(), task(3));
    assert_eq!(replayed(&[path("c"), path("b"), path("a")]).unwrap(), task(3));
    let missing = replayed(&[path("b")]).unwrap_err().to_string();
    assert!(missing.contains("base checkpoint file is missing"), "{missing}");
}

#[test]
fn large_index_spans_sections() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name);

    // Use tiny pages to get many blocks cheaply.
    let memory = (0..INDEX_BLOCKS as u64 + 9).map(|page| {
        let data = Bytes::copy_from_slice(&page.to_le_bytes());
        let runs = vec![PageRun { first: page, count: 1 }];
        Message::Pages(MigratePages { process: 1, runs, data, coding: 0, checksum: 7 })
    });
    let messages: Vec<_> =
        memory.map(|message| MigrateRequest { message: Some(message) }).collect();
    write(&path("a"), &header(None), None, &messages);
    assert_eq!(sections(&path("a"), SectionKind::Index), 2);

    // An incremental checkpoint reuses the blocks of both index sections.
    let mut base = open(&[path("a")]).unwrap();
    write(&path("b"), &header(Some("sha256:a")), Some(&mut base), &messages);
    assert_eq!(replayed(&[path("b"), path("a")]).unwrap(), messages);
    assert_eq!(
        sections(&path("b"), SectionKind::Blocks),
        0,
        "incremental checkpoint stored duplicate blocks"
    );
}

#[test]
fn corrupt_file_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("a");
    write(&path, &header(None), None, &task(0));

    let good = std::fs::read(&path).unwrap();
    let mut at = 3;
    while at < good.len() {
        let mut bad = good.clone();
        bad[at] ^= 4;
        std::fs::write(&path, &bad).unwrap();
        assert!(replayed(std::slice::from_ref(&path)).is_err(), "byte {at}");
        at += good.len() / 50;
    }

    for length in [0, 5, 12, 100, good.len() / 2, good.len() - 1] {
        std::fs::write(&path, &good[..length]).unwrap();
        assert!(replayed(std::slice::from_ref(&path)).is_err(), "{length} bytes");
    }
}

#[test]
fn store_keeps_only_complete_files() {
    let dir = tempfile::tempdir().unwrap();
    let store = CheckpointStore::open(dir.path().join("checkpoints")).unwrap();
    let name = "first".parse().unwrap();
    let temp_file = store.temp_file().unwrap();
    write(&temp_file, &header(None), None, &task(0));

    let file = digest_file(&temp_file, 5).unwrap();
    store.commit(&temp_file, &name, &file).unwrap();
    assert_eq!(file.size_bytes, std::fs::metadata(store.path(&name)).unwrap().len());

    // Leftovers of a killed agent.
    for left in ["7.new", "half.sha256"] {
        std::fs::write(dir.path().join("checkpoints").join(left), b"half").unwrap();
    }

    let store = CheckpointStore::open(dir.path().join("checkpoints")).unwrap();
    assert_eq!(store.list().unwrap(), [(name.clone(), file.digest)].into());
    assert_eq!(std::fs::read_dir(dir.path().join("checkpoints")).unwrap().count(), 2);
    store.remove(&name).unwrap();

    assert!(store.list().unwrap().is_empty());
}

#[test]
fn commit_new_never_overwrites_and_removes_temp_file() {
    let dir = tempfile::tempdir().unwrap();
    let store = CheckpointStore::open(dir.path().to_owned()).unwrap();
    let name = "first".parse().unwrap();
    let file = |digest: &str| CheckpointFile { digest: digest.into(), size_bytes: 1, at_ms: 5 };
    for (digest, is_named) in [("sha256:a", true), ("sha256:b", false)] {
        let temp_file = store.temp_file().unwrap();
        std::fs::write(&temp_file, digest).unwrap();
        assert_eq!(
            store.commit_new(&temp_file, &name, &file(digest)).is_ok(),
            is_named,
            "{digest}"
        );
    }

    assert_eq!(store.list().unwrap(), [(name.clone(), "sha256:a".to_owned())].into());
    assert_eq!(std::fs::read_to_string(store.path(&name)).unwrap(), "sha256:a");
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 2, "temporary file was not removed");
}

#[test]
fn unsupported_format_error_names_both_versions() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("old");
    let old = b"DRAYCKPT\x01\0\0\0sections";
    std::fs::write(&path, old).unwrap();

    let refused = format!("{:#}", open(std::slice::from_ref(&path)).map(drop).unwrap_err());
    assert!(
        refused.contains("has format 1, and this agent supports only formats 4 and 5"),
        "{refused}"
    );

    assert_eq!(std::fs::read(&path).unwrap(), old);
}

/// Prints the CPU time of writing and of replaying incompressible memory, which is the worst case.
#[test]
#[ignore = "a measurement, which takes half a minute"]
fn cost_of_encryption() {
    const MIB: usize = 128;
    let memory = noise(1, MIB << 20);
    let messages: Vec<_> = (0..MIB)
        .map(|mib| {
            let runs = vec![PageRun { first: mib as u64 * 256, count: 256 }];
            let data = memory.slice(mib << 20..(mib + 1) << 20);
            let pages = MigratePages { process: 1, runs, data, coding: 0, checksum: 7 };
            MigrateRequest { message: Some(Message::Pages(pages)) }
        })
        .collect();

    for _ in 0..5 {
        let dir = tempfile::tempdir().unwrap();
        for link in [plain(&dir.path().join("plain")), encrypted(&dir.path().join("encrypted"))] {
            let started_ms = cpu_time_ms();
            let mut writer = CheckpointWriter::create(&link, &header(None), None).unwrap();
            for message in &messages {
                writer.put(message.clone()).unwrap();
            }
            writer.finish(&TRAILER).unwrap();

            let written_ms = cpu_time_ms();
            let chain = CheckpointChain::open(std::slice::from_ref(&link)).unwrap();
            let read = replay(chain).unwrap();
            let read_ms = cpu_time_ms() - written_ms;
            assert!(read == messages);

            let write_ms = written_ms - started_ms;
            let bytes = link.path.metadata().unwrap().len();
            let is_encrypted = link.key.is_some();
            println!(
                "{MIB} MiB, encrypted: {is_encrypted}, write: {write_ms} ms, read: {read_ms} ms, \
                 file: {bytes} bytes"
            );
        }
    }
}

fn cpu_time_ms() -> u64 {
    let stat = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap();
    stat.split(' ').next().unwrap().parse::<u64>().unwrap() / 1_000_000
}
