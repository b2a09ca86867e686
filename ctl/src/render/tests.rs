//! Golden tests of the human- and machine-readable output for sample objects.
//! `DRAY_BLESS=1 cargo test -p clusterctl` regenerates the files in `golden/`; review them as
//! carefully as code.

use std::path::Path;

use dray_api::manifest::{self, Definition};
use dray_api::spec;
use dray_proto::time::{from_ms, from_us};
use dray_proto::v1 as wire;

use super::*;
use crate::object::{ObjectKind, task_status};
use crate::output::Encoding;
use crate::output::tests::CapturedOutput;
use crate::output::{Format, PrintOptions, Scope};

const NOW_MS: u64 = 1_700_000_600_000;
const THEN_MS: u64 = 1_700_000_000_000;

fn check(name: &str, text: &str) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/render/golden").join(name);
    if std::env::var_os("DRAY_BLESS").is_some() {
        std::fs::write(&path, text).unwrap();
    }

    let expected = std::fs::read_to_string(&path).unwrap_or_default();
    assert!(
        text == expected,
        "{name} differs:\n{}",
        similar::TextDiff::from_lines(&expected, text).unified_diff()
    );
}

fn metadata(name: &str, labels: &[(&str, &str)]) -> Option<wire::Metadata> {
    let labels =
        labels.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect();
    Some(wire::Metadata {
        name: name.into(),
        labels,
        etag: "17".into(),
        created_at: from_ms(THEN_MS),
        ..Default::default()
    })
}

fn workload() -> wire::Workload {
    let limits = wire::Quantities { cpu: "1500m".into(), memory: "64Mi".into(), pids: None };
    let container = wire::Container {
        name: "main".into(),
        image: "redis:7".into(),
        args: vec!["--port".into(), "6379".into()],
        ports: vec![wire::Port { port: 6379, publish: Some(7000), ..Default::default() }],
        resources: Some(wire::Resources { requests: None, limits: Some(limits) }),
        ..Default::default()
    };
    let template = wire::Template { containers: vec![container], ..Default::default() };
    let written =
        wire::WorkloadSpec { replicas: Some(3), template: Some(template), ..Default::default() };

    let status = wire::WorkloadStatus {
        revision: 2,
        running: 2,
        updated: 1,
        ready: 1,
        rollout: Some(wire::Rollout { previous_revision: 1, paused: false }),
        wanted: 3,
        service_ip: "10.89.0.2".into(),
        ..Default::default()
    };

    wire::Workload {
        metadata: metadata("redis", &[("app", "redis"), ("tier", "cache")]),
        spec: Some(spec::write(spec::read(written).unwrap())),
        status: Some(status),
    }
}

fn task() -> wire::Task {
    wire::Task {
        metadata: metadata("redis-0", &[("app", "redis")]),
        workload: "redis".into(),
        slot: 0,
        ready: true,
        revision: 2,
        epoch: 3,
        ip: "10.88.0.9".into(),
        node: "node-1".into(),
        desired: wire::DesiredState::Run.into(),
        phase: wire::TaskPhase::Running.into(),
        since: from_ms(THEN_MS + 1_234),
        migration: "m-3".into(),
        image: "redis:7".into(),
        ..Default::default()
    }
}

/// Returns four tasks: one running, one pending, one OOM-killed and one unready.
fn sample_tasks() -> Vec<Object> {
    let pending = wire::Task {
        metadata: metadata("redis-1", &[("app", "redis")]),
        node: String::new(),
        migration: String::new(),
        phase: wire::TaskPhase::Pending.into(),
        ready: false,
        message: "0 of 3 nodes fit: 2 lack memory, 1 is cordoned".into(),
        ..task()
    };

    let exit = wire::Exit {
        code: 137,
        signal: 9,
        oom_killed: true,
        node_oom: false,
        at: from_ms(NOW_MS - 5_000),
    };

    let killed = wire::Task {
        metadata: metadata("redis-2", &[("app", "redis")]),
        migration: String::new(),
        phase: wire::TaskPhase::BackOff.into(),
        ready: false,
        restarts: 4,
        last_exit: Some(exit),
        ..task()
    };

    let unready = wire::Task {
        metadata: metadata("redis-3", &[("app", "redis")]),
        migration: String::new(),
        ready: false,
        message: "readiness: HTTP 503 from :8080/healthz".into(),
        ..task()
    };
    vec![Object::Task(task()), Object::Task(pending), Object::Task(killed), Object::Task(unready)]
}

