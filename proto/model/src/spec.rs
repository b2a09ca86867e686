//! What a workload runs, and how. [`crate::validate`] checks the values.
//!
//! The Raft log and its snapshots store these types as JSON. The field names that users write are
//! defined in `proto/dray/v1/manifest.proto`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::cpu::CpuBaseline;
use crate::floating_ip::FloatingIpRequest;
use crate::health::{Health, Lifecycle, Probe};
use crate::image::PullPolicy;
use crate::ingress::{self, IngressRoute};
use crate::job::{CronPolicy, JobPolicy};
use crate::peer::Peer;
use crate::placement::{Affinity, Autoscaling, CountedResources, TopologySpread};
use crate::resources::{MemoryBytes, Quantities};
use crate::sandbox::{IoLimits, SecurityContext, Tmpfs, Ulimits};
use crate::secret::{OnChange, SecretFile, SecretRef};
pub use crate::selector::Labels;
use crate::update::UpdatePolicy;
use crate::{duration, namespace};

/// Long enough to correct an agent's configuration, or to restart a switch.
const DEFAULT_LEASE: Duration = Duration::from_secs(120);

/// The desired state of a workload. `WorkloadSpec<()>` omits the template.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct WorkloadSpec<T = Template> {
    pub kind: WorkloadKind,
    /// The desired number of tasks. For a job this equals its required number of completions; a
    /// daemon instead has one task on each eligible node.
    pub replicas: u32,
    /// What each task runs.
    pub template: T,
    /// Whether and how the workload's tasks migrate.
    #[serde(default)]
    pub migration: MigrationPolicy,
    /// What happens to a task whose node is lost. See [`WorkloadSpec::node_loss`] for the default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub on_node_loss: Option<NodeLossPolicy>,
    /// How long a task outlasts its node's agent or link. See [`WorkloadSpec::lease_ms`] for the
    /// default.
    #[serde(default, skip_serializing_if = "Option::is_none", with = "crate::job::optional")]
    pub lease: Option<Duration>,
    /// Settings for automatic periodic checkpoints.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub checkpoint: Option<CheckpointPolicy>,
    /// Rolling update settings.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub update: UpdatePolicy,
    /// The disruption budget: how many tasks may be unavailable at once because of drains, updates
    /// and rebalancing. `None` means no limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_unavailable: Option<u32>,
    /// Job settings. Set for `job` and `cron` workloads, and for no others.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub job: Option<JobPolicy>,
    /// The schedule of a `cron` workload.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cron: Option<CronPolicy>,
    /// Who may connect to this workload. `None` allows all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub allow_from: Option<BTreeSet<Peer>>,
    /// Whether the tasks may connect to hosts outside the cluster.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub egress: Egress,
    /// How a client's connections are distributed over the tasks.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub session_affinity: SessionAffinity,
    /// Whether connections to the workload go to running but unready tasks while no task is ready.
    /// Otherwise they are refused.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub unready_fallback: bool,
    /// Host aliases that only the workload's own tasks can resolve. Each maps to a workload, a task
    /// or an IPv4 address.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub host_aliases: BTreeMap<String, String>,
    /// Tasks with a higher priority are placed first, and preempt lower ones if no migration can
    /// free capacity.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub priority: i32,
    /// Scales `replicas` by CPU usage.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub autoscaling: Option<Autoscaling>,
    /// Takes effect when a task is placed, so a change creates a revision.
    #[serde(default, rename = "floatingIP", skip_serializing_if = "Option::is_none")]
    pub floating_ip: Option<FloatingIpRequest>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ingress: Vec<IngressRoute>,
}

/// A task's ingress and egress rules and host aliases. They can change while the task runs.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct NetworkPolicy {
    /// Who may connect. `None` allows all.
    pub allow_from: Option<BTreeSet<Peer>>,
    pub egress: Egress,
    /// Extra host names that the task can resolve. Each maps to a workload, a task or an IPv4
    /// address.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub host_aliases: BTreeMap<String, String>,
}

impl NetworkPolicy {
    /// Whether enforcing this policy requires a node with a firewall.
    pub fn needs_firewall(&self) -> bool {
        self.allow_from.is_some() || self.egress != Egress::All
    }
}

