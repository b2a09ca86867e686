//! What users ask for.

use super::checkpoints::forget_failed;
use super::daemons::{seat_all, seats};
use super::difference::changed_fields;
use super::growth;
use super::jobs::put_run;
use super::network;
use super::secrets;
use super::updates::put_revision;
use super::volumes;
use crate::outcome::{Reply, WorkloadChange};
use crate::place::{Needs, check_room, rule_warnings, shortage};
use crate::refusal::Refusal;
use crate::state::State;
use dray_model::event::Level;
use dray_model::ids::{NodeName, TaskId, WorkloadName};
use dray_model::resources::MemoryBytes;
use dray_model::spec::{Labels, NodeLossPolicy, Template, WorkloadKind, WorkloadSpec};
use dray_model::update::Origin;
use dray_model::validate::{Violation, violations};
use dray_model::{Node, Volume, VolumeId, Workload};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

pub(super) fn apply(
    state: &mut State,
    name: &WorkloadName,
    labels: &Labels,
    spec: &WorkloadSpec,
    etag: Option<&str>,
) -> Result<Reply, Refusal> {
    check_fields(name, labels, spec)?;
    let old = state.workload(name).cloned();
    let spec = &with_autoscaled_replicas(spec, old.as_ref());
    // Whoever brings back what was deleted overwrites nothing.
    let etag = etag.filter(|_| old.is_some());
    check_etag(name, old.as_ref(), etag)?;
    let Some(old) = old else { return create(state, name, labels, spec) };
    check_not_deleting(&old)?;
    check_same_kind(&old.spec, spec)?;
    if old.spec.template != spec.template {
        // A revision that has come back may ask for less than its volumes have by now.
        check_sizes(state, name, &spec.template)?;
    }
    if old.labels == *labels && old.spec == *spec {
        let warnings = warnings(state, name, Some(&old.spec), spec);
        return Ok(Reply::Workload { change: WorkloadChange::Unchanged, previous: None, warnings });
    }
    update(state, old, labels.clone(), spec.clone())
}

/// Applying a manifest doesn't undo autoscaling. Zero replicas turn it off.
fn with_autoscaled_replicas(spec: &WorkloadSpec, old: Option<&Workload>) -> WorkloadSpec {
    let present = old.map(|old| old.spec.replicas).filter(|replicas| *replicas > 0);
    let scaled = spec
        .autoscaling
        .filter(|_| spec.replicas > 0)
        .map(|policy| policy.clamp(present.unwrap_or(spec.replicas)));
    WorkloadSpec { replicas: scaled.unwrap_or(spec.replicas), ..spec.clone() }
}

pub(super) fn scale(
    state: &mut State,
    name: &WorkloadName,
    replicas: u32,
    etag: Option<&str>,
) -> Result<Reply, Refusal> {
    let old = existing(state, name)?;
    check_etag(name, Some(&old), etag)?;
    check_not_deleting(&old)?;
    check_scales(&old)?;
    if old.spec.replicas == replicas {
        return Ok(unchanged());
    }
    let spec = WorkloadSpec { replicas, ..old.spec.clone() };
    check_fields(name, &old.labels, &spec)?;
    let labels = old.labels.clone();
    update(state, old, labels, spec)
}

/// A new revision of the same template: the planner replaces the tasks as for any other.
pub(super) fn restart(state: &mut State, name: &WorkloadName, etag: Option<&str>) -> Result<Reply, Refusal> {
    let old = existing(state, name)?;
    check_etag(name, Some(&old), etag)?;
    check_not_deleting(&old)?;
    let (revision, etag) = (old.revision + 1, state.applied().to_string());
    put_next(state, &old, Workload { revision, etag, ..old.clone() }, Origin::Restart);
    note(state, name, "Restarting", format!("revision: {revision}"));
    Ok(updated(old.spec, Vec::new()))
}

