//! The cluster's secrets: storage, which objects use them, and retention of previous values.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use dray_model::ids::{NodeName, WorkloadName};
use dray_model::secret::{SealedValues, Secret, SecretId, SecretRef};
use dray_model::spec::Template;
use dray_model::{Task, TaskPhase, Workload, namespace};
use imbl::OrdMap;

use super::State;
use crate::outcome::Change;

impl State {
    /// Returns the secrets of all kinds.
    pub fn secrets(&self) -> impl Iterator<Item = &Secret> {
        self.tables.secrets.values()
    }

    /// Returns the secrets of all kinds, keyed by `KIND/NAME`.
    pub fn secret_table(&self) -> &OrdMap<String, Secret> {
        &self.tables.secrets
    }

    pub fn secret(&self, id: &SecretId) -> Option<&Secret> {
        self.tables.secrets.get(&id.to_string())
    }

    /// Returns the workloads, checkpoints and other objects that use a secret, formatted like
    /// `workload/shop`. Workloads that are being deleted don't count.
    pub fn users_of_secret(&self, id: &SecretId) -> Vec<String> {
        let uses = |template: &Template| template.sources().any(|source| source.id == *id);
        let needs = |workload: &&Workload| {
            let from = workload.rollout.and_then(|rollout| rollout.from);
            let is_needed = |revision| {
                from == Some(revision) || self.is_revision_in_use(&workload.name, revision)
            };
            let mut revisions = self.tables.templates.get(&workload.name).into_iter().flatten();

            let certificates = workload
                .spec
                .ingress
                .iter()
                .filter_map(|route| route.tls_secret(workload.name.namespace()));
            certificates.into_iter().any(|secret| secret == *id)
                || uses(&workload.spec.template)
                || revisions.any(|(of, template)| is_needed(*of) && uses(template))
        };

        let workloads = self
            .workloads_in(namespace::of(&id.name))
            .filter(|workload| !workload.deleting)
            .filter(needs);
        let checkpoints = self
            .checkpoints()
            .values()
            .filter(|checkpoint| uses(&checkpoint.subject.spec.template));

        let workloads = workloads.map(|workload| format!("workload/{}", workload.name));
        let checkpoints = checkpoints.map(|checkpoint| format!("checkpoint/{}", checkpoint.name));
        let objects = self
            .objects()
            .iter()
            .filter(|(_, object)| object.definition.secret().as_ref() == Some(id));
        workloads.chain(checkpoints).chain(objects.map(|(key, _)| key.clone())).collect()
    }

    /// Whether a node may fetch a secret value: a task that runs on the node or is migrating to it
    /// must reference the value.
    pub fn may_fetch(&self, node: &NodeName, wanted: &SecretRef) -> bool {
        let is_live =
            |task: &&Task| task.observed.phase != TaskPhase::Stopped && !self.has_exited(task);
        let tasks = self.tasks_on(node).filter(is_live).chain(self.incoming_tasks(node));
        let templates = tasks.filter_map(|task| self.template_of(task));

        // Don't compare the pinned fingerprint: the node may not have received the latest one yet.
        templates
            .flat_map(|template| template.sources())
            .any(|source| (&source.id, &source.key) == (&wanted.id, &wanted.key))
    }

    /// Sets a secret's values. Previous values are kept until [`State::prune_previous_values`].
    pub(crate) fn put_secret(&mut self, id: &SecretId, project: &str, values: SealedValues) {
        let mut secret = Secret {
            id: id.clone(),
            created_ms: self.clock_ms(),
            project: project.into(),
            values,
            previous: Vec::new(),
        };

        if let Some(old) = self.tables.secrets.remove(&id.to_string()) {
            secret.created_ms = old.created_ms;
            secret.project = old.project;
            secret.previous = std::iter::once(old.values).chain(old.previous).collect();
        }

        self.tables.secrets.insert(id.to_string(), secret);
        self.changes.push(Change::Secret(id.clone()));
    }

    /// Replaces ciphertexts of a secret. Fingerprints stay, so no workload notices.
    pub(crate) fn reencrypt_secret(
        &mut self,
        id: &SecretId,
        key_number: u32,
        new: &BTreeMap<String, String>,
    ) {
        let Some(secret) = self.tables.secrets.get_mut(&id.to_string()) else { return };
        for value in secret
            .previous
            .iter_mut()
            .chain([&mut secret.values])
            .flat_map(|values| values.values_mut())
        {
            if let Some(ciphertext) = new.get(&value.ciphertext) {
                value.ciphertext = ciphertext.clone();
                value.key_number = key_number;
            }
        }
    }

    pub(crate) fn remove_secret(&mut self, id: &SecretId) {
        self.tables.secrets.remove(&id.to_string());
        self.changes.push(Change::Secret(id.clone()));
    }

    /// Removes those previous values of a secret that no workload, revision or checkpoint refers to
    /// anymore.
    pub(crate) fn prune_previous_values(&mut self, id: &SecretId) {
        let Some(secret) = self.secret(id).filter(|secret| !secret.previous.is_empty()) else {
            return;
        };

        let workloads = || self.workloads_in(namespace::of(&id.name));
        let revisions =
            workloads().filter_map(|workload| self.tables.templates.get(&workload.name));
        let revisions = revisions.flat_map(|revisions| revisions.values()).map(Arc::as_ref);
        let specs = workloads().map(|workload| &workload.spec);
        let specs =
            specs.chain(self.checkpoints().values().map(|checkpoint| &checkpoint.subject.spec));
        let sources = revisions.chain(specs.map(|spec| &spec.template)).flat_map(Template::sources);
        let distinct: BTreeMap<_, _> = sources
            .filter(|source| source.id == *id)
            .map(|source| ((&source.key, source.pin), source))
            .collect();

        let meant: BTreeSet<_> = distinct
            .values()
            .filter_map(|source| secret.version(source))
            .map(std::ptr::from_ref)
            .collect();

        let former = secret
            .previous
            .iter()
            .filter(|values| meant.contains(&std::ptr::from_ref(*values)))
            .cloned()
            .collect();
        if let Some(secret) = self.tables.secrets.get_mut(&id.to_string()) {
            secret.previous = former;
        }
    }

    /// Updates which versions of secret values all revisions of a workload are pinned to, without
    /// restarting its tasks. Returns whether anything changed.
    pub(crate) fn repin(
        &mut self,
        name: &WorkloadName,
        repinned: impl Fn(&Template) -> Template,
    ) -> bool {
        let Some(old) = self.tables.templates.get_mut(name) else { return false };
        let new = old
            .iter()
            .map(|(revision, template)| (*revision, Arc::new(repinned(template))))
            .collect();
        if *old == new {
            return false;
        }

        *old = new;
        let tasks: Vec<Task> = self.tasks_of(name).cloned().collect();
        for task in tasks.iter() {
            self.affect_task(task);
        }

        true
    }

    /// Returns a copy of a task template with each secret reference pinned to the fingerprint of
    /// the secret's current value.
    pub(crate) fn with_secrets_pinned(&self, template: &Template) -> Template {
        template
            .with_pins(|source, _| source.fingerprint(self.secret(&source.id)?.version(source)?))
    }
}