/// Which hosts outside the cluster a task may connect to.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Egress {
    /// Allow every destination that the node can reach.
    #[default]
    All,
    /// Block all traffic that leaves the cluster.
    None,
}

/// How a client's connections are distributed over the tasks of a workload.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum SessionAffinity {
    /// Each connection goes to a random task.
    #[default]
    None,
    /// All connections from one client go to the same task, as long as that task is ready.
    #[serde(rename = "clientIP")]
    ClientIp,
}

impl<T> WorkloadSpec<T> {
    /// Returns a copy of the spec with another template.
    pub fn with_template<U>(&self, template: U) -> WorkloadSpec<U> {
        WorkloadSpec {
            kind: self.kind,
            replicas: self.replicas,
            template,
            migration: self.migration.clone(),
            on_node_loss: self.on_node_loss,
            lease: self.lease,
            checkpoint: self.checkpoint,
            update: self.update,
            max_unavailable: self.max_unavailable,
            job: self.job.clone(),
            cron: self.cron.clone(),
            allow_from: self.allow_from.clone(),
            egress: self.egress,
            session_affinity: self.session_affinity,
            unready_fallback: self.unready_fallback,
            host_aliases: self.host_aliases.clone(),
            priority: self.priority,
            autoscaling: self.autoscaling,
            floating_ip: self.floating_ip.clone(),
            ingress: self.ingress.clone(),
        }
    }
}

impl WorkloadSpec {
    /// The network policy of the workload's tasks. `default_peer` stands in for a missing
    /// `allowFrom`. A workload with routes admits the ingress.
    pub fn network(&self, default_peer: Option<Peer>) -> NetworkPolicy {
        let peers = self.allow_from.clone().or(default_peer.map(|peer| [peer].into()));
        let ingress = (!self.ingress.is_empty()).then(|| Peer::Workload(ingress::WORKLOAD.into()));
        NetworkPolicy {
            allow_from: peers.map(|peers| peers.into_iter().chain(ingress).collect()),
            egress: self.egress,
            host_aliases: self.host_aliases.clone(),
        }
    }

    /// Points the spec's references to secrets, configs and affinity partners into a namespace.
    /// They can't cross namespaces, so a manifest has their short names, and the replicated state
    /// their full names.
    #[must_use]
    pub fn in_namespace(mut self, name: &str) -> WorkloadSpec {
        let Affinity { with, away_from, .. } = &mut self.template.affinity;
        for partners in [with, away_from] {
            *partners = partners.iter().map(|partner| partner.in_namespace(name)).collect();
        }

        for Container { env, files, .. } in &mut self.template.containers {
            let variables = env.iter_mut().filter_map(|variable| variable.source.as_mut());
            for source in variables.chain(files.iter_mut().map(|file| &mut file.source)) {
                source.id.name = namespace::moved(&source.id.name, name);
            }
        }

        self
    }

    /// Fills in the defaults that depend on the workload's type.
    #[must_use]
    pub fn with_defaults(mut self) -> WorkloadSpec {
        if !self.kind.is_job() {
            return self;
        }

        let job = self.job.get_or_insert_default();
        self.replicas = job.completions;
        let restart = &mut self.template.restart;
        if restart.mode == RestartMode::Always {
            restart.mode = RestartMode::OnFailure;
        }
        if restart.mode == RestartMode::OnFailure {
            restart.retries.get_or_insert(RestartPolicy::DEFAULT_JOB_RETRIES);
        }

        self
    }

    /// The effective node loss policy. By default, a task with unreplicated volumes waits for its
    /// node. Any other task restarts elsewhere, on its volume replicas if it has any.
    pub fn node_loss(&self) -> NodeLossPolicy {
        if self.kind == WorkloadKind::Daemon {
            return NodeLossPolicy::Wait;
        }
        let waits = self.has_lasting_volumes() && self.template.replication().is_none();
        let unless_chosen = if waits { NodeLossPolicy::Wait } else { NodeLossPolicy::Restart };
        self.on_node_loss.unwrap_or(unless_chosen)
    }

