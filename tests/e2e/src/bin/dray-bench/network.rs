//! Benchmarks the cluster network against Docker's networks and the underlay, and cluster DNS
//! against dnsmasq.

use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use dray_e2e::cluster::{
    Cluster, ClusterSize, built_binary, clusters_dir, repository, with_cluster,
};
use dray_e2e::shop;
use dray_e2e::speed::{DnsStats, NetworkSpeed};
use dray_e2e::talk::IMAGE;
use serde::de::DeserializeOwned;

use crate::report::{BaselineSamples, BenchReport, median, millis};
use crate::scale::{HollowCluster, memory_mib, workload};

const SIZE: ClusterSize = ClusterSize { schedulers: 1, nodes: 3 };
/// Number of rounds, each measuring every path for `SECONDS`. Interleaving the paths evens out
/// fluctuations in machine speed.
const ROUNDS: usize = 7;
const SECONDS: &str = "1";
/// Port of the server that runs directly on a node, outside any task.
const HOST_SERVER_PORT: u16 = 9000;
/// Address of the DNS server on every node.
const RESOLVER: &str = "10.88.0.1:53";
const SERVICES: u32 = 1000;
const TASKS_PER_SERVICE: u32 = 10;
/// Number of service changes whose propagation is timed.
const CHANGES: u32 = 10;

/// Results for each network path, one sample per round.
#[derive(Debug, Default)]
struct Speeds {
    /// Between host processes on two nodes, over the underlay.
    underlay: Vec<NetworkSpeed>,
    two_nodes: Vec<NetworkSpeed>,
    one_node: Vec<NetworkSpeed>,
    /// From a task on another node to the service IP.
    service: Vec<NetworkSpeed>,
    published: Vec<NetworkSpeed>,
    floating: Vec<NetworkSpeed>,
}

/// Runs all network benchmarks.
pub(crate) fn measure(report: &mut BenchReport) -> Result<()> {
    let mut ours = Speeds::default();
    with_cluster("bench", SIZE, |cluster| {
        cluster.import_binary("dray-talk", IMAGE)?;
        cluster.apply(&shop::pool(shop::ADDRESS))?;
        for name in ["echo", "floating", "near", "far"] {
            cluster.apply(&server(name))?;
        }

        let home = cluster.wait_running("echo-0")?.node;
        let mut others = cluster.node_names().into_iter().filter(|node| *node != home);
        let away = others.next().context("cluster needs a second node")?;
        for (task, node) in [("floating-0", &home), ("near-0", &home), ("far-0", &away)] {
            if cluster.wait_running(task)?.node != *node {
                cluster.migrate_and_wait(task, node)?;
            }
        }

        let mut plain =
            start(cluster, &home, &talk_command(&["serve", &HOST_SERVER_PORT.to_string()])?)?;
        let measured = speeds(cluster, &home, &mut ours);
        plain.kill()?;
        plain.wait()?;
        measured?;

        measure_dns(cluster, &home, report)
    })?;

    let [overlay, near, published] = docker()?;
    let wire = ("underlay", &ours.underlay);
    add(report, "two_nodes", &ours.two_nodes, &[("Docker's overlay", &overlay), wire]);
    add(report, "one_node", &ours.one_node, &[("Docker's overlay", &near), wire]);
    add(report, "service", &ours.service, &[("task IP", &ours.two_nodes)]);
    add(report, "published", &ours.published, &[("Docker's published port", &published), wire]);
    add(report, "floating", &ours.floating, &[("published port", &ours.published), wire]);

    many_services(report)
}

fn server(name: &str) -> String {
    format!(
        "{{apiVersion: dray/v1, kind: Workload, metadata: {{name: {name}}}, spec: {{floatingIP: \
         '{}', template: {{terminationGracePeriod: 0s, containers: [{{name: main, image: \
         '{IMAGE}', command: [/bin/dray-talk, serve, '7000'], ports: [{{port: 7000{}}}]}}]}}}}}}",
        if name == "floating" { "auto" } else { "" },
        if name == "echo" { ", publish: 7000" } else { "" }
    )
}

