//! Conversions for the messages between schedulers and agents.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::net::Ipv4Addr;
use std::str::FromStr;

use dray_model::assignment::{
    Assignment, AssignmentDiff, CheckpointAssignment, ImageAssignment, ImageReport,
    MigrationAssignment, PeerNode, ReplicaReport, ReplicationOutcome, TaskAssignment, TaskReport,
    VolumeAction, VolumeAssignment,
};
use dray_model::devices::DeviceRange;
use dray_model::ids::{Epoch, NodeName};
use dray_model::multi_container::CONTAINERS_MAX;
use dray_model::secret::SecretRef;
use dray_model::spec::{Egress, NetworkPolicy};
use dray_model::task::{ContainerStatus, Migratability};
use dray_model::{ClusterId, LogPosition, Template, VolumeDir};

use super::{ValidationError, each, enumerated, from_json, optional, parsed, required, to_json};
use crate::internal::volume_action::Action;
use crate::{internal, v1 as wire};

/// Maximum length of a container image reference or digest, in bytes.
const IMAGE_NAME_MAX: usize = 512;

impl From<LogPosition> for internal::LogPosition {
    fn from(LogPosition { cluster, generation, leadership, index }: LogPosition) -> Self {
        internal::LogPosition { cluster: cluster.0, generation, leadership, index }
    }
}

impl From<internal::LogPosition> for LogPosition {
    fn from(
        internal::LogPosition { cluster, generation, leadership, index }: internal::LogPosition,
    ) -> Self {
        LogPosition { cluster: ClusterId(cluster), generation, leadership, index }
    }
}

impl From<TaskAssignment> for internal::TaskAssignment {
    fn from(t: TaskAssignment) -> Self {
        let images = t.secondary_images.into_iter().map(|(name, image)| (name, image.into()));
        internal::TaskAssignment {
            task: t.task.into(),
            epoch: t.epoch.0,
            revision: t.revision,
            template: to_json(&t.template),
            ip: t.ip.to_string(),
            first_device: t.devices.first,
            device_count: t.devices.count,
            desired: wire::DesiredState::from(t.desired).into(),
            image: t.image.map(Into::into),
            secondary_images: images.collect(),
            on_node_loss: wire::NodeLossPolicy::from(t.on_node_loss).into(),
            lease_ms: t.lease_ms,
            restarts: t.restarts,
            restore: t.restore.map(String::from).unwrap_or_default(),
            volumes: t.volumes.into_iter().map(Into::into).collect(),
            finished: t.finished,
            paused: t.paused,
            network: Some(t.network.into()),
            floating_ip: t.floating_ip.as_ref().map(to_json).unwrap_or_default(),
        }
    }
}

impl TryFrom<internal::TaskAssignment> for TaskAssignment {
    type Error = ValidationError;
    fn try_from(t: internal::TaskAssignment) -> Result<Self, ValidationError> {
        let template: Template = from_json(&t.template, "template")?;
        if template.containers.is_empty() {
            return Err(ValidationError::field("template.containers", "must not be empty"));
        }

        let images =
            t.secondary_images.into_iter().map(|(name, image)| Ok((name, image.try_into()?)));
        Ok(TaskAssignment {
            task: parsed(&t.task, "task")?,
            epoch: Epoch(t.epoch),
            revision: t.revision,
            template: template.into(),
            ip: parsed(&t.ip, "ip")?,
            devices: DeviceRange { first: t.first_device, count: t.device_count },
            desired: enumerated::<wire::DesiredState, _>(t.desired, "desired")?,
            image: t.image.map(TryInto::try_into).transpose()?,
            secondary_images: images.collect::<Result<_, ValidationError>>()?,
            on_node_loss: enumerated::<wire::NodeLossPolicy, _>(t.on_node_loss, "on_node_loss")?,
            lease_ms: t.lease_ms,
            restarts: t.restarts,
            restore: optional(&t.restore, "restore")?,
            volumes: each(t.volumes)?,
            finished: t.finished,
            paused: t.paused,
            network: t.network.map(TryInto::try_into).transpose()?.unwrap_or_default(),
            floating_ip: (!t.floating_ip.is_empty())
                .then(|| from_json(&t.floating_ip, "floating_ip"))
                .transpose()?,
        })
    }
}

impl From<NetworkPolicy> for internal::NetworkPolicy {
    fn from(policy: NetworkPolicy) -> Self {
        let names = policy.allow_from.map(|names| names.into_iter().map(Into::into).collect());
        internal::NetworkPolicy {
            allow_from: names.map(|values| wire::StringList { values }),
            no_egress: policy.egress == Egress::None,
            host_aliases: policy.host_aliases,
        }
    }
}