    /// The effective lease. Zero stands for the node's own, which is also the minimum.
    ///
    /// By default, only replicas of a stateless service have that, and tasks with a `maxLag`, which
    /// the writes during a longer lease would exceed.
    pub fn lease_ms(&self) -> u64 {
        let is_scaled = self.kind == WorkloadKind::Service && self.replicas > 1;
        let is_urgent = (is_scaled && !self.has_lasting_volumes()) || self.has_max_lag();
        let lease = self.lease.unwrap_or(if is_urgent { Duration::ZERO } else { DEFAULT_LEASE });

        u64::try_from(lease.as_millis()).unwrap_or(u64::MAX)
    }

    /// Whether the user has agreed to automatic failovers that lose the latest writes.
    pub fn accepts_lost_writes(&self) -> bool {
        self.on_node_loss.is_some_and(NodeLossPolicy::is_leased) || self.has_max_lag()
    }

    /// Whether the user has limited the writes that a failover may lose.
    pub fn has_max_lag(&self) -> bool {
        self.template.volumes().any(|volume| volume.max_lag.is_some())
    }
}

/// The type of a workload, which determines its lifecycle.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum WorkloadKind {
    /// Runs until deleted.
    Service,
    /// Runs one task on each eligible node until deleted. The tasks never migrate.
    Daemon,
    /// Runs to completion.
    Job,
    /// A job that runs on a schedule.
    Cron,
}

impl WorkloadKind {
    /// Whether the workload's tasks run to completion.
    pub fn is_job(self) -> bool {
        match self {
            WorkloadKind::Job | WorkloadKind::Cron => true,
            WorkloadKind::Service | WorkloadKind::Daemon => false,
        }
    }
}

/// What each task of a workload runs. Changing the template creates a new revision.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Template {
    /// The containers of each task. See [`crate::multi_container`] for what they share.
    pub containers: Vec<Container>,
    #[serde(default)]
    pub restart: RestartPolicy,
    /// The signal that stops the container. Defaults to the image's stop signal, or SIGTERM.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stop_signal: Option<String>,
    /// How long after the stop signal the container is killed.
    #[serde(default = "Template::default_termination_grace_period", with = "duration")]
    pub termination_grace_period: Duration,
    /// Labels a node must carry.
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    pub node_selector: Labels,
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub affinity: Affinity,
    /// The node labels over whose values the tasks are spread evenly.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub topology_spread: Vec<TopologySpread>,
    /// The node taints that the tasks tolerate.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub tolerations: BTreeSet<String>,
    /// Counted node resources that each task reserves, such as `gpu`.
    #[serde(default, skip_serializing_if = "CountedResources::is_empty")]
    pub counted_resources: CountedResources,
    /// Whether the containers share a PID namespace.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub share_process_namespace: bool,
    /// `None` stands for the cluster's default until the workload is applied, and for `native`
    /// afterwards.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cpu_baseline: Option<CpuBaseline>,
}

impl Template {
    /// Whether tasks of this template can switch to the template `new` without a restart, which is
    /// the case if only limits and policies differ.
    pub fn can_update_in_place(&self, new: &Template) -> bool {
        self.updated_in_place(new) == *new
    }

    /// The default termination grace period between the stop signal and SIGKILL.
    pub fn default_termination_grace_period() -> Duration {
        Duration::from_secs(10)
    }

    /// Fills in the cluster's CPU baseline, unless systemd would hide it from the software.
    pub fn fill_in_cpu_baseline(&mut self, default: Option<CpuBaseline>) {
        let has_systemd = self.containers.iter().any(|container| container.systemd);
        if !has_systemd {
            self.cpu_baseline = self.cpu_baseline.or(default);
        }
    }

    /// The main container's stop signal, unless its image decides. SIGTERM would only make systemd
    /// reload itself.
    pub fn effective_stop_signal(&self) -> Option<String> {
        let container = self.container();
        let chosen = container.stop_signal.as_ref().or(self.stop_signal.as_ref());
        chosen.cloned().or_else(|| container.systemd.then(|| "SIGRTMIN+3".into()))
    }

    /// Whether a task of this template has volumes.
    pub fn has_volumes(&self) -> bool {
        self.containers.iter().any(|container| !container.volumes.is_empty())
    }

