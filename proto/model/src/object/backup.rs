//! Backup schedules: which volumes the cluster backs up, how often, and where to.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::ids::{TaskId, is_label};
use crate::selector::Selector;
use crate::validate::Violations;

const YEAR: Duration = Duration::from_hours(365 * 24);
/// Far longer than a real selector or repository URL.
const TEXT_BYTES_MAX: usize = 1024;
/// How a repository may start. restic's other backends run a program, or read their credentials
/// from a file.
const BACKENDS: [&str; 7] =
    ["/", "s3:", "rest:http://", "rest:https://", "b2:", "azure:", "swift:"];

/// The desired state of a backup schedule.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct BackupScheduleSpec {
    pub repository: String,
    /// The short name of the secret that is restic's environment.
    pub secret: String,
    pub interval: Duration,
    /// Selects workloads by their labels.
    pub selector: Selector,
    pub keep_last: Option<u32>,
    pub keep_within: Option<Duration>,
    pub create_repository: bool,
    pub suspended: bool,
}

/// How a schedule's backups of one task went. Times are in Unix milliseconds.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupResult {
    /// A digest of the spec, the secret and the volumes that the last attempt used.
    pub inputs: u64,
    /// When the last attempt ended.
    pub attempt_ms: u64,
    /// Why the last attempt failed.
    pub error: Option<String>,
    /// When the last stored backup started, or zero.
    pub success_ms: u64,
    /// The repository that has the last stored backup.
    pub repository: String,
    pub size_bytes: u64,
    /// The time of the last [`BackupRun`] that an attempt was made for, or zero.
    pub attempted_run_ms: u64,
    /// The time of the last [`BackupRun`] whose backup is stored, or zero.
    pub stored_run_ms: u64,
    /// Set while a long backup is running.
    pub progress: Option<BackupProgress>,
}

/// How far a running backup has got.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupProgress {
    /// Like [`BackupResult::inputs`]. A change of the inputs cancels the backup.
    pub inputs: u64,
    pub read_bytes: u64,
}

/// A user's latest request to run a schedule now.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupRun {
    /// When the run was requested, in Unix milliseconds. Differs between all runs of a schedule.
    pub requested_ms: u64,
    /// The tasks that the schedule selected then.
    pub tasks: BTreeSet<TaskId>,
}

impl BackupScheduleSpec {
    pub(super) fn check(&self, found: &mut Violations<'_>) {
        if let Some(problem) = repository_problem(&self.repository) {
            found.add("repository", problem);
        }

        found.check(
            is_label(&self.secret),
            "secret",
            "must be the name of a secret in the same namespace, without a dot",
        );

        found.check_duration("interval", self.interval, Duration::from_secs(1)..=YEAR);
        found.check(self.selector.to_string().len() <= TEXT_BYTES_MAX, "selector", "is too long");
        found.check(self.keep_last != Some(0), "keepLast", "must be at least 1");
        if let Some(within) = self.keep_within {
            found.check_duration("keepWithin", within, Duration::from_secs(1)..=100 * YEAR);
        }
    }
}

/// Never quotes the repository, which may contain a password.
fn repository_problem(repository: &str) -> Option<&'static str> {
    if !BACKENDS.iter().any(|start| repository.starts_with(start)) {
        Some(
            "must be an absolute path, or start with s3:, rest:http://, rest:https://, b2:, \
             azure: or swift:",
        )
    } else if repository.contains(['@', '?']) {
        Some("must not contain credentials ('@' or '?'); put them into the secret")
    } else if repository.len() > TEXT_BYTES_MAX
        || !repository.bytes().all(|byte| byte.is_ascii_graphic())
    {
        Some("must be at most 1024 ASCII characters, without spaces")
    } else {
        repository.split('/').any(|part| part == "..").then_some("must not contain `..`")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repository_runs_no_program_and_has_no_credentials() {
        for fine in [
            "/mnt/backup/shop",
            "s3:https://s3.example.com/dray",
            "rest:http://host:8000/",
            "b2:bucket:dray",
        ] {
            assert_eq!(repository_problem(fine), None, "{fine}");
        }

        for refused in [
            "",
            "backup",
            "local:/etc",
            "sftp:host:/dray",
            "rclone:remote:dray",
            "rest:http+unix:///run/socket:/",
            "rest:https://user:password@host/",
            "/mnt/backup/../../etc",
            "/mnt/a\nb",
        ] {
            assert!(repository_problem(refused).is_some(), "{refused}");
        }
    }
}
