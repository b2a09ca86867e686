//! Chooses the CRIU binary that this node uses. Dray validates and patches CRIU's image files according to
//! CRIU's source code, so an untested version is used only if the operator has allowed it by name.

use anyhow::{Result, ensure};
use container_checkpoint::criu::Criu;

const TESTED: &str = include_str!("../../../deploy/host/criu-versions.txt");

/// Finds a working CRIU whose version is tested or `allowed`, and returns it with its version. Without CRIU,
/// containers still run.
pub(super) fn find(allowed: &[String]) -> Option<(Criu, String)> {
    let log = |error: &_| tracing::error!("migrations and checkpoints are disabled on this node: {error:#}");
    try_find(allowed).inspect_err(log).ok()
}

fn try_find(allowed: &[String]) -> Result<(Criu, String)> {
    let mut criu = Criu::find()?;
    let version = criu.version()?.to_string();
    check_version(&version, allowed)?;
    if let Err(error) = criu.warm_cache() {
        tracing::warn!("failed to warm up CRIU, so it will start more slowly: {:#}", anyhow::anyhow!(error));
    }
    Ok((criu, version))
}

fn check_version(version: &str, allowed: &[String]) -> Result<()> {
    let tested: Vec<&str> = TESTED.lines().filter(|line| !line.starts_with('#')).collect();
    // CRIU calls its version 4.3.0 "4.3".
    let is_same = |name: &str| name == version || version.strip_suffix(".0") == Some(name);
    ensure!(
        tested.iter().copied().chain(allowed.iter().map(String::as_str)).any(is_same),
        "CRIU {version} is not a tested version (tested: {}). Install the package dray-criu, or accept the risk with \
         `allow_untested_criu = [\"{version}\"]` in node-agent.toml",
        tested.join(", ")
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_untested_version_unless_allowed() {
        check_version("4.2.1", &[]).unwrap();
        let refused = check_version("9.1.0", &["9.0".into()]).unwrap_err().to_string();
        assert!(refused.contains("CRIU 9.1.0 is not") && refused.contains("tested: 4.2.1"), "{refused}");
        for name in ["9.1", "9.1.0"] {
            check_version("9.1.0", &[name.into()]).unwrap();
        }
    }
}
