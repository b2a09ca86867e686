//! Manifest syntax of a workload spec: field names and defaults.
//!
//! Each private type is a serde `remote` definition for the type of the same name in [`dray_model`]. Serde
//! reads and writes the model type directly, so no conversion is needed, and the compiler reports any field
//! that is missing here. The Raft log uses the model's own field names, so changing this file can't
//! change the log format. Enum values are spelled the same in both, so enums have no definition here.

use super::{health, sources};
use dray_model::duration;
use dray_model::health::{Health, Probe};
use dray_model::ids::WorkloadName;
use dray_model::job::{self as job_policy, CronPolicy, JobPolicy};
use dray_model::placement::{Affinity, Autoscaling, CountedResources, TopologySpread};
use dray_model::resources::{self, CpuMillis, MemoryBytes};
use dray_model::spec::{self, Labels};
use dray_model::update;
use dray_model::{image, is_default, sandbox, secret};
use dray_proto::convert::ValidationError;
use dray_proto::v1 as wire;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// A workload spec that serializes in manifest syntax.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct ManifestSpec(#[serde(with = "WorkloadSpec")] pub(crate) spec::WorkloadSpec);

impl TryFrom<wire::WorkloadSpec> for ManifestSpec {
    type Error = ValidationError;
    fn try_from(spec: wire::WorkloadSpec) -> Result<Self, ValidationError> {
        spec.try_into().map(ManifestSpec)
    }
}

/// Generates a serde `with` module for a list of a type from another crate. Serde's `remote` derive supports
/// only single values.
macro_rules! list {
    ($module:ident, $item:ty, $description:literal) => {
        mod $module {
            use super::*;

            #[derive(Serialize, Deserialize)]
            #[serde(transparent)]
            struct Item(#[serde(with = $description)] $item);

            pub(super) fn serialize<S: Serializer>(items: &[$item], to: S) -> Result<S::Ok, S::Error> {
                to.collect_seq(items.iter().cloned().map(Item))
            }

            pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<$item>, D::Error> {
                Ok(Vec::<Item>::deserialize(from)?.into_iter().map(|item| item.0).collect())
            }
        }
    };
}

list!(containers, spec::Container, "Container");
list!(env, spec::EnvVar, "sources::variable");
list!(files, secret::SecretFile, "sources::file");
list!(tmpfs, sandbox::Tmpfs, "Tmpfs");
list!(ports, spec::Port, "Port");
list!(volumes, spec::VolumeMount, "VolumeMount");
list!(host_paths, spec::HostPath, "HostPath");

#[derive(Serialize, Deserialize)]
#[serde(remote = "spec::WorkloadSpec", deny_unknown_fields, rename_all = "camelCase")]
struct WorkloadSpec {
    #[serde(rename = "type", default = "service")]
    kind: spec::WorkloadKind,
    #[serde(default = "one")]
    replicas: u32,
    #[serde(with = "template")]
    template: spec::Template,
    #[serde(default, with = "MigrationPolicy")]
    migration: spec::MigrationPolicy,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    on_node_loss: Option<spec::NodeLossPolicy>,
    #[serde(default, with = "checkpoint", skip_serializing_if = "Option::is_none")]
    checkpoint: Option<spec::CheckpointPolicy>,
    #[serde(default, with = "UpdatePolicy")]
    update: update::UpdatePolicy,
    #[serde(
        rename = "disruptionBudget",
        default,
        with = "disruption_budget",
        skip_serializing_if = "Option::is_none"
    )]
    max_unavailable: Option<u32>,
    #[serde(default, with = "job", skip_serializing_if = "Option::is_none")]
    job: Option<JobPolicy>,
    #[serde(default, with = "cron", skip_serializing_if = "Option::is_none")]
    cron: Option<CronPolicy>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    allow_from: Option<BTreeSet<WorkloadName>>,
    #[serde(default)]
    egress: spec::Egress,
    #[serde(default)]
    session_affinity: spec::SessionAffinity,
    #[serde(default, skip_serializing_if = "is_default")]
    unready_fallback: bool,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    host_aliases: BTreeMap<String, String>,
    #[serde(default, skip_serializing_if = "is_default")]
    priority: i32,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    autoscaling: Option<Autoscaling>,
}

