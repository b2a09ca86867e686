//! Backup policy: whether a backup is due, which backups have expired, and which one to restore.
//! Everything is derived from the restic repository's snapshot list.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Deserializer};

const VOLUME_TAG: &str = "volume=";
const TASK_TAG: &str = "task=";
/// Prefix of the restic tag that holds the creation times of the backed-up volumes. The times
/// distinguish them from other volumes of the same name, including in other clusters.
const LINEAGE_TAG: &str = "made=";
const OWNER_TAG: &str = "owner=";
const RUN_TAG: &str = "run=";

/// The start of the last year that RFC 3339 can represent, in Unix milliseconds. Anybody who can
/// write to a repository chooses the times in it.
const TIME_MS_MAX: u64 = 253_370_764_800_000;
/// How many digits of an ID restic shows.
const SHORT_ID_LEN: usize = 8;

/// The creation times of volumes in Unix milliseconds, by full name.
pub type Volumes = BTreeMap<String, u64>;

/// The volumes of one task, which are backed up together as one restic snapshot.
#[derive(Debug, Clone, PartialEq)]
pub struct BackupGroup {
    pub task: String,
    pub volumes: Volumes,
    /// The cluster and the schedule that take these backups. Retention sees only the owner's.
    pub owner: String,
    /// When a user requested the backup that is being taken, if one did.
    pub run_ms: Option<u64>,
}

/// A backup, as listed by `restic snapshots --json`.
#[derive(Debug, Clone, Deserialize)]
pub struct ResticSnapshot {
    pub id: String,
    #[serde(rename = "time", deserialize_with = "unix_ms")]
    pub time_ms: u64,
    #[serde(default)]
    tags: Vec<String>,
}

/// Why no backup can be selected for a restore.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum SelectError {
    #[error("{0}")]
    NotFound(String),
    #[error("{0}")]
    Ambiguous(String),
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
    /// Returns the restic tags of a new backup.
    pub(crate) fn tags(&self) -> Vec<String> {
        let mut tags = self.common_tags();
        tags.extend(self.run_ms.map(run_tag));
        tags
    }

    /// Returns the restic tags that all of the owner's backups of these volumes have.
    fn common_tags(&self) -> Vec<String> {
        let made: Vec<String> = self.volumes.values().map(u64::to_string).collect();
        let mut tags: Vec<String> = self.volumes.keys().map(|volume| tag_for(volume)).collect();
        tags.push(tag_for(&self.task));
        tags.push(format!("{OWNER_TAG}{}", self.owner));
        tags.push(format!("{LINEAGE_TAG}{}", made.join("+")));
        tags
    }

    /// Returns the owner's backups of these volumes, newest first, excluding those of earlier
    /// volumes with the same names.
    fn history<'a>(&self, snapshots: &'a [ResticSnapshot]) -> Vec<&'a ResticSnapshot> {
        let tags = self.common_tags();
        let is_own = |one: &&ResticSnapshot| tags.iter().all(|tag| one.tags.contains(tag));
        let mut own: Vec<_> = snapshots.iter().filter(is_own).collect();
        own.sort_by_key(|snapshot| std::cmp::Reverse(snapshot.time_ms));
        own
    }

    /// Returns the time of a backup that makes a new one unnecessary: the one of the requested run,
    /// or else the latest within `interval`. A backup dated in the future by clock skew is not the
    /// latest.
    pub fn sufficient_backup_ms(
        &self,
        snapshots: &[ResticSnapshot],
        interval: Duration,
        now_ms: u64,
    ) -> Option<u64> {
        let mut history = self.history(snapshots).into_iter();
        if let Some(tag) = self.run_ms.map(run_tag) {
            return history.find(|one| one.tags.contains(&tag)).map(|one| one.time_ms);
        }

        let latest_ms = history.map(|snapshot| snapshot.time_ms).find(|ms| *ms <= now_ms);
        latest_ms.filter(|ms| Duration::from_millis(now_ms - ms) < interval)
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

        let keep_count = usize::try_from(keep.last.unwrap_or(1)).unwrap_or(usize::MAX);
        let past =
            self.history(snapshots).into_iter().filter(|snapshot| snapshot.time_ms <= now_ms);
        past.skip(keep_count).filter(is_old).collect()
    }
}

impl ResticSnapshot {
    /// Returns the name of the task that was backed up. Like all tags, it may be forged.
    pub fn task(&self) -> &str {
        self.tag(TASK_TAG).unwrap_or_default()
    }

    /// Returns when the newest of the volumes was created, in Unix milliseconds, or zero.
    pub fn volumes_created_ms(&self) -> u64 {
        let times = self.lineage().split('+').filter_map(|ms| ms.parse::<u64>().ok());
        times.max().unwrap_or_default().min(TIME_MS_MAX)
    }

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

    fn describe(&self) -> String {
        let id = self.id.get(..SHORT_ID_LEN).unwrap_or(&self.id);
        let created = rfc3339(self.volumes_created_ms());
        format!("{id} of {} (volumes created {created})", rfc3339(self.time_ms))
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
) -> Result<&'a ResticSnapshot, SelectError> {
    let tag = tag_for(name);
    let mut oldest_first: Vec<_> =
        snapshots.iter().filter(|snapshot| snapshot.tags.contains(&tag)).collect();
    oldest_first.retain(|snapshot| id.is_none_or(|id| snapshot.id.starts_with(id)));
    oldest_first.sort_by_key(|snapshot| snapshot.time_ms);