/// Ends a workload's tasks. Its volumes are kept, in case there is one of that name again, unless the user says otherwise.
pub(super) fn delete(
    state: &mut State,
    name: &WorkloadName,
    etag: Option<&str>,
    volumes: bool,
) -> Result<Reply, Refusal> {
    let old = existing(state, name)?;
    check_etag(name, Some(&old), etag)?;
    let discards_volumes = old.discards_volumes || volumes;
    if old.deleting && old.discards_volumes == discards_volumes {
        return Ok(unchanged());
    }
    let etag = state.applied().to_string();
    state.put_workload(Workload { deleting: true, discards_volumes, etag, ..old.clone() });
    note(state, name, "Deleting", "its tasks are being stopped".into());
    Ok(updated(old.spec, Vec::new()))
}

/// The planner's last step after a deletion.
pub(super) fn remove(state: &mut State, name: &WorkloadName) -> Result<Reply, Refusal> {
    let old = existing(state, name)?;
    if !old.deleting || state.tasks_of(name).next().is_some() {
        return Err(Refusal::Overtaken { what: format!("workload {name} is deleted and has no tasks") });
    }
    state.remove_workload(name);
    forget_failed(state, name);
    if old.discards_volumes {
        volumes::delete_of(state, name);
    }
    note(state, name, "Deleted", "nothing is left of it".into());
    Ok(Reply::Done)
}

fn create(
    state: &mut State,
    name: &WorkloadName,
    labels: &Labels,
    spec: &WorkloadSpec,
) -> Result<Reply, Refusal> {
    check_possible(state, &spec.template)?;
    network::check_name(name)?;
    network::check_ports(state, name, spec)?;
    let warnings = warnings(state, name, None, spec);
    put_new(state, name, labels, spec);
    Ok(Reply::Workload { change: WorkloadChange::Created, previous: None, warnings })
}

/// Whether a workload can be made of a spec that wasn't written for it.
pub(super) fn check_new(
    state: &State,
    name: &WorkloadName,
    labels: &Labels,
    spec: &WorkloadSpec,
) -> Result<(), Refusal> {
    check_fields(name, labels, spec)?;
    check_possible(state, &spec.template)
}

/// A workload of that name, the first.
pub(super) fn put_new(state: &mut State, name: &WorkloadName, labels: &Labels, spec: &WorkloadSpec) {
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
        seats: BTreeMap::new(),
        runs: BTreeMap::new(),
        scheduled_ms: if spec.cron.is_some() { state.clock_ms() } else { 0 },
        service_ip: network::service_address(state, name, spec),
    };
    match spec.kind {
        WorkloadKind::Service | WorkloadKind::Cron => state.put_workload(workload),
        WorkloadKind::Daemon => {
            let seats = seats(state, &workload);
            state.put_workload(Workload { seats, ..workload });
        }
        WorkloadKind::Job => put_run(state, workload),
    }
    note(state, name, "Created", amount(spec));
}

/// Writes a workload's next revision: of a job it is a run.
fn put_next(state: &mut State, old: &Workload, new: Workload, origin: Origin) {
    if new.spec.kind.ends() { put_run(state, new) } else { put_revision(state, old, new, origin) }
}

/// How many tasks there will be, for an event.
fn amount(spec: &WorkloadSpec) -> String {
    match (spec.kind, &spec.cron) {
        (WorkloadKind::Service, _) => format!("replicas: {}", spec.replicas),
        (WorkloadKind::Daemon, _) => "one task on each node that fits".into(),
        (_, Some(cron)) => format!("schedule: {} ({})", cron.schedule, cron.time_zone),
        (_, None) => format!("completions: {}", spec.replicas),
    }
}

/// Whether what there is has failed, or ended for good: then another limit or restart policy is a reason to try it again.
fn has_given_up(state: &State, old: &Workload) -> bool {
    if old.spec.kind.ends() {
        return old.run().is_some_and(|run| run.failure.is_some());
    }
    let failed = old.revisions.get(&old.revision).is_some_and(|known| known.failure.is_some());
    failed || state.tasks_of(&old.name).any(|task| state.is_done(task))
}