    /// Returns this template with those values from `to` that can change while a task runs:
    /// resources, placement rules, volume sizes, ports, and the stop and restart settings. A
    /// volume's replica count isn't taken from `to`: it decides what happens to the task on node
    /// loss, which the node must know from the task's start.
    #[must_use]
    pub fn updated_in_place(&self, to: &Template) -> Template {
        let mut template = Template {
            restart: to.restart.clone(),
            stop_signal: to.stop_signal.clone(),
            termination_grace_period: to.termination_grace_period,
            affinity: to.affinity.clone(),
            topology_spread: to.topology_spread.clone(),
            tolerations: to.tolerations.clone(),
            ..self.clone()
        };

        for (container, wanted) in template.containers.iter_mut().zip(&to.containers) {
            container.resources = wanted.resources;
            container.ports.clone_from(&wanted.ports);
            container.stop_signal.clone_from(&wanted.stop_signal);
            container.lifecycle.pre_stop.clone_from(&wanted.lifecycle.pre_stop);

            for volume in &mut container.volumes {
                let same_mount = wanted
                    .volumes
                    .iter()
                    .find(|new| new.name == volume.name && new.mount_path == volume.mount_path);
                if let Some(new) = same_mount {
                    *volume = VolumeMount {
                        replicas: volume.replicas,
                        read_only: volume.read_only,
                        ..new.clone()
                    };
                }
            }
        }

        template
    }

    /// The main container: the first one that is not an init container. Validation ensures that one
    /// exists.
    pub fn container(&self) -> &Container {
        self.containers.iter().find(|container| !container.is_init).unwrap_or(&self.containers[0])
    }
}

/// One container of a template.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Container {
    /// The container's name, unique within the task.
    pub name: String,
    /// The container image reference.
    pub image: String,
    /// Replaces the container image's entrypoint.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub command: Vec<String>,
    /// Replaces the container image's default arguments.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub args: Vec<String>,
    /// Environment variables added to those of the container image.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub env: Vec<EnvVar>,
    /// The ports that the container listens on.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<Port>,
    /// Overrides the image's working directory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub working_dir: Option<String>,
    /// Replaces the task's name as the container's host name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hostname: Option<String>,
    /// The user to run as: `uid`, `uid:gid` or a user name defined in the container image.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    #[serde(default)]
    pub resources: Resources,
    /// Persistent volumes, which outlive the task and migrate with it; see [`crate::volume`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<VolumeMount>,
    /// Host directories that are mounted into the container.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub host_paths: Vec<HostPath>,
    /// The probe for both readiness and liveness. Without it, the image's HEALTHCHECK decides
    /// readiness.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub healthcheck: Option<Health>,
    /// The probe that decides whether the container gets traffic, in place of `healthcheck`. Its
    /// failure never restarts the container.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub readiness_probe: Option<Probe>,
    /// The probe that decides whether the container is restarted, in place of `healthcheck`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub liveness_probe: Option<Probe>,
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub lifecycle: Lifecycle,
    /// Whether this is an init container, which runs to completion before the others start.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub is_init: bool,
    /// Whether PID 1 is an init process that forwards signals and reaps orphans, as with
    /// `docker run --init`.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub init: bool,
    /// Whether PID 1 is systemd, which manages a cgroup subtree of its own.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub systemd: bool,
    /// The sidecars that must be ready before this container starts.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub depends_on: Vec<String>,
    /// A sidecar's own restart mode, in place of the template's. The exit of such a sidecar never
    /// ends its task.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restart_policy: Option<RestartMode>,
    /// The signal that stops this container, in place of the template's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stop_signal: Option<String>,
    /// When the image is pulled from its registry.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub image_pull_policy: PullPolicy,
    /// Whether the container's stdin stays open, for `attach`.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub stdin: bool,
    /// Whether the container gets a terminal.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub tty: bool,
    /// Per-process resource limits.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub ulimits: Ulimits,
    /// The size of `/dev/shm`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shm_size: Option<MemoryBytes>,
    /// Block I/O limits, applied to each of the container's volumes.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub io_limits: IoLimits,
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub tmpfs: Vec<Tmpfs>,
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub security_context: SecurityContext,
    /// Secrets and configs that are mounted as files.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub files: Vec<SecretFile>,
}

