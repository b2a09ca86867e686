//! Persistent volumes.
//!
//! A volume, such as `db-0/data`, belongs to a slot of a workload (like a StatefulSet ordinal), not
//! to a task or a revision. It exists before the task starts and after the task is gone. The task
//! can only start on the node that stores the volume.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::ids::{Epoch, IdError, MigrationId, NodeName, TaskId, is_label};
use crate::text::string_conversions;
use crate::{Task, Workload};

/// A volume's id, `<task>/<name>`, such as `db-0/data`. A detached volume, which its task no longer
/// uses, has a numeric suffix: `db-0/data.1`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct VolumeId {
    /// The id of the task, such as `db-0`, whose workload slot (ordinal) owns the volume.
    pub task: TaskId,
    /// The volume's name in the workload's template.
    pub name: String,
}

impl VolumeId {
    /// The id that the volume gets when it is detached, which happens when its task continues
    /// without it: its name gains the suffix `.number`.
    #[must_use]
    pub fn detached(&self, number: u32) -> VolumeId {
        VolumeId { task: self.task.clone(), name: format!("{}.{number}", self.base_name()) }
    }

    /// The volume's name without the numeric suffix that it gets when it is detached from its task
    /// (`data` for `data.1`).
    pub fn base_name(&self) -> &str {
        self.name.split_once('.').map_or(&self.name, |(name, _)| name)
    }

    /// The numeric suffix of a volume that was detached from its task (`1` for `data.1`). Volumes
    /// that were detached together have the same suffix.
    pub fn number(&self) -> Option<&str> {
        self.name.split_once('.').map(|(_, number)| number)
    }

    /// Whether the volume is detached: it still exists, but its task no longer uses it.
    pub fn is_detached(&self) -> bool {
        self.name.contains('.')
    }
}

impl FromStr for VolumeId {
    type Err = IdError;
    fn from_str(text: &str) -> Result<Self, IdError> {
        let bad = || IdError::Volume { text: text.into() };
        let (task, name) = text.split_once('/').ok_or_else(bad)?;
        let (label, number) = name.split_once('.').unwrap_or((name, "0"));
        if !is_label(label)
            || number.is_empty()
            || !number.bytes().all(|byte| byte.is_ascii_digit())
        {
            return Err(bad());
        }
        Ok(VolumeId { task: task.parse().map_err(|_| bad())?, name: name.into() })
    }
}

impl fmt::Display for VolumeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        crate::namespace::format(&format!("{}/{}", self.task, self.name), f)
    }
}

string_conversions!(VolumeId);

/// The name of a volume's directory on a node's disk, such as `db-0.data.1766289600123@3`. In the
/// namespace `shop`, it starts with `db-0_shop`.
///
/// The name is unique across clusters, and across the copies of one volume: the part after `@` is
/// the task's fencing epoch or the id of the migration that brought the copy to its node. A request
/// to delete a directory therefore can't hit one that was created later.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct VolumeDir(String);

impl VolumeDir {
    /// The directory name for a new volume, from its creation time in Unix milliseconds and its
    /// task's fencing epoch.
    pub fn new(volume: &VolumeId, created_ms: u64, epoch: Epoch) -> VolumeDir {
        let task = volume.task.to_string().replace('.', "_");
        VolumeDir(format!("{task}.{}.{created_ms}@{epoch}", volume.name))
    }

    /// The volume's directory on the target of a migration, if that has no copy yet.
    #[must_use]
    pub fn for_migration(&self, migration: MigrationId) -> VolumeDir {
        self.with_suffix(&migration.to_string())
    }

    /// The directory name for a volume replica. `entry` is the index of the Raft log entry that
    /// creates the replica.
    #[must_use]
    pub fn for_replica(&self, entry: u64) -> VolumeDir {
        self.with_suffix(&format!("c-{entry}"))
    }

    /// The directory of an imported volume. `number` identifies the import's request, so all
    /// attempts of one request have the same.
    #[must_use]
    pub fn for_import(&self, number: u64) -> VolumeDir {
        self.with_suffix(&format!("i-{number}"))
    }

    /// A directory name that no node has, for a volume whose current copy is unknown.
    #[must_use]
    pub fn for_missing(&self) -> VolumeDir {
        self.with_suffix("missing")
    }

    /// The part before `@`, which all copies of a volume share.
    pub fn lineage(&self) -> &str {
        self.0.split('@').next().unwrap_or_default()
    }

    /// Replaces the part after `@`.
    fn with_suffix(&self, suffix: &str) -> VolumeDir {
        VolumeDir(format!("{}@{suffix}", self.lineage()))
    }

