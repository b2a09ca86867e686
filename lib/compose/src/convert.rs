//! Converts the YAML tree of the merged Compose files to Dray manifests. The `keys` module lists
//! the known Compose keys; each other module converts one topic.
//!
//! Value ranges aren't validated here. The generated manifests go through normal manifest
//! validation, and each field records its source location.

mod build_context;
mod container;
mod deploy;
mod groups;
mod keys;
mod mounts;
mod network;
mod objects;
mod ports;
mod services;
mod units;

use std::collections::{BTreeMap, BTreeSet};

use groups::ServiceGroup;
use objects::DataKind;
use services::Service;

use crate::inputs::Inputs;
use crate::node::{Node, Result, suggestion};
use crate::read::{MergedProject, merge};
use crate::report::Diagnostics;
use crate::{
    DependencyCondition, External, ImageBuild, Manifest, PROJECT_LABEL, Project, Workload,
};

/// Maximum length of the name of a cluster object, such as a workload, secret or config. The same
/// as the model's limit for a workload's name.
const NAME_MAX: usize = 52;

/// State shared by all Compose conversion steps: the merged Compose files, and the diagnostics,
/// secrets, configs and image builds collected so far.
struct Context<'a> {
    merged: &'a MergedProject<'a>,
    inputs: &'a Inputs<'a>,
    report: &'a mut Diagnostics,
    objects: BTreeMap<(DataKind, String), Node>,
    inactive_objects: BTreeSet<String>,
    external: Vec<External>,
    builds: Vec<ImageBuild>,
}

/// Converts some keys of a Compose service into fields of a manifest fragment.
type ConvertStep = fn(&mut Context<'_>, &Service<'_>, &mut Node) -> Result;

/// Converts the merged Compose files. Problems go to `report`, and the result is incomplete if any
/// of them is an error.
pub(crate) fn project(merged: &MergedProject<'_>, report: &mut Diagnostics) -> Project {
    let mut cx = Context {
        merged,
        inputs: merged.inputs,
        report,
        objects: BTreeMap::new(),
        inactive_objects: BTreeSet::new(),
        external: Vec::new(),
        builds: Vec::new(),
    };
    let converted = workloads(&mut cx);
    let (workloads, inactive) = cx.report.ok_or_record(converted).unwrap_or_default();

    Project {
        name: merged.name.clone(),
        namespace: namespace_manifest(merged),
        secrets: manifests_of(&cx, DataKind::Secret),
        configs: manifests_of(&cx, DataKind::Config),
        external: cx.external,
        workloads,
        inactive,
        inactive_objects: cx.inactive_objects,
        builds: cx.builds,
        warnings: Vec::new(),
    }
}

fn namespace_manifest(merged: &MergedProject<'_>) -> Manifest {
    // The generated namespace takes its source location from the project's `name`, if any.
    let origin = merged.root.find("name").unwrap_or(&merged.root);
    let mut namespace = origin.with_keys(&[("apiVersion", "dray/v1"), ("kind", "Namespace")]);
    namespace.set("metadata.name", origin.with_text(&merged.name));
    namespace.set("metadata.labels", origin.with_keys(&[(PROJECT_LABEL, &merged.name)]));
    Manifest(namespace)
}

/// Returns the Secrets or the Configs that the conversion has generated.
fn manifests_of(cx: &Context<'_>, wanted: DataKind) -> Vec<Manifest> {
    cx.objects
        .iter()
        .filter(|((kind, _), _)| *kind == wanted)
        .map(|(_, node)| Manifest(node.clone()))
        .collect()
}

/// Returns the workloads to apply, and the names of the workloads that belong to inactive Compose
/// profiles.
fn workloads(cx: &mut Context<'_>) -> Result<(Vec<Workload>, Vec<String>)> {
    keys::check_project(&cx.merged.root, cx.report)?;
    let services = services::all(cx)?;
    for service in services.iter().filter(|service| !service.is_active) {
        cx.inactive_objects.extend(objects::possible_names(service));
    }

    let groups = groups::all(&services)?;
    let mut workloads = Vec::new();
    let mut inactive = Vec::new();

    for group in &groups {
        // A group has no main service if the selected profiles enable none of its services.
        match group.main() {
            Some(main) => workloads.push(Workload {
                manifest: manifest(cx, group, main, &groups),
                services: group.active().map(|service| sanitize_name(service.name)).collect(),
                depends_on: group.needs(&groups),
            }),
            None => inactive.push(group.name.clone()),
        }
    }

    check_conflicts(&workloads, cx.report)?;
    sort_by_waits(&mut workloads);
    Ok((workloads, inactive))
}