impl TryFrom<internal::NetworkPolicy> for NetworkPolicy {
    type Error = ValidationError;
    fn try_from(policy: internal::NetworkPolicy) -> Result<Self, ValidationError> {
        let names = |from: wire::StringList| {
            from.values.iter().map(|name| parsed(name, "allow_from")).collect()
        };
        Ok(NetworkPolicy {
            allow_from: policy.allow_from.map(names).transpose()?,
            egress: if policy.no_egress { Egress::None } else { Egress::All },
            host_aliases: policy.host_aliases,
        })
    }
}

impl From<SecretRef> for internal::SecretSource {
    fn from(source: SecretRef) -> Self {
        let kind = internal::SecretKind::from(source.id.kind).into();
        internal::SecretSource { kind, reference: source.reference(), pin: source.pin }
    }
}

impl TryFrom<internal::SecretSource> for SecretRef {
    type Error = ValidationError;
    fn try_from(source: internal::SecretSource) -> Result<Self, ValidationError> {
        Ok(SecretRef {
            pin: source.pin,
            ..SecretRef::new(source.kind().try_into()?, &source.reference)
        })
    }
}

impl From<VolumeAssignment> for internal::VolumeAssignment {
    fn from(v: VolumeAssignment) -> Self {
        internal::VolumeAssignment {
            name: v.name,
            dir: v.dir.into(),
            size_bytes: v.size_bytes,
            used: v.used,
        }
    }
}

impl TryFrom<internal::VolumeAssignment> for VolumeAssignment {
    type Error = ValidationError;
    fn try_from(v: internal::VolumeAssignment) -> Result<Self, ValidationError> {
        let dir = parsed(&v.dir, "volumes.dir")?;
        Ok(VolumeAssignment { name: v.name, dir, size_bytes: v.size_bytes, used: v.used })
    }
}

fn volume_action_to_wire((dir, assignment): (VolumeDir, VolumeAction)) -> internal::VolumeAction {
    let assignment = match assignment {
        VolumeAction::Discard => Action::Discard(true),
        VolumeAction::Retain => Action::Retain(true),
        VolumeAction::Base => Action::Base(true),
        VolumeAction::Send {
            node,
            to,
            replica_dir,
            interval_ms,
            group,
            generation,
            idle,
            unused_size_bytes,
        } => {
            let node = node.into();
            let to = to.to_string();
            let replica_dir = replica_dir.into();
            let group = group.into();

            Action::Send(internal::SendReplica {
                node,
                to,
                replica_dir,
                interval_ms,
                group,
                generation,
                idle,
                unused_size_bytes,
            })
        }
        VolumeAction::Keep { from, size_bytes } => {
            Action::Keep(internal::KeepReplica { from: from.into(), size_bytes })
        }
    };

    internal::VolumeAction { dir: dir.into(), action: Some(assignment) }
}

fn volume_action_from_wire(
    message: internal::VolumeAction,
) -> Result<(VolumeDir, VolumeAction), ValidationError> {
    let assignment = match required(message.action, "volumes.action")? {
        Action::Discard(_) => VolumeAction::Discard,
        Action::Retain(_) => VolumeAction::Retain,
        Action::Base(_) => VolumeAction::Base,
        Action::Send(send) => VolumeAction::Send {
            node: parsed(&send.node, "volumes.node")?,
            to: parsed(&send.to, "volumes.to")?,
            replica_dir: parsed(&send.replica_dir, "volumes.replica_dir")?,
            interval_ms: send.interval_ms,
            group: parsed(&send.group, "volumes.group")?,
            generation: send.generation,
            idle: send.idle,
            unused_size_bytes: send.unused_size_bytes,
        },
        Action::Keep(keep) => VolumeAction::Keep {
            from: parsed(&keep.from, "volumes.from")?,
            size_bytes: keep.size_bytes,
        },
    };

    Ok((parsed(&message.dir, "volumes.dir")?, assignment))
}

impl From<ImageAssignment> for internal::ImageAssignment {
    fn from(i: ImageAssignment) -> Self {
        internal::ImageAssignment {
            reference: i.reference,
            digest: i.digest,
            holders: i.holders.iter().map(ToString::to_string).collect(),
            unused: i.unused,
        }
    }
}

