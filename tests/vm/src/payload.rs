//! The disk with everything that is installed and run in the machines: programs, deploy scripts, CRIU, tests.
//!
//! A directory first, then a file system made of it without a loop device. The machines mount it read-only.

use anyhow::{Context, Result, ensure};
use serde::Deserialize;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Where the machines see it.
pub const MOUNT: &str = "/mnt/dray";

/// What `deploy/install.sh` installs.
const INSTALLED: [&str; 3] = ["dray-scheduler", "dray-node-agent", "clusterctl"];
const FILES: [&str; 3] = ["deploy", "docs", "examples"];
const IMAGE_BYTES: u64 = 1 << 30;

/// What goes onto the disk.
#[derive(Debug, Clone)]
pub struct Contents {
    /// The repository.
    pub repository: PathBuf,
    /// Where the programs were built.
    pub programs: PathBuf,
    /// A CRIU that works here, with its libraries; the machines have no network to fetch one.
    pub criu: PathBuf,
    /// Tests to be run in a machine.
    pub tests: Vec<Test>,
}

/// A test program that cargo built.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Test {
    /// Crate and target, for instance `container-runtime-life`.
    pub name: String,
    /// The program.
    pub path: PathBuf,
    /// Not a test itself but started by tests, from exactly this path.
    pub is_program: bool,
}

/// What cargo says of each thing it built (`--message-format=json`).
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

/// The test programs in cargo's messages.
///
/// # Errors
/// When they aren't cargo's.
pub fn tests_in(messages: &str) -> Result<Vec<Test>> {
    let mut tests = Vec::new();
    for line in messages.lines() {
        let message: Message = serde_json::from_str(line).context("not a message of cargo")?;
        if let Message {
            executable: Some(path),
            manifest_path: Some(manifest),
            target: Some(target),
            profile,
        } = message
        {
            let package = manifest.parent().and_then(Path::file_name).unwrap_or_default();
            let name = format!("{}-{}", package.to_string_lossy(), target.name);
            tests.push(Test { name, path, is_program: profile.is_none_or(|profile| !profile.test) });
        }
    }
    Ok(tests)
}

/// Makes the disk.
///
/// # Errors
/// When something is missing, or a tool fails.
pub fn make(contents: &Contents, image: &Path) -> Result<()> {
    let tree = tempfile::tempdir_in(image.parent().unwrap_or(Path::new("/"))).context("make a directory")?;
    let at = |path: &str| tree.path().join(path);
    for dir in ["bin", "tests"] {
        fs::create_dir(at(dir))?;
    }
    for program in INSTALLED.into_iter().chain(["dray-vm"]) {
        copy_program(&contents.programs.join(program), &at("bin").join(program))?;
    }
    for test in &contents.tests {
        copy_program(&test.path, &at("tests").join(&test.name))?;
    }
    for file in FILES {
        copy_tree(&contents.repository.join(file), &at(file))?;
    }
    copy_tree(&contents.repository.join("target/images"), &at("images"))?;
    copy_tree(&contents.criu, &at("criu"))?;
    fs::File::create(image)?.set_len(IMAGE_BYTES)?;
    run(Command::new("mke2fs").args(["-q", "-t", "ext4", "-d"]).arg(tree.path()).arg(image))
}

/// Without what a debugger would need, which is most of it.
fn copy_program(from: &Path, to: &Path) -> Result<()> {
    ensure!(from.exists(), "{} is missing: `make test-vm` builds it", from.display());
    run(Command::new("strip").arg("-o").arg(to).arg(from))
}

fn copy_tree(from: &Path, to: &Path) -> Result<()> {
    run(Command::new("cp").args(["-rL", "--preserve=mode"]).arg(from).arg(to))
}

fn run(command: &mut Command) -> Result<()> {
    let status = command.status().with_context(|| format!("run {command:?}"))?;
    ensure!(status.success(), "{command:?} failed");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn test_programs_are_found() {
        let messages = r#"{"reason":"compiler-artifact","manifest_path":"/r/runtime/Cargo.toml","target":{"name":"life"},"profile":{"test":true},"executable":"/t/life-1"}
{"reason":"compiler-artifact","manifest_path":"/r/runtime/Cargo.toml","target":{"name":"lib"},"profile":{"test":false},"executable":null}
{"reason":"compiler-artifact","manifest_path":"/r/runtime/Cargo.toml","target":{"name":"tool"},"profile":{"test":false},"executable":"/t/tool"}
{"reason":"build-finished","success":true}"#;
        let found: Vec<(String, bool)> =
            tests_in(messages).unwrap().into_iter().map(|test| (test.name, test.is_program)).collect();
        assert_eq!(found, [("runtime-life".to_owned(), false), ("runtime-tool".to_owned(), true)]);
        assert!(tests_in("no JSON").is_err());
    }
}
