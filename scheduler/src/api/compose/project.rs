//! Checks a converted Compose project against the cluster state, and traces errors back to its
//! files.

use dray_api::manifest::{self, CheckedWorkload, DOCUMENTS_MAX, Definition};
use dray_compose::{External, Manifest, PROJECT_LABEL, Project};
use dray_model::image::normalized;
use dray_model::object::key;
use dray_model::secret::{SecretId, SecretKind};
use dray_model::validate::Violation;
use dray_model::{Workload, WorkloadName, namespace};
use dray_proto::convert::ValidationError;
use dray_proto::status::{Reason, violations};
use dray_proto::v1 as wire;
use dray_scheduler_core::{Change, State};
use tonic::Status;

use super::request::violation;
use crate::api::apply::{Item, Origin, validate_documents};
use crate::api::error::{check_violations, invalid};

/// The field path that stands for a manifest itself.
const WHOLE_MANIFEST: &str = "";

/// A Compose project that is valid, and takes over no object of somebody else.
pub(super) struct CheckedProject {
    pub(super) converted: Project,
    /// The objects to apply. The workloads are last, in the order in which they start.
    pub(super) items: Vec<Item>,
    /// The origin of each item.
    origins: Vec<ItemOrigin>,
    /// The project's workloads that are no longer in its files.
    pub(super) orphans: Vec<WorkloadName>,
}

enum ItemOrigin {
    /// The request's document at this position.
    Document(usize),
    Generated(Manifest),
}

impl CheckedProject {
    /// Checks a project together with the request's other `documents`.
    pub(super) fn new(
        converted: Project,
        documents: Vec<wire::Document>,
        state: &State,
        is_dry_run: bool,
    ) -> Result<CheckedProject, Status> {
        let project = CheckedProject::assemble(converted, documents, state, is_dry_run)?;

        let mut violations = project.foreign_objects(state);
        violations.extend(project.missing_externals(state));
        check_violations(violations)?;
        Ok(project)
    }

    /// Checks a project that won't be applied, so its images and external secrets needn't exist.
    pub(super) fn for_deletion(
        converted: Project,
        documents: Vec<wire::Document>,
        state: &State,
    ) -> Result<CheckedProject, Status> {
        let is_dry_run = true;
        let project = CheckedProject::assemble(converted, documents, state, is_dry_run)?;

        check_violations(project.foreign_objects(state))?;
        Ok(project)
    }

    /// Turns the project and `documents` into validated items, and finds the orphans. Checks neither
    /// ownership nor external secrets. In a dry run, built images needn't exist yet.
    fn assemble(
        converted: Project,
        documents: Vec<wire::Document>,
        state: &State,
        is_dry_run: bool,
    ) -> Result<CheckedProject, Status> {
        let (mut definitions, origins): (Vec<_>, Vec<_>) =
            collect_definitions(&converted, documents, state)?.into_iter().unzip();
        pin_built_images(&converted, &mut definitions, state, is_dry_run)?;

        let mut items = validate_documents(definitions, &Origin::Messages)
            .map_err(|error| locate_error(error, &origins))?;

        for (item, origin) in items.iter_mut().zip(&origins) {
            let ItemOrigin::Generated(manifest) = origin else { continue };
            item.project.clone_from(&converted.name);
            // The generated namespace must not replace one that somebody creates in the meantime.
            if manifest.kind() == "Namespace" {
                item.require_absent();
            }
        }

        let orphans = find_orphans(&converted, &items, state);
        Ok(CheckedProject { converted, items, origins, orphans })
    }

    /// Returns the objects of the Compose files and the documents, without a generated namespace.
    pub(super) fn defined_objects(&self) -> impl Iterator<Item = Change> {
        self.items.iter().zip(&self.origins).filter_map(|(item, origin)| match origin {
            ItemOrigin::Generated(manifest) if manifest.kind() == "Namespace" => None,
            ItemOrigin::Generated(_) | ItemOrigin::Document(_) => Some(item.change()),
        })
    }

    /// Returns the `external` secrets and configs, each with its ID.
    pub(super) fn external_secrets(&self) -> impl Iterator<Item = (SecretId, &External)> {
        self.converted.external.iter().map(|external| {
            let manifest = &external.manifest;
            let kind =
                if manifest.kind() == "Config" { SecretKind::Config } else { SecretKind::Secret };
            let name = namespace::qualify(manifest.name(), &self.converted.name);
            (SecretId { kind, name }, external)
        })
    }

