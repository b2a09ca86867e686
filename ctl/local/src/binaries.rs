//! Finds the binaries that a local cluster runs.
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};

use crate::layout::Role;

/// Paths of the binaries that a local cluster runs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Binaries {
    /// The path of `dray-scheduler`.
    pub scheduler: PathBuf,
    /// The path of `dray-node-agent`.
    pub agent: PathBuf,
    /// The path of `clusterctl`.
    pub clusterctl: PathBuf,
    /// The path of `dray-hollow`, which simulates nodes for scalability tests. The file may be
    /// missing; only clusters with such nodes need it.
    pub hollow: PathBuf,
}

impl Binaries {
    /// Locates the scheduler, node agent and other Dray binaries in the directory of the current
    /// executable.
    ///
    /// # Errors
    /// Fails if the current executable can't be located, or if `dray-scheduler` or
    /// `dray-node-agent` isn't next to it. `dray-hollow` may be missing.
    pub fn next_to_current_exe() -> Result<Self> {
        let this = std::env::current_exe().context("failed to locate the current executable")?;
        let dir = this.parent().context("the current executable has no parent directory")?;

        Ok(Self {
            scheduler: require(dir, "dray-scheduler")?,
            agent: require(dir, "dray-node-agent")?,
            hollow: dir.join("dray-hollow"),
            clusterctl: this.clone(),
        })
    }

    pub(crate) fn of(&self, role: Role) -> &Path {
        match role {
            Role::Scheduler => &self.scheduler,
            Role::Node => &self.agent,
            Role::Client => &self.hollow,
        }
    }
}

fn require(dir: &Path, name: &str) -> Result<PathBuf> {
    let binary = dir.join(name);
    ensure!(
        binary.exists(),
        "{} is missing: build it, or install it beside clusterctl",
        binary.display()
    );
    Ok(binary)
}
