//! Round trips of specs through protobuf, YAML and JSON.

use std::time::Duration;

use dray_model::health::{Health, Probe, ProbeCheck, Scheme};
use dray_model::job::{self, CronPolicy, JobPolicy};
use dray_model::placement::TopologySpread;
use dray_model::resources::{self, CpuMillis, MemoryBytes};
use dray_model::spec::{self, Labels};
use dray_model::{image, sandbox, secret, update};
use dray_proto::convert::ValidationError;
use dray_proto::time::from_ms;
use dray_proto::v1 as wire;

use super::{read, write};
use crate::json::{self, Json};
use crate::manifest::check_workload;
use crate::{Object, descriptor, tree};

fn job() -> JobPolicy {
    let active_deadline = Some(Duration::from_secs(3600));
    let ttl_after_finished = Some(Duration::from_secs(60));
    JobPolicy { completions: 5, parallelism: 2, active_deadline, ttl_after_finished }
}

fn cron() -> CronPolicy {
    CronPolicy {
        schedule: "30 3 * * *".into(),
        time_zone: "Europe/Berlin".into(),
        concurrency_policy: job::ConcurrencyPolicy::Replace,
        starting_deadline: Duration::from_secs(60),
        suspended: true,
    }
}

fn security() -> sandbox::SecurityContext {
    let capabilities =
        sandbox::Capabilities { add: vec!["CHOWN".into()], drop: vec!["ALL".into()] };
    sandbox::SecurityContext {
        no_new_privileges: true,
        read_only_root_filesystem: true,
        capabilities,
        allow_rseq: true,
    }
}

fn file() -> secret::SecretFile {
    let source = secret::SecretRef::new(secret::SecretKind::Config, "site");
    let on_change = secret::OnChange::Update;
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
        systemd: true,
        depends_on: vec!["proxy".into()],
        restart_policy: Some(spec::RestartMode::Never),
        stop_signal: Some("QUIT".into()),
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
        hostname: Some("mail.example.com".into()),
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
            anonymous: false,
        }],
        host_paths: vec![spec::HostPath {
            path: "/srv/photos".into(),
            mount_path: "/photos".into(),
            read_only: true,
        }],
        healthcheck: Some(healthcheck()),
        readiness_probe: Some(Probe::new(ProbeCheck::Tcp { port: 80 })),
        liveness_probe: Some(Probe::new(ProbeCheck::Exec { command: vec!["true".into()] })),
        lifecycle: serde_saphyr::from_str(
            "{postStart: {action: {exec: {command: [warm]}}}, preStop: {sleep: 5s}}",
        )
        .unwrap(),
    }
}

fn io_limits() -> sandbox::IoLimits {
    sandbox::IoLimits {
        write_bps: Some(MemoryBytes(1 << 20)),
        read_iops: Some(50),
        ..Default::default()
    }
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
                keep_files: true,
                ignore_unhealthy: true,
            },
            stop_signal: Some("INT".into()),
            termination_grace_period: Duration::from_secs(5),
            node_selector: Labels::from([("zone".into(), "a".into())]),
            share_process_namespace: true,
            cpu_baseline: Some(dray_model::CpuBaseline::V3),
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
            max_downtime: Some(Duration::from_secs(2)),
            timeout: Some(Duration::from_secs(60)),
            on_timeout: spec::OnTimeout::PostCopy,
            bandwidth: Some(MemoryBytes(50 << 20)),
            verify: spec::Verification::Contents,
            automatic: false,
            fallback: spec::MigrationFallback::Restart,
            engine: spec::MigrationEngine::Auto,
            allow_file_renumbering: true,
        },
        on_node_loss: Some(spec::NodeLossPolicy::Restore),
        lease: Some(Duration::from_secs(45)),
        checkpoint: Some(spec::CheckpointPolicy { interval: Duration::from_secs(600), keep: 5 }),
        max_unavailable: Some(1),
        job: Some(job()),
        cron: Some(cron()),
        allow_from: Some(["web".parse().unwrap(), "node".parse().unwrap()].into()),
        egress: spec::Egress::None,
        session_affinity: spec::SessionAffinity::ClientIp,
        unready_fallback: true,
        priority: -5,
        ingress: serde_saphyr::from_str(
            "[{host: a.test, path: /a, port: 1, protocol: grpc, stripPrefix: true, redirect: b, \
             tls: internal, tlsSecret: c, directives: d}]",
        )
        .unwrap(),
        floating_ip: "auto".parse().ok(),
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

/// A valid spec, in the format of the Raft log.
fn sample() -> spec::WorkloadSpec {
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

fn checked(spec: Option<wire::WorkloadSpec>) -> Result<spec::WorkloadSpec, ValidationError> {
    check_workload(wire::Workload { spec, ..wire::Workload::named("redis") })
        .map(|workload| workload.spec)
}

#[test]
fn spec_round_trips_through_yaml_json_and_protobuf() {
    assert_eq!(read(write(full())), Ok(full()));
    let json = Json::of(&write(full()));
    for text in [
        serde_json::to_string(&json).unwrap(),
        serde_saphyr::to_string(&json.for_people()).unwrap(),
    ] {
        let message =
            json::read(&tree::parse(&text).unwrap()[0], &descriptor::of::<wire::WorkloadSpec>());
        assert_eq!(read(message.unwrap().transcode_to().unwrap()), Ok(full()), "{text}");
    }
}

#[test]
fn valid_spec_is_unchanged_by_validation() {
    assert_eq!(checked(Some(write(sample()))), Ok(sample()));
}

#[test]
fn job_defaults_are_applied() {
    let template =
        write(sample()).template.map(|template| wire::Template { restart: None, ..template });
    let job = Some(wire::JobPolicy {
        completions: Some(3),
        active_deadline: from_ms(5000),
        ..Default::default()
    });

    let cron = Some(wire::CronPolicy { schedule: "@daily".into(), ..Default::default() });
    let r#type = wire::WorkloadType::Cron.into();
    let spec =
        checked(Some(wire::WorkloadSpec { r#type, template, job, cron, ..Default::default() }))
            .unwrap();
    let restart = &spec.template.restart;
    assert_eq!(
        (spec.replicas, restart.mode, restart.retries),
        (3, spec::RestartMode::OnFailure, Some(3))
    );

    assert_eq!(checked(Some(write(spec.clone()))), Ok(spec));
}

#[test]
fn image_reference_is_normalized() {
    let mut wire = write(sample());
    wire.template.as_mut().unwrap().containers[0].image = "redis".into();
    assert_eq!(checked(Some(wire)).unwrap().template.container().image, "redis:latest");
}

#[test]
fn errors_name_the_field() {
    let error = checked(Some(wire::WorkloadSpec { r#type: 9, ..write(sample()) })).unwrap_err();
    assert_eq!(error.to_string(), "spec.type: unsupported value 9");
    assert_eq!(checked(None).unwrap_err().to_string(), "spec: is required");
}
