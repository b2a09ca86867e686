//! Tests of roles, tokens, revocation and the audit log.

use dray_api::access::{self, Right};
use dray_api::route::{self, Route};
use dray_client::{Channel, Kind, Selection};
use dray_proto::status::Reason;
use dray_proto::time::WireTime;
use dray_proto::v1 as wire;
use futures::future::join_all;
use futures::{StreamExt, TryStreamExt};
use prost::Message as _;
use prost_reflect::{DescriptorPool, DynamicMessage, MessageDescriptor, MethodDescriptor, Value};
use tokio::time::timeout;
use tonic::body::Body;
use tonic::codegen::http::{Request, StatusCode};
use tonic::{Code, Status};
use tower::ServiceExt;
use wire::apply_service_client::ApplyServiceClient;
use wire::user_service_client::UserServiceClient;
use wire::workload_service_client::WorkloadServiceClient;

use crate::access::{JSON, send};
use crate::calls::live_node;
use crate::lab::{TEST_TIMEOUT, TestCluster, get, list, names, until, workload, workload_names};

const NAMESPACES: &str = "{apiVersion: dray/v1, kind: Namespace, metadata: {name: shop}}\n---\n\
    {apiVersion: dray/v1, kind: Namespace, metadata: {name: blog}}";

async fn apply(channel: &Channel, manifests: &str) -> Result<(), Status> {
    let request = wire::ApplyRequest { manifests: manifests.into(), ..Default::default() };
    ApplyServiceClient::new(channel.clone())
        .apply(request)
        .await?
        .into_inner()
        .message()
        .await
        .map(drop)
}

async fn user_with(lab: &TestCluster, name: &str, roles: &[&str], scheduler: u64) -> Channel {
    lab.anonymous(scheduler).with_token(&lab.put_user(name, roles).await.text).unwrap()
}

/// Makes a gRPC call with the given messages, and returns the error in the head of the response, if
/// any.
async fn call(
    channel: &Channel,
    method: &MethodDescriptor,
    messages: &[DynamicMessage],
) -> Option<Status> {
    let frame = |bytes: Vec<u8>| {
        [&[0][..], &u32::try_from(bytes.len()).unwrap().to_be_bytes(), &bytes].concat()
    };
    let body: Vec<u8> =
        messages.iter().flat_map(|message| frame(message.encode_to_vec())).collect();
    let request =
        Request::post(format!("/{}/{}", method.parent_service().full_name(), method.name()));
    let request = request
        .header("content-type", "application/grpc")
        .body(Body::new(axum::body::Body::from(body)));
    Status::from_header_map(channel.clone().oneshot(request.unwrap()).await.unwrap().headers())
}

/// No request has a valid body, so those that are admitted change nothing.
#[tokio::test(flavor = "multi_thread")]
async fn every_call_requires_its_right_over_grpc_and_rest() {
    let (lab, admin) = TestCluster::start_single().await;
    apply(&admin, NAMESPACES).await.unwrap();
    let routes = route::routes(&DescriptorPool::decode(dray_proto::DESCRIPTORS).unwrap());
    assert!(routes.len() > 120, "{} routes", routes.len());

    let check = async |channel: Channel,
                       route: &Route,
                       refusal: Option<(Code, StatusCode)>,
                       who: &str| {
        let is_refusal =
            |code: &Code| matches!(code, Code::PermissionDenied | Code::Unauthenticated);
        let code =
            call(&channel, &route.call, &[]).await.map(|status| status.code()).filter(is_refusal);
        assert_eq!(code, refusal.map(|(code, _)| code), "{who}: {}", route.call.name());

        let path = route.path.split(['{', '}']).step_by(2).collect::<Vec<_>>().join("x")
            + "?noSuchField=1";
        let status = send(&channel, &route.verb, &path, JSON).await.unwrap().status();
        assert_eq!(
            status,
            refusal.map_or(StatusCode::BAD_REQUEST, |(_, status)| status),
            "{who}: {path}"
        );
    };

    let denied = (Code::PermissionDenied, StatusCode::FORBIDDEN);
    let forged = format!("dray_admin_0_{}", "0".repeat(54));
    for route in &routes {
        // An anonymous connection is closed after a few seconds, so each route gets new ones.
        let unknown = Some((Code::Unauthenticated, StatusCode::UNAUTHORIZED));
        check(lab.anonymous(1), route, unknown, "anonymous").await;
        check(lab.anonymous(1).with_token(&forged).unwrap(), route, unknown, "forged").await;
    }

    let node = lab.channel_as("dray://node/node-1", 1);
    join_all(routes.iter().map(|route| check(node.clone(), route, Some(denied), "node"))).await;

    // Each role with its rank, and whether it is cluster-wide.
    for (role, rank, is_wide) in [
        ("", 0, false),
        ("metrics", 1, true),
        ("viewer:shop", 2, false),
        ("viewer", 2, true),
        ("operator:shop", 3, false),
        ("operator", 3, true),
        ("admin", 4, true),
    ] {
        let channel = user_with(&lab, "ann", &Vec::from_iter(role.split_whitespace()), 1).await;
        for route in &routes {
            let is_allowed = match access::find(route.call.name()).unwrap().1 {
                Right::User | Right::OwnToken => true,
                Right::Shared(needed) | Right::Namespace(needed) => rank > needed as u8,
                Right::Cluster(needed) => is_wide && rank > needed as u8,
            };
            check(channel.clone(), route, (!is_allowed).then_some(denied), role).await;
        }
    }
}

