//! Checks that log entries and snapshots of earlier releases still decode, and lose nothing.
//!
//! The samples are kept as JSON, without the version byte and compression, so that people can read
//! them.

#![expect(clippy::disallowed_methods, reason = "reads and records samples")]

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use dray_scheduler_core::codec::{decode_command, decode_state, encode_command, encode_state};
use serde_json::Value;

use crate::harness::Harness;

/// The first byte of entries and snapshots in all 1.x releases.
const ENCODING: u8 = 9;

/// Scripts that together use most kinds of objects.
const SCRIPTS: [&str; 6] = [
    include_str!("checkpoints.txt"),
    include_str!("copies.txt"),
    include_str!("jobs.txt"),
    include_str!("migrating.txt"),
    include_str!("multi_container.txt"),
    include_str!("secrets.txt"),
];

#[test]
fn recorded_log_entries_are_read() {
    for sample in dray_samples::recorded("log-entries", record_entries) {
        for line in fs::read_to_string(sample.join("entries.jsonl")).unwrap().lines() {
            let command = decode_command(&[&[ENCODING][..], line.as_bytes()].concat()).unwrap();
            assert_eq!(parse(&encode_command(&command).unwrap()[1..]), parse(line.as_bytes()));
        }
    }
}

#[test]
fn recorded_snapshots_are_read() {
    for sample in dray_samples::recorded("snapshots", record_snapshots) {
        for line in fs::read_to_string(sample.join("snapshots.jsonl")).unwrap().lines() {
            let compressed = zstd::encode_all(line.as_bytes(), 1).unwrap();
            let state = decode_state(&[vec![ENCODING], compressed].concat()).unwrap();
            assert_eq!(parse(&decompress(&encode_state(&state).unwrap())), parse(line.as_bytes()));
        }
    }
}

/// Records the longest command of each kind that the scripts apply.
fn record_entries(dir: &Path) {
    let mut longest: BTreeMap<String, Vec<u8>> = BTreeMap::new();
    for command in SCRIPTS.into_iter().flat_map(|script| run(script).log) {
        let kind =
            format!("{:?}", command.op).chars().take_while(char::is_ascii_alphabetic).collect();
        let json = encode_command(&command).unwrap().split_off(1);
        let kept = longest.entry(kind).or_default();
        if json.len() > kept.len() {
            *kept = json;
        }
    }

    write_lines(&dir.join("entries.jsonl"), longest.into_values().collect());
}

/// Records the state at the end of each script.
fn record_snapshots(dir: &Path) {
    let snapshots = SCRIPTS.map(|script| decompress(&encode_state(run(script).state()).unwrap()));
    write_lines(&dir.join("snapshots.jsonl"), snapshots.into());
}

fn run(script: &str) -> Harness {
    let mut harness = Harness::new();
    for command in script.lines().filter_map(|line| line.strip_prefix("> ")) {
        harness.run(command);
    }
    harness
}

fn write_lines(file: &Path, lines: Vec<Vec<u8>>) {
    let mut text = lines.join(&b'\n');
    text.push(b'\n');
    fs::write(file, text).unwrap();
}

fn decompress(snapshot: &[u8]) -> Vec<u8> {
    zstd::decode_all(&snapshot[1..]).unwrap()
}

fn parse(json: &[u8]) -> Value {
    serde_json::from_slice(json).unwrap()
}
