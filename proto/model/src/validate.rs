//! Semantic validation of workload specs. Every violation names the field by its manifest path, and
//! explains how to fix it.

mod health;
mod ingress;
mod kinds;
mod multi_container;
mod namespaces;
mod placement;
mod sandbox;
mod secrets;
mod size;

use std::collections::BTreeSet;
use std::fmt::{self, Display};
use std::ops::RangeInclusive;
use std::time::Duration;

use humantime::format_duration;
pub use kinds::schedule_violations;
pub(crate) use namespaces::check_namespace_spec;
pub use secrets::{SECRET_BYTES_MAX, SECRET_KEYS_MAX, secret_violations};
use serde::{Deserialize, Serialize};
pub(crate) use size::check_size;

use crate::floating_ip::FloatingIpRequest;
use crate::ids::{WorkloadName, is_label};
use crate::image::ReferenceParts;
use crate::namespace;
use crate::resources::{CpuMillis, MemoryBytes, Quantities, ResourceAmounts};
use crate::selector::Labels;
use crate::signal::{UnknownSignal, signal_number};
use crate::spec::{Container, MigrationPolicy, Template, VolumeMount, WorkloadKind, WorkloadSpec};
use crate::update::{UpdateOrder, UpdatePolicy};

/// Maximum number of replicas of a workload. As many as the largest single workload in
/// docs/measured.md.
pub const REPLICAS_MAX: u32 = 10_000;
/// Maximum CPU request or limit of a container, in millicores. Above the largest expected node, so
/// it catches a wrong unit.
pub const CPU_MAX: u64 = 1_024_000;
/// Minimum memory request or limit of a container, in bytes. Hardly any process starts with less,
/// so this catches a missing unit.
pub const MEMORY_MIN: u64 = 4 << 20;
/// Maximum memory request or limit of a container, in bytes. The most that x86-64 Linux addresses
/// with four-level paging.
pub const MEMORY_MAX: u64 = 64 << 40;
/// Maximum PID request or limit of a container. The kernel's `PID_MAX_LIMIT`.
pub const PIDS_MAX: u64 = 4_194_304;

/// Maximum number of checkpoints that a policy may keep per task. Bounds the replicated state, in
/// which each is a record.
pub const CHECKPOINTS_MAX: u32 = 100;

/// Lowest allowed bandwidth limit for a migration, in bytes per second. With less, even a small
/// task would take minutes, so this catches a missing unit.
pub const BANDWIDTH_MIN: u64 = 1 << 20;

const SECOND: Duration = Duration::from_secs(1);
const HOUR: Duration = Duration::from_hours(1);
const DAY: Duration = Duration::from_hours(24);

/// A validation error for one field.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Violation {
    /// The field's path, such as `spec.template.containers[0].image`.
    pub field: String,
    /// What is wrong with the manifest field's value, and how to fix it.
    pub problem: String,
}

impl Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.field, self.problem)
    }
}

/// Collects the violations in the fields of one object of a manifest.
pub(crate) struct Violations<'a> {
    /// What is prepended to field names: the object's path and a dot, or nothing for the manifest's
    /// root.
    prefix: String,
    all: &'a mut Vec<Violation>,
}

impl Violations<'_> {
    /// Returns the violations that `validate` finds.
    pub(crate) fn collect(
        prefix: &str,
        validate: impl FnOnce(&mut Violations<'_>),
    ) -> Vec<Violation> {
        let mut all = Vec::new();
        validate(&mut Violations { prefix: prefix.into(), all: &mut all });
        all
    }

    /// Returns the collector for the object in `field`.
    pub(crate) fn within(&mut self, field: impl Display) -> Violations<'_> {
        Violations { prefix: format!("{}{field}.", self.prefix), all: self.all }
    }

    pub(crate) fn add(&mut self, field: impl Display, problem: impl Display) {
        self.all.push(Violation {
            field: format!("{}{field}", self.prefix),
            problem: problem.to_string(),
        });
    }

    /// Most checks pass, so `field` and `problem` should come from `format_args!`, which formats
    /// nothing yet.
    pub(crate) fn check(&mut self, is_valid: bool, field: impl Display, problem: impl Display) {
        if !is_valid {
            self.add(field, problem);
        }
    }

    pub(crate) fn check_name(&mut self, name: &str) {
        let problem =
            format_args!("invalid name {name:?}: must be 1 to 63 characters of a-z, 0-9 and '-'");
        self.check(is_label(name), "name", problem);
    }

    fn check_range<T: PartialOrd + Display>(
        &mut self,
        field: &str,
        value: T,
        range: RangeInclusive<T>,
    ) {
        if !range.contains(&value) {
            self.add(
                field,
                format!("{value} is out of range: use {} to {}", range.start(), range.end()),
            );
        }
    }

    pub(crate) fn check_duration(
        &mut self,
        field: &str,
        value: Duration,
        range: RangeInclusive<Duration>,
    ) {
        if !range.contains(&value) {
            let [text, least, most] = [value, *range.start(), *range.end()].map(format_duration);
            self.add(field, format!("{text} is out of range: use {least} to {most}"));
        }
    }

    fn check_mount_path(&mut self, field: &str, path: &str) {
        if let Some(problem) = mount_path_problem(path) {
            self.add(field, problem);
        }
    }
}

