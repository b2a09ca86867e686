//! What a workload runs, and how. [`crate::validate`] checks the values.
//!
//! The schedulers' log and snapshots hold these types as JSON. The names that users write are in `ctl/src/manifest`.

use crate::duration;
use crate::health::{Health, Probe};
use crate::ids::WorkloadName;
use crate::image::PullPolicy;
use crate::job::{CronPolicy, JobPolicy};
use crate::placement::{Affinity, Autoscaling, Counted, TopologySpread};
use crate::resources::{MemoryBytes, Quantities};
use crate::sandbox::{IoLimits, SecurityContext, Tmpfs, Ulimits};
use crate::secret::{File, OnChange, Source};
use crate::update::UpdatePolicy;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

pub use crate::selector::Labels;

/// What a user wants to run, and how.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct WorkloadSpec {
    /// How the workload's life goes.
    pub kind: WorkloadKind,
    /// How many tasks. A job has as many as it has completions; a daemon has one on each node that fits.
    pub replicas: u32,
    /// What each task runs.
    pub template: Template,
    /// Whether and how its tasks move.
    #[serde(default)]
    pub migration: MigrationPolicy,
    /// What happens to a task whose node is lost, if the user has chosen it: see [`WorkloadSpec::node_loss`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub on_node_loss: Option<NodeLossPolicy>,
    /// Checkpoints that are taken of its tasks by themselves.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub checkpoint: Option<CheckpointPolicy>,
    /// How its tasks are replaced by those of a new revision.
    #[serde(default, skip_serializing_if = "UpdatePolicy::is_default")]
    pub update: UpdatePolicy,
    /// How many tasks may be missing at a time because of something that can wait: drains, updates and rebalancing. `None`: any
    /// number.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_unavailable: Option<u32>,
    /// How a job is done. Set for all jobs, and for nothing else.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub job: Option<JobPolicy>,
    /// When a job runs again and again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cron: Option<CronPolicy>,
    /// The workloads whose tasks may connect to its tasks. `None`: everybody may. See [`NetworkPolicy::NODES`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub allow_from: Option<BTreeSet<WorkloadName>>,
    /// Whom its tasks reach outside of the cluster.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub egress: Egress,
    /// How a client's connections are shared out among its tasks.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub session_affinity: SessionAffinity,
    /// Whether connections go to its running tasks while none is ready. Otherwise they are refused.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub unready_fallback: bool,
    /// Names that only its own tasks know. Each means a workload, a task or an IPv4 address.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub host_aliases: BTreeMap<String, String>,
    /// Higher priorities are placed first, and preempt lower ones if no migration makes capacity.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub priority: i32,
    /// Lets CPU usage decide `replicas`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub autoscaling: Option<Autoscaling>,
}

/// Who reaches a task, and whom it reaches. It can change while the task runs.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkPolicy {
    /// As in [`WorkloadSpec`].
    pub allow_from: Option<BTreeSet<WorkloadName>>,
    /// As in [`WorkloadSpec`].
    pub egress: Egress,
    /// As in [`WorkloadSpec`].
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub host_aliases: BTreeMap<String, String>,
}

impl NetworkPolicy {
    /// Stands for what runs on the nodes beside Dray, and for no workload.
    pub const NODES: &str = "node";

    /// Whether only a node with a packet filter can keep this policy.
    pub fn needs_filter(&self) -> bool {
        self.allow_from.is_some() || self.egress != Egress::All
    }
}

/// Whom tasks reach outside of the cluster.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Egress {
    /// Whom their node reaches.
    #[default]
    All,
    /// Nobody.
    None,
}

/// How the connections of a client are shared out among the tasks of a workload.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum SessionAffinity {
    /// By chance.
    #[default]
    None,
    /// All go to the same task, as long as that one is ready.
    #[serde(rename = "clientIP")]
    ClientIp,
}

impl WorkloadSpec {
    /// Who reaches its tasks, and whom they reach.
    pub fn network(&self) -> NetworkPolicy {
        NetworkPolicy {
            allow_from: self.allow_from.clone(),
            egress: self.egress,
            host_aliases: self.host_aliases.clone(),
        }
    }

