//! Validates that the containers of a task are compatible with each other.

use super::Violations;
use crate::health::Health;
use crate::multi_container::CONTAINERS_MAX;
use crate::spec::{Container, Template, VolumeMount};

/// Maximum length of a container name in a multi-container task. The name becomes part of directory
/// names. The limit keeps those, with the task's name, well below the kernel's 255 bytes.
const CONTAINER_NAME_MAX: usize = 40;

/// Validates the number of a task's containers, and the settings of each that depend on the other
/// containers or on the rest of the template.
pub(super) fn check_containers(found: &mut Violations<'_>, template: &Template) {
    let containers = &template.containers;
    let field = "spec.template.containers";
    found.check(
        containers.len() <= CONTAINERS_MAX,
        field,
        format_args!(
            "{} containers exceed the maximum of {CONTAINERS_MAX}; split them into several \
             workloads. Compose services that share a volume become one workload: mount a shared \
             host directory instead (docs/data.md)",
            containers.len()
        ),
    );

    found.check(
        containers.iter().any(|container| !container.is_init),
        field,
        "must have at least one container",
    );

    for (i, container) in containers.iter().enumerate().take(CONTAINERS_MAX) {
        let found = &mut found.within(template.container_path(i));
        check_dependencies(found, template, i);
        check_rseq_needs_node_consent(found, template, container);
        check_restart_policy(found, template, container);
        if container.systemd {
            check_systemd(found, template);
        }
        // The remaining rules apply only to tasks with several containers.
        if containers.len() == 1 {
            continue;
        }

        let problem = format_args!(
            "must be at most {CONTAINER_NAME_MAX} characters in a multi-container task"
        );
        found.check(container.name.len() <= CONTAINER_NAME_MAX, "name", problem);
        if container.is_init {
            check_init(found, container);
        }

        for earlier in containers[..i].iter() {
            check_no_conflict(found, container, earlier);
        }
    }
}

fn check_systemd(found: &mut Violations<'_>, template: &Template) {
    let problem =
        "can't be set with `shareProcessNamespace`: systemd needs a PID namespace of its own";
    found.check(!template.share_process_namespace, "systemd", problem);
    let problem =
        "can't be set with a `cpuBaseline`, which systemd doesn't pass on to its services";
    found.check(crate::is_default(&template.cpu_baseline.unwrap_or_default()), "systemd", problem);
}

/// rseq(2) weakens the sandbox, so it needs the consent of whoever labels the nodes.
fn check_rseq_needs_node_consent(
    found: &mut Violations<'_>,
    template: &Template,
    container: &Container,
) {
    let is_confined = template.node_selector.get("rseq").is_some_and(|value| value == "allowed");
    found.check(
        is_confined || !container.security_context.allow_rseq,
        "securityContext.allowRseq",
        "lets the container take over its node during a migration (docs/security.md), so it must \
         select nodes that accept this risk: add `nodeSelector: { rseq: allowed }`",
    );
}

fn check_restart_policy(found: &mut Violations<'_>, template: &Template, container: &Container) {
    if container.restart_policy.is_none() {
        return;
    }

    if container.is_init {
        let problem = "is not allowed on an init container: list a sidecar in `containers`, after \
                       the main container";
        found.add("restartPolicy", problem);
    } else if container.name == template.container().name {
        let problem = "is not allowed on the main container, whose exit is the task's: use \
                       `restart: { mode: MODE }` in `template`";
        found.add("restartPolicy", problem);
    }
}

/// Validates a container's `dependsOn` list against the start order: sidecars start in manifest
/// order, and the main container starts last.
fn check_dependencies(found: &mut Violations<'_>, template: &Template, index: usize) {
    let container = &template.containers[index];
    let main = &template.container().name;
    for (i, name) in container.depends_on.iter().enumerate() {
        let position =
            template.containers.iter().position(|other| other.name == *name && !other.is_init);
        let problem = match position {
            _ if container.is_init => {
                "init containers run in the order listed: remove `dependsOn`".into()
            }
            None => format!(
                "{name:?} is not in `containers`; `dependsOn` names sidecars of the same task"
            ),
            Some(_) if name == main => {
                format!(
                    "{name:?} is the main container, which starts last: list another container \
                     first"
                )
            }
            // The main container starts last, so it may depend on any sidecar.
            Some(position) if position >= index && container.name != *main => {
                format!("list {name:?} before this container")
            }
            Some(_) => continue,
        };

        found.add(format!("dependsOn[{i}]"), problem);
    }
}

