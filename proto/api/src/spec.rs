//! Converts between the model's workload spec and the API's, which is the manifest's.
//!
//! Most structs have the same fields in both. `structs!` lists those fields once, with their
//! defaults, for both directions; the compiler reports a field that is missing from the list.

mod field;
mod irregular;
#[cfg(test)]
mod tests;

use dray_model::health::Lifecycle;
use dray_model::ingress::IngressRoute;
use dray_model::job::{CronPolicy, JobPolicy};
use dray_model::namespace::{self, NamespaceSpec, Quota};
use dray_model::object::backup::BackupScheduleSpec;
use dray_model::object::ip_pool::IpPoolSpec;
use dray_model::object::user::UserSpec;
use dray_model::placement::{Affinity, Autoscaling, NodeAffinity, TopologySpread};
use dray_model::policy::NamespacePolicy;
use dray_model::resources::Quantities;
use dray_model::sandbox::{Capabilities, IoLimits, SecurityContext, Tmpfs, Ulimits};
use dray_model::spec::{
    CheckpointPolicy, Container, HostPath, MigrationOverrides, MigrationPolicy, Port, Resources,
    RestartPolicy, VolumeMount, WorkloadKind, WorkloadSpec,
};
use dray_model::update::UpdatePolicy;
use dray_proto::convert::ValidationError;
use dray_proto::v1 as wire;
pub use field::Message;
use field::{Path, structs};

/// Converts a spec to the model, and fills in its defaults. Doesn't check the ranges of its values.
///
/// # Errors
/// Returns a violation for each value that can't be converted.
pub fn read(spec: wire::WorkloadSpec) -> Result<WorkloadSpec, ValidationError> {
    Path::run("spec", |at| WorkloadSpec::read(spec, at))
}

/// Converts a spec to the API's form. Its references lose their pins and their namespace.
pub fn write(spec: WorkloadSpec) -> wire::WorkloadSpec {
    spec.in_namespace(namespace::DEFAULT).write()
}

/// Converts the spec of a declarative object to the model, and fills in its defaults.
///
/// # Errors
/// Returns a violation for each value that can't be converted.
pub fn read_object<T: Message<Wire: Default>>(spec: Option<T::Wire>) -> Result<T, ValidationError> {
    Path::run("spec", |at| T::read(spec.unwrap_or_default(), at))
}

/// Converts the fields that are set in a request's migration `policy` to overrides.
///
/// # Errors
/// Returns a violation for each value that can't be converted.
pub fn read_overrides(
    policy: wire::MigrationPolicy,
) -> Result<MigrationOverrides, ValidationError> {
    Path::run("policy", |at| {
        Some(MigrationOverrides {
            mode: at.read("mode", policy.mode),
            engine: at.read("engine", policy.engine),
            downtime_budget: at.read("downtime_budget", policy.downtime_budget),
            max_downtime: at.read("max_downtime", policy.max_downtime),
            timeout: at.read("timeout", policy.timeout),
            on_timeout: at.read("on_timeout", policy.on_timeout),
            bandwidth: at.read("bandwidth", policy.bandwidth),
            verify: at.read("verify", policy.verify),
            allow_file_renumbering: policy.allow_file_renumbering,
        })
    })
}

structs! {
    WorkloadSpec {
        kind as r#type = WorkloadKind::Service,
        replicas = 1,
        template!,
        migration,
        on_node_loss,
        lease,
        checkpoint,
        update,
        max_unavailable as disruption_budget,
        job,
        cron,
        allow_from,
        egress,
        session_affinity,
        unready_fallback,
        host_aliases,
        priority,
        autoscaling,
        floating_ip,
        ingress,
    }
    IngressRoute {
        host!,
        path = "/".into(),
        port,
        protocol,
        strip_prefix,
        redirect,
        tls,
        tls_secret,
        directives,
    }
    Autoscaling {
        min_replicas = 1,
        max_replicas,
        target_cpu!,
        scale_down_delay = Autoscaling::default_scale_down_delay(),
    }
    JobPolicy { completions = 1, parallelism = 1, active_deadline, ttl_after_finished, }
    CronPolicy {
        schedule,
        time_zone = CronPolicy::default_time_zone(),
        concurrency_policy,
        starting_deadline = CronPolicy::default_starting_deadline(),
        suspended,
    }
    UpdatePolicy {
        order,
        parallelism = UpdatePolicy::default().parallelism,
        min_ready = UpdatePolicy::default().min_ready,
        progress_deadline = UpdatePolicy::default().progress_deadline,
        on_failure,
    }
    CheckpointPolicy { interval!, keep = CheckpointPolicy::default_keep(), }
    MigrationPolicy {
        mode,
        engine,
        downtime_budget = MigrationPolicy::default().downtime_budget,
        max_downtime,
        timeout,
        on_timeout,
        bandwidth,
        verify,
        automatic = true,
        fallback,
        allow_file_renumbering,
    }
    RestartPolicy {
        mode,
        backoff = RestartPolicy::default().backoff,
        backoff_max = RestartPolicy::default().backoff_max,
        retries,
        keep_files,
        ignore_unhealthy,
    }
    Affinity { nodes, with, away_from, }
    NodeAffinity { require, prefer, }
    TopologySpread { key, strict, }
    Container {
        name,
        image,
        image_pull_policy,
        command,
        args,
        env,
        ports,
        working_dir,
        hostname,
        user,
        resources,
        volumes,
        host_paths,
        healthcheck,
        readiness_probe,
        liveness_probe,
        lifecycle,
        init,
        systemd,
        depends_on,
        restart_policy,
        stop_signal,
        stdin,
        tty,
        ulimits,
        shm_size,
        io_limits,
        tmpfs,
        security_context,
        files,
        ; is_init
    }
    Lifecycle { post_start, pre_stop, }
    Port { name, port, protocol, publish, }
    Resources { requests, limits, }
    Quantities { cpu, memory, pids, }
    VolumeMount {
        name,
        mount_path,
        size = VolumeMount::default_size(),
        replicas = VolumeMount::default_replicas(),
        replication_interval = VolumeMount::default_replication_interval(),
        max_lag,
        reserve,
        from_image,
        read_only,
        ; anonymous
    }
    HostPath { path, mount_path, read_only, }
    Tmpfs { mount_path, size, }
    Ulimits { nofile, }
    IoLimits { read_bps, write_bps, read_iops, write_iops, }
    SecurityContext { no_new_privileges, read_only_root_filesystem, capabilities, allow_rseq, }
    Capabilities { add, drop, }
    NamespaceSpec { quota, policy, default_limits, isolated, }
    Quota { cpu, memory, disk, pids, counted_resources, limits, }
    NamespacePolicy {
        max_priority,
        tolerations,
        published_ports,
        domains,
        writable_host_paths,
        allow_rseq,
        allow_ingress_directives,
        max_tasks = NamespacePolicy::RESTRICTED.max_tasks,
        max_objects = NamespacePolicy::RESTRICTED.max_objects,
        max_stored_size = NamespacePolicy::RESTRICTED.max_stored_size,
        max_artifact_size = NamespacePolicy::RESTRICTED.max_artifact_size,
    }
    BackupScheduleSpec {
        repository!,
        secret!,
        interval!,
        selector,
        keep_last,
        keep_within,
        create_repository,
        suspended,
    }
    IpPoolSpec { network!, addresses!, namespaces, }
    UserSpec { roles, allow_certificate, }
}
