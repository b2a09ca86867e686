//! Builds the payload disk with everything that the VMs install and run: packages, binaries, CRIU
//! and tests.
//!
//! The files are collected in a directory, from which `mke2fs` creates a filesystem without a loop
//! device. The VMs mount it read-only.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use serde::Deserialize;

/// Mount point of the payload disk inside the VMs.
pub const MOUNT: &str = "/mnt/dray";

/// The binaries that the kernel tier runs without installing them.
const BINARIES: [&str; 3] = ["dray-scheduler", "dray-node-agent", "clusterctl"];
const FILES: [&str; 2] = ["deploy", "examples"];
const IMAGE_BYTES: u64 = 4 << 30;

/// The sources of the payload disk's files.
#[derive(Debug, Clone)]
pub struct PayloadContents {
    /// Root directory of the repository.
    pub repository: PathBuf,
    /// Directory with the built binaries.
    pub binaries_dir: PathBuf,
    /// A working CRIU installation with its libraries. The VMs have no internet access to download
    /// one.
    pub criu: PathBuf,
    /// The test binaries to run in a VM.
    pub tests: Vec<TestBinary>,
}

/// A test binary built by cargo.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TestBinary {
    /// Package directory and target name, such as `runtime-migrate`.
    pub name: String,
    /// Path of the binary on the host.
    pub path: PathBuf,
    /// Whether this is a helper that tests start from exactly this path, rather than a test itself.
    pub is_helper: bool,
}

/// One line of cargo's `--message-format=json` output.
#[derive(Deserialize)]
struct Message {
    executable: Option<PathBuf>,
    manifest_path: Option<PathBuf>,
    target: Option<Target>,
    profile: Option<Profile>,
}

#[derive(Deserialize)]
struct Target {
    name: String,
}

#[derive(Deserialize)]
struct Profile {
    test: bool,
}

/// Extracts the test binaries from cargo's JSON messages.
pub fn tests_in(messages: &str) -> Result<Vec<TestBinary>> {
    let mut tests = Vec::new();
    for line in messages.lines() {
        let message: Message =
            serde_json::from_str(line).context("failed to parse a cargo JSON message")?;
        if let Message {
            executable: Some(path),
            manifest_path: Some(manifest),
            target: Some(target),
            profile,
        } = message
        {
            let package = manifest.parent().and_then(Path::file_name).unwrap_or_default();
            let name = format!("{}-{}", package.to_string_lossy(), target.name);
            tests.push(TestBinary {
                name,
                path,
                is_helper: profile.is_none_or(|profile| !profile.test),
            });
        }
    }

    Ok(tests)
}

/// Builds the payload disk image at `image`.
pub fn build(contents: &PayloadContents, image: &Path) -> Result<()> {
    let tree = tempfile::tempdir_in(image.parent().unwrap_or(Path::new("/")))
        .context("failed to create a temporary directory")?;
    let at = |path: &str| tree.path().join(path);
    for dir in ["bin", "tests", "packages"] {
        fs::create_dir(at(dir))?;
    }

    for program in BINARIES.into_iter().chain(["dray-vm"]) {
        copy_stripped(&contents.binaries_dir.join(program), &at("bin").join(program))?;
    }

    for test in &contents.tests {
        copy_stripped(&test.path, &at("tests").join(&test.name))?;
    }

    for entry in
        fs::read_dir(contents.repository.join("target/dist")).into_iter().flatten().flatten()
    {
        if entry.path().extension().is_some_and(|extension| extension == "deb") {
            copy_tree(&entry.path(), &at("packages"))?;
        }
    }

    for file in FILES {
        copy_tree(&contents.repository.join(file), &at(file))?;
    }

    copy_tree(&contents.repository.join("target/images"), &at("images"))?;
    copy_tree(&contents.criu, &at("criu"))?;
    fs::File::create(image)?.set_len(IMAGE_BYTES)?;

    run(Command::new("mke2fs").args(["-q", "-t", "ext4", "-d"]).arg(tree.path()).arg(image))
}

/// Copies a binary without its symbols and debug info, which make up most of its size.
fn copy_stripped(from: &Path, to: &Path) -> Result<()> {
    ensure!(from.exists(), "{} is missing: `make test-vm` builds it", from.display());
    run(Command::new("strip").arg("-o").arg(to).arg(from))
}

fn copy_tree(from: &Path, to: &Path) -> Result<()> {
    run(Command::new("cp").args(["-rL", "--preserve=mode"]).arg(from).arg(to))
}

fn run(command: &mut Command) -> Result<()> {
    let status = command.status().with_context(|| format!("failed to run {command:?}"))?;
    ensure!(status.success(), "{command:?} failed");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_test_binaries_from_cargo_output() {
        let messages = r#"{"reason":"compiler-artifact","manifest_path":"/r/runtime/Cargo.toml","target":{"name":"life"},"profile":{"test":true},"executable":"/t/life-1"}
{"reason":"compiler-artifact","manifest_path":"/r/runtime/Cargo.toml","target":{"name":"lib"},"profile":{"test":false},"executable":null}
{"reason":"compiler-artifact","manifest_path":"/r/runtime/Cargo.toml","target":{"name":"tool"},"profile":{"test":false},"executable":"/t/tool"}
{"reason":"build-finished","success":true}"#;

        let found: Vec<(String, bool)> = tests_in(messages)
            .unwrap()
            .into_iter()
            .map(|test| (test.name, test.is_helper))
            .collect();
        assert_eq!(found, [("runtime-life".to_owned(), false), ("runtime-tool".to_owned(), true)]);

        assert!(tests_in("no JSON").is_err());
    }
}
