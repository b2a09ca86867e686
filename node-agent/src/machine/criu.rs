//! Chooses the CRIU binary that this node uses. Dray validates and patches CRIU's images according
//! to the source code of one tested build, so any other build must pass a self-test first.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use dray_migration::criu::Criu;
use dray_migration::validation::check_format;

const TESTED_PACKAGES: &str = include_str!("../../../deploy/host/criu-packages.txt");
const SELF_TEST_SCRIPT: &str = include_str!("../../../deploy/host/probe-criu.sh");

/// Finds a working CRIU, and returns it with its version. Without CRIU, containers still run.
pub(super) fn find(data_dir: &Path) -> Option<(Criu, String)> {
    let log = |error: &_| {
        tracing::error!("migrations and checkpoints are disabled on this node: {error:#}")
    };
    try_find(data_dir).inspect_err(log).ok()
}

/// Returns the warning for a node that uses an untested build of CRIU.
pub(crate) fn untested_criu_warning(criu: &Criu) -> Option<String> {
    let program = criu.program().display();
    (!is_tested(criu)).then(|| {
        format!(
            "{program} passed a self-test, but is not the build of CRIU that Dray is tested with"
        )
    })
}

/// Returns the installed CRIU and its version. Fails if there is none, or it fails the self-test.
fn try_find(data_dir: &Path) -> Result<(Criu, String)> {
    let mut criu = Criu::find()?;
    let version = criu.version()?.to_string();

    if !is_tested(&criu) {
        self_test(&criu, data_dir).with_context(|| {
            format!(
                "the untested CRIU {version} at {} failed the self-test",
                criu.program().display()
            )
        })?;
    }

    if let Err(error) = criu.warm_cache() {
        tracing::warn!(
            "failed to warm up CRIU, so it will start more slowly: {:#}",
            anyhow::anyhow!(error)
        );
    }
    Ok((criu, version))
}

/// Whether CRIU was unpacked from the tested package, by the checksums that `criu.sh` has recorded.
/// Its libraries may differ, because they don't affect the images.
fn is_tested(criu: &Criu) -> bool {
    let recorded =
        fs::read_to_string(criu.program().with_file_name("packages.txt")).unwrap_or_default();
    let tested = TESTED_PACKAGES.lines().find(|line| line.contains("/criu_"));
    tested
        .and_then(|line| line.split_once(' '))
        .is_some_and(|(checksum, _)| recorded.contains(checksum))
}

/// Dumps and restores a process with a TCP connection, and checks that Dray knows all its images.
fn self_test(criu: &Criu, data_dir: &Path) -> Result<()> {
    // Root runs a script and restores images from this directory.
    let private = Permissions::from_mode(0o700);
    let dir = tempfile::Builder::new().permissions(private).tempdir_in(data_dir)?;
    let script = dir.path().join("probe-criu.sh");
    let images = dir.path().join("images");
    fs::write(&script, SELF_TEST_SCRIPT)?;

    let output = Command::new("bash").args([&script, criu.program(), &images]).output();
    let output = output.context("failed to run bash")?;
    ensure!(
        output.status.success(),
        "{} ({})",
        String::from_utf8_lossy(&output.stderr).trim(),
        output.status
    );

    Ok(check_format(&images)?)
}
