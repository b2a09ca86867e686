//! Creates, updates, scales, restarts and deletes workloads.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use dray_model::ids::{NodeName, WorkloadName};
use dray_model::resources::MemoryBytes;
use dray_model::spec::{Labels, NodeLossPolicy, Template, WorkloadKind, WorkloadSpec};
use dray_model::update::RevisionOrigin;
use dray_model::validate::{Violation, violations};
use dray_model::volume::PROJECT_LABEL;
use dray_model::{Volume, Workload};

use super::checkpoints::forget_failed;
use super::daemons::{assign_slots, reassign_slots_of};
use super::jobs::put_job_and_start_run;
use super::revisions::put_revision;
use super::spec_diff::changed_fields;
use super::{image_volumes, network, secret_checks, stale_assumption, volume_expansion, volumes};
use crate::outcome::{OpResult, Reply, WorkloadChange};
use crate::place::{TaskRequirements, capacity_warning, check_capacity, rule_warnings};
use crate::refusal::Refusal;
use crate::state::State;
use crate::{floating_ips, ingress, quota};

/// Creates or updates a workload from a user's manifest. The spec is first completed with the
/// namespace's default limits and the autoscaler's replica count, and only then compared with the
/// stored one.
pub(super) fn apply(
    state: &mut State,
    name: &WorkloadName,
    labels: &Labels,
    spec: &WorkloadSpec,
) -> OpResult {
    let as_written = spec;
    let spec = with_default_limits(state, name, as_written.clone());
    check_fields(name, labels, &spec)?;

    let mut spec = with_autoscaled_replicas(spec, state.workload(name));
    if state.workload(name).is_none() {
        image_volumes::add(state, &mut spec);
        return create(state, name, labels, &spec);
    }

    let old = require_editable(state, name)?;
    image_volumes::carry_over(&old.spec, &mut spec);
    check_same_kind(&old.spec, &spec)?;
    if old.spec.template != spec.template {
        // Only checked for a changed template: after a rollback, the current one may request less
        // than the volumes' size.
        check_no_volume_shrinks(state, name, &spec.template)?;
    }

    if old.labels == *labels && old.spec == spec {
        let warnings = warnings(state, name, labels, Some(&old.spec), &spec);
        return Ok(Reply::Workload { change: WorkloadChange::Unchanged, warnings });
    }

    let limits_warning = default_limits_warning(&old.spec, as_written, &spec);
    let mut reply = update(state, old, labels.clone(), spec)?;
    if let Reply::Workload { warnings, .. } = &mut reply {
        warnings.extend(limits_warning);
    }

    Ok(reply)
}

/// Warns if the namespace's defaults change an existing container, because the manifest doesn't
/// show that.
fn default_limits_warning(
    old: &WorkloadSpec,
    written: &WorkloadSpec,
    new: &WorkloadSpec,
) -> Option<String> {
    let containers = old.template.containers.iter().zip(&written.template.containers);
    for ((old, written), new) in containers.zip(&new.template.containers) {
        let mut with_old_limits = written.resources;
        with_old_limits.default_limits(old.resources.limits);

        if new.resources != written.resources && new.resources != with_old_limits {
            return Some(format!(
                "the limits of container {} change to the namespace's `defaultLimits`",
                new.name
            ));
        }
    }

    None
}

pub(super) fn with_default_limits(
    state: &State,
    name: &WorkloadName,
    mut spec: WorkloadSpec,
) -> WorkloadSpec {
    if let Some(namespace) = state.namespace_spec(name.namespace()) {
        for container in &mut spec.template.containers {
            container.resources.default_limits(namespace.default_limits);
        }
    }
    spec
}

