//! Tests of what all kinds of objects share: pages, filters, etags, transactions, waits and
//! watches.

use std::fmt::Debug;
use std::time::Duration;

use dray_api::Object;
use dray_client::Channel;
use dray_client::{Kind, Selection};
use dray_pki::connect::ExpectedPeer;
use dray_pki::tls::Credentials;
use dray_proto::status::{LINE_KEY, Reason, info, violations};
use dray_proto::time::from_ms;
use dray_proto::v1 as wire;
use futures::TryStreamExt;
use tokio::time::{sleep, timeout};
use tonic::Status;
use tonic::transport::Endpoint;
use wire::apply_service_client::ApplyServiceClient;
use wire::node_service_client::NodeServiceClient;
use wire::secret_service_client::SecretServiceClient;
use wire::workload_service_client::WorkloadServiceClient;

use crate::agent::FakeAgent;
use crate::lab::{
    TEST_TIMEOUT, TestCluster, get, labeled, list, names, until, workload, workload_names,
};
use crate::secrets::password;

pub(crate) fn reason(result: Result<impl Debug, Status>) -> Reason {
    let refused = result.unwrap_err();
    Reason::of(&refused).unwrap_or_else(|| panic!("{refused:?}"))
}

fn invalid_field(result: Result<impl Debug, Status>) -> String {
    violations(&result.unwrap_err()).remove(0).field
}

async fn select<T: Kind>(channel: &Channel, selection: Selection) -> Result<Vec<String>, Status> {
    Ok(names(&T::list(channel.clone(), selection, String::new()).await?.into_inner().0))
}

