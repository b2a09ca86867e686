//! Container image manifests and indexes as served by registries, and platform selection from an
//! index.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use serde::Deserialize;

use crate::digest::{Blob, Digest};

/// The media type of an OCI image manifest.
pub const OCI_MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";

/// An image manifest or index, in OCI or Docker format.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ManifestOrIndex {
    pub media_type: Option<String>,
    /// The per-platform manifests, if this is an OCI image index. `None` for a manifest.
    pub manifests: Option<Vec<Descriptor>>,
    /// The image config, if this is an OCI image manifest. `None` for an index.
    pub config: Option<Descriptor>,
    /// The layers of an OCI image manifest, base layer first.
    pub layers: Option<Vec<Descriptor>>,
}

/// An OCI content descriptor: a reference to a blob from a manifest or index.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Descriptor {
    #[serde(default)]
    pub media_type: String,
    pub digest: Digest,
    /// Size of the blob in bytes.
    pub size: u64,
    /// The OS and CPU architecture, for a manifest listed in an OCI image index.
    pub platform: Option<Platform>,
    pub annotations: Option<BTreeMap<String, String>>,
}

/// A container image's target platform, written as `linux/amd64` or `linux/amd64/v3`.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct Platform {
    pub os: String,
    /// The CPU architecture, by its OCI name.
    pub architecture: String,
    /// The CPU variant, such as `v3`.
    pub variant: Option<String>,
}

/// The error returned when an OCI image index has no manifest for the requested platform.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("no image found for platform {wanted} (available: {})", available.join(", "))]
pub struct PlatformError {
    pub wanted: String,
    /// The platforms that the OCI index has images for.
    pub available: Vec<String>,
}

impl ManifestOrIndex {
    /// Selects the manifest for `wanted` from an index. Returns `None` if this document is not an
    /// index. If `wanted` has no variant, the lowest variant is selected, because it runs on the
    /// most CPUs.
    ///
    /// # Errors
    /// Fails if the index has no manifest for `wanted`. The error lists the available platforms.
    pub fn select_platform(&self, wanted: &Platform) -> Result<Option<Blob>, PlatformError> {
        let Some(listed) = &self.manifests else { return Ok(None) };
        let fitting = listed
            .iter()
            .filter(|entry| entry.platform.as_ref().is_none_or(|has| has.matches(wanted)));
        let best = fitting.min_by_key(|entry| {
            (entry.platform.is_none(), entry.platform.as_ref().map(|p| &p.variant))
        });
        if let Some(entry) = best {
            return Ok(Some(entry.blob()));
        }

        // Docker lists attestations as images for `unknown/unknown`.
        let offered =
            listed.iter().filter_map(|entry| entry.platform.as_ref()).filter(|p| p.os != "unknown");
        Err(PlatformError {
            wanted: wanted.to_string(),
            available: offered.map(Platform::to_string).collect(),
        })
    }
}

impl Descriptor {
    /// Returns the digest and size of the described blob.
    pub fn blob(&self) -> Blob {
        Blob { digest: self.digest.clone(), size: self.size }
    }
}

impl Platform {
    /// Returns the platform of this machine.
    pub fn host() -> Self {
        Self { os: "linux".into(), architecture: host_architecture().into(), variant: None }
    }

    /// Whether a container image built for this platform satisfies `wanted`.
    pub fn matches(&self, wanted: &Self) -> bool {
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
            _ => {
                return Err(format!(
                    "invalid platform {text:?}: expected a value like linux/amd64 or \
                     linux/amd64/v3"
                ));
            }
        };

        Ok(Self { os: os.into(), architecture: architecture.into(), variant })
    }
}

impl fmt::Display for Platform {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.os, self.architecture)?;
        if let Some(variant) = &self.variant {
            write!(f, "/{variant}")?;
        }
        Ok(())
    }
}

/// Returns the OCI name of this machine's CPU architecture.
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
    fn selects_manifest_by_platform() {
        let offered =
            ["windows/amd64", "linux/amd64/v3", "linux/amd64", "linux/arm64/v8", "unknown/unknown"];
        let entry = |text: &str| Descriptor {
            media_type: String::new(),
            digest: Digest::of(text.as_bytes()),
            size: 1,
            platform: text.parse().ok(),
            annotations: None,
        };

        let index = ManifestOrIndex {
            media_type: None,
            manifests: Some(offered.map(entry).into()),
            config: None,
            layers: None,
        };

        for (wanted, chosen) in [("linux/amd64", 2), ("linux/amd64/v3", 1), ("linux/arm64", 3)] {
            assert_eq!(
                index.select_platform(&wanted.parse().unwrap()),
                Ok(Some(entry(offered[chosen]).blob()))
            );
        }

        assert_eq!(
            index.select_platform(&"linux/s390x".parse().unwrap()).unwrap_err().available,
            offered[..4]
        );
    }
}
