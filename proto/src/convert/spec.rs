//! Conversions for workload specs. A field that is unset or zero on the wire takes its default.

use super::{ValidationError, enumerated, enumeration, if_set, required, same_fields};
use crate::v1 as wire;
use dray_model::ids::WorkloadName;
use dray_model::image::{PullPolicy, normalized};
use dray_model::resources::{CpuMillis, MemoryBytes, Quantities};
use dray_model::sandbox::Ulimits;
use dray_model::spec::{
    self, HostPath, Labels, MigrationMode, MigrationOverrides, NodeLossPolicy, OnTimeout, Protocol,
    RestartMode, Template, Verification, VolumeMount, WorkloadKind, WorkloadSpec,
};
use dray_model::validate::{schedule_violations, violations};
use std::collections::BTreeSet;
use std::time::Duration;

/// Converts a workload spec from the wire, and validates it together with the workload's name and labels.
/// Also normalizes image references, and fills in the defaults of the workload's type.
///
/// # Errors
/// Returns a violation for each invalid field.
pub fn checked_workload(
    name: &str,
    labels: &Labels,
    spec: Option<wire::WorkloadSpec>,
) -> Result<WorkloadSpec, ValidationError> {
    let mut spec = WorkloadSpec::try_from(required(spec, "spec")?)?;
    let mut violations = violations(name, labels, &spec);
    violations.extend(schedule_violations(&spec));
    if !violations.is_empty() {
        return Err(ValidationError { violations });
    }
    for container in &mut spec.template.containers {
        container.image = normalized(&container.image);
    }
    spec.template = spec.template.without_pins();
    Ok(spec.with_defaults())
}

enumeration!(WorkloadKind, required "spec.type", { Service, Daemon, Job, Cron });
enumeration!(PullPolicy, default, { IfNotPresent, Always, Never });
enumeration!(Protocol, default, { Tcp, Udp });
enumeration!(RestartMode, default, { Always, OnFailure, Never });
enumeration!(MigrationMode, default, { Auto, PreCopy, StopCopy, PostCopy, Never });
enumeration!(OnTimeout, default, { Cancel, Force, PostCopy });
enumeration!(Verification, default, { State, Contents });
enumeration!(NodeLossPolicy, required "spec.onNodeLoss", { Restart, Wait, Restore });

/// Converts milliseconds from the wire to a duration. Zero means `default`.
pub(super) fn duration(ms: u64, default: Duration) -> Duration {
    if ms == 0 { default } else { Duration::from_millis(ms) }
}

/// Converts a duration to milliseconds for the wire, saturating.
pub(super) fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

impl From<WorkloadSpec> for wire::WorkloadSpec {
    fn from(spec: WorkloadSpec) -> Self {
        let network = spec.network();
        wire::WorkloadSpec {
            kind: wire::WorkloadKind::from(spec.kind).into(),
            replicas: spec.replicas,
            template: Some(spec.template.into()),
            migration: Some(spec.migration.into()),
            on_node_loss: spec.on_node_loss.map_or(0, |policy| wire::NodeLossPolicy::from(policy).into()),
            checkpoint: spec.checkpoint.map(Into::into),
            update: Some(spec.update.into()),
            max_unavailable: spec.max_unavailable,
            job: spec.job.map(Into::into),
            cron: spec.cron.map(Into::into),
            network: Some(network.into()),
            client_affinity: spec.session_affinity == spec::SessionAffinity::ClientIp,
            unready_fallback: spec.unready_fallback,
            priority: spec.priority,
            autoscaling: spec.autoscaling.map(Into::into),
        }
    }
}

impl From<spec::NetworkPolicy> for wire::NetworkPolicy {
    fn from(policy: spec::NetworkPolicy) -> Self {
        let names = |names: BTreeSet<WorkloadName>| names.into_iter().map(Into::into).collect();
        wire::NetworkPolicy {
            allow_from: policy.allow_from.map(|from| wire::AllowFrom { workloads: names(from) }),
            no_egress: policy.egress == spec::Egress::None,
            host_aliases: policy.host_aliases,
        }
    }
}