    /// The spec with the defaults that depend on its kind.
    #[must_use]
    pub fn completed(mut self) -> WorkloadSpec {
        if !self.kind.ends() {
            return self;
        }
        let job = self.job.get_or_insert_default();
        self.replicas = job.completions;
        let restart = &mut self.template.restart;
        if restart.mode == RestartMode::Always {
            restart.mode = RestartMode::OnFailure;
        }
        if restart.mode == RestartMode::OnFailure {
            restart.retries.get_or_insert(RestartPolicy::RETRIES_OF_JOBS);
        }
        self
    }

    /// What happens to a task whose node is lost. Unless the user has chosen something else, a task waits for its node if its
    /// data is only there; any other is started elsewhere, with the second copy of its volumes if it has any.
    pub fn node_loss(&self) -> NodeLossPolicy {
        if self.kind == WorkloadKind::Daemon {
            return NodeLossPolicy::Wait;
        }
        let waits = self.template.has_volumes() && self.template.replication().is_none();
        let unless_chosen = if waits { NodeLossPolicy::Wait } else { NodeLossPolicy::Restart };
        self.on_node_loss.unwrap_or(unless_chosen)
    }
}

/// How a workload's life goes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum WorkloadKind {
    /// Runs until deleted.
    Service,
    /// Runs on each node that fits, until deleted. Its tasks don't move.
    Daemon,
    /// Runs until it is done.
    Job,
    /// A job that runs at the times of its schedule.
    Cron,
}

impl WorkloadKind {
    /// Whether its tasks have an end.
    pub fn ends(self) -> bool {
        match self {
            WorkloadKind::Job | WorkloadKind::Cron => true,
            WorkloadKind::Service | WorkloadKind::Daemon => false,
        }
    }
}

/// What each task of a workload runs. A change of it makes a new revision.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Template {
    /// The containers of each task. See [`crate::several`] for what several of them share.
    pub containers: Vec<Container>,
    /// When a container that ended is started again.
    #[serde(default)]
    pub restart: RestartPolicy,
    /// The signal that asks the container to end; the image's, or SIGTERM.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stop_signal: Option<String>,
    /// How long after the stop signal the container is killed.
    #[serde(default = "Template::default_termination_grace_period", with = "duration")]
    pub termination_grace_period: Duration,
    /// Labels a node must carry.
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    pub node_selector: Labels,
    /// Which nodes, and which other workloads, the tasks are to run with.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub affinity: Affinity,
    /// The node labels over whose values the tasks are spread evenly.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub topology_spread: Vec<TopologySpread>,
    /// The taints that don't keep the tasks off a node.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub tolerations: BTreeSet<String>,
    /// What each task takes of its node's counted resources.
    #[serde(default, skip_serializing_if = "Counted::is_empty")]
    pub counted_resources: Counted,
    /// Whether the containers see each other's processes.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub share_process_namespace: bool,
}

impl Template {
    /// Whether tasks of this template can keep running under another one: only limits and policies differ, or nothing.
    pub fn goes_on_as(&self, new: &Template) -> bool {
        self.adjusted(new) == *new
    }

    /// The time between the stop signal and SIGKILL if the user doesn't choose one.
    pub fn default_termination_grace_period() -> Duration {
        Duration::from_secs(10)
    }

    /// Whether a task of this template has volumes.
    pub fn has_volumes(&self) -> bool {
        self.containers.iter().any(|container| !container.volumes.is_empty())
    }

    /// This template with those values of another one that can change while a task runs: the limits, the placement rules, how large its volumes are,
    /// which ports lead to it, and what counts only when the task ends. Whether there are second copies is decided when a task begins: its node has to know
    /// what becomes of the task when the node is lost.
    #[must_use]
    pub fn adjusted(&self, to: &Template) -> Template {
        let mut template = Template {
            restart: to.restart.clone(),
            stop_signal: to.stop_signal.clone(),
            termination_grace_period: to.termination_grace_period,
            affinity: to.affinity.clone(),
            topology_spread: to.topology_spread.clone(),
            tolerations: to.tolerations.clone(),
            ..self.clone()
        };
        for (container, to) in template.containers.iter_mut().zip(&to.containers) {
            container.resources = to.resources;
            container.ports.clone_from(&to.ports);
            for volume in &mut container.volumes {
                let is_same =
                    |to: &&VolumeMount| (&to.name, &to.mount_path) == (&volume.name, &volume.mount_path);
                if let Some(to) = to.volumes.iter().find(is_same) {
                    *volume =
                        VolumeMount { replicas: volume.replicas, read_only: volume.read_only, ..to.clone() };
                }
            }
        }
        template
    }

