//! Semantic validation of workload specs. Every violation names the field by its manifest path, and explains
//! how to fix it.

mod health;
mod kinds;
mod multi_container;
mod placement;
mod sandbox;
mod secrets;

pub use kinds::schedule_violations;
pub use secrets::{SECRET_BYTES_MAX, secret_violations};

use crate::ids::is_label;
use crate::resources::{Quantities, ResourceAmounts};
use crate::selector::Labels;
use crate::signal::signal_number;
use crate::spec::{Container, MigrationPolicy, Template, WorkloadSpec};
use crate::update::UpdatePolicy;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::ops::RangeInclusive;
use std::time::Duration;

/// Maximum number of replicas of a workload.
pub const REPLICAS_MAX: u32 = 10_000;
/// Maximum CPU request or limit of a container, in millicores.
pub const CPU_MAX: u64 = 1_024_000;
/// Minimum memory request or limit of a container, in bytes.
pub const MEMORY_MIN: u64 = 4 << 20;
/// Maximum memory request or limit of a container, in bytes.
pub const MEMORY_MAX: u64 = 64 << 40;
/// Maximum PID request or limit of a container.
pub const PIDS_MAX: u64 = 4_194_304;

/// Maximum number of checkpoints that a policy may keep per task.
pub const CHECKPOINTS_MAX: u32 = 100;

/// Lowest allowed bandwidth limit for a migration, in bytes per second.
pub const BANDWIDTH_MIN: u64 = 1 << 20;

/// A validation error for one field.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Violation {
    /// The field's path, such as `spec.template.containers[0].image`.
    pub field: String,
    /// What is wrong with the manifest field's value, and how to fix it.
    pub problem: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.field, self.problem)
    }
}

/// Collects the violations found during validation.
#[derive(Default)]
struct Violations(Vec<Violation>);

impl Violations {
    fn check(&mut self, is_valid: bool, field: impl Into<String>, problem: impl Into<String>) {
        if !is_valid {
            self.0.push(Violation { field: field.into(), problem: problem.into() });
        }
    }
}

/// Validates a workload. Returns no violations if it may be applied.
pub fn violations(name: &str, labels: &Labels, spec: &WorkloadSpec) -> Vec<Violation> {
    let mut found = Violations::default();
    // Task ids append a dash and up to ten digits, and must be valid host names.
    found.check(
        is_label(name) && name.len() <= 52,
        "metadata.name",
        format!("invalid name {name:?}: must be 1 to 52 characters of a-z, 0-9 and '-', starting and ending with a letter or digit"),
    );
    check_labels(&mut found, "metadata.labels", labels);
    found.check(
        spec.replicas <= REPLICAS_MAX,
        "spec.replicas",
        format!("{} exceeds the maximum of {REPLICAS_MAX}", spec.replicas),
    );
    check_policy(&mut found, "spec.migration.", &spec.migration);
    check_checkpoints(&mut found, spec);
    check_update(&mut found, spec.update);
    check_hosts(&mut found, spec);
    kinds::check_kind(&mut found, spec);
    placement::check_placement(&mut found, name, spec);
    check_template(&mut found, &spec.template);
    found.0
}

fn check_hosts(found: &mut Violations, spec: &WorkloadSpec) {
    let is_part = |part: &str| (1..=63).contains(&part.len()) && part.bytes().all(is_label_byte);
    for (name, meaning) in &spec.host_aliases {
        let field = format!("spec.hostAliases.{name}");
        let is_name = name.len() <= 253 && name.split('.').all(is_part) && *name == name.to_lowercase();
        found.check(is_name, &field, format!("invalid host name {name:?}: use a-z, 0-9, '-', '_' and '.'"));
        let is_known = is_label(meaning) || meaning.parse::<std::net::Ipv4Addr>().is_ok();
        found.check(is_known, &field, format!("{meaning:?} must be a workload, a task or an IPv4 address"));
    }
}