impl TryFrom<wire::NetworkPolicy> for spec::NetworkPolicy {
    type Error = ValidationError;
    fn try_from(policy: wire::NetworkPolicy) -> Result<Self, ValidationError> {
        let names = |from: wire::AllowFrom| {
            from.workloads.iter().map(|name| super::parsed(name, "spec.allowFrom")).collect::<Result<_, _>>()
        };
        Ok(spec::NetworkPolicy {
            allow_from: policy.allow_from.map(names).transpose()?,
            egress: if policy.no_egress { spec::Egress::None } else { spec::Egress::All },
            host_aliases: policy.host_aliases,
        })
    }
}

pub(super) fn session_affinity(of_client: bool) -> spec::SessionAffinity {
    if of_client { spec::SessionAffinity::ClientIp } else { spec::SessionAffinity::None }
}

impl TryFrom<wire::WorkloadSpec> for WorkloadSpec {
    type Error = ValidationError;
    fn try_from(spec: wire::WorkloadSpec) -> Result<Self, ValidationError> {
        let automatic = spec.migration.and_then(|policy| policy.automatic).unwrap_or(true);
        let migration = overrides_from_wire(spec.migration.unwrap_or_default(), "spec.migration.")?;
        let network = spec::NetworkPolicy::try_from(spec.network.unwrap_or_default())?;
        Ok(WorkloadSpec {
            kind: enumerated::<wire::WorkloadKind, _>(spec.kind, "spec.type")?,
            replicas: spec.replicas,
            template: template_from_wire(required(spec.template, "spec.template")?)?,
            migration: spec::MigrationPolicy { automatic, ..Default::default() }.with(&migration),
            on_node_loss: match spec.on_node_loss {
                0 => None,
                chosen => Some(enumerated::<wire::NodeLossPolicy, _>(chosen, "spec.onNodeLoss")?),
            },
            checkpoint: spec.checkpoint.map(Into::into),
            update: spec.update.map(TryInto::try_into).transpose()?.unwrap_or_default(),
            max_unavailable: spec.max_unavailable,
            job: spec.job.map(Into::into),
            cron: spec.cron.map(TryInto::try_into).transpose()?,
            allow_from: network.allow_from,
            egress: network.egress,
            host_aliases: network.host_aliases,
            session_affinity: session_affinity(spec.client_affinity),
            priority: spec.priority,
            autoscaling: spec.autoscaling.map(Into::into),
            unready_fallback: spec.unready_fallback,
        })
    }
}

impl From<spec::CheckpointPolicy> for wire::CheckpointPolicy {
    fn from(policy: spec::CheckpointPolicy) -> Self {
        wire::CheckpointPolicy { interval_ms: millis(policy.interval), keep: policy.keep }
    }
}

impl From<wire::CheckpointPolicy> for spec::CheckpointPolicy {
    fn from(policy: wire::CheckpointPolicy) -> Self {
        spec::CheckpointPolicy {
            interval: Duration::from_millis(policy.interval_ms),
            keep: if_set(policy.keep).unwrap_or_else(spec::CheckpointPolicy::default_keep),
        }
    }
}

impl From<spec::MigrationPolicy> for wire::MigrationPolicy {
    fn from(policy: spec::MigrationPolicy) -> Self {
        wire::MigrationPolicy {
            mode: wire::MigrationMode::from(policy.mode).into(),
            timeout_ms: millis(policy.timeout),
            downtime_budget_ms: millis(policy.downtime_budget),
            on_timeout: wire::OnTimeout::from(policy.on_timeout).into(),
            bandwidth_bytes_per_s: policy.bandwidth.unwrap_or_default().0,
            verify: wire::Verification::from(policy.verify).into(),
            automatic: Some(policy.automatic),
        }
    }
}

/// Converts the fields that are set in a migration policy to overrides. `prefix` is prepended to field names
/// in errors.
///
/// # Errors
/// Returns a violation for the first invalid field.
pub fn overrides_from_wire(
    policy: wire::MigrationPolicy,
    prefix: &str,
) -> Result<MigrationOverrides, ValidationError> {
    let time = |ms: u64| if_set(ms).map(Duration::from_millis);
    let mode = enumerated::<wire::MigrationMode, _>(policy.mode, &format!("{prefix}mode"))?;
    let on_timeout = enumerated::<wire::OnTimeout, _>(policy.on_timeout, &format!("{prefix}onTimeout"))?;
    let verify = enumerated::<wire::Verification, _>(policy.verify, &format!("{prefix}verify"))?;
    Ok(MigrationOverrides {
        mode: (policy.mode != 0).then_some(mode),
        downtime_budget: time(policy.downtime_budget_ms),
        timeout: time(policy.timeout_ms),
        on_timeout: (policy.on_timeout != 0).then_some(on_timeout),
        bandwidth: if_set(policy.bandwidth_bytes_per_s).map(MemoryBytes),
        verify: (policy.verify != 0).then_some(verify),
    })
}

