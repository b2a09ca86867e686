//! Volumes: what tasks must not lose.
//!
//! A volume belongs to one slot of a workload, such as `db-0/data`, and not to a task or a revision. It is there before the
//! task runs and after the task has gone. The node that has it is the only one where the task can be started.

use crate::ids::{Epoch, IdError, MigrationId, NodeName, TaskId, is_label};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;

/// `<task>/<name>`, for instance `db-0/data`. A volume that was left behind has a number behind its name: `db-0/data.1`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct VolumeId {
    /// The slot that it belongs to, named like the slot's task.
    pub task: TaskId,
    /// Its name in the workload's template.
    pub name: String,
}

impl VolumeId {
    /// The name that a volume gets when its slot goes on without it.
    #[must_use]
    pub fn left_behind(&self, number: u32) -> VolumeId {
        VolumeId { task: self.task.clone(), name: format!("{}.{number}", self.base_name()) }
    }

    /// The name without the number of a volume that was left behind.
    pub fn base_name(&self) -> &str {
        self.name.split_once('.').map_or(&self.name, |(name, _)| name)
    }

    /// The number of a volume that was left behind. Volumes that were left behind together have the same number.
    pub fn number(&self) -> Option<&str> {
        self.name.split_once('.').map(|(_, number)| number)
    }

    /// Whether the slot goes on without this volume.
    pub fn is_left_behind(&self) -> bool {
        self.name.contains('.')
    }
}

impl FromStr for VolumeId {
    type Err = IdError;
    fn from_str(text: &str) -> Result<Self, IdError> {
        let bad = || IdError::Volume { text: text.into() };
        let (task, name) = text.split_once('/').ok_or_else(bad)?;
        let (label, number) = name.split_once('.').unwrap_or((name, "0"));
        if !is_label(label) || number.is_empty() || !number.bytes().all(|byte| byte.is_ascii_digit()) {
            return Err(bad());
        }
        Ok(VolumeId { task: task.parse().map_err(|_| bad())?, name: name.into() })
    }
}

impl fmt::Display for VolumeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&format!("{}/{}", self.task, self.name))
    }
}

impl TryFrom<String> for VolumeId {
    type Error = IdError;
    fn try_from(text: String) -> Result<Self, IdError> {
        text.parse()
    }
}

impl From<VolumeId> for String {
    fn from(id: VolumeId) -> String {
        id.to_string()
    }
}

/// The name of the directory with a volume on a node's disk, for instance `db-0.data.1766289600123@3`.
///
/// No two volumes of any cluster have the same, and neither do two copies of one volume: behind the `@` stands the epoch or
/// the migration by which the copy came to its node. So an order to remove a directory can't hit another one that came later.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct VolumeDir(String);

impl VolumeDir {
    /// The directory of a volume that is made at a time, in Unix milliseconds, for a task's epoch.
    pub fn new(volume: &VolumeId, made_ms: u64, epoch: Epoch) -> VolumeDir {
        VolumeDir(format!("{}.{}.{made_ms}@{epoch}", volume.task, volume.name))
    }

    /// The directory on the target of a migration.
    #[must_use]
    pub fn moved(&self, migration: MigrationId) -> VolumeDir {
        let volume = self.0.split('@').next().unwrap_or_default();
        VolumeDir(format!("{volume}@{migration}"))
    }

    /// The directory of a second copy that an entry of the log asks for.
    #[must_use]
    pub fn copied(&self, entry: u64) -> VolumeDir {
        let volume = self.0.split('@').next().unwrap_or_default();
        VolumeDir(format!("{volume}@c-{entry}"))
    }

    /// The directory of a volume that a user imports; the number is another one each time.
    #[must_use]
    pub fn imported(&self, number: u64) -> VolumeDir {
        let volume = self.0.split('@').next().unwrap_or_default();
        VolumeDir(format!("{volume}@i-{number}"))
    }

    /// The volume that this directory was made for. The volume may have had other names since.
    pub fn first_id(&self) -> Option<VolumeId> {
        let mut parts = self.0.split('.');
        format!("{}/{}", parts.next()?, parts.next()?).parse().ok()
    }

    /// Whether a user has imported this copy, and it was never moved since.
    pub fn is_imported(&self) -> bool {
        self.0.contains("@i-")
    }

    /// The name as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for VolumeDir {
    type Err = IdError;
    fn from_str(text: &str) -> Result<Self, IdError> {
        // It names a directory, so it must not lead out of its parent.
        let is_fine = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.' | b'@');
        let begins_well = text.bytes().next().is_some_and(|byte| byte.is_ascii_alphanumeric());
        match begins_well && text.len() < 256 && text.bytes().all(is_fine) {
            true => Ok(VolumeDir(text.into())),
            false => Err(IdError::VolumeDir { text: text.into() }),
        }
    }
}

