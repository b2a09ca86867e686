//! Checks what the types of a received message don't guarantee. Names, addresses and enums are
//! valid by construction. A node may be hostile, so free-form text and lists that would reach the
//! replicated state are truncated.

use std::collections::BTreeMap;

use dray_model::address::OffsetRange;
use dray_model::assignment::{
    Assignment, AssignmentDiff, CheckpointAssignment, CheckpointEvent, ImageAssignment,
    MigrationAssignment, ReplicationOutcome, TaskAssignment, TaskReport,
};
use dray_model::checkpoint::CheckpointFile;
use dray_model::event::shorten;
use dray_model::ids::is_label;
use dray_model::migration::Milestone;
use dray_model::multi_container::CONTAINERS_MAX;
use dray_model::task::Migratability;
use dray_model::usage::NodeUsage;
use dray_model::validate::{CPU_MAX, MEMORY_MAX};
use dray_model::{CheckpointName, MigrationId, TaskId, Template};

use crate::convert::ValidationError;
use crate::messages::{AgentMessage, Hello, Report, SchedulerMessage, StoredCheckpoint};

/// Maximum number of a node's addresses that the cluster records. Far more than an ordinary machine
/// has.
const ADDRESSES_MAX: usize = 64;
/// Maximum length of a container image reference or digest. Fits the longest name (255), tag (128)
/// and digest (71) together.
const IMAGE_NAME_BYTES_MAX: usize = 512;
/// Length to which status messages from a node are truncated. Fits a long chain of errors, and
/// bounds what a node adds to the Raft log.
const MESSAGE_BYTES_MAX: usize = 4 << 10;
/// Length to which the failure reason of a migration or checkpoint is truncated. The reason
/// includes the tail of CRIU's log. Hence four times [`MESSAGE_BYTES_MAX`].
const FAILURE_BYTES_MAX: usize = 16 << 10;
/// A migration blocker may quote a task's file names. This fits its explanation and a long path.
const BLOCKER_CHARS_MAX: usize = 1000;
/// Well above the 64 digits of a SHA-256 digest.
const DIGEST_BYTES_MAX: usize = 256;
/// A reason is one identifier.
const REASON_BYTES_MAX: usize = 64;
/// Maximum number of a node's failing probes that the cluster records. Far above the built-in
/// probes and a node's shares.
const PROBES_MAX: usize = 100;
/// Reported times are capped, so that adding a duration to one can't overflow.
const TIME_MS_MAX: u64 = u64::MAX / 1000;

type Result = std::result::Result<(), ValidationError>;

/// Truncates what may be oversized in an agent's message, and fails if the message is invalid.
pub(super) fn agent_message(message: &mut AgentMessage) -> Result {
    match message {
        AgentMessage::Hello(hello) => {
            hello.info.capabilities.addresses.truncate(ADDRESSES_MAX);
            hello.info.capabilities.host_user_addresses.truncate(OffsetRange::COUNT_MAX);
            check_hello(hello)
        }
        AgentMessage::Report(report) => {
            bound_report(report);
            for task in &report.tasks {
                check_task_report(task)?;
            }
            for image in &report.images {
                check_image_name(&image.reference, &image.digest)?;
            }
            Ok(())
        }
        AgentMessage::Usage(report) => {
            bound_pressure(&mut report.current);
            Ok(())
        }
        AgentMessage::Progress(transfers) => {
            for status in transfers.values_mut() {
                shorten(&mut status.waiting_for, MESSAGE_BYTES_MAX);
            }
            Ok(())
        }
        AgentMessage::Heartbeat(_) | AgentMessage::CatalogApplied(_) => Ok(()),
    }
}

pub(super) fn scheduler_message(message: &mut SchedulerMessage) -> Result {
    match message {
        SchedulerMessage::Full(assignment) => check_assignment(assignment),
        SchedulerMessage::Diff(diff) => check_diff(diff),
        SchedulerMessage::Welcome(_)
        | SchedulerMessage::HeartbeatAck(_)
        | SchedulerMessage::Histories(_)
        | SchedulerMessage::Renewal(_)
        | SchedulerMessage::CatalogConfirmed(_) => Ok(()),
    }
}

/// The checkpoint's description comes from a file that a user has supplied.
pub(super) fn stored_checkpoint(checkpoint: &mut StoredCheckpoint) -> Result {
    checkpoint.capabilities.addresses.truncate(ADDRESSES_MAX);
    checkpoint.capabilities.host_user_addresses.clear();
    bound_checkpoint_file(&mut checkpoint.file);
    check_template(&checkpoint.subject.spec.template, "subject")
}

fn check_hello(hello: &Hello) -> Result {
    // Reported usage is clamped to the capacity, so the capacity must be bounded, too.
    let capacity = hello.info.capacity;
    if capacity.cpu_millis > 16 * CPU_MAX || capacity.memory_bytes > MEMORY_MAX {
        return Err(ValidationError::field("capacity", "exceeds the maximum supported node size"));
    }

    hello.assignment.as_ref().map_or(Ok(()), check_assignment)
}

fn check_assignment(assignment: &Assignment) -> Result {
    for (id, task) in &assignment.tasks {
        check_task(id, task)?;
    }
    for (id, migration) in &assignment.migrations {
        check_migration(id, migration)?;
    }
    for (reference, image) in &assignment.images {
        check_image(reference, image)?;
    }
    for (name, checkpoint) in &assignment.checkpoints {
        check_checkpoint(name, checkpoint)?;
    }

    Ok(())
}

