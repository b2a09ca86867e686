//! Backup policy: which volumes are backed up together, when the next backup is due, which backups have
//! expired, and which one to restore. Everything is derived from the restic repository's snapshot list, so
//! `volume backup` needs no state across restarts.

use crate::error::UsageError;
use crate::output::text::rfc3339;
use dray_api::Object as _;
use dray_proto::v1::Volume;
use serde::{Deserialize, Deserializer};
use std::collections::BTreeMap;
use std::time::Duration;

const VOLUME_TAG: &str = "volume=";
const TASK_TAG: &str = "task=";
/// Prefix of the restic tag that holds the creation times of the backed-up volumes. The times distinguish
/// them from other volumes of the same name, including in other clusters.
const LINEAGE_TAG: &str = "made=";

/// Volumes that are backed up together as one restic snapshot: all volumes of a task, or a single volume that
/// isn't attached to a task, such as `db-0/data.1`.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct BackupGroup {
    /// The name by which these volumes are requested from the cluster: their task's name, or the volume's own
    /// if it isn't attached to a task.
    pub(super) name: String,
    pub(super) volumes: Vec<Volume>,
}

/// A backup, as listed by `restic snapshots --json`.
#[derive(Debug, Clone, Deserialize)]
pub(super) struct ResticSnapshot {
    pub(super) id: String,
    pub(super) short_id: String,
    #[serde(rename = "time", deserialize_with = "unix_ms")]
    pub(super) time_ms: u64,
    pub(super) paths: Vec<String>,
    #[serde(default)]
    tags: Vec<String>,
}

/// Retention rules for volume backups (`--keep` and `--keep-within`). A backup is kept if either rule
/// matches, or if no rule is set.
#[derive(Debug, Clone, Copy)]
pub(super) struct RetentionPolicy {
    pub(super) last: Option<u32>,
    pub(super) within: Option<Duration>,
}

impl BackupGroup {
    /// Groups volumes into the sets that are backed up together, and returns the sets that match the given
    /// volume or task names, plus an error for each unknown name. With no names, returns the volumes of all
    /// tasks.
    pub(super) fn select(all: &[Volume], names: &[String]) -> (Vec<BackupGroup>, Vec<UsageError>) {
        let mut groups: BTreeMap<&str, Vec<Volume>> = BTreeMap::new();
        for volume in all {
            let task =
                volume.name().split_once('/').filter(|(_, name)| !name.contains('.')).map(|(task, _)| task);
            groups.entry(task.unwrap_or(volume.name())).or_default().push(volume.clone());
        }
        let groups = groups.into_iter().map(|(name, volumes)| BackupGroup { name: name.into(), volumes });
        let is_wanted = |group: &BackupGroup| match names {
            [] => !group.name.contains('/'),
            names => names.iter().any(|name| group.has(name)),
        };
        let groups: Vec<_> = groups.filter(is_wanted).collect();
        let unknown = names.iter().filter(|name| !groups.iter().any(|group| group.has(name)));
        let unknown = unknown
            .map(|name| {
                UsageError(format!("volume {name} not found; run `clusterctl get volumes` to list volumes"))
            })
            .collect();
        (groups, unknown)
    }

    /// Whether the name of this set of volumes to back up still refers to the same volumes in the cluster's
    /// current list, `all`.
    pub(super) fn is_unchanged_in(&self, all: &[Volume]) -> bool {
        let (groups, _) = BackupGroup::select(all, std::slice::from_ref(&self.name));
        groups.iter().any(|group| group.tags() == self.tags())
    }

    fn has(&self, name: &str) -> bool {
        self.name == name || self.volumes.iter().any(|volume| volume.name() == name)
    }

    /// Returns the restic tags that identify the backups of these volumes.
    pub(super) fn tags(&self) -> Vec<String> {
        let made: Vec<String> = self.volumes.iter().map(|volume| volume.created_ms().to_string()).collect();
        let volumes = self.volumes.iter().map(|volume| tag_for(volume.name()));
        let task = (!self.name.contains('/')).then(|| tag_for(&self.name));
        volumes.chain(task).chain([format!("{LINEAGE_TAG}{}", made.join("+"))]).collect()
    }

