//! Memory usage of the node agents and shims.

use std::fmt;

use anyhow::{Context, Result};
use dray_e2e::cluster::Cluster;
use dray_e2e::process;

/// Memory usage of one process, in MiB.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct MemoryUsage {
    label: String,
    /// Total resident set size.
    pub(crate) resident: f64,
    /// Private memory: heap and stacks.
    pub(crate) anonymous: f64,
    /// File-backed pages (binary and libraries), which all processes share.
    file: f64,
    /// Shared memory, such as pages received in a migration.
    shared: f64,
    /// Peak resident set size.
    peak: f64,
}

impl fmt::Display for MemoryUsage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let MemoryUsage { label, resident, anonymous, file, shared, peak } = self;
        write!(f, "{label}: {resident:.1} MiB: {anonymous:.1} anonymous, {file:.1} file-backed, ")?;
        write!(f, "{shared:.1} shared; peak {peak:.1}")
    }
}

/// Memory usage of all agents and shims in a cluster.
#[derive(Debug, Default)]
pub(crate) struct ClusterMemory {
    agents: Vec<MemoryUsage>,
    shims: Vec<MemoryUsage>,
}

impl ClusterMemory {
    /// Reads the current memory usage of a cluster's agents and shims.
    pub(crate) fn of(cluster: &Cluster) -> Result<ClusterMemory> {
        let agent = |node: String| read_usage(cluster.pid(&node)?, &format!("agent of {node}"));
        let below = |argument: &String| argument.starts_with(&*cluster.dir().to_string_lossy());
        let shims = process::all().into_iter().filter(|process| {
            process.arguments.iter().any(|argument| argument == "--instance-dir")
                && process.arguments.iter().any(below)
        });

        Ok(ClusterMemory {
            agents: cluster.node_names().into_iter().map(agent).collect::<Result<_>>()?,
            shims: shims
                .map(|shim| read_usage(shim.pid, &format!("shim {}", shim.pid)))
                .collect::<Result<_>>()?,
        })
    }

    /// Returns the largest resident set size among the agents.
    pub(crate) fn agent_mib(&self) -> f64 {
        self.agents.iter().map(|agent| agent.resident).fold(0.0, f64::max)
    }

    /// Returns the largest anonymous memory size among the shims.
    pub(crate) fn shim_mib(&self) -> f64 {
        self.shims.iter().map(|shim| shim.anonymous).fold(0.0, f64::max)
    }

    /// Formats the memory usage, one line per process.
    pub(crate) fn render(&self) -> String {
        self.agents.iter().chain(&self.shims).map(|process| format!("  {process}\n")).collect()
    }
}

fn read_usage(pid: i32, who: &str) -> Result<MemoryUsage> {
    let path = format!("/proc/{pid}/status");
    let text = std::fs::read_to_string(&path).context(path)?;
    parse(&text, who).with_context(|| format!("failed to parse the memory usage of {who}"))
}

/// Parses the format of proc_pid_status(5).
fn parse(status: &str, who: &str) -> Option<MemoryUsage> {
    let mib = |key: &str| {
        let line = status.lines().find_map(|line| line.strip_prefix(key))?;
        Some(line.split_whitespace().next()?.parse::<f64>().ok()? / 1024.0)
    };

    Some(MemoryUsage {
        label: who.to_owned(),
        resident: mib("VmRSS:")?,
        anonymous: mib("RssAnon:")?,
        file: mib("RssFile:")?,
        shared: mib("RssShmem:")?,
        peak: mib("VmHWM:")?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_and_formats_proc_status() {
        let status = "VmHWM:\t 4096 kB\nVmRSS:\t 3072 kB\nRssAnon:\t 1024 kB\nRssFile:\t 2048 kB\nRssShmem:\t 0 kB\n";
        let memory = parse(status, "x").unwrap();
        let expected = "x: 3.0 MiB: 1.0 anonymous, 2.0 file-backed, 0.0 shared; peak 4.0";
        assert_eq!(memory.to_string(), expected);
        assert_eq!(parse("VmRSS:\t 3072 kB\n", "x"), None);
    }
}
