//! Rebuilds workloads from the settings and the templates in the nodes' assignments.
//!
//! This *adoption* happens when a cluster resumes after its log has lost entries. `self.old` is the
//! state according to the log, `self.new` is the merged state, and `self.ahead_reports` has the
//! assignments that are newer than the log. A *claim* is a node's evidence that it had the right to
//! run a task. A *pinned* template names exact image digests and secret values. A *note* is a
//! difference that is shown to the admin, who confirms the merge.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use dray_model::namespace::NamespaceSpec;
use dray_model::object::{ObjectDefinition, ObjectSpec, StoredObject};
use dray_model::spec::{Labels, Protocol, Template, WorkloadKind};
use dray_model::update::Rollout;
use dray_model::validate::violations;
use dray_model::workload::WorkloadSettings;
use dray_model::{DesiredState, Task, TaskId, Workload, WorkloadName, image};

use super::tasks::Claims;
use super::{Adoption, COUNTER_MAX};
use crate::apply::spec_diff::changed_fields;
use crate::outcome::Change;

/// A workload's pinned templates, by revision.
type Templates = BTreeMap<u64, Arc<Template>>;

impl<'a> Adoption<'a> {
    /// Stores the workloads of the claimed tasks. Returns the claims without those whose workload
    /// is invalid.
    pub(super) fn adopt_workloads(&mut self, mut claims: Claims<'a>) -> Claims<'a> {
        let mut running: BTreeMap<&WorkloadName, Templates> = BTreeMap::new();
        for claim in claims.values() {
            let task = claim.task;
            running
                .entry(&task.task.workload)
                .or_default()
                .insert(task.revision, task.template.clone());
        }

        let mut settings = self.newest_settings();
        for (name, templates) in running {
            match validate_reported(name, settings.remove(name), &templates) {
                Ok(settings) => self.adopt_workload(name, &settings, templates),
                Err(problem) => {
                    self.note(
                        &Change::Workload(name.clone()),
                        format!("its tasks will be stopped: {problem}"),
                    );
                    claims.retain(|id, _| id.workload != *name);
                }
            }
        }

        claims
    }

    /// Stores a workload with its newest reported `settings`. `running` has the template of each
    /// revision that its claimed tasks run. History that no assignment has is kept from the log.
    fn adopt_workload(
        &mut self,
        name: &WorkloadName,
        settings: &WorkloadSettings,
        running: Templates,
    ) {
        let old = self.old.workload(name);
        // A record with another creation time is of a deleted workload that had the same name.
        let same_workload = old.filter(|old| old.created_ms == settings.created_ms);
        let revision = self.choose_revision(name, settings, same_workload, &running);

        let mut templates = self.new.templates.get(name).cloned().unwrap_or_default();
        templates.extend(running.clone());
        // `choose_revision` picks only a revision that runs or whose template is stored, so this
        // lookup succeeds.
        let Some(pinned) = templates.get(&revision) else { return };

        // A spec has the template as the user wrote it. Only the log has that, so for any other
        // revision, it is derived from the pinned template.
        let same_revision = same_workload.filter(|old| {
            old.revision == revision && self.old.template(name, revision) == Some(pinned)
        });
        let template = match same_revision {
            Some(old) => old.spec.template.clone(),
            None => unpinned(pinned),
        };

        let runs_other_revisions = running.keys().any(|other| *other != revision);
        let rollout = match same_revision {
            Some(old) if old.rollout == settings.rollout => old.rollout,
            _ => adopted_rollout(settings, runs_other_revisions, self.new.clock_ms),
        };

        let mut workload = Workload {
            name: name.clone(),
            labels: settings.labels.clone(),
            spec: settings.spec.with_template(template),
            revision,
            // The old etag lets the comparison below detect an unchanged workload.
            etag: old.map(|old| old.etag.clone()).unwrap_or_default(),
            created_ms: settings.created_ms,
            deleting: settings.deleting,
            discards_volumes: false,
            rollout,
            revisions: same_workload.map(|old| old.revisions.clone()).unwrap_or_default(),
            daemon_slots: same_workload.map(|old| old.daemon_slots.clone()).unwrap_or_default(),
            runs: same_workload.map(|old| old.runs.clone()).unwrap_or_default(),
            scheduled_ms: same_workload.map_or(0, |old| old.scheduled_ms),
            service_ip: self.claim_service_ip(name, settings),
        };
        // Drop the log's history beyond the adopted revision.
        workload.revisions.retain(|other, _| *other <= revision);
        self.adopt_latest_run(&mut workload, settings);
        if old != Some(&workload) {
            workload.etag = self.new.applied.to_string();
        }

        self.note_workload_differences(same_workload, &workload, &running);
        self.note_lost_dependencies(&workload, &running);
        self.ensure_namespace(name.namespace());
        self.new.templates.insert(name.clone(), templates);
        self.new.workloads.insert(name.clone(), workload.into());
    }

    /// Returns an adopted workload's current revision. `logged` is the log's record of it.
    ///
    /// The settings may name a revision that has reached no node. Unless the log has its template,
    /// that revision is lost, and the latest one that runs takes its place.
    fn choose_revision(
        &self,
        name: &WorkloadName,
        settings: &WorkloadSettings,
        logged: Option<&Workload>,
        running: &Templates,
    ) -> u64 {
        let latest_running = running.keys().copied().max().unwrap_or_default();
        let templates = self.new.templates.get(name);
        let has_template = logged.is_some()
            && templates.is_some_and(|templates| templates.contains_key(&settings.revision));

        if has_template { latest_running.max(settings.revision) } else { latest_running }
    }

    /// Adds a job's reported run to its history, as the run of the adopted revision.
    fn adopt_latest_run(&mut self, workload: &mut Workload, settings: &WorkloadSettings) {
        if let Some(run) = &settings.run {
            workload.runs.insert(workload.revision, run.clone());
        }

        // If the lost revision was a job's next run, end the earlier run. Going on with it would
        // repeat its finished tasks.
        let is_revision_lost = workload.revision < settings.revision;
        if is_revision_lost && let Some(run) = workload.runs.get_mut(&workload.revision) {
            run.ended_ms.get_or_insert(self.new.clock_ms);
            self.note(
                &Change::Workload(workload.name.clone()),
                "its latest run is lost; restart or apply it again",
            );
        }
    }

    /// Returns the newest settings of each reported workload. The log's are newer than those of an
    /// earlier generation.
    fn newest_settings(&self) -> BTreeMap<&'a WorkloadName, WorkloadSettings> {
        let mut newest = BTreeMap::new();
        for (_, report) in &self.ahead_reports {
            for (name, reported) in &report.workloads {
                let logged = if self.is_late(report) { self.old.workload(name) } else { None };
                newest.entry(name).or_insert_with(|| {
                    logged.map_or_else(|| WorkloadSettings::clone(reported), Workload::settings)
                });
            }
        }
        newest
    }

