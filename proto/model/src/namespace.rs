//! Namespaces, and how they are spelled in names.
//!
//! An object's *full name* is unique in the cluster: `db.shop` is the workload `db` in the
//! namespace `shop`, `db-0.shop` is its task, and `db-0.shop/data` is that task's volume. Names in
//! the default namespace have no suffix. The API and the replicated state use only full names.
//! Manifests, DNS and the command line also have *relative names*, which [`qualify`] resolves.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::policy::NamespacePolicy;
use crate::resources::{CpuMillis, MemoryBytes, Quantities};

/// The namespace of everything that names none. It always exists.
pub const DEFAULT: &str = "default";

/// The desired state of a namespace.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct NamespaceSpec {
    pub quota: Quota,
    pub policy: NamespacePolicy,
    /// The limits of containers that are applied without their own.
    pub default_limits: Quantities,
    /// Whether a workload without `allowFrom` accepts connections only from this namespace.
    pub isolated: bool,
}

/// The most that a namespace's workloads may request together. `None` means unlimited.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Quota {
    pub cpu: Option<CpuMillis>,
    pub memory: Option<MemoryBytes>,
    /// The sum of the volumes' sizes.
    pub disk: Option<MemoryBytes>,
    pub pids: Option<u64>,
    pub counted_resources: BTreeMap<String, u64>,
    /// The sums of the containers' limits.
    pub limits: Quantities,
}

/// Returns the namespace of a full name.
pub fn of(name: &str) -> &str {
    parts(name).1.unwrap_or(DEFAULT)
}

/// Returns the namespace of the object `KIND/NAME`, if its name tells it.
pub fn of_object(object: &str) -> Option<&str> {
    match object.split_once('/')? {
        ("namespace", name) => Some(name),
        (
            "workload" | "task" | "volume" | "checkpoint" | "secret" | "config" | "backupschedule",
            name,
        ) => Some(of(name)),
        _ => None,
    }
}

/// Resolves a name relative to `namespace`, and returns the full name. A name that has a namespace
/// keeps it.
pub fn qualify(name: &str, namespace: &str) -> String {
    moved(name, parts(name).1.unwrap_or(namespace))
}

/// Returns the full name of the object with the same short name in `namespace`.
pub fn moved(name: &str, namespace: &str) -> String {
    let (short, _, volume) = parts(name);
    if namespace == DEFAULT {
        format!("{short}{volume}")
    } else {
        format!("{short}.{namespace}{volume}")
    }
}

/// Returns a name without its namespace.
pub fn short(name: &str) -> String {
    moved(name, DEFAULT)
}

/// Spells a full name as seen from `namespace`. The inverse of [`qualify`].
pub fn relative(name: &str, namespace: &str) -> String {
    let (head, _, volume) = parts(name);
    if of(name) == namespace { short(name) } else { format!("{head}.{}{volume}", of(name)) }
}

/// Spells a full name so that it means the same in `namespace`: a name in the default one gets
/// `.default`.
pub fn absolute(name: &str, namespace: &str) -> String {
    if of(name) == DEFAULT { relative(name, namespace) } else { name.into() }
}

/// Spells a full name for a suggested command, which may be pasted while any namespace is current.
pub fn explicit(name: &(impl ToString + ?Sized)) -> String {
    relative(&name.to_string(), "")
}

/// Formats a full name. The alternate form, `{name:#}`, is [`explicit`].
pub(crate) fn format(name: &str, f: &mut fmt::Formatter<'_>) -> fmt::Result {
    if f.alternate() { f.pad(&explicit(name)) } else { f.pad(name) }
}

/// Splits `db-0.shop/data.1` into `db-0`, `shop` and `/data.1`.
fn parts(name: &str) -> (&str, Option<&str>, &str) {
    let (head, volume) = name.split_at(name.find('/').unwrap_or(name.len()));
    head.split_once('.')
        .map_or((head, None, volume), |(short, namespace)| (short, Some(namespace), volume))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn relative_names_resolve_and_round_trip() {
        for (name, seen_from, full, namespace) in [
            ("db", "default", "db", "default"),
            ("db", "shop", "db.shop", "shop"),
            ("db.blog", "shop", "db.blog", "blog"),
            ("db.default", "shop", "db", "default"),
            ("db-0/data.1", "shop", "db-0.shop/data.1", "shop"),
            ("db-0/data.1", "default", "db-0/data.1", "default"),
            ("db-0.default/data", "shop", "db-0/data", "default"),
        ] {
            assert_eq!((qualify(name, seen_from).as_str(), of(full)), (full, namespace));
            assert_eq!(relative(full, seen_from), name);
        }

        assert_eq!(qualify("db.shop", "shop"), "db.shop");
        assert_eq!(
            [absolute("db", "shop"), absolute("db.shop", "shop")],
            ["db.default", "db.shop"]
        );
    }
}