    /// The id of the volume that this directory was created for. The volume may have been renamed
    /// since.
    pub fn first_id(&self) -> Option<VolumeId> {
        let mut parts = self.0.split('.');
        format!("{}/{}", parts.next()?.replace('_', "."), parts.next()?).parse().ok()
    }

    /// Whether the directory was created by an import, and the volume has not moved since.
    pub fn is_imported(&self) -> bool {
        self.0.contains("@i-")
    }

    /// The creation time and the import's number, which the directories of one attempt of an import
    /// share. `None` if the directory wasn't created by an import.
    pub fn import_attempt(&self) -> Option<&str> {
        if self.is_imported() { self.0.rsplit('.').next() } else { None }
    }

    /// Whether the directory was created by the import with this number.
    pub fn is_from_import(&self, number: u64) -> bool {
        *self == self.for_import(number)
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for VolumeDir {
    type Err = IdError;
    fn from_str(text: &str) -> Result<Self, IdError> {
        // It names a directory, so it must not lead out of its parent.
        let is_fine =
            |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.' | b'@');
        let begins_well = text.bytes().next().is_some_and(|byte| byte.is_ascii_alphanumeric());
        if begins_well && text.len() < 256 && text.bytes().all(is_fine) {
            Ok(VolumeDir(text.into()))
        } else {
            Err(IdError::VolumeDir { text: text.into() })
        }
    }
}

impl fmt::Display for VolumeDir {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

string_conversions!(VolumeDir);

/// A volume as it is stored in the replicated state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Volume {
    pub id: VolumeId,
    /// The node that stores the volume.
    pub node: NodeName,
    /// The volume's directory on its node.
    pub dir: VolumeDir,
    /// The size of the volume's file system, in bytes.
    pub size_bytes: u64,
    /// When the volume was first created, in Unix milliseconds.
    pub created_ms: u64,
    /// Whether a container may have written to the volume. If such a volume is missing, its node
    /// does not create an empty replacement.
    pub used: bool,
    /// The volume's replica, if replication is enabled and a node was found for it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replica: Option<VolumeReplica>,
    /// The volume's last complete replica, kept while its successor `replica` is still being
    /// created on another node. It receives no more volume snapshots.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retired_replica: Option<VolumeReplica>,
    /// At most one for each node that has no other copy.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub bases: Vec<VolumeBase>,
    /// Why the volume's replica is behind or missing. Cleared when the next volume snapshot reaches
    /// the replica.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replication_error: Option<String>,
    /// Incremented each time a task that may write to the volume is placed.
    pub generation: u64,
    /// How much disk capacity the volume reserves on each node that stores it, in bytes.
    pub reserved_bytes: u64,
    /// The node that a user has asked to move the volume to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub destination: Option<NodeName>,
    /// The Compose project of the workload that has, or last had, the volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub project: Option<String>,
    /// Whether the volume is deleted with its task; see [`crate::image_volumes`].
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub ephemeral: bool,
    /// Whether the volume's last workload, which has been deleted, was a daemon. The volume then
    /// stays on its node. Meaningless while it has a workload.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub left_by_daemon: bool,
    /// The node whose data this is, if it may be a daemon's and had to leave that node. Only a
    /// daemon's task on that node gets the volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub displaced_from: Option<NodeName>,
}

impl Volume {
    /// Creates an unused volume without replicas that reserves its full size.
    pub fn new(
        id: VolumeId,
        node: NodeName,
        dir: VolumeDir,
        size_bytes: u64,
        created_ms: u64,
    ) -> Volume {
        Volume {
            id,
            node,
            dir,
            size_bytes,
            created_ms,
            used: false,
            replica: None,
            retired_replica: None,
            bases: Vec::new(),
            replication_error: None,
            generation: 0,
            reserved_bytes: size_bytes,
            destination: None,
            project: None,
            ephemeral: false,
            left_by_daemon: false,
            displaced_from: None,
        }
    }

    /// Whether the volume is ephemeral, and its task won't use it when it starts again: the task
    /// then belongs to another run of its job, or has no such mount.
    pub fn is_obsolete(&self, task: &Task, workload: &Workload) -> bool {
        let is_next_run = workload.spec.kind.is_job() && task.revision != workload.revision;
        let is_mounted = workload.spec.template.volumes().any(|mount| mount.name == self.id.name);
        self.ephemeral && (is_next_run || !is_mounted)
    }

    /// The node on which a daemon's task gets the volume.
    pub fn home(&self) -> &NodeName {
        self.displaced_from.as_ref().unwrap_or(&self.node)
    }

    /// The volume's current replica and the retired one that it is replacing, if they exist.
    pub fn replicas(&self) -> impl Iterator<Item = &VolumeReplica> {
        self.replica.iter().chain(&self.retired_replica)
    }

    /// The directory of the replica or base on `node`, which a migration to that node brings up to
    /// date.
    pub fn copy_on(&self, node: &NodeName) -> Option<&VolumeDir> {
        let replica = self.replicas().find(|replica| replica.node == *node);
        replica.map(|replica| &replica.dir).or_else(|| Some(&self.base_on(node)?.dir))
    }

    /// The base on `node`, if there is one.
    pub fn base_on(&self, node: &NodeName) -> Option<&VolumeBase> {
        self.bases.iter().find(|base| base.node == *node)
    }

    /// The nodes on which the volume reserves disk capacity. An unused base gives way to anything.
    pub fn reserving_nodes(&self) -> impl Iterator<Item = &NodeName> {
        let incoming = self.bases.iter().filter(|base| base.unused_since_ms.is_none());
        [&self.node]
            .into_iter()
            .chain(self.replicas().map(|replica| &replica.node))
            .chain(incoming.map(|base| &base.node))
    }
}

/// A copy that may be incomplete or outdated: one that a migration is making or has left
/// unfinished, or the former copy on a drained node. No task starts from it, but it saves sending
/// the blocks that it has.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeBase {
    /// The node that stores the copy.
    pub node: NodeName,
    /// The copy's directory on its node.
    pub dir: VolumeDir,
    /// In Unix milliseconds. `None` while a migration to the node is undecided.
    pub unused_since_ms: Option<u64>,
}

/// A replica of a volume on another node. It is always crash-consistent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeReplica {
    /// The node that stores the volume replica.
    pub node: NodeName,
    /// The volume replica's directory on its node.
    pub dir: VolumeDir,
    /// When the latest volume snapshot that this replica holds was taken, in Unix milliseconds on
    /// the clock of the volume's node. `None` before the first snapshot.
    pub at_ms: Option<u64>,
    /// Whether the volume replica has every write: its snapshot was taken after the last task that
    /// used the volume had stopped.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub in_sync: bool,
}

