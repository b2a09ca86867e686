//! Tests of `ApplyCompose` and `DeleteCompose`. No task starts in these clusters.

use dray_client::Channel;
use dray_model::ids::Epoch;
use dray_model::{VolumeDir, VolumeId};
use dray_proto::status::{Reason, violations};
use dray_proto::time::from_ms;
use dray_proto::v1 as wire;
use dray_scheduler_core::Op;
use dray_scheduler_core::command::ImportedVolume;
use futures::TryStreamExt;
use tonic::{Code, Status};
use wire::apply_response::Message;
use wire::compose_service_client::ComposeServiceClient;
use wire::workload_service_client::WorkloadServiceClient;

use crate::agent::propose;
use crate::api::reason;
use crate::calls::live_node;
use crate::lab::{TestCluster, get, list, workload, workload_names};

/// Builds a request with the service `db`, and `other` on line 4.
fn request(other: &str) -> wire::ApplyComposeRequest {
    let text = format!(
        "name: shop\nservices:\n  db: {{image: 'redis:$TAG', env_file: db.env}}\n  {other}\n"
    );
    let attachment = wire::ComposeAttachment {
        path: "db.env".into(),
        text: "PASSWORD=hunter2".into(),
        ..Default::default()
    };

    wire::ApplyComposeRequest {
        files: vec![wire::ComposeFile { text, ..Default::default() }],
        environment: [("TAG".into(), "7".into())].into(),
        attachments: vec![attachment],
        ..Default::default()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn project_is_checked_and_applied_in_order() {
    let (lab, admin) = TestCluster::start_single().await;
    let apply = async |request: wire::ApplyComposeRequest| {
        let mut client = ComposeServiceClient::new(admin.clone());
        let responses = client.apply_compose(request).await?.into_inner();
        responses.map_ok(|response| response.message.unwrap()).try_collect::<Vec<_>>().await
    };

    for (other, wanted) in [
        ("web: {image: i, env_file: /etc/passwd}", "no such attachment"),
        ("web: {image: $PATH}", "variable PATH is not set"),
        ("web: {image: i, mem_limit: 1k}", "services.web.mem_limit: "),
        ("web: {build: .}", "build it first"),
    ] {
        let problem = violations(&apply(request(other)).await.unwrap_err()).remove(0).problem;
        assert!(problem.starts_with("compose.yaml:4:") && problem.contains(wanted), "{problem}");
    }

    let dry_run = wire::ApplyComposeRequest { validate_only: true, ..request("") };
    let messages = apply(dry_run).await.unwrap();
    let results = messages.iter().filter(|message| matches!(message, Message::Result(_)));
    assert_eq!(results.count(), 3, "a namespace, a secret and a workload");
    assert_eq!(reason(get::<wire::Namespace>(admin.clone(), "shop").await), Reason::NotFound);

    let messages = apply(request("old: {image: i}")).await.unwrap();
    assert!(!format!("{messages:?}").contains("hunter2"));
    let secret = get::<wire::Secret>(admin.clone(), "db-env.shop").await.unwrap();
    assert_eq!(secret.status.unwrap().project, "shop");

    // A secret that is only sent along with the project remains the user's.
    let own = wire::Secret {
        metadata: Some(wire::Metadata { name: "login.shop".into(), ..Default::default() }),
        data: [("key".into(), "value".into())].into(),
        ..Default::default()
    };
    let documents = vec![wire::Document { object: Some(wire::document::Object::Secret(own)) }];
    apply(wire::ApplyComposeRequest { documents, ..request("") }).await.unwrap();
    let secret = get::<wire::Secret>(admin.clone(), "login.shop").await.unwrap();
    assert_eq!(secret.status.unwrap().project, "");

    let waiting = request("web: {image: i, depends_on: [db]}");
    let waiting = wire::ApplyComposeRequest { timeout: from_ms(500), ..waiting };
    assert_eq!(reason(apply(waiting).await), Reason::WaitTimeout);
    assert_eq!(workload_names(admin.clone()).await, ["db.shop", "old.shop"]);

    let messages = apply(request("web: {image: i}")).await.unwrap();
    assert!(messages.contains(&Message::Orphan("old.shop".into())), "{messages:?}");

    WorkloadServiceClient::new(admin.clone()).put_workload(workload("own.shop", 0)).await.unwrap();
    let refused = apply(request("own: {image: i}")).await.unwrap_err();
    assert!(refused.message().contains("does not belong to this project"), "{refused}");

    // Each of these calls waits for `db`, and so keeps its expanded project.
    let token = lab.put_user("ann", &["operator:shop"]).await.text;
    let mut tenant = ComposeServiceClient::new(lab.anonymous(1).with_token(&token).unwrap());
    let waiting = request("web: {image: i, depends_on: [db]}");
    let mut open_calls = Vec::new();
    for _ in 0..8 {
        open_calls.push(tenant.apply_compose(waiting.clone()).await.unwrap());
    }
    assert_eq!(reason(tenant.apply_compose(waiting).await.map(drop)), Reason::Overloaded);
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_callers_dry_run_reveals_secrets() {
    let (_lab, admin) = TestCluster::start_single().await;

    deploy(&admin, request("")).await;
    deploy(&admin, request("")).await;
    assert!(!has_revealed_secret(&admin).await);

    deploy(&admin, wire::ApplyComposeRequest { validate_only: true, ..request("") }).await;
    assert!(has_revealed_secret(&admin).await);
}

async fn has_revealed_secret(channel: &Channel) -> bool {
    let events = list::<wire::Event>(channel.clone()).await.unwrap();
    events.iter().any(|event| event.reason == "Reveal")
}

/// Builds the request that deletes the project of [`request`].
fn deletion(other: &str) -> wire::DeleteComposeRequest {
    let wire::ApplyComposeRequest { files, environment, attachments, .. } = request(other);
    wire::DeleteComposeRequest { files, environment, attachments, ..Default::default() }
}

/// Calls `DeleteCompose`, and returns its messages without those about waits.
async fn delete(
    channel: &Channel,
    request: wire::DeleteComposeRequest,
) -> Result<Vec<Message>, Status> {
    let mut client = ComposeServiceClient::new(channel.clone());
    let responses = client.delete_compose(request).await?.into_inner();
    let responses: Vec<wire::ApplyResponse> = responses.try_collect().await?;

    let messages = responses.into_iter().filter_map(|response| response.message);
    Ok(messages.filter(|message| !matches!(message, Message::Waiting(_))).collect())
}

#[tokio::test(flavor = "multi_thread")]
async fn project_is_pruned_and_deleted_with_the_callers_rights() {
    let (lab, admin) = TestCluster::start_single().await;
    let deleted = |object: &str| Message::Deleted(object.into());
    let kept = |why: &str| Message::Note(format!("namespace/shop is kept because {why}"));

    let project = request("old: {image: i, environment: [PASSWORD=a]}");
    deploy(&admin, project).await;
    WorkloadServiceClient::new(admin.clone()).put_workload(workload("own.shop", 0)).await.unwrap();
    let token = lab.put_user("ann", &["operator:shop"]).await.text;
    let tenant = lab.anonymous(1).with_token(&token).unwrap();

    // Neither a refused call nor a dry run deletes anything.
    let refused = delete(&tenant, deletion("own: {image: i}")).await.unwrap_err();
    assert!(refused.message().contains("does not belong to this project"), "{refused}");
    let prune = wire::DeleteComposeRequest { prune: true, ..deletion("") };
    let with_volumes = wire::DeleteComposeRequest { volumes: true, ..prune.clone() };
    assert_eq!(reason(delete(&tenant, with_volumes).await), Reason::InvalidField);

    let dry_run = wire::DeleteComposeRequest { validate_only: true, ..deletion("") };
    let orphan = Message::Orphan("old.shop".into());
    let note = kept("you may not delete it");
    let wanted = [orphan, deleted("workload/db.shop"), deleted("secret/db-env.shop"), note];
    assert_eq!(delete(&tenant, dry_run).await.unwrap(), wanted);

    let dry_run = wire::DeleteComposeRequest { validate_only: true, ..prune.clone() };
    let pruned = [deleted("workload/old.shop"), deleted("secret/old-env.shop")];
    assert_eq!(delete(&tenant, dry_run).await.unwrap(), pruned);
    assert_eq!(workload_names(admin.clone()).await, ["db.shop", "old.shop", "own.shop"]);

    assert_eq!(delete(&tenant, prune).await.unwrap(), pruned);
    assert_eq!(workload_names(admin.clone()).await, ["db.shop", "own.shop"]);

    // A secret of the files is gone at once, and a workload only after its tasks.
    let note = kept("you may not delete it");
    let wanted = [deleted("secret/db-env.shop"), deleted("workload/db.shop"), note];
    assert_eq!(delete(&tenant, deletion("")).await.unwrap(), wanted);

    let dry_run = wire::DeleteComposeRequest { validate_only: true, ..deletion("") };
    let note = kept("it still has workload/own.shop");
    assert_eq!(delete(&admin, dry_run).await.unwrap(), [note]);

    let note = kept("it still has workload/own.shop");
    assert_eq!(delete(&admin, deletion("")).await.unwrap(), [note]);

    // A document that the caller may not delete fails the call, but doesn't stop the others.
    WorkloadServiceClient::new(admin.clone()).put_workload(workload("other", 0)).await.unwrap();
    let document = |name: &str| wire::Document {
        object: workload(name, 0).workload.map(wire::document::Object::Workload),
    };
    let documents = vec![document("other"), document("own.shop")];
    let refused = delete(&tenant, wire::DeleteComposeRequest { documents, ..deletion("") }).await;
    assert_eq!(refused.unwrap_err().code(), Code::PermissionDenied);
    assert_eq!(workload_names(admin.clone()).await, ["other"]);

    assert_eq!(delete(&tenant, deletion("")).await.unwrap(), [kept("you may not delete it")]);
    assert_eq!(delete(&admin, deletion("")).await.unwrap(), [deleted("namespace/shop")]);
}

/// Calls `ApplyCompose`, and returns its messages.
async fn deploy(channel: &Channel, request: wire::ApplyComposeRequest) -> Vec<Message> {
    let applying = ComposeServiceClient::new(channel.clone()).apply_compose(request).await.unwrap();
    let responses: Vec<wire::ApplyResponse> = applying.into_inner().try_collect().await.unwrap();
    responses.into_iter().filter_map(|response| response.message).collect()
}

/// Checks that the service `worker` runs once when it joins the task of `app`, and when it leaves.
async fn check_regrouping(admin: &Channel) {
    let has_worker =
        async || workload_names(admin.clone()).await.iter().any(|name| name == "worker.shop");
    let project = |volumes: &str| {
        request(&format!(
            "app: {{image: i, ports: ['8008:8008'], volumes: ['media:/data']}}\n  \
             worker: {{image: i, ports: ['8083:8083'], volumes: [{volumes}]}}\n\
             volumes: {{media: {{}}}}"
        ))
    };
    let advice = "`clusterctl restart db.shop`";

    let separate = format!("{:?}", deploy(admin, project("")).await);
    assert!(!separate.contains(advice), "{separate}");

    let joined = format!("{:?}", deploy(admin, project("'media:/data'")).await);
    assert!(!has_worker().await);
    assert!(joined.contains(advice) && !joined.contains("Orphan"), "{joined}");
    assert!(!joined.contains("restart app.shop"), "{joined}");

    let split = format!("{:?}", deploy(admin, project("")).await);
    assert!(has_worker().await);
    assert!(split.contains(advice) && split.contains("app.shop will be deleted"), "{split}");
}

#[tokio::test(flavor = "multi_thread")]
async fn sidecars_of_one_name_are_not_a_moved_service() {
    let (_lab, admin) = TestCluster::start_single().await;
    let service = "{image: i, x-dray: {template: {containers: [{name: proxy, image: i}]}}}";
    deploy(&admin, request(&format!("web: {service}\n  old: {service}"))).await;

    let messages = deploy(&admin, request(&format!("web: {service}"))).await;

    assert!(messages.contains(&Message::Orphan("old.shop".into())), "{messages:?}");
    assert!(workload_names(admin.clone()).await.iter().any(|name| name == "old.shop"));
}

#[tokio::test(flavor = "multi_thread")]
async fn edits_keep_inactive_secrets_and_run_each_service_once() {
    let (_lab, admin) = TestCluster::start_single().await;
    let tools = "tools: {image: i, profiles: [x], environment: [PASSWORD=a], secrets: [db_login], \
                 volumes: ['./db.env:/login:ro']}\nsecrets: {db_login: {environment: TAG}}";
    let profiles = vec!["x".to_owned()];
    let with_tools = wire::ApplyComposeRequest { profiles, ..request(tools) };
    deploy(&admin, with_tools).await;

    let by_hand = wire::DeleteWorkloadRequest { name: "tools.shop".into(), ..Default::default() };
    WorkloadServiceClient::new(admin.clone()).delete_workload(by_hand).await.unwrap();

    let prune = |other: &str| wire::DeleteComposeRequest { prune: true, ..deletion(other) };
    let messages = delete(&admin, prune(tools)).await.unwrap();
    assert!(messages.is_empty(), "{messages:?}");

    let messages = delete(&admin, prune("")).await.unwrap();
    for object in ["secret/tools-env.shop", "secret/db-login.shop", "config/tools-login.shop"] {
        assert!(messages.contains(&Message::Deleted(object.into())), "{messages:?}");
    }

    check_regrouping(&admin).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn deletion_lists_the_generated_namespace_and_kept_secrets() {
    let (_lab, admin) = TestCluster::start_single().await;
    deploy(&admin, request("")).await;

    let dry_run = wire::DeleteComposeRequest { validate_only: true, ..deletion("") };
    let objects = ["workload/db.shop", "secret/db-env.shop", "namespace/shop"];
    let wanted = objects.map(|object| Message::Deleted(object.into()));
    assert_eq!(delete(&admin, dry_run).await.unwrap(), wanted);
    get::<wire::Namespace>(admin.clone(), "shop").await.unwrap();

    // A secret that is still in use is kept with a note, and doesn't fail the deletion.
    let web = "web: {image: i, secrets: [login]}\nsecrets: {login: {environment: TAG}}";
    deploy(&admin, request(&format!("old: {{image: i, secrets: [login]}}\n  {web}"))).await;
    let note = "secret/login.shop is kept because it is in use by workload/old.shop";
    for validate_only in [true, false] {
        let request = wire::DeleteComposeRequest { validate_only, ..deletion(web) };
        let messages = delete(&admin, request).await.unwrap();
        assert!(messages.contains(&Message::Note(note.into())), "{messages:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn volumes_are_deleted_before_a_namespace_document() {
    let (lab, admin) = TestCluster::start_single().await;
    let text = "{name: shop, services: {db: {image: i, deploy: {replicas: 0}}}}";
    let files = vec![wire::ComposeFile { text: text.into(), ..Default::default() }];
    deploy(&admin, wire::ApplyComposeRequest { files: files.clone(), ..Default::default() }).await;

    // A volume that is imported for a service joins the project, and outlives its workload.
    live_node(&lab, "node-1").await;
    let id: VolumeId = "db-0.shop/rows".parse().unwrap();
    let dir = VolumeDir::new(&id, 0, Epoch(0));
    let volumes = vec![ImportedVolume { id, dir, size_bytes: 32 << 20 }];
    let import = Op::ImportVolume { node: "node-1".parse().unwrap(), volumes };
    propose(&lab, lab.leader().await, import).await;
    let project = wire::DeleteComposeRequest { files, ..Default::default() };
    delete(&admin, project.clone()).await.unwrap();

    let namespace = wire::Namespace {
        metadata: Some(wire::Metadata { name: "shop".into(), ..Default::default() }),
        spec: Some(wire::NamespaceSpec::default()),
        status: None,
    };
    let object = Some(wire::document::Object::Namespace(namespace));
    let documents = vec![wire::Document { object }];
    let with_volumes = wire::DeleteComposeRequest { documents, volumes: true, ..project };

    let objects = ["volume/db-0.shop/rows", "namespace/shop"];
    let wanted = objects.map(|object| Message::Deleted(object.into()));
    for validate_only in [true, false] {
        let request = wire::DeleteComposeRequest { validate_only, ..with_volumes.clone() };
        assert_eq!(delete(&admin, request).await.unwrap(), wanted);
    }
    assert_eq!(reason(get::<wire::Namespace>(admin, "shop").await), Reason::NotFound);
}
