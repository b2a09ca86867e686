//! Crash test of the Raft log: kills a writer process with SIGKILL at random moments, then checks
//! that the log opens and has every acknowledged entry.
//!
//! The writer is this same test binary, switched to write mode by an environment variable.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::hash::{BuildHasher, RandomState};
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use dray_scheduler::raft::log::RaftLog;
use dray_scheduler_core::consensus::{LogEntry, Persist};

const DIRECTORY: &str = "DRAY_TEST_LOG_DIRECTORY";
const CRASHES: u64 = 40;
/// Number of entries between snapshots. Small, so that some crashes hit a compaction.
const COMPACTION_INTERVAL: u64 = 37;

/// Returns the expected contents of entry `index`, large enough to span pages.
fn content(index: u64) -> Vec<u8> {
    let mut bytes = index.to_le_bytes().to_vec();
    bytes.resize(8 + usize::try_from(index * 97 % 9_000).unwrap(), 0xa5);
    bytes
}

fn entries_in(indexes: std::ops::Range<u64>) -> Vec<LogEntry> {
    indexes.map(|index| LogEntry { index, bytes: content(index) }).collect()
}

fn first_index(held: &[Vec<u8>]) -> Option<u64> {
    held.first().map(|bytes| u64::from_le_bytes(bytes[..8].try_into().unwrap()))
}

/// Opens the log and verifies its contents. Returns the log and the next index to write.
fn check(directory: &Path) -> (RaftLog, u64) {
    let (log, held) = RaftLog::open(directory).unwrap();
    let snapshot = held.snapshot.map_or(0, |bytes| u64::from_le_bytes(bytes.try_into().unwrap()));
    let first = first_index(&held.entries).unwrap_or(snapshot + 1);
    assert!(first <= snapshot + 1, "entries {} to {first} are missing", snapshot + 1);
    for (index, bytes) in (first..).zip(&held.entries) {
        assert!(*bytes == content(index), "entry {index} differs");
    }

    let next = first + held.entries.len() as u64;
    assert!(
        held.hard_state.is_none_or(|commit| u64::from_le_bytes(commit.try_into().unwrap()) < next)
    );

    (log, next)
}

/// The writer process: appends entries until it is killed, and prints each index that is durable.
#[test]
fn child() {
    let Some(directory) = std::env::var_os(DIRECTORY).map(PathBuf::from) else { return };
    let (mut log, mut next) = check(&directory);
    let mut out = std::io::stdout();
    loop {
        let batch = 1 + next % 3;
        let entries = entries_in(next..next + batch);
        let hard_state = Some((next + batch - 1).to_le_bytes().to_vec());
        log.save(Persist { entries, hard_state, ..Persist::default() }).unwrap();
        writeln!(out, "durable {}", next + batch - 1).unwrap();
        next += batch;

        if next % COMPACTION_INTERVAL < batch {
            let snapshot = Some((next - 6).to_le_bytes().to_vec().into());
            log.save(Persist {
                snapshot,
                entries: entries_in(next - 5..next),
                ..Persist::default()
            })
            .unwrap();
        }
    }
}

/// Runs a writer process for `after` and kills it. Returns the last index that the writer
/// acknowledged.
fn crash(directory: &Path, after: Duration) -> u64 {
    let mut child = Command::new(std::env::current_exe().unwrap())
        .args(["child", "--exact", "--nocapture"])
        .env(DIRECTORY, directory)
        .stdout(Stdio::piped())
        .stderr(Stdio::inherit())
        .spawn()
        .unwrap();
    let lines = BufReader::new(child.stdout.take().unwrap()).lines().map_while(Result::ok);
    let reader = std::thread::spawn(move || {
        lines.filter_map(|line| line.strip_prefix("durable ")?.parse().ok()).last().unwrap_or(0)
    });
    std::thread::sleep(after);
    child.kill().unwrap();
    child.wait().unwrap();

    reader.join().unwrap()
}

#[test]
fn acknowledged_entries_survive_crashes() {
    if std::env::var_os(DIRECTORY).is_some() {
        return;
    }

    let directory = tempfile::tempdir().unwrap();
    let random = RandomState::new();
    let mut acknowledged = 0;
    // On a busy machine, most writers are killed before they have written anything.
    for n in 0..20 * CRASHES {
        if n >= CRASHES && acknowledged > CRASHES {
            break;
        }

        let after = Duration::from_millis(10) + Duration::from_micros(random.hash_one(n) % 60_000);
        acknowledged = crash(directory.path(), after).max(acknowledged);
        let (_, next) = check(directory.path());
        assert!(
            next > acknowledged,
            "crash {n} after {after:?}: {acknowledged} was durable, {next} is next"
        );
    }

    assert!(acknowledged > CRASHES, "the writers made too little progress: {acknowledged} entries");
}