    /// Returns the backups of these volumes, newest first, excluding those of earlier volumes with the same
    /// names.
    fn history<'a>(&self, snapshots: &'a [ResticSnapshot]) -> Vec<&'a ResticSnapshot> {
        let tags = self.tags();
        let mut own: Vec<_> =
            snapshots.iter().filter(|one| tags.iter().all(|tag| one.tags.contains(tag))).collect();
        own.sort_by_key(|snapshot| std::cmp::Reverse(snapshot.time_ms));
        own
    }

    /// Returns the time until the next backup, or zero if one is due. Ignores backups dated in the future by
    /// clock skew.
    pub(super) fn due_in(&self, snapshots: &[ResticSnapshot], every: Duration, now_ms: u64) -> Duration {
        let age_ms =
            self.history(snapshots).into_iter().find_map(|snapshot| now_ms.checked_sub(snapshot.time_ms));
        age_ms.map_or(Duration::ZERO, |age_ms| every.saturating_sub(Duration::from_millis(age_ms)))
    }

    /// Returns the backups that the retention policy allows deleting. The newest is always kept. A backup
    /// dated in the future never expires and doesn't count toward `--keep`.
    pub(super) fn expired<'a>(
        &self,
        snapshots: &'a [ResticSnapshot],
        keep: RetentionPolicy,
        now_ms: u64,
    ) -> Vec<&'a ResticSnapshot> {
        if keep.last.is_none() && keep.within.is_none() {
            return Vec::new();
        }
        let is_old = |snapshot: &&ResticSnapshot| {
            keep.within
                .is_none_or(|within| Duration::from_millis(now_ms.saturating_sub(snapshot.time_ms)) > within)
        };
        let last = usize::try_from(keep.last.unwrap_or(1)).unwrap_or(usize::MAX);
        let past = self.history(snapshots).into_iter().filter(|snapshot| snapshot.time_ms <= now_ms);
        past.skip(last).filter(is_old).collect()
    }
}

impl ResticSnapshot {
    /// Returns the names of the volumes in this restic snapshot.
    pub(super) fn volumes(&self) -> Vec<&str> {
        self.tags.iter().filter_map(|tag| tag.strip_prefix(VOLUME_TAG)).collect()
    }

    fn lineage(&self) -> &str {
        self.tags.iter().find_map(|tag| tag.strip_prefix(LINEAGE_TAG)).unwrap_or_default()
    }

    /// Formats this restic snapshot's ID, time and volumes for display.
    pub(super) fn describe(&self) -> String {
        let created = self.lineage().split('+').filter_map(|ms| ms.parse().ok()).max().map(rfc3339);
        let (volumes, created) = (self.volumes().join(", "), created.unwrap_or_default());
        format!("{} of {}: {volumes} (created {created})", self.short_id, rfc3339(self.time_ms))
    }
}

/// Selects the backup of a volume or task to restore: the one matching `id`, or else the latest.
///
/// Fails with a list of candidates if several volumes have had the name: after a node is lost, the latest
/// backup may be of the empty volume that replaced the lost one. A future-dated backup also makes the choice
/// ambiguous.
pub(super) fn select_backup<'a>(
    name: &str,
    id: Option<&str>,
    snapshots: &'a [ResticSnapshot],
    now_ms: u64,
) -> Result<&'a ResticSnapshot, UsageError> {
    let tag = tag_for(name);
    let mut found: Vec<_> = snapshots.iter().filter(|snapshot| snapshot.tags.contains(&tag)).collect();
    found.retain(|snapshot| id.is_none_or(|id| snapshot.id.starts_with(id)));
    found.sort_by_key(|snapshot| snapshot.time_ms);
    let key = |snapshot: &'a ResticSnapshot| {
        if id.is_some() || snapshot.time_ms > now_ms { snapshot.id.as_str() } else { snapshot.lineage() }
    };
    let latest: BTreeMap<&str, &ResticSnapshot> =
        found.into_iter().map(|snapshot| (key(snapshot), snapshot)).collect();
    match latest.into_values().collect::<Vec<_>>()[..] {
        [] => {
            let id = id.map(|id| format!(" {id}")).unwrap_or_default();
            Err(UsageError(format!("no backup{id} of {name} found in this repository")))
        }
        [only] => Ok(only),
        ref several => {
            let list: Vec<String> =
                several.iter().map(|snapshot| format!("  {}", snapshot.describe())).collect();
            let why = if id.is_some() {
                "backups match this ID prefix"
            } else {
                "volumes have had this name, or a backup is dated in the future"
            };
            Err(UsageError(format!(
                "cannot select a backup of {name}: multiple {why}. Use --snapshot to choose one of:\n{}",
                list.join("\n")
            )))
        }
    }
}

fn tag_for(name: &str) -> String {
    format!("{}{name}", if name.contains('/') { VOLUME_TAG } else { TASK_TAG })
}