/// Keeps the autoscaler's current replica count when a manifest is applied. Zero replicas disable
/// autoscaling.
fn with_autoscaled_replicas(spec: WorkloadSpec, old: Option<&Workload>) -> WorkloadSpec {
    let present = old.map(|old| old.spec.replicas).filter(|replicas| *replicas > 0);
    let replicas = match spec.autoscaling {
        Some(policy) if spec.replicas > 0 => policy.clamp(present.unwrap_or(spec.replicas)),
        Some(_) | None => spec.replicas,
    };
    WorkloadSpec { replicas, ..spec }
}

pub(super) fn scale(state: &mut State, name: &WorkloadName, replicas: u32) -> OpResult {
    let old = require_editable(state, name)?;
    check_scales(&old)?;
    if old.spec.replicas == replicas {
        return Ok(unchanged());
    }

    let spec = WorkloadSpec { replicas, ..old.spec.clone() };
    check_fields(name, &old.labels, &spec)?;
    let labels = old.labels.clone();
    update(state, old, labels, spec)
}

/// Starts a rolling restart: creates a new workload revision with the same template, which makes
/// the planner replace all tasks.
pub(super) fn restart(state: &mut State, name: &WorkloadName) -> OpResult {
    let old = require_editable(state, name)?;
    let revision = old.revision + 1;
    let etag = state.applied().to_string();
    let new = Workload { revision, etag, ..old.clone() };
    put_next_revision(state, &old, new, RevisionOrigin::Restart);
    state.info(name, "Restarting", format!("revision: {revision}"));
    Ok(updated(Vec::new()))
}

/// Marks a workload for deletion, which stops its tasks. Unless `volumes` is set, its volumes are
/// kept for a future workload of the same name.
pub(super) fn delete(state: &mut State, name: &WorkloadName, volumes: bool) -> OpResult {
    let old = state.require_workload(name)?.clone();
    let discards_volumes = old.discards_volumes || volumes;
    if old.deleting && old.discards_volumes == discards_volumes {
        return Ok(unchanged());
    }

    let etag = state.applied().to_string();
    state.put_workload(Workload { deleting: true, discards_volumes, etag, ..old.clone() });
    state.info(name, "Deleting", "stopping all tasks");

    Ok(updated(Vec::new()))
}

/// Removes a deleted workload once all its tasks are gone.
pub(super) fn remove(state: &mut State, name: &WorkloadName) -> OpResult {
    let old = state.require_workload(name)?.clone();
    if !old.deleting || state.tasks_of(name).next().is_some() {
        return Err(stale_assumption(format!("workload {name} is deleted and has no tasks")));
    }

    super::daemons::mark_volumes_left_by(state, &old);
    state.remove_workload(name);
    forget_failed(state, name);
    if old.discards_volumes {
        volumes::delete_of(state, name);
        state.forget_homes_of(name);
    }
    state.prune_homes();

    state.info(name, "Deleted", "workload removed");
    Ok(Reply::Done)
}

fn create(
    state: &mut State,
    name: &WorkloadName,
    labels: &Labels,
    spec: &WorkloadSpec,
) -> OpResult {
    check_feasible(state, &spec.template)?;
    network::check_name(name)?;
    let mut warnings = warnings(state, name, labels, None, spec);
    put_new(state, name, labels, spec);

    let created = state.require_workload(name)?;
    if spec.kind == WorkloadKind::Daemon {
        warnings.extend(daemon_volume_warnings(state, created));
    }
    if !spec.kind.is_job() && created.service_ip.is_none() {
        warnings.push(
            "the service IP range is exhausted, so the workload has no service IP; delete others, \
             and create it again"
                .into(),
        );
    }

    Ok(Reply::Workload { change: WorkloadChange::Created, warnings })
}

/// Validates a new workload whose spec comes from elsewhere, such as a checkpoint.
pub(super) fn check_new(
    state: &State,
    name: &WorkloadName,
    labels: &Labels,
    spec: &WorkloadSpec,
) -> Result<(), Refusal> {
    check_fields(name, labels, spec)?;
    network::check_name(name)?;
    check_feasible(state, &spec.template)
}