impl From<Template> for wire::Template {
    fn from(template: Template) -> Self {
        wire::Template {
            containers: template.containers.into_iter().map(Into::into).collect(),
            restart: Some(wire::RestartPolicy {
                mode: wire::RestartMode::from(template.restart.mode).into(),
                backoff_ms: millis(template.restart.backoff),
                backoff_max_ms: millis(template.restart.backoff_max),
                retries: template.restart.retries,
            }),
            stop_signal: template.stop_signal.unwrap_or_default(),
            termination_grace_period_ms: Some(millis(template.termination_grace_period)),
            node_selector: template.node_selector,
            affinity: if_set(template.affinity).map(Into::into),
            topology_spread: template.topology_spread.into_iter().map(Into::into).collect(),
            tolerations: template.tolerations.into_iter().collect(),
            counted_resources: template.counted_resources,
            share_process_namespace: template.share_process_namespace,
        }
    }
}

/// Converts a task template from the wire.
///
/// # Errors
/// Returns a violation for the first field that can't be converted.
pub fn template_from_wire(template: wire::Template) -> Result<Template, ValidationError> {
    let restart = template.restart.unwrap_or_default();
    let policy = spec::RestartPolicy::default();
    Ok(Template {
        containers: super::each(template.containers)?,
        restart: spec::RestartPolicy {
            mode: enumerated::<wire::RestartMode, _>(restart.mode, "spec.template.restart.mode")?,
            backoff: duration(restart.backoff_ms, policy.backoff),
            backoff_max: duration(restart.backoff_max_ms, policy.backoff_max),
            retries: restart.retries,
        },
        stop_signal: if_set(template.stop_signal),
        termination_grace_period: template
            .termination_grace_period_ms
            .map_or_else(Template::default_termination_grace_period, Duration::from_millis),
        affinity: template.affinity.unwrap_or_default().try_into()?,
        topology_spread: template.topology_spread.into_iter().map(Into::into).collect(),
        tolerations: template.tolerations.into_iter().collect(),
        counted_resources: template.counted_resources,
        node_selector: template.node_selector,
        share_process_namespace: template.share_process_namespace,
    })
}

impl From<spec::Container> for wire::Container {
    fn from(c: spec::Container) -> Self {
        wire::Container {
            name: c.name,
            image: c.image,
            command: c.command,
            args: c.args,
            env: c.env.into_iter().map(Into::into).collect(),
            ports: c.ports.into_iter().map(Into::into).collect(),
            working_dir: c.working_dir.unwrap_or_default(),
            user: c.user.unwrap_or_default(),
            resources: Some(wire::Resources {
                requests: Some(c.resources.requests.into()),
                limits: Some(c.resources.limits.into()),
            }),
            volumes: c.volumes.into_iter().map(Into::into).collect(),
            healthcheck: c.healthcheck.map(Into::into),
            readiness_probe: c.readiness_probe.map(Into::into),
            liveness_probe: c.liveness_probe.map(Into::into),
            is_init: c.is_init,
            init: c.init,
            depends_on: c.depends_on,
            stdin: c.stdin,
            tty: c.tty,
            tmpfs: c.tmpfs.into_iter().map(Into::into).collect(),
            image_pull_policy: wire::PullPolicy::from(c.image_pull_policy).into(),
            nofile: c.ulimits.nofile,
            shm_size_bytes: c.shm_size.map(|size| size.0),
            io_limits: Some(c.io_limits.into()),
            security_context: Some(c.security_context.into()),
            files: c.files.into_iter().map(Into::into).collect(),
            host_paths: c.host_paths.into_iter().map(Into::into).collect(),
        }
    }
}