fn service() -> spec::WorkloadKind {
    spec::WorkloadKind::Service
}

fn one() -> u32 {
    1
}

mod disruption_budget {
    use super::*;

    #[derive(Serialize, Deserialize)]
    #[serde(deny_unknown_fields, rename_all = "camelCase")]
    struct DisruptionBudget {
        max_unavailable: u32,
    }

    pub(super) fn serialize<S: Serializer>(budget: &Option<u32>, to: S) -> Result<S::Ok, S::Error> {
        budget.map(|max_unavailable| DisruptionBudget { max_unavailable }).serialize(to)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Option<u32>, D::Error> {
        Ok(Option::<DisruptionBudget>::deserialize(from)?.map(|budget| budget.max_unavailable))
    }
}

/// Serde adapter for a task template. `dray_model` has one list of containers, with the init containers
/// first, whereas a manifest has `initContainers` and `containers`.
mod template {
    use super::*;

    pub(super) fn serialize<S: Serializer>(template: &spec::Template, to: S) -> Result<S::Ok, S::Error> {
        let (init_containers, containers) = template.containers.iter().cloned().partition(|one| one.is_init);
        let raw = Template {
            init_containers,
            containers,
            restart: template.restart.clone(),
            stop_signal: template.stop_signal.clone(),
            termination_grace_period: template.termination_grace_period,
            node_selector: template.node_selector.clone(),
            affinity: template.affinity.clone(),
            topology_spread: template.topology_spread.clone(),
            tolerations: template.tolerations.clone(),
            counted_resources: template.counted_resources.clone(),
            share_process_namespace: template.share_process_namespace,
        };
        raw.serialize(to)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<spec::Template, D::Error> {
        let raw = Template::deserialize(from)?;
        let init = raw.init_containers.into_iter().map(|one| spec::Container { is_init: true, ..one });
        Ok(spec::Template {
            containers: init.chain(raw.containers).collect(),
            restart: raw.restart,
            stop_signal: raw.stop_signal,
            termination_grace_period: raw.termination_grace_period,
            node_selector: raw.node_selector,
            affinity: raw.affinity,
            topology_spread: raw.topology_spread,
            tolerations: raw.tolerations,
            counted_resources: raw.counted_resources,
            share_process_namespace: raw.share_process_namespace,
        })
    }
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct Template {
    #[serde(default, with = "containers", skip_serializing_if = "Vec::is_empty")]
    init_containers: Vec<spec::Container>,
    #[serde(with = "containers")]
    containers: Vec<spec::Container>,
    #[serde(default, with = "RestartPolicy")]
    restart: spec::RestartPolicy,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    stop_signal: Option<String>,
    #[serde(default = "spec::Template::default_termination_grace_period", with = "duration")]
    termination_grace_period: Duration,
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    node_selector: Labels,
    #[serde(default, skip_serializing_if = "is_default")]
    affinity: Affinity,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    topology_spread: Vec<TopologySpread>,
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    tolerations: BTreeSet<String>,
    #[serde(default, skip_serializing_if = "CountedResources::is_empty")]
    counted_resources: CountedResources,
    #[serde(default, skip_serializing_if = "is_default")]
    share_process_namespace: bool,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "spec::Container", deny_unknown_fields, rename_all = "camelCase")]
struct Container {
    /// The container's name. If the manifest omits it, it is empty until the parser defaults it to the
    /// workload's name.
    #[serde(default)]
    name: String,
    image: String,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    command: Vec<String>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    args: Vec<String>,
    #[serde(default, with = "env", skip_serializing_if = "Vec::is_empty")]
    env: Vec<spec::EnvVar>,
    #[serde(default, with = "ports", skip_serializing_if = "Vec::is_empty")]
    ports: Vec<spec::Port>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    working_dir: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    user: Option<String>,
    #[serde(default, with = "Resources")]
    resources: spec::Resources,
    #[serde(default, with = "volumes", skip_serializing_if = "Vec::is_empty")]
    volumes: Vec<spec::VolumeMount>,
    #[serde(default, with = "host_paths", skip_serializing_if = "Vec::is_empty")]
    host_paths: Vec<spec::HostPath>,
    #[serde(default, with = "health", skip_serializing_if = "Option::is_none")]
    healthcheck: Option<Health>,
    #[serde(default, with = "health::probe", skip_serializing_if = "Option::is_none")]
    readiness_probe: Option<Probe>,
    #[serde(default, with = "health::probe", skip_serializing_if = "Option::is_none")]
    liveness_probe: Option<Probe>,
    #[serde(skip)]
    is_init: bool,
    #[serde(default, skip_serializing_if = "is_default")]
    init: bool,
    #[serde(default, skip_serializing_if = "is_default")]
    depends_on: Vec<String>,
    #[serde(default, skip_serializing_if = "is_default")]
    image_pull_policy: image::PullPolicy,
    #[serde(default, skip_serializing_if = "is_default")]
    stdin: bool,
    #[serde(default, skip_serializing_if = "is_default")]
    tty: bool,
    #[serde(default, skip_serializing_if = "is_default")]
    ulimits: sandbox::Ulimits,
    #[serde(default, skip_serializing_if = "is_default")]
    shm_size: Option<MemoryBytes>,
    #[serde(default, skip_serializing_if = "is_default")]
    io_limits: sandbox::IoLimits,
    #[serde(default, with = "tmpfs", skip_serializing_if = "is_default")]
    tmpfs: Vec<sandbox::Tmpfs>,
    #[serde(default, with = "SecurityContext", skip_serializing_if = "is_default")]
    security_context: sandbox::SecurityContext,
    #[serde(default, with = "files", skip_serializing_if = "is_default")]
    files: Vec<secret::SecretFile>,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "spec::VolumeMount", deny_unknown_fields, rename_all = "camelCase")]
struct VolumeMount {
    name: String,
    mount_path: String,
    #[serde(default = "spec::VolumeMount::default_size")]
    size: MemoryBytes,
    #[serde(default = "spec::VolumeMount::default_replicas")]
    replicas: u32,
    #[serde(default = "spec::VolumeMount::default_replication_interval", with = "duration")]
    replication_interval: Duration,
    #[serde(default, with = "job_policy::optional", skip_serializing_if = "Option::is_none")]
    max_lag: Option<Duration>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    reserve: Option<MemoryBytes>,
    #[serde(default, skip_serializing_if = "is_default")]
    from_image: bool,
    #[serde(default, skip_serializing_if = "is_default")]
    read_only: bool,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "spec::HostPath", deny_unknown_fields, rename_all = "camelCase")]