async fn delete(channel: &Channel, name: &str) {
    let request = wire::DeleteWorkloadRequest { name: name.into(), ..Default::default() };
    WorkloadServiceClient::new(channel.clone()).delete_workload(request).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn lists_are_paged_and_filtered() {
    let (_lab, admin) = TestCluster::start_single().await;
    let mut client = WorkloadServiceClient::new(admin.clone());
    for (name, tier) in [("a", "web"), ("b", "db"), ("c", "web"), ("d", "db"), ("e", "web")] {
        client.put_workload(labeled(name, "tier", tier)).await.unwrap();
    }

    let page = async |filter: &str, token: &str| {
        let filter = filter.into();
        let page_token = token.into();
        let request =
            wire::ListWorkloadsRequest { filter, page_size: 2, page_token, ..Default::default() };
        let page = client.clone().list_workloads(request).await?.into_inner();
        Ok::<_, Status>((names(&page.items).join(" "), page.next_page_token))
    };
    let (first, token) = page("", "").await.unwrap();
    assert_eq!(first, "a b");
    assert_eq!(page("", &token).await.unwrap().0, "c d");
    assert_eq!(invalid_field(page("type=service", &token).await), "page_token");

    // The token names `b`, and the next page would start with `c`.
    for name in ["b", "c"] {
        delete(&admin, name).await;
    }

    until("the deletions", || async {
        (workload_names(admin.clone()).await.len() == 3).then_some(())
    })
    .await;
    assert_eq!(page("", &token).await.unwrap(), ("d e".into(), String::new()));

    let workloads = async |selection| select::<wire::Workload>(&admin, selection).await;
    assert_eq!(workloads(Selection::labels("tier=web")).await.unwrap(), ["a", "e"]);
    assert_eq!(workloads(Selection::any_of("name", ["a", "d"])).await.unwrap(), ["a", "d"]);

    let both = Selection { labels: "tier=web".into(), ..Selection::filter("name!=a,type=service") };
    assert_eq!(workloads(both).await.unwrap(), ["e"]);
    assert!(workloads(Selection::filter("type=job")).await.unwrap().is_empty());
    assert_eq!(invalid_field(workloads(Selection::filter("tier=web")).await), "filter");
    let created = Selection::filter("object=workload/a,reason=Created,by=admin");
    assert_eq!(select::<wire::Event>(&admin, created).await.unwrap().len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn stale_etags_are_refused() {
    let (lab, admin) = TestCluster::start_single().await;
    let _agent = FakeAgent::attach(&lab, "node-1").await;
    let node = async || get::<wire::Node>(admin.clone(), "node-1").await.unwrap();
    let label = async |value: &str, etag: &str| {
        let name = "node-1".into();
        let set = [("zone".into(), value.into())].into();
        let request = wire::LabelNodeRequest { name, set, etag: etag.into(), ..Default::default() };
        NodeServiceClient::new(admin.clone()).label_node(request).await
    };

    let stale = node().await.metadata().etag.clone();
    label("a", &stale).await.unwrap();
    assert_eq!(reason(label("b", &stale).await), Reason::EtagMismatch);
    assert_eq!(node().await.metadata().labels["zone"], "a");

    let put = async |value: &str, etag: &str| {
        let mut request = password(value);
        request.secret.as_mut().unwrap().metadata_mut().etag = etag.into();
        let stored =
            SecretServiceClient::new(admin.clone()).put_secret(request).await?.into_inner();
        Ok::<_, Status>(stored.secret.unwrap().metadata().etag.clone())
    };

    let delete = async |etag: &str| {
        let request = wire::DeleteSecretRequest {
            name: "db".into(),
            etag: etag.into(),
            ..Default::default()
        };
        SecretServiceClient::new(admin.clone()).delete_secret(request).await
    };

    let stale = put("one", "").await.unwrap();
    let current = put("two", &stale).await.unwrap();
    assert_eq!(reason(put("three", &stale).await), Reason::EtagMismatch);
    assert_eq!(reason(delete(&stale).await), Reason::EtagMismatch);

    delete(&current).await.unwrap();
}

/// Returns manifests for the workloads `web` and `db`. The arguments are added to the second, in
/// lines 11 and 13.
fn manifests(metadata: &str, spec: &str) -> wire::ApplyRequest {
    let head = "apiVersion: dray/v1\nkind: Workload";
    let template = "template: {containers: [{image: 'redis:7'}]}";
    let web = format!("{head}\nmetadata: {{name: web}}\nspec:\n  {template}");
    let db = format!("{head}\nmetadata:\n  name: db\n  {metadata}\nspec:\n  {spec}\n  {template}");
    wire::ApplyRequest { manifests: format!("{web}\n---\n{db}\n"), ..Default::default() }
}

#[tokio::test(flavor = "multi_thread")]
async fn manifests_are_applied_as_one_change() {
    use wire::Change::{Created, Unchanged, Updated};
    use wire::apply_response::Message;
    use wire::apply_result::Result as Applied;

    let (_lab, admin) = TestCluster::start_single().await;
    let apply = async |request: wire::ApplyRequest| {
        let responses = ApplyServiceClient::new(admin.clone()).apply(request).await?.into_inner();
        let change = |response: wire::ApplyResponse| match response.message {
            Some(Message::Result(wire::ApplyResult {
                result: Some(Applied::Workload(applied)),
            })) => applied.change(),
            other => panic!("{other:?}"),
        };
        responses.map_ok(change).try_collect::<Vec<_>>().await
    };

    WorkloadServiceClient::new(admin.clone()).put_workload(workload("db", 0)).await.unwrap();
    // Validation refuses the first request, the state machine the second, and the parser the third.
    for (request, why, field, line) in [
        (
            manifests("", "replicas: 1000000"),
            Reason::InvalidField,
            "manifests[1].spec.replicas",
            "13",
        ),
        (manifests("etag: stale", ""), Reason::EtagMismatch, "manifests[1].metadata.etag", "11"),
        (manifests("", "replica: 1"), Reason::InvalidField, "manifests[1].spec.replica", "13"),
    ] {
        let refused = apply(request).await.unwrap_err();
        let [violation, ..] = &violations(&refused)[..] else { panic!("{refused:?}") };
        assert_eq!((Reason::of(&refused), violation.field.as_str()), (Some(why), field));
        assert!(violation.problem.starts_with(&format!("line {line}: ")), "{violation}");
        assert_eq!(info(&refused, LINE_KEY).as_deref(), Some(line));
    }

    let dry_run = wire::ApplyRequest { validate_only: true, ..manifests("", "") };
    assert_eq!(apply(dry_run).await.unwrap(), [Created, Updated]);
    let all = list::<wire::Workload>(admin.clone()).await.unwrap();
    assert_eq!(names(&all), ["db"]);
    assert_eq!(all[0].spec.as_ref().unwrap().replicas, Some(0));

    let once = |spec| wire::ApplyRequest { request_id: "once".into(), ..manifests("", spec) };
    for _ in 0..2 {
        assert_eq!(apply(once("")).await.unwrap(), [Created, Updated]);
    }

    assert_eq!(reason(apply(once("replicas: 2")).await), Reason::RequestIdReused);
    assert_eq!(apply(manifests("", "")).await.unwrap(), [Unchanged, Unchanged]);
}

#[tokio::test(flavor = "multi_thread")]
async fn wait_ends_with_a_verdict() {
    let (_lab, admin) = TestCluster::start_single().await;
    let mut client = WorkloadServiceClient::new(admin.clone());
    let wait = async |condition: &str, revision, timeout_ms| {
        let name = "web".into();
        let condition = condition.into();
        let timeout = from_ms(timeout_ms);
        let request = wire::WaitWorkloadRequest { name, condition, timeout, revision };
        WorkloadServiceClient::new(admin.clone()).wait_workload(request).await
    };
    assert_eq!(reason(wait("", 0, 100).await), Reason::NotFound);
    // Without nodes, the task stays pending.
    client.put_workload(workload("web", 1)).await.unwrap();
    assert_eq!(reason(wait("", 0, 100).await), Reason::WaitTimeout);
    assert_eq!(reason(wait("Deleted", 0, 100).await), Reason::WaitTimeout);
    assert_eq!(invalid_field(wait("Happy", 0, 100).await), "condition");

    let (ready, ()) = tokio::join!(wait("ready", 0, 30_000), async {
        sleep(Duration::from_millis(100)).await;
        client.put_workload(workload("web", 0)).await.unwrap();
    });
    assert!(ready.unwrap().get_ref().condition("Ready").unwrap().status);

    client
        .restart_workload(wire::RestartWorkloadRequest { name: "web".into(), ..Default::default() })
        .await
        .unwrap();
    assert_eq!(reason(wait("", 1, 30_000).await), Reason::ConditionFailed);

    let (deleted, ()) = tokio::join!(wait("Deleted", 0, 30_000), delete(&admin, "web"));
    assert_eq!(deleted.unwrap().get_ref().name(), "web");
    assert!(workload_names(admin.clone()).await.is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn stalled_watcher_blocks_no_write_and_catches_up() {
    const WRITES: usize = 100;

    let (lab, admin) = TestCluster::start_single().await;
    let credentials = Credentials::load(&lab.certificate("dray://user/admin")).unwrap();
    let small_window = |endpoint: Endpoint| endpoint.initial_stream_window_size(1024);
    let slow = credentials.channel_with(
        &lab.addresses[&1].to_string(),
        ExpectedPeer::AnyScheduler,
        small_window,
    );

    let mut watch = wire::Workload::watch(slow.unwrap().into(), Selection::default(), 0)
        .await
        .unwrap()
        .into_inner();
    let mut client = WorkloadServiceClient::new(admin);
    for n in 1..=WRITES {
        let write = client.put_workload(labeled("web", "n", &n.to_string()));
        timeout(TEST_TIMEOUT, write).await.unwrap().unwrap();
    }

    let mut seen = Vec::<usize>::new();
    while seen.last() != Some(&WRITES) {
        let (_, object, _) =
            timeout(TEST_TIMEOUT, watch.try_next()).await.unwrap().unwrap().unwrap();
        seen.extend(
            object.map(|workload| workload.metadata().labels["n"].parse::<usize>().unwrap()),
        );
    }

    assert!(
        seen.is_sorted() && seen.len() < WRITES / 2,
        "the changes should be coalesced: {seen:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn small_requests_with_huge_effects_are_refused() {
    let (_lab, admin) = TestCluster::start_single().await;
    let apply =
        async |request| ApplyServiceClient::new(admin.clone()).apply(request).await.map(drop);
    let documents = vec![wire::Document::default(); 50_001];
    assert_eq!(
        invalid_field(apply(wire::ApplyRequest { documents, ..Default::default() }).await),
        "request"
    );

    let compose = async |request| {
        let mut client = wire::compose_service_client::ComposeServiceClient::new(admin.clone());
        client.apply_compose(request).await.map(drop)
    };
    let attachments = vec![wire::ComposeAttachment::default(); 50_001];
    let attaching = wire::ApplyComposeRequest { attachments, ..Default::default() };
    assert_eq!(invalid_field(compose(attaching).await), "request");

    // A project's name and those of its workloads are stored with each of its secrets.
    for (project, services) in [("p".repeat(129), 1), ("p".into(), 257)] {
        let services: String = (0..services).map(|n| format!("  s{n}: {{image: i}}\n")).collect();
        let file = wire::ComposeFile { text: format!("services:\n{services}"), path: "c".into() };
        let request =
            wire::ApplyComposeRequest { project, files: vec![file], ..Default::default() };
        assert_eq!(invalid_field(compose(request).await), "files");
    }

    for validate_only in [false, true] {
        let long_id = wire::PutWorkloadRequest {
            request_id: "r".repeat(129),
            validate_only,
            ..workload("a", 0)
        };
        let refused = WorkloadServiceClient::new(admin.clone()).put_workload(long_id).await;
        assert_eq!(invalid_field(refused), "request_id");
    }

    for selection in
        [Selection::filter(["name"; 33].join(",")), Selection::any_of("name", ["a"; 1001])]
    {
        assert_eq!(invalid_field(select::<wire::Workload>(&admin, selection).await), "filter");
    }

    assert!(workload_names(admin).await.is_empty());
}

/// Concurrent writes and reads share their batches to the leader.
#[tokio::test(flavor = "multi_thread")]
async fn concurrent_clients_read_their_writes_from_other_schedulers() {
    let lab = &TestCluster::start();
    lab.leader().await;

    let clients = (0..24).map(|number| async move {
        let name = format!("client{number}");
        let mut writer = WorkloadServiceClient::new(lab.admin(number % 3 + 1));
        let reader = lab.admin((number + 1) % 3 + 1);

        for version in 0..10 {
            let value = version.to_string();
            let applied = writer.put_workload(labeled(&name, "version", &value)).await.unwrap();
            let change = if version == 0 { wire::Change::Created } else { wire::Change::Updated };
            assert_eq!(applied.get_ref().change(), change);

            let read = get::<wire::Workload>(reader.clone(), &name).await.unwrap();
            assert_eq!(read.metadata.unwrap().labels["version"], value);
        }
    });
    futures::future::join_all(clients).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn container_that_no_node_checks_gets_a_warning() {
    let lab = TestCluster::start();
    // Nothing listens at this node's address.
    let mut hello = crate::agent::hello("node-1");
    hello.info.capabilities.kernel = "6.1".into();
    let _agent = FakeAgent::attach_with(&lab, hello).await;

    let mut client = WorkloadServiceClient::new(lab.admin(lab.leader().await));
    let warnings = client.put_workload(workload("web", 0)).await.unwrap().into_inner().warnings;
    assert!(warnings.iter().any(|warning| warning.contains("wasn't checked")), "{warnings:?}");
}