fn update(state: &mut State, old: Workload, labels: Labels, spec: WorkloadSpec) -> Result<Reply, Refusal> {
    let is_other = old.spec.template != spec.template;
    let goes_on = old.spec.template.goes_on_as(&spec.template) && !has_given_up(state, &old);
    let (retemplated, adjusted) = (is_other && !goes_on, is_other && goes_on);
    if retemplated || adjusted {
        check_possible(state, &spec.template)?;
    }
    if adjusted {
        growth::check(state, &old, &spec.template)?;
    }
    network::check_ports(state, &old.name, &spec)?;
    let mut warnings = warnings(state, &old.name, Some(&old.spec), &spec);
    // The next run of a schedule has the new template; the present one isn't disturbed.
    let begins = retemplated && spec.kind != WorkloadKind::Cron;
    let revision = if begins { old.revision + 1 } else { old.revision };
    let message = match begins {
        true => format!("revision: {revision}, {}", amount(&spec)),
        false => amount(&spec),
    };
    let is_rescheduled = old.spec.cron != spec.cron;
    let scheduled_ms = if is_rescheduled { state.clock_ms() } else { old.scheduled_ms };
    let etag = state.applied().to_string();
    let new = Workload { labels, spec, revision, etag, scheduled_ms, ..old.clone() };
    let message = format!("{message}; changed: {}", changed_fields(&old, &new).join(", "));
    if adjusted {
        state.adjust_template(&old.name, revision, &new.spec.template);
        growth::grow_all(state, &old, &new.spec.template);
    }
    match begins {
        true => put_next(state, &old, new, Origin::Apply),
        false => state.put_workload(new),
    }
    seat_all(state);
    note(state, &old.name, "Updated", message);
    if adjusted {
        note(state, &old.name, "Adjusted", "its tasks run on, and get the new values".into());
        warnings.extend(overfull(state, &old.name));
    }
    Ok(updated(old.spec, warnings))
}

/// Warns of nodes that have promised more than they have, since a workload's tasks may take more.
fn overfull(state: &State, name: &WorkloadName) -> Option<String> {
    let nodes: BTreeSet<&NodeName> = state.tasks_of(name).filter_map(|task| task.node.as_ref()).collect();
    let is_overfull = |node: &&Node| check_room(state.used(&node.name), node.about.room()).is_err();
    let overfull = nodes.into_iter().filter_map(|node| state.node(node)).filter(is_overfull);
    let names: Vec<&str> = overfull.map(|node| node.name.as_str()).collect();
    (!names.is_empty()).then(|| {
        format!("{} promised more than there is; `clusterctl migrate` moves tasks away", names.join(", "))
    })
}

/// A service can't become a job: what there is of its tasks and volumes would mean something else.
fn check_same_kind(old: &WorkloadSpec, new: &WorkloadSpec) -> Result<(), Refusal> {
    if old.kind == new.kind {
        return Ok(());
    }
    let problem = "can't change; delete the workload first, or choose another name".into();
    Err(Refusal::Invalid { violations: vec![Violation { field: "spec.type".into(), problem }] })
}

fn check_scales(workload: &Workload) -> Result<(), Refusal> {
    let problem = match workload.spec.kind {
        WorkloadKind::Service => return Ok(()),
        WorkloadKind::Daemon => "a daemon has one task on each node that fits; change its `nodeSelector`",
        WorkloadKind::Job | WorkloadKind::Cron => "a job has `job: { completions: ... }`; apply its manifest",
    };
    let (field, problem) = ("spec.replicas".into(), problem.into());
    Err(Refusal::Invalid { violations: vec![Violation { field, problem }] })
}

/// What a user should know of a spec that is accepted.
fn warnings(
    state: &State,
    name: &WorkloadName,
    old: Option<&WorkloadSpec>,
    new: &WorkloadSpec,
) -> Vec<String> {
    let mut warnings = Vec::new();
    let is_another = |old: &WorkloadSpec| !old.template.goes_on_as(&new.template);
    let grows = old.is_none_or(|old| is_another(old) || old.replicas < new.replicas);
    if grows && new.replicas > 0 {
        warnings.extend(shortage(state, name, new, old.is_some_and(is_another)));
    }
    warnings.extend(rule_warnings(state, name, new));
    warnings.extend(volume_warnings(state, name, old, new));
    warnings.extend(secrets::warnings(old, new));
    if old.is_none() {
        warnings.extend(network::shadow(state, name));
    }
    warnings.extend(network::strangers(state, name, new));
    if old.is_some_and(|old| old.node_loss() != new.node_loss()) {
        warnings.push(
            "onNodeLoss holds for each task from the next time it is placed or moved: \
             its present node was told the old one"
                .into(),
        );
    }

    let present = state.workload(name).and_then(|workload| state.template(name, workload.revision));
    let same = present.filter(|_| old.is_some_and(|old| old.template == new.template));
    let images = new.template.images().zip(same.into_iter().flat_map(|present| present.images()));
    let is_stale =
        |(image, present): &(&str, &str)| state.image(image).is_some_and(|now| now.pinned() != *present);
    for (image, _) in images.filter(is_stale).collect::<BTreeSet<_>>() {
        warnings
            .push(format!("{image} was imported anew since; `clusterctl restart {name}` has it run that"));
    }
    warnings
}

