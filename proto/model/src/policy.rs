//! What the operators of a namespace may take of the things that all namespaces share.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::limits::CLUSTER_BYTES_MAX;
use crate::resources::MemoryBytes;

/// In a list of tolerations or domains, allows all.
pub const ANY: &str = "*";

/// Binds the users who can't change it: those without a role in the whole cluster.
/// `namespace.proto` describes the fields.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct NamespacePolicy {
    pub max_priority: i32,
    pub tolerations: BTreeSet<String>,
    pub published_ports: Vec<PortRange>,
    pub domains: BTreeSet<String>,
    pub writable_host_paths: BTreeSet<String>,
    pub allow_rseq: bool,
    pub allow_ingress_directives: bool,
    pub max_tasks: u32,
    pub max_objects: u32,
    pub max_stored_size: MemoryBytes,
    pub max_artifact_size: MemoryBytes,
}

/// Consecutive ports, including both ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PortRange {
    pub first: u16,
    pub last: u16,
}

impl NamespacePolicy {
    /// The policy of a new namespace. Thirty such namespaces fit into the cluster's addresses and
    /// state.
    pub const RESTRICTED: NamespacePolicy = NamespacePolicy {
        max_priority: 0,
        tolerations: BTreeSet::new(),
        published_ports: Vec::new(),
        domains: BTreeSet::new(),
        writable_host_paths: BTreeSet::new(),
        allow_rseq: false,
        allow_ingress_directives: false,
        max_tasks: 500,
        max_objects: 1000,
        max_stored_size: MemoryBytes(8 << 20),
        max_artifact_size: MemoryBytes(20 << 30),
    };

    /// The initial policy of `default`. It withholds only what weakens the sandbox or reveals keys.
    pub fn permissive() -> NamespacePolicy {
        NamespacePolicy {
            max_priority: i32::MAX,
            tolerations: [ANY.into()].into(),
            published_ports: vec![PortRange { first: 1, last: u16::MAX }],
            domains: [ANY.into()].into(),
            max_tasks: 100_000,
            max_objects: 100_000,
            max_stored_size: MemoryBytes(CLUSTER_BYTES_MAX),
            max_artifact_size: MemoryBytes(100 << 40),
            ..NamespacePolicy::RESTRICTED
        }
    }

    pub fn allows_toleration(&self, taint: &str) -> bool {
        self.tolerations.contains(ANY) || self.tolerations.contains(taint)
    }

    pub fn allows_port(&self, port: u16) -> bool {
        self.published_ports.iter().any(|range| (range.first..=range.last).contains(&port))
    }

    /// Whether a host, which may be a wildcard, is one of the domains or below one.
    pub fn allows_host(&self, host: &str) -> bool {
        let mut suffixes = std::iter::successors(Some(host), |name| Some(name.split_once('.')?.1));
        self.domains.contains(ANY) || suffixes.any(|suffix| self.domains.contains(suffix))
    }
}

impl Default for NamespacePolicy {
    fn default() -> NamespacePolicy {
        NamespacePolicy::RESTRICTED
    }
}

impl FromStr for PortRange {
    type Err = String;

    fn from_str(text: &str) -> Result<PortRange, String> {
        let (first, last) = text.split_once('-').unwrap_or((text, text));
        match (first.parse(), last.parse()) {
            (Ok(first @ 1..), Ok(last)) if first <= last => Ok(PortRange { first, last }),
            _ => Err(format!("invalid ports {text:?}: use 8080 or 8000-8999")),
        }
    }
}

impl fmt::Display for PortRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let PortRange { first, last } = self;
        if first == last { write!(f, "{first}") } else { write!(f, "{first}-{last}") }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn domain_allows_only_hosts_below_it() {
        let policy =
            NamespacePolicy { domains: ["team.example.com".into()].into(), ..Default::default() };

        for host in ["team.example.com", "a.b.team.example.com", "*.team.example.com"] {
            assert!(policy.allows_host(host), "{host}");
        }
        for host in ["example.com", "*.example.com", "steam.example.com", "team.example.com.org"] {
            assert!(!policy.allows_host(host), "{host}");
        }
    }
}