    /// A workload's name keeps its service IP, so only a new name takes the reported one.
    fn claim_service_ip(
        &mut self,
        name: &WorkloadName,
        settings: &WorkloadSettings,
    ) -> Option<std::net::Ipv4Addr> {
        let reported = settings.service_ip?;
        self.old.workload(name).and_then(|old| old.service_ip).or_else(|| {
            let pool = &mut self.new.service_addresses;
            let is_free = !self.service_ips.contains(&reported);
            let ip = if is_free && pool.claim(reported) {
                reported
            } else {
                pool.allocate_for(name.as_str())?
            };
            self.service_ips.insert(ip);
            Some(ip)
        })
    }

    fn ensure_namespace(&mut self, name: &str) {
        let spec = ObjectSpec::Namespace(NamespaceSpec::default());
        let definition = ObjectDefinition { name: name.into(), labels: Labels::new(), spec };
        let key = definition.key();
        if !self.new.objects.contains_key(&key) {
            self.note(&Change::Object(key.clone()), "new, without its quota and its users");
            self.new.objects.insert(key, StoredObject::new(definition, self.new.clock_ms));
        }
    }

    /// Notes for the admin how an adopted workload differs from the log.
    fn note_workload_differences(
        &mut self,
        old: Option<&Workload>,
        new: &Workload,
        running: &Templates,
    ) {
        let object = Change::Workload(new.name.clone());
        match old.map(|old| changed_fields(old, new)) {
            None => self.note(&object, "new"),
            Some(fields) if fields.is_empty() => {}
            Some(fields) => self.note(&object, format!("changed: {}", fields.join(", "))),
        }

        for (revision, template) in running {
            if self.old.template(&new.name, *revision) != Some(template) {
                self.note(&object, format!("revision {revision} has {}", summary(template)));
            }
        }

        if new.deleting && old.is_none_or(|old| !old.deleting) {
            self.note(&object, "was being deleted; its tasks will be stopped");
        }

        if new.rollout.is_some_and(|rollout| rollout.paused)
            && old.is_none_or(|old| old.rollout != new.rollout)
        {
            self.note(
                &object,
                format!(
                    "its update is paused; `clusterctl rollout resume {:#}` continues it",
                    new.name
                ),
            );
        }
    }