fn unix_ms<'de, D: Deserializer<'de>>(from: D) -> Result<u64, D::Error> {
    let time = chrono::DateTime::parse_from_rfc3339(&String::deserialize(from)?)
        .map_err(serde::de::Error::custom)?;
    Ok(u64::try_from(time.timestamp_millis()).unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR_MS: u64 = 3_600_000;

    fn volume(name: &str, created_ms: u64) -> Volume {
        let mut volume = Volume::named(name);
        volume.metadata_mut().created_at = dray_proto::time::from_ms(created_ms);
        volume
    }

    fn group(created_ms: u64) -> BackupGroup {
        BackupGroup {
            name: "db-0".into(),
            volumes: vec![volume("db-0/data", created_ms), volume("db-0/wal", created_ms)],
        }
    }

    fn snapshot(id: &str, created_ms: u64, hour: u64) -> ResticSnapshot {
        ResticSnapshot {
            id: id.into(),
            short_id: id.into(),
            time_ms: hour * HOUR_MS,
            paths: vec![],
            tags: group(created_ms).tags(),
        }
    }

    fn hours(count: u64) -> Duration {
        Duration::from_millis(count * HOUR_MS)
    }

    #[test]
    fn groups_volumes_by_task() {
        let all = ["db-0/data", "db-0/data.1", "db-0/wal", "web-0/files"].map(|name| volume(name, 1));
        let select = |names: &[&str]| {
            let (groups, unknown) =
                BackupGroup::select(&all, &names.iter().map(|name| (*name).into()).collect::<Vec<_>>());
            let groups: Vec<_> =
                groups.iter().map(|group| format!("{}:{}", group.name, group.volumes.len())).collect();
            (groups.join(" "), unknown.len())
        };
        assert_eq!(select(&[]), ("db-0:2 web-0:1".into(), 0));
        assert_eq!(select(&["db-0/wal", "db-0"]), ("db-0:2".into(), 0));
        assert_eq!(select(&["db-0/data.1", "db-1/data"]), ("db-0/data.1:1".into(), 1));
    }

    #[test]
    fn due_time_follows_latest_past_backup() {
        let snapshots = [snapshot("a", 1, 10), snapshot("b", 1, 16), snapshot("future", 1, 900)];
        let due_in = |created_ms, hour| group(created_ms).due_in(&snapshots, hours(6), hour * HOUR_MS);
        assert_eq!(
            [due_in(1, 17), due_in(1, 22), due_in(1, 99), due_in(2, 17)],
            [hours(5), hours(0), hours(0), hours(0)]
        );
    }

    #[test]
    fn expires_by_age_and_count_per_lineage() {
        let snapshots =
            [snapshot("lost", 0, 0), snapshot("a", 1, 1), snapshot("b", 1, 8), snapshot("c", 1, 9)];
        let expired = |last, within: Option<u64>, hour| {
            let found = group(1).expired(
                &snapshots,
                RetentionPolicy { last, within: within.map(hours) },
                hour * HOUR_MS,
            );
            found.iter().map(|snapshot| snapshot.id.as_str()).collect::<String>()
        };
        assert_eq!(expired(None, None, 10), "");
        assert_eq!(expired(Some(1), None, 10), "ba");
        assert_eq!(expired(None, Some(5), 10), "a");
        assert_eq!(expired(Some(1), Some(20), 10), "");
        assert_eq!(expired(Some(2), Some(5), 999), "a");
        assert_eq!(expired(None, Some(5), 999), "ba");
    }

    #[test]
    fn future_backup_displaces_no_other() {
        let snapshots = [snapshot("new", 1, 9), snapshot("future", 1, 900)];
        assert!(
            group(1)
                .expired(&snapshots, RetentionPolicy { last: Some(1), within: None }, 10 * HOUR_MS)
                .is_empty()
        );
        assert!(select_backup("db-0", None, &snapshots, 10 * HOUR_MS).is_err());
    }

    #[test]
    fn detects_replaced_volumes() {
        assert!(group(1).is_unchanged_in(&group(1).volumes) && !group(1).is_unchanged_in(&group(2).volumes));
    }

    #[test]
    fn restore_is_ambiguous_for_reused_name() {
        let snapshots = [snapshot("b1", 1, 2), snapshot("a1", 1, 1), snapshot("empty", 2, 3)];
        let chosen = |name, id, count: usize| {
            select_backup(name, id, &snapshots[..count], 10 * HOUR_MS)
                .map(|one| one.id.as_str())
                .map_err(|e| e.0)
        };
        assert_eq!(
            [chosen("db-0/data", None, 2), chosen("db-0", None, 2), chosen("db-0", Some("a"), 3)],
            [Ok("b1"), Ok("b1"), Ok("a1")]
        );
        let asked = chosen("db-0/data", None, 3).unwrap_err();
        assert!(
            asked.contains("b1 of 1970-01-01T02:00") && asked.contains("empty of") && !asked.contains("a1"),
            "{asked}"
        );
        assert!(chosen("db-1/data", None, 3).unwrap_err().contains("no backup"));
    }
}