/// A container's request to mount a volume. [`crate::Volume`] is the volume itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct VolumeMount {
    /// Identifies the volume within the task.
    pub name: String,
    pub mount_path: String,
    /// The size of the volume's file system. A volume can grow, but not shrink.
    #[serde(
        default = "VolumeMount::default_size",
        skip_serializing_if = "VolumeMount::is_default_size"
    )]
    pub size: MemoryBytes,
    /// Number of nodes that store the volume. Replication is asynchronous, so the replica lags
    /// slightly.
    #[serde(
        default = "VolumeMount::default_replicas",
        skip_serializing_if = "VolumeMount::is_default_replicas"
    )]
    pub replicas: u32,
    /// Interval between the volume snapshots that are sent to the node that holds the volume's
    /// replica.
    #[serde(
        default = "VolumeMount::default_replication_interval",
        skip_serializing_if = "VolumeMount::is_default_replication_interval",
        with = "duration"
    )]
    pub replication_interval: Duration,
    /// Maximum replication lag at which failover to the volume's replica is automatic. See
    /// [`crate::replication::ReplicationPolicy`] for the default.
    #[serde(default, skip_serializing_if = "Option::is_none", with = "crate::job::optional")]
    pub max_lag: Option<Duration>,
    /// How much of a node's disk capacity the volume reserves. Defaults to its full size.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reserve: Option<MemoryBytes>,
    /// Whether an empty volume is populated with the container image's files at the mount path
    /// before the container starts.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub from_image: bool,
    /// Whether this container may only read the volume.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub read_only: bool,
    /// Whether the scheduler has added the mount for a `VOLUME` of the image; see
    /// [`crate::image_volumes`].
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub anonymous: bool,
}

impl VolumeMount {
    /// The default volume size. Volumes are sparse, so only written data uses disk space.
    pub fn default_size() -> MemoryBytes {
        MemoryBytes(10 << 30)
    }

    /// The default number of nodes that store a volume.
    pub fn default_replicas() -> u32 {
        1
    }

    /// The default replication interval.
    pub fn default_replication_interval() -> Duration {
        Duration::from_secs(60)
    }

    /// How much of a node's disk capacity the volume reserves, in bytes.
    pub fn reserved_bytes(&self) -> u64 {
        self.reserve.unwrap_or(self.size).0
    }

    fn is_default_size(size: &MemoryBytes) -> bool {
        *size == VolumeMount::default_size()
    }

    #[expect(
        clippy::trivially_copy_pass_by_ref,
        reason = "serde's skip_serializing_if gives a reference"
    )]
    fn is_default_replicas(copies: &u32) -> bool {
        *copies == VolumeMount::default_replicas()
    }

    fn is_default_replication_interval(every: &Duration) -> bool {
        *every == VolumeMount::default_replication_interval()
    }
}

/// A host directory that is mounted into a container. An administrator must allow it on the node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct HostPath {
    /// The directory on the node.
    pub path: String,
    /// The mount point in the container.
    pub mount_path: String,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub read_only: bool,
}

/// An environment variable.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EnvVar {
    pub name: String,
    #[serde(default)]
    pub value: String,
    /// The secret or config that provides the value, instead of `value`.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub source: Option<SecretRef>,
}

/// A port that a container listens on.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Port {
    /// The port's name within the container.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub name: String,
    /// The port number, 1 to 65535.
    pub port: u16,
    /// The port's transport protocol. Defaults to TCP.
    #[serde(default)]
    pub protocol: Protocol,
    /// The node port that forwards to this port on every node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub publish: Option<u16>,
}

/// A transport protocol.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Protocol {
    #[default]
    Tcp,
    Udp,
}

/// A container's resource requests and limits.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Resources {
    /// Resources that the scheduler reserves for placement. A missing request defaults to the
    /// limit.
    #[serde(default)]
    pub requests: Quantities,
    /// Limits that the kernel enforces.
    #[serde(default)]
    pub limits: Quantities,
}

impl Resources {
    /// Fills in the missing limits. A default below the container's request is raised to that.
    pub fn default_limits(&mut self, default: Quantities) {
        let Resources { requests, limits } = self;
        limits.cpu = limits.cpu.or(default.cpu.and(default.cpu.max(requests.cpu)));
        limits.memory = limits.memory.or(default.memory.and(default.memory.max(requests.memory)));
        limits.pids = limits.pids.or(default.pids.and(default.pids.max(requests.pids)));
    }
}

