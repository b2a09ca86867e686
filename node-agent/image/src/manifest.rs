//! Manifests and indexes as registries send them, and the choice of an index's manifest for a processor.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use serde::Deserialize;

use crate::digest::{Blob, Digest};

/// The media type of an OCI image manifest.
pub const OCI_MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";

/// A manifest or an index, in the format of OCI or of Docker.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Manifest {
    /// The format, if the document says it.
    pub media_type: Option<String>,
    /// The manifests that an index lists. A manifest has none.
    pub manifests: Option<Vec<Descriptor>>,
    /// The configuration. An index has none.
    pub config: Option<Descriptor>,
    /// The layers, from the base up.
    pub layers: Option<Vec<Descriptor>>,
}

/// What a manifest or an index says of a blob.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Descriptor {
    /// The blob's format.
    #[serde(default)]
    pub media_type: String,
    /// The digest of the blob's bytes.
    pub digest: Digest,
    /// The number of the blob's bytes.
    pub size: u64,
    /// The machines that a manifest in an index is for.
    pub platform: Option<Platform>,
    /// Free-form remarks.
    pub annotations: Option<BTreeMap<String, String>>,
}

/// A kind of machine, written as `linux/amd64` or `linux/amd64/v3`.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct Platform {
    /// The operating system.
    pub os: String,
    /// The processor, in the specification's words.
    pub architecture: String,
    /// The generation of the processor.
    pub variant: Option<String>,
}

/// An index has no manifest for a platform.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("there is no image for {wanted}, only for: {}", offered.join(", "))]
pub struct PlatformError {
    /// The platform that was asked for.
    pub wanted: String,
    /// The platforms that there are images for.
    pub offered: Vec<String>,
}

impl Manifest {
    /// The manifest that an index has for a platform; `None` if this document is no index. If the platform names no
    /// variant, the lowest is chosen, because it runs on most processors.
    pub fn choose(&self, wanted: &Platform) -> Result<Option<Blob>, PlatformError> {
        let Some(listed) = &self.manifests else { return Ok(None) };
        let fitting =
            listed.iter().filter(|entry| entry.platform.as_ref().is_none_or(|has| has.fits(wanted)));
        let best = fitting
            .min_by_key(|entry| (entry.platform.is_none(), entry.platform.as_ref().map(|p| &p.variant)));
        best.map(|entry| Some(entry.blob())).ok_or_else(|| {
            // Docker lists attestations as images for `unknown/unknown`.
            let offered =
                listed.iter().filter_map(|entry| entry.platform.as_ref()).filter(|p| p.os != "unknown");
            PlatformError { wanted: wanted.to_string(), offered: offered.map(Platform::to_string).collect() }
        })
    }
}

impl Descriptor {
    /// The blob that is described.
    pub fn blob(&self) -> Blob {
        Blob { digest: self.digest.clone(), size: self.size }
    }
}

impl Platform {
    /// This machine.
    pub fn host() -> Self {
        Self { os: "linux".into(), architecture: host_architecture().into(), variant: None }
    }

    /// Whether an image for this platform is what `wanted` asks for.
    pub fn fits(&self, wanted: &Self) -> bool {
        (&self.os, &self.architecture) == (&wanted.os, &wanted.architecture)
            && (wanted.variant.is_none() || self.variant == wanted.variant)
    }
}

impl FromStr for Platform {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (os, architecture, variant) = match text.split('/').collect::<Vec<_>>()[..] {
            [os, architecture] => (os, architecture, None),
            [os, architecture, variant] => (os, architecture, Some(variant.to_owned())),
            _ => return Err(format!("{text:?} is not a platform: write linux/amd64 or linux/amd64/v3")),
        };
        Ok(Self { os: os.into(), architecture: architecture.into(), variant })
    }
}

impl fmt::Display for Platform {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.os, self.architecture)?;
        self.variant.iter().try_for_each(|variant| write!(f, "/{variant}"))
    }
}

/// This machine's architecture in the specification's words.
pub(crate) fn host_architecture() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        "x86" => "386",
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_index_gives_the_manifest_for_a_platform() {
        let offered = ["windows/amd64", "linux/amd64/v3", "linux/amd64", "linux/arm64/v8", "unknown/unknown"];
        let entry = |text: &str| Descriptor {
            media_type: String::new(),
            digest: Digest::of(text.as_bytes()),
            size: 1,
            platform: text.parse().ok(),
            annotations: None,
        };
        let index = Manifest {
            media_type: None,
            manifests: Some(offered.map(entry).into()),
            config: None,
            layers: None,
        };
        for (wanted, chosen) in [("linux/amd64", 2), ("linux/amd64/v3", 1), ("linux/arm64", 3)] {
            assert_eq!(index.choose(&wanted.parse().unwrap()), Ok(Some(entry(offered[chosen]).blob())));
        }
        assert_eq!(index.choose(&"linux/s390x".parse().unwrap()).unwrap_err().offered, offered[..4]);
    }
}