/// Builds a valid request about the namespace `blog`.
fn about_blog(of: MessageDescriptor, method: &MethodDescriptor) -> DynamicMessage {
    let name = match method.parent_service().name() {
        "TaskService" => "db-0.blog",
        "VolumeService" => "db-0.blog/data",
        "NamespaceService" => "blog",
        "MigrationService" => "m-1",
        "EventService" => "1",
        _ => "db.blog",
    };

    let mut message = DynamicMessage::new(of.clone());
    for field in of.fields() {
        let text = |text: &str| Value::String(text.into());
        let value = match (field.name(), field.kind().as_message()) {
            ("workload", Some(of)) => {
                let bytes = workload("db.blog", 0).workload.unwrap().encode_to_vec();
                Value::Message(DynamicMessage::decode(of.clone(), &*bytes).unwrap())
            }
            ("start" | "secret" | "config" | "metadata", Some(of)) => {
                Value::Message(about_blog(of.clone(), method))
            }
            ("data", Some(_)) => {
                Value::Map([(prost_reflect::MapKey::String("key".into()), text("value"))].into())
            }
            ("name" | "workload", _) => text(name),
            ("to", _) if field.kind() == prost_reflect::Kind::String => text(name),
            ("task", _) => text("db-0.blog"),
            ("tasks" | "names", _) => Value::List(vec![text("db-0.blog")]),
            ("node", _) if field.containing_oneof().is_none() => text("node-1"),
            ("filter", _) => text("namespace=blog"),
            ("manifests", _) => {
                text("{apiVersion: dray/v1, kind: Secret, metadata: {name: a.blog}, data: {a: b}}")
            }
            ("files", Some(of)) if method.name().ends_with("Compose") => {
                let mut file = DynamicMessage::new(of.clone());
                file.set_field_by_name("text", text("{name: blog, services: {db: {image: i}}}"));
                Value::List(vec![Value::Message(file)])
            }
            ("paused", _) => Value::Bool(true),
            ("replicas", _) => Value::U32(1),
            _ => continue,
        };

        message.set_field(&field, value);
    }

    message
}

