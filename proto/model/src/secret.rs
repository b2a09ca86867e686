//! Secrets, configurations and logins of registries, and how templates refer to them.
//!
//! The three kinds are stored alike, so the code calls each of them a *secret*. A secret has values by key. The replicated state
//! holds each value encrypted, with a *fingerprint* that tells values apart and says nothing else about them.
//!
//! A revision's template is *pinned* to the fingerprints that its values had when the revision was written, as it is pinned to the
//! content of its image. So a revision that comes back after a failed update has its old values again.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;

/// Values in the clear, by key. They never belong into the replicated state, a log, or a file on a disk.
pub type Entries = BTreeMap<String, Vec<u8>>;

/// Encrypted values, by key.
pub type Values = BTreeMap<String, Sealed>;

/// What a secret is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Kind {
    /// Passwords and keys for containers.
    Secret,
    /// Settings for containers.
    Config,
    /// How nodes reach a registry. No container can use this kind.
    Registry,
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Kind::Secret => "secret",
            Kind::Config => "config",
            Kind::Registry => "registry",
        })
    }
}

/// Names a secret, as in `config/shop`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SecretId {
    /// What the secret is for.
    pub kind: Kind,
    /// The name, which no other secret of this kind has.
    pub name: String,
}

impl fmt::Display for SecretId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.kind, self.name)
    }
}

/// A secret as the cluster keeps it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Secret {
    /// The secret's kind and name.
    pub id: SecretId,
    /// When the secret was made, in Unix milliseconds.
    pub created_ms: u64,
    /// The Compose project that has made the secret. Empty if none has.
    pub project: String,
    /// The present values.
    pub values: Values,
    /// Earlier values to which a revision or a checkpoint is pinned, the latest first.
    pub former: Vec<Values>,
}

impl Secret {
    /// The values that a source is pinned to. If it isn't pinned to any that are known, the latest that have its key.
    pub fn version(&self, source: &Source) -> Option<&Values> {
        let versions = || std::iter::once(&self.values).chain(&self.former);
        let usable = || versions().filter(|values| source.fingerprint(values).is_some());
        usable().find(|values| source.fingerprint(values) == source.pin).or_else(|| usable().next())
    }
}

/// What storing values does with a secret that exists.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum PutMode {
    /// The secret has exactly the given keys afterwards.
    #[default]
    Replace,
    /// The secret keeps its other keys.
    Merge,
    /// The request is refused.
    Create,
}

/// One encrypted value.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sealed {
    /// The nonce, the encrypted bytes and their tag, in base64.
    pub ciphertext: String,
    /// A keyed hash of the value and its place.
    pub fingerprint: u64,
    /// Whether only a file can hold the value: see [`fits_variable`].
    pub needs_file: bool,
    /// When the key got this value, in Unix milliseconds. Its file has this time on every node.
    pub changed_ms: u64,
}

/// Whether an environment variable can hold a value. Name and value must fit into 128 KiB (execve(2)).
pub fn fits_variable(value: &[u8]) -> bool {
    value.len() <= 127 << 10 && !value.contains(&0) && str::from_utf8(value).is_ok()
}

/// Where a variable or a file gets its content from.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Source {
    /// The secret that has the content.
    pub id: SecretId,
    /// One of the secret's keys. `None`: all keys.
    pub key: Option<String>,
    /// The fingerprint of the content that a revision uses. `None` in what a user has written.
    pub pin: Option<u64>,
}

impl Source {
    /// Reads `NAME/KEY` or `NAME`.
    pub fn new(kind: Kind, reference: &str) -> Source {
        let (name, key) =
            reference.split_once('/').map_or((reference, None), |(name, key)| (name, Some(key)));
        Source { id: SecretId { kind, name: name.into() }, key: key.map(Into::into), pin: None }
    }

    /// Writes `NAME/KEY` or `NAME`.
    pub fn reference(&self) -> String {
        let name = &self.id.name;
        self.key.as_ref().map_or_else(|| name.clone(), |key| format!("{name}/{key}"))
    }

    /// Those values of a secret that this source means.
    pub fn select<'v>(&self, values: &'v Values) -> impl Iterator<Item = (&'v String, &'v Sealed)> {
        values.iter().filter(|(key, _)| self.key.as_ref().is_none_or(|wanted| wanted == *key))
    }

    /// The fingerprint of the values that this source means. `None` if its key is missing.
    pub fn fingerprint(&self, values: &Values) -> Option<u64> {
        self.select(values).map(|(_, value)| value.fingerprint).reduce(u64::wrapping_add)
    }
}

/// One value of a secret as a read-only file, or all of its values as a directory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct File {
    /// Where the container sees the file or the directory.
    pub path: String,
    /// Where the content comes from.
    pub source: Source,
    /// The permission bits of each file.
    pub mode: u32,
    /// The owner of each file, as the container counts users.
    pub uid: u32,
    /// The group of each file, as the container counts groups.
    pub gid: u32,
    /// What happens when the content changes.
    pub on_change: OnChange,
}

impl File {
    /// The permission bits if the user doesn't choose any: every user of the container may read.
    pub const DEFAULT_MODE: u32 = 0o444;
}

/// What happens to a task when a value changes that it uses.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum OnChange {
    /// The workload gets a new revision.
    #[default]
    Restart,
    /// The file changes while the task runs.
    Update,
}
