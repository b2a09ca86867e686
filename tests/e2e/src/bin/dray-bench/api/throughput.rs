//! Linearizable reads and writes per second, over gRPC and REST. Dray and etcd take turns, with the
//! same number of clients. Each client has its own connection and its own object, and etcd's value
//! is an encoded workload.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use dray_proto::v1 as wire;
use futures::future::try_join_all;
use http_body_util::BodyExt;
use prost::Message;
use serde_json::{Value, json};
use tonic::body::Body;
use tonic::codegen::http::{self, uri::PathAndQuery};
use tonic::transport::Channel;
use tonic_prost::ProstCodec;
use tower::ServiceExt;
use wire::workload_service_client::WorkloadServiceClient;

use super::connection::{Servers, VERSION, timed, write};
use crate::etcd::EtcdCluster;
use crate::report::{BaselineSamples, BenchReport, median};
use crate::scale::workload;

const CLIENTS: usize = 32;
/// Number of turns that each system gets in each case, and the length of one.
const TURNS: usize = 3;
const TURN: Duration = Duration::from_secs(2);

#[derive(Clone, Copy)]
enum Case {
    GrpcRead,
    GrpcWrite,
    RestRead,
    RestWrite,
}

const CASES: [(&str, Case); 4] = [
    ("grpc.read", Case::GrpcRead),
    ("rest.read", Case::RestRead),
    ("grpc.write", Case::GrpcWrite),
    ("rest.write", Case::RestWrite),
];

struct Client {
    channel: Channel,
    name: String,
    /// Counts calls, so that every write is a change.
    version: u64,
    /// What a client of etcd writes. `None` for a client of Dray.
    etcd_value: Option<Vec<u8>>,
}

/// etcd's `PutRequest`. Without a value, it is also a `RangeRequest`, which is linearizable by
/// default.
#[derive(Message)]
struct KeyValue {
    #[prost(string, tag = "1")]
    key: String,
    #[prost(bytes = "vec", tag = "2")]
    value: Vec<u8>,
}

#[derive(Default)]
struct Samples {
    latencies_ms: Vec<f64>,
    /// The rate of each turn.
    per_s: Vec<f64>,
}

pub(super) async fn measure(schedulers: &Servers, report: &mut BenchReport) -> Result<()> {
    let mut dray = clients(schedulers, None).await?;
    let value = write(&dray[0].channel, "sample", 0).await?.encode_to_vec();
    report.add("api.value", "B", f64::from(u32::try_from(value.len())?));

    let members = EtcdCluster::start_with_tls();
    let mut etcd = match &members {
        Ok(members) => {
            clients(&Servers::new(&members.certificates(), members.addresses())?, Some(value))
                .await?
        }
        Err(error) => {
            println!("skipping the etcd baseline: {error:#}");
            Vec::new()
        }
    };

    for (name, case) in CASES {
        let mut ours = Samples::default();
        let mut theirs = Samples::default();
        for _ in 0..TURNS {
            ours.take_turn(&mut dray, case).await?;
            if !etcd.is_empty() {
                theirs.take_turn(&mut etcd, case).await?;
            }
        }

        let [rates, latencies] = [&theirs.per_s, &theirs.latencies_ms]
            .map(|values| [BaselineSamples { name: "etcd", values }]);
        report.add_compared(&format!("api.{name}.per_s"), "1/s", median(&ours.per_s), &rates);

        report.add_percentiles(&format!("api.{name}"), &ours.latencies_ms, &latencies);
    }

    Ok(())
}

/// Connects the clients to all members evenly, and creates their objects.
async fn clients(servers: &Servers, etcd_value: Option<Vec<u8>>) -> Result<Vec<Client>> {
    let mut clients = Vec::new();
    for number in 0..CLIENTS {
        let channel = servers.connect(number)?;
        let name = format!("client{number}");
        let mut client = Client { channel, name, version: 0, etcd_value: etcd_value.clone() };
        client.call(Case::GrpcWrite).await?;
        clients.push(client);
    }
    Ok(clients)
}

impl Samples {
    /// Lets each client send one request after another for a turn.
    async fn take_turn(&mut self, clients: &mut [Client], case: Case) -> Result<()> {
        let started = Instant::now();
        let took =
            try_join_all(clients.iter_mut().map(|client| client.repeat(case, started + TURN)))
                .await?
                .concat();
        self.per_s.push(f64::from(u32::try_from(took.len())?) / started.elapsed().as_secs_f64());
        self.latencies_ms.extend(took);
        Ok(())
    }
}

impl Client {
    async fn repeat(&mut self, case: Case, until: Instant) -> Result<Vec<f64>> {
        let mut took = Vec::new();
        while Instant::now() < until {
            took.push(timed(self.call(case)).await?);
        }
        Ok(took)
    }

    async fn call(&mut self, case: Case) -> Result<()> {
        self.version += 1;
        match &self.etcd_value {
            Some(value) => self.call_etcd(case, value).await,
            None => self.call_dray(case).await,
        }
    }

    async fn call_dray(&self, case: Case) -> Result<()> {
        let path = || format!("/v1/workloads/{}", self.name);
        match case {
            Case::GrpcRead => {
                let request = wire::GetWorkloadRequest { name: self.name.clone() };
                WorkloadServiceClient::new(self.channel.clone()).get_workload(request).await?;
                Ok(())
            }
            Case::GrpcWrite => write(&self.channel, &self.name, self.version).await.map(drop),
            Case::RestRead => self.rest("GET", &path(), None).await,
            Case::RestWrite => {
                let mut manifest = workload(&self.name, 0);
                manifest["metadata"]["labels"] = json!({ VERSION: self.version.to_string() });
                self.rest("PUT", &path(), Some(manifest)).await
            }
        }
    }

    async fn call_etcd(&self, case: Case, value: &[u8]) -> Result<()> {
        let key = || BASE64.encode(&self.name);
        match case {
            Case::GrpcRead => self.etcd_grpc("/etcdserverpb.KV/Range", &[]).await,
            Case::GrpcWrite => self.etcd_grpc("/etcdserverpb.KV/Put", value).await,
            Case::RestRead => {
                self.rest("POST", "/v3/kv/range", Some(json!({ "key": key() }))).await
            }
            Case::RestWrite => {
                self.rest(
                    "POST",
                    "/v3/kv/put",
                    Some(json!({ "key": key(), "value": BASE64.encode(value) })),
                )
                .await
            }
        }
    }

    async fn etcd_grpc(&self, path: &'static str, value: &[u8]) -> Result<()> {
        let mut grpc = tonic::client::Grpc::new(self.channel.clone());
        grpc.ready().await?;
        let request = tonic::Request::new(KeyValue { key: self.name.clone(), value: value.into() });
        grpc.unary(request, PathAndQuery::from_static(path), ProstCodec::<KeyValue, ()>::default())
            .await?;
        Ok(())
    }

    async fn rest(&self, verb: &str, path: &str, body: Option<Value>) -> Result<()> {
        let body = body.map_or_else(Body::empty, |body| Body::new(body.to_string()));
        let request = http::Request::builder()
            .method(verb)
            .uri(path)
            .header("content-type", "application/json");
        let (head, body) = self.channel.clone().oneshot(request.body(body)?).await?.into_parts();
        let text = body.collect().await?.to_bytes();

        ensure!(
            head.status.is_success(),
            "{verb} {path}: {}: {}",
            head.status,
            String::from_utf8_lossy(&text)
        );

        Ok(())
    }
}