struct HostPath {
    path: String,
    mount_path: String,
    #[serde(default)]
    read_only: bool,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "sandbox::Tmpfs", deny_unknown_fields, rename_all = "camelCase")]
struct Tmpfs {
    mount_path: String,
    #[serde(default, skip_serializing_if = "is_default")]
    size: Option<MemoryBytes>,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "sandbox::SecurityContext", deny_unknown_fields, rename_all = "camelCase")]
struct SecurityContext {
    #[serde(default, skip_serializing_if = "is_default")]
    no_new_privileges: bool,
    #[serde(default, skip_serializing_if = "is_default")]
    read_only_root_filesystem: bool,
    #[serde(default, skip_serializing_if = "is_default")]
    capabilities: sandbox::Capabilities,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "spec::Port", deny_unknown_fields)]
struct Port {
    #[serde(default, skip_serializing_if = "String::is_empty")]
    name: String,
    port: u16,
    #[serde(default)]
    protocol: spec::Protocol,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    publish: Option<u16>,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "spec::Resources", deny_unknown_fields)]
struct Resources {
    #[serde(default, with = "Quantities")]
    requests: resources::Quantities,
    #[serde(default, with = "Quantities")]
    limits: resources::Quantities,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "resources::Quantities", deny_unknown_fields)]