/// Stores a new workload at revision 1.
pub(super) fn put_new(
    state: &mut State,
    name: &WorkloadName,
    labels: &Labels,
    spec: &WorkloadSpec,
) {
    let workload = Workload {
        name: name.clone(),
        labels: labels.clone(),
        spec: spec.clone(),
        revision: 1,
        etag: state.applied().to_string(),
        created_ms: state.clock_ms(),
        deleting: false,
        discards_volumes: false,
        rollout: None,
        revisions: BTreeMap::new(),
        daemon_slots: BTreeMap::new(),
        runs: BTreeMap::new(),
        // A cron schedule counts as processed up to now, so that no earlier run is made up for.
        scheduled_ms: if spec.cron.is_some() { state.clock_ms() } else { 0 },
        service_ip: if spec.kind.is_job() { None } else { state.allocate_service_ip(name) },
    };

    match spec.kind {
        WorkloadKind::Service | WorkloadKind::Cron => state.put_workload(workload),
        WorkloadKind::Daemon => {
            let daemon_slots = assign_slots(state, &workload);
            state.put_workload(Workload { daemon_slots, ..workload });
        }
        WorkloadKind::Job => put_job_and_start_run(state, workload),
    }

    state.info(name, "Created", describe_scale(spec));
}

/// Stores a workload's next revision. For a job, this starts a new run.
fn put_next_revision(state: &mut State, old: &Workload, mut new: Workload, origin: RevisionOrigin) {
    image_volumes::add(state, &mut new.spec);
    if new.spec.kind.is_job() {
        put_job_and_start_run(state, new)
    } else {
        put_revision(state, old, new, origin)
    }
}

/// Describes a workload's task count or schedule for an event message.
fn describe_scale(spec: &WorkloadSpec) -> String {
    match (spec.kind, &spec.cron) {
        (WorkloadKind::Service, _) => format!("replicas: {}", spec.replicas),
        (WorkloadKind::Daemon, _) => "one task per eligible node".into(),
        (_, Some(cron)) => format!("schedule: {} ({})", cron.schedule, cron.time_zone),
        (_, None) => format!("completions: {}", spec.replicas),
    }
}

/// Whether a workload has failed or has tasks that finished for good. If so, a change of limits or
/// restart policy creates a new revision instead of being applied in place.
fn has_failed_or_finished(state: &State, old: &Workload) -> bool {
    if old.spec.kind.is_job() {
        return old.latest_run().is_some_and(|run| run.failure.is_some());
    }
    let failed = old.revisions.get(&old.revision).is_some_and(|known| known.failure.is_some());
    failed || state.tasks_of(&old.name).any(|task| state.is_done(task))
}

/// How a change to a workload's task template reaches its tasks.
#[derive(Clone, Copy, PartialEq, Eq)]
enum TemplateChange {
    Unchanged,
    InPlace,
    ReplacesTasks,
}

/// Stores a workload's changed labels and spec. A changed template is applied to the running tasks
/// in place if possible. Otherwise it starts a new revision, as a changed floating IP does.
fn update(state: &mut State, old: Workload, labels: Labels, spec: WorkloadSpec) -> OpResult {
    let name = &old.name;
    let template_change = check_template_change(state, &old, &spec.template)?;
    let mut warnings = warnings(state, name, &labels, Some(&old.spec), &spec);
    let new = updated_record(state, &old, labels, spec, template_change);
    let message = describe_update(&old, &new);

    // A longer lease applies to running tasks at once. A shorter one waits for their next placement
    // or migration, because their nodes may still rely on the longer one.
    if new.spec.lease_ms() > old.spec.lease_ms() {
        state.lengthen_leases(name, new.spec.lease_ms());
    }
    if template_change == TemplateChange::InPlace {
        state.update_template_in_place(name, new.revision, &new.spec.template);
        volume_expansion::expand_all(state, &old, &new.spec.template);
    }

    image_volumes::keep_if_single(state, &new);
    if new.revision == old.revision {
        state.put_workload(new);
    } else {
        put_next_revision(state, &old, new, RevisionOrigin::Apply);
    }
    // A daemon has one task per eligible node, and the new spec may change which are eligible.
    reassign_slots_of(state, name);

    state.info(name, "Updated", message);
    if template_change == TemplateChange::InPlace {
        state.info(name, "UpdatedInPlace", "applied the new values to the running tasks");
        warnings.extend(overcommit_warning(state, name));
    }

    Ok(updated(warnings))
}