fn node() -> wire::Node {
    wire::Node {
        metadata: metadata("node-1", &[("zone", "a")]),
        capacity: Some(wire::ResourceAmounts {
            cpu_millis: 2_000,
            memory_bytes: 4 << 30,
            pids: 32_768,
            disk_bytes: 100 << 30,
        }),
        reserved: Some(wire::ResourceAmounts {
            cpu_millis: 250,
            memory_bytes: 64 << 20,
            pids: 100,
            disk_bytes: 20 << 30,
        }),
        liveness: wire::Liveness::Ready.into(),
        cordoned: true,
        peer_address: "10.77.0.11:7100".into(),
        underlay_ip: "10.77.0.11".into(),
        overlay_ip: "10.88.0.2".into(),
        capabilities: Some(wire::NodeCapabilities {
            kernel: "6.18.0".into(),
            criu: "4.2.1".into(),
            cgroup: "hybrid".into(),
            agent_version: "0.1.0".into(),
            cpus: 2,
            ..Default::default()
        }),
        since: from_ms(THEN_MS),
        tasks: 1,
        ..Default::default()
    }
}

fn params() -> wire::MigrationParams {
    wire::MigrationParams {
        mode: wire::MigrationMode::Auto.into(),
        dirty_tracking: wire::DirtyTracking::WriteProtect.into(),
        downtime_budget: from_ms(100),
        max_downtime: None,
        allow_file_renumbering: false,
        timeout: from_ms(600_000),
        stall_timeout: true,
        on_timeout: wire::OnTimeout::Cancel.into(),
        bandwidth_bytes_per_second: 200 << 20,
        engine: wire::MigrationEngine::Auto.into(),
        verify: wire::Verification::State.into(),
    }
}

fn round(number: u32, sent_bytes: u64, dirty_bytes: u64, took_us: u64) -> wire::PreCopyRound {
    wire::PreCopyRound { number, sent_bytes, dirty_bytes, duration: from_us(took_us) }
}

/// Returns a migration in the pre-copy phase.
fn copying() -> wire::Migration {
    let migration = migration();
    wire::Migration {
        metadata: metadata("m-5", &[]),
        group: "g-5".into(),
        phase: wire::MigrationPhase::PreCopy.into(),
        history: migration.history[..4].to_vec(),
        steps: Vec::new(),
        rounds: Vec::new(),
        sent_bytes: 0,
        frozen_bytes: 0,
        files_renumbered: false,
        engine: wire::MigrationEngine::Criu.into(),
        engine_reason: "the task has sidecars".into(),
        memory_bytes: 0,
        freeze: None,
        sent: None,
        progress: Some(wire::TransferStatus {
            round: 2,
            sent: Some(wire::TransferBytes { memory: 300 << 20, files: 1 << 20, checkpoint: 0 }),
            compared_bytes: 0,
            remaining_bytes: 14 << 20,
            dirty_bytes_per_second: 40 << 20,
            bandwidth_bytes_per_second: 110 << 20,
            estimated_freeze: from_us(187_000),
            estimated_memory: from_us(27_000),
            estimated_files: from_us(110_000),
            throttle_percent: 20,
            waiting_for: String::new(),
        }),
        ..migration
    }
}