/// The label that names the Compose project of a workload.
pub const PROJECT_LABEL: &str = "compose";

/// A complete volume or volume replica, as a node agent finds it on its disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredVolume {
    /// The size of the volume's file system.
    pub size_bytes: u64,
    /// Time of the last write to the volume, in Unix milliseconds on the node's clock.
    pub modified_ms: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volume_ids_round_trip_and_reject_invalid() {
        for text in ["db-0/data", "db-0/data.1", "a-b-22/x", "db-0.shop/data.1"] {
            assert_eq!(text.parse::<VolumeId>().unwrap().to_string(), text);
        }

        for text in [
            "db-0",
            "db/data",
            "db-0/",
            "db-0/da/ta",
            "db-0/data.",
            "db-0/data.x",
            "db-0/..",
            "/data",
        ] {
            assert!(text.parse::<VolumeId>().is_err(), "{text}");
        }
    }

    #[test]
    fn detached_volume_gets_numeric_suffix() {
        let volume: VolumeId = "db-0/data".parse().unwrap();
        let left = volume.detached(2);
        assert_eq!(left.to_string(), "db-0/data.2");
        assert_eq!(left.detached(3).to_string(), "db-0/data.3");
        assert_eq!((volume.is_detached(), left.is_detached()), (false, true));
    }

    #[test]
    fn volume_dir_names_its_volume() {
        for id in ["db-0/data", "db-0.shop/data", "db-0/shop", "db-0.data/1"] {
            let id: VolumeId = id.parse().unwrap();
            assert_eq!(VolumeDir::new(&id.detached(1), 17, Epoch(3)).first_id(), Some(id));
        }
    }

    #[test]
    fn volume_dirs_are_unique() {
        let dir = VolumeDir::new(&"db-0/data".parse().unwrap(), 17, Epoch(3));
        assert_eq!(dir.as_str(), "db-0.data.17@3");
        let moved = dir.for_migration(MigrationId(7));
        assert_eq!(
            (moved.as_str(), moved.for_migration(MigrationId(8)).as_str()),
            ("db-0.data.17@m-7", "db-0.data.17@m-8")
        );
        assert_eq!(moved.as_str().parse(), Ok(moved.clone()));

        for text in ["", "..", ".x", "a/b", "a\0", "ä", &"a".repeat(256)] {
            assert!(text.parse::<VolumeDir>().is_err(), "{text}");
        }
    }
}