impl TryFrom<wire::Container> for spec::Container {
    type Error = ValidationError;
    fn try_from(c: wire::Container) -> Result<Self, ValidationError> {
        let resources = c.resources.unwrap_or_default();
        Ok(spec::Container {
            name: c.name,
            image: c.image,
            command: c.command,
            args: c.args,
            env: super::each(c.env)?,
            ports: super::each(c.ports)?,
            working_dir: if_set(c.working_dir),
            user: if_set(c.user),
            resources: spec::Resources {
                requests: resources.requests.unwrap_or_default().into(),
                limits: resources.limits.unwrap_or_default().into(),
            },
            volumes: c.volumes.into_iter().map(Into::into).collect(),
            healthcheck: c.healthcheck.map(TryInto::try_into).transpose()?,
            readiness_probe: c.readiness_probe.map(TryInto::try_into).transpose()?,
            liveness_probe: c.liveness_probe.map(TryInto::try_into).transpose()?,
            is_init: c.is_init,
            init: c.init,
            depends_on: c.depends_on,
            stdin: c.stdin,
            tty: c.tty,
            tmpfs: c.tmpfs.into_iter().map(Into::into).collect(),
            image_pull_policy: enumerated::<wire::PullPolicy, _>(c.image_pull_policy, "imagePullPolicy")?,
            ulimits: Ulimits { nofile: c.nofile },
            shm_size: c.shm_size_bytes.map(MemoryBytes),
            io_limits: c.io_limits.unwrap_or_default().into(),
            security_context: c.security_context.unwrap_or_default().into(),
            files: super::each(c.files)?,
            host_paths: c.host_paths.into_iter().map(Into::into).collect(),
        })
    }
}

same_fields!(HostPath { path, mount_path, read_only });

impl From<VolumeMount> for wire::VolumeMount {
    fn from(volume: VolumeMount) -> Self {
        wire::VolumeMount {
            name: volume.name,
            mount_path: volume.mount_path,
            from_image: volume.from_image,
            read_only: volume.read_only,
            size_bytes: volume.size.0,
            replicas: volume.replicas,
            replication_interval_ms: millis(volume.replication_interval),
            max_lag_ms: volume.max_lag.map(millis),
            reserve_bytes: volume.reserve.map(|reserve| reserve.0),
        }
    }
}

impl From<wire::VolumeMount> for VolumeMount {
    fn from(volume: wire::VolumeMount) -> Self {
        let default_interval = VolumeMount::default_replication_interval();
        VolumeMount {
            name: volume.name,
            mount_path: volume.mount_path,
            from_image: volume.from_image,
            read_only: volume.read_only,
            size: if_set(volume.size_bytes).map_or_else(VolumeMount::default_size, MemoryBytes),
            replicas: if_set(volume.replicas).unwrap_or_else(VolumeMount::default_replicas),
            replication_interval: duration(volume.replication_interval_ms, default_interval),
            max_lag: volume.max_lag_ms.map(Duration::from_millis),
            reserve: volume.reserve_bytes.map(MemoryBytes),
        }
    }
}

impl From<spec::Port> for wire::Port {
    fn from(port: spec::Port) -> Self {
        wire::Port {
            name: port.name,
            port: u32::from(port.port),
            protocol: wire::Protocol::from(port.protocol).into(),
            publish: port.publish.unwrap_or_default().into(),
        }
    }
}

impl TryFrom<wire::Port> for spec::Port {
    type Error = ValidationError;
    fn try_from(port: wire::Port) -> Result<Self, ValidationError> {
        let field = "spec.template.containers[0].ports";
        let number = |port| {
            u16::try_from(port).map_err(|_| ValidationError::field(field, format!("invalid port {port}")))
        };
        Ok(spec::Port {
            name: port.name,
            port: number(port.port)?,
            protocol: enumerated::<wire::Protocol, _>(port.protocol, field)?,
            publish: if_set(number(port.publish)?),
        })
    }
}

impl From<Quantities> for wire::Quantities {
    fn from(q: Quantities) -> Self {
        wire::Quantities {
            cpu_millis: q.cpu.map(|cpu| cpu.0),
            memory_bytes: q.memory.map(|memory| memory.0),
            pids: q.pids,
            disk_bytes: None,
        }
    }
}

