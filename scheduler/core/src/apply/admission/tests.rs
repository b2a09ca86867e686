use dray_model::image::ImageCharge;
use dray_model::limits::stored_bytes;
use dray_model::namespace::{NamespaceSpec, Quota};
use dray_model::object::user::UserSpec;
use dray_model::object::{ObjectDefinition, ObjectSpec};
use dray_model::policy::NamespacePolicy;
use dray_model::resources::Quantities;
use dray_model::spec::{Labels, Template, WorkloadSpec};
use dray_model::update::{Rollout, TaskFailure};
use dray_model::{TaskId, Workload, WorkloadName};
use serde_json::{Value, json};

use crate::command::{ImportedImage, Precondition};
use crate::{Command, Op, State};

const ADMIN: Option<&str> = None;
const TENANT: Option<&str> = Some("tenant");

/// Returns a state with the namespace `team`.
fn with_team(spec: NamespaceSpec) -> State {
    let mut state = State::new("10.88.0.0/16".parse().unwrap());
    run(&mut state, ADMIN, put_team(spec)).unwrap();
    state
}

fn permissive() -> NamespaceSpec {
    NamespaceSpec { policy: NamespacePolicy::permissive(), ..NamespaceSpec::default() }
}

fn put_team(spec: NamespaceSpec) -> Op {
    let spec = ObjectSpec::Namespace(spec);
    Op::PutObject(Box::new(ObjectDefinition { name: "team".into(), labels: Labels::new(), spec }))
}

/// Applies a workload. Each key of `fields` is a field of the spec, or starts with `template.` or
/// `container.`.
fn apply(name: &str, fields: &Value) -> Op {
    let mut spec = json!({"kind": "service", "replicas": 1, "template": {"containers": [{"name": "main", "image": "app:1"}]}});
    for (key, value) in fields.as_object().unwrap() {
        let field = match key.split_once('.') {
            Some(("template", key)) => &mut spec["template"][key],
            Some((_, key)) => &mut spec["template"]["containers"][0][key],
            None => &mut spec[key],
        };
        field.clone_from(value);
    }

    let spec: WorkloadSpec = serde_json::from_value(spec).unwrap();
    Op::ApplyWorkload {
        name: name.parse().unwrap(),
        labels: Labels::new(),
        spec: Box::new(spec.with_defaults()),
    }
}

fn publishing(name: &str, ports: impl IntoIterator<Item = u16>) -> Op {
    let ports: Vec<Value> =
        ports.into_iter().map(|port| json!({"port": port, "publish": port})).collect();
    apply(name, &json!({"container.ports": ports}))
}

fn route(host: &str, directives: &str) -> Value {
    json!([{"host": host, "path": "/", "port": 80, "protocol": "http", "stripPrefix": false, "tls": "none", "directives": directives}])
}

fn run(state: &mut State, user: Option<&str>, op: Op) -> Result<(), String> {
    let index = state.applied() + 1;
    let command = Command {
        now_ms: index,
        request_id: Some(index.to_string()),
        op,
        by: user.map(Into::into),
        precondition: None,
    };
    crate::apply(state, index, &command).result.map(drop).map_err(|refusal| refusal.to_string())
}

#[track_caller]
fn assert_refused(state: &mut State, op: Op, expected: &str) {
    let before = state.workloads().clone();
    let refusal = run(state, TENANT, op).expect_err(expected);

    assert!(refusal.contains(expected), "{refusal}");
    assert_eq!(*state.workloads(), before);
}

#[test]
fn default_policy_binds_only_tenants() {
    let large_args = json!(["x".repeat(100_000)]);
    for (fields, rule) in [
        (json!({"priority": 1}), "maxPriority: 0"),
        (json!({"template.tolerations": ["prod"]}), "tolerations: []"),
        (json!({"container.ports": [{"port": 80, "publish": 8080}]}), "publishedPorts: []"),
        (json!({"ingress": route("*.example.com", "")}), "domains: []"),
        (json!({"ingress": route("example.com", "encode gzip")}), "allowIngressDirectives: false"),
        (
            json!({"container.hostPaths": [{"path": "/srv", "mountPath": "/srv"}]}),
            "writableHostPaths: []",
        ),
        (
            json!({"container.securityContext": {"allowRseq": true}, "template.nodeSelector": {"rseq": "allowed"}}),
            "allowRseq: false",
        ),
        (json!({"replicas": 501}), "maxTasks: 500"),
        (json!({"replicas": 100, "container.args": large_args}), "maxStoredSize: 8Mi"),
    ] {
        let mut state = with_team(NamespaceSpec::default());
        assert_refused(&mut state, apply("web.team", &fields), rule);

        run(&mut state, ADMIN, apply("web.team", &fields)).unwrap();
        run(
            &mut state,
            TENANT,
            Op::ScaleWorkload { name: "web.team".parse().unwrap(), replicas: 2 },
        )
        .unwrap();
    }
}