fn speeds(cluster: &Cluster, home: &str, speeds: &mut Speeds) -> Result<()> {
    let underlay = cluster.member(home)?.underlay();
    let task = format!("{}:7000", cluster.task("echo-0")?.ip);
    let measured = |member: &str, to: &str| -> Result<NetworkSpeed> {
        run_speed_test(
            cluster,
            &["local", "exec", member],
            &built_binary("dray-talk")?.to_string_lossy(),
            to,
        )
    };

    let inside = |client: &str, to: &str| -> Result<NetworkSpeed> {
        run_speed_test(cluster, &["exec", client, "--"], "/bin/dray-talk", to)
    };
    for _ in 0..ROUNDS {
        speeds.underlay.push(measured("client", &format!("{underlay}:{HOST_SERVER_PORT}"))?);
        speeds.published.push(measured("client", &format!("{underlay}:7000"))?);
        speeds.floating.push(measured("client", &format!("{}:7000", shop::ADDRESS))?);
        speeds.two_nodes.push(inside("far-0", &task)?);
        speeds.service.push(inside("far-0", "echo:7000")?);
        speeds.one_node.push(inside("near-0", &task)?);
    }

    Ok(())
}

/// Measures Docker's overlay network across two hosts and on one host, and a Docker published port.
fn docker() -> Result<[Vec<NetworkSpeed>; 3]> {
    let measured = Command::new(repository().join("tests/e2e/docker-network.sh"))
        .arg(built_binary("dray-talk")?)
        .args([&ROUNDS.to_string(), SECONDS])
        .arg(clusters_dir().join("docker"))
        .stderr(Stdio::null())
        .output()
        .context("failed to run docker-network.sh")?;
    let text = String::from_utf8_lossy(&measured.stdout);
    let speeds: Vec<NetworkSpeed> =
        text.lines().filter_map(|line| serde_json::from_str(line).ok()).collect();

    ensure!(
        speeds.len() == 3 * ROUNDS,
        "docker-network.sh returned too few results: {}",
        measured.status
    );

    Ok([0, 1, 2].map(|way| speeds.iter().skip(way).step_by(3).copied().collect()))
}

