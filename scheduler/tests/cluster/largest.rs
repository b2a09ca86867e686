//! The largest valid objects fit into every message that carries them.

use std::collections::BTreeSet;

use dray_api::manifest;
use dray_client::{Channel, Kind, Selection};
use dray_model::catalog::Service;
use dray_model::endpoints::EndpointSubscription;
use dray_proto::{internal, v1 as wire};
use futures::{StreamExt, TryStreamExt, stream};
use internal::endpoint_service_client::EndpointServiceClient;
use prost_reflect::{DescriptorPool, MessageDescriptor};
use wire::apply_service_client::ApplyServiceClient;
use wire::workload_service_client::WorkloadServiceClient;

use crate::agent::FakeAgent;
use crate::lab::{TestCluster, workload};

/// Lines of `FIELD | PLACE | YAML`. The place is a kind, or a part of a workload. The YAML's
/// `<ITEM>` is repeated, with its number for `#`.
const SAMPLES: &str = include_str!("largest.txt");
/// The search ends here for a set, which absorbs any number of equal items.
const ITEMS_MAX: usize = 1 << 15;
/// So many copies of the largest spec exceed gRPC's default limit.
const REPLICAS: usize = 20;

struct Sample {
    field: &'static str,
    place: &'static str,
    yaml: &'static str,
}

fn samples() -> impl Iterator<Item = Sample> {
    SAMPLES.lines().map(|line| {
        let [field, place, yaml] = line.split(" | ").collect::<Vec<_>>().try_into().unwrap();
        Sample { field, place, yaml }
    })
}

impl Sample {
    fn name(&self) -> String {
        self.field.to_lowercase().replace(['.', '_'], "-")
    }

    fn manifest(&self, items: usize) -> String {
        let yaml = self.yaml.replace("LONG", &"x".repeat(40));
        let [head, item, tail] = yaml.split(['<', '>']).collect::<Vec<_>>().try_into().unwrap();
        let items: Vec<String> = (1..=items).map(|i| item.replace('#', &i.to_string())).collect();
        let yaml = format!("{head}{}{tail},", items.join(","));

        let [metadata, spec, template, container] = ["metadata", "spec", "template", "container"]
            .map(|place| if place == self.place { yaml.as_str() } else { "" });
        let body = if self.place.starts_with(char::is_uppercase) {
            format!("{yaml} kind: {}", self.place)
        } else {
            format!(
                "kind: Workload, spec: {{{spec} template: {{{template} containers: [{{{container} \
                 image: app}}]}}}}"
            )
        };
        format!("{{apiVersion: dray/v1, metadata: {{{metadata} name: {}}}, {body}}}", self.name())
    }

    /// Returns a valid manifest whose list is within an eighth of the longest.
    fn largest(&self) -> String {
        let is_valid = |items| manifest::parse(&self.manifest(items)).iter().all(Result::is_ok);

        let mut items = 1;
        while items < ITEMS_MAX && is_valid(2 * items) {
            items *= 2;
        }
        for step in [items / 2, items / 4, items / 8] {
            if items < ITEMS_MAX && is_valid(items + step) {
                items += step;
            }
        }
        self.manifest(items)
    }
}

fn collect_lists(message: &MessageDescriptor, lists: &mut BTreeSet<String>) {
    for field in message.fields().filter(|field| field.name() != "status") {
        if field.is_list() || field.is_map() {
            lists.insert(format!("{}.{}", message.name(), field.name()));
        }
        if let Some(inner) = field.kind().as_message() {
            collect_lists(inner, lists);
        }
    }
}

#[test]
fn every_list_of_a_manifest_has_a_sample() {
    let pool = DescriptorPool::decode(dray_proto::DESCRIPTORS).unwrap();
    let mut lists = BTreeSet::new();
    collect_lists(&pool.get_message_by_name("dray.v1.Document").unwrap(), &mut lists);

    lists.retain(|list| samples().all(|sample| sample.field != list));
    assert!(lists.is_empty(), "add {lists:?} to largest.txt");
}