/// Checks that a workload can change to `template`, and returns how.
fn check_template_change(
    state: &State,
    old: &Workload,
    template: &Template,
) -> Result<TemplateChange, Refusal> {
    if old.spec.template == *template {
        return Ok(TemplateChange::Unchanged);
    }
    check_feasible(state, template)?;

    if !old.spec.template.can_update_in_place(template)
        || has_failed_or_finished(state, old)
        || quota::needs_new_tasks(state, old, template)
    {
        return Ok(TemplateChange::ReplacesTasks);
    }

    volume_expansion::check_expandable(state, old, template)?;
    Ok(TemplateChange::InPlace)
}

/// Returns a workload with new labels and a new spec, at the next revision if they need one.
fn updated_record(
    state: &State,
    old: &Workload,
    labels: Labels,
    spec: WorkloadSpec,
    template_change: TemplateChange,
) -> Workload {
    let needs_new_tasks = template_change == TemplateChange::ReplacesTasks
        || old.spec.floating_ip != spec.floating_ip;
    // A cron workload uses the new template from its next run; the active run isn't disturbed.
    let is_new_revision = needs_new_tasks && spec.kind != WorkloadKind::Cron;
    let revision = if is_new_revision { old.revision + 1 } else { old.revision };

    // A new schedule counts from now, so that it starts no run for a time in the past.
    let scheduled_ms = if old.spec.cron == spec.cron { old.scheduled_ms } else { state.clock_ms() };

    let etag = state.applied().to_string();
    Workload { labels, spec, revision, etag, scheduled_ms, ..old.clone() }
}

fn describe_update(old: &Workload, new: &Workload) -> String {
    let scale = describe_scale(&new.spec);
    let changed = changed_fields(old, new).join(", ");
    if new.revision == old.revision {
        format!("{scale}; changed: {changed}")
    } else {
        format!("revision: {}, {scale}; changed: {changed}", new.revision)
    }
}

/// Returns a warning if an in-place resource increase has overcommitted any of the workload's
/// nodes.
fn overcommit_warning(state: &State, name: &WorkloadName) -> Option<String> {
    let nodes: BTreeSet<&NodeName> =
        state.tasks_of(name).filter_map(|task| task.node.as_ref()).collect();
    let overcommitted: Vec<&str> = nodes
        .into_iter()
        .filter_map(|node| state.node(node))
        .filter(|node| check_capacity(state.used(&node.name), node.info.allocatable()).is_err())
        .map(|node| node.name.as_str())
        .collect();
    if overcommitted.is_empty() {
        return None;
    }

    Some(format!(
        "nodes are now overcommitted: {}; tasks migrate off them as soon as another node has room",
        overcommitted.join(", ")
    ))
}

/// Refuses to change a workload's type, which would change the meaning of its existing tasks and
/// volumes.
fn check_same_kind(old: &WorkloadSpec, new: &WorkloadSpec) -> Result<(), Refusal> {
    if old.kind == new.kind {
        return Ok(());
    }
    let problem = "is immutable; delete the workload first or choose another name";
    Err(Refusal::invalid("spec.type", problem))
}

fn check_scales(workload: &Workload) -> Result<(), Refusal> {
    let problem = match workload.spec.kind {
        WorkloadKind::Service => return Ok(()),
        WorkloadKind::Daemon => {
            "a daemon can't be scaled: it runs one task per eligible node; change its \
             `nodeSelector` instead"
        }
        WorkloadKind::Job | WorkloadKind::Cron => {
            "a job can't be scaled; set `job: { completions: ... }` in its manifest instead"
        }
    };

    Err(Refusal::invalid("spec.replicas", problem))
}

