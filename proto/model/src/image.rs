//! Container images known to the cluster, and image references.
//!
//! A name such as `redis:7` resolves to its latest import. Anything created from an image is pinned
//! to the digest that the name had at that time, as in `redis:7@sha256:…`. Once the name points to
//! another image, the old image is known only by this pinned reference, and is kept as long as it
//! is in use.

mod reference;

use std::collections::BTreeSet;

pub use reference::{InvalidPart, ReferenceParts, is_host};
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
    /// The image's [`crate::image_volumes::mountable_paths`]. Empty before cluster version 2.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<String>,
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
/// `library/redis` and `docker.io/library/redis:latest` all become `redis:latest`.
pub fn normalized(reference: &str) -> String {
    ReferenceParts::split(reference).normalized().to_string()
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
    let (host, path) = split_host(ReferenceParts::split(reference).name);
    let owner = if host == DOCKER_HUB && !path.contains('/') { "library/" } else { "" };
    (host, format!("{owner}{path}"))
}

#[cfg(test)]
mod tests {
    #[test]
    fn references_are_normalized_as_docker_shows_them() {
        let digest = format!("sha256:{}", "0".repeat(64));
        for (text, name) in [
            ("redis", "redis:latest"),
            ("redis:7", "redis:7"),
            ("library/redis", "redis:latest"),
            ("docker.io/library/redis:7", "redis:7"),
            ("docker.io/a/b", "a/b:latest"),
            ("library/a/b:1", "library/a/b:1"),
            ("localhost:5000/a", "localhost:5000/a:latest"),
            ("registry.example/library/redis:7", "registry.example/library/redis:7"),
            (&format!("redis@{digest}"), &format!("redis@{digest}")),
        ] {
            assert_eq!(super::normalized(text), name);
        }
    }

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