/// Whether `name` is a valid name for an object in a namespace.
pub(crate) fn is_full_name(name: &str) -> bool {
    name.parse::<WorkloadName>().is_ok_and(|parsed| parsed.as_str() == name)
}

/// Validates a workload, given its full name. Returns no violations if it may be applied.
pub fn violations(name: &str, labels: &Labels, spec: &WorkloadSpec) -> Vec<Violation> {
    Violations::collect("", |found| {
        // An oversized spec is refused without the other checks, which compare list items pairwise.
        check_size(found, labels, spec);
        size::check_lengths(found, &spec.template);
        if !found.all.is_empty() {
            return;
        }

        // Task ids append a dash and up to ten digits, and must be valid host names.
        let rule = "must be 1 to 52 characters of a-z, 0-9 and '-', starting and ending with a \
                    letter or digit";
        let is_name_valid = is_full_name(name) && namespace::short(name).len() <= 52;
        found.check(is_name_valid, "metadata.name", format_args!("invalid name {name:?}: {rule}"));
        check_labels(&mut found.within("metadata.labels"), labels);

        let problem = format_args!("{} exceeds the maximum of {REPLICAS_MAX}", spec.replicas);
        found.check(spec.replicas <= REPLICAS_MAX, "spec.replicas", problem);
        check_migration_policy(&mut found.within("spec.migration"), &spec.migration);

        if let Some(policy) = spec.checkpoint {
            found.check_duration("spec.checkpoint.interval", policy.interval, SECOND..=30 * DAY);
            found.check_range("spec.checkpoint.keep", policy.keep, 1..=CHECKPOINTS_MAX);
        }

        check_update(&mut found.within("spec.update"), spec.update);
        check_hosts(&mut found.within("spec.hostAliases"), spec);
        check_floating_ip(found, spec);
        ingress::check_ingress(&mut found.within("spec"), spec);
        kinds::check_kind(&mut found.within("spec"), spec);
        placement::check_placement(&mut found.within("spec"), name, spec);
        check_template(found, &spec.template);

        // Putting the spec into its own namespace changes it only if it refers to another one. With
        // an invalid name, the namespace is unknown.
        let is_confined = !is_name_valid || spec.clone().in_namespace(namespace::of(name)) == *spec;
        found.check(
            is_confined,
            "spec.template",
            "refers to a secret, config or workload of another namespace",
        );
    })
}

fn check_hosts(found: &mut Violations<'_>, spec: &WorkloadSpec) {
    let is_part = |part: &str| (1..=63).contains(&part.len()) && part.bytes().all(is_label_byte);
    for (name, meaning) in &spec.host_aliases {
        let is_name =
            name.len() <= 253 && name.split('.').all(is_part) && *name == name.to_lowercase();
        found.check(
            is_name,
            name,
            format_args!("invalid host name {name:?}: use a-z, 0-9, '-', '_' and '.'"),
        );

        let is_known = meaning.parse::<WorkloadName>().is_ok()
            || meaning.parse::<std::net::Ipv4Addr>().is_ok();
        found.check(
            is_known,
            name,
            format_args!("{meaning:?} must be a workload, a task or an IPv4 address"),
        );
    }
}

