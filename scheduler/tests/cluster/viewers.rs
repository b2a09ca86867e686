//! Tests that a viewer can't read the passwords that a Compose project has interpolated.

use dray_proto::v1 as wire;
use futures::TryStreamExt;
use wire::compose_service_client::ComposeServiceClient;
use wire::workload_service_client::WorkloadServiceClient;

use crate::lab::{TestCluster, get, list};

const PROJECT: &str = "
name: shop
services:
  cache:
    image: redis:7
    entrypoint: [sh, -c, 'run ${X}']
    command: --requirepass ${X}
    environment: { OPTIONS: '-Dpw=${X}' }
    healthcheck: { test: 'redis-cli -a ${X} ping' }
    post_start: [{ command: 'warm ${X}' }]
    pre_stop: [{ command: 'save ${X}' }]
    labels: { login: '${CACHE_PASSWORD}' }
";

#[tokio::test(flavor = "multi_thread")]
async fn viewer_sees_no_interpolated_password() {
    let (lab, admin) = TestCluster::start_single().await;
    for password in ["hunter1", "hunter2"] {
        let request = wire::ApplyComposeRequest {
            files: vec![wire::ComposeFile { text: PROJECT.into(), ..Default::default() }],
            environment: ["X", "CACHE_PASSWORD"].map(|name| (name.into(), password.into())).into(),
            ..Default::default()
        };
        let applying = ComposeServiceClient::new(admin.clone()).apply_compose(request).await;
        applying.unwrap().into_inner().try_collect::<Vec<_>>().await.unwrap();
    }

    let token = lab.put_user("ann", &["viewer", "operator:default"]).await.text;
    let viewer = lab.anonymous(1).with_token(&token).unwrap();
    let mut client = WorkloadServiceClient::new(viewer.clone());
    let watch = client.watch_workloads(wire::WatchWorkloadsRequest::default()).await.unwrap();
    let seen = format!(
        "{:?}",
        (
            watch.into_inner().message().await.unwrap().unwrap().object.unwrap(),
            get::<wire::Workload>(viewer.clone(), "cache.shop").await.unwrap(),
            list::<wire::Workload>(viewer.clone()).await.unwrap(),
            list::<wire::Task>(viewer.clone()).await.unwrap(),
            list::<wire::Event>(viewer).await.unwrap(),
        )
    );
    assert!(!seen.contains("hunter") && seen.contains("OPTIONS"), "{seen}");

    let token = lab.put_user("bob", &["operator:shop"]).await.text;
    let operator = lab.anonymous(1).with_token(&token).unwrap();
    let seen = format!("{:?}", get::<wire::Workload>(operator, "cache.shop").await.unwrap());
    assert_eq!(seen.matches("hunter2").count(), 6, "{seen}");
}