    pub(super) fn workloads(&self) -> impl Iterator<Item = &CheckedWorkload> {
        self.items.iter().filter_map(Item::workload)
    }

    /// Whether a workload is generated from the Compose files, and not one of the other documents.
    pub(super) fn generates(&self, name: &WorkloadName) -> bool {
        name.namespace() == self.converted.name && self.converted.workload(name.short()).is_some()
    }

    /// Returns the project's workload that an item was generated from.
    pub(super) fn service(&self, position: usize) -> Option<&dray_compose::Workload> {
        match &self.origins[position] {
            ItemOrigin::Generated(manifest) => self.converted.workload(manifest.name()),
            ItemOrigin::Document(_) => None,
        }
    }

    /// Rewrites an error about the items from position `first` on, so that it names the lines of
    /// the Compose files.
    pub(super) fn locate_error(&self, status: Status, first: usize) -> Status {
        locate_error(status, &self.origins[first..])
    }

    /// Finds the workloads, secrets and configs that exist, but that the project didn't create.
    pub(super) fn foreign_objects(&self, state: &State) -> Vec<Violation> {
        let mut violations = Vec::new();
        for (item, origin) in self.items.iter().zip(&self.origins) {
            let ItemOrigin::Generated(manifest) = origin else { continue };
            let object = item.change();
            let is_foreign = match &object {
                Change::Workload(name) => state.workload(name).is_some_and(|old| !self.owns(old)),
                Change::Secret(id) => {
                    state.secret(id).is_some_and(|old| old.project != self.converted.name)
                }
                _ => false,
            };

            if is_foreign {
                let problem = format!(
                    "{object} already exists and does not belong to this project; choose another \
                     project name"
                );
                violations.push(violation(manifest.origin(WHOLE_MANIFEST), &problem));
            }
        }

        violations
    }

    /// Finds the external secrets and configs that are neither in the project's namespace nor among
    /// the request's documents.
    fn missing_externals(&self, state: &State) -> Vec<Violation> {
        let project = &self.converted.name;
        let first_step = match state.namespace(project) {
            Some(_) => String::new(),
            None => format!("`clusterctl namespace create {project}`, then "),
        };
        let defined: Vec<Change> = self.items.iter().map(Item::change).collect();

        let mut violations = Vec::new();
        for (id, External { manifest, key }) in self.external_secrets() {
            let name = manifest.name();
            let kind = id.kind;
            if state.secret(&id).is_none() && !defined.contains(&Change::Secret(Box::new(id))) {
                let problem = format!(
                    "an external {kind} must be in the project's namespace, and {project} has no \
                     {name}; run {first_step}`clusterctl -n {project} {kind} create {name} \
                     --from-stdin {key}`"
                );
                violations.push(violation(manifest.origin(WHOLE_MANIFEST), &problem));
            }
        }

        violations
    }

    pub(super) fn owns(&self, workload: &Workload) -> bool {
        belongs_to(workload, &self.converted)
    }
}

/// Rewrites an error about a list of items, so that it names the lines of the Compose files, or the
/// request's documents. `origins` has the origin of each item in that list.
fn locate_error(status: Status, origins: &[ItemOrigin]) -> Status {
    let located: Vec<Violation> =
        violations(&status).iter().filter_map(|found| locate_violation(found, origins)).collect();
    match Reason::of(&status) {
        Some(reason) if !located.is_empty() => {
            reason.with_violations(&ValidationError { violations: located })
        }
        _ => status,
    }
}

/// Rewrites one violation for [`locate_error`]. Returns `None` if its field names no item.
fn locate_violation(found: &Violation, origins: &[ItemOrigin]) -> Option<Violation> {
    let (item_position, field) = manifest::split_field(&found.field)?;
    Some(match origins.get(item_position)? {
        ItemOrigin::Generated(manifest) => violation(manifest.origin(field), &found.problem),
        ItemOrigin::Document(position) => Violation {
            field: format!("documents[{position}].{field}"),
            problem: found.problem.clone(),
        },
    })
}