fn migration() -> wire::Migration {
    use wire::MigrationPhase::{
        Cleaned, Committed, Converged, Frozen, PreCopy, Prepared, Requested, Reserved, Restored,
        Resumed,
    };

    let times = [
        (Requested, 0),
        (Reserved, 4),
        (Prepared, 41),
        (PreCopy, 52),
        (Converged, 1_902),
        (Frozen, 1_920),
        (Restored, 1_998),
        (Committed, 1_998),
        (Resumed, 2_009),
        (Cleaned, 3_250),
    ];

    let step = |side: wire::Side, name: &str, at_us, took_us| wire::MigrationStep {
        side: side.into(),
        name: name.into(),
        started_at: from_us(THEN_MS * 1_000 + at_us),
        duration: from_us(took_us),
    };

    wire::Migration {
        metadata: metadata("m-3", &[]),
        task: "redis-0".into(),
        source: "node-1".into(),
        target: "node-2".into(),
        epoch: 3,
        phase: Cleaned.into(),
        reason: "user".into(),
        failure: String::new(),
        history: times
            .map(|(phase, at)| wire::PhaseTime { phase: phase.into(), at: from_ms(THEN_MS + at) })
            .to_vec(),
        steps: vec![
            step(wire::Side::Target, "prepare", 500, 39_200),
            step(wire::Side::Source, "dump", 52_000, 31_400),
            step(wire::Side::Target, "restore", 85_000, 42_700),
        ],
        sent_bytes: 270_000_000,
        memory_bytes: 256 << 20,
        freeze: from_us(78_700),
        deadline: from_ms(THEN_MS + 60_000),
        params: Some(params()),
        rounds: vec![
            round(1, 256 << 20, 14 << 20, 1_700_000),
            round(2, 14 << 20, 900_000, 110_000),
        ],
        sent: Some(wire::TransferBytes {
            memory: 268_000_000,
            files: 1_200_000,
            checkpoint: 800_000,
        }),
        frozen_bytes: 1_700_000,
        ..Default::default()
    }
}

fn checkpoint() -> wire::Checkpoint {
    wire::Checkpoint {
        metadata: metadata("redis-0-57", &[("app", "redis")]),
        subject: Some(wire::CheckpointSubject {
            task: "redis-0".into(),
            spec: workload().spec,
            revision: 2,
            ip: "10.88.0.9".into(),
            image_digest: image().digest,
            base: "redis-0-41".into(),
        }),
        phase: wire::CheckpointPhase::Ready.into(),
        origin: wire::CheckpointOrigin::Policy.into(),
        node: "node-1".into(),
        epoch: 3,
        leave_running: true,
        file: Some(wire::CheckpointFile {
            digest: "sha256:9f86d081884c7d659a2feaa0c55ad015a3bf4f1b2b0b822cd15d6c15b0f00a08"
                .into(),
            size_bytes: 11 << 20,
            at: from_ms(THEN_MS + 1_400),
        }),
        stats: Some(wire::CheckpointStats {
            memory_bytes: 256 << 20,
            content_bytes: 40 << 20,
            freeze: from_us(48_300),
            duration: from_us(2_310_000),
            had_locks: false,
        }),
        holders: vec!["node-1".into(), "node-3".into()],
        ..Default::default()
    }
}

/// Returns two unusable checkpoints: one failed, and one whose file is no longer on any node.
fn unusable_checkpoints() -> [wire::Checkpoint; 2] {
    let failed = wire::Checkpoint {
        metadata: metadata("redis-0-60", &[("app", "redis")]),
        phase: wire::CheckpointPhase::Failed.into(),
        origin: wire::CheckpointOrigin::User.into(),
        failure: "node-1: CRIU failed\nError (criu/files.c:1): can't dump \x1b[1m this".into(),
        leave_running: false,
        file: None,
        stats: None,
        holders: Vec::new(),
        ..checkpoint()
    };

    let lost = wire::Checkpoint {
        metadata: metadata("before", &[("app", "redis")]),
        holders: Vec::new(),
        ..checkpoint()
    };
    [failed, lost]
}

fn event() -> wire::Event {
    wire::Event {
        by: "ann".into(),
        metadata: metadata("42", &[]),
        count: 1,
        index: 42,
        at: from_ms(NOW_MS - 30_000),
        level: wire::EventLevel::Warning.into(),
        object: "migration/m-3".into(),
        reason: "Aborted".into(),
        message: "redis-0 stays on node-1:\nCRIU failed".into(),
    }
}

fn image() -> wire::Image {
    wire::Image {
        metadata: metadata("redis:7", &[]),
        digest: "sha256:c06eaf4928b28e34715532e54b80ab512e21152c81f1c2b1e4a3c0d01fb6555c".into(),
        size_bytes: 8_500_000,
        nodes: vec!["node-1".into(), "node-2".into()],
    }
}