#[tokio::test(flavor = "multi_thread")]
async fn largest_objects_reach_schedulers_nodes_and_clients() {
    let mut lab = TestCluster::prepare(1, 100).started();
    let admin = lab.admin(lab.leader().await);
    let mut refused = Vec::new();
    for sample in samples() {
        refused.extend(
            apply(&admin, sample.largest())
                .await
                .err()
                .map(|status| format!("{}: {}", sample.field, status.message())),
        );
    }
    assert!(refused.is_empty(), "{refused:#?}");

    let scale = wire::ScaleWorkloadRequest {
        name: "container-args".into(),
        replicas: REPLICAS.try_into().ok(),
        ..Default::default()
    };
    WorkloadServiceClient::new(admin).scale_workload(scale).await.unwrap();
    let mut agent = FakeAgent::attach(&lab, "node-1").await;
    agent.heartbeat(1).await.unwrap();
    agent
        .until(|assignment| {
            assignment
                .tasks
                .keys()
                .filter(|task| task.workload.as_str() == "container-args")
                .count()
                == REPLICAS
        })
        .await;
    assert!(FakeAgent::attach(&lab, "node-1").await.assignment.tasks.len() > REPLICAS);

    // A new scheduler gets a snapshot.
    lab.add_machine(2);
    lab.join(2, 1).await;
    let admin = lab.admin(2);
    let workloads = all_names::<wire::Workload>(&admin).await;
    assert!(catalog(&lab, 2).await.iter().any(|service| service.ports.len() == 1024));

    let listed = [
        workloads,
        all_names::<wire::Secret>(&admin).await,
        all_names::<wire::Config>(&admin).await,
        all_names::<wire::Namespace>(&admin).await,
        all_names::<wire::BackupSchedule>(&admin).await,
        all_names::<wire::User>(&admin).await,
        all_names::<wire::IpPool>(&admin).await,
    ]
    .concat();
    for sample in samples() {
        assert!(listed.contains(&sample.name()), "{}", sample.field);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn large_catalog_is_sent_in_parts() {
    const WORKLOADS: usize = 64;

    let (lab, admin) = TestCluster::start_single().await;
    for i in 0..WORKLOADS {
        let mut request = workload(&format!("p{i}"), 0);
        let spec = request.workload.as_mut().unwrap().spec.as_mut().unwrap();
        spec.template.as_mut().unwrap().containers[0].ports = (1..=1024)
            .map(|port| wire::Port { port, name: format!("p{port:062}"), ..Default::default() })
            .collect();
        WorkloadServiceClient::new(admin.clone()).put_workload(request).await.unwrap();
    }

    assert_eq!(catalog(&lab, 1).await.len(), WORKLOADS);
}

/// The result of an update has the spec twice, so these results exceed the 4 MiB that a gRPC client
/// accepts in one message.
#[tokio::test(flavor = "multi_thread")]
async fn results_of_large_apply_reach_default_client() {
    const WORKLOADS: usize = 24;

    let (_lab, admin) = TestCluster::start_single().await;
    for letter in ["a", "b"] {
        let argument = letter.repeat(100 << 10);
        let manifest = |i| {
            format!(
                "{{apiVersion: dray/v1, kind: Workload, metadata: {{name: w{i}}}, spec: \
                 {{replicas: 0, template: {{containers: [{{image: 'redis:7', \
                 args: [{argument}]}}]}}}}}}"
            )
        };
        let manifests: Vec<_> = (0..WORKLOADS).map(manifest).collect();
        let responses = apply(&admin, manifests.join("\n---\n")).await.unwrap();

        let bytes: usize = responses.iter().map(prost::Message::encoded_len).sum();
        assert_eq!(responses.len(), WORKLOADS);
        assert!(letter == "a" || bytes > 4 << 20, "{bytes}");
    }
}

async fn apply(
    channel: &Channel,
    manifests: String,
) -> Result<Vec<wire::ApplyResponse>, tonic::Status> {
    let request = wire::ApplyRequest { manifests, ..Default::default() };
    ApplyServiceClient::new(channel.clone()).apply(request).await?.into_inner().try_collect().await
}

async fn all_names<K: Kind>(channel: &Channel) -> Vec<String> {
    let mut names = Vec::new();
    let mut token = String::new();
    loop {
        let page =
            K::list(channel.clone(), Selection::default(), token).await.unwrap().into_inner();
        names.extend(crate::lab::names(&page.0));
        token = page.1;
        if token.is_empty() {
            return names;
        }
    }
}

/// Receives the whole catalog as a node does, with gRPC's default limit on messages.
async fn catalog(lab: &TestCluster, scheduler: u64) -> Vec<Service> {
    let request = EndpointSubscription { catalog: true, ..Default::default() };
    let mut client = EndpointServiceClient::new(lab.channel_as("dray://node/node-1", scheduler));
    let mut updates =
        client.watch(stream::iter([request]).chain(stream::pending())).await.unwrap().into_inner();

    let mut services = Vec::new();
    loop {
        let Some(part) = updates.message().await.unwrap().unwrap().catalog else { continue };
        services.extend(part.services.into_values().flatten());
        if !part.has_more {
            return services;
        }
    }
}