fn check_floating_ip(found: &mut Violations<'_>, spec: &WorkloadSpec) {
    let Some(request) = &spec.floating_ip else { return };
    found.check(
        spec.kind == WorkloadKind::Service,
        "spec.floatingIP",
        "is only for the type `service`",
    );

    let has_several = spec.replicas > 1
        || spec.autoscaling.is_some()
        || spec.update.order == UpdateOrder::StartFirst;
    let problem = "one address can't serve several tasks; use `auto`, or one replica without \
                   `startFirst` and `autoscaling`";

    found.check(
        !(has_several && matches!(request, FloatingIpRequest::Address(_))),
        "spec.floatingIP",
        problem,
    );
}

fn check_update(found: &mut Violations<'_>, policy: UpdatePolicy) {
    found.check_range("parallelism", policy.parallelism, 1..=REPLICAS_MAX);
    found.check_duration("minReady", policy.min_ready, Duration::ZERO..=HOUR);
    found.check_duration("progressDeadline", policy.progress_deadline, SECOND..=DAY);

    let problem = format_args!(
        "must be less than progressDeadline ({})",
        format_duration(policy.progress_deadline)
    );
    found.check(policy.min_ready < policy.progress_deadline, "minReady", problem);
}

/// Validates a migration policy. `prefix` is prepended to the field names.
pub fn policy_violations(prefix: &str, policy: &MigrationPolicy) -> Vec<Violation> {
    Violations::collect(prefix, |found| check_migration_policy(found, policy))
}

fn check_migration_policy(found: &mut Violations<'_>, policy: &MigrationPolicy) {
    // Without a timeout, the downtime budget is compared with the time for which a migration may
    // make no progress.
    let time_limit = policy.timeout.unwrap_or(MigrationPolicy::STALL_TIMEOUT);
    found.check_duration("timeout", time_limit, SECOND..=DAY);
    found.check_duration("downtimeBudget", policy.downtime_budget, Duration::from_millis(1)..=HOUR);

    let [budget_text, timeout_text] = [policy.downtime_budget, time_limit].map(format_duration);
    let problem = format_args!("{budget_text} must be less than the timeout ({timeout_text})");
    found.check(policy.downtime_budget < time_limit, "downtimeBudget", problem);

    if let Some(max_downtime) = policy.max_downtime {
        found.check_duration("maxDowntime", max_downtime, Duration::from_millis(1)..=DAY);
        let problem = format_args!(
            "{} must not be less than downtimeBudget ({budget_text}): lower that too",
            format_duration(max_downtime)
        );
        found.check(max_downtime >= policy.downtime_budget, "maxDowntime", problem);
    }

    if let Some(bandwidth) = policy.bandwidth.filter(|bandwidth| bandwidth.0 < BANDWIDTH_MIN) {
        found.add("bandwidth", format!("{bandwidth} per second is too low: must be at least 1Mi"));
    }
}

fn check_template(root: &mut Violations<'_>, template: &Template) {
    multi_container::check_containers(root, template);
    let found = &mut root.within("spec.template");
    found.check_duration(
        "terminationGracePeriod",
        template.termination_grace_period,
        Duration::ZERO..=HOUR,
    );

    let restart = &template.restart;
    let min_backoff = Duration::from_millis(10);
    found.check_duration("restart.backoff", restart.backoff, min_backoff..=HOUR);
    found.check_duration(
        "restart.backoffMax",
        restart.backoff_max,
        restart.backoff.max(min_backoff)..=HOUR,
    );

    if let Some(signal) = &template.stop_signal {
        check_stop_signal(found, signal);
    }

    check_labels(&mut found.within("nodeSelector"), &template.node_selector);
    for (i, container) in template.containers.iter().enumerate() {
        check_container(&mut root.within(template.container_path(i)), container);
    }
}

fn check_container(found: &mut Violations<'_>, container: &Container) {
    found.check_name(&container.name);
    let image = &container.image;
    if let Err(problem) = ReferenceParts::split(image).check() {
        found.add("image", format_args!("invalid image reference {image:?}: {problem}"));
    }

    check_command_line(found, container);
    check_env(found, container);
    check_ports(found, container);
    if let Some(dir) = &container.working_dir {
        let is_absolute = dir.starts_with('/') && !dir.contains('\0');
        found.check(is_absolute, "workingDir", format_args!("{dir:?} is not an absolute path"));
    }

    if let Some(name) = &container.hostname {
        check_hostname(found, name);
    }

    if let Some(signal) = &container.stop_signal {
        check_stop_signal(found, signal);
    }

    check_resources(&mut found.within("resources"), container);
    for (i, volume) in container.volumes.iter().enumerate() {
        // Other mounts may be inside an anonymous one.
        let earlier = if volume.anonymous { &[] } else { &container.volumes[..i] };
        check_volume(&mut found.within(format_args!("volumes[{i}]")), volume, earlier);
    }

    check_host_paths(found, container);
    health::check_health(found, container);
    sandbox::check_sandbox(found, container);
    secrets::check_sources(found, container);
}

