//! Images the cluster knows of.
//!
//! A name such as `redis:7` leads to the latest import. Whatever is made from an image is pinned to what the name led to
//! at that time, by `redis:7@sha256:…`. Once the name leads elsewhere, the former content is called just that, and is kept
//! as long as something needs it.

use crate::ids::NodeName;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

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
    IfMissing,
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