fn check_update(found: &mut Violations, policy: UpdatePolicy) {
    let second = Duration::from_secs(1);
    found.check(
        (1..=REPLICAS_MAX).contains(&policy.parallelism),
        "spec.update.parallelism",
        format!("{} is out of range: use 1 to {REPLICAS_MAX}", policy.parallelism),
    );
    check_duration(found, "spec.update.minReady", policy.min_ready, Duration::ZERO, 3600 * second);
    check_duration(found, "spec.update.progressDeadline", policy.progress_deadline, second, 86_400 * second);
    found.check(
        policy.min_ready < policy.progress_deadline,
        "spec.update.minReady",
        format!(
            "must be less than progressDeadline ({})",
            humantime::format_duration(policy.progress_deadline)
        ),
    );
}

fn check_checkpoints(found: &mut Violations, spec: &WorkloadSpec) {
    if let Some(policy) = spec.checkpoint {
        let second = Duration::from_secs(1);
        check_duration(found, "spec.checkpoint.interval", policy.interval, second, 30 * 86_400 * second);
        found.check(
            (1..=CHECKPOINTS_MAX).contains(&policy.keep),
            "spec.checkpoint.keep",
            format!("{} is out of range: use 1 to {CHECKPOINTS_MAX}", policy.keep),
        );
    }
}

/// Validates a migration policy. `prefix` is prepended to the field names.
pub fn policy_violations(prefix: &str, policy: &MigrationPolicy) -> Vec<Violation> {
    let mut found = Violations::default();
    check_policy(&mut found, prefix, policy);
    found.0
}

fn check_policy(found: &mut Violations, prefix: &str, policy: &MigrationPolicy) {
    let (milli, second) = (Duration::from_millis(1), Duration::from_secs(1));
    let (budget, timeout) = (policy.downtime_budget, policy.timeout);
    check_duration(found, &format!("{prefix}timeout"), timeout, second, 86_400 * second);
    check_duration(found, &format!("{prefix}downtimeBudget"), budget, milli, 3600 * second);
    found.check(
        budget < timeout,
        format!("{prefix}downtimeBudget"),
        format!(
            "{} must be less than the timeout ({})",
            humantime::format_duration(budget),
            humantime::format_duration(timeout)
        ),
    );
    if let Some(bandwidth) = policy.bandwidth {
        found.check(
            bandwidth.0 >= BANDWIDTH_MIN,
            format!("{prefix}bandwidth"),
            format!("{bandwidth} per second is too low: must be at least 1Mi"),
        );
    }
}

fn check_template(found: &mut Violations, template: &Template) {
    multi_container::check_containers(found, template);
    let (none, hour) = (Duration::ZERO, Duration::from_secs(3600));
    let some = Duration::from_millis(10);
    check_duration(
        found,
        "spec.template.terminationGracePeriod",
        template.termination_grace_period,
        none,
        hour,
    );
    check_duration(found, "spec.template.restart.backoff", template.restart.backoff, some, hour);
    check_duration(
        found,
        "spec.template.restart.backoffMax",
        template.restart.backoff_max,
        template.restart.backoff.max(some),
        hour,
    );
    if let Some(signal) = &template.stop_signal {
        found.check(
            signal_number(signal).is_some(),
            "spec.template.stopSignal",
            format!("invalid signal {signal:?}: use SIGTERM, TERM, SIGRTMIN+3 or a number from 1 to 64"),
        );
    }
    check_labels(found, "spec.template.nodeSelector", &template.node_selector);
    for (i, container) in template.containers.iter().enumerate() {
        check_container(found, &template.container_path(i), container);
    }
}

fn check_container(found: &mut Violations, path: &str, container: &Container) {
    found.check(
        is_label(&container.name),
        format!("{path}.name"),
        format!("invalid name {:?}: must be 1 to 63 characters of a-z, 0-9 and '-'", container.name),
    );
    found.check(
        is_reference(&container.image),
        format!("{path}.image"),
        format!("invalid image reference {:?}: expected name:tag", container.image),
    );
    for (field, texts) in [("command", &container.command), ("args", &container.args)] {
        for (i, text) in texts.iter().enumerate() {
            found.check(!text.contains('\0'), format!("{path}.{field}[{i}]"), "contains a NUL byte");
        }
    }
    found.check(
        container.command.first().is_none_or(|word| !word.is_empty()),
        format!("{path}.command[0]"),
        "must not be empty",
    );
    check_env(found, path, container);
    check_ports(found, path, container);
    if let Some(dir) = &container.working_dir {
        found.check(
            dir.starts_with('/') && !dir.contains('\0'),
            format!("{path}.workingDir"),
            format!("{dir:?} is not an absolute path"),
        );
    }
    check_resources(found, path, container);
    check_volumes(found, path, container);
    check_host_paths(found, path, container);
    health::check_health(found, path, container);
    sandbox::check_sandbox(found, path, container);
    secrets::check_sources(found, path, container);
}