struct Quantities {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    cpu: Option<CpuMillis>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    memory: Option<MemoryBytes>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pids: Option<u64>,
}

#[derive(Serialize, Deserialize)]
#[serde(
    remote = "spec::RestartPolicy",
    default = "spec::RestartPolicy::default",
    deny_unknown_fields,
    rename_all = "camelCase"
)]
struct RestartPolicy {
    mode: spec::RestartMode,
    #[serde(with = "duration")]
    backoff: Duration,
    #[serde(with = "duration")]
    backoff_max: Duration,
    #[serde(skip_serializing_if = "Option::is_none")]
    retries: Option<u32>,
}

#[derive(Serialize, Deserialize)]
#[serde(
    remote = "spec::MigrationPolicy",
    default = "spec::MigrationPolicy::default",
    deny_unknown_fields,
    rename_all = "camelCase"
)]
struct MigrationPolicy {
    mode: spec::MigrationMode,
    #[serde(with = "duration")]
    downtime_budget: Duration,
    #[serde(with = "duration")]
    timeout: Duration,
    on_timeout: spec::OnTimeout,
    #[serde(skip_serializing_if = "Option::is_none")]
    bandwidth: Option<MemoryBytes>,
    #[serde(skip_serializing_if = "is_default")]
    verify: spec::Verification,
    automatic: bool,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "spec::CheckpointPolicy", deny_unknown_fields)]
struct CheckpointPolicy {
    #[serde(with = "duration")]
    interval: Duration,
    #[serde(default = "spec::CheckpointPolicy::default_keep")]
    keep: u32,
}

/// Generates a serde `with` module for an `Option` of a policy type from another crate, which uses serde's
/// `remote` derive.
macro_rules! optional {
    ($module:ident, $item:ty, $description:literal) => {
        mod $module {
            use super::*;

            #[derive(Serialize, Deserialize)]
            #[serde(transparent)]
            struct Item(#[serde(with = $description)] $item);

            pub(super) fn serialize<S: Serializer>(item: &Option<$item>, to: S) -> Result<S::Ok, S::Error> {
                item.clone().map(Item).serialize(to)
            }

            pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Option<$item>, D::Error> {
                Ok(Option::<Item>::deserialize(from)?.map(|item| item.0))
            }
        }
    };
}

optional!(checkpoint, spec::CheckpointPolicy, "CheckpointPolicy");
optional!(job, JobPolicy, "Job");
optional!(cron, CronPolicy, "Cron");

#[derive(Serialize, Deserialize)]
#[serde(remote = "JobPolicy", default = "JobPolicy::default", deny_unknown_fields, rename_all = "camelCase")]
struct Job {
    completions: u32,
    parallelism: u32,
    #[serde(with = "job_policy::optional", skip_serializing_if = "Option::is_none")]
    active_deadline: Option<Duration>,
    #[serde(with = "job_policy::optional", skip_serializing_if = "Option::is_none")]
    ttl_after_finished: Option<Duration>,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "CronPolicy", deny_unknown_fields, rename_all = "camelCase")]
struct Cron {
    schedule: String,
    #[serde(default = "CronPolicy::default_time_zone")]
    time_zone: String,
    #[serde(default)]
    concurrency_policy: job_policy::ConcurrencyPolicy,
    #[serde(default = "CronPolicy::default_starting_deadline", with = "duration")]
    starting_deadline: Duration,
    #[serde(default)]
    suspended: bool,
}