impl From<wire::Quantities> for Quantities {
    fn from(q: wire::Quantities) -> Self {
        Quantities { cpu: q.cpu_millis.map(CpuMillis), memory: q.memory_bytes.map(MemoryBytes), pids: q.pids }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample() -> WorkloadSpec {
        serde_json::from_value(serde_json::json!({
            "kind": "service", "replicas": 0, "onNodeLoss": "wait",
            "maxUnavailable": 1,
            "allowFrom": ["web", "node"], "egress": "none", "sessionAffinity": "clientIP", "unreadyFallback": true,
            "hostAliases": {"db": "shop-db"},
            "update": {"parallelism": 2, "minReady": "0s", "progressDeadline": "5s", "onFailure": "pause"},
            "migration": {"mode": "precopy", "timeout": "5s", "downtimeBudget": "250ms", "onTimeout": "force", "verify": "contents",
                "bandwidth": "50Mi"},
            "template": {
                "terminationGracePeriod": "0s", "stopSignal": "INT", "nodeSelector": {"disk": "ssd"},
                "restart": {"mode": "onFailure", "backoff": "2s", "retries": 5},
                "containers": [{"name": "main", "image": "redis:7", "user": "1:2", "workingDir": "/x",
                    "env": [{"name": "A", "value": ""}], "ports": [{"port": 53, "protocol": "udp", "publish": 5353}],
                    "volumes": [{"name": "data", "mountPath": "/data", "size": "1Gi", "replicas": 2, "replicationInterval": "10s"}],
                    "hostPaths": [{"path": "/srv/x", "mountPath": "/x", "readOnly": true}],
                    "healthcheck": {"probe": {"check": {"http": {"port": 80, "path": "/x", "scheme": "https"}},
                        "interval": "5s", "timeout": "1s", "failureThreshold": 5, "startPeriod": "0s"}},
                    "livenessProbe": {"check": {"exec": {"command": ["true"]}}, "interval": "10s", "timeout": "2s", "failureThreshold": 3,
                        "startPeriod": "1m"},
                    "resources": {"requests": {"cpu": "100m"}, "limits": {"memory": "64Mi", "pids": 5}}}],
            },
        }))
        .unwrap()
    }

    #[test]
    fn spec_round_trips() {
        let spec = sample();
        let wire = wire::WorkloadSpec::from(spec.clone());
        assert_eq!(checked_workload("redis", &Labels::new(), Some(wire)), Ok(spec));
    }

    #[test]
    fn job_defaults_are_applied() {
        let kind = wire::WorkloadKind::Cron.into();
        let template = wire::WorkloadSpec::from(sample())
            .template
            .map(|template| wire::Template { restart: None, ..template });
        let job = Some(wire::JobPolicy { completions: 3, active_deadline_ms: 5000, ..Default::default() });
        let cron = Some(wire::CronPolicy { schedule: "@daily".into(), ..Default::default() });
        let wire = wire::WorkloadSpec { kind, replicas: 1, template, job, cron, ..Default::default() };
        let spec = checked_workload("nightly", &Labels::new(), Some(wire)).unwrap();
        let restart = &spec.template.restart;
        assert_eq!((spec.replicas, restart.mode, restart.retries), (3, RestartMode::OnFailure, Some(3)));
        let wire = wire::WorkloadSpec::from(spec.clone());
        assert_eq!(checked_workload("nightly", &Labels::new(), Some(wire)), Ok(spec));
    }

    #[test]
    fn image_reference_is_normalized() {
        let mut wire = wire::WorkloadSpec::from(sample());
        wire.template.as_mut().unwrap().containers[0].image = "redis".into();
        let spec = checked_workload("redis", &Labels::new(), Some(wire)).unwrap();
        assert_eq!(spec.template.container().image, "redis:latest");
    }

    #[test]
    fn errors_name_the_field() {
        let mut wire = wire::WorkloadSpec::from(sample());
        wire.kind = 9;
        let error = checked_workload("redis", &Labels::new(), Some(wire)).unwrap_err();
        assert_eq!(error.to_string(), "spec.type: unsupported value 9");
        assert_eq!(checked_workload("x", &Labels::new(), None).unwrap_err().to_string(), "spec: is required");
    }
}