impl TryFrom<internal::ImageAssignment> for ImageAssignment {
    type Error = ValidationError;
    fn try_from(i: internal::ImageAssignment) -> Result<Self, ValidationError> {
        let holders = i.holders.iter().map(|holder| parsed(holder, "holders"));
        Ok(ImageAssignment {
            holders: holders.collect::<Result<_, _>>()?,
            reference: i.reference,
            digest: i.digest,
            unused: i.unused,
        })
    }
}

fn peer(name: NodeName, peer: PeerNode) -> internal::PeerNode {
    internal::PeerNode {
        name: name.into(),
        peer_address: peer.peer_address.to_string(),
        underlay_ip: peer.underlay_ip.to_string(),
        overlay_ip: peer.overlay_ip.to_string(),
    }
}

fn peer_from_wire(peer: &internal::PeerNode) -> Result<(NodeName, PeerNode), ValidationError> {
    let node = PeerNode {
        peer_address: parsed(&peer.peer_address, "peer_address")?,
        underlay_ip: parsed(&peer.underlay_ip, "underlay_ip")?,
        overlay_ip: parsed(&peer.overlay_ip, "overlay_ip")?,
    };
    Ok((parsed(&peer.name, "name")?, node))
}

fn route(ip: Ipv4Addr, underlay_ip: Ipv4Addr) -> internal::Route {
    internal::Route { ip: ip.to_string(), underlay_ip: underlay_ip.to_string() }
}

fn route_from_wire(route: &internal::Route) -> Result<(Ipv4Addr, Ipv4Addr), ValidationError> {
    Ok((parsed(&route.ip, "ip")?, parsed(&route.underlay_ip, "underlay_ip")?))
}

impl From<Assignment> for internal::Assignment {
    fn from(a: Assignment) -> Self {
        internal::Assignment {
            generation: a.generation,
            position: a.position.map(Into::into),
            tasks: a.tasks.into_values().map(Into::into).collect(),
            migrations: a.migrations.into_values().map(Into::into).collect(),
            routes: a.routes.into_iter().map(|(ip, to)| route(ip, to)).collect(),
            images: a.images.into_values().map(Into::into).collect(),
            peers: a.peers.into_iter().map(|(name, node)| peer(name, node)).collect(),
            checkpoints: a.checkpoints.into_values().map(Into::into).collect(),
            volumes: a.volumes.into_iter().map(volume_action_to_wire).collect(),
            schedulers: a.schedulers.iter().map(ToString::to_string).collect(),
            workloads: a
                .workloads
                .into_iter()
                .map(|(name, one)| (name.into(), to_json(&one)))
                .collect(),
            node: a.node.as_ref().map(to_json).unwrap_or_default(),
        }
    }
}

impl TryFrom<internal::Assignment> for Assignment {
    type Error = ValidationError;
    fn try_from(a: internal::Assignment) -> Result<Self, ValidationError> {
        let tasks: Vec<TaskAssignment> = each(a.tasks)?;
        let migrations: Vec<MigrationAssignment> = each(a.migrations)?;
        let images: Vec<ImageAssignment> = each(a.images)?;
        let checkpoints: Vec<CheckpointAssignment> = each(a.checkpoints)?;
        let workloads = a
            .workloads
            .iter()
            .map(|(name, json)| Ok((parsed(name, "workloads")?, from_json(json, "workloads")?)));

        Ok(Assignment {
            generation: a.generation,
            position: a.position.map(Into::into),
            tasks: tasks.into_iter().map(|t| (t.task.clone(), t)).collect(),
            migrations: migrations.into_iter().map(|m| (m.migration, m)).collect(),
            routes: a.routes.iter().map(route_from_wire).collect::<Result<_, _>>()?,
            peers: a.peers.iter().map(peer_from_wire).collect::<Result<_, _>>()?,
            images: images.into_iter().map(|i| (i.reference.clone(), i)).collect(),
            checkpoints: checkpoints.into_iter().map(|c| (c.checkpoint.clone(), c)).collect(),
            volumes: a
                .volumes
                .into_iter()
                .map(volume_action_from_wire)
                .collect::<Result<_, _>>()?,
            schedulers: a
                .schedulers
                .iter()
                .map(|one| parsed(one, "schedulers"))
                .collect::<Result<_, _>>()?,
            workloads: workloads.collect::<Result<_, ValidationError>>()?,
            node: (!a.node.is_empty()).then(|| from_json(&a.node, "node")).transpose()?,
        })
    }
}

/// Splits one map of a node's assignment diff into the protobuf form: changed entries, and removed
/// keys (those mapped to `None`).
fn split<K: ToString, V>(changes: BTreeMap<K, Option<V>>) -> (Vec<(K, V)>, Vec<String>) {
    let mut changed = Vec::new();
    let mut removed = Vec::new();
    for (key, change) in changes {
        match change {
            Some(value) => changed.push((key, value)),
            None => removed.push(key.to_string()),
        }
    }
    (changed, removed)
}