/// Rejects two workloads with the same name or published port. The cluster would detect the
/// conflict only after the first is applied.
fn check_conflicts(workloads: &[Workload], report: &mut Diagnostics) -> Result {
    let mut claims = Vec::new();
    for Workload { manifest, .. } in workloads {
        claims.push((format!("the name {}", manifest.name()), &manifest.0));
        let containers = manifest.0.items_at("spec.template.containers")?;
        for port in containers.iter().flat_map(|container| container.items_at("ports")).flatten() {
            let protocol = port.text_at("protocol")?.unwrap_or("tcp");
            if let Some(number) = port.text_at("publish")? {
                claims.push((format!("port {number}/{protocol}"), port));
            }
        }
    }

    let mut owners = BTreeMap::new();
    for (what, node) in &claims {
        if let Some(first) = owners.insert(what, node) {
            report.error(node, format!("{what} is already used by {}", first.location));
        }
    }

    Ok(())
}

/// Sorts workloads so that those with the fewest `service_healthy` or
/// `service_completed_successfully` waits in their dependency chain start first. Otherwise a wait
/// could block on a service that needs an undeclared dependency that hasn't started yet. The sort
/// is stable, so each workload stays after its dependencies.
fn sort_by_waits(workloads: &mut [Workload]) {
    let mut waits = BTreeMap::<String, usize>::new();
    for Workload { manifest, depends_on, .. } in workloads.iter() {
        let each = depends_on.iter().map(|need| {
            waits.get(&need.workload).unwrap_or(&0)
                + usize::from(need.condition != DependencyCondition::Started)
        });
        waits.insert(manifest.name().into(), each.max().unwrap_or(0));
    }
    workloads.sort_by_key(|workload| waits[workload.manifest.name()]);
}

/// Builds the workload of a group of Compose services. `main` provides the workload's settings, and
/// each active service becomes a container. Problems are reported to `cx`.
fn manifest(
    cx: &mut Context<'_>,
    group: &ServiceGroup<'_>,
    main: &Service<'_>,
    groups: &[ServiceGroup<'_>],
) -> Manifest {
    let mut manifest = document(main.node, "Workload", &group.name, &cx.merged.name);
    let mut spec = cx.convert_service(deploy::STEPS, main);
    if group.active().any(|service| group.is_sidecar(service)) {
        merge(&mut spec, cx.convert_service(&[deploy::restart_for_sidecars], main));
    }
    let converted = network::convert(cx, group, groups, &mut spec);
    cx.report.ok_or_record(converted);
    // Charge the generated spec to the conversion's size budget.
    cx.report.ok_or_record(cx.inputs.budget.spend_on(&spec));

    let mut containers = Vec::new();
    for service in group.containers() {
        containers.push((service, convert_container(cx, group, service)));

        // Any service's `pid` and labels apply to the whole workload. The only `pid` that is
        // accepted is `service:NAME`, which shares the PID namespace.
        if let Some(pid) = service.node.find("pid") {
            spec.set("template.shareProcessNamespace", pid.with_plain(true));
        }
        let labels = cx.convert_service(&[deploy::labels], service);
        merge(manifest.slot_at("metadata.labels"), labels);
    }

    add_containers(&mut spec, group, containers);
    // `x-dray` has raw spec fields. It is merged last, so that it overrides the generated ones.
    for extra in group.active().filter_map(|service| service.node.find("x-dray")) {
        merge(&mut spec, extra.clone());
    }

    group.check_shared_spec(main, &spec, cx.report);
    *manifest.slot_at("metadata.labels").slot(PROJECT_LABEL) = main.node.with_text(&cx.merged.name);
    manifest.set("spec", spec);

    Manifest(manifest)
}

/// Converts one service of a group to a container. A sidecar gets its own restart policy.
fn convert_container<'a>(
    cx: &mut Context<'_>,
    group: &ServiceGroup<'a>,
    service: &Service<'a>,
) -> Node {
    let mut container = cx.convert_service(container::STEPS, service);
    if group.is_sidecar(service) {
        merge(&mut container, cx.convert_service(&[deploy::sidecar_restart], service));
        group.retry_early_sidecar(service, &mut container, cx.report);
    }
    container
}