/// When an exited container is restarted, and with what back-off.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct RestartPolicy {
    pub mode: RestartMode,
    /// The delay before a container's first restart. It doubles with each further restart.
    #[serde(with = "duration")]
    pub backoff: Duration,
    /// The maximum delay between restarts.
    #[serde(with = "duration")]
    pub backoff_max: Duration,
    /// Maximum number of restarts on one node. `None` means no limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retries: Option<u32>,
    /// Whether a container that restarts in place keeps the files outside its volumes.
    #[serde(skip_serializing_if = "crate::is_default")]
    pub keep_files: bool,
    /// Whether a container's `healthcheck` is advisory; see [`Container::has_advisory_check`].
    #[serde(skip_serializing_if = "crate::is_default")]
    pub ignore_unhealthy: bool,
}

impl RestartPolicy {
    /// The default restart limit for a job's container. Enough for a transient failure, while a
    /// broken job fails soon.
    pub const DEFAULT_JOB_RETRIES: u32 = 3;
}

impl Default for RestartPolicy {
    fn default() -> Self {
        RestartPolicy {
            mode: RestartMode::default(),
            backoff: Duration::from_secs(1),
            backoff_max: Duration::from_secs(60),
            retries: None,
            keep_files: false,
            ignore_unhealthy: false,
        }
    }
}

/// When an exited container is restarted.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum RestartMode {
    /// Restart regardless of the exit code.
    #[default]
    Always,
    /// Restart only if the container failed.
    OnFailure,
    Never,
}

impl RestartMode {
    /// Whether a container that has exited is restarted.
    pub fn restarts(self, has_failed: bool) -> bool {
        match self {
            RestartMode::Always => true,
            RestartMode::OnFailure => has_failed,
            RestartMode::Never => false,
        }
    }
}

/// Whether and how a workload's tasks migrate.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct MigrationPolicy {
    pub mode: MigrationMode,
    #[serde(skip_serializing_if = "crate::is_default")]
    pub engine: MigrationEngine,
    /// Desired maximum freeze time of a migration. Pre-copy ends, and the task is frozen, once the
    /// estimated freeze time is below this budget.
    #[serde(with = "duration")]
    pub downtime_budget: Duration,
    /// Hard limit on the freeze time; see [`crate::migration::MigrationParams::max_downtime_ms`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_downtime: Option<Duration>,
    /// Maximum time from when a migration leaves the queue until the task is frozen. Without one,
    /// only [`Self::STALL_TIMEOUT`] applies.
    #[serde(skip_serializing_if = "Option::is_none", with = "crate::job::optional")]
    pub timeout: Option<Duration>,
    /// What happens to a migration whose pre-copy has not converged when `timeout` expires.
    pub on_timeout: OnTimeout,
    /// Bandwidth limit for migration traffic while the task is running, in bytes per second. `None`
    /// means unlimited.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bandwidth: Option<MemoryBytes>,
    /// How thoroughly restored processes are compared with the originals before a migration commits
    /// or a restored checkpoint runs.
    #[serde(skip_serializing_if = "crate::is_default")]
    pub verify: Verification,
    /// Whether the scheduler may migrate the tasks on its own to balance load. Does not affect
    /// drains and `migrate`.
    pub automatic: bool,
    #[serde(skip_serializing_if = "crate::is_default")]
    pub fallback: MigrationFallback,
    /// Whether a task with file locks or open databases may be restored where its files get other
    /// device or inode numbers.
    #[serde(skip_serializing_if = "crate::is_default")]
    pub allow_file_renumbering: bool,
}

/// What recreates a task's processes on a migration's target.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum MigrationEngine {
    /// Pre-restore if it supports the task, and otherwise CRIU.
    #[default]
    Auto,
    /// CRIU dumps and restores the processes during the freeze.
    Criu,
    /// The processes are built while the task runs, and only completed during the freeze.
    PreRestore,
}

/// What a drain does with a task that can't migrate.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum MigrationFallback {
    /// The task stays on its node.
    #[default]
    None,
    /// The task restarts on another node, unless it has volumes. Failing that, a maintenance stops
    /// it meanwhile.
    Restart,
}