/// Merges the protobuf lists of changed entries and removed keys into one map of a node's
/// assignment diff. The inverse of [`split`].
fn join<K: Ord + FromStr<Err: Display>, V>(
    changed: BTreeMap<K, V>,
    removed: &[String],
    field: &str,
) -> Result<BTreeMap<K, Option<V>>, ValidationError> {
    let mut changes: BTreeMap<K, Option<V>> =
        changed.into_iter().map(|(k, v)| (k, Some(v))).collect();
    for key in removed {
        changes.insert(parsed(key, field)?, None);
    }
    Ok(changes)
}

impl From<AssignmentDiff> for internal::AssignmentDiff {
    fn from(d: AssignmentDiff) -> Self {
        let (tasks, removed_tasks) = split(d.tasks);
        let (migrations, removed_migrations) = split(d.migrations);
        let (routes, removed_routes) = split(d.routes);
        let (peers, removed_peers) = split(d.peers);
        let (images, removed_images) = split(d.images);
        let (checkpoints, removed_checkpoints) = split(d.checkpoints);
        let (volumes, removed_volumes) = split(d.volumes);

        let (workloads, removed_workloads) = split(d.workloads);
        internal::AssignmentDiff {
            base: d.base,
            generation: d.generation,
            position: d.position.map(Into::into),
            tasks: tasks.into_iter().map(|(_, t)| t.into()).collect(),
            removed_tasks,
            migrations: migrations.into_iter().map(|(_, m)| m.into()).collect(),
            removed_migrations,
            routes: routes.into_iter().map(|(ip, to)| route(ip, to)).collect(),
            removed_routes,
            images: images.into_iter().map(|(_, i)| i.into()).collect(),
            removed_images,
            peers: peers.into_iter().map(|(name, node)| peer(name, node)).collect(),
            removed_peers,
            checkpoints: checkpoints.into_iter().map(|(_, c)| c.into()).collect(),
            removed_checkpoints,
            volumes: volumes.into_iter().map(volume_action_to_wire).collect(),
            removed_volumes,
            schedulers: d.schedulers.iter().map(ToString::to_string).collect(),
            workloads: workloads
                .into_iter()
                .map(|(name, one)| (name.into(), to_json(&one)))
                .collect(),
            removed_workloads,
            node: d.node.as_ref().map(to_json).unwrap_or_default(),
        }
    }
}

impl TryFrom<internal::AssignmentDiff> for AssignmentDiff {
    type Error = ValidationError;
    fn try_from(d: internal::AssignmentDiff) -> Result<Self, ValidationError> {
        let changed = Assignment::try_from(internal::Assignment {
            generation: d.generation,
            position: d.position,
            tasks: d.tasks,
            migrations: d.migrations,
            routes: d.routes,
            peers: d.peers,
            images: d.images,
            checkpoints: d.checkpoints,
            volumes: d.volumes,
            schedulers: d.schedulers,
            workloads: d.workloads,
            node: d.node,
        })?;

        Ok(AssignmentDiff {
            base: d.base,
            generation: changed.generation,
            position: changed.position,
            tasks: join(changed.tasks, &d.removed_tasks, "removed_tasks")?,
            migrations: join(changed.migrations, &d.removed_migrations, "removed_migrations")?,
            routes: join(changed.routes, &d.removed_routes, "removed_routes")?,
            peers: join(changed.peers, &d.removed_peers, "removed_peers")?,
            images: join(changed.images, &d.removed_images, "removed_images")?,
            checkpoints: join(changed.checkpoints, &d.removed_checkpoints, "removed_checkpoints")?,
            volumes: join(changed.volumes, &d.removed_volumes, "removed_volumes")?,
            schedulers: changed.schedulers,
            workloads: join(changed.workloads, &d.removed_workloads, "removed_workloads")?,
            node: changed.node,
        })
    }
}

/// Limits what a task's file names, or a compromised node, can add to the replicated state.
const BLOCKER_CHARS_MAX: usize = 1000;