/// Collects the warnings to show the user about an accepted spec.
/// `old` is `None` for a new workload.
fn warnings(
    state: &State,
    name: &WorkloadName,
    labels: &Labels,
    old: Option<&WorkloadSpec>,
    new: &WorkloadSpec,
) -> Vec<String> {
    let mut warnings = Vec::new();
    let replaces_tasks = old.is_some_and(|old| !old.template.can_update_in_place(&new.template));
    let adds_tasks = old.is_none_or(|old| old.replicas < new.replicas);
    if (replaces_tasks || adds_tasks) && new.replicas > 0 {
        warnings.extend(capacity_warning(state, name, new, replaces_tasks));
    }

    warnings.extend(rule_warnings(state, name, new));
    warnings.extend(existing_volume_warnings(state, name, old, new));
    warnings.extend(replication_warnings(old, new));
    warnings.extend(secret_checks::warnings(old, new));
    warnings.extend(ingress::warning(state, new));
    warnings.extend(floating_ips::warning(new));
    if old.is_none() {
        warnings.extend(network::shadowing_warning(state, name));
    }

    // A Compose project's services admit each other, and are applied one by one.
    if !labels.contains_key(PROJECT_LABEL) {
        warnings.extend(network::unknown_peers_warning(state, name, new));
    }

    if let Some(old) = old
        && !replaces_tasks
    {
        warnings.extend(delayed_effect_warnings(state, name, old, new));
    }

    warnings
}

/// Warns about changes that tasks don't get at once, if they keep running.
fn delayed_effect_warnings(
    state: &State,
    name: &WorkloadName,
    old: &WorkloadSpec,
    new: &WorkloadSpec,
) -> Vec<String> {
    let mut warnings = Vec::new();
    if old.node_loss() != new.node_loss() {
        warnings.push(
            "the new onNodeLoss policy applies to each task from its next placement or migration; \
             until then its node uses the old policy"
                .into(),
        );
    }

    // The effective lease, `lease_ms`, also changes when a default does, for example with the
    // number of replicas. Warn only if the user has changed the `lease` field.
    if old.lease != new.lease && old.lease_ms() > new.lease_ms() {
        warnings.push(
            "the shorter lease applies to each task from its next placement or migration".into(),
        );
    }

    warnings.extend(image_volumes::missing_warning(state, name, new));

    // An unchanged template creates no revision, so the tasks keep the image content to which the
    // current revision is pinned, even if the image's name now refers to other content.
    if old.template == new.template {
        for image in changed_images(state, name, &new.template) {
            warnings.push(format!(
                "image {image} has changed since this revision was created; run `clusterctl \
                 restart {name:#}` to use the new image"
            ));
        }
    }

    warnings
}

/// Returns the images of a template whose names no longer refer to the content that the
/// workload's current revision is pinned to.
fn changed_images<'t>(
    state: &State,
    name: &WorkloadName,
    template: &'t Template,
) -> BTreeSet<&'t str> {
    let mut changed = BTreeSet::new();
    let Some(workload) = state.workload(name) else { return changed };
    let Some(revision) = state.template(name, workload.revision) else { return changed };

    for (image, pinned) in template.images().zip(revision.images()) {
        if state.image(image).is_some_and(|now| now.pinned() != pinned) {
            changed.insert(image);
        }
    }
    changed
}