    /// The main container: the first one that is no init container. Validation made sure that there is one.
    pub fn container(&self) -> &Container {
        self.containers.iter().find(|container| !container.is_init).unwrap_or(&self.containers[0])
    }
}

/// One container of a template.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Container {
    /// Names the container within the task.
    pub name: String,
    /// An image's reference.
    pub image: String,
    /// Replaces the image's entrypoint.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub command: Vec<String>,
    /// Replaces the image's arguments.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub args: Vec<String>,
    /// Added to the image's environment.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub env: Vec<EnvVar>,
    /// What it listens on.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<Port>,
    /// Replaces the image's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub working_dir: Option<String>,
    /// `uid`, `uid:gid` or a user name of the image.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// What it needs and what it may take.
    #[serde(default)]
    pub resources: Resources,
    /// File systems of the task's own. They outlive the task, and move with it: see [`crate::volume`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<VolumeMount>,
    /// Directories of the node that it sees.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub host_paths: Vec<HostPath>,
    /// The probe for both readiness and liveness. Defaults to the image's HEALTHCHECK.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub healthcheck: Option<Health>,
    /// Decides whether the container gets traffic, in place of `healthcheck`. Its failure never restarts the container.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub readiness_probe: Option<Probe>,
    /// Decides whether the container is restarted, in place of `healthcheck`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub liveness_probe: Option<Probe>,
    /// Whether this is an init container, which runs to completion before the others start.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub is_init: bool,
    /// Whether PID 1 is an init process that forwards signals and reaps orphans, as with `docker run --init`.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub init: bool,
    /// The sidecars that must be ready before this container starts.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub depends_on: Vec<String>,
    /// When the image is pulled from its registry.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub image_pull_policy: PullPolicy,
    /// Whether the program's input stays open, for `attach`.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub stdin: bool,
    /// Whether the program has a terminal.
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
    /// File systems in memory.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub tmpfs: Vec<Tmpfs>,
    /// The privileges of the processes.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub security_context: SecurityContext,
    /// Secrets and configurations as files.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub files: Vec<File>,
}

/// What a container wants of a volume. [`crate::Volume`] is the volume itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct VolumeMount {
    /// Names the volume within the task.
    pub name: String,
    /// Where the container sees it.
    pub mount_path: String,
    /// The size of its file system. A volume can grow, but not shrink.
    #[serde(default = "VolumeMount::default_size", skip_serializing_if = "VolumeMount::is_default_size")]
    pub size: MemoryBytes,
    /// On how many nodes it is. The second copy is a little behind.
    #[serde(
        default = "VolumeMount::default_replicas",
        skip_serializing_if = "VolumeMount::is_default_replicas"
    )]
    pub replicas: u32,
    /// How long after one state the second copy gets the next.
    #[serde(
        default = "VolumeMount::default_replication_interval",
        skip_serializing_if = "VolumeMount::is_default_replication_interval",
        with = "duration"
    )]
    pub replication_interval: Duration,
    /// The most recent writes that an automatic failover may lose. See [`crate::replication::ReplicationPolicy`] for the default.
    #[serde(default, skip_serializing_if = "Option::is_none", with = "crate::job::optional")]
    pub max_lag: Option<Duration>,
    /// How much of a node's disk capacity is set aside for the volume. Not set: its whole size.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reserve: Option<MemoryBytes>,
    /// Whether an empty volume gets what the image has at its path, before the container starts.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub from_image: bool,
    /// Whether this container may only read the volume.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub read_only: bool,
}

impl VolumeMount {
    /// The size of a volume if the user doesn't choose one. It takes only what is written to it from the disk.
    pub fn default_size() -> MemoryBytes {
        MemoryBytes(10 << 30)
    }

    /// On how many nodes a volume is if the user doesn't choose a number.
    pub fn default_replicas() -> u32 {
        1
    }

    /// How often the second copy gets a new state if the user doesn't choose a time.
    pub fn default_replication_interval() -> Duration {
        Duration::from_secs(60)
    }

    /// What the volume counts for in a node's disk capacity, in bytes.
    pub fn reserved_bytes(&self) -> u64 {
        self.reserve.unwrap_or(self.size).0
    }

    fn is_default_size(size: &MemoryBytes) -> bool {
        *size == VolumeMount::default_size()
    }