    /// Notes for the admin what an adopted workload needs and the log lacks: its pool of floating
    /// IPs, and the secret values that its tasks run with.
    fn note_lost_dependencies(&mut self, new: &Workload, running: &Templates) {
        if let Some(request) = &new.spec.floating_ip
            && let Err(why) = crate::floating_ips::candidate_addresses(self.old, &new.name, request)
        {
            self.note(
                &Change::Workload(new.name.clone()),
                format!("its IpPool is lost; apply the pool again before a task restarts ({why})"),
            );
        }

        // Secret values aren't in assignments. A source's pin is a fingerprint of the value that
        // the tasks run with, so a different fingerprint in the log means that this value is lost.
        for source in running.values().flat_map(|template| template.sources()) {
            let stored = self
                .old
                .secret(&source.id)
                .and_then(|secret| source.fingerprint(secret.version(source)?));

            // The ingress's routes are exempt, because the leader writes that secret again.
            if stored != source.pin && source.id.name != dray_model::ingress::ROUTES_SECRET {
                let change = format!(
                    "the value that {} runs with is lost; set it again before a task restarts",
                    new.name
                );
                self.note(&Change::Secret(Box::new(source.id.clone())), change);
            }
        }
    }

    /// Brings the workloads in line with the adopted tasks, and keeps them from repeating what the
    /// lost entries may have done or undone.
    pub(super) fn settle_workloads(&mut self, claims: &Claims<'a>) {
        // If no node has an assignment that is newer than the log, nothing is known to be lost.
        if self.ahead_reports.is_empty() {
            return;
        }

        let placed_before = placed_workloads(self.old.tasks().values());
        let placed_now = placed_workloads(self.new.tasks.values());
        let ports_in_use: BTreeSet<_> = placed_now
            .iter()
            .filter_map(|name| self.new.workloads.get(name))
            .flat_map(|workload| published_ports(workload))
            .collect();

        for workload in self.new.workloads.clone().values() {
            let mut workload = Workload::clone(workload);
            let name = workload.name.clone();

            // The log has tasks of this workload on nodes, but the nodes report none. A lost entry
            // has probably deleted the workload.
            let has_vanished = placed_before.contains(&name) && !placed_now.contains(&name);
            if has_vanished && !workload.deleting {
                self.retire_vanished_workload(&mut workload, &ports_in_use);
            }

            // Make a cron job skip the runs that were due since the log's last entry, because they
            // may have happened already.
            if workload.spec.cron.is_some() {
                workload.scheduled_ms = self.new.clock_ms;
            }

            // If the log has a deletion of this workload in progress, that must not delete the
            // volumes: in the lost entries, a new workload may have reused the name.
            workload.discards_volumes = false;

            self.drop_unused_later_templates(&workload);
            self.new.workloads.insert(name, workload.into());
        }

        self.adopt_daemon_slots(claims);
    }

    /// Keeps a workload that no node runs anymore from starting again, and tells the admin how.
    fn retire_vanished_workload(
        &mut self,
        workload: &mut Workload,
        ports_in_use: &BTreeSet<(Protocol, u16)>,
    ) {
        let change = keep_from_starting(workload, ports_in_use);
        workload.etag = self.new.applied.to_string();
        self.note(
            &Change::Workload(workload.name.clone()),
            format!("no longer on any node: {change}"),
        );
    }

    /// Drops the unused templates beyond a workload's revision. A later revision would otherwise
    /// get such a template instead of its own.
    fn drop_unused_later_templates(&mut self, workload: &Workload) {
        let tasks = self.new.tasks.range(TaskId::all_of(&workload.name));
        let used: BTreeSet<u64> = tasks.map(|(_, task)| task.revision).collect();

        if let Some(templates) = self.new.templates.get_mut(&workload.name) {
            templates
                .retain(|revision, _| *revision <= workload.revision || used.contains(revision));
        }
    }