fn check_diff(diff: &AssignmentDiff) -> Result {
    for (id, task) in changed(&diff.tasks) {
        check_task(id, task)?;
    }
    for (id, migration) in changed(&diff.migrations) {
        check_migration(id, migration)?;
    }
    for (reference, image) in changed(&diff.images) {
        check_image(reference, image)?;
    }
    for (name, checkpoint) in changed(&diff.checkpoints) {
        check_checkpoint(name, checkpoint)?;
    }

    Ok(())
}

/// Returns the entries that a diff adds or replaces.
fn changed<K, V>(diff: &BTreeMap<K, Option<V>>) -> impl Iterator<Item = (&K, &V)> {
    diff.iter().filter_map(|(key, value)| Some((key, value.as_ref()?)))
}

fn check_task(id: &TaskId, task: &TaskAssignment) -> Result {
    check_key(id, &task.task, "tasks")?;
    check_template(&task.template, "tasks.template")
}

fn check_migration(id: &MigrationId, migration: &MigrationAssignment) -> Result {
    check_key(id, &migration.migration, "migrations")?;
    check_template(&migration.task.template, "migrations.task.template")
}

fn check_image(reference: &str, image: &ImageAssignment) -> Result {
    check_key(reference, image.reference.as_str(), "images")
}

fn check_checkpoint(name: &CheckpointName, checkpoint: &CheckpointAssignment) -> Result {
    check_key(name, &checkpoint.checkpoint, "checkpoints")?;
    check_template(&checkpoint.subject.spec.template, "checkpoints.subject")
}

/// A check of an entry's key must hold for the entry too, so both must name the same object.
fn check_key<K: PartialEq + ?Sized>(key: &K, name: &K, field: &str) -> Result {
    if key != name {
        return Err(ValidationError::field(field, "has an entry under another object's name"));
    }
    Ok(())
}

/// [`Template::container`] relies on this.
fn check_template(template: &Template, field: &str) -> Result {
    if template.containers.is_empty() {
        return Err(ValidationError::field(field, "has no containers"));
    }
    Ok(())
}

fn check_task_report(report: &TaskReport) -> Result {
    if !report.containers.iter().all(|container| is_label(&container.name)) {
        return Err(ValidationError::field("containers", "contains an invalid container name"));
    }
    Ok(())
}

/// Checks the reference and the digest of an image that a node claims to have.
///
/// # Errors
/// Fails if either is too long, or has spaces or characters that aren't printable ASCII.
pub fn check_image_name(reference: &str, digest: &str) -> Result {
    let is_name = |text: &str| {
        text.len() <= IMAGE_NAME_BYTES_MAX && text.bytes().all(|byte| byte.is_ascii_graphic())
    };

    if !is_name(reference) || !is_name(digest) {
        let problem = "contains an invalid image reference or digest";
        return Err(ValidationError::field("images", problem));
    }
    Ok(())
}

/// Truncates the free-form text and the lists in a report.
fn bound_report(report: &mut Report) {
    for task in &mut report.tasks {
        bound_task_report(task);
    }

    for image in &mut report.images {
        image.volumes = dray_model::image_volumes::mountable_paths(&image.volumes);
    }

    for migration in &mut report.migrations {
        migration.stats.bound();
        if let Milestone::Failed { failure } = &mut migration.milestone {
            shorten(failure, FAILURE_BYTES_MAX);
        }
    }

    for warning in &mut report.warnings {
        shorten(&mut warning.reason, REASON_BYTES_MAX);
        shorten(&mut warning.message, MESSAGE_BYTES_MAX);
    }

    for replica in &mut report.replicas {
        if let ReplicationOutcome::Failed { reason } = &mut replica.outcome {
            shorten(reason, MESSAGE_BYTES_MAX);
        }
    }

    for checkpoint in &mut report.checkpoints {
        match &mut checkpoint.event {
            CheckpointEvent::Taken { file, .. } => bound_checkpoint_file(file),
            CheckpointEvent::Failed { failure } => shorten(failure, FAILURE_BYTES_MAX),
            CheckpointEvent::Held { digest } => shorten(digest, DIGEST_BYTES_MAX),
            CheckpointEvent::Dropped => {}
        }
    }

    report.failures = report.failures.take().map(bound_probe_failures);
}

fn bound_task_report(task: &mut TaskReport) {
    shorten(&mut task.message, MESSAGE_BYTES_MAX);
    task.containers.truncate(CONTAINERS_MAX);
    if let Migratability::Blocked(blocker) = &mut task.migratability {
        *blocker = blocker.chars().take(BLOCKER_CHARS_MAX).collect();
    }

    let container_exits = task.containers.iter_mut().map(|container| &mut container.last_exit);
    for exit in container_exits.chain([&mut task.last_exit]).flatten() {
        exit.at_ms = exit.at_ms.min(TIME_MS_MAX);
    }
}

fn bound_checkpoint_file(file: &mut CheckpointFile) {
    shorten(&mut file.digest, DIGEST_BYTES_MAX);
    file.at_ms = file.at_ms.min(TIME_MS_MAX);
}

fn bound_probe_failures(failures: BTreeMap<String, String>) -> BTreeMap<String, String> {
    let mut bounded = BTreeMap::new();
    for (mut probe, mut message) in failures.into_iter().take(PROBES_MAX) {
        shorten(&mut probe, MESSAGE_BYTES_MAX);
        shorten(&mut message, MESSAGE_BYTES_MAX);
        bounded.insert(probe, message);
    }
    bounded
}

fn bound_pressure(usage: &mut NodeUsage) {
    for task in usage.tasks.values_mut().chain([&mut usage.other]) {
        task.cpu_pressure_permille = task.cpu_pressure_permille.map(|share| share.min(1000));
        task.memory_pressure_permille = task.memory_pressure_permille.map(|share| share.min(1000));
    }
}