#[test]
fn objects_are_counted() {
    let policy = NamespacePolicy { max_objects: 1, ..NamespacePolicy::RESTRICTED };
    let mut state = with_team(NamespaceSpec { policy, ..NamespaceSpec::default() });

    run(&mut state, TENANT, apply("a.team", &json!({}))).unwrap();
    assert_refused(&mut state, apply("b.team", &json!({})), "maxObjects: 1");
}

#[test]
fn pulled_images_are_counted_until_their_nodes_drop_them() {
    let policy = NamespacePolicy {
        max_artifact_size: "128Mi".parse().unwrap(),
        ..NamespacePolicy::RESTRICTED
    };
    let mut state = crate::testing::cluster(1);
    run(&mut state, ADMIN, put_team(NamespaceSpec { policy, ..NamespaceSpec::default() })).unwrap();

    // The second image takes the tag of the first.
    run(&mut state, TENANT, pull_for_team("sha256:1")).unwrap();
    run(&mut state, TENANT, pull_for_team("sha256:2")).unwrap();
    super::check_artifact_room(&state, "team").unwrap_err();

    state.set_holder("app:1@sha256:1", &"node-1".parse().unwrap(), false);
    super::check_artifact_room(&state, "team").unwrap();
}

fn pull_for_team(digest: &str) -> Op {
    Op::ImportImage(ImportedImage {
        node: "node-1".parse().unwrap(),
        reference: "app:1".into(),
        digest: digest.into(),
        size_bytes: 1,
        charge: Some(ImageCharge { namespace: "team".into(), bytes: 1 }),
        volumes: Vec::new(),
    })
}

#[test]
fn quota_covers_pids_counted_resources_and_limits() {
    let limits = Quantities { memory: "64Mi".parse().ok(), ..Quantities::default() };
    let quota = Quota {
        pids: Some(100),
        counted_resources: [("gpu".into(), 1)].into(),
        limits,
        ..Quota::default()
    };
    let mut state = with_team(NamespaceSpec { quota: quota.clone(), ..permissive() });
    assert_refused(&mut state, apply("web.team", &json!({})), "needs `resources.limits.memory`");

    run(
        &mut state,
        ADMIN,
        put_team(NamespaceSpec { quota, default_limits: limits, ..permissive() }),
    )
    .unwrap();

    run(&mut state, TENANT, apply("web.team", &json!({}))).unwrap();
    for (fields, expected) in [
        (json!({"replicas": 2}), "limits.memory would rise from 64Mi to 128Mi"),
        (json!({"container.resources": {"requests": {"pids": 101}}}), "pids would rise"),
        (json!({"template.countedResources": {"gpu": 2}}), "countedResources.gpu would rise"),
    ] {
        assert_refused(&mut state, apply("web.team", &fields), expected);
    }
}

#[test]
fn undo_does_not_take_a_port_back() {
    let mut state = with_team(permissive());
    let next_revision = apply("z.team", &json!({"container.image": "app:2"}));
    for op in [publishing("z.team", [8080]), next_revision, publishing("shop", [8080])] {
        run(&mut state, TENANT, op).unwrap();
    }

    let undo = Op::UndoWorkload { name: "z.team".parse().unwrap(), to: None };
    assert_refused(&mut state, undo, "already published by workload shop");
}

#[test]
fn failed_update_gives_a_tenant_no_privilege_back() {
    for (role, rolls_back) in [("operator:team", false), ("viewer:team", true)] {
        let mut state = with_team(NamespaceSpec::default());
        let spec = ObjectSpec::User(UserSpec {
            roles: [role.parse().unwrap()].into(),
            allow_certificate: false,
        });
        let user = ObjectDefinition { name: "tenant".into(), labels: Labels::new(), spec };
        let without_port = apply("z.team", &json!({"container.image": "app:2"}));
        for op in [Op::PutObject(Box::new(user)), publishing("z.team", [8080]), without_port] {
            run(&mut state, ADMIN, op).unwrap();
        }

        let name: WorkloadName = "z.team".parse().unwrap();
        fail_first_update(&mut state, &name);

        let ports = state.workload(&name).unwrap().spec.template.ports().count();
        assert_eq!(ports == 1, rolls_back, "{role}");
    }
}

