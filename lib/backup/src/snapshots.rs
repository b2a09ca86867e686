//! Backup policy: which volumes are backed up together, whether a backup is due, which backups have
//! expired, and which one to restore. Everything is derived from the restic repository's snapshot
//! list.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Deserializer};

use crate::error::BackupError;

const VOLUME_TAG: &str = "volume=";
const TASK_TAG: &str = "task=";
/// Prefix of the restic tag that holds the creation times of the backed-up volumes. The times
/// distinguish them from other volumes of the same name, including in other clusters.
const LINEAGE_TAG: &str = "made=";
const OWNER_TAG: &str = "owner=";

/// The creation times of volumes in Unix milliseconds, by full name.
pub type Volumes = BTreeMap<String, u64>;

/// Volumes that are backed up together as one restic snapshot: all volumes of a task, or a single
/// volume that isn't attached to a task, such as `db-0/data.1`.
#[derive(Debug, Clone, PartialEq)]
pub struct BackupGroup {
    /// The name by which these volumes are requested from the cluster: their task's name, or the
    /// volume's own if it isn't attached to a task.
    pub name: String,
    pub volumes: Volumes,
    /// The cluster and the schedule that take these backups, or `None` for a user. Retention sees
    /// only the owner's.
    pub owner: Option<String>,
}

/// A backup, as listed by `restic snapshots --json`.
#[derive(Debug, Clone, Deserialize)]
pub struct ResticSnapshot {
    pub id: String,
    pub short_id: String,
    #[serde(rename = "time", deserialize_with = "unix_ms")]
    pub time_ms: u64,
    pub paths: Vec<String>,
    #[serde(default)]
    tags: Vec<String>,
}

/// Retention rules for volume backups. A backup is kept if either rule matches, or if no rule is
/// set.
#[derive(Debug, Clone, Copy)]
pub struct RetentionPolicy {
    pub last: Option<u32>,
    pub within: Option<Duration>,
}

impl RetentionPolicy {
    pub(crate) fn keeps_all(self) -> bool {
        self.last.is_none() && self.within.is_none()
    }
}

impl BackupGroup {
    /// Groups volumes into the sets that are backed up together, and returns the sets that match
    /// the given volume or task names. With no names, returns the volumes of all tasks.
    ///
    /// # Errors
    /// Fails if a name is unknown.
    pub fn select(all: &Volumes, names: &[String]) -> Result<Vec<BackupGroup>, BackupError> {
        let mut groups: BTreeMap<&str, Volumes> = BTreeMap::new();
        for (volume, created_ms) in all {
            let task = volume
                .split_once('/')
                .filter(|(_, name)| !name.contains('.'))
                .map(|(task, _)| task);
            groups.entry(task.unwrap_or(volume)).or_default().insert(volume.clone(), *created_ms);
        }

        let groups = groups.into_iter().map(|(name, volumes)| BackupGroup {
            name: name.into(),
            volumes,
            owner: None,
        });

        let is_wanted = |group: &BackupGroup| match names {
            [] => !group.name.contains('/'),
            names => names.iter().any(|name| group.has(name)),
        };
        let groups: Vec<_> = groups.filter(is_wanted).collect();

        match names.iter().find(|name| !groups.iter().any(|group| group.has(name))) {
            Some(name) => Err(BackupError::Usage(format!(
                "volume {name} not found; run `clusterctl get volumes` to list volumes"
            ))),
            None => Ok(groups),
        }
    }

    /// Whether the group's name still refers to the same volumes in the cluster's current list,
    /// `all`.
    pub(crate) fn is_unchanged_in(&self, all: &Volumes) -> bool {
        let groups = BackupGroup::select(all, std::slice::from_ref(&self.name));
        groups.iter().flatten().any(|group| group.volumes == self.volumes)
    }

    fn has(&self, name: &str) -> bool {
        self.name == name || self.volumes.contains_key(name)
    }

    /// Returns the restic tags that identify the backups of these volumes.
    pub(crate) fn tags(&self) -> Vec<String> {
        let made: Vec<String> = self.volumes.values().map(u64::to_string).collect();
        let volumes = self.volumes.keys().map(|volume| tag_for(volume));
        let task = (!self.name.contains('/')).then(|| tag_for(&self.name));
        let owner = self.owner.as_ref().map(|owner| format!("{OWNER_TAG}{owner}"));

        volumes
            .chain(task)
            .chain(owner)
            .chain([format!("{LINEAGE_TAG}{}", made.join("+"))])
            .collect()
    }