impl From<TaskReport> for internal::TaskReport {
    fn from(r: TaskReport) -> Self {
        internal::TaskReport {
            task: r.task.into(),
            transfer_phase: wire::TransferPhase::from(r.transfer_phase).into(),
            retry_ms: r.retry_ms,
            epoch: r.epoch.0,
            phase: wire::TaskPhase::from(r.phase).into(),
            message: r.message,
            restarts: r.restarts,
            last_exit: r.last_exit.map(Into::into),
            since_ms: r.since_ms,
            paused: r.paused,
            unready: r.unready,
            containers: r.containers.into_iter().map(Into::into).collect(),
            migration_blocker: match r.migratability {
                Migratability::Unknown => None,
                Migratability::Migratable => Some(String::new()),
                Migratability::Blocked(blocker) => Some(blocker),
            },
        }
    }
}

impl TryFrom<internal::TaskReport> for TaskReport {
    type Error = ValidationError;
    fn try_from(r: internal::TaskReport) -> Result<Self, ValidationError> {
        Ok(TaskReport {
            transfer_phase: r.transfer_phase().into(),
            retry_ms: r.retry_ms,
            task: parsed(&r.task, "task")?,
            epoch: Epoch(r.epoch),
            phase: enumerated::<wire::TaskPhase, _>(r.phase, "phase")?,
            message: r.message,
            restarts: r.restarts,
            last_exit: r.last_exit.map(Into::into),
            since_ms: r.since_ms,
            paused: r.paused,
            unready: r.unready,
            containers: each(r.containers.into_iter().take(CONTAINERS_MAX).collect())?,
            migratability: match r.migration_blocker {
                None => Migratability::Unknown,
                Some(blocker) if blocker.is_empty() => Migratability::Migratable,
                Some(blocker) => {
                    Migratability::Blocked(blocker.chars().take(BLOCKER_CHARS_MAX).collect())
                }
            },
        })
    }
}

impl From<ContainerStatus> for wire::ContainerStatus {
    fn from(c: ContainerStatus) -> Self {
        wire::ContainerStatus {
            name: c.name,
            running: c.running,
            ready: c.ready,
            last_exit: c.last_exit.map(Into::into),
            ..Self::default()
        }
    }
}

impl TryFrom<wire::ContainerStatus> for ContainerStatus {
    type Error = ValidationError;
    fn try_from(c: wire::ContainerStatus) -> Result<Self, ValidationError> {
        if !dray_model::ids::is_label(&c.name) {
            return Err(ValidationError::field("containers", "contains an invalid container name"));
        }

        Ok(ContainerStatus {
            name: c.name,
            running: c.running,
            ready: c.ready,
            last_exit: c.last_exit.map(Into::into),
        })
    }
}

impl From<ReplicaReport> for internal::ReplicaReport {
    fn from(r: ReplicaReport) -> Self {
        use internal::replica_report::Outcome;

        let (outcome, idle_generation) = match r.outcome {
            ReplicationOutcome::Stored { at_ms, idle_generation } => {
                (Outcome::AtMs(at_ms), idle_generation)
            }
            ReplicationOutcome::Failed { reason } => (Outcome::Failure(reason), None),
            ReplicationOutcome::Missing => (Outcome::Missing(true), None),
        };
        internal::ReplicaReport { dir: r.dir.into(), outcome: Some(outcome), idle_generation }
    }
}

impl TryFrom<internal::ReplicaReport> for ReplicaReport {
    type Error = ValidationError;
    fn try_from(r: internal::ReplicaReport) -> Result<Self, ValidationError> {
        use internal::replica_report::Outcome;

        let outcome = match required(r.outcome, "replicas.outcome")? {
            Outcome::AtMs(at_ms) => {
                ReplicationOutcome::Stored { at_ms, idle_generation: r.idle_generation }
            }
            Outcome::Failure(reason) => ReplicationOutcome::Failed { reason },
            Outcome::Missing(_) => ReplicationOutcome::Missing,
        };
        Ok(ReplicaReport { dir: parsed(&r.dir, "replicas.dir")?, outcome })
    }
}

impl From<ImageReport> for internal::ImageReport {
    fn from(ImageReport { reference, digest, size_bytes, removed }: ImageReport) -> Self {
        internal::ImageReport { reference, digest, size_bytes, removed }
    }
}

impl TryFrom<internal::ImageReport> for ImageReport {
    type Error = ValidationError;
    fn try_from(r: internal::ImageReport) -> Result<Self, ValidationError> {
        let is_name = |text: &str| {
            text.len() <= IMAGE_NAME_MAX && text.bytes().all(|byte| byte.is_ascii_graphic())
        };
        if !is_name(&r.reference) || !is_name(&r.digest) {
            return Err(ValidationError::field(
                "images",
                "contains an invalid image reference or digest",
            ));
        }

        let internal::ImageReport { reference, digest, size_bytes, removed } = r;
        Ok(ImageReport { reference, digest, size_bytes, removed })
    }
}