#[derive(Serialize, Deserialize)]
#[serde(
    remote = "update::UpdatePolicy",
    default = "update::UpdatePolicy::default",
    deny_unknown_fields,
    rename_all = "camelCase"
)]
struct UpdatePolicy {
    order: update::UpdateOrder,
    parallelism: u32,
    #[serde(with = "duration")]
    min_ready: Duration,
    #[serde(with = "duration")]
    progress_deadline: Duration,
    on_failure: update::OnFailure,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::yaml;
    use dray_model::health::{ProbeCheck, Scheme};

    fn job() -> JobPolicy {
        let (active_deadline, ttl_after_finished) =
            (Some(Duration::from_secs(3600)), Some(Duration::from_secs(60)));
        JobPolicy { completions: 5, parallelism: 2, active_deadline, ttl_after_finished }
    }

    fn cron() -> CronPolicy {
        CronPolicy {
            schedule: "30 3 * * *".into(),
            time_zone: "Europe/Berlin".into(),
            concurrency_policy: job_policy::ConcurrencyPolicy::Replace,
            starting_deadline: Duration::from_secs(60),
            suspended: true,
        }
    }

    fn security() -> sandbox::SecurityContext {
        let capabilities = sandbox::Capabilities { add: vec!["CHOWN".into()], drop: vec!["ALL".into()] };
        sandbox::SecurityContext { no_new_privileges: true, read_only_root_filesystem: true, capabilities }
    }

    fn file() -> secret::SecretFile {
        let (source, on_change) =
            (secret::SecretRef::new(secret::SecretKind::Config, "site"), secret::OnChange::Update);
        secret::SecretFile { path: "/etc/site".into(), source, mode: 0o440, uid: 1, gid: 2, on_change }
    }

    fn container() -> spec::Container {
        let amounts = |pids| resources::Quantities {
            cpu: Some(CpuMillis(1500)),
            memory: Some(MemoryBytes(64 << 20)),
            pids: Some(pids),
        };
        spec::Container {
            name: "main".into(),
            image: "redis:7".into(),
            command: vec!["redis-server".into()],
            args: vec!["--port".into(), "6379".into()],
            env: vec![
                spec::EnvVar { name: "TZ".into(), value: "UTC".into(), source: None },
                spec::EnvVar {
                    name: "A".into(),
                    value: String::new(),
                    source: Some(secret::SecretRef::new(secret::SecretKind::Secret, "a/b")),
                },
            ],
            is_init: true,
            init: true,
            depends_on: vec!["proxy".into()],
            stdin: true,
            tty: true,
            image_pull_policy: image::PullPolicy::Always,
            ulimits: sandbox::Ulimits { nofile: Some(99) },
            shm_size: Some(MemoryBytes(1 << 30)),
            io_limits: io_limits(),
            tmpfs: vec![sandbox::Tmpfs { mount_path: "/run".into(), size: Some(MemoryBytes(1 << 20)) }],
            security_context: security(),
            files: vec![file()],
            ports: vec![spec::Port {
                name: "dns".into(),
                port: 53,
                protocol: spec::Protocol::Udp,
                publish: Some(5353),
            }],
            working_dir: Some("/data".into()),
            user: Some("999:999".into()),
            resources: spec::Resources { requests: amounts(5), limits: amounts(6) },
            volumes: vec![spec::VolumeMount {
                name: "data".into(),
                mount_path: "/data".into(),
                size: MemoryBytes(1 << 30),
                replicas: 2,
                from_image: true,
                read_only: true,
                replication_interval: Duration::from_secs(10),
                max_lag: Some(Duration::from_secs(120)),
                reserve: Some(MemoryBytes(16 << 20)),
            }],
            host_paths: vec![spec::HostPath {
                path: "/srv/photos".into(),
                mount_path: "/photos".into(),
                read_only: true,
            }],
            healthcheck: Some(healthcheck()),
            readiness_probe: Some(Probe::new(ProbeCheck::Tcp { port: 80 })),
            liveness_probe: Some(Probe::new(ProbeCheck::Exec { command: vec!["true".into()] })),
        }
    }