/// Finds the project's workloads that are no longer in its files.
fn find_orphans(project: &Project, items: &[Item], state: &State) -> Vec<WorkloadName> {
    let mut orphans = Vec::new();
    for workload in state.workloads_in(&project.name) {
        let is_wanted =
            items.iter().filter_map(Item::workload).any(|wanted| wanted.name == workload.name)
                || project.inactive.contains(&namespace::short(workload.name.as_str()));
        if belongs_to(workload, project) && !workload.deleting && !is_wanted {
            orphans.push(workload.name.clone());
        }
    }

    orphans
}

fn belongs_to(workload: &Workload, project: &Project) -> bool {
    workload.labels.get(PROJECT_LABEL) == Some(&project.name)
}

/// Returns all objects to apply, with the workloads last. The project's namespace is among them
/// only if nothing else defines it, so that it never replaces one.
fn collect_definitions(
    project: &Project,
    documents: Vec<wire::Document>,
    state: &State,
) -> Result<Vec<(Definition, ItemOrigin)>, Status> {
    let generated: Vec<&Manifest> =
        project.secrets.iter().chain(project.public_manifests()).collect();
    // The comparison leaves room for one more object, the namespace that may be added below.
    if documents.len() + generated.len() >= DOCUMENTS_MAX {
        return Err(invalid("request", format!("must have fewer than {DOCUMENTS_MAX} objects")));
    }

    let mut objects = Vec::new();
    for (i, document) in documents.into_iter().enumerate() {
        let object =
            document.object.ok_or_else(|| invalid(&format!("documents[{i}]"), "is empty"))?;
        objects.push((object, ItemOrigin::Document(i)));
    }

    // Parse the namespace first, and fail at once: if the project's name is invalid, every other
    // manifest would repeat that error.
    let generated_namespace =
        parse(&project.namespace).map_err(|violations| ValidationError { violations })?;
    let defines_namespace = objects.iter().any(|(definition, _)| {
        let (kind, metadata) = manifest::identify(definition);
        key(&kind, &metadata.name) == key("namespace", &project.name)
    });
    if state.namespace(&project.name).is_none() && !defines_namespace {
        objects.insert(0, (generated_namespace, ItemOrigin::Generated(project.namespace.clone())));
    }

    let mut violations = Vec::new();
    for manifest in generated {
        match parse(manifest) {
            Ok(definition) => objects.push((definition, ItemOrigin::Generated(manifest.clone()))),
            Err(found) => violations.extend(found),
        }
    }
    check_violations(violations)?;

    objects.sort_by_key(|(definition, _)| matches!(definition, Definition::Workload(_)));
    Ok(objects)
}

/// Validates a generated manifest like one that a user has written.
fn parse(generated: &Manifest) -> Result<Definition, Vec<Violation>> {
    let text = serde_json::to_string(generated).unwrap_or_default();
    match manifest::parse(&text).pop() {
        Some(Ok(document)) => Ok(document.definition),
        Some(Err(problems)) => Err(problems
            .iter()
            .map(|one| violation(generated.origin(&one.field), &one.text))
            .collect()),
        None => {
            Err(vec![violation(generated.origin(WHOLE_MANIFEST), "failed to generate a manifest")])
        }
    }
}

/// Pins the images of services with `build` by their digests, so that a new build starts a rolling
/// update.
fn pin_built_images(
    project: &Project,
    definitions: &mut [Definition],
    state: &State,
    is_dry_run: bool,
) -> Result<(), Status> {
    for build in &project.builds {
        let image = state.image(&normalized(&build.image));
        if image.is_none() && !is_dry_run {
            let problem = format!("the cluster has no image {}; build it first", build.image);
            return check_violations(vec![violation(&build.location, &problem)]);
        }

        for container in containers(definitions).filter(|container| container.image == build.image)
        {
            match image {
                Some(image) => container.image = image.pinned(),
                // This is a dry run, so the image may not have been built yet. Its pull policy is
                // `Never`, with which a missing image would be refused, so relax the policy.
                None => container.set_image_pull_policy(wire::PullPolicy::IfNotPresent),
            }
        }
    }

    Ok(())
}

fn containers(definitions: &mut [Definition]) -> impl Iterator<Item = &mut wire::Container> {
    let templates = definitions.iter_mut().filter_map(|definition| match definition {
        Definition::Workload(workload) => workload.spec.as_mut()?.template.as_mut(),
        _ => None,
    });
    templates.flat_map(|one| one.init_containers.iter_mut().chain(&mut one.containers))
}
