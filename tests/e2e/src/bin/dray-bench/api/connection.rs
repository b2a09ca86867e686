//! Connections and requests that the API benchmarks share.

use std::path::Path;
use std::time::Instant;

use anyhow::Result;
use dray_pki::connect::ExpectedPeer;
use dray_pki::tls::{CertificateFiles, Credentials};
use dray_proto::v1 as wire;
use tonic::transport::{Channel, Endpoint};
use wire::workload_service_client::WorkloadServiceClient;

/// The label that a write changes.
pub(super) const VERSION: &str = "version";

/// The members of a Dray or etcd cluster, and a client's certificate for them.
pub(super) struct Servers {
    credentials: Credentials,
    addresses: Vec<String>,
}

impl Servers {
    pub(super) fn new(certificates: &Path, addresses: Vec<String>) -> Result<Servers> {
        let [ca, cert, key] = ["ca.pem", "cert.pem", "key.pem"].map(|name| certificates.join(name));
        Ok(Servers {
            credentials: Credentials::load(&CertificateFiles { ca, cert, key })?,
            addresses,
        })
    }

    /// Returns a new HTTP/2 connection. Consecutive numbers go to different members.
    pub(super) fn connect(&self, number: usize) -> Result<Channel> {
        self.connect_with(number, |endpoint| endpoint)
    }

    pub(super) fn connect_with(
        &self,
        number: usize,
        settings: fn(Endpoint) -> Endpoint,
    ) -> Result<Channel> {
        let address = &self.addresses[number % self.addresses.len()];
        Ok(self.credentials.channel_with(address, ExpectedPeer::AnyScheduler, settings)?)
    }
}

/// Returns the request for [`crate::scale::workload`] with a version label.
pub(super) fn apply_request(name: &str, replicas: u32, version: u64) -> wire::PutWorkloadRequest {
    let labels = [(VERSION.into(), version.to_string())].into();
    let metadata = wire::Metadata { name: name.into(), labels, ..Default::default() };
    let container =
        wire::Container { name: "main".into(), image: "busybox:1".into(), ..Default::default() };
    let template = wire::Template { containers: vec![container], ..Default::default() };

    let spec = wire::WorkloadSpec {
        replicas: Some(replicas),
        template: Some(template),
        ..Default::default()
    };
    let workload = wire::Workload { metadata: Some(metadata), spec: Some(spec), status: None };
    wire::PutWorkloadRequest { workload: Some(workload), ..Default::default() }
}

/// Creates or updates a workload without tasks, and returns it.
pub(super) async fn write(channel: &Channel, name: &str, version: u64) -> Result<wire::Workload> {
    let applied = WorkloadServiceClient::new(channel.clone())
        .put_workload(apply_request(name, 0, version))
        .await?;
    Ok(applied.into_inner().workload.unwrap_or_default())
}

/// Returns how many milliseconds `work` takes.
pub(super) async fn timed<T>(work: impl Future<Output = Result<T>>) -> Result<f64> {
    let started = Instant::now();
    work.await?;
    Ok(started.elapsed().as_secs_f64() * 1e3)
}
