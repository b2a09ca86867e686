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
    /// Returns the entries of an index that may be for `wanted`, best first. If `wanted` has no
    /// variant, the lowest variant is best, because it runs on the most CPUs.
    pub(crate) fn entries_for(&self, wanted: &Platform) -> Vec<&Descriptor> {
        let listed = self.manifests.iter().flatten();
        let mut fitting: Vec<&Descriptor> = listed
            .filter(|entry| entry.platform.as_ref().is_none_or(|has| has.matches(wanted)))
            .collect();
        fitting.sort_by_key(|&entry| {
            (entry.platform.is_none(), entry.platform.as_ref().map(|p| &p.variant))
        });
        fitting
    }

    /// Returns the platforms that an index lists.
    pub(crate) fn platforms(&self) -> impl Iterator<Item = &Platform> {
        // Docker lists attestations as images for `unknown/unknown`.
        let listed = self.manifests.iter().flatten().filter_map(|entry| entry.platform.as_ref());
        listed.filter(|platform| platform.os != "unknown")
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

    /// Whether this machine's CPU has the instructions of this platform's variant.
    pub fn fits_this_cpu(&self) -> bool {
        let level = self.variant.as_ref().and_then(|name| name.strip_prefix('v')?.parse().ok());
        self.architecture != "amd64" || level.is_none_or(|level: usize| level <= x86_64_level())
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

/// Returns this CPU's microarchitecture level, as the x86-64 psABI defines it.
#[cfg(target_arch = "x86_64")]
fn x86_64_level() -> usize {
    macro_rules! has {
        ($($feature:tt)+) => { $(is_x86_feature_detected!($feature))&&+ };
    }

    let further_levels = [
        has!("cmpxchg16b" "popcnt" "sse3" "ssse3" "sse4.1" "sse4.2"),
        has!("avx" "avx2" "bmi1" "bmi2" "f16c" "fma" "lzcnt" "movbe" "xsave"),
        has!("avx512f" "avx512bw" "avx512cd" "avx512dq" "avx512vl"),
    ];
    1 + further_levels.into_iter().take_while(|is_supported| *is_supported).count()
}

#[cfg(not(target_arch = "x86_64"))]
fn x86_64_level() -> usize {
    0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variant_must_fit_the_cpu() {
        let flags = std::fs::read_to_string("/proc/cpuinfo").unwrap();
        for (platform, fits) in [
            ("linux/amd64", true),
            ("linux/amd64/v1", true),
            ("linux/amd64/v3", flags.contains(" avx2")),
            ("linux/amd64/v4", flags.contains(" avx512vl")),
            ("linux/amd64/v5", false),
        ] {
            assert_eq!(platform.parse::<Platform>().unwrap().fits_this_cpu(), fits, "{platform}");
        }
    }
}