/// Returns one volume in use and one orphaned volume.
fn volumes() -> Vec<Object> {
    let used = wire::Volume {
        metadata: metadata("db-0/data", &[]),
        node: "node-2".into(),
        size_bytes: 10 << 30,
        task: "db-0".into(),
        directory: "db-0.data.1700000000000@m-7".into(),
        replica: Some(wire::VolumeReplica {
            node: "node-3".into(),
            at: from_ms(NOW_MS - 42_000),
            directory: "db-0.data.1700000000000@c-90".into(),
            in_sync: false,
        }),
        replication_error: "failed to replicate to node-3: No space left on device".into(),
        replication: Some(wire::StatusSummary {
            status: "Failing".into(),
            level: wire::StatusLevel::Warning.into(),
            message: "failed to replicate to node-3: No space left on device".into(),
        }),
        reserved_bytes: 10 << 30,
        usage: Some(wire::VolumeUsage {
            size_bytes: 4 << 30,
            used_bytes: 1 << 30,
            free_bytes: 3 << 30,
            used_inodes: 1000,
            free_inodes: 0,
        }),
        ..Default::default()
    };

    let left = wire::Volume {
        metadata: metadata("db-0/data.1", &[]),
        node: "node-1".into(),
        task: String::new(),
        directory: "db-0.data.1690000000000@1".into(),
        replica: None,
        replication_error: String::new(),
        replication: None,
        usage: None,
        ..used.clone()
    };

    vec![Object::Volume(used), Object::Volume(left)]
}

/// Returns sample objects, grouped by kind.
fn samples() -> Vec<(ObjectKind, Vec<Object>)> {
    let aborted = wire::Migration {
        metadata: metadata("m-4", &[]),
        phase: wire::MigrationPhase::Aborted.into(),
        failure: "node-1: CRIU failed\nError (criu/files.c:1): can't dump \x1b[1m this".into(),
        history: vec![
            migration().history[0],
            wire::PhaseTime {
                phase: wire::MigrationPhase::Aborted.into(),
                at: from_ms(THEN_MS + 900),
            },
        ],
        steps: Vec::new(),
        rounds: Vec::new(),
        sent: None,
        sent_bytes: 0,
        frozen_bytes: 0,
        memory_bytes: 0,
        freeze: None,
        ..migration()
    };

    vec![
        (ObjectKind::Workload, vec![Object::Workload(workload())]),
        (ObjectKind::Task, sample_tasks()),
        (ObjectKind::Node, vec![Object::Node(node())]),
        (ObjectKind::Migration, [migration(), aborted, copying()].map(Object::Migration).to_vec()),
        (
            ObjectKind::Checkpoint,
            [checkpoint()]
                .into_iter()
                .chain(unusable_checkpoints())
                .map(Object::Checkpoint)
                .collect(),
        ),
        (ObjectKind::Image, vec![Object::Image(image())]),
        (ObjectKind::Volume, volumes()),
        (ObjectKind::Event, vec![Object::Event(event())]),
    ]
}

/// Captures the output of [`Printer::objects`].
fn shown(objects: &[Object], format: Format, single: bool) -> String {
    let written = CapturedOutput::default();
    let mut out = Printer::to(written.clone());
    let style = PrintOptions {
        format,
        headers: true,
        labels: false,
        now_ms: NOW_MS,
        scope: Scope::FULL_NAMES,
    };
    if single {
        out.objects(objects, style).unwrap();
    } else {
        out.object_list(objects, style).unwrap();
    }
    written.text()
}

#[test]
fn tables() {
    for (kind, objects) in samples() {
        let tables =
            shown(&objects, Format::Table, false) + "\n" + &shown(&objects, Format::Wide, false);
        check(&format!("{}.table.txt", kind.singular()), &tables);
    }
}

#[test]
fn tables_spell_names_for_their_scope() {
    let metadata = wire::Metadata {
        name: "db-0.shop/data".into(),
        namespace: "shop".into(),
        ..Default::default()
    };
    let volume =
        wire::Volume { metadata: Some(metadata), task: "db-0.shop".into(), ..Default::default() };
    let volume = Object::Volume(volume);

    for (scope, start, used_by) in [
        (Scope::FULL_NAMES, &["db-0.shop/data"][..], "db-0.shop"),
        (Scope::One("shop"), &["db-0/data"], "db-0"),
        (Scope::All, &["shop", "db-0/data"], "db-0"),
    ] {
        let style = PrintOptions {
            format: Format::Table,
            headers: true,
            labels: false,
            now_ms: NOW_MS,
            scope,
        };
        let cells = row(&volume, style);
        assert_eq!(cells[..start.len()], *start);
        assert_eq!(cells[start.len() + 4], used_by);
        assert_eq!(heading(ObjectKind::Volume, style).len(), cells.len());
        assert_eq!(heading(ObjectKind::Node, style)[0], "NAME");
    }
}

