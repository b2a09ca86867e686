//! Tests of the single calls of each kind of object. `coverage.rs` says which test covers which
//! call.

use std::time::Duration;

use dray_api::Object;
use dray_client::{Channel, Kind, Selection};
use dray_proto::status::Reason;
use dray_proto::time::from_ms;
use dray_proto::v1 as wire;
use futures::{TryStreamExt, stream};
use tokio::time::{sleep, timeout};
use wire::backup_schedule_service_client::BackupScheduleServiceClient;
use wire::balancer_service_client::BalancerServiceClient;
use wire::checkpoint_service_client::CheckpointServiceClient;
use wire::config_service_client::ConfigServiceClient;
use wire::container_service_client::ContainerServiceClient;
use wire::ingress_service_client::IngressServiceClient;
use wire::migration_service_client::MigrationServiceClient;
use wire::namespace_service_client::NamespaceServiceClient;
use wire::node_service_client::NodeServiceClient;
use wire::secret_service_client::SecretServiceClient;
use wire::task_service_client::TaskServiceClient;
use wire::volume_service_client::VolumeServiceClient;
use wire::workload_service_client::WorkloadServiceClient;

use crate::agent::FakeAgent;
use crate::api::reason;
use crate::lab::{TEST_TIMEOUT, TestCluster, get, list, names, until, workload};
use crate::migrations::{self, report_full_memory, with_two_nodes};
use crate::relays::FakePeer;
use crate::secrets::password;

/// Builds a message from some of its fields, each converted with `into`.
macro_rules! message {
    ($type:ident { $($field:ident: $value:expr),* $(,)? }) => {{
        #[allow(clippy::needless_update, reason = "some messages have no other fields")]
        let message = wire::$type { $($field: $value.into(),)* ..Default::default() };
        message
    }};
}

fn millis(ms: u64) -> Option<prost_types::Duration> {
    from_ms(ms)
}

/// Checks that get, list and watch all return an object.
pub(crate) async fn check_reads<K: Kind>(channel: &Channel, name: &str) {
    assert_eq!(get::<K>(channel.clone(), name).await.unwrap().name(), name);
    assert!(
        list::<K>(channel.clone()).await.unwrap().iter().any(|one| one.name() == name),
        "{name}"
    );

    let mut watch = K::watch(channel.clone(), Selection::default(), 0).await.unwrap().into_inner();
    loop {
        let (event, object, _) =
            timeout(TEST_TIMEOUT, watch.try_next()).await.unwrap().unwrap().unwrap();
        assert_eq!(event, wire::WatchEventType::Put, "the watch lacks {name}");
        if object.unwrap().name() == name {
            return;
        }
    }
}

/// Sends heartbeats until the session ends.
fn keep_alive(mut agent: FakeAgent) {
    tokio::spawn(async move {
        let mut sequence = 10;
        while agent.heartbeat(sequence).await.is_ok() {
            sequence += 1;
            sleep(Duration::from_millis(100)).await;
        }
    });
}

/// Adds a node that has a disk, sends heartbeats, and answers as a [`FakePeer`].
pub(crate) async fn live_node(lab: &TestCluster, name: &str) {
    let mut hello = FakePeer::default().serve(lab, name).await;
    hello.info.capacity.disk_bytes = 100 << 30;
    keep_alive(FakeAgent::attach_with(lab, hello).await);
}

/// Starts a cluster with two nodes that send heartbeats, and `redis-0` running on the first.
async fn with_running_task() -> (TestCluster, Channel) {
    let (lab, source, target) = with_two_nodes().await;
    keep_alive(source);
    keep_alive(target);
    let admin = lab.admin(lab.leader().await);
    (lab, admin)
}