    fn adopt_daemon_slots(&mut self, claims: &Claims<'a>) {
        for (id, claim) in claims {
            if claim.task.desired == DesiredState::Run
                && let Some(workload) = self.new.workloads.get_mut(&id.workload)
                && workload.spec.kind == WorkloadKind::Daemon
            {
                let slots = &mut Arc::make_mut(workload).daemon_slots;
                slots.retain(|_, node| node != claim.node);
                slots.insert(id.slot, claim.node.clone());
            }
        }
    }
}

/// Returns the workloads that have a task on a node.
fn placed_workloads<'t>(tasks: impl Iterator<Item = &'t Arc<Task>>) -> BTreeSet<WorkloadName> {
    tasks.filter(|task| task.node.is_some()).map(|task| task.id.workload.clone()).collect()
}

/// Checks what the nodes report about a workload, as `apply` would.
fn validate_reported(
    name: &WorkloadName,
    settings: Option<WorkloadSettings>,
    templates: &Templates,
) -> Result<WorkloadSettings, String> {
    let settings = settings
        .filter(|settings| settings.revision <= COUNTER_MAX)
        .ok_or("no node reports valid settings")?;

    let newest_revision = templates.keys().next_back();
    for (revision, template) in templates.iter().rev() {
        let found = violations(
            name.as_str(),
            &settings.labels,
            &settings.spec.with_template(unpinned(template)),
        );

        // The newest revision must be valid as a whole. The settings need not fit an older
        // revision's template, so only the template itself counts there.
        let is_newest = Some(revision) == newest_revision;
        if let Some(violation) =
            found.iter().find(|violation| is_newest || violation.field.contains("template"))
        {
            return Err(format!("{}: {}", violation.field, violation.problem));
        }
    }

    Ok(settings)
}

/// An update is paused, because its images or secrets may be lost. It keeps its surge tasks.
fn adopted_rollout(settings: &WorkloadSettings, is_updating: bool, now_ms: u64) -> Option<Rollout> {
    let surge = settings.rollout.map_or(0, |rollout| rollout.surge.min(settings.spec.replicas));
    let is_needed = (is_updating || surge > 0) && !settings.spec.kind.is_job();
    is_needed.then_some(Rollout {
        from: None,
        since_ms: now_ms,
        paused: true,
        surge,
        has_written: false,
    })
}

/// Keeps a workload from starting again, because it was probably deleted. Returns what was done, in
/// words.
///
/// A service is scaled to 0 and a cron job is suspended, which the admin can undo. Other kinds are
/// deleted. So is a workload that publishes one of the `ports_in_use` by running workloads, because
/// two workloads can't publish the same port.
fn keep_from_starting(
    workload: &mut Workload,
    ports_in_use: &BTreeSet<(Protocol, u16)>,
) -> &'static str {
    let has_port_conflict = published_ports(workload).any(|port| ports_in_use.contains(&port));
    match (workload.spec.kind, &mut workload.spec.cron) {
        (WorkloadKind::Service, _) if !has_port_conflict => {
            workload.spec.replicas = 0;
            workload.rollout = None;
            "scaled to 0"
        }
        (WorkloadKind::Cron, Some(cron)) if !has_port_conflict => {
            cron.suspended = true;
            workload.runs.retain(|_, run| run.ended_ms.is_some());
            "suspended"
        }
        (
            WorkloadKind::Service | WorkloadKind::Cron | WorkloadKind::Job | WorkloadKind::Daemon,
            _,
        ) => {
            workload.deleting = true;
            "deleted, except for its volumes"
        }
    }
}

fn published_ports(workload: &Workload) -> impl Iterator<Item = (Protocol, u16)> {
    workload.spec.template.published_ports().map(|(_, port)| port)
}

/// Returns a template as its user probably wrote it.
fn unpinned(template: &Template) -> Template {
    let mut template = template.without_pins();
    for one in template.containers.iter_mut() {
        one.image = image::name(&one.image).to_owned();
    }
    template
}

/// Lists what a template gives its tasks access to, for the admin who confirms it.
fn summary(template: &Template) -> String {
    let images = template.images().map(|one| format!("image {}", image::name(one)));
    let secrets = template.sources().map(|source| source.id.to_string());
    let paths = template
        .containers
        .iter()
        .flat_map(|one| &one.host_paths)
        .map(|one| format!("host path {}", one.path));
    let all: BTreeSet<String> = images.chain(secrets).chain(paths).collect();
    all.into_iter().collect::<Vec<_>>().join(", ")
}
