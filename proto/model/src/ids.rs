//! Identifier types, valid by construction.

use std::fmt;
use std::str::FromStr;

use arcstr::ArcStr;
use serde::{Deserialize, Serialize};

use crate::namespace;
use crate::text::string_conversions;

/// Maximum length of a workload or node name, in bytes (RFC 1123 label).
pub const NAME_MAX: usize = 63;

/// Why a string is not a valid id.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum IdError {
    /// The name is not an RFC 1123 label.
    #[error(
        "{text:?} is not a valid name: must be 1 to {NAME_MAX} characters of a-z, 0-9 and '-', \
         starting and ending with a letter or digit"
    )]
    Name { text: String },
    /// The name is not of the form `<name>.<namespace>`.
    #[error(
        "{text:?} is not a valid name: expected <name> or <name>.<namespace>, each of a-z, 0-9 \
         and '-'"
    )]
    FullName { text: String },
    /// The string is not a valid entry of `allowFrom`.
    #[error(
        "invalid peer {text:?}: expected <workload>, <workload>.<namespace>, namespace/<name> or \
         node"
    )]
    Peer { text: String },
    /// The task id is not of the form `<workload>-<slot>`.
    #[error("invalid task id {text:?}: expected <workload>-<slot>, such as redis-0")]
    Task { text: String },
    /// The migration id is not of the form `m-<number>`.
    #[error("invalid migration id {text:?}: expected m-<number>, such as m-3")]
    Migration { text: String },
    /// The migration group id is not of the form `g-<number>`.
    #[error("invalid migration group id {text:?}: expected g-<number>, such as g-2")]
    Group { text: String },
    /// The id of a task instance (a task as one node runs it) is not of the form `<task>@<epoch>`.
    #[error("invalid instance id {text:?}: expected <task>@<epoch>")]
    Instance { text: String },
    /// The volume name is not of the form `<task>/<name>`.
    #[error("invalid volume name {text:?}: expected <task>/<name>, such as db-0/data")]
    Volume { text: String },
    /// The string is not a valid volume directory name.
    #[error("invalid volume directory name {text:?}")]
    VolumeDir { text: String },
}

/// Whether `text` is an RFC 1123 label of at most [`NAME_MAX`] bytes.
pub fn is_label(text: &str) -> bool {
    let inner = |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-';
    let bytes = text.as_bytes();
    (1..=NAME_MAX).contains(&bytes.len())
        && bytes.iter().copied().all(inner)
        && bytes[0] != b'-'
        && bytes[bytes.len() - 1] != b'-'
}

fn parse_label(text: &str) -> Result<ArcStr, IdError> {
    if is_label(text) { Ok(text.into()) } else { Err(IdError::Name { text: text.into() }) }
}

/// Parses `<name>` or `<name>.<namespace>` into a full name; see [`namespace`].
fn parse_full_name(text: &str) -> Result<ArcStr, IdError> {
    match text.split_once('.') {
        None => parse_label(text),
        Some((short, within)) if is_label(short) && is_label(within) => {
            Ok(namespace::moved(short, within).into())
        }
        Some(_) => Err(IdError::FullName { text: text.into() }),
    }
}