fn check_init(found: &mut Violations<'_>, container: &Container) {
    let has_probe = matches!(container.healthcheck, Some(Health::Probe(_)));
    for (field, is_set) in [
        ("healthcheck", has_probe),
        ("readinessProbe", container.readiness_probe.is_some()),
        ("livenessProbe", container.liveness_probe.is_some()),
        ("lifecycle", !crate::is_default(&container.lifecycle)),
        ("ports", !container.ports.is_empty()),
    ] {
        let problem =
            "is not allowed on an init container, which exits before the task serves traffic";
        found.check(!is_set, field, problem);
    }
}

/// Checks that a container doesn't conflict with one that is listed before it in the same task.
fn check_no_conflict(found: &mut Violations<'_>, container: &Container, earlier: &Container) {
    let earlier_name = &earlier.name;
    found.check(
        container.name != *earlier_name,
        "name",
        format_args!("{earlier_name:?} is listed twice"),
    );
    for (i, port) in container.ports.iter().enumerate() {
        let theirs = || earlier.ports.iter().filter(|other| other.protocol == port.protocol);
        let is_listening = theirs().any(|other| other.port == port.port);
        let is_published =
            port.publish.is_some() && theirs().any(|other| other.publish == port.publish);

        let problem = format_args!(
            "container {earlier_name} already uses this port, and the containers share one network"
        );
        found.check(!is_listening, format_args!("ports[{i}].port"), problem);
        found.check(!is_published, format_args!("ports[{i}].publish"), problem);
    }

    let settings =
        |v: &VolumeMount| (v.size, v.reserve, v.replicas, v.replication_interval, v.max_lag);
    for (i, volume) in container.volumes.iter().enumerate() {
        let mut same = earlier.volumes.iter().filter(|theirs| theirs.name == volume.name);
        let agrees = same.all(|theirs| settings(theirs) == settings(volume));
        let problem = format_args!(
            "container {earlier_name} mounts the same volume: size, reserve, replicas, \
             replicationInterval and maxLag must match"
        );
        found.check(agrees, format_args!("volumes[{i}]"), problem);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn check(first: Value, second: Value, expected: &[&str]) {
        let container = |(name, mut more): (&str, Value)| {
            more["image"] = "redis:7".into();
            more.as_object_mut().unwrap().entry("name").or_insert(name.into());
            more
        };
        let containers = [("one", first), ("two", second)].map(container);
        let template = serde_json::from_value(json!({"containers": containers})).unwrap();
        let found = Violations::collect("", |found| check_containers(found, &template));
        let fields: Vec<_> =
            found.iter().map(|one| one.field.trim_start_matches("spec.template.")).collect();
        assert_eq!(fields, expected);
    }

    #[test]
    fn conflicting_containers_are_rejected() {
        let port = |port: u16, publish: u16| json!({"ports": [{"port": port, "publish": publish}]});
        let volume =
            |size: &str| json!({"volumes": [{"name": "data", "mountPath": "/data", "size": size}]});
        check(json!({"isInit": true}), json!({}), &[]);
        check(json!({"isInit": true}), json!({"isInit": true}), &["containers"]);

        check(
            json!({"isInit": true, "ports": [{"port": 80}]}),
            json!({}),
            &["initContainers[0].ports"],
        );

        check(json!({}), json!({"name": "one"}), &["containers[1].name"]);
        check(json!({"dependsOn": ["two"]}), json!({}), &[]);
        check(json!({"dependsOn": ["db"]}), json!({}), &["containers[0].dependsOn[0]"]);
        check(json!({}), json!({"dependsOn": ["one"]}), &["containers[1].dependsOn[0]"]);
        check(json!({}), json!({"dependsOn": ["two"]}), &["containers[1].dependsOn[0]"]);

        check(
            json!({"isInit": true}),
            json!({"dependsOn": ["one"]}),
            &["containers[0].dependsOn[0]"],
        );

        let once = json!({"restartPolicy": "onFailure"});
        check(json!({}), once.clone(), &[]);
        check(once, json!({}), &["containers[0].restartPolicy"]);
        check(
            json!({"isInit": true, "restartPolicy": "always"}),
            json!({}),
            &["initContainers[0].restartPolicy"],
        );

        check(port(80, 8080), port(81, 8081), &[]);
        check(port(80, 8080), port(80, 8081), &["containers[1].ports[0].port"]);
        check(port(80, 8080), port(81, 8080), &["containers[1].ports[0].publish"]);
        check(volume("1Gi"), volume("1Gi"), &[]);

        check(volume("1Gi"), volume("2Gi"), &["containers[1].volumes[0]"]);
    }
}