fn check_stop_signal(found: &mut Violations<'_>, signal: &str) {
    let problem = format_args!("invalid signal {signal:?}: {UnknownSignal}");
    found.check(signal_number(signal).is_ok(), "stopSignal", problem);
}

fn check_command_line(found: &mut Violations<'_>, container: &Container) {
    for (field, texts) in [("command", &container.command), ("args", &container.args)] {
        for (i, text) in texts.iter().enumerate() {
            found.check(!text.contains('\0'), format_args!("{field}[{i}]"), "contains a NUL byte");
        }
    }

    if let Some(executable) = container.command.first() {
        found.check(!executable.is_empty(), "command[0]", "must not be empty");
    }
}

fn check_hostname(found: &mut Violations<'_>, name: &str) {
    let is_valid = name.len() <= 63
        && name.split('.').all(|part| !part.is_empty() && part.bytes().all(is_label_byte));
    let problem =
        format_args!("invalid host name {name:?}: use up to 63 letters, digits, '-', '_' and '.'");
    found.check(is_valid, "hostname", problem);
}

/// Valid range of a volume's size. An ext4 file system needs space for its own metadata.
const VOLUME_SIZES: RangeInclusive<MemoryBytes> = MemoryBytes(16 << 20)..=MemoryBytes(64 << 40);

/// Validates a volume mount. `earlier` has the mounts that its container lists before it.
fn check_volume(found: &mut Violations<'_>, volume: &VolumeMount, earlier: &[VolumeMount]) {
    let VolumeMount { name, mount_path, size, replicas, replication_interval, max_lag, .. } =
        volume;
    found.check_name(name);
    found.check(
        earlier.iter().all(|other| other.name != *name),
        "name",
        format_args!("{name:?} is listed twice"),
    );

    found.check_mount_path("mountPath", mount_path);
    found.check_range("size", *size, VOLUME_SIZES);
    let problem =
        format_args!("{replicas} is out of range: use 1, or 2 to keep a replica on another node");
    found.check((1..=2).contains(replicas), "replicas", problem);
    found.check_duration("replicationInterval", *replication_interval, 5 * SECOND..=DAY);

    if let Some(max_lag) = max_lag {
        found.check(
            *replicas > 1,
            "maxLag",
            "applies only to replicated volumes: set `replicas: 2`",
        );

        let problem = format_args!(
            "must be longer than replicationInterval ({})",
            format_duration(*replication_interval)
        );
        found.check(max_lag > replication_interval, "maxLag", problem);
    }

    let problem = format_args!("must be greater than 0 and at most the volume's size ({size})");
    found.check(
        volume.reserve.is_none_or(|reserve| (1..=size.0).contains(&reserve.0)),
        "reserve",
        problem,
    );

    if let Some(other) = earlier.iter().find(|other| paths_overlap(&other.mount_path, mount_path)) {
        found.add("mountPath", format!("overlaps with the mount at {:?}", other.mount_path));
    }
}

fn check_host_paths(found: &mut Violations<'_>, container: &Container) {
    let mut mounted: Vec<_> =
        container.declared_volumes().iter().map(|volume| &volume.mount_path).collect();
    for (i, wanted) in container.host_paths.iter().enumerate() {
        let mut found = found.within(format_args!("hostPaths[{i}]"));
        found.check_mount_path("path", &wanted.path);
        found.check_mount_path("mountPath", &wanted.mount_path);
        if let Some(other) = mounted.iter().find(|other| paths_overlap(other, &wanted.mount_path)) {
            found.add("mountPath", format!("overlaps with the mount at {other:?}"));
        }
        mounted.push(&wanted.mount_path);
    }
}

/// Paths that the container runtime mounts itself.
const RESERVED_PATHS: [&str; 3] = ["/proc", "/sys", "/dev"];