#[test]
fn rollback_unpublishes_a_taken_port_and_keeps_the_tasks() {
    let mut state = with_team(permissive());
    let name: WorkloadName = "z.team".parse().unwrap();
    for op in [
        publishing("z.team", [8080, 8081]),
        Op::CreateTask { workload: name.clone(), slot: 0 },
        apply("z.team", &json!({"container.image": "app:2"})),
        publishing("rival.team", [8080]),
    ] {
        run(&mut state, ADMIN, op).unwrap();
    }

    fail_first_update(&mut state, &name);

    let in_spec = &state.workload(&name).unwrap().spec.template;
    let pinned: &Template = state.template(&name, 3).unwrap();
    for template in [in_spec, pinned] {
        let published: Vec<u16> = template.ports().filter_map(|port| port.publish).collect();
        assert_eq!(published, [8081]);
    }
    assert_eq!(state.tasks_of(&name).next().unwrap().revision, 3);
}

/// Fails a workload's update from revision 1 to revision 2.
fn fail_first_update(state: &mut State, name: &WorkloadName) {
    let rollout =
        Some(Rollout { from: Some(1), since_ms: 0, paused: false, surge: 0, has_written: false });
    state.put_workload(Workload { rollout, ..state.workload(name).unwrap().clone() });

    let failure = TaskFailure {
        task: TaskId { workload: name.clone(), slot: 0 },
        reason: "crashed".into(),
        last_logs: String::new(),
    };
    let op = Op::FailUpdate { workload: name.clone(), revision: 2, failure: failure.into() };
    run(state, ADMIN, op).unwrap();
}

#[test]
fn precondition_refuses_a_later_command_but_not_a_retry() {
    let mut state = with_team(permissive());
    run(&mut state, ADMIN, apply("web", &json!({}))).unwrap();

    let precondition = Some(Precondition::of(&state, ADMIN, &"web".parse().unwrap()));
    let update = Command { precondition, ..Command::new(0, apply("web", &json!({"replicas": 2}))) };
    for (index, id, is_applied) in [(10, "first", true), (11, "first", true), (12, "second", false)]
    {
        let command = Command { request_id: Some(id.into()), ..update.clone() };
        assert_eq!(crate::apply(&mut state, index, &command).result.is_ok(), is_applied, "{index}");
    }
}

#[test]
fn transaction_can_swap_ports() {
    let mut state = with_team(permissive());
    for [a, b] in [[80, 81], [81, 80]] {
        let steps = vec![publishing("a", [a]), publishing("b", [b])];
        run(&mut state, TENANT, Op::Transaction { steps }).unwrap();
    }
}

/// Comparing these ports pairwise would take hours.
#[test]
fn most_ports_can_be_published() {
    let mut state = with_team(permissive());
    for i in 1..40 {
        run(&mut state, TENANT, publishing(&format!("p{i}"), i * 1024..(i + 1) * 1024)).unwrap();
    }

    assert_refused(&mut state, publishing("more", 50_000..51_025), "the fixed limit is 1024");
}

#[test]
fn large_specs_are_refused_and_not_kept_in_replies() {
    let mut state = with_team(permissive());
    let large = |args| apply("large", &json!({"container.args": vec!["x".repeat(10_000); args]}));
    assert_refused(&mut state, large(27), "the fixed limit is 256 KiB");
    run(&mut state, TENANT, large(2)).unwrap();

    let [first, second] = [(); 2].map(|()| {
        for _ in 0..50 {
            run(&mut state, TENANT, Op::RestartWorkload { name: "large".parse().unwrap() })
                .unwrap();
        }
        stored_bytes(state.tables())
    });
    assert!(second - first < 50 * 1000, "the state grew from {first} to {second} bytes");
}

#[test]
fn recreated_namespace_has_no_old_events() {
    let mut state = with_team(permissive());
    let has_event =
        |state: &State| state.events().iter().any(|event| event.object == "task/a-0.team");
    let event = Op::RecordEvent {
        object: "task/a-0.team".into(),
        reason: "Exec".into(),
        message: "sh".into(),
    };
    run(&mut state, ADMIN, event).unwrap();
    assert!(has_event(&state));

    run(&mut state, ADMIN, Op::DeleteObject { key: "namespace/team".into() }).unwrap();
    run(&mut state, ADMIN, put_team(permissive())).unwrap();
    assert!(!has_event(&state));
}

#[test]
fn deletion_of_an_empty_namespace_keeps_what_was_created_meanwhile() {
    let mut state = with_team(permissive());
    let delete = || Op::DeleteEmptyNamespace { name: "team".into() };
    run(&mut state, ADMIN, apply("late.team", &json!({}))).unwrap();

    let refusal = run(&mut state, ADMIN, delete()).unwrap_err();
    assert!(refusal.contains("still has workload/late.team"), "{refusal}");
    assert!(!state.namespace("team").unwrap().deleting);

    let name = "late.team".parse().unwrap();
    run(&mut state, ADMIN, Op::DeleteWorkload { name, volumes: false }).unwrap();
    run(&mut state, ADMIN, delete()).unwrap();
    assert!(state.namespace("team").is_none_or(|team| team.deleting));
}