impl Default for MigrationPolicy {
    fn default() -> Self {
        MigrationPolicy {
            mode: MigrationMode::default(),
            engine: MigrationEngine::default(),
            downtime_budget: Duration::from_millis(100),
            max_downtime: None,
            timeout: None,
            on_timeout: OnTimeout::default(),
            bandwidth: None,
            verify: Verification::default(),
            automatic: true,
            fallback: MigrationFallback::default(),
            allow_file_renumbering: false,
        }
    }
}

/// Per-request overrides of a workload's migration policy.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MigrationOverrides {
    pub mode: Option<MigrationMode>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub engine: Option<MigrationEngine>,
    /// Overrides the desired maximum freeze time; see [`MigrationPolicy::downtime_budget`].
    pub downtime_budget: Option<Duration>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_downtime: Option<Duration>,
    /// Overrides how long a migration may take until the task is frozen; see
    /// [`MigrationPolicy::timeout`].
    pub timeout: Option<Duration>,
    /// Overrides what happens when a migration times out; see [`MigrationPolicy::on_timeout`].
    pub on_timeout: Option<OnTimeout>,
    /// Overrides the migration's bandwidth limit; see [`MigrationPolicy::bandwidth`].
    pub bandwidth: Option<MemoryBytes>,
    /// Overrides how thoroughly the restored processes are verified; see
    /// [`MigrationPolicy::verify`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub verify: Option<Verification>,
    /// Turns on [`MigrationPolicy::allow_file_renumbering`].
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub allow_file_renumbering: bool,
}

impl MigrationPolicy {
    /// How long a migration without a `timeout` may make no progress. Generous, because the task
    /// keeps running meanwhile, and an abort wastes all that was sent.
    pub const STALL_TIMEOUT: Duration = Duration::from_secs(600);

    /// Applies a migration request's overrides to the workload's policy. The mode `never` cannot be
    /// overridden.
    #[must_use]
    pub fn with(&self, overrides: &MigrationOverrides) -> MigrationPolicy {
        let mode = match self.mode {
            MigrationMode::Never => MigrationMode::Never,
            mode => overrides.mode.unwrap_or(mode),
        };

        MigrationPolicy {
            mode,
            engine: overrides.engine.unwrap_or(self.engine),
            downtime_budget: overrides.downtime_budget.unwrap_or(self.downtime_budget),
            max_downtime: overrides.max_downtime.or(self.max_downtime),
            timeout: overrides.timeout.or(self.timeout),
            on_timeout: overrides.on_timeout.unwrap_or(self.on_timeout),
            bandwidth: overrides.bandwidth.or(self.bandwidth),
            verify: overrides.verify.unwrap_or(self.verify),
            automatic: self.automatic,
            fallback: self.fallback,
            allow_file_renumbering: self.allow_file_renumbering || overrides.allow_file_renumbering,
        }
    }
}

/// How a migration transfers a task's state.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum MigrationMode {
    /// Use the best migration mode that both the source and the target node support.
    #[default]
    Auto,
    /// Copy memory and files while the task runs, then freeze it to copy the remainder. Fails if
    /// the nodes don't support pre-copy.
    PreCopy,
    /// Freeze the task, copy everything, then resume it on the target.
    StopCopy,
    /// Copy once while the task runs, resume it on the target, then fetch the remaining memory. If
    /// the source is lost before that completes, the task's memory is lost.
    PostCopy,
    /// Never migrate the tasks. A drain leaves them on their node and reports them.
    Never,
}

impl MigrationMode {
    /// Whether the mode copies memory while the task is still running.
    pub fn has_precopy(self) -> bool {
        match self {
            MigrationMode::Auto | MigrationMode::PreCopy | MigrationMode::PostCopy => true,
            MigrationMode::StopCopy | MigrationMode::Never => false,
        }
    }
}

/// What is compared between a migration's source and target while the task is frozen. A difference
/// aborts the migration.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Verification {
    /// Compare the kernel's state of the processes: credentials, memory mappings, file descriptors,
    /// sockets and so on.
    #[default]
    State,
    /// Compare the process state, plus checksums of all memory, files and volumes. The migration's
    /// freeze time grows with their size.
    Contents,
}

/// What happens to a migration that doesn't converge in time.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum OnTimeout {
    /// Abort the migration. The task keeps running on the source.
    #[default]
    Cancel,
    /// Freeze the task anyway, for as long as the remaining transfer takes.
    Force,
    /// Resume the task on the target, and fetch the remaining memory afterwards; see
    /// [`MigrationMode::PostCopy`].
    PostCopy,
}