    #[expect(clippy::trivially_copy_pass_by_ref, reason = "serde's skip_serializing_if gives a reference")]
    fn is_default_replicas(copies: &u32) -> bool {
        *copies == VolumeMount::default_replicas()
    }

    fn is_default_replication_interval(every: &Duration) -> bool {
        *every == VolumeMount::default_replication_interval()
    }
}

/// A directory of the node that a container sees. An administrator has to offer it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct HostPath {
    /// The directory on the node.
    pub path: String,
    /// Where the container sees it.
    pub mount_path: String,
    /// Whether the container may only read it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub read_only: bool,
}

/// An environment variable.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EnvVar {
    /// Its name.
    pub name: String,
    /// Its value.
    #[serde(default)]
    pub value: String,
    /// The secret or configuration that has the value instead.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub source: Option<Source>,
}

/// A port that a container listens on.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Port {
    /// Names the port within the container.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub name: String,
    /// 1 to 65535.
    pub port: u16,
    /// TCP unless said otherwise.
    #[serde(default)]
    pub protocol: Protocol,
    /// The port of every node that leads to it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub publish: Option<u16>,
}

/// A transport protocol.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Protocol {
    /// TCP.
    #[default]
    Tcp,
    /// UDP.
    Udp,
}

/// What a container needs to be placed, and what it may take at most.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Resources {
    /// Counted when placing; a limit without a request counts as the request.
    #[serde(default)]
    pub requests: Quantities,
    /// Enforced by the kernel.
    #[serde(default)]
    pub limits: Quantities,
}

/// When a container that ended is started again, and how soon.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct RestartPolicy {
    /// When.
    pub mode: RestartMode,
    /// The first wait; each further one is twice as long.
    #[serde(with = "duration")]
    pub backoff: Duration,
    /// The longest wait.
    #[serde(with = "duration")]
    pub backoff_max: Duration,
    /// How often it is started again at most, on one node. `None`: as often as it ends.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retries: Option<u32>,
}

impl RestartPolicy {
    /// How often a job's container is started again if the user doesn't choose a number.
    pub const RETRIES_OF_JOBS: u32 = 3;
}

impl Default for RestartPolicy {
    fn default() -> Self {
        RestartPolicy {
            mode: RestartMode::default(),
            backoff: Duration::from_secs(1),
            backoff_max: Duration::from_secs(60),
            retries: None,
        }
    }
}

/// When a container that ended is started again.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum RestartMode {
    /// However it ended.
    #[default]
    Always,
    /// When it ended with an error.
    OnFailure,
    /// Never.
    Never,
}

/// Whether and how a workload's tasks move.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct MigrationPolicy {
    /// How.
    pub mode: MigrationMode,
    /// How long a task may be frozen: it is frozen once less than that is
    /// expected.
    #[serde(with = "duration")]
    pub downtime_budget: Duration,
    /// How long a migration may take, from its turn until the task is frozen.
    #[serde(with = "duration")]
    pub timeout: Duration,
    /// What happens when it takes longer.
    pub on_timeout: OnTimeout,
    /// Most bytes a second to send while the task runs; all there is if not
    /// set.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bandwidth: Option<MemoryBytes>,
    /// What is compared before a migration commits, or a restored checkpoint runs.
    #[serde(skip_serializing_if = "crate::is_default")]
    pub verify: Verification,
    /// Whether the balancer may migrate the tasks. Drains and `migrate` do in any case.
    pub automatic: bool,
}

impl Default for MigrationPolicy {
    fn default() -> Self {
        MigrationPolicy {
            mode: MigrationMode::default(),
            downtime_budget: Duration::from_millis(100),
            // The task runs meanwhile, so time costs little. One minute would be too short for what is worth moving: at
            // 1 Gbit/s, ten minutes carry 64 GiB.
            timeout: Duration::from_secs(600),
            on_timeout: OnTimeout::default(),
            bandwidth: None,
            verify: Verification::default(),
            automatic: true,
        }
    }
}

/// What one request to move a task wants otherwise than its workload's policy.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MigrationOverrides {
    /// How.
    pub mode: Option<MigrationMode>,
    /// See [`MigrationPolicy::downtime_budget`].
    pub downtime_budget: Option<Duration>,
    /// See [`MigrationPolicy::timeout`].
    pub timeout: Option<Duration>,
    /// See [`MigrationPolicy::on_timeout`].
    pub on_timeout: Option<OnTimeout>,
    /// See [`MigrationPolicy::bandwidth`].
    pub bandwidth: Option<MemoryBytes>,
    /// See [`MigrationPolicy::verify`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub verify: Option<Verification>,
}