/// Minimum volume size. An ext4 file system needs space for its own metadata.
const VOLUME_BYTES_MIN: u64 = 16 << 20;
/// Valid range of a volume's replication interval.
const REPLICATION_INTERVAL_RANGE: RangeInclusive<Duration> =
    Duration::from_secs(5)..=Duration::from_secs(86_400);
/// Maximum volume size.
const VOLUME_BYTES_MAX: u64 = 64 << 40;

fn check_volumes(found: &mut Violations, path: &str, container: &Container) {
    for (i, volume) in container.volumes.iter().enumerate() {
        let (field, before) = (format!("{path}.volumes[{i}]"), &container.volumes[..i]);
        let name = &volume.name;
        found.check(
            is_label(name),
            format!("{field}.name"),
            format!("invalid name {name:?}: must be 1 to 63 characters of a-z, 0-9 and '-'"),
        );
        let twice = before.iter().any(|other| other.name == *name);
        found.check(!twice, format!("{field}.name"), format!("{name:?} is listed twice"));
        if let Some(problem) = mount_path_problem(&volume.mount_path) {
            found.check(false, format!("{field}.mountPath"), problem);
        }
        let size = volume.size.0;
        found.check(
            (VOLUME_BYTES_MIN..=VOLUME_BYTES_MAX).contains(&size),
            format!("{field}.size"),
            format!("{} is out of range: use 16Mi to 64Ti", volume.size),
        );
        found.check(
            (1..=2).contains(&volume.replicas),
            format!("{field}.replicas"),
            format!("{} is out of range: use 1, or 2 to keep a replica on another node", volume.replicas),
        );
        found.check(
            REPLICATION_INTERVAL_RANGE.contains(&volume.replication_interval),
            format!("{field}.replicationInterval"),
            format!(
                "{} is out of range: use 5s to 1day",
                humantime::format_duration(volume.replication_interval)
            ),
        );
        found.check(
            volume.max_lag.is_none() || volume.replicas > 1,
            format!("{field}.maxLag"),
            "applies only to replicated volumes: set `replicas: 2`",
        );
        found.check(
            volume.max_lag.is_none_or(|max_lag| max_lag > volume.replication_interval),
            format!("{field}.maxLag"),
            format!(
                "must be longer than replicationInterval ({})",
                humantime::format_duration(volume.replication_interval)
            ),
        );
        found.check(
            (1..=size).contains(&volume.reserved_bytes()) || volume.reserve.is_none(),
            format!("{field}.reserve"),
            format!("must be greater than 0 and at most the volume's size ({})", volume.size),
        );
        let clash = before.iter().find(|other| paths_overlap(&other.mount_path, &volume.mount_path));
        let problem = clash.map(|other| format!("overlaps with the mount at {:?}", other.mount_path));
        found.check(clash.is_none(), format!("{field}.mountPath"), problem.unwrap_or_default());
    }
}

fn check_host_paths(found: &mut Violations, path: &str, container: &Container) {
    let volumes = container.volumes.iter().map(|volume| volume.mount_path.as_str());
    let mut mounted: Vec<&str> = volumes.collect();
    for (i, wanted) in container.host_paths.iter().enumerate() {
        let field = format!("{path}.hostPaths[{i}]");
        for (name, text) in [("path", &wanted.path), ("mountPath", &wanted.mount_path)] {
            if let Some(problem) = mount_path_problem(text) {
                found.check(false, format!("{field}.{name}"), problem);
            }
        }
        let clash = mounted.iter().find(|other| paths_overlap(other, &wanted.mount_path));
        let problem = clash.map(|other| format!("overlaps with the mount at {other:?}"));
        found.check(clash.is_none(), format!("{field}.mountPath"), problem.unwrap_or_default());
        mounted.push(&wanted.mount_path);
    }
}

/// Paths that the container runtime mounts itself.
const RESERVED_PATHS: [&str; 3] = ["/proc", "/sys", "/dev"];