    /// Returns the owner's backups of these volumes, newest first, excluding those of earlier
    /// volumes with the same names.
    fn history<'a>(&self, snapshots: &'a [ResticSnapshot]) -> Vec<&'a ResticSnapshot> {
        let tags = self.tags();
        let is_own = |one: &&ResticSnapshot| {
            one.tag(OWNER_TAG) == self.owner.as_deref()
                && tags.iter().all(|tag| one.tags.contains(tag))
        };
        let mut own: Vec<_> = snapshots.iter().filter(is_own).collect();
        own.sort_by_key(|snapshot| std::cmp::Reverse(snapshot.time_ms));
        own
    }

    /// Returns the time of the latest backup, unless the next one is due. Ignores backups dated in
    /// the future by clock skew.
    pub fn latest_within(
        &self,
        snapshots: &[ResticSnapshot],
        interval: Duration,
        now_ms: u64,
    ) -> Option<u64> {
        let mut times = self.history(snapshots).into_iter().map(|snapshot| snapshot.time_ms);
        times.find(|ms| *ms <= now_ms).filter(|ms| Duration::from_millis(now_ms - ms) < interval)
    }

    /// Returns the backups that the retention policy allows deleting. The newest is always kept. A
    /// backup dated in the future never expires and doesn't count toward `last`.
    pub(crate) fn expired<'a>(
        &self,
        snapshots: &'a [ResticSnapshot],
        keep: RetentionPolicy,
        now_ms: u64,
    ) -> Vec<&'a ResticSnapshot> {
        if keep.keeps_all() {
            return Vec::new();
        }

        let is_old = |snapshot: &&ResticSnapshot| {
            keep.within.is_none_or(|within| {
                Duration::from_millis(now_ms.saturating_sub(snapshot.time_ms)) > within
            })
        };

        let last = usize::try_from(keep.last.unwrap_or(1)).unwrap_or(usize::MAX);
        let past =
            self.history(snapshots).into_iter().filter(|snapshot| snapshot.time_ms <= now_ms);
        past.skip(last).filter(is_old).collect()
    }
}

impl ResticSnapshot {
    /// Returns the names of the volumes in this restic snapshot.
    pub fn volumes(&self) -> Vec<&str> {
        self.tags.iter().filter_map(|tag| tag.strip_prefix(VOLUME_TAG)).collect()
    }

    fn tag(&self, prefix: &str) -> Option<&str> {
        self.tags.iter().find_map(|tag| tag.strip_prefix(prefix))
    }

    fn lineage(&self) -> &str {
        self.tag(LINEAGE_TAG).unwrap_or_default()
    }

    /// Formats this restic snapshot's ID, time and volumes for display.
    pub fn describe(&self) -> String {
        let created = self.lineage().split('+').filter_map(|ms| ms.parse().ok()).max().map(rfc3339);
        let volumes = self.volumes().join(", ");
        let created = created.unwrap_or_default();
        format!("{} of {}: {volumes} (created {created})", self.short_id, rfc3339(self.time_ms))
    }
}

/// Selects the backup of a volume or task to restore: the one matching `id`, or else the latest.
///
/// # Errors
/// Fails if no backup matches. Fails with a list of candidates if `id` matches several, or if
/// several volumes have had the name: after a node is lost, the latest backup may be of the empty
/// volume that replaced the lost one. A future-dated backup also makes the choice ambiguous.
pub fn select_backup<'a>(
    name: &str,
    id: Option<&str>,
    snapshots: &'a [ResticSnapshot],
    now_ms: u64,
) -> Result<&'a ResticSnapshot, BackupError> {
    let tag = tag_for(name);
    let mut found: Vec<_> =
        snapshots.iter().filter(|snapshot| snapshot.tags.contains(&tag)).collect();
    found.retain(|snapshot| id.is_none_or(|id| snapshot.id.starts_with(id)));
    found.sort_by_key(|snapshot| snapshot.time_ms);

    let key = |snapshot: &'a ResticSnapshot| {
        if id.is_some() || snapshot.time_ms > now_ms {
            snapshot.id.as_str()
        } else {
            snapshot.lineage()
        }
    };
    let latest: BTreeMap<&str, &ResticSnapshot> =
        found.into_iter().map(|snapshot| (key(snapshot), snapshot)).collect();

    match latest.into_values().collect::<Vec<_>>()[..] {
        [] => {
            let id = id.map(|id| format!(" {id}")).unwrap_or_default();
            let known: BTreeSet<&str> =
                snapshots.iter().flat_map(ResticSnapshot::volumes).collect();
            let known = known.into_iter().take(10).collect::<Vec<_>>().join(", ");
            let hint =
                if known.is_empty() { known } else { format!("; it has backups of {known}") };
            Err(BackupError::Usage(format!(
                "no backup{id} of {name} found in this repository{hint}"
            )))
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

            Err(BackupError::Usage(format!(
                "cannot select a backup of {name}: multiple {why}. Use --snapshot to choose \
                 one of:\n{}",
                list.join("\n")
            )))
        }
    }
}