/// Warns about existing volumes that a spec change leaves unused or reuses.
fn existing_volume_warnings(
    state: &State,
    name: &WorkloadName,
    old: Option<&WorkloadSpec>,
    new: &WorkloadSpec,
) -> Vec<String> {
    // A new daemon has no slots yet; see `daemon_volume_warnings`.
    if old.is_none() && new.kind == WorkloadKind::Daemon {
        return Vec::new();
    }

    let old_replicas = old.map_or(0, |old| old.replicas);
    let removed_slots = new.replicas..old_replicas;
    let added_slots = old_replicas..new.replicas;

    let mut warnings = Vec::new();
    // Scaling to zero is how a workload is stopped, so its volumes are expected to stay.
    if new.replicas > 0
        && let Some(kept) = describe_volumes(state, name, removed_slots, |one| !one.ephemeral)
    {
        warnings.push(format!(
            "keeping unused {kept}; run `clusterctl delete volume NAME` to delete data you no \
             longer need"
        ));
    }

    let is_mounted =
        |volume: &Volume| new.template.volumes().any(|wanted| wanted.name == volume.id.name);
    if let Some(reused) = describe_volumes(state, name, added_slots, is_mounted) {
        warnings.push(format!("reusing existing data in {reused}"));
    }

    let template_changed = old.is_none_or(|old| old.template != new.template);
    if template_changed
        && let Some(unmounted) =
            describe_volumes(state, name, 0..new.replicas, |one| !is_mounted(one) && !one.ephemeral)
    {
        warnings.push(format!("keeping {unmounted}, which this template doesn't mount"));
    }

    warnings
}

/// Says which existing volumes a new daemon reuses. Its slots depend on the nodes, and not on
/// `replicas`.
fn daemon_volume_warnings(state: &State, daemon: &Workload) -> impl Iterator<Item = String> {
    let is_mounted = |volume: &Volume| {
        daemon.daemon_slots.contains_key(&volume.id.task.slot)
            && daemon.spec.template.volumes().any(|wanted| wanted.name == volume.id.name)
    };
    let reused = describe_volumes(state, &daemon.name, 0..u32::MAX, is_mounted);
    let unused = describe_volumes(state, &daemon.name, 0..u32::MAX, |volume| !is_mounted(volume));

    let reusing = reused.map(|reused| format!("reusing existing data in {reused}"));
    reusing.into_iter().chain(unused.map(|unused| format!("keeping unused {unused}")))
}

/// Warns about volumes that are replicated although they don't ask for it, and about unreplicated
/// ones that a node loss would leave behind.
fn replication_warnings(old: Option<&WorkloadSpec>, new: &WorkloadSpec) -> Vec<String> {
    let mut warnings = Vec::new();
    let template_changed = old.is_none_or(|old| old.template != new.template);
    let is_replicated = new.template.replication().is_some();
    if template_changed
        && is_replicated
        && let Some(unreplicated) =
            new.template.volumes().find(|one| one.replicas < 2 && !one.anonymous)
    {
        warnings.push(format!(
            "volume {} is also replicated, because all volumes of a task form one consistency \
             group",
            unreplicated.name
        ));
    }

    let policy_changed = old.is_none_or(|old| old.on_node_loss != new.on_node_loss);
    let has_unreplicated = new.has_lasting_volumes() && !is_replicated;
    if policy_changed && has_unreplicated && new.on_node_loss == Some(NodeLossPolicy::Restart) {
        warnings.push(
            "with `onNodeLoss: restart`, a task whose node is lost beyond its lease restarts on \
             another node with empty volumes; its old data stays on the lost node (see \
             `clusterctl get volumes`)"
                .into(),
        );
    }

    warnings
}

/// Formats, for a message, the matching volumes of the workload's tasks whose ordinals are in
/// `slots`: the first three, and a count of the rest.
fn describe_volumes(
    state: &State,
    name: &WorkloadName,
    slots: Range<u32>,
    matches: impl Fn(&Volume) -> bool,
) -> Option<String> {
    let volumes: Vec<String> = state
        .volumes()
        .of_workload(name)
        .filter(|volume| {
            slots.contains(&volume.id.task.slot) && !volume.id.is_detached() && matches(volume)
        })
        .map(|volume| volume.id.to_string())
        .collect();
    let named = volumes.iter().take(3).cloned().collect::<Vec<_>>().join(", ");

    match volumes.len() {
        0 => None,
        1 => Some(format!("volume {named}")),
        2..=3 => Some(format!("volumes {named}")),
        count => Some(format!("volumes {named} and {} more", count - 3)),
    }
}

