//! Secrets, configs and registry credentials, and how templates refer to them.
//!
//! All three kinds are stored the same way, so the code calls each of them a *secret*. A secret
//! maps keys to values. The replicated state holds each value encrypted, with a *fingerprint* that
//! distinguishes values without revealing them.
//!
//! A revision's template is *pinned* to the fingerprints that its values had when the revision was
//! created, just as it is pinned to its image digest. A rollback therefore restores the old values.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

/// Plaintext secret values, by key. They must never be written to the replicated state, a log, or a
/// disk.
pub type SecretEntries = BTreeMap<String, Vec<u8>>;

/// Encrypted secret values, by key.
pub type SealedValues = BTreeMap<String, SealedValue>;

/// What a secret is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum SecretKind {
    /// Passwords and keys for containers.
    Secret,
    /// Settings for containers.
    Config,
    /// Registry settings and credentials. Containers cannot use this kind.
    Registry,
}

impl fmt::Display for SecretKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            SecretKind::Secret => "secret",
            SecretKind::Config => "config",
            SecretKind::Registry => "registry",
        })
    }
}

/// Identifies a secret by kind and name, as in `config/shop`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct SecretId {
    pub kind: SecretKind,
    /// The full name of a secret or config, or a registry's host.
    pub name: String,
}

impl fmt::Display for SecretId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.kind, self.name)
    }
}

/// A secret as it is stored in the replicated state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Secret {
    pub id: SecretId,
    /// When the secret was created, in Unix milliseconds.
    pub created_ms: u64,
    /// The Compose project that created the secret, or empty.
    pub project: String,
    /// The secret's current values.
    pub values: SealedValues,
    /// Previous versions of the secret's values that a workload revision or a checkpoint still
    /// refers to, newest first.
    pub previous: Vec<SealedValues>,
}

impl Secret {
    /// The version of the secret whose fingerprint is recorded in the reference `source` (its
    /// `pin`). If none matches, returns the newest version that has the referenced key.
    pub fn version(&self, source: &SecretRef) -> Option<&SealedValues> {
        let mut newest_usable = None;
        for values in std::iter::once(&self.values).chain(&self.previous) {
            let Some(fingerprint) = source.fingerprint(values) else { continue };
            if source.pin == Some(fingerprint) {
                return Some(values);
            }
            newest_usable = newest_usable.or(Some(values));
        }
        newest_usable
    }
}

/// How a request to store secret values behaves if the secret already exists.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum PutMode {
    /// Replace all of the secret's keys with the given ones.
    #[default]
    Replace,
    /// Set the given keys and keep the secret's other keys.
    Merge,
    /// Only create: reject the request if the secret already exists.
    Create,
}

/// One encrypted secret value.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SealedValue {
    /// The nonce, the encrypted bytes and the authentication tag, in base64.
    pub ciphertext: String,
    /// The number of the cluster key that has encrypted the value.
    pub key_number: u32,
    /// A keyed hash of the secret value and of where it is stored. It distinguishes values without
    /// revealing them.
    pub fingerprint: u64,
    /// Whether the secret value can only be mounted as a file, not set as an environment variable;
    /// see [`fits_env_variable`].
    pub needs_file: bool,
    /// When the secret's key was set to this value, in Unix milliseconds. Used as the mounted
    /// file's timestamp on every node.
    pub changed_ms: u64,
}

/// Whether an environment variable can hold a value. Name and value must fit into 128 KiB
/// (execve(2)).
pub fn fits_env_variable(value: &[u8]) -> bool {
    value.len() <= 127 << 10 && !value.contains(&0) && str::from_utf8(value).is_ok()
}

/// A reference to the secret or config that provides an environment variable or a file.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SecretRef {
    pub id: SecretId,
    /// The key to use within the secret. `None` selects all keys.
    pub key: Option<String>,
    /// The fingerprint (keyed hash) that pins a workload revision to one version of the secret.
    /// `None` in a spec from a user.
    pub pin: Option<u64>,
}

impl SecretRef {
    /// Parses a secret reference of the form `NAME/KEY` or `NAME`.
    pub fn new(kind: SecretKind, reference: &str) -> SecretRef {
        let (name, key) =
            reference.split_once('/').map_or((reference, None), |(name, key)| (name, Some(key)));
        SecretRef { id: SecretId { kind, name: name.into() }, key: key.map(Into::into), pin: None }
    }

    /// Formats the secret reference as `NAME/KEY` or `NAME`.
    pub fn reference(&self) -> String {
        let name = &self.id.name;
        self.key.as_ref().map_or_else(|| name.clone(), |key| format!("{name}/{key}"))
    }

    /// Selects the secret values that this reference names: one key, or all keys.
    pub fn select<'v>(
        &self,
        values: &'v SealedValues,
    ) -> impl Iterator<Item = (&'v String, &'v SealedValue)> {
        match &self.key {
            Some(key) => values.range::<String, _>(key..=key),
            None => values.range::<String, _>(..),
        }
    }

    /// The combined fingerprint (keyed hash) of the secret values that this reference selects.
    /// `None` if its key is missing.
    pub fn fingerprint(&self, values: &SealedValues) -> Option<u64> {
        self.select(values).map(|(_, value)| value.fingerprint).reduce(u64::wrapping_add)
    }
}

/// Mounts one key of a secret as a read-only file, or all keys as a directory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct SecretFile {
    /// Path of the file or the directory in the container.
    pub path: String,
    pub source: SecretRef,
    /// The permission bits of each mounted secret file.
    pub mode: u32,
    /// The owner of each mounted secret file, as a UID inside the container.
    pub uid: u32,
    /// The group of each mounted secret file, as a GID inside the container.
    pub gid: u32,
    pub on_change: OnChange,
}

impl SecretFile {
    /// The default permission bits: readable by every user in the container.
    pub const DEFAULT_MODE: u32 = 0o444;
}

/// What happens to a task when a secret or config value that it uses changes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum OnChange {
    /// A changed value creates a new workload revision, which replaces the tasks.
    #[default]
    Restart,
    /// The mounted secret file is updated in place while the task runs.
    Update,
}