#[tokio::test(flavor = "multi_thread")]
async fn no_call_reaches_into_another_namespace() {
    let (lab, admin) = TestCluster::start_single().await;
    apply(&admin, NAMESPACES).await.unwrap();
    for name in ["db", "db.blog", "db.shop"] {
        let mut request = workload(name, 1);
        let spec = request.workload.as_mut().and_then(|workload| workload.spec.as_mut()).unwrap();
        spec.ingress.push(wire::IngressRoute {
            host: name.into(),
            port: Some(80),
            ..Default::default()
        });
        WorkloadServiceClient::new(admin.clone()).put_workload(request).await.unwrap();
    }

    let ann = user_with(&lab, "ann", &["operator:shop"], 1).await;
    let pool = DescriptorPool::decode(dray_proto::DESCRIPTORS).unwrap();
    for method in pool.services().flat_map(|service| service.methods().collect::<Vec<_>>()) {
        let is_namespaced = matches!(access::find(method.name()).unwrap().1, Right::Namespace(_));
        // Namespaces and hosts can't be filtered by namespace; their lists are checked below.
        if is_namespaced
            && !["Namespaces", "Ingresses"].iter().any(|kind| method.name().ends_with(kind))
        {
            let refusal = call(&ann, &method, &[about_blog(method.input(), &method)]).await;
            assert_eq!(
                refusal.as_ref().map(Status::code),
                Some(Code::PermissionDenied),
                "{}: {refusal:?}",
                method.name()
            );
        }
    }

    assert_eq!(workload_names(ann.clone()).await, ["db.shop"]);
    assert_eq!(names(&list::<wire::Namespace>(ann.clone()).await.unwrap()), ["shop"]);
    assert_eq!(names(&list::<wire::Ingress>(ann.clone()).await.unwrap()), ["db.shop"]);

    let events = list::<wire::Event>(ann.clone()).await.unwrap();
    assert!(
        !events.is_empty() && events.iter().all(|event| event.object.ends_with("shop")),
        "{events:?}"
    );
    WorkloadServiceClient::new(ann.clone()).put_workload(workload("web.shop", 0)).await.unwrap();

    let bob = user_with(&lab, "bob", &["operator"], 1).await;
    let admin_role =
        "{apiVersion: dray/v1, kind: User, metadata: {name: bob}, spec: {roles: [admin]}}";
    let backups = "{apiVersion: dray/v1, kind: BackupSchedule, metadata: {name: b.shop}, \
        spec: {repository: /b, secret: s, interval: 1h}}";
    let quota = NAMESPACES.lines().next().unwrap();

    for (channel, manifest) in
        [(&bob, admin_role), (&ann, admin_role), (&ann, quota), (&ann, backups)]
    {
        assert_eq!(
            apply(channel, manifest).await.unwrap_err().code(),
            Code::PermissionDenied,
            "{manifest}"
        );
    }

    apply(&bob, quota).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn revocation_ends_open_calls() {
    let lab = TestCluster::start();
    let admin = lab.admin(lab.leader().await);
    let follower = lab.follower().await;
    let mut users = UserServiceClient::new(admin.clone());
    WorkloadServiceClient::new(admin.clone()).put_workload(workload("db", 1)).await.unwrap();

    let kept = lab.put_user("ann", &["admin"]).await;
    let revoked = lab.put_user("ann", &["admin"]).await;
    let [kept, by_token] =
        [&kept, &revoked].map(|token| lab.anonymous(follower).with_token(&token.text).unwrap());
    let demoted = user_with(&lab, "bob", &["viewer"], follower).await;
    let deleted = "dray://user/cid";
    lab.put_user("cid", &["viewer"]).await;

    let identity =
        UserServiceClient::new(by_token.clone()).get_identity(wire::GetIdentityRequest {}).await;
    let identity = identity.unwrap().into_inner();
    assert_eq!((identity.user.as_str(), &identity.token), ("ann", &revoked.token));

    let mut surviving =
        wire::User::watch(kept.clone(), Selection::default(), 0).await.unwrap().into_inner();
    let mut ends = Vec::new();
    for channel in [by_token.clone(), demoted, lab.channel_as(deleted, follower)] {
        let watch = wire::Workload::watch(channel.clone(), Selection::default(), 0)
            .await
            .unwrap()
            .into_inner();

        let request = wire::WaitWorkloadRequest {
            name: "db".into(),
            condition: "Deleted".into(),
            ..Default::default()
        };

        ends.push(tokio::spawn(watch.try_for_each(async |_| Ok(()))));
        ends.push(tokio::spawn(async {
            WorkloadServiceClient::new(channel).wait_workload(request).await.map(drop)
        }));
    }

    let id = identity.token.unwrap().id;
    users
        .delete_token(wire::DeleteTokenRequest { name: "ann".into(), id, ..Default::default() })
        .await
        .unwrap();

    let write = WorkloadServiceClient::new(by_token).put_workload(workload("late", 0)).await;
    assert_eq!(write.unwrap_err().code(), Code::Unauthenticated);
    lab.put_user("bob", &["metrics"]).await;
    users
        .delete_user(wire::DeleteUserRequest { name: "cid".into(), ..Default::default() })
        .await
        .unwrap();

    let ends = timeout(TEST_TIMEOUT, join_all(ends)).await.unwrap();
    let codes: Vec<_> = ends.into_iter().map(|end| end.unwrap().unwrap_err().code()).collect();
    assert_eq!(
        codes,
        [[Code::Unauthenticated; 2], [Code::PermissionDenied; 2], [Code::Unauthenticated; 2]]
            .concat()
    );

    while surviving.next().await.unwrap().unwrap().0 != wire::WatchEventType::Deleted {}
    assert_eq!(names(&list::<wire::User>(kept.clone()).await.unwrap()), ["admin", "ann", "bob"]);
    assert_eq!(get::<wire::User>(kept, "ann").await.unwrap().status.unwrap().tokens.len(), 1);

    // A new user of the same name doesn't bring the old certificate back.
    apply(
        &admin,
        "{apiVersion: dray/v1, kind: User, metadata: {name: cid}, spec: {roles: [admin]}}",
    )
    .await
    .unwrap();

    for holder in [deleted, "dray://user/root"] {
        let refused = list::<wire::Workload>(lab.channel_as(holder, follower)).await.unwrap_err();
        assert_eq!(refused.code(), Code::Unauthenticated, "{holder}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn scheduler_that_missed_a_revocation_accepts_no_write() {
    let mut lab = TestCluster::start();
    live_node(&lab, "node-1").await;
    let lagging = lab.follower().await;
    let ann = user_with(&lab, "ann", &["admin"], lagging).await;

    // A scheduler persists that an entry is committed along with a later entry.
    let mut workloads = WorkloadServiceClient::new(ann.clone());
    for name in ["db", "later"] {
        workloads.put_workload(workload(name, 0)).await.unwrap();
    }

    lab.kill(lagging);
    let delete = wire::DeleteUserRequest { name: "ann".into(), ..Default::default() };
    UserServiceClient::new(lab.admin(lab.leader().await)).delete_user(delete).await.unwrap();

    let others = lab.running();
    for id in others.iter() {
        lab.signal(*id, "STOP");
    }

    lab.run(lagging);
    let mut users = UserServiceClient::new(ann);
    until("the stale scheduler", || {
        let mut users = users.clone();
        async move { users.get_identity(wire::GetIdentityRequest {}).await.ok() }
    })
    .await;

    let request = wire::CreateTokenRequest { name: "admin".into(), ..Default::default() };
    // This update passes no read barrier.
    let update = workloads.put_workload(workload("db", 1));
    let (created, updated, ()) = tokio::join!(users.create_token(request), update, async {
        tokio::time::sleep(std::time::Duration::from_millis(200)).await;
        others.iter().for_each(|id| lab.signal(*id, "CONT"));
    });
    created.unwrap_err();
    updated.unwrap_err();

    let db = get::<wire::Workload>(lab.admin(lab.leader().await), "db").await.unwrap();
    assert_eq!(db.spec.unwrap().replicas, Some(0));
    let admin = get::<wire::User>(lab.admin(lab.leader().await), "admin").await.unwrap();
    assert_eq!(admin.status.unwrap().tokens, []);
}

#[tokio::test(flavor = "multi_thread")]
async fn audit_entry_of_a_huge_request_stays_small_enough_to_export() {
    let (lab, admin) = TestCluster::start_single().await;
    let tasks = (0..2_000).map(|slot| format!("db-{slot}")).collect();
    let request =
        wire::CreateMigrationGroupRequest { tasks, target: "node-1".into(), ..Default::default() };
    let ann = user_with(&lab, "ann", &["operator"], 1).await;
    wire::migration_service_client::MigrationServiceClient::new(ann)
        .create_migration_group(request)
        .await
        .unwrap_err();

    let request = wire::ExportAuditLogRequest { user: "ann".into(), since: None };
    let first = UserServiceClient::new(admin)
        .export_audit_log(request)
        .await
        .unwrap()
        .into_inner()
        .message()
        .await;
    assert_eq!(first.unwrap().unwrap().objects.len(), 1001);
}

#[tokio::test(flavor = "multi_thread")]
async fn audit_log_merges_the_schedulers_and_has_no_secrets() {
    let lab = TestCluster::prepare(3, 500);
    let mut lab = lab.started();
    let token = lab.put_user("ann", &["operator:default"]).await.text;
    let [one, two, three] = [1, 2, 3].map(|id| lab.anonymous(id).with_token(&token).unwrap());
    let secret = "{apiVersion: dray/v1, kind: Secret, metadata: {name: pw}, data: {a: hunter2}}";
    apply(&three, secret).await.unwrap();
    apply(&one, &secret.replace("pw", "pw.blog")).await.unwrap_err();
    list::<wire::Workload>(two.clone()).await.unwrap();
    list::<wire::User>(three).await.unwrap_err();

    let delete = wire::DeleteWorkloadRequest { name: "db".into(), ..Default::default() };
    WorkloadServiceClient::new(two).delete_workload(delete).await.unwrap_err();

    let export = async |channel| {
        let request = wire::ExportAuditLogRequest { user: "ann".into(), since: None };
        let entries =
            UserServiceClient::new(channel).export_audit_log(request).await.unwrap().into_inner();
        let line = |one: wire::AuditEntry| {
            format!("{} {} {}{}", one.scheduler, one.call, one.objects.concat(), one.error)
        };
        entries
            .map(|entry| entry.map_or_else(|end| Reason::of(&end).unwrap().name().into(), line))
            .collect::<Vec<_>>()
            .await
    };

    let all = [
        "3 Apply secret/pw",
        "1 Apply PERMISSION_DENIED",
        "3 ListUsers PERMISSION_DENIED",
        "2 DeleteWorkload workload/db",
        "2 DeleteWorkload NOT_FOUND",
    ];
    assert_eq!(export(lab.admin(1)).await, all);
    lab.kill(2);
    assert_eq!(export(lab.admin(1)).await, [&all[..3], &["AUDIT_LOG_INCOMPLETE"]].concat());

    for id in lab.ids() {
        let files = std::fs::read_dir(lab.data_dir(id).join("audit"))
            .unwrap()
            .map(|file| file.unwrap().path());
        let texts = files
            .chain([lab.data_dir(id).join("raft.log")])
            .map(|path| std::fs::read(path).unwrap());
        let text = texts.fold(lab.log(id), |all, bytes| all + &String::from_utf8_lossy(&bytes));
        assert!(!text.contains("hunter2") && !text.contains(&token[token.len() - 20..]));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn last_credential_of_the_admins_stays() {
    let (lab, _) = TestCluster::start_single().await;
    let id = lab.put_user("admin", &["admin"]).await.token.unwrap().id;

    let request = wire::DeleteTokenRequest { name: "admin".into(), id, ..Default::default() };
    apply(
        &lab.root(1),
        "{apiVersion: dray/v1, kind: User, metadata: {name: admin}, spec: {roles: [admin]}}",
    )
    .await
    .unwrap();
    let refused = UserServiceClient::new(lab.root(1)).delete_token(request).await.unwrap_err();
    assert!(refused.message().contains("token create admin"), "{refused}");
}

#[tokio::test(flavor = "multi_thread")]
async fn guesses_leave_traces() {
    const SECRET: &str =
        "{apiVersion: dray/v1, kind: Secret, metadata: {name: pin}, data: {pin: '1234'}}";

    let (lab, admin) = TestCluster::start_single().await;
    apply(&admin, SECRET).await.unwrap();
    let guess =
        wire::ApplyRequest { manifests: SECRET.into(), validate_only: true, ..Default::default() };
    ApplyServiceClient::new(admin.clone())
        .apply(guess)
        .await
        .unwrap()
        .into_inner()
        .message()
        .await
        .unwrap();
    assert!(
        list::<wire::Event>(admin.clone())
            .await
            .unwrap()
            .iter()
            .any(|event| event.reason == "Reveal")
    );

    apply(&lab.anonymous(1).with_token("dray_admin_0_0").unwrap(), SECRET).await.unwrap_err();
    until("the audit entry", || async {
        let log = UserServiceClient::new(admin.clone())
            .export_audit_log(wire::ExportAuditLogRequest::default())
            .await;
        let entries: Vec<_> = log.unwrap().into_inner().try_collect().await.unwrap();
        entries.into_iter().find(|entry| entry.error == "UNAUTHENTICATED")
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_renewable_token_is_renewed() {
    let (lab, admin) = TestCluster::start_single().await;
    let plain = lab.put_user("ann", &["metrics"]).await;
    let request =
        wire::CreateTokenRequest { name: "ann".into(), renewable: true, ..Default::default() };
    let renewable =
        UserServiceClient::new(admin.clone()).create_token(request).await.unwrap().into_inner();
    let renew = async |channel| {
        UserServiceClient::new(channel).renew_token(wire::RenewTokenRequest::default()).await
    };

    for channel in [admin, lab.anonymous(1).with_token(&plain.text).unwrap()] {
        assert_eq!(renew(channel).await.unwrap_err().code(), Code::InvalidArgument);
    }

    let renewed = renew(lab.anonymous(1).with_token(&renewable.text).unwrap()).await.unwrap();
    assert!(renewed.get_ref().expires_at.ms() > renewable.token.unwrap().expires_at.ms());
}

/// tonic's client enforces a deadline only until the response begins.
#[tokio::test(flavor = "multi_thread")]
async fn deadline_ends_an_open_call() {
    let (_lab, admin) = TestCluster::start_single().await;
    let mut request = tonic::Request::new(wire::WatchUsersRequest::default());
    request.set_timeout(std::time::Duration::from_secs(3));

    let watch = UserServiceClient::new(admin).watch_users(request).await.unwrap().into_inner();
    let ended = timeout(TEST_TIMEOUT, watch.try_for_each(async |_| Ok(()))).await.unwrap();
    assert_eq!(ended.unwrap_err().code(), Code::DeadlineExceeded);
}
