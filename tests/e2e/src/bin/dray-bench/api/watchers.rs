//! What a thousand watchers of one workload cost, when they read and when they don't. Each group
//! has a scheduler of its own, so that neither reuses the other's memory. The writer uses the
//! third.

use std::time::Duration;

use anyhow::{Context, Result};
use dray_proto::rpc::Streaming;
use dray_proto::v1 as wire;
use futures::future::{try_join, try_join_all};
use tonic::transport::{Channel, Endpoint};
use wire::workload_service_client::WorkloadServiceClient;

use super::connection::{Servers, VERSION, timed, write};
use crate::report::{BaselineSamples, BenchReport};
use crate::scale::{HollowCluster, resident_mib};

const WATCHERS: usize = 1_000;
/// Well below a scheduler's limit on the streams of one connection.
const WATCHERS_PER_CONNECTION: usize = 100;
/// Number of writes whose delivery is timed, and of writes in a row.
const DELIVERIES: usize = 100;
const WRITES: u64 = 200;
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(120);
const WATCHED: &str = "watched";

type Watch = Streaming<wire::WatchWorkloadsResponse>;

struct Writer {
    channel: Channel,
    version: u64,
}

impl Writer {
    async fn write(&mut self) -> Result<f64> {
        self.version += 1;
        timed(write(&self.channel, WATCHED, self.version)).await
    }

    async fn write_in_a_row(&mut self) -> Result<Vec<f64>> {
        let mut took = Vec::new();
        for _ in 0..WRITES {
            took.push(self.write().await?);
        }
        Ok(took)
    }
}

pub(super) async fn measure(
    cluster: &HollowCluster,
    schedulers: &Servers,
    report: &mut BenchReport,
) -> Result<()> {
    let mut writer = Writer { channel: schedulers.connect(2)?, version: 0 };
    writer.write().await?;
    let alone = writer.write_in_a_row().await?;
    let baseline = [BaselineSamples { name: "no watchers", values: &alone }];

    let pid = cluster.pid("scheduler-1")?;
    let before = resident_mib(pid)?;
    let mut watches = start(|| schedulers.connect(0), writer.version).await?;
    let mut deliveries = Vec::new();
    for _ in 0..DELIVERIES {
        let delivered = until_all_see(&mut watches, writer.version + 1);
        deliveries.push(timed(try_join(writer.write(), delivered)).await?);
    }
    report.add_percentiles("api.watchers.delivery", &deliveries, &[]);
    let delivered = until_all_see(&mut watches, writer.version + WRITES);
    let (took, ()) = try_join(writer.write_in_a_row(), delivered).await?;
    report.add_percentiles("api.watchers.write", &took, &baseline);
    report.add("api.watchers.memory_growth", "MiB", resident_mib(pid)? - before);
    drop(watches);

    let pid = cluster.pid("scheduler-2")?;
    let before = resident_mib(pid)?;
    // With the default window, the client's HTTP/2 library would buffer all changes, and nothing
    // would stall.
    let small_window = |endpoint: Endpoint| endpoint.initial_stream_window_size(1024);
    let mut watches = start(|| schedulers.connect_with(1, small_window), writer.version).await?;
    report.add_percentiles(
        "api.stalled_watchers.write",
        &writer.write_in_a_row().await?,
        &baseline,
    );
    report.add("api.stalled_watchers.memory_growth", "MiB", resident_mib(pid)? - before);
    // By now all queues are full, so more writes should take no more memory.
    let before = resident_mib(pid)?;
    writer.write_in_a_row().await?;
    report.add("api.stalled_watchers.further_growth", "MiB", resident_mib(pid)? - before);
    until_all_see(&mut watches, writer.version).await
}

/// Starts the watches, and waits until they have the workload's current version.
async fn start(connect: impl Fn() -> Result<Channel>, version: u64) -> Result<Vec<Watch>> {
    let mut watches = Vec::new();
    while watches.len() < WATCHERS {
        let mut client = WorkloadServiceClient::new(connect()?);
        for _ in 0..WATCHERS_PER_CONNECTION {
            watches.push(
                client.watch_workloads(wire::WatchWorkloadsRequest::default()).await?.into_inner(),
            );
        }
    }

    until_all_see(&mut watches, version).await?;
    Ok(watches)
}

async fn until_all_see(watches: &mut [Watch], version: u64) -> Result<()> {
    let version = version.to_string();
    let all = try_join_all(watches.iter_mut().map(|watch| until_seen(watch, &version)));
    let seen = tokio::time::timeout(DELIVERY_TIMEOUT, all).await;
    seen.with_context(|| format!("a watcher missed version {version}"))?.map(drop)
}

async fn until_seen(watch: &mut Watch, version: &str) -> Result<()> {
    loop {
        let workload =
            watch.message().await?.context("a watch has ended")?.object.unwrap_or_default();
        if workload
            .metadata
            .unwrap_or_default()
            .labels
            .get(VERSION)
            .is_some_and(|seen| seen == version)
        {
            return Ok(());
        }
    }
}
