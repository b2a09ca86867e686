//! The cluster's secrets: storage, which objects use them, and retention of previous values.

use std::collections::{BTreeMap, BTreeSet};
use std::ptr;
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
        let mut users = Vec::new();
        for workload in self.workloads_in(namespace::of(&id.name)) {
            if !workload.deleting && self.needs_secret(workload, id) {
                users.push(format!("workload/{}", workload.name));
            }
        }

        for checkpoint in self.checkpoints().values() {
            if uses_secret(&checkpoint.subject.spec.template, id) {
                users.push(format!("checkpoint/{}", checkpoint.name));
            }
        }

        for (key, object) in self.objects() {
            if object.definition.secret().as_ref() == Some(id) {
                users.push(key.clone());
            }
        }

        users
    }

    /// Whether a secret is used by a workload's spec, by a revision that still runs, or by the one
    /// that a failed update would roll back to.
    fn needs_secret(&self, workload: &Workload, id: &SecretId) -> bool {
        let Workload { name, spec, .. } = workload;
        let is_certificate = spec
            .ingress
            .iter()
            .any(|route| route.tls_secret(name.namespace()).as_ref() == Some(id));
        if is_certificate || uses_secret(&spec.template, id) {
            return true;
        }

        let Some(revisions) = self.tables.templates.get(name) else { return false };
        let rollback_target = workload.rollout.and_then(|rollout| rollout.from);
        revisions.iter().any(|(&revision, template)| {
            let is_needed =
                rollback_target == Some(revision) || self.is_revision_in_use(name, revision);
            is_needed && uses_secret(template, id)
        })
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
        self.changes.push(Change::Secret(Box::new(id.clone())));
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
        self.changes.push(Change::Secret(Box::new(id.clone())));
    }

    /// Removes those previous values of a secret that no workload, revision or checkpoint refers to
    /// anymore.
    pub(crate) fn prune_previous_values(&mut self, id: &SecretId) {
        let Some(secret) = self.secret(id) else { return };
        if secret.previous.is_empty() {
            return;
        }

        // Many templates have the same references, so resolve each only once.
        let distinct_sources: BTreeMap<_, _> = self
            .stored_templates(namespace::of(&id.name))
            .into_iter()
            .flat_map(Template::sources)
            .filter(|source| source.id == *id)
            .map(|source| ((&source.key, source.pin), source))
            .collect();
        // Versions have no ID, so they are identified by their address within `secret`.
        let referenced: BTreeSet<*const SealedValues> = distinct_sources
            .values()
            .filter_map(|source| secret.version(source))
            .map(ptr::from_ref)
            .collect();

        let kept = secret
            .previous
            .iter()
            .filter(|values| referenced.contains(&ptr::from_ref(*values)))
            .cloned()
            .collect();
        if let Some(secret) = self.tables.secrets.get_mut(&id.to_string()) {
            secret.previous = kept;
        }
    }

    /// Returns the templates of a namespace's workloads and revisions, and of all checkpoints.
    fn stored_templates<'a>(&'a self, namespace: &'a str) -> Vec<&'a Template> {
        let mut templates = Vec::new();
        for workload in self.workloads_in(namespace) {
            templates.push(&workload.spec.template);
            if let Some(revisions) = self.tables.templates.get(&workload.name) {
                templates.extend(revisions.values().map(Arc::as_ref));
            }
        }

        for checkpoint in self.checkpoints().values() {
            templates.push(&checkpoint.subject.spec.template);
        }

        templates
    }

    /// Updates which versions of secret values all revisions of a workload are pinned to, without
    /// restarting its tasks. Returns whether anything changed.
    pub(crate) fn repin_secrets(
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

        // The tasks' nodes need the new pins in their assignments.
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

fn uses_secret(template: &Template, id: &SecretId) -> bool {
    template.sources().any(|source| source.id == *id)
}