/// Refuses a template that would shrink existing volumes, because a mounted file system can't
/// shrink.
fn check_no_volume_shrinks(
    state: &State,
    name: &WorkloadName,
    template: &Template,
) -> Result<(), Refusal> {
    let theirs: Vec<&Volume> = state.volumes().of_workload(name).collect();
    let mut violations = Vec::new();
    for (field, wanted) in template.volume_fields() {
        let larger = theirs
            .iter()
            .find(|volume| volume.id.name == wanted.name && volume.size_bytes > wanted.size.0);
        if let Some(volume) = larger {
            let problem = format!(
                "{} is less than the current size of volume {} ({}); volumes can't shrink",
                wanted.size,
                volume.id,
                MemoryBytes(volume.size_bytes)
            );
            violations.push(Violation { field: format!("{field}.size"), problem });
        }
    }

    Refusal::check_violations(violations)
}

fn check_fields(name: &WorkloadName, labels: &Labels, spec: &WorkloadSpec) -> Result<(), Refusal> {
    Refusal::check_violations(violations(name.as_str(), labels, spec))
}

/// Returns a copy of a workload that a user may change, because it isn't being deleted.
pub(super) fn require_editable(state: &State, name: &WorkloadName) -> Result<Workload, Refusal> {
    let workload = state.require_workload(name)?;
    if workload.deleting {
        Err(Refusal::BeingDeleted { name: name.clone() })
    } else {
        Ok(workload.clone())
    }
}

/// Refuses a task template that couldn't run on any node. In a cluster without nodes, the checks
/// for container images and node capacity are skipped and the tasks stay pending.
pub(super) fn check_feasible(state: &State, template: &Template) -> Result<(), Refusal> {
    secret_checks::check_sources(state, template)?;
    if state.nodes().is_empty() {
        return Ok(());
    }
    check_image(state, template)?;
    check_size(state, template)
}

/// Refuses a container image that no node has, because nodes don't pull images on their own.
fn check_image(state: &State, template: &Template) -> Result<(), Refusal> {
    let Some((i, image)) =
        template.images().enumerate().find(|(_, image)| state.image(image).is_none())
    else {
        return Ok(());
    };

    let known = state.images().values().filter(|image| !image.is_superseded());
    let known: Vec<&str> = known.map(|image| image.reference.as_str()).take(5).collect();
    let known = if known.is_empty() { "none".into() } else { known.join(", ") };
    let problem = format!(
        "image {image:?} not found on any node; import it with `clusterctl image import FILE` \
         (create FILE with `docker save {image} -o FILE`); available images: {known}"
    );
    Err(Refusal::invalid(format!("{}.image", template.container_path(i)), problem))
}

/// Refuses a template that wouldn't fit on any node, even an empty one.
fn check_size(state: &State, template: &Template) -> Result<(), Refusal> {
    let needs = TaskRequirements::of_template(template).amounts;
    let mut lacks = Vec::new();
    for node in state.nodes().values() {
        match check_capacity(needs, node.info.allocatable()) {
            Ok(()) => return Ok(()),
            Err(lack) => lacks.push((lack, &node.name)),
        }
    }

    // Break ties by node name.
    let largest = lacks.into_iter().rev().max_by_key(|(lack, _)| lack.free());
    match largest {
        Some((lack, name)) => Err(Refusal::TooLarge { lack, largest: name.clone() }),
        None => Ok(()),
    }
}

pub(super) fn unchanged() -> Reply {
    Reply::Workload { change: WorkloadChange::Unchanged, warnings: Vec::new() }
}

pub(super) fn updated(warnings: Vec<String>) -> Reply {
    Reply::Workload { change: WorkloadChange::Updated, warnings }
}