/// What becomes of volumes.
fn volume_warnings(
    state: &State,
    name: &WorkloadName,
    old: Option<&WorkloadSpec>,
    new: &WorkloadSpec,
) -> Vec<String> {
    let before = old.map_or(0, |old| old.replicas);
    let mut warnings = Vec::new();
    if let Some(kept) = volumes_of(state, name, new.replicas..before, |_| true) {
        warnings
            .push(format!("kept for later: {kept}; `clusterctl delete volume` deletes what you don't need"));
    }
    let mounted = |volume: &Volume| new.template.volumes().any(|wanted| wanted.name == volume.id.name);
    if let Some(found) = volumes_of(state, name, before..new.replicas, mounted) {
        warnings.push(format!("used again, with what is in it: {found}"));
    }
    let changed = old.is_none_or(|old| old.template != new.template);
    let left_out = volumes_of(state, name, 0..new.replicas, |volume| !mounted(volume));
    if let Some(left_out) = left_out.filter(|_| changed) {
        warnings.push(format!("kept, but not mounted by this template: {left_out}"));
    }
    let news = old.is_none_or(|old| old.on_node_loss != new.on_node_loss);
    let is_replicated = new.template.replication().is_some();
    if let Some(single) =
        new.template.volumes().find(|volume| changed && is_replicated && volume.replicas < 2)
    {
        warnings.push(format!(
            "volume {} is replicated too, because the volumes of a task are one consistency group",
            single.name
        ));
    }
    let has_single = new.template.has_volumes() && !is_replicated;
    if news && has_single && new.on_node_loss == Some(NodeLossPolicy::Restart) {
        warnings.push(
            "with `onNodeLoss: restart`, a task whose node is lost for 15 seconds starts on another node with empty \
             volumes; what it had is kept on the lost node (`clusterctl get volumes`)"
                .into(),
        );
    }
    warnings
}

/// Names the volumes of some slots, if there are any: the first three, and how many more.
fn volumes_of(
    state: &State,
    name: &WorkloadName,
    slots: Range<u32>,
    is_meant: impl Fn(&Volume) -> bool,
) -> Option<String> {
    let slots = slots.map(|slot| TaskId { workload: name.clone(), slot });
    let volumes: Vec<String> = slots
        .flat_map(|slot| state.volumes().of_slot(&slot).collect::<Vec<_>>())
        .filter(|volume| is_meant(volume))
        .map(|volume| volume.id.to_string())
        .collect();
    let named = volumes.iter().take(3).cloned().collect::<Vec<_>>().join(", ");
    match volumes.len() {
        0 => None,
        1..=3 => Some(format!("volume {named}")),
        all => Some(format!("volumes {named} and {} more", all - 3)),
    }
}

/// Refuses a template whose volumes are smaller than those that there are: a file system can't shrink while it is used.
fn check_sizes(state: &State, name: &WorkloadName, template: &Template) -> Result<(), Refusal> {
    let first = TaskId { workload: name.clone(), slot: 0 };
    let theirs = state.volumes().records().range(VolumeId { task: first, name: String::new() }..);
    let theirs = theirs.map(|(_, volume)| volume).take_while(|volume| volume.id.task.workload == *name);
    let theirs: Vec<&Volume> = theirs.collect();
    let mut violations = Vec::new();
    for (field, wanted) in template.volume_fields() {
        let larger =
            theirs.iter().find(|volume| volume.id.name == wanted.name && volume.size_bytes > wanted.size.0);
        if let Some(volume) = larger {
            let problem = format!(
                "{} is less than volume {} has ({}); volumes can grow, but not shrink",
                wanted.size,
                volume.id,
                MemoryBytes(volume.size_bytes)
            );
            violations.push(Violation { field: format!("{field}.size"), problem });
        }
    }
    if violations.is_empty() { Ok(()) } else { Err(Refusal::Invalid { violations }) }
}