    fn io_limits() -> sandbox::IoLimits {
        sandbox::IoLimits { write_bps: Some(MemoryBytes(1 << 20)), read_iops: Some(50), ..Default::default() }
    }

    fn healthcheck() -> Health {
        let headers = [("Host".into(), "shop".into())].into();
        Health::Probe(Probe {
            interval: Duration::from_secs(5),
            timeout: Duration::from_secs(1),
            failure_threshold: 5,
            start_period: Duration::ZERO,
            ..Probe::new(ProbeCheck::Http {
                port: 80,
                path: "/healthz".into(),
                scheme: Scheme::Https,
                headers,
            })
        })
    }

    /// A spec with every field set to a non-default value.
    fn full() -> spec::WorkloadSpec {
        spec::WorkloadSpec {
            kind: spec::WorkloadKind::Cron,
            replicas: 2,
            template: spec::Template {
                containers: vec![container(), spec::Container { is_init: false, ..container() }],
                restart: spec::RestartPolicy {
                    mode: spec::RestartMode::OnFailure,
                    backoff: Duration::from_millis(1500),
                    backoff_max: Duration::from_secs(90),
                    retries: Some(5),
                },
                stop_signal: Some("INT".into()),
                termination_grace_period: Duration::from_secs(5),
                node_selector: Labels::from([("zone".into(), "a".into())]),
                share_process_namespace: true,
                affinity: serde_saphyr::from_str(
                    "{nodes: [{prefer: 'a in (b,c)'}], with: [a], awayFrom: [b]}",
                )
                .unwrap(),
                topology_spread: vec![TopologySpread { key: "zone".into(), strict: true }],
                tolerations: ["gpu".into()].into(),
                counted_resources: [("gpu".into(), 1)].into(),
            },
            migration: spec::MigrationPolicy {
                mode: spec::MigrationMode::PreCopy,
                downtime_budget: Duration::from_millis(250),
                timeout: Duration::from_secs(60),
                on_timeout: spec::OnTimeout::PostCopy,
                bandwidth: Some(MemoryBytes(50 << 20)),
                verify: spec::Verification::Contents,
                automatic: false,
            },
            on_node_loss: Some(spec::NodeLossPolicy::Restore),
            checkpoint: Some(spec::CheckpointPolicy { interval: Duration::from_secs(600), keep: 5 }),
            max_unavailable: Some(1),
            job: Some(job()),
            cron: Some(cron()),
            allow_from: Some(["web".parse().unwrap(), "node".parse().unwrap()].into()),
            egress: spec::Egress::None,
            session_affinity: spec::SessionAffinity::ClientIp,
            unready_fallback: true,
            priority: -5,
            autoscaling: serde_saphyr::from_str(
                "{minReplicas: 2, maxReplicas: 3, targetCpu: 1, scaleDownDelay: 0s}",
            )
            .unwrap(),
            host_aliases: [("db".into(), "shop-db".into())].into(),
            update: update::UpdatePolicy {
                order: update::UpdateOrder::StartFirst,
                parallelism: 2,
                min_ready: Duration::ZERO,
                progress_deadline: Duration::from_secs(90),
                on_failure: update::OnFailure::Pause,
            },
        }
    }

    #[test]
    fn spec_round_trips_through_yaml_and_protobuf() {
        let read: ManifestSpec = serde_saphyr::from_str(&yaml(&ManifestSpec(full())).unwrap()).unwrap();
        assert_eq!(read.0, full());
        let received = ManifestSpec::try_from(wire::WorkloadSpec::from(read.0)).unwrap();
        assert_eq!(received.0, full());
    }
}