/// Adds the containers of a group of Compose services to its workload spec.
///
/// The main container is the first of `containers`, but starts last. Its `dependsOn` gets every
/// sidecar whose health any service of the group waits for.
fn add_containers(
    spec: &mut Node,
    group: &ServiceGroup<'_>,
    containers: Vec<(&Service<'_>, Node)>,
) {
    let (init, mut long_running): (Vec<_>, Vec<_>) =
        containers.into_iter().partition(|(service, _)| group.is_init(service));
    for (_, mut container) in init {
        // An init container runs to completion, so it has no health to check.
        container.remove("healthcheck");
        spec.push("template.initContainers", container);
    }

    let awaited_names: Vec<Node> = long_running
        .iter()
        .filter(|(service, _)| group.is_awaited(service))
        .filter_map(|(_, container)| container.find("name").cloned())
        .collect();
    if let Some((_, main_container)) = long_running.first_mut() {
        for name in awaited_names {
            main_container.push("dependsOn", name);
        }
    }

    for (_, container) in long_running {
        spec.push("template.containers", container);
    }
}

fn document(origin: &Node, kind: &str, name: &str, namespace: &str) -> Node {
    let mut document = origin.with_keys(&[("apiVersion", "dray/v1"), ("kind", kind)]);
    document.set("metadata", origin.with_keys(&[("name", name), ("namespace", namespace)]));
    document
}

impl<'a> Context<'a> {
    /// Runs every conversion step on a Compose service, and returns the manifest fields that they
    /// set. Records errors instead of stopping at the first.
    fn convert_service(&mut self, steps: &[ConvertStep], service: &Service<'_>) -> Node {
        let mut fields = service.node.with_keys(&[]);
        if self.inputs.budget.is_used_up() {
            return fields;
        }

        for step in steps {
            let done = step(self, service, &mut fields);
            self.report.ok_or_record(done);
        }

        self.report.ok_or_record(self.inputs.budget.spend_on(&fields));
        fields
    }

    /// Looks up the top-level definition of a volume, network, secret or config in the Compose
    /// file.
    fn find_definition(&self, section: &str, name: &str, used_at: &Node) -> Result<&'a Node> {
        let all = self.merged.root.entries_at(section)?;
        let Some((_, definition)) = all.iter().find(|(known, _)| known == name) else {
            let known = all.iter().map(|(known, _)| known.as_str());
            let hint = if self.report.is_full() { String::new() } else { suggestion(name, known) };
            return Err(used_at.diagnostic(format!(
                "{name:?} is not defined in the top-level `{section}`{hint}"
            )));
        };

        // The caller may copy the definition.
        self.inputs.budget.spend_on(definition)?;
        Ok(definition)
    }
}

/// Whether a Compose volume, network, secret or config is marked `external`, i.e. created outside
/// the project.
fn is_external(definition: &Node) -> Result<bool> {
    Ok(definition.find("external.name").is_some() || definition.is_on("external")?)
}

/// Converts a name to a valid object name: `My_App` becomes `my-app`. An overlong name is truncated
/// and gets a checksum suffix.
///
/// Volumes are looked up by these names, so the mapping must never change.
fn sanitize_name(name: &str) -> String {
    let words: Vec<_> =
        name.split(|c: char| !c.is_ascii_alphanumeric()).filter(|word| !word.is_empty()).collect();
    let joined = words.join("-").to_lowercase();
    match joined.len() {
        1..=NAME_MAX => joined,
        length => format!(
            "{}{:08x}",
            &joined[..length.min(NAME_MAX - 8)],
            crc32fast::hash(name.as_bytes())
        ),
    }
}

/// For each `(key, field, converter)` in `table`, converts the value at `key` in `from`, if
/// present, and sets it as `field` in `to`.
fn copy_fields(from: &Node, to: &mut Node, table: &[(&str, &str, units::Converter)]) -> Result {
    for (key, field, unit) in table {
        if let Some(value) = from.find(key).map(unit).transpose()?.filter(|value| !value.is_null())
        {
            to.set(field, value);
        }
    }
    Ok(())
}
