//! Images the cluster knows of.
//!
//! A name such as `redis:7` leads to the latest import. Whatever is made from an image is pinned to what the name led to
//! at that time, by `redis:7@sha256:…`. Once the name leads elsewhere, the former content is called just that, and is kept
//! as long as something needs it.

use crate::ids::NodeName;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The registry of images whose names begin with no host.
pub const DOCKER_HUB: &str = "docker.io";

/// The name of the settings that count for all registries. No host has this name.
pub const DEFAULT_REGISTRY: &str = "default";

/// An image and where it is.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Image {
    /// The name that workloads use, with its tag; the name of a former image also has its digest.
    pub reference: String,
    /// `sha256:<hex>` of its manifest.
    pub digest: String,
    /// Bytes of all its blobs.
    pub size_bytes: u64,
    /// The nodes that have it.
    pub holders: BTreeSet<NodeName>,
    /// When the cluster first saw it, in Unix milliseconds.
    pub imported_ms: u64,
}

impl Image {
    /// What pins its content, whatever its name leads to later.
    pub fn pinned(&self) -> String {
        pinned(&self.reference, &self.digest)
    }

    /// Whether its name leads to something else by now, or to nothing.
    pub fn is_former(&self) -> bool {
        self.reference.contains('@')
    }
}

/// When `apply` pulls a container's image from its registry.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum PullPolicy {
    /// Only if the cluster has no image of this name.
    #[default]
    IfNotPresent,
    /// With every `apply`.
    Always,
    /// The cluster must have the image already.
    Never,
}

/// A reference that means this content for ever: `redis:7@sha256:…`.
pub fn pinned(reference: &str, digest: &str) -> String {
    format!("{}@{digest}", name(reference))
}

/// A reference without its digest.
pub fn name(reference: &str) -> &str {
    reference.split_once('@').map_or(reference, |(name, _)| name)
}

/// A reference as the cluster calls images: short as `docker` shows it, and with a tag. `redis`, `library/redis` and
/// `docker.io/library/redis:latest` are all `redis:latest`. A node's image store has the same rule.
pub fn normalised(reference: &str) -> String {
    let path = reference.strip_prefix("docker.io/").unwrap_or(reference);
    let short = path.strip_prefix("library/").filter(|name| !name.contains('/')).unwrap_or(path);
    // A colon before the last slash belongs to a host's port.
    let last = short.rsplit('/').next().unwrap_or_default();
    if last.contains([':', '@']) { short.to_owned() } else { format!("{short}:latest") }
}

/// Whether the first part of an image's name is a registry's host: it has a dot or a port, or it is `localhost`.
pub fn is_host(text: &str) -> bool {
    let (host, port) = text.split_once(':').map_or((text, None), |(host, port)| (host, Some(port)));
    let is_label =
        |label: &str| !label.is_empty() && label.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-');
    host.split('.').all(is_label)
        && port.map_or(host.contains('.') || host == "localhost", |port| port.parse::<u16>().is_ok())
}

/// The name under which a registry's settings are stored, however its host is written.
pub fn registry_name(host: &str) -> String {
    let host = host.to_ascii_lowercase();
    match host.strip_suffix(":443").filter(|host| is_host(host)).unwrap_or(&host) {
        "index.docker.io" | "registry-1.docker.io" => DOCKER_HUB.into(),
        host => host.into(),
    }
}

/// The registry that a name begins with, or Docker Hub, and the rest of the name.
pub fn split_host(name: &str) -> (String, String) {
    let (host, rest) = name.split_once('/').filter(|(host, _)| is_host(host)).unwrap_or((DOCKER_HUB, name));
    (registry_name(host), rest.into())
}

/// An image's registry, and the name of its repository there.
pub fn repository(reference: &str) -> (String, String) {
    let (host, rest) = split_host(reference);
    let path = rest.split([':', '@']).next().unwrap_or_default();
    let owner = if host == DOCKER_HUB && !path.contains('/') { "library/" } else { "" };
    (host, format!("{owner}{path}"))
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_reference_names_a_registry_and_a_repository() {
        for (reference, host, name) in [
            ("redis:7.2", "docker.io", "library/redis"),
            ("alice/shop@sha256:ab", "docker.io", "alice/shop"),
            ("index.docker.io/redis", "docker.io", "library/redis"),
            ("GHCR.io:443/a/b/c:1@sha256:ab", "ghcr.io", "a/b/c"),
            ("host:5000/shop:2", "host:5000", "shop"),
        ] {
            assert_eq!(super::repository(reference), (host.into(), name.into()));
        }
    }
}