#[tokio::test(flavor = "multi_thread")]
async fn workload_is_scaled_restarted_and_rolled_back() {
    let (_lab, admin) = TestCluster::start_single().await;
    let mut client = WorkloadServiceClient::new(admin.clone());
    client.put_workload(workload("web", 0)).await.unwrap();
    check_reads::<wire::Workload>(&admin, "web").await;

    let created = Selection::filter("object=workload/web,reason=Created,level=info");
    let events =
        wire::Event::list(admin.clone(), created, String::new()).await.unwrap().into_inner().0;
    check_reads::<wire::Event>(&admin, events[0].name()).await;

    let restarted =
        client.restart_workload(message!(RestartWorkloadRequest { name: "web" })).await.unwrap();
    assert_eq!(restarted.into_inner().status.unwrap().revision, 2);

    let undone = client
        .undo_workload(message!(UndoWorkloadRequest { name: "web", revision: 1u64 }))
        .await
        .unwrap();
    let latest = undone.into_inner().status.unwrap().revisions.pop().unwrap();
    assert_eq!(
        (latest.number, latest.origin(), latest.copy_of),
        (3, wire::RevisionOrigin::Undo, 1)
    );

    let scaled =
        client.scale_workload(message!(ScaleWorkloadRequest { name: "web", replicas: 2u32 })).await;
    assert_eq!(scaled.unwrap().into_inner().workload.unwrap().spec.unwrap().replicas, Some(2));
}

#[tokio::test(flavor = "multi_thread")]
async fn restarting_task_is_not_ready_and_migrating_task_takes_no_signal() {
    let (_lab, admin) = with_running_task().await;
    let mut tasks = TaskServiceClient::new(admin.clone());
    let wait = |ms| message!(WaitTaskRequest { name: "redis-0", timeout: millis(ms) });
    let etag = tasks.wait_task(wait(30_000)).await.unwrap().get_ref().metadata().etag.clone();

    let migrate = message!(CreateMigrationRequest { task: "redis-0" });
    MigrationServiceClient::new(admin.clone()).create_migration(migrate).await.unwrap();
    let mut containers = ContainerServiceClient::new(admin.clone());
    for (signal, refusal) in [("HUP", Reason::TaskBusy), ("NOPE", Reason::InvalidField)] {
        let request = message!(SignalRequest { task: "redis-0", signal: signal });
        assert_eq!(reason(containers.signal(request).await), refusal);
    }

    let restart = message!(RestartTaskRequest { name: "redis-0", etag: etag });
    let stopping = tasks.restart_task(restart.clone()).await.unwrap().into_inner();
    assert_eq!(stopping.desired(), wire::DesiredState::Stop);
    assert_eq!(reason(tasks.wait_task(wait(1)).await), Reason::WaitTimeout);
    assert_eq!(reason(tasks.restart_task(restart).await), Reason::EtagMismatch);
}

