//! Checks that this crate can't do I/O, by allowing only the dependencies listed here.

/// Allowed dependencies, each with the reason why it is needed.
const ALLOWED_DEPENDENCIES: [&str; 11] = [
    "dray-model", // shared data types
    "imbl",       // persistent collections, which make the state cheap to clone
    "arcstr",     // shared strings behind a single pointer
    "serde",      // serialization of commands and state
    "serde_json", // the serialization format
    "thiserror",  // errors
    "raft",       // the algorithm, without transport or storage
    "prost-raft", // serialization of Raft messages
    "slog",       // the raft crate takes a logger argument
    "humantime",  // human-readable durations
    "zstd",       // compression of snapshots, in memory
];

#[test]
fn has_no_io_dependencies() {
    let manifest = include_str!("../Cargo.toml");
    let section = manifest.split("[dependencies]").nth(1).unwrap();
    let section = section.split("\n[").next().unwrap();
    let lines = section.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
    let names = lines.map(|line| line.split(['.', ' ', '=']).next().unwrap());
    for name in names {
        assert!(ALLOWED_DEPENDENCIES.contains(&name), "{name} is not an allowed dependency");
    }
}

#[test]
fn forbids_unsafe_and_wildcard_matches() {
    let root = include_str!("../src/lib.rs");
    assert!(root.contains("#![forbid(unsafe_code)]"));
    assert!(root.contains("clippy::wildcard_enum_match_arm"));
}