impl fmt::Display for VolumeDir {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

impl TryFrom<String> for VolumeDir {
    type Error = IdError;
    fn try_from(text: String) -> Result<Self, IdError> {
        text.parse()
    }
}

impl From<VolumeDir> for String {
    fn from(dir: VolumeDir) -> String {
        dir.0
    }
}

/// A volume as the cluster keeps it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Volume {
    /// Its name.
    pub id: VolumeId,
    /// The node that has it.
    pub node: NodeName,
    /// Where it is on that node's disk.
    pub dir: VolumeDir,
    /// The size of its file system, in bytes.
    pub size_bytes: u64,
    /// When it was first made, in Unix milliseconds.
    pub created_ms: u64,
    /// Whether a container may have written to it. If its node can't find it then, the node doesn't make an empty one
    /// in its place.
    pub used: bool,
    /// The second copy, if one is wanted and a node was found for it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copy: Option<VolumeCopy>,
    /// The last complete replica, while `copy` is still being created on another node. It receives no more snapshots.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retired_replica: Option<VolumeCopy>,
    /// Why the replica is behind or missing. Cleared by the next snapshot that arrives.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replication_error: Option<String>,
    /// Rises each time a task is placed on the volume, and so may write to it.
    pub generation: u64,
    /// What the volume counts for in the disk capacity of each node that holds it, in bytes.
    pub reserved_bytes: u64,
    /// The node that a user has asked to move the volume to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub destination: Option<NodeName>,
    /// The Compose project whose workload last used the volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub project: Option<String>,
}

impl Volume {
    /// A volume without replicas, whose whole size is reserved, and to which nothing has been written.
    pub fn new(id: VolumeId, node: NodeName, dir: VolumeDir, size_bytes: u64, created_ms: u64) -> Volume {
        Volume {
            id,
            node,
            dir,
            size_bytes,
            created_ms,
            used: false,
            copy: None,
            retired_replica: None,
            replication_error: None,
            generation: 0,
            reserved_bytes: size_bytes,
            destination: None,
            project: None,
        }
    }

    /// The current replica and the retired one, as far as they exist.
    pub fn replicas(&self) -> impl Iterator<Item = &VolumeCopy> {
        self.copy.iter().chain(&self.retired_replica)
    }
}

/// A second copy of a volume. It always is a whole state: one that a power cut could have left.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeCopy {
    /// The node that keeps it.
    pub node: NodeName,
    /// Where it is on that node's disk.
    pub dir: VolumeDir,
    /// Of when it is, in Unix milliseconds by the clock of the node with the volume. There is nothing yet if not set.
    pub at_ms: Option<u64>,
    /// Whether the replica has every write: its snapshot was taken after the last task had stopped.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub in_sync: bool,
}

/// The label that names the Compose project of a workload.
pub const PROJECT_LABEL: &str = "compose";

/// A complete volume or replica, as an agent finds it on its disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredVolume {
    /// The size of its file system.
    pub size_bytes: u64,
    /// When it was last written, in Unix milliseconds by its node's clock.
    pub modified_ms: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_of_volumes_round_trip_or_are_refused() {
        for text in ["db-0/data", "db-0/data.1", "a-b-22/x"] {
            assert_eq!(text.parse::<VolumeId>().unwrap().to_string(), text);
        }
        for text in
            ["db-0", "db/data", "db-0/", "db-0/da/ta", "db-0/data.", "db-0/data.x", "db-0/..", "/data"]
        {
            assert!(text.parse::<VolumeId>().is_err(), "{text}");
        }
    }

    #[test]
    fn a_volume_that_is_left_behind_keeps_its_name_and_gets_a_number() {
        let volume: VolumeId = "db-0/data".parse().unwrap();
        let left = volume.left_behind(2);
        assert_eq!(left.to_string(), "db-0/data.2");
        assert_eq!(left.left_behind(3).to_string(), "db-0/data.3");
        assert_eq!((volume.is_left_behind(), left.is_left_behind()), (false, true));
    }

    #[test]
    fn each_copy_of_a_volume_has_a_directory_of_its_own() {
        let dir = VolumeDir::new(&"db-0/data".parse().unwrap(), 17, Epoch(3));
        assert_eq!(dir.as_str(), "db-0.data.17@3");
        let moved = dir.moved(MigrationId(7));
        assert_eq!(
            (moved.as_str(), moved.moved(MigrationId(8)).as_str()),
            ("db-0.data.17@m-7", "db-0.data.17@m-8")
        );
        assert_eq!(moved.as_str().parse(), Ok(moved.clone()));
        for text in ["", "..", ".x", "a/b", "a\0", "ä", &"a".repeat(256)] {
            assert!(text.parse::<VolumeDir>().is_err(), "{text}");
        }
    }
}
