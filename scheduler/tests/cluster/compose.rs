//! Tests of `ApplyCompose`. The cluster has no nodes, so no task starts.

use dray_proto::status::{Reason, violations};
use dray_proto::time::from_ms;
use dray_proto::v1 as wire;
use futures::TryStreamExt;
use wire::apply_response::Message;
use wire::compose_service_client::ComposeServiceClient;
use wire::workload_service_client::WorkloadServiceClient;

use crate::api::reason;
use crate::lab::{TestCluster, get, workload, workload_names};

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