#[test]
fn namespace_shows_requests_and_quota() {
    let quota = wire::Quota { cpu: "2".into(), ..Default::default() };
    let requested =
        wire::ResourceAmounts { cpu_millis: 500, memory_bytes: 64 << 20, ..Default::default() };
    let namespace = Object::Namespace(wire::Namespace {
        metadata: Some(wire::Metadata { name: "shop".into(), ..Default::default() }),
        spec: Some(wire::NamespaceSpec { quota: Some(quota), ..Default::default() }),
        status: Some(wire::NamespaceStatus {
            workloads: 3,
            requested: Some(requested),
            ..Default::default()
        }),
    });

    assert_eq!(namespace.cells(NOW_MS).0[..5], ["shop", "Active", "3", "500m/2", "64Mi"]);
}

#[test]
fn json_and_yaml() {
    for (kind, objects) in samples() {
        check(
            &format!("{}.json", kind.singular()),
            &shown(&objects[..1], Format::Data(Encoding::Json), true),
        );
    }

    let all: Vec<Object> = samples().into_iter().flat_map(|(_, objects)| objects).collect();
    check("list.yaml", &shown(&all, Format::Data(Encoding::Yaml), false));
}

#[test]
fn names() {
    let all: Vec<Object> = samples().into_iter().flat_map(|(_, objects)| objects).collect();
    let expected = "workload/redis\ntask/redis-0\ntask/redis-1\ntask/redis-2\ntask/redis-3\nnode/node-1\n\
        migration/m-3\nmigration/m-4\nmigration/m-5\ncheckpoint/redis-0-57\ncheckpoint/redis-0-60\n\
        checkpoint/before\nimage/redis:7\n\
        volume/db-0/data\nvolume/db-0/data.1\nevent/42\n";
    assert_eq!(shown(&all, Format::Name, false), expected);
}

#[test]
fn descriptions() {
    for (kind, objects) in samples() {
        let mut parts = Vec::new();
        if matches!(kind, ObjectKind::Workload | ObjectKind::Node) {
            parts.push((ObjectKind::Task, sample_tasks()));
        }
        if kind != ObjectKind::Image {
            parts.push((ObjectKind::Event, vec![Object::Event(event())]));
        }

        let texts: Vec<String> =
            objects.iter().map(|object| describe(object, &parts, NOW_MS).unwrap()).collect();
        check(&format!("{}.describe.txt", kind.singular()), &texts.join("\n"));
    }
}

#[test]
fn printed_workload_is_manifest_plus_status() {
    for encoding in [Encoding::Json, Encoding::Yaml] {
        let text = shown(&[Object::Workload(workload())], Format::Data(encoding), true);
        let Definition::Workload(read) = manifest::parse(&text).remove(0).unwrap().definition
        else {
            panic!("not a workload:\n{text}");
        };
        assert_eq!(read.spec, workload().spec);
    }
}

#[test]
fn task_status_shows_suspend_and_restore() {
    let stopped = wire::Task {
        phase: wire::TaskPhase::Stopped.into(),
        migration: String::new(),
        suspended_by: "before".into(),
        ..task()
    };
    assert_eq!(task_status(&stopped), "Stopped,suspended(before)");

    let going = wire::Task {
        phase: wire::TaskPhase::Preparing.into(),
        suspended_by: String::new(),
        restoring_from: "before".into(),
        ..stopped
    };
    assert_eq!(task_status(&going), "Preparing,restoring(before)");
}

#[test]
fn task_status_shows_preemption() {
    let preempted = wire::Task {
        phase: wire::TaskPhase::Stopped.into(),
        migration: String::new(),
        preempted_by: "urgent-0".into(),
        ..task()
    };
    assert_eq!(task_status(&preempted), "Preempted");
}

#[test]
fn diff_shows_spec_changes() {
    let mut after = workload().spec.unwrap();
    after.replicas = Some(5);
    let text = diff::specs("redis", workload().spec, Some(after)).unwrap();
    check("scale.diff", &text);
    assert_eq!(diff::specs("redis", workload().spec, workload().spec).unwrap(), "");
}