fn check_fields(name: &WorkloadName, labels: &Labels, spec: &WorkloadSpec) -> Result<(), Refusal> {
    let violations = violations(name.as_str(), labels, spec);
    if violations.is_empty() { Ok(()) } else { Err(Refusal::Invalid { violations }) }
}

pub(super) fn check_etag(
    name: &WorkloadName,
    old: Option<&Workload>,
    given: Option<&str>,
) -> Result<(), Refusal> {
    let Some(given) = given else { return Ok(()) };
    let current = old.map(|old| old.etag.as_str()).unwrap_or_default();
    if given == current {
        return Ok(());
    }
    Err(Refusal::EtagMismatch { name: name.clone(), given: given.into(), current: current.into() })
}

pub(super) fn check_not_deleting(workload: &Workload) -> Result<(), Refusal> {
    if workload.deleting { Err(Refusal::BeingDeleted { name: workload.name.clone() }) } else { Ok(()) }
}

/// Refuses what could run nowhere. Without nodes there is nothing to compare
/// with, and the tasks wait.
pub(super) fn check_possible(state: &State, template: &Template) -> Result<(), Refusal> {
    secrets::check_sources(state, template)?;
    if state.nodes().is_empty() {
        return Ok(());
    }
    check_image(state, template)?;
    check_size(state, template)
}

/// Refuses an image that no node has: nothing would bring it there.
fn check_image(state: &State, template: &Template) -> Result<(), Refusal> {
    let Some((i, image)) = template.images().enumerate().find(|(_, image)| state.image(image).is_none())
    else {
        return Ok(());
    };
    let known = state.images().values().filter(|image| !image.is_former());
    let known: Vec<&str> = known.map(|image| image.reference.as_str()).take(5).collect();
    let known = if known.is_empty() { "none".into() } else { known.join(", ") };
    let problem = format!(
        "no node has {image:?}: import it with `clusterctl image import FILE` (`docker save {image} -o FILE` makes \
         one); there are: {known}"
    );
    let field = format!("{}.image", template.container_path(i));
    Err(Refusal::Invalid { violations: vec![Violation { field, problem }] })
}

/// Refuses what no node could hold even when empty.
fn check_size(state: &State, template: &Template) -> Result<(), Refusal> {
    let needs = Needs::of_template(template).amounts;
    let mut lacks = Vec::new();
    for node in state.nodes().values() {
        match check_room(needs, node.about.room()) {
            Ok(()) => return Ok(()),
            Err(lack) => lacks.push((lack, &node.name)),
        }
    }
    // Of equals, the first by name.
    let largest = lacks.into_iter().rev().max_by_key(|(lack, _)| lack.free());
    match largest {
        Some((lack, name)) => Err(Refusal::TooLarge { lack, largest: name.clone() }),
        None => Ok(()),
    }
}

pub(super) fn existing(state: &State, name: &WorkloadName) -> Result<Workload, Refusal> {
    let workload = state.workload(name).cloned();
    workload.ok_or_else(|| Refusal::UnknownWorkload { name: name.clone() })
}

pub(super) fn unchanged() -> Reply {
    Reply::Workload { change: WorkloadChange::Unchanged, previous: None, warnings: Vec::new() }
}

pub(super) fn updated(previous: WorkloadSpec, warnings: Vec<String>) -> Reply {
    Reply::Workload { change: WorkloadChange::Updated, previous: Some(Box::new(previous)), warnings }
}

pub(super) fn note(state: &mut State, name: &WorkloadName, reason: &str, message: String) {
    state.event(Level::Info, format!("workload/{name}"), reason, message);
}