fn tag_for(name: &str) -> String {
    format!("{}{name}", if name.contains('/') { VOLUME_TAG } else { TASK_TAG })
}

fn rfc3339(ms: u64) -> String {
    let time = chrono::DateTime::from_timestamp_millis(ms.cast_signed()).unwrap_or_default();
    time.to_rfc3339_opts(chrono::SecondsFormat::Secs, true)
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

    fn group(created_ms: u64) -> BackupGroup {
        let volumes = ["db-0/data", "db-0/wal"].map(|name| (name.into(), created_ms)).into();
        BackupGroup { name: "db-0".into(), volumes, owner: None }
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
        let all = [
            "db-0/data",
            "db-0/data.1",
            "db-0/wal",
            "db-0.shop/data",
            "db-0.shop/data.1",
            "web-0/files",
        ];
        let all = all.map(|name| (name.into(), 1)).into();

        let select = |names: &[&str]| {
            let groups = BackupGroup::select(
                &all,
                &names.iter().map(|name| (*name).into()).collect::<Vec<_>>(),
            );

            let groups: Vec<_> = groups
                .ok()?
                .iter()
                .map(|group| format!("{}:{}", group.name, group.volumes.len()))
                .collect();
            Some(groups.join(" "))
        };
        assert_eq!(select(&[]).unwrap(), "db-0:2 db-0.shop:1 web-0:1");
        assert_eq!(select(&["db-0/wal", "db-0"]).unwrap(), "db-0:2");
        assert_eq!(
            select(&["db-0/data.1", "db-0.shop/data"]).unwrap(),
            "db-0.shop:1 db-0/data.1:1"
        );

        assert_eq!(select(&["db-0/data.1", "db-1/data"]), None);
    }

    #[test]
    fn due_time_follows_latest_past_backup() {
        let snapshots = [snapshot("a", 1, 10), snapshot("b", 1, 16), snapshot("future", 1, 900)];
        let latest = |created_ms, hour| {
            group(created_ms).latest_within(&snapshots, hours(6), hour * HOUR_MS)
        };
        assert_eq!(
            [latest(1, 17), latest(1, 22), latest(1, 99), latest(2, 17)],
            [Some(16 * HOUR_MS), None, None, None]
        );
    }

    #[test]
    fn retention_deletes_only_the_owners_backups() {
        let owners =
            [None, Some("c1/hourly"), Some("c1/hourly.shop"), Some("c1/daily"), Some("c2/hourly")];
        let groups = owners.map(|owner| BackupGroup { owner: owner.map(Into::into), ..group(1) });
        let taken = |group: &BackupGroup| {
            [1, 2].map(|hour| ResticSnapshot { tags: group.tags(), ..snapshot("a", 1, hour) })
        };
        let snapshots: Vec<_> = groups.iter().flat_map(taken).collect();

        for group in groups {
            let expired = group.expired(
                &snapshots,
                RetentionPolicy { last: Some(1), within: None },
                9 * HOUR_MS,
            );

            assert_eq!(
                expired.iter().map(|one| (one.time_ms, &one.tags)).collect::<Vec<_>>(),
                [(HOUR_MS, &group.tags())]
            );
        }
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
        assert!(
            group(1).is_unchanged_in(&group(1).volumes)
                && !group(1).is_unchanged_in(&group(2).volumes)
        );
    }

    #[test]
    fn restore_is_ambiguous_for_reused_name() {
        let snapshots = [snapshot("b1", 1, 2), snapshot("a1", 1, 1), snapshot("empty", 2, 3)];
        let chosen = |name, id, count: usize| {
            select_backup(name, id, &snapshots[..count], 10 * HOUR_MS)
                .map(|one| one.id.as_str())
                .map_err(|e| e.to_string())
        };

        assert_eq!(
            [chosen("db-0/data", None, 2), chosen("db-0", None, 2), chosen("db-0", Some("a"), 3)],
            [Ok("b1"), Ok("b1"), Ok("a1")]
        );

        let asked = chosen("db-0/data", None, 3).unwrap_err();
        assert!(
            asked.contains("b1 of 1970-01-01T02:00")
                && asked.contains("empty of")
                && !asked.contains("a1"),
            "{asked}"
        );

        assert!(chosen("db-1/data", None, 3).unwrap_err().contains("no backup"));
    }
}