fn mount_path_problem(path: &str) -> Option<String> {
    let Some(below) = path.strip_prefix('/') else {
        return Some(format!("{path:?} is not an absolute path"));
    };
    if below.split('/').any(|part| matches!(part, "" | "." | "..") || part.contains('\0')) {
        return Some(format!(
            "invalid path {path:?}: must be below / and have no empty, '.' or '..' components"
        ));
    }
    let reserved = RESERVED_PATHS.iter().find(|reserved| paths_overlap(reserved, path));
    reserved.map(|reserved| format!("invalid path {path:?}: {reserved} is reserved by the container runtime"))
}

/// Whether two paths are equal, or one is nested in the other.
fn paths_overlap(one: &str, other: &str) -> bool {
    let (short, long) = if one.len() < other.len() { (one, other) } else { (other, one) };
    long.strip_prefix(short).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

fn check_env(found: &mut Violations, path: &str, container: &Container) {
    let mut seen = std::collections::BTreeSet::new();
    for (i, var) in container.env.iter().enumerate() {
        let named = !var.name.is_empty() && !var.name.contains(['=', '\0']);
        found.check(
            named,
            format!("{path}.env[{i}].name"),
            format!("invalid environment variable name {:?}", var.name),
        );
        found.check(!var.value.contains('\0'), format!("{path}.env[{i}].value"), "contains a NUL byte");
        found.check(
            seen.insert(&var.name),
            format!("{path}.env[{i}].name"),
            format!("{:?} is set twice", var.name),
        );
    }
}

fn check_ports(found: &mut Violations, path: &str, container: &Container) {
    let mut seen = std::collections::BTreeSet::new();
    for (i, port) in container.ports.iter().enumerate() {
        found.check(port.port > 0, format!("{path}.ports[{i}].port"), "must be between 1 and 65535");
        let twice = !seen.insert((port.port, port.protocol == crate::spec::Protocol::Tcp));
        found.check(!twice, format!("{path}.ports[{i}].port"), format!("{} is listed twice", port.port));
        if let Some(publish) = port.publish {
            let before = &container.ports[..i];
            let twice =
                before.iter().any(|other| (other.publish, other.protocol) == (port.publish, port.protocol));
            let field = format!("{path}.ports[{i}].publish");
            found.check(publish > 0, &field, "must be between 1 and 65535");
            found.check(!twice, &field, format!("{publish} is listed twice"));
        }
        found.check(
            port.name.is_empty() || is_label(&port.name),
            format!("{path}.ports[{i}].name"),
            format!("invalid name {:?}: must be 1 to 63 characters of a-z, 0-9 and '-'", port.name),
        );
    }
}

fn check_resources(found: &mut Violations, path: &str, container: &Container) {
    let resources = &container.resources;
    for (field, amounts) in [("requests", &resources.requests), ("limits", &resources.limits)] {
        check_quantities(found, &format!("{path}.resources.{field}"), amounts);
    }
    let (asked, most) = (ResourceAmounts::from(resources.requests), ResourceAmounts::from(resources.limits));
    for (name, asked, most) in [
        ("cpu", asked.cpu_millis, most.cpu_millis),
        ("memory", asked.memory_bytes, most.memory_bytes),
        ("pids", asked.pids, most.pids),
    ] {
        found.check(
            most == 0 || asked <= most,
            format!("{path}.resources.requests.{name}"),
            format!("must not exceed limits.{name}"),
        );
    }
}

fn check_quantities(found: &mut Violations, path: &str, amounts: &Quantities) {
    if let Some(cpu) = amounts.cpu {
        found.check(
            (1..=CPU_MAX).contains(&cpu.0),
            format!("{path}.cpu"),
            format!("{cpu} is out of range: use 1m to {}", CPU_MAX / 1000),
        );
    }
    if let Some(memory) = amounts.memory {
        found.check(
            (MEMORY_MIN..=MEMORY_MAX).contains(&memory.0),
            format!("{path}.memory"),
            format!("{memory} is out of range: use 4Mi to 64Ti"),
        );
    }
    if let Some(pids) = amounts.pids {
        found.check(
            (1..=PIDS_MAX).contains(&pids),
            format!("{path}.pids"),
            format!("{pids} is out of range: use 1 to {PIDS_MAX}"),
        );
    }
}

fn check_duration(found: &mut Violations, field: &str, value: Duration, least: Duration, most: Duration) {
    found.check(
        (least..=most).contains(&value),
        field,
        format!(
            "{} is out of range: use {} to {}",
            humantime::format_duration(value),
            humantime::format_duration(least),
            humantime::format_duration(most)
        ),
    );
}

/// Validates the labels of a node.
pub fn label_violations(labels: &Labels) -> Vec<Violation> {
    let mut found = Violations::default();
    check_labels(&mut found, "labels", labels);
    found.0
}

fn check_labels(found: &mut Violations, path: &str, labels: &Labels) {
    for (key, value) in labels {
        found.check(
            is_label_key(key),
            format!("{path}.{key}"),
            "label name must be 1 to 63 characters of a-z, A-Z, 0-9, '-', '_' and '.', after an optional prefix and '/'",
        );
        found.check(
            value.len() <= 63 && value.bytes().all(is_label_byte),
            format!("{path}.{key}"),
            format!("invalid label value {value:?}: must be at most 63 characters of a-z, A-Z, 0-9, '-', '_' and '.'"),
        );
    }
}

fn is_label_byte(b: u8) -> bool {
    b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_' | b'.')
}

/// Whether `key` is a valid name for a label, a taint or a counted resource.
pub fn is_label_key(key: &str) -> bool {
    let part = |text: &str, max| (1..=max).contains(&text.len()) && text.bytes().all(is_label_byte);
    match key.split_once('/') {
        Some((prefix, name)) => part(prefix, 253) && part(name, 63),
        None => part(key, 63),
    }
}

/// Maximum length of a container image reference with name, tag and digest.
const REFERENCE_MAX: usize = 255 + ":".len() + 128 + "@sha256:".len() + 64;

/// Whether `text` looks like a container image reference. The image store does the full parsing.
fn is_reference(text: &str) -> bool {
    let byte = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_' | b'.' | b'/' | b':' | b'@');
    (1..=REFERENCE_MAX).contains(&text.len())
        && text.bytes().all(byte)
        && text.bytes().next().is_some_and(|b| b.is_ascii_alphanumeric())
        && !text.contains("..")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spec(edit: impl FnOnce(&mut serde_json::Value)) -> Result<Vec<String>, String> {
        let mut value = serde_json::json!({
            "kind": "service", "replicas": 2,
            "template": {"containers": [{"name": "main", "image": "redis:7"}]},
        });
        edit(&mut value);
        let spec: WorkloadSpec = serde_json::from_value(value).map_err(|e| e.to_string())?;
        Ok(violations("redis", &Labels::new(), &spec).iter().map(ToString::to_string).collect())
    }

    #[test]
    fn minimal_spec_is_valid() {
        assert_eq!(spec(|_| ()), Ok(vec![]));
    }

    fn volumes(all: &[(&str, &str)]) -> serde_json::Value {
        all.iter().map(|(name, path)| serde_json::json!({"name": name, "mountPath": path})).collect()
    }

    #[test]
    fn volume_mount_paths_are_validated() {
        for (paths, fine) in [
            (&["/data"][..], true),
            (&["/data", "/database"], true),
            (&["/var/lib/postgresql", "/var/lib/x"], true),
            (&["/"], false),
            (&["data"], false),
            (&["/data/"], false),
            (&["/dev/shm"], false),
            (&["/proc"], false),
            (&["/process"], true),
            (&["/a", "/a"], false),
        ] {
            let all: Vec<(String, &str)> =
                paths.iter().enumerate().map(|(i, path)| (format!("v{i}"), *path)).collect();
            let all: Vec<(&str, &str)> = all.iter().map(|(name, path)| (name.as_str(), *path)).collect();
            let found = spec(|v| v["template"]["containers"][0]["volumes"] = volumes(&all)).unwrap();
            assert_eq!(found.is_empty(), fine, "{paths:?}: {found:?}");
        }
    }

    type Edit = Box<dyn FnOnce(&mut serde_json::Value)>;

    fn health(check: serde_json::Value, timeout: &str) -> serde_json::Value {
        let probe = serde_json::json!({"interval": "10s", "timeout": timeout, "failureThreshold": 3, "startPeriod": "0s"});
        let mut health = serde_json::json!({"probe": probe});
        health["probe"]["check"] = check;
        health
    }

    #[test]
    fn violations_name_their_field() {
        let container = |v: &mut serde_json::Value, key: &str, to: serde_json::Value| {
            v["template"]["containers"][0][key] = to;
        };
        let table: Vec<(&str, Edit)> = vec![
            ("spec.replicas", Box::new(|v| v["replicas"] = 20_000.into())),
            ("spec.template.containers", Box::new(|v| v["template"]["containers"] = serde_json::json!([]))),
            ("spec.template.containers[0].image", Box::new(move |v| container(v, "image", "".into()))),
            ("spec.template.containers[0].name", Box::new(move |v| container(v, "name", "A".into()))),
            (
                "spec.template.containers[0].resources.limits.memory",
                Box::new(move |v| container(v, "resources", serde_json::json!({"limits": {"memory": "0"}}))),
            ),
            (
                "spec.template.containers[0].resources.requests.cpu",
                Box::new(move |v| {
                    container(
                        v,
                        "resources",
                        serde_json::json!({"requests": {"cpu": 2}, "limits": {"cpu": "1"}}),
                    );
                }),
            ),
            (
                "spec.template.containers[0].volumes[0].mountPath",
                Box::new(move |v| container(v, "volumes", volumes(&[("a", "/x/../etc")]))),
            ),
            (
                "spec.template.containers[0].volumes[1].mountPath",
                Box::new(move |v| container(v, "volumes", volumes(&[("a", "/x"), ("b", "/x/y")]))),
            ),
            (
                "spec.template.containers[0].volumes[1].name",
                Box::new(move |v| container(v, "volumes", volumes(&[("a", "/x"), ("a", "/xy")]))),
            ),
            (
                "spec.template.containers[0].healthcheck.tcp.port",
                Box::new(move |v| {
                    container(v, "healthcheck", health(serde_json::json!({"tcp": {"port": 0}}), "1s"))
                }),
            ),
            (
                "spec.template.containers[0].healthcheck.exec.command",
                Box::new(move |v| {
                    container(v, "healthcheck", health(serde_json::json!({"exec": {"command": []}}), "1s"))
                }),
            ),
            (
                "spec.template.containers[0].healthcheck.timeout",
                Box::new(move |v| {
                    container(v, "healthcheck", health(serde_json::json!({"tcp": {"port": 1}}), "11s"))
                }),
            ),
            (
                "spec.template.containers[0].volumes[0].size",
                Box::new(move |v| {
                    container(v, "volumes", volumes(&[("a", "/x")]));
                    v["template"]["containers"][0]["volumes"][0]["size"] = "1Mi".into();
                }),
            ),
            ("spec.template.stopSignal", Box::new(|v| v["template"]["stopSignal"] = "SIGFOO".into())),
            (
                "spec.template.terminationGracePeriod",
                Box::new(|v| v["template"]["terminationGracePeriod"] = "2days".into()),
            ),
        ];
        check(table);
    }

    #[test]
    fn policy_violations_name_their_field() {
        check(vec![
            ("spec.migration.timeout", Box::new(|v| v["migration"] = serde_json::json!({"timeout": "0s"}))),
            (
                "spec.migration.downtimeBudget",
                Box::new(|v| v["migration"] = serde_json::json!({"downtimeBudget": "2s", "timeout": "1s"})),
            ),
            (
                "spec.migration.bandwidth",
                Box::new(|v| v["migration"] = serde_json::json!({"bandwidth": "500k"})),
            ),
            ("spec.update.parallelism", Box::new(|v| v["update"] = serde_json::json!({"parallelism": 0}))),
            (
                "spec.update.progressDeadline",
                Box::new(|v| v["update"] = serde_json::json!({"progressDeadline": "2days"})),
            ),
            (
                "spec.update.minReady",
                Box::new(|v| v["update"] = serde_json::json!({"minReady": "5s", "progressDeadline": "5s"})),
            ),
        ]);
    }

    /// Applies each edit to a valid spec, and asserts that the given field is then reported.
    fn check(table: Vec<(&str, Edit)>) {
        for (field, edit) in table {
            let found = spec(edit).unwrap();
            assert!(found.iter().any(|f| f.starts_with(&format!("{field}:"))), "{field}: {found:?}");
        }
    }
}
