//! Container images known to the cluster, and image references.
//!
//! A name such as `redis:7` resolves to its latest import. Anything created from an image is pinned
//! to the digest that the name had at that time, as in `redis:7@sha256:…`. Once the name points to
//! another image, the old image is known only by this pinned reference, and is kept as long as it
//! is in use.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::ids::NodeName;

/// The registry for image names without a host.
pub const DOCKER_HUB: &str = "docker.io";

/// The pseudo registry name for settings that apply to all registries. It is not a valid registry
/// host.
pub const DEFAULT_REGISTRY: &str = "default";

/// A container image, and the nodes that store it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Image {
    /// The name and tag by which workloads refer to the container image. Includes the digest if the
    /// tag no longer points to this image.
    pub reference: String,
    /// `sha256:<hex>` of the container image's manifest.
    pub digest: String,
    /// Total size of the container image's blobs.
    pub size_bytes: u64,
    /// The nodes that store the container image.
    pub holders: BTreeSet<NodeName>,
    /// When the container image was first imported, in Unix milliseconds.
    pub imported_ms: u64,
    /// Set if a namespace's operator had the image pulled.
    pub charge: Option<ImageCharge>,
}

/// What an image counts against a namespace's `maxArtifactSize`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageCharge {
    pub namespace: String,
    /// The size of the blobs and of the unpacked layers, which a node both keeps.
    pub bytes: u64,
}

impl Image {
    /// The container image's reference with its digest, which stays valid if the tag is reassigned.
    pub fn pinned(&self) -> String {
        pinned(&self.reference, &self.digest)
    }

    /// Whether the container image's tag now points to another image, or to none.
    pub fn is_superseded(&self) -> bool {
        self.reference.contains('@')
    }
}

/// When applying a workload pulls a container's image from its registry.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum PullPolicy {
    /// Pull only if the cluster has no image of this name.
    #[default]
    IfNotPresent,
    /// Pull the container image every time the workload is applied.
    Always,
    /// Never pull. The cluster must already have the image.
    Never,
}

/// Builds an immutable reference from a name and a digest: `redis:7@sha256:…`.
pub fn pinned(reference: &str, digest: &str) -> String {
    format!("{}@{digest}", name(reference))
}

/// Strips the digest from an image reference.
pub fn name(reference: &str) -> &str {
    reference.split_once('@').map_or(reference, |(name, _)| name)
}

/// Normalizes an image reference to the short form that `docker` shows, with a tag. `redis`,
/// `library/redis` and `docker.io/library/redis:latest` all become `redis:latest`. A node's image
/// store applies the same rule.
pub fn normalized(reference: &str) -> String {
    let path = reference.strip_prefix("docker.io/").unwrap_or(reference);
    let short = path.strip_prefix("library/").filter(|name| !name.contains('/')).unwrap_or(path);
    // A colon before the last slash belongs to a host's port.
    let last = short.rsplit('/').next().unwrap_or_default();
    if last.contains([':', '@']) { short.to_owned() } else { format!("{short}:latest") }
}

/// Whether the first component of an image name is a registry host: it has a dot or a port, or is
/// `localhost`.
pub fn is_host(text: &str) -> bool {
    let (host, port) = text.split_once(':').map_or((text, None), |(host, port)| (host, Some(port)));
    let is_label = |label: &str| {
        !label.is_empty() && label.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-')
    };
    host.split('.').all(is_label)
        && port
            .map_or(host.contains('.') || host == "localhost", |port| port.parse::<u16>().is_ok())
}

/// The canonical form of a registry host, under which the registry's settings are stored.
pub fn registry_name(host: &str) -> String {
    let host = host.to_ascii_lowercase();
    match host.strip_suffix(":443").filter(|host| is_host(host)).unwrap_or(&host) {
        "index.docker.io" | "registry-1.docker.io" => DOCKER_HUB.into(),
        host => host.into(),
    }
}

/// Splits an image name into its registry (Docker Hub by default) and the remainder.
pub fn split_host(name: &str) -> (String, String) {
    let (host, rest) =
        name.split_once('/').filter(|(host, _)| is_host(host)).unwrap_or((DOCKER_HUB, name));
    (registry_name(host), rest.into())
}

/// Returns the registry and the repository name of an image reference.
pub fn repository(reference: &str) -> (String, String) {
    let (host, rest) = split_host(reference);
    let path = rest.split([':', '@']).next().unwrap_or_default();
    let owner = if host == DOCKER_HUB && !path.contains('/') { "library/" } else { "" };
    (host, format!("{owner}{path}"))
}

#[cfg(test)]
mod tests {
    #[test]
    fn reference_splits_into_registry_and_repository() {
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