// A name is a single pointer, because a scheduler has each task's name in a dozen indexes.
macro_rules! name {
    ($(#[$doc:meta])* $type:ident = $parse:ident) => {
        $(#[$doc])*
        #[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        #[serde(try_from = "String", into = "String")]
        pub struct $type(ArcStr);

        impl $type {
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        impl FromStr for $type {
            type Err = IdError;
            fn from_str(text: &str) -> Result<Self, IdError> {
                $parse(text).map(Self)
            }
        }

        impl fmt::Display for $type {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                crate::namespace::format(&self.0, f)
            }
        }

        string_conversions!($type);
    };
}

name! {
    /// A workload's full name, such as `db` or `db.shop`; unique in the cluster.
    WorkloadName = parse_full_name
}
name! {
    /// A node's name; unique in the cluster.
    NodeName = parse_label
}
name! {
    /// A checkpoint's full name; unique in the cluster.
    CheckpointName = parse_full_name
}

impl WorkloadName {
    pub fn namespace(&self) -> &str {
        namespace::of(&self.0)
    }

    /// The name without its namespace.
    pub fn short(&self) -> &str {
        self.0.split_once('.').map_or(&self.0, |(short, _)| short)
    }

    /// The workload with the same short name in another namespace, whose name must be valid.
    #[must_use]
    pub fn in_namespace(&self, name: &str) -> WorkloadName {
        WorkloadName(namespace::moved(&self.0, name).into())
    }
}

impl CheckpointName {
    pub fn namespace(&self) -> &str {
        namespace::of(&self.0)
    }
}

/// A task's fencing epoch. It is incremented whenever a node is granted the right to run the task.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(transparent)]
pub struct Epoch(pub u64);

impl Epoch {
    /// The epoch of a task that no node has been granted yet.
    pub const UNPLACED: Epoch = Epoch(0);

    /// The fencing epoch after this one.
    #[must_use]
    pub fn next(self) -> Epoch {
        Epoch(self.0 + 1)
    }
}

impl fmt::Display for Epoch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A task's id, `<workload>-<slot>`, such as `redis-0`, or `redis-0.shop` in the namespace `shop`.
/// It is stable across migrations, restarts and revisions.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct TaskId {
    pub workload: WorkloadName,
    /// The task's zero-based ordinal within its workload.
    pub slot: u32,
}

impl TaskId {
    /// The IDs that a workload's tasks can have.
    pub fn all_of(workload: &WorkloadName) -> std::ops::RangeInclusive<TaskId> {
        let id = |slot| TaskId { workload: workload.clone(), slot };
        id(0)..=id(u32::MAX)
    }

    pub fn namespace(&self) -> &str {
        self.workload.namespace()
    }

    /// The id without its namespace, which is the task's host name.
    pub fn short(&self) -> String {
        format!("{}-{}", self.workload.short(), self.slot)
    }
}

impl FromStr for TaskId {
    type Err = IdError;
    fn from_str(text: &str) -> Result<Self, IdError> {
        let bad = || IdError::Task { text: text.into() };
        let (short, suffix) = text.split_at(text.find('.').unwrap_or(text.len()));
        let (workload, digits) = short.rsplit_once('-').ok_or_else(bad)?;
        let slot = digits.parse::<u32>().map_err(|_| bad())?;
        if slot.to_string() != digits {
            return Err(bad());
        }
        Ok(TaskId { workload: [workload, suffix].concat().parse().map_err(|_| bad())?, slot })
    }
}

impl fmt::Display for TaskId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (short, suffix) = self.workload.as_str().split_at(self.workload.short().len());
        namespace::format(&format!("{short}-{}{suffix}", self.slot), f)
    }
}

string_conversions!(TaskId);

macro_rules! number {
    ($(#[$doc:meta])* $type:ident, $prefix:literal, $error:ident) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        #[serde(try_from = "String", into = "String")]
        pub struct $type(pub u64);

        impl FromStr for $type {
            type Err = IdError;
            fn from_str(text: &str) -> Result<Self, IdError> {
                let number = text.strip_prefix($prefix).and_then(|digits| digits.parse().ok());
                number.map($type).ok_or_else(|| IdError::$error { text: text.into() })
            }
        }

        impl fmt::Display for $type {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.pad(&format!("{}{}", $prefix, self.0))
            }
        }

        string_conversions!($type);
    };
}

number! {
    /// A migration's id, `m-<number>`, assigned by the cluster.
    MigrationId, "m-", Migration
}
number! {
    /// The id of a migration group, `g-<number>`. The group's migrations are frozen and committed
    /// together.
    GroupId, "g-", Group
}

/// The id of a task instance, `<task>@<epoch>`: the task as one node runs it, at one fencing epoch.
/// Used in directory names.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct InstanceId {
    pub task: TaskId,
    /// The fencing epoch at which the node was given the right to run the task.
    pub epoch: Epoch,
}

impl FromStr for InstanceId {
    type Err = IdError;
    fn from_str(text: &str) -> Result<Self, IdError> {
        let bad = || IdError::Instance { text: text.into() };
        let (task, epoch) = text.split_once('@').ok_or_else(bad)?;
        let epoch = Epoch(epoch.parse().map_err(|_| bad())?);
        Ok(InstanceId { task: task.parse().map_err(|_| bad())?, epoch })
    }
}

impl fmt::Display for InstanceId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.task, self.epoch)
    }
}

string_conversions!(InstanceId);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_round_trip_and_reject_invalid() {
        for text in ["redis-0", "a-1-22", "x-4294967295", "db-0.shop-1"] {
            assert_eq!(text.parse::<TaskId>().unwrap().to_string(), text);
        }

        for text in [
            "redis",
            "redis-",
            "-0",
            "redis-01",
            "Redis-0",
            "redis-4294967296",
            "redis-+1",
            "db.shop-0",
            "db-0.",
            "db-0.a.b",
            "db-0.a/b",
        ] {
            assert!(text.parse::<TaskId>().is_err(), "{text}");
        }

        assert_eq!("redis-0@7".parse::<InstanceId>().unwrap().to_string(), "redis-0@7");
        assert_eq!("db-0.default".parse::<TaskId>(), "db-0".parse());
        assert!("m-x".parse::<MigrationId>().is_err());
    }

    #[test]
    fn labels_follow_rfc_1123() {
        let longest = "a".repeat(NAME_MAX);
        for good in ["a", "a-b", "0", longest.as_str()] {
            assert!(is_label(good), "{good}");
        }

        let too_long = "a".repeat(NAME_MAX + 1);
        for bad in ["", "-a", "a-", "A", "a.b", "a/b", "ä", too_long.as_str()] {
            assert!(!is_label(bad), "{bad}");
        }
    }
}
