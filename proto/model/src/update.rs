//! How a workload's tasks are replaced by those of a new revision, and what is remembered of each revision.

use crate::duration;
use crate::ids::TaskId;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::Duration;

/// How many revisions of a workload are remembered.
pub const REVISIONS_KEPT: usize = 10;

/// How a workload's tasks are replaced by those of a new revision.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct UpdatePolicy {
    /// Whether an old task ends before or after a new one is ready.
    pub order: Order,
    /// How many tasks may be missing at a time because of the update; with [`Order::StartFirst`], how many more there are.
    pub parallelism: u32,
    /// How long a new task must have been ready, without a restart, before the next one is replaced.
    #[serde(with = "duration")]
    pub min_ready: Duration,
    /// How long a new task may take to be ready.
    #[serde(with = "duration")]
    pub progress_deadline: Duration,
    /// What happens if a new task fails.
    pub on_failure: OnFailure,
}

impl Default for UpdatePolicy {
    fn default() -> Self {
        UpdatePolicy {
            order: Order::default(),
            parallelism: 1,
            min_ready: Duration::from_secs(10),
            progress_deadline: Duration::from_secs(600),
            on_failure: OnFailure::default(),
        }
    }
}

impl UpdatePolicy {
    /// Whether the user chose nothing.
    pub fn is_default(&self) -> bool {
        *self == UpdatePolicy::default()
    }
}

/// Whether an old task ends before or after a new one is ready.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Order {
    /// A task ends, and is started anew in its place.
    #[default]
    StopFirst,
    /// The workload has more tasks as long as the update goes on.
    StartFirst,
}

/// What happens if a task of a new revision fails.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum OnFailure {
    /// The revision before comes back.
    #[default]
    Rollback,
    /// Nothing more is replaced until a user says what to do.
    Pause,
}

/// An update that is under way.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Rollout {
    /// The revision that comes back if the new one fails. `None`: none that has worked.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from: Option<u64>,
    /// When it began, or was last let go on, by the schedulers' clock in Unix milliseconds. What failed before doesn't count.
    pub since_ms: u64,
    /// Whether nothing is replaced until a user says so.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub paused: bool,
    /// How many tasks there are beside the replicas as long as it goes on.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub extra: u32,
}

/// What is remembered of one revision of a workload's template.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Revision {
    /// When it was made, in Unix milliseconds.
    pub created_ms: u64,
    /// What made it.
    pub origin: Origin,
    /// Its image, as the user wrote it.
    pub image: String,
    /// The images of the containers beside the main one, as the user wrote them, by the containers' names.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub companion_images: BTreeMap<String, String>,
    /// Why it was given up.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<Failure>,
}

/// What made a revision.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Origin {
    /// A user changed the template.
    Apply,
    /// A user had all tasks replaced.
    Restart,
    /// A user went back to an earlier revision.
    Undo {
        /// Which.
        to: u64,
    },
    /// An update failed, and the revision before came back.
    Rollback {
        /// Which.
        to: u64,
    },
}

/// Why a revision was given up.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Failure {
    /// The task that failed.
    pub task: TaskId,
    /// How, for a person.
    pub why: String,
    /// The last lines that the task has printed, if they could be read.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub said: String,
}
