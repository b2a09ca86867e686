//! Rolling updates and revision history.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::duration;
use crate::ids::TaskId;

/// Number of revisions kept in a workload's history. The default of Kubernetes'
/// `revisionHistoryLimit`.
pub const REVISIONS_KEPT: usize = 10;

/// Rolling update settings: how a workload's tasks are replaced with those of a new revision.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct UpdatePolicy {
    pub order: UpdateOrder,
    /// How many tasks a rolling update may make unavailable at once. With
    /// [`UpdateOrder::StartFirst`], the number of surge tasks instead.
    pub parallelism: u32,
    /// How long a new task must stay ready, without a restart, before the next one is replaced.
    #[serde(with = "duration")]
    pub min_ready: Duration,
    /// How long a new task may take to become ready.
    #[serde(with = "duration")]
    pub progress_deadline: Duration,
    /// What a rolling update does if a task of the new revision fails.
    pub on_failure: OnFailure,
}

impl Default for UpdatePolicy {
    fn default() -> Self {
        UpdatePolicy {
            order: UpdateOrder::default(),
            parallelism: 1,
            min_ready: Duration::from_secs(10),
            progress_deadline: Duration::from_secs(600),
            on_failure: OnFailure::default(),
        }
    }
}

/// Whether a rolling update stops an old task before or after its replacement is ready.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum UpdateOrder {
    /// Stop the old task, then start its replacement under the same task name.
    #[default]
    StopFirst,
    /// Run surge tasks in addition to the replicas for the duration of the update.
    StartFirst,
}

/// What happens if a task of a new revision fails.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum OnFailure {
    /// Roll back to the previous revision, but pause if the new one may have written data. This
    /// stands for a manifest without `onFailure`.
    #[default]
    Rollback,
    /// Pause the update until a user intervenes.
    Pause,
    /// Roll back, also onto data that the new revision has written.
    AlwaysRollback,
}

/// The state of a rolling update in progress.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Rollout {
    /// The revision to roll back to if the update fails. `None` if no revision has worked yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from: Option<u64>,
    /// When the rolling update started or was last resumed, in Unix milliseconds on the schedulers'
    /// clock. Task failures before this time are ignored.
    pub since_ms: u64,
    /// Whether the update is paused until a user resumes it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub paused: bool,
    /// Number of surge tasks that run in addition to the replicas during the update.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub surge: u32,
    /// Whether a revision after `from` has run with a writable, declared volume or host path.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub has_written: bool,
}

/// The history entry for one revision of a workload's template.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Revision {
    /// When the revision was created, in Unix milliseconds.
    pub created_ms: u64,
    pub origin: RevisionOrigin,
    /// The main container's image, as the user wrote it.
    pub image: String,
    /// Image references of the sidecars and init containers, as the user wrote them, by container
    /// name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub secondary_images: BTreeMap<String, String>,
    /// Why the rollout of this revision failed, if it did.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<TaskFailure>,
}

/// What caused a workload revision to be created.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum RevisionOrigin {
    /// A user changed the template.
    Apply,
    /// A user requested a rolling restart.
    Restart,
    /// A user rolled back to an earlier revision.
    Undo {
        /// The revision that the user rolled back to.
        to: u64,
    },
    /// An update failed and was rolled back automatically.
    Rollback {
        /// The revision that the workload was rolled back to.
        to: u64,
    },
}

/// The task failure that caused a rollout or a job run to fail.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct TaskFailure {
    /// The task that failed.
    pub task: TaskId,
    /// Human-readable reason for the task's failure.
    pub reason: String,
    /// The task's last log lines, if they could be read.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub last_logs: String,
}
