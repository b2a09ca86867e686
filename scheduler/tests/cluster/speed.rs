//! Benchmarks, with the disk's raw sync latency as a baseline. Run with
//! `cargo test --release -p dray-scheduler --test cluster speed -- --ignored --nocapture`.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::{Duration, Instant};

use dray_client::Channel;
use dray_model::resources::ResourceAmounts;
use dray_model::validate::{CPU_MAX, MEMORY_MAX};
use dray_proto::v1 as wire;
use wire::workload_service_client::WorkloadServiceClient;

use crate::agent::{FakeAgent, hello};
use crate::lab::{TestCluster, list, until, workload};

fn scale(name: &str, replicas: u32) -> wire::ScaleWorkloadRequest {
    wire::ScaleWorkloadRequest { name: name.into(), replicas: Some(replicas), ..Default::default() }
}

/// Formats the p50, p99 and maximum of the durations.
fn percentiles(mut took: Vec<Duration>) -> String {
    took.sort();
    let at = |percent: usize| took[(took.len() - 1) * percent / 100];
    format!("p50 {:?}, p99 {:?}, max {:?}", at(50), at(99), at(100))
}

/// Measures raw `fdatasync` latency when overwriting preallocated space, and when growing a file.
fn raw_syncs(directory: &Path) -> [String; 2] {
    [true, false].map(|filled| {
        let file = File::create(directory.join("raw")).unwrap();
        if filled {
            file.write_all_at(&vec![0; 4 << 20], 0).unwrap();
            file.sync_all().unwrap();
        }

        let one = |n: u64| {
            let started = Instant::now();
            file.write_all_at(&[7; 512], n * 512).unwrap();
            file.sync_data().unwrap();
            started.elapsed()
        };
        percentiles((0..300).map(one).collect())
    })
}

/// Performs `count` sequential writes and returns their latencies.
async fn sequential_writes(channel: Channel, count: u32) -> Vec<Duration> {
    let mut client = WorkloadServiceClient::new(channel);
    let mut took = Vec::new();
    for n in 0..count {
        let started = Instant::now();
        client.scale_workload(scale("w", n % 2)).await.unwrap();
        took.push(started.elapsed());
    }
    took
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "benchmark; needs an idle machine and a release build"]
async fn commit_latency_and_throughput() {
    let lab = TestCluster::start_for_benchmark();
    let leader = lab.leader().await;
    let mut client = WorkloadServiceClient::new(lab.admin(leader));
    client.put_workload(workload("w", 0)).await.unwrap();

    let [overwriting, growing] = raw_syncs(&lab.data_dir(leader));
    println!("raw 512 byte write + fdatasync, overwriting: {overwriting}");
    println!("raw 512 byte write + fdatasync, growing:     {growing}");
    println!(
        "commit through the leader:   {}",
        percentiles(sequential_writes(lab.admin(leader), 300).await)
    );

    let follower = lab.follower().await;
    println!(
        "commit through a follower:   {}",
        percentiles(sequential_writes(lab.admin(follower), 300).await)
    );

    for writers in [16, 256] {
        let count = 8_000 / writers;
        let started = Instant::now();
        let channels: Vec<Channel> = (0..4).map(|_| lab.admin(leader)).collect();
        let writers: Vec<_> = (0..writers as usize)
            .map(|n| tokio::spawn(sequential_writes(channels[n % 4].clone(), count)))
            .collect();
        let number = writers.len();

        let mut took = Vec::new();
        for writer in writers {
            took.extend(writer.await.unwrap());
        }

        let rate = took.len() as f64 / started.elapsed().as_secs_f64();
        println!("{number} writers: {rate:.0} commits per second, {}", percentiles(took));
    }

    let [overwriting, _] = raw_syncs(&lab.data_dir(leader));
    println!("raw fdatasync, overwriting, afterwards: {overwriting}");
}

/// Attaches a node with practically unlimited capacity.
async fn large_node(lab: &TestCluster, name: &str) -> FakeAgent {
    let mut hello = hello(name);
    hello.info.capacity = ResourceAmounts {
        cpu_millis: 16 * CPU_MAX,
        memory_bytes: MEMORY_MAX,
        pids: 1 << 40,
        disk_bytes: 0,
    };
    FakeAgent::attach_with(lab, hello).await
}

/// Returns the number of tasks that are scheduled on a node.
async fn placed(channel: Channel) -> Option<u32> {
    Some(list::<wire::Node>(channel).await.ok()?.iter().map(|node| node.tasks).sum())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "benchmark; needs an idle machine and a release build"]
async fn scheduling_throughput() {
    let lab = TestCluster::start_for_benchmark();
    let mut agents = Vec::new();
    for n in 1..=5 {
        agents.push(large_node(&lab, &format!("node-{n}")).await);
    }

    let leader = lab.leader().await;
    for replicas in [1_000, 10_000] {
        let started = Instant::now();
        let name = format!("w{replicas}");
        let before = placed(lab.admin(leader)).await.unwrap();
        WorkloadServiceClient::new(lab.admin(leader))
            .put_workload(workload(&name, replicas))
            .await
            .unwrap();

        let all =
            || async { (placed(lab.admin(leader)).await? == before + replicas).then_some(()) };
        until("every task to be placed", all).await;

        let took = started.elapsed();
        println!(
            "{replicas} tasks created and placed in {took:?}: {:.0}/s",
            f64::from(replicas) / took.as_secs_f64()
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "benchmark; needs an idle machine and a release build"]
async fn failover_time() {
    let mut lab = TestCluster::start_for_benchmark();
    let _agent = large_node(&lab, "node-1").await;
    let leader = lab.leader().await;
    WorkloadServiceClient::new(lab.admin(leader)).put_workload(workload("w", 1)).await.unwrap();

    let mut took = Vec::new();
    for replicas in 2..22 {
        let leader = lab.leader().await;
        let other = lab.follower().await;
        let mut client = WorkloadServiceClient::new(lab.admin(other));
        let channel = lab.admin(other);
        lab.kill(leader);

        let started = Instant::now();
        until("the next leader", || {
            let mut client = client.clone();
            async move { client.scale_workload(scale("w", replicas)).await.ok() }
        })
        .await;

        until("a task to be placed", || async {
            (placed(channel.clone()).await? == replicas).then_some(())
        })
        .await;
        took.push(started.elapsed());
        client.scale_workload(scale("w", replicas)).await.unwrap();
        lab.run(leader);

        until("the old leader to be back", || async { placed(lab.admin(leader)).await }).await;
    }

    println!("time from leader kill to next placement: {}", percentiles(took));
}