/// Settings for automatic periodic checkpoints.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct CheckpointPolicy {
    /// Interval between checkpoints of each task.
    #[serde(with = "duration")]
    pub interval: Duration,
    /// Number of most recent checkpoints to keep per task.
    pub keep: u32,
}

impl CheckpointPolicy {
    /// The default number of checkpoints to keep per task.
    pub fn default_keep() -> u32 {
        3
    }
}

/// What happens to a task whose node is lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum NodeLossPolicy {
    /// Restart the task on another node, with its volume replicas or else with empty volumes.
    Restart,
    /// Wait for the task's node to come back.
    Wait,
    /// Restore the task from its last checkpoint on another node, or restart it if there is none.
    Restore,
}

impl NodeLossPolicy {
    /// Whether the task may be restarted elsewhere once its node is lost. Such a task runs under a
    /// lease, so that it can't run on two nodes at once.
    pub fn is_leased(self) -> bool {
        match self {
            NodeLossPolicy::Restart | NodeLossPolicy::Restore => true,
            NodeLossPolicy::Wait => false,
        }
    }
}

impl Container {
    /// The secret references in the container's environment variables and files.
    pub fn sources(&self) -> impl Iterator<Item = &SecretRef> {
        let variables = self.env.iter().filter_map(|variable| variable.source.as_ref());
        variables.chain(self.files.iter().map(|file| &file.source))
    }
}

impl Template {
    /// The secret references in the environment variables and files of all containers.
    pub fn sources(&self) -> impl Iterator<Item = &SecretRef> {
        self.containers.iter().flat_map(Container::sources)
    }

    /// Returns a copy of the template in which each secret reference is pinned to the secret
    /// version (fingerprint) that `pin` returns for it.
    #[must_use]
    pub fn with_pins(&self, pin: impl Fn(&SecretRef, OnChange) -> Option<u64>) -> Template {
        let mut template = self.clone();
        for container in &mut template.containers {
            for source in container.env.iter_mut().filter_map(|variable| variable.source.as_mut()) {
                source.pin = pin(source, OnChange::Restart);
            }
            for file in &mut container.files {
                file.source.pin = pin(&file.source, file.on_change);
            }
        }
        template
    }

    /// Returns a copy of the template whose secret references are not pinned to versions, as a user
    /// writes it. It refers to the secrets' current values.
    #[must_use]
    pub fn without_pins(&self) -> Template {
        self.with_pins(|_, _| None)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn unknown_fields_are_ignored() {
        let known = json!({
            "kind": "service", "replicas": 1, "migration": {}, "checkpoint": {"interval": "10s", "keep": 3},
            "template": {"restart": {}, "containers": [{
                "name": "main", "image": "redis:7", "env": [{"name": "A"}], "ports": [{"port": 1}],
                "volumes": [{"name": "data", "mountPath": "/data"}], "resources": {"requests": {}, "limits": {}},
            }]},
        });
        let mut newer = known.clone();

        for place in [
            "",
            "/migration",
            "/checkpoint",
            "/template",
            "/template/restart",
            "/template/containers/0",
            "/template/containers/0/env/0",
            "/template/containers/0/ports/0",
            "/template/containers/0/volumes/0",
            "/template/containers/0/resources",
            "/template/containers/0/resources/requests",
        ] {
            newer.pointer_mut(place).unwrap()["unknown"] = json!({"of": "a newer version"});
        }

        let read = |spec| serde_json::from_value::<WorkloadSpec>(spec).unwrap();
        assert_eq!(read(newer), read(known));
    }

    #[test]
    fn container_stop_signal_overrides_template_and_changes_in_place() {
        let json = r#"{"stopSignal": "INT", "containers": [{"name": "a", "image": "a:1"}]}"#;
        let old: Template = serde_json::from_str(json).unwrap();
        assert_eq!(old.effective_stop_signal().as_deref(), Some("INT"));

        let mut new = old.clone();
        new.containers[0].stop_signal = Some("QUIT".into());
        assert_eq!(new.effective_stop_signal().as_deref(), Some("QUIT"));
        assert!(old.can_update_in_place(&new));
    }
}