#[tokio::test(flavor = "multi_thread")]
async fn running_task_is_ready_and_its_rollout_can_be_paused() {
    let (_lab, admin) = with_running_task().await;
    check_reads::<wire::Task>(&admin, "redis-0").await;
    let wait = message!(WaitTaskRequest { name: "redis-0", timeout: millis(30_000) });
    assert!(TaskServiceClient::new(admin.clone()).wait_task(wait).await.unwrap().get_ref().ready);

    let mut client = WorkloadServiceClient::new(admin);
    let pause = |paused: bool| message!(PauseRolloutRequest { name: "redis", paused: paused });
    assert_eq!(reason(client.pause_rollout(pause(true)).await), Reason::NoRollout);
    client.restart_workload(message!(RestartWorkloadRequest { name: "redis" })).await.unwrap();
    for paused in [true, false] {
        let status =
            client.pause_rollout(pause(paused)).await.unwrap().into_inner().status.unwrap();
        assert_eq!(status.rollout.unwrap().paused, paused);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn wait_for_cancelled_migration_fails() {
    let (_lab, admin) = with_running_task().await;
    let mut client = MigrationServiceClient::new(admin.clone());
    client.create_migration(migrations::request()).await.unwrap();
    check_reads::<wire::Migration>(&admin, "m-1").await;

    let wait = |ms| message!(WaitMigrationRequest { name: "m-1", timeout: millis(ms) });
    assert_eq!(reason(client.wait_migration(wait(50)).await), Reason::WaitTimeout);
    client.cancel_migration(message!(CancelMigrationRequest { name: "m-1" })).await.unwrap();

    assert_eq!(reason(client.wait_migration(wait(30_000)).await), Reason::ConditionFailed);
}

#[tokio::test(flavor = "multi_thread")]
async fn node_is_cordoned_tainted_drained_and_deleted() {
    let (lab, admin) = TestCluster::start_single().await;
    live_node(&lab, "node-1").await;
    check_reads::<wire::Node>(&admin, "node-1").await;
    let images = list::<wire::Image>(admin.clone()).await.unwrap();
    check_reads::<wire::Image>(&admin, images[0].name()).await;

    let mut client = NodeServiceClient::new(admin.clone());
    let name = "node-1";
    assert!(
        client
            .cordon_node(message!(CordonNodeRequest { name: name }))
            .await
            .unwrap()
            .get_ref()
            .cordoned
    );
    let refused =
        client.mark_node_off(message!(MarkNodeOffRequest { name: "absent" })).await.unwrap_err();
    assert_eq!(refused.code(), tonic::Code::NotFound);
    let uncordoned =
        client.uncordon_node(message!(UncordonNodeRequest { name: name })).await.unwrap();
    assert!(!uncordoned.get_ref().cordoned);
    let tainted =
        client.taint_node(message!(TaintNodeRequest { name: name, add: ["gpu".to_owned()] })).await;
    assert_eq!(tainted.unwrap().get_ref().taints, ["gpu"]);

    let drained =
        || message!(WaitNodeRequest { name: name, condition: "Drained", timeout: millis(30_000) });
    assert_eq!(reason(client.wait_node(drained()).await), Reason::ConditionFailed);
    let draining =
        client.drain_node(message!(DrainNodeRequest { name: name })).await.unwrap().into_inner();
    assert!(draining.node.unwrap().draining && draining.blocked.is_empty());
    client.wait_node(drained()).await.unwrap();

    assert_eq!(
        reason(client.delete_node(message!(DeleteNodeRequest { name: name })).await),
        Reason::InUse
    );
    let forced = message!(DeleteNodeRequest { name: name, force: true, validate_only: true });
    assert!(client.delete_node(forced).await.unwrap().get_ref().deleting);
}

#[tokio::test(flavor = "multi_thread")]
async fn wait_fails_if_memory_in_use_blocks_a_drain() {
    let (lab, source, target) = with_two_nodes().await;
    report_full_memory(&target).await;
    keep_alive(source);
    keep_alive(target);

    let admin = lab.admin(lab.follower().await);
    let nodes = || NodeServiceClient::new(admin.clone());
    nodes().drain_node(message!(DrainNodeRequest { name: "node-1" })).await.unwrap();

    until("the wait to fail", || async {
        // The leader may have started a migration before it has noticed the usage.
        for migration in list::<wire::Migration>(admin.clone()).await.ok()? {
            let cancel = message!(CancelMigrationRequest { name: migration.name() });
            let _ = MigrationServiceClient::new(admin.clone()).cancel_migration(cancel).await;
        }

        let wait = message!(WaitNodeRequest {
            name: "node-1",
            condition: "Drained",
            timeout: millis(100)
        });
        let error = nodes().wait_node(wait).await.err()?;
        let has_failed = Reason::of(&error) == Some(Reason::ConditionFailed);
        (has_failed && error.message().contains("insufficient unused memory")).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn balancer_is_configured_and_explains_a_node() {
    let (lab, admin) = TestCluster::start_single().await;
    live_node(&lab, "node-1").await;
    let mut client = BalancerServiceClient::new(admin.clone());
    let configure =
        message!(ConfigureBalancerRequest { mode: wire::BalancerMode::Suggest, eagerness: 5u32 });
    let settings = client.configure_balancer(configure).await.unwrap().into_inner();
    assert_eq!((settings.mode(), settings.eagerness), (wire::BalancerMode::Suggest, 5));
    assert_eq!(
        client.get_balancer(wire::GetBalancerRequest {}).await.unwrap().into_inner(),
        settings
    );

    NodeServiceClient::new(admin)
        .cordon_node(message!(CordonNodeRequest { name: "node-1" }))
        .await
        .unwrap();
    let subject = Some(wire::explain_request::Subject::Node("node-1".into()));
    let items = client.explain(wire::ExplainRequest { subject }).await.unwrap().into_inner().items;
    assert!(items.iter().any(|item| item.text.contains("the node is cordoned")), "{items:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn imported_volume_is_moved_and_deleted() {
    let (lab, admin) = TestCluster::start_single().await;
    live_node(&lab, "node-1").await;
    let mut client = VolumeServiceClient::new(admin.clone());
    let name = "db-0/data";
    let start =
        wire::import_volume_request::Message::Start(wire::ImportVolumeStart { name: name.into() });
    let imported = client
        .import_volume(stream::iter([wire::ImportVolumeRequest { message: Some(start) }]))
        .await;
    assert_eq!(names(&imported.unwrap().get_ref().items), [name]);
    check_reads::<wire::Volume>(&admin, name).await;

    let without_replica =
        client.failover_volumes(message!(FailoverVolumesRequest { task: "db-0" })).await;
    assert_eq!(reason(without_replica), Reason::VolumeUnavailable);

    live_node(&lab, "node-2").await;
    // A move to the volume's own node cancels a move.
    for (node, destination) in [("node-2", "node-2"), ("node-1", "")] {
        let moving = client
            .move_volume(message!(MoveVolumeRequest { name: name, node: node }))
            .await
            .unwrap();
        assert_eq!(moving.get_ref().destination, destination);
    }
    let deleted = client.delete_volume(message!(DeleteVolumeRequest { name: name })).await.unwrap();
    assert_eq!(deleted.get_ref().node, "node-1");
    assert_eq!(reason(get::<wire::Volume>(admin, name).await), Reason::NotFound);
}

#[tokio::test(flavor = "multi_thread")]
async fn imported_checkpoint_is_ready_until_deleted() {
    let (lab, admin) = TestCluster::start_single().await;
    live_node(&lab, "node-1").await;
    let mut client = CheckpointServiceClient::new(admin.clone());
    let name = "before";
    let start = wire::import_checkpoint_request::Message::Start(wire::ImportCheckpointStart {
        name: name.into(),
    });
    client
        .import_checkpoint(stream::iter([wire::ImportCheckpointRequest { message: Some(start) }]))
        .await
        .unwrap();
    check_reads::<wire::Checkpoint>(&admin, name).await;

    let wait = || message!(WaitCheckpointRequest { name: name, timeout: millis(30_000) });
    assert_eq!(
        client.wait_checkpoint(wait()).await.unwrap().get_ref().phase(),
        wire::CheckpointPhase::Ready
    );
    client.delete_checkpoint(message!(DeleteCheckpointRequest { name: name })).await.unwrap();

    assert_eq!(reason(client.wait_checkpoint(wait()).await), Reason::NotFound);
}

#[tokio::test(flavor = "multi_thread")]
async fn config_and_secret_of_one_name_are_separate() {
    let (_lab, admin) = TestCluster::start_single().await;
    SecretServiceClient::new(admin.clone()).put_secret(password("hunter2")).await.unwrap();
    let mut client = ConfigServiceClient::new(admin.clone());
    let config =
        wire::Config { data: [("port".into(), "5432".into())].into(), ..wire::Config::named("db") };
    let stored = client.put_config(message!(PutConfigRequest { config: config })).await.unwrap();
    assert_eq!(stored.get_ref().change(), wire::Change::Created);
    check_reads::<wire::Config>(&admin, "db").await;

    let values = client
        .reveal_config(message!(RevealConfigRequest { name: "db" }))
        .await
        .unwrap()
        .into_inner()
        .values;
    assert_eq!((values.len(), &values["port"][..]), (1, &b"5432"[..]));
    client.delete_config(message!(DeleteConfigRequest { name: "db" })).await.unwrap();
    assert_eq!(reason(get::<wire::Config>(admin.clone(), "db").await), Reason::NotFound);

    check_reads::<wire::Secret>(&admin, "db").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn namespace_holds_workloads_until_it_is_deleted() {
    let (_lab, admin) = TestCluster::start_single().await;
    let mut client = NamespaceServiceClient::new(admin.clone());
    let mut workloads = WorkloadServiceClient::new(admin.clone());
    assert_eq!(reason(workloads.put_workload(workload("web.shop", 0)).await), Reason::NotFound);
    let spec = message!(NamespaceSpec { quota: message!(Quota { disk: "1Gi" }) });
    let namespace = wire::Namespace { spec: Some(spec), ..wire::Namespace::named("shop") };
    let stored =
        client.put_namespace(message!(PutNamespaceRequest { namespace: namespace })).await.unwrap();
    assert_eq!(stored.into_inner().spec.unwrap().quota.unwrap().disk, "1Gi");
    check_reads::<wire::Namespace>(&admin, "shop").await;

    for name in ["web", "web.shop"] {
        workloads.put_workload(workload(name, 0)).await.unwrap();
    }
    assert_eq!(
        get::<wire::Namespace>(admin.clone(), "shop").await.unwrap().status.unwrap().workloads,
        1
    );
    let inside = wire::Workload::list(
        admin.clone(),
        Selection::default().in_namespace("shop"),
        String::new(),
    );
    assert_eq!(names(&inside.await.unwrap().into_inner().0), ["web.shop"]);

    let delete = |name: &str| message!(DeleteNamespaceRequest { name: name });
    assert_eq!(reason(client.delete_namespace(delete("default")).await), Reason::InvalidField);
    client.delete_namespace(delete("shop")).await.unwrap();
    let left = async || names(&list::<wire::Namespace>(admin.clone()).await.unwrap());
    until("the deletion", || async { (left().await == ["default"]).then_some(()) }).await;
    assert_eq!(names(&list::<wire::Workload>(admin.clone()).await.unwrap()), ["web"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn backup_schedule_needs_its_secret() {
    let (_lab, admin) = TestCluster::start_single().await;
    let mut client = BackupScheduleServiceClient::new(admin.clone());
    let name = "nightly";
    let spec = message!(BackupScheduleSpec {
        repository: "s3:https://s3.example.com/dray",
        secret: "restic",
        interval: millis(3_600_000),
    });
    let schedule = wire::BackupSchedule { spec: Some(spec), ..wire::BackupSchedule::named(name) };
    let put = message!(PutBackupScheduleRequest { backup_schedule: schedule });
    let refused = client.put_backup_schedule(put.clone()).await.unwrap_err();
    assert!(refused.message().contains("restic"), "{refused}");

    let data = [("RESTIC_PASSWORD".into(), "hunter2".into())].into();
    let secret = wire::Secret { data, ..wire::Secret::named("restic") };
    SecretServiceClient::new(admin.clone())
        .put_secret(message!(PutSecretRequest { secret: secret }))
        .await
        .unwrap();
    assert_eq!(
        client.put_backup_schedule(put).await.unwrap().into_inner().spec.unwrap().secret,
        "restic"
    );
    check_reads::<wire::BackupSchedule>(&admin, name).await;

    let deleted = || {
        message!(WaitBackupScheduleRequest {
            name: name,
            condition: "Deleted",
            timeout: millis(50)
        })
    };
    assert_eq!(reason(client.wait_backup_schedule(deleted()).await), Reason::WaitTimeout);
    client
        .delete_backup_schedule(message!(DeleteBackupScheduleRequest { name: name }))
        .await
        .unwrap();
    client.wait_backup_schedule(deleted()).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn ip_pools_do_not_overlap() {
    let (_lab, admin) = TestCluster::start_single().await;
    let mut client = wire::ip_pool_service_client::IpPoolServiceClient::new(admin.clone());
    let put = |name: &str| {
        let spec = message!(IpPoolSpec {
            network: "192.0.2.0/24",
            addresses: vec!["192.0.2.64/30".into()]
        });
        message!(PutIpPoolRequest {
            ip_pool: wire::IpPool { spec: Some(spec), ..wire::IpPool::named(name) }
        })
    };
    assert_eq!(client.put_ip_pool(put("lan")).await.unwrap().into_inner().status.unwrap().size, 4);
    check_reads::<wire::IpPool>(&admin, "lan").await;

    let refused = client.put_ip_pool(put("dmz")).await.unwrap_err();
    assert!(refused.message().contains("overlaps IpPool lan"), "{refused}");
    client.delete_ip_pool(message!(DeleteIpPoolRequest { name: "lan" })).await.unwrap();

    client.put_ip_pool(put("dmz")).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn host_says_that_the_ingress_is_not_enabled() {
    let (_lab, admin) = TestCluster::start_single().await;
    let mut request = workload("web", 0);
    let spec = request.workload.as_mut().and_then(|workload| workload.spec.as_mut()).unwrap();
    spec.ingress.push(message!(IngressRoute { host: "shop.example.com", port: 80 }));
    WorkloadServiceClient::new(admin.clone()).put_workload(request).await.unwrap();
    check_reads::<wire::Ingress>(&admin, "shop.example.com").await;

    let wait = message!(WaitIngressRequest { name: "shop.example.com", timeout: millis(50) });
    let refused = IngressServiceClient::new(admin).wait_ingress(wait).await.unwrap_err();
    assert!(refused.message().contains("clusterctl ingress enable"), "{refused}");
}

#[tokio::test(flavor = "multi_thread")]
async fn ingress_is_enabled_and_keeps_its_settings() {
    let (_lab, admin) = TestCluster::start_single().await;
    let enable = async |request: wire::EnableIngressRequest| {
        let mut client = IngressServiceClient::new(admin.clone());
        client.enable_ingress(request).await?.into_inner().try_collect::<Vec<_>>().await
    };
    let name = "ingress.dray-system";

    let injected = message!(EnableIngressRequest { email: "a@example.com\nadmin :2019" });
    assert_eq!(reason(enable(injected).await), Reason::InvalidField);

    let image = "redis:7";
    let dry_run = message!(EnableIngressRequest { image: image, validate_only: true });
    let is_document = |response: &&wire::ApplyResponse| {
        matches!(response.message, Some(wire::apply_response::Message::Document(_)))
    };
    assert_eq!(enable(dry_run).await.unwrap().iter().filter(is_document).count(), 4);
    assert_eq!(reason(get::<wire::Workload>(admin.clone(), name).await), Reason::NotFound);

    let email = "a@example.com";
    let first = message!(EnableIngressRequest { image: image, http_port: 8080u32, email: email });
    enable(first).await.unwrap();
    let results = enable(message!(EnableIngressRequest { https_port: 8443u32 })).await.unwrap();
    assert_eq!(results.len(), 1, "the options and the routes must stay as they are");

    let spec = get::<wire::Workload>(admin.clone(), name).await.unwrap().spec.unwrap();
    let container = spec.template.unwrap().containers.remove(0);
    let ports: Vec<_> = container.ports.iter().map(|port| port.publish).collect();
    assert_eq!((container.image.as_str(), ports), (image, vec![Some(8080), Some(8443)]));
}

#[tokio::test(flavor = "multi_thread")]
async fn maintenance_is_started_paused_resumed_and_canceled() {
    use wire::MaintenancePhase::{Canceled, Paused, Running};

    let (lab, admin) = TestCluster::start_single().await;
    live_node(&lab, "node-1").await;
    let mut client = wire::maintenance_service_client::MaintenanceServiceClient::new(admin);
    let start = |command: &str| {
        message!(StartMaintenanceRequest { reboot: true, allow_outage: true, command: command })
    };
    assert_eq!(
        reason(client.get_maintenance(wire::GetMaintenanceRequest {}).await),
        Reason::NotFound
    );

    let refused = client.start_maintenance(start("id")).await.unwrap_err();
    assert!(refused.message().contains("allow_commands"), "{refused}");
    assert_eq!(client.start_maintenance(start("")).await.unwrap().get_ref().machines.len(), 1);
    assert_eq!(reason(client.start_maintenance(start("")).await), Reason::MaintenanceRefused);

    assert_eq!(
        client
            .pause_maintenance(wire::PauseMaintenanceRequest::default())
            .await
            .unwrap()
            .get_ref()
            .phase(),
        Paused
    );

    assert_eq!(
        client
            .resume_maintenance(wire::ResumeMaintenanceRequest::default())
            .await
            .unwrap()
            .get_ref()
            .phase(),
        Running
    );

    assert_eq!(
        client
            .cancel_maintenance(wire::CancelMaintenanceRequest::default())
            .await
            .unwrap()
            .get_ref()
            .phase(),
        Canceled
    );
}