pub(crate) fn mount_path_problem(path: &str) -> Option<String> {
    let Some(below) = path.strip_prefix('/') else {
        return Some(format!("{path:?} is not an absolute path"));
    };

    if below.split('/').any(|part| matches!(part, "" | "." | "..") || part.contains('\0')) {
        return Some(format!(
            "invalid path {path:?}: must be below / and have no empty, '.' or '..' components"
        ));
    }

    let reserved = RESERVED_PATHS.iter().find(|reserved| paths_overlap(reserved, path));
    reserved.map(|reserved| {
        format!("invalid path {path:?}: {reserved} is reserved by the container runtime")
    })
}

/// Whether two paths are equal, or one is nested in the other.
fn paths_overlap(one: &str, other: &str) -> bool {
    let (short, long) = if one.len() < other.len() { (one, other) } else { (other, one) };
    long.strip_prefix(short).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

fn check_env(found: &mut Violations<'_>, container: &Container) {
    let mut seen = BTreeSet::new();
    for (i, var) in container.env.iter().enumerate() {
        let mut found = found.within(format_args!("env[{i}]"));
        let is_named = !var.name.is_empty() && !var.name.contains(['=', '\0']);
        found.check(
            is_named,
            "name",
            format_args!("invalid environment variable name {:?}", var.name),
        );
        found.check(!var.value.contains('\0'), "value", "contains a NUL byte");
        found.check(seen.insert(&var.name), "name", format_args!("{:?} is set twice", var.name));
    }
}

fn check_ports(found: &mut Violations<'_>, container: &Container) {
    let mut listening = BTreeSet::new();
    let mut published = BTreeSet::new();
    for (i, port) in container.ports.iter().enumerate() {
        let mut found = found.within(format_args!("ports[{i}]"));
        found.check(port.port > 0, "port", "must be between 1 and 65535");
        let is_new = listening.insert((port.port, port.protocol));
        found.check(is_new, "port", format_args!("{} is listed twice", port.port));

        if let Some(number) = port.publish {
            found.check(number > 0, "publish", "must be between 1 and 65535");
            let is_new = published.insert((number, port.protocol));
            found.check(is_new, "publish", format_args!("{number} is listed twice"));
        }

        if !port.name.is_empty() {
            found.check_name(&port.name);
        }
    }
}

fn check_resources(found: &mut Violations<'_>, container: &Container) {
    let resources = &container.resources;
    check_quantities(&mut found.within("requests"), resources.requests);
    check_quantities(&mut found.within("limits"), resources.limits);

    let asked = ResourceAmounts::from(resources.requests);
    let most = ResourceAmounts::from(resources.limits);
    for (name, asked, most) in [
        ("cpu", asked.cpu_millis, most.cpu_millis),
        ("memory", asked.memory_bytes, most.memory_bytes),
        ("pids", asked.pids, most.pids),
    ] {
        let fits = most == 0 || asked <= most;
        found.check(
            fits,
            format_args!("requests.{name}"),
            format_args!("must not exceed limits.{name}"),
        );
    }
}

fn check_quantities(found: &mut Violations<'_>, amounts: Quantities) {
    if let Some(cpu) = amounts.cpu {
        found.check_range("cpu", cpu, CpuMillis(1)..=CpuMillis(CPU_MAX));
    }
    if let Some(memory) = amounts.memory {
        found.check_range("memory", memory, MemoryBytes(MEMORY_MIN)..=MemoryBytes(MEMORY_MAX));
    }
    if let Some(pids) = amounts.pids {
        found.check_range("pids", pids, 1..=PIDS_MAX);
    }
}

/// Validates the labels of a node.
pub fn label_violations(labels: &Labels) -> Vec<Violation> {
    Violations::collect("labels.", |found| check_labels(found, labels))
}

pub(crate) fn check_labels(found: &mut Violations<'_>, labels: &Labels) {
    const CHARACTERS: &str = "63 characters of a-z, A-Z, 0-9, '-', '_' and '.'";

    for (key, value) in labels {
        let problem =
            format_args!("label name must be 1 to {CHARACTERS}, after an optional prefix and '/'");
        found.check(is_label_key(key), key, problem);
        let problem = format_args!("invalid label value {value:?}: must be at most {CHARACTERS}");
        found.check(value.len() <= 63 && value.bytes().all(is_label_byte), key, problem);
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
    fn image_that_no_node_would_accept_is_refused() {
        let problems = spec(|spec| spec["template"]["containers"][0]["image"] = "Redis:7".into());
        assert!(problems.unwrap()[0].contains("name component `Redis` must consist of lowercase"));
    }

    #[test]
    fn minimal_spec_is_valid() {
        assert_eq!(spec(|_| ()), Ok(vec![]));
    }

    #[test]
    fn references_stay_in_the_namespace() {
        let variable = serde_json::json!({"name": "A", "source": {"id": {"kind": "secret", "name": "pw.shop"}, "key": "k"}});
        for found in [
            spec(|v| v["template"]["containers"][0]["env"] = serde_json::json!([variable])),
            spec(|v| v["template"]["affinity"] = serde_json::json!({"awayFrom": ["db.shop"]})),
        ] {
            assert!(found.unwrap()[0].ends_with("of another namespace"));
        }
    }

    fn volumes(all: &[(&str, &str)]) -> serde_json::Value {
        all.iter()
            .map(|(name, path)| serde_json::json!({"name": name, "mountPath": path}))
            .collect()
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
            let all: Vec<(&str, &str)> =
                all.iter().map(|(name, path)| (name.as_str(), *path)).collect();
            let found =
                spec(|v| v["template"]["containers"][0]["volumes"] = volumes(&all)).unwrap();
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
            (
                "spec.template.containers",
                Box::new(|v| v["template"]["containers"] = serde_json::json!([])),
            ),
            (
                "spec.template.containers[0].image",
                Box::new(move |v| container(v, "image", "".into())),
            ),
            (
                "spec.template.containers[0].name",
                Box::new(move |v| container(v, "name", "A".into())),
            ),
            (
                "spec.template.containers[0].hostname",
                Box::new(move |v| container(v, "hostname", "a\nb".into())),
            ),
            (
                "spec.template.containers[0].resources.limits.memory",
                Box::new(move |v| {
                    container(v, "resources", serde_json::json!({"limits": {"memory": "0"}}))
                }),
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
                    container(
                        v,
                        "healthcheck",
                        health(serde_json::json!({"tcp": {"port": 0}}), "1s"),
                    )
                }),
            ),
            (
                "spec.template.containers[0].healthcheck.exec.command",
                Box::new(move |v| {
                    container(
                        v,
                        "healthcheck",
                        health(serde_json::json!({"exec": {"command": []}}), "1s"),
                    )
                }),
            ),
            (
                "spec.template.containers[0].healthcheck.timeout",
                Box::new(move |v| {
                    container(
                        v,
                        "healthcheck",
                        health(serde_json::json!({"tcp": {"port": 1}}), "11s"),
                    )
                }),
            ),
            (
                "spec.template.containers[0].volumes[0].size",
                Box::new(move |v| {
                    container(v, "volumes", volumes(&[("a", "/x")]));
                    v["template"]["containers"][0]["volumes"][0]["size"] = "1Mi".into();
                }),
            ),
            (
                "spec.template.containers[0].stopSignal",
                Box::new(|v| v["template"]["containers"][0]["stopSignal"] = "SIGFOO".into()),
            ),
            (
                "spec.template.stopSignal",
                Box::new(|v| v["template"]["stopSignal"] = "SIGFOO".into()),
            ),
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
            (
                "spec.migration.timeout",
                Box::new(|v| v["migration"] = serde_json::json!({"timeout": "0s"})),
            ),
            (
                "spec.migration.downtimeBudget",
                Box::new(|v| {
                    v["migration"] = serde_json::json!({"downtimeBudget": "2s", "timeout": "1s"})
                }),
            ),
            (
                "spec.migration.bandwidth",
                Box::new(|v| v["migration"] = serde_json::json!({"bandwidth": "500k"})),
            ),
            (
                "spec.update.parallelism",
                Box::new(|v| v["update"] = serde_json::json!({"parallelism": 0})),
            ),
            (
                "spec.update.progressDeadline",
                Box::new(|v| v["update"] = serde_json::json!({"progressDeadline": "2days"})),
            ),
            (
                "spec.update.minReady",
                Box::new(|v| {
                    v["update"] = serde_json::json!({"minReady": "5s", "progressDeadline": "5s"})
                }),
            ),
        ]);
    }

    /// Applies each edit to a valid spec, and asserts that the given field is then reported.
    fn check(table: Vec<(&str, Edit)>) {
        for (field, edit) in table {
            let found = spec(edit).unwrap();
            assert!(
                found.iter().any(|f| f.starts_with(&format!("{field}:"))),
                "{field}: {found:?}"
            );
        }
    }
}