impl MigrationPolicy {
    /// The policy with what one request wants otherwise. `never` stays.
    #[must_use]
    pub fn with(&self, overrides: &MigrationOverrides) -> MigrationPolicy {
        let mode = match self.mode {
            MigrationMode::Never => MigrationMode::Never,
            mode => overrides.mode.unwrap_or(mode),
        };
        MigrationPolicy {
            mode,
            downtime_budget: overrides.downtime_budget.unwrap_or(self.downtime_budget),
            timeout: overrides.timeout.unwrap_or(self.timeout),
            on_timeout: overrides.on_timeout.unwrap_or(self.on_timeout),
            bandwidth: overrides.bandwidth.or(self.bandwidth),
            verify: overrides.verify.unwrap_or(self.verify),
            automatic: self.automatic,
        }
    }
}

/// How a task's state is carried over.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum MigrationMode {
    /// The best that both nodes can do.
    #[default]
    Auto,
    /// Copy while it runs, freeze for the rest; not at all where the nodes
    /// can't do that.
    PreCopy,
    /// Freeze, copy everything, resume.
    StopCopy,
    /// Copy once while it runs, move it, and fetch the rest when it runs there.
    /// A source that is lost before that takes the task's memory along.
    PostCopy,
    /// Its tasks don't move; a drain leaves them on their node, and says so.
    Never,
}

impl MigrationMode {
    /// Whether a task is copied while it runs.
    pub fn has_rounds(self) -> bool {
        match self {
            MigrationMode::Auto | MigrationMode::PreCopy | MigrationMode::PostCopy => true,
            MigrationMode::StopCopy | MigrationMode::Never => false,
        }
    }
}

/// What is compared between source and target while the task is frozen. A difference aborts the migration.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Verification {
    /// The kernel's state of the processes: credentials, mappings, descriptors, sockets and so on.
    #[default]
    State,
    /// That state, and checksums of all memory, files and volumes. The freeze time grows with their size.
    Contents,
}

/// What happens to a migration that doesn't converge in time.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum OnTimeout {
    /// It is called off; the task goes on where it is.
    #[default]
    Cancel,
    /// The task is frozen all the same, for as long as the rest takes.
    Force,
    /// The task moves, and the rest is fetched when it runs there: see
    /// [`MigrationMode::PostCopy`].
    PostCopy,
}

/// Checkpoints that are taken by themselves.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct CheckpointPolicy {
    /// How long after one the next is taken, for each task.
    #[serde(with = "duration")]
    pub interval: Duration,
    /// How many are kept of each task, the newest.
    pub keep: u32,
}

impl CheckpointPolicy {
    /// How many checkpoints of each task are kept if the user doesn't choose a number.
    pub fn default_keep() -> u32 {
        3
    }
}

/// What happens to a task whose node is lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum NodeLossPolicy {
    /// It is started anew on another node, with empty volumes.
    Restart,
    /// It waits for its node to come back.
    Wait,
    /// It goes on from its last checkpoint on another node; it is started anew if there is none.
    Restore,
}

impl NodeLossPolicy {
    /// Whether the task may run elsewhere once its node is lost: then it runs under a lease.
    pub fn is_leased(self) -> bool {
        match self {
            NodeLossPolicy::Restart | NodeLossPolicy::Restore => true,
            NodeLossPolicy::Wait => false,
        }
    }
}

impl Container {
    /// The sources of the container's variables and files.
    pub fn sources(&self) -> impl Iterator<Item = &Source> {
        let variables = self.env.iter().filter_map(|variable| variable.source.as_ref());
        variables.chain(self.files.iter().map(|file| &file.source))
    }
}

impl Template {
    /// The sources of the variables and files of all containers.
    pub fn sources(&self) -> impl Iterator<Item = &Source> {
        self.containers.iter().flat_map(Container::sources)
    }

    /// The template with the pins that a function chooses.
    #[must_use]
    pub fn with_pins(&self, pin: impl Fn(&Source, OnChange) -> Option<u64>) -> Template {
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

    /// The template as a user writes it: it means the present values of its secrets.
    #[must_use]
    pub fn without_pins(&self) -> Template {
        self.with_pins(|_, _| None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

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
}