    // Backups with the same key are one choice, for which the latest stands. The key is normally
    // the lineage, which tells apart the volumes that have had this name. A backup that matches
    // `id`, or is dated in the future, is a choice of its own.
    let choice_key = |snapshot: &'a ResticSnapshot| {
        if id.is_some() || snapshot.time_ms > now_ms {
            snapshot.id.as_str()
        } else {
            snapshot.lineage()
        }
    };
    let mut latest_by_choice = BTreeMap::new();
    for snapshot in oldest_first {
        latest_by_choice.insert(choice_key(snapshot), snapshot);
    }

    let choices: Vec<&ResticSnapshot> = latest_by_choice.into_values().collect();
    match choices[..] {
        [] => Err(not_found(name, id, snapshots)),
        [only] => Ok(only),
        _ => Err(ambiguous(name, id, &choices)),
    }
}

fn not_found(name: &str, id: Option<&str>, snapshots: &[ResticSnapshot]) -> SelectError {
    let id = id.map(|id| format!(" {id}")).unwrap_or_default();
    let known: BTreeSet<&str> = snapshots.iter().flat_map(ResticSnapshot::volumes).collect();
    let examples = known.into_iter().take(10).collect::<Vec<_>>().join(", ");
    let hint = if examples.is_empty() {
        String::new()
    } else {
        format!(
            "; it has backups of {examples}. `clusterctl volume list-backups SCHEDULE` shows the \
             IDs for --backup. To restore for another task, name the one that was backed up, and \
             add `--as TASK`"
        )
    };

    SelectError::NotFound(format!("no backup{id} of {name} found in this repository{hint}"))
}

fn ambiguous(name: &str, id: Option<&str>, choices: &[&ResticSnapshot]) -> SelectError {
    let list: Vec<String> =
        choices.iter().map(|snapshot| format!("  {}", snapshot.describe())).collect();
    let why = if id.is_some() {
        "backups match this ID prefix"
    } else {
        "volumes have had this name, or a backup is dated in the future"
    };

    SelectError::Ambiguous(format!(
        "cannot select a backup of {name}: multiple {why}. Choose one with `--backup ID`:\n{}",
        list.join("\n")
    ))
}

fn tag_for(name: &str) -> String {
    format!("{}{name}", if name.contains('/') { VOLUME_TAG } else { TASK_TAG })
}

fn run_tag(run_ms: u64) -> String {
    format!("{RUN_TAG}{run_ms}")
}

fn rfc3339(ms: u64) -> String {
    jiff::Timestamp::from_second((ms / 1000).cast_signed())
        .unwrap_or(jiff::Timestamp::UNIX_EPOCH)
        .to_string()
}

fn unix_ms<'de, D: Deserializer<'de>>(from: D) -> Result<u64, D::Error> {
    let text = String::deserialize(from)?;
    // jiff's range ends a day before that of RFC 3339.
    if text.starts_with("9999-") {
        return Ok(TIME_MS_MAX);
    }

    let time: jiff::Timestamp = text.parse().map_err(serde::de::Error::custom)?;
    Ok(u64::try_from(time.as_millisecond()).unwrap_or(0).min(TIME_MS_MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR_MS: u64 = 3_600_000;

    fn group(created_ms: u64) -> BackupGroup {
        let volumes = ["db-0/data", "db-0/wal"].map(|name| (name.into(), created_ms)).into();
        BackupGroup { task: "db-0".into(), volumes, owner: "c1/hourly".into(), run_ms: None }
    }

    fn snapshot(id: &str, created_ms: u64, hour: u64) -> ResticSnapshot {
        ResticSnapshot { id: id.into(), time_ms: hour * HOUR_MS, tags: group(created_ms).tags() }
    }

    fn hours(count: u64) -> Duration {
        Duration::from_millis(count * HOUR_MS)
    }

    #[test]
    fn requested_run_takes_exactly_one_backup() {
        let run = |run_ms| BackupGroup { run_ms: Some(run_ms), ..group(1) };
        let requested = ResticSnapshot { tags: run(5).tags(), ..snapshot("a", 1, 1) };
        let snapshots = [requested, snapshot("b", 1, 2)];
        let existing = |run_ms| run(run_ms).sufficient_backup_ms(&snapshots, hours(6), 3 * HOUR_MS);
        assert_eq!([existing(5), existing(6)], [Some(HOUR_MS), None]);

        let keep = RetentionPolicy { last: Some(1), within: None };
        assert_eq!(run(6).expired(&snapshots, keep, 3 * HOUR_MS)[0].id, "a");
    }

    #[test]
    fn due_time_follows_latest_past_backup() {
        let snapshots = [snapshot("a", 1, 10), snapshot("b", 1, 16), snapshot("future", 1, 900)];
        let latest = |created_ms, hour| {
            group(created_ms).sufficient_backup_ms(&snapshots, hours(6), hour * HOUR_MS)
        };
        assert_eq!(
            [latest(1, 17), latest(1, 22), latest(1, 99), latest(2, 17)],
            [Some(16 * HOUR_MS), None, None, None]
        );
    }

    #[test]
    fn retention_deletes_only_the_owners_backups() {
        let owners = ["c1/hourly", "c1/hourly.shop", "c1/daily", "c2/hourly"];
        let groups = owners.map(|owner| BackupGroup { owner: owner.into(), ..group(1) });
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
                && asked.contains("--backup ID")
                && !asked.contains("a1"),
            "{asked}"
        );

        let missing = chosen("db-1/data", None, 3).unwrap_err();
        assert!(missing.contains("no backup") && missing.contains("--as TASK"), "{missing}");
    }
}
