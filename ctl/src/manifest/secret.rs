//! Parses `Secret` and `Config` manifests.

use super::API_VERSION;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use dray_model::secret::{SecretEntries, SecretId, SecretKind};
use dray_model::validate::{Violation, secret_violations};
use serde::Deserialize;
use serde::de::IgnoredAny;
use std::collections::BTreeMap;
use std::fmt;

/// A parsed secret or config, with its values.
#[derive(Clone)]
pub(crate) struct SecretDocument {
    pub(crate) id: SecretId,
    /// Keys and their plaintext values.
    pub(crate) entries: SecretEntries,
}

impl fmt::Debug for SecretDocument {
    /// Omits the values, so that secrets can't leak into logs.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.id)
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(super) struct RawSecret {
    api_version: String,
    #[serde(rename = "kind")]
    _kind: IgnoredAny,
    metadata: Metadata,
    #[serde(default)]
    data: BTreeMap<String, String>,
    #[serde(default)]
    binary_data: BTreeMap<String, String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Metadata {
    name: String,
}

impl RawSecret {
    /// Decodes and validates the values of a secret or config manifest, returning the first violation as the
    /// error.
    pub(super) fn validate(self, kind: SecretKind) -> Result<SecretDocument, Violation> {
        if self.api_version != API_VERSION {
            return Err(Violation {
                field: "apiVersion".into(),
                problem: format!(
                    "must be {API_VERSION}; unlike in Kubernetes, `data` is plain text, and base64 goes into `binaryData`"
                ),
            });
        }
        let mut entries: SecretEntries =
            self.data.into_iter().map(|(key, text)| (key, text.into())).collect();
        for (key, text) in self.binary_data {
            let wrong =
                |problem: &str| Violation { field: format!("binaryData.{key}"), problem: problem.into() };
            let bytes = BASE64
                .decode(text.split_whitespace().collect::<String>())
                .map_err(|_| wrong("invalid base64"))?;
            if entries.insert(key.clone(), bytes).is_some() {
                return Err(wrong("key is also set in `data`"));
            }
        }
        let id = SecretId { kind, name: self.metadata.name };
        match secret_violations(&id, &entries).into_iter().next() {
            Some(violation) => Err(violation),
            None => Ok(SecretDocument { id, entries }),
        }
    }
}