fn add(
    report: &mut BenchReport,
    kind: &str,
    ours: &[NetworkSpeed],
    peers: &[(&'static str, &Vec<NetworkSpeed>)],
) {
    let mut put = |figure: &str, unit, of: fn(&NetworkSpeed) -> f64| {
        let values = |speeds: &[NetworkSpeed]| speeds.iter().map(of).collect::<Vec<f64>>();
        let theirs: Vec<Vec<f64>> = peers.iter().map(|(_, speeds)| values(speeds)).collect();
        let peers: Vec<BaselineSamples<'_>> = peers
            .iter()
            .zip(&theirs)
            .map(|((name, _), values)| BaselineSamples { name, values })
            .collect();

        report.add_compared(
            &format!("network.{figure}.{kind}"),
            unit,
            median(&values(ours)),
            &peers,
        );
    };
    put("connects", "1/s", |speed| speed.connects_per_s);

    put("throughput", "MB/s", |speed| speed.megabytes_per_s);
}

/// Runs `dray-talk speed` and parses its output.
fn run_speed_test<T: DeserializeOwned>(
    cluster: &Cluster,
    how: &[&str],
    talk: &str,
    to: &str,
) -> Result<T> {
    let text = cluster.ctl(&[how, &[talk, "speed", to, "--seconds", SECONDS]].concat())?;
    serde_json::from_str(text.trim()).with_context(|| text)
}

fn talk_command(args: &[&str]) -> Result<Vec<String>> {
    let program = built_binary("dray-talk")?.to_string_lossy().into_owned();
    Ok([program].into_iter().chain(args.iter().map(|word| (*word).to_owned())).collect())
}

/// Starts a host process on a node, and gives it 500 ms to start listening.
fn start(cluster: &Cluster, node: &str, args: &[String]) -> Result<Child> {
    let args = ["local", "exec", node].into_iter().chain(args.iter().map(String::as_str));
    let args: Vec<&str> = args.collect();
    let child = cluster.command(&args)?.stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;
    std::thread::sleep(Duration::from_millis(500));
    Ok(child)
}

fn measure_dns(cluster: &Cluster, node: &str, report: &mut BenchReport) -> Result<()> {
    let dnsmasq = "dnsmasq --no-daemon --no-resolv --no-hosts --port=5353 \
                   --address=/echo/10.89.0.2 --listen-address=127.0.0.1";
    let words: Vec<String> = dnsmasq.split(' ').map(str::to_owned).collect();
    let mut dnsmasq = start(cluster, node, &words)?;

    let ask = |server: &str| -> Result<DnsStats> {
        let words = talk_command(&["ask", server, "echo", "--seconds", "4"])?;
        let words: Vec<&str> =
            ["local", "exec", node].into_iter().chain(words.iter().map(String::as_str)).collect();
        let text = cluster.ctl(&words)?;
        serde_json::from_str(text.trim()).with_context(|| text)
    };
    let measured = ask(RESOLVER).and_then(|ours| Ok((ours, ask("127.0.0.1:5353")?)));
    dnsmasq.kill()?;
    dnsmasq.wait()?;

    let (ours, theirs) = measured?;
    let stats = [("", "1/s", ours.per_s, theirs.per_s), (".p99", "us", ours.p99_us, theirs.p99_us)];
    for (figure, unit, value, peer) in stats {
        let peer = BaselineSamples { name: "dnsmasq", values: &[peer] };
        report.add_compared(&format!("network.names{figure}"), unit, value, &[peer]);
    }

    Ok(())
}

/// Measures a node's memory overhead for many services, and how long a change takes to reach it.
fn many_services(report: &mut BenchReport) -> Result<()> {
    let cluster = HollowCluster::new(100)?;
    let agent = cluster.pid("node-1")?;
    let before = memory_mib(agent)?;
    let started = Instant::now();
    let manifests = (0..SERVICES).map(|number| workload(&format!("s{number}"), TASKS_PER_SERVICE));
    cluster.apply(&manifests.collect::<Vec<_>>())?;

    let last = format!("s{}-{}", SERVICES - 1, TASKS_PER_SERVICE - 1);
    wait_until_resolvable(&cluster, &last)?;
    report.add("network.services.1000.known", "s", started.elapsed().as_secs_f64());

    // Let the node receive the remaining updates.
    std::thread::sleep(Duration::from_secs(5));
    report.add("network.services.1000.memory", "MiB", memory_mib(agent)? - before);
    let mut took = Vec::new();
    for number in 0..CHANGES {
        cluster.apply(&[workload(&format!("new{number}"), 1)])?;
        let started = Instant::now();
        wait_until_resolvable(&cluster, &format!("new{number}-0"))?;
        took.push(millis(u64::try_from(started.elapsed().as_micros())?));
    }

    report.add_median("network.services.1000.change", "ms", &took);
    Ok(())
}

/// Waits until DNS on the first node resolves `task`.
fn wait_until_resolvable(cluster: &HollowCluster, task: &str) -> Result<()> {
    let words = talk_command(&["ask", RESOLVER, task])?;
    let words: Vec<&str> =
        ["local", "exec", "node-1"].into_iter().chain(words.iter().map(String::as_str)).collect();
    let ends = Instant::now() + Duration::from_secs(120);
    while let Err(error) = cluster.ctl(&words) {
        if Instant::now() > ends {
            return Err(error);
        }
    }
    Ok(())
}
