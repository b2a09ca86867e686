//! Refuses what a namespace's policy doesn't allow.

use std::collections::BTreeMap;
use std::fmt::Display;

use dray_model::Workload;
use dray_model::policy::NamespacePolicy;
use dray_model::spec::{Protocol, WorkloadSpec};
use dray_model::validate::Violation;

use crate::refusal::Refusal;
use crate::state::Footprint;

/// How many of a workload's violations are reported, and how many allowed values each names. Few,
/// so that the error stays readable.
const LISTED_MAX: usize = 8;

/// Something that a workload takes, and that a policy may forbid.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Privilege<'a> {
    Priority(i32),
    Toleration(&'a str),
    Port(Protocol, u16),
    Host(&'a str),
    Directives(&'a str),
    WritableHostPath(&'a str),
    Rseq,
}

/// Refuses the privileges that a workload has added since `old`, unless the policy allows them.
pub(super) fn check_workload(
    policy: &NamespacePolicy,
    old: Option<&WorkloadSpec>,
    new: &Workload,
) -> Result<(), Refusal> {
    let kept = old.map(privileges).unwrap_or_default();
    let added =
        privileges(&new.spec).into_iter().filter(|(privilege, _)| !kept.contains_key(privilege));

    let mut violations = Vec::new();
    for (privilege, field) in
        added.filter(|(privilege, _)| !privilege.is_allowed(policy)).take(LISTED_MAX)
    {
        let (subject, rule) = privilege.explain(policy);
        violations
            .push(Violation { field, problem: denial(new.name.namespace(), &subject, &rule) });
    }

    if violations.is_empty() { Ok(()) } else { Err(Refusal::PolicyDenied { violations }) }
}

/// Refuses a change that takes a namespace over its limit of tasks, objects or bytes. `old` and
/// `new` are its footprints before and after the change. A namespace that is already over a limit
/// may stay there or shrink, but may not grow.
pub(super) fn check_footprint(
    namespace: &str,
    policy: &NamespacePolicy,
    old: Footprint,
    new: Footprint,
) -> Result<(), Refusal> {
    let NamespacePolicy { max_tasks, max_objects, max_stored_size, .. } = *policy;
    let deny = |field: &str, subject: String, rule: String| {
        let problem = denial(namespace, &subject, &rule);
        Err(Refusal::PolicyDenied { violations: vec![Violation { field: field.into(), problem }] })
    };

    if new.tasks > old.tasks.max(max_tasks.into()) {
        return deny("spec", format!("{} tasks", new.tasks), format!("maxTasks: {max_tasks}"));
    }

    if let Some(objects) = new.object_total_if_grown(old)
        && objects > u64::from(max_objects)
    {
        let subject = format!("{objects} objects");
        return deny("metadata.name", subject, format!("maxObjects: {max_objects}"));
    }

    if new.bytes > old.bytes.max(max_stored_size.0) {
        let subject = format!("{}Ki of specs and secrets", new.bytes.div_ceil(1024));
        return deny("spec", subject, format!("maxStoredSize: {max_stored_size}"));
    }

    Ok(())
}

/// Refuses another image or checkpoint for a namespace that has `used_bytes` of them, if that is
/// its limit.
pub(super) fn check_artifacts(
    namespace: &str,
    policy: &NamespacePolicy,
    used_bytes: u64,
) -> Result<(), Refusal> {
    if used_bytes < policy.max_artifact_size.0 {
        return Ok(());
    }

    let rule = format!("maxArtifactSize: {}", policy.max_artifact_size);
    let problem = format!(
        "{}, or remove unused images with `clusterctl image prune --force`; you can delete \
         checkpoints yourself",
        denial(namespace, "more checkpoints or pulled images", &rule)
    );
    Err(Refusal::PolicyDenied {
        violations: vec![Violation { field: "namespace".into(), problem }],
    })
}

fn denial(namespace: &str, subject: &str, rule: &str) -> String {
    format!(
        "the policy of namespace {namespace} doesn't allow {subject} (`{rule}`); an operator of \
         the whole cluster can change that with `clusterctl edit namespace {namespace}`"
    )
}

/// Returns a spec's privileges, each with a field that asks for it.
fn privileges(spec: &WorkloadSpec) -> BTreeMap<Privilege<'_>, String> {
    let template = &spec.template;
    let mut found = BTreeMap::from([(Privilege::Priority(spec.priority), "spec.priority".into())]);

    for taint in &template.tolerations {
        found.insert(Privilege::Toleration(taint), "spec.template.tolerations".into());
    }

    for (field, (protocol, port)) in template.published_ports() {
        found.insert(Privilege::Port(protocol, port), field);
    }

    for (i, route) in spec.ingress.iter().enumerate() {
        found.insert(Privilege::Host(&route.host), format!("spec.ingress[{i}].host"));
        if !route.directives.is_empty() {
            found.insert(
                Privilege::Directives(&route.directives),
                format!("spec.ingress[{i}].directives"),
            );
        }
    }

    for (position, container) in template.containers.iter().enumerate() {
        let path = template.container_path(position);
        if container.security_context.allow_rseq {
            found.insert(Privilege::Rseq, format!("{path}.securityContext.allowRseq"));
        }

        for (i, mount) in
            container.host_paths.iter().enumerate().filter(|(_, mount)| !mount.read_only)
        {
            found
                .insert(Privilege::WritableHostPath(&mount.path), format!("{path}.hostPaths[{i}]"));
        }
    }

    found
}

impl Privilege<'_> {
    fn is_allowed(self, policy: &NamespacePolicy) -> bool {
        match self {
            Privilege::Priority(priority) => priority <= policy.max_priority,
            Privilege::Toleration(taint) => policy.allows_toleration(taint),
            Privilege::Port(_, port) => policy.allows_port(port),
            Privilege::Host(host) => policy.allows_host(host),
            Privilege::Directives(_) => policy.allow_ingress_directives,
            Privilege::WritableHostPath(path) => policy.writable_host_paths.contains(path),
            Privilege::Rseq => policy.allow_rseq,
        }
    }

    /// Returns the privilege in words, and the policy's rule that forbids it.
    fn explain(self, policy: &NamespacePolicy) -> (String, String) {
        match self {
            Privilege::Priority(priority) => {
                (format!("priority {priority}"), format!("maxPriority: {}", policy.max_priority))
            }
            Privilege::Toleration(taint) => {
                (format!("tolerating {taint}"), list("tolerations", &policy.tolerations))
            }
            Privilege::Port(_, port) => {
                (format!("publishing port {port}"), list("publishedPorts", &policy.published_ports))
            }
            Privilege::Host(host) => (format!("the host {host}"), list("domains", &policy.domains)),
            Privilege::Directives(_) => {
                ("directives".into(), "allowIngressDirectives: false".into())
            }
            Privilege::WritableHostPath(path) => (
                format!("mounting {path} without `readOnly`"),
                list("writableHostPaths", &policy.writable_host_paths),
            ),
            Privilege::Rseq => ("rseq".into(), "allowRseq: false".into()),
        }
    }
}

fn list(field: &str, values: impl IntoIterator<Item = impl Display>) -> String {
    let mut texts: Vec<String> =
        values.into_iter().take(LISTED_MAX + 1).map(|value| value.to_string()).collect();
    if let Some(surplus) = texts.get_mut(LISTED_MAX) {
        *surplus = "...".into();
    }
    format!("{field}: [{}]", texts.join(", "))
}
