//! Load-balancing demo: three services share one small node. As their load rises, latency climbs
//! until the balancer migrates tasks away.

use std::io::{BufReader, Write};
use std::net::{SocketAddr, TcpStream};
use std::ops::Range;
use std::thread::{scope, sleep};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use dray_e2e::client::{connect_from, read_integer};
use dray_e2e::cluster::{Cluster, ClusterSize, repository, with_limits};
use dray_e2e::manifest::redis;
use serde_json::Value;

use crate::chart::{Timeline, svg};

const SERVICES: [&str; 3] = ["cart", "search", "profile"];
const NODE_CPU: &str = "400m";
/// CPU time per request. The next two constants are each client's request interval before and after
/// the load rises.
const REQUEST_CPU: Duration = Duration::from_millis(3);
const CALM_PERIOD: Duration = Duration::from_millis(60);
const BUSY_PERIOD: Duration = Duration::from_millis(13);
/// Time at which the load rises, in seconds. The scenario ends at `END_S`.
const RISE_S: f32 = 20.0;
const END_S: f32 = 130.0;

/// Runs the scenario and returns its paragraph for the closing summary.
pub(crate) fn run(name: &str, log: &dyn Fn(&str)) -> Result<String> {
    log(&format!("clusterctl local up --node-cpu {NODE_CPU}: starting a cluster of 3 small nodes"));
    let mut summary = String::new();
    with_limits(name, ClusterSize { schedulers: 1, nodes: 3 }, (NODE_CPU, "512Mi"), |cluster| {
        let _console = crate::scenario::serve_console(cluster, log)?;
        let timeline = record(cluster, &start(cluster, log)?, log)?;
        summary = summarize(&timeline)?;
        let file = repository().join("target/balancing.svg");
        std::fs::write(&file, svg(&timeline)).with_context(|| file.display().to_string())?;
        log("wrote a chart of CPU usage and latency to target/balancing.svg");
        Ok(())
    })?;

    Ok(summary)
}

/// Starts the services on node-1, and connects a client to each.
fn start(cluster: &Cluster, log: &dyn Fn(&str)) -> Result<Vec<TcpStream>> {
    cluster.import("redis")?;
    cluster.ctl(&["rebalance", "settings", "--mode", "auto"])?;
    let others = |verb| {
        ["node-2", "node-3"].iter().try_for_each(|node| cluster.ctl(&[verb, node]).map(drop))
    };
    others("cordon")?;

    let connect = |name: &&str| {
        cluster.apply(&redis(1, "60s").replacen("name: redis", &format!("name: {name}"), 1))?;
        let address = SocketAddr::new(cluster.wait_running(&format!("{name}-0"))?.ip.into(), 6379);
        let netns = cluster.netns("node-3")?;
        std::thread::spawn(move || connect_from(Some(&netns), address))
            .join()
            .map_err(|_| anyhow!("client thread panicked"))?
    };
    let streams = SERVICES.iter().map(connect).collect();
    others("uncordon")?;
    log(&format!(
        "services {} are running on node-1, each with a client on one TCP connection",
        SERVICES.join(", ")
    ));

    streams
}

fn record(cluster: &Cluster, streams: &[TcpStream], log: &dyn Fn(&str)) -> Result<Timeline> {
    let loops = calibrate(&streams[0])?;
    let started = Instant::now();
    let mut timeline = Timeline { rise_s: RISE_S, end_s: END_S, ..Timeline::default() };
    scope(|scope| {
        let clients: Vec<_> = streams
            .iter()
            .map(|stream| scope.spawn(move || run_client(stream, loops, started)))
            .collect();
        watch(cluster, started, &mut timeline, log)?;

        for client in clients {
            timeline.latencies.extend(
                client
                    .join()
                    .map_err(|_| anyhow!("client thread panicked"))?
                    .context("client request failed")?,
            );
        }

        Ok(timeline)
    })
}

/// Records node CPU usage and completed migrations until the scenario ends.
fn watch(
    cluster: &Cluster,
    started: Instant,
    timeline: &mut Timeline,
    log: &dyn Fn(&str),
) -> Result<()> {
    let mut has_risen = false;
    while started.elapsed().as_secs_f32() < END_S {
        sleep(Duration::from_secs(2));
        let at_s = started.elapsed().as_secs_f32();
        if at_s >= RISE_S && !std::mem::replace(&mut has_risen, true) {
            log("load rises: the clients now send almost 5x as many requests");
        }

        let nodes: Value = serde_json::from_str(&cluster.ctl(&["top", "nodes", "-o", "json"])?)?;
        let percent = |node: &Value| {
            100 * node["used"]["cpuMillis"].as_u64().unwrap_or(0)
                / node["capacity"]["cpuMillis"].as_u64().unwrap_or(1)
        };
        timeline
            .loads
            .push((at_s, nodes["items"].as_array().into_iter().flatten().map(percent).collect()));

        for migration in cluster
            .migrations()?
            .iter()
            .filter(|one| one.phase == "cleaned")
            .skip(timeline.migrations.len())
        {
            let what = format!("{} to {}", migration.task, migration.target);
            log(&format!(
                "the load balancer live-migrated {what} (frozen for {} ms). Reason: {}",
                migration.freeze_us / 1000,
                migration.reason
            ));
            timeline.migrations.push((at_s, what));
        }
    }

    Ok(())
}

/// Sends one request that makes Redis burn CPU and increment a counter. Returns the counter and the
/// latency.
fn request(mut stream: &TcpStream, loops: u64) -> Result<(u64, Duration)> {
    let script = format!("local x=0 for i=1,{loops} do x=x+i end return redis.call('incr','n')");
    let started = Instant::now();
    stream.write_all(
        format!("*3\r\n$4\r\nEVAL\r\n${}\r\n{script}\r\n$1\r\n0\r\n", script.len()).as_bytes(),
    )?;
    Ok((read_integer(&mut BufReader::new(stream))?, started.elapsed()))
}

/// Returns the number of script iterations that take [`REQUEST_CPU`] on this machine.
fn calibrate(stream: &TcpStream) -> Result<u64> {
    const LOOPS: u64 = 300_000;
    let timed = |_| {
        request(stream, LOOPS).map(|(_, took)| took).inspect(|_| sleep(Duration::from_millis(30)))
    };
    let mut times = (0..15).map(timed).collect::<Result<Vec<_>>>()?;
    times.sort();
    Ok(u64::try_from(u128::from(LOOPS) * REQUEST_CPU.as_micros() / times[3].as_micros().max(1))?)
}

/// Sends requests at a fixed rate. Returns each request's send time in seconds and latency in
/// milliseconds.
fn run_client(stream: &TcpStream, loops: u64, started: Instant) -> Result<Vec<(f32, f32)>> {
    let mut latencies = Vec::new();
    let mut last = None;
    let mut due = started;
    while started.elapsed().as_secs_f32() < END_S {
        let at_s = started.elapsed().as_secs_f32();
        let (count, took) = request(stream, loops)?;
        ensure!(
            last.replace(count).is_none_or(|last| count == last + 1),
            "an increment was lost or duplicated before counter value {count}"
        );
        latencies.push((at_s, took.as_secs_f32() * 1000.0));

        // A client that has fallen behind catches up, but only by a few requests.
        due = (due + if at_s < RISE_S { CALM_PERIOD } else { BUSY_PERIOD })
            .max(Instant::now() - 10 * BUSY_PERIOD);
        sleep(due.saturating_duration_since(Instant::now()));
    }

    Ok(latencies)
}

fn summarize(timeline: &Timeline) -> Result<String> {
    let first_s =
        timeline.migrations.first().context("the load balancer did not migrate any task")?.0;
    let phases: [(&str, Range<f32>); 3] = [
        ("normal", 5.0..RISE_S),
        ("overloaded", RISE_S..first_s - 3.0),
        ("balanced", END_S - 10.0..END_S),
    ];

    println!(
        "\n{:<12}{:>8}{:>8}{:>8}{:>14}",
        "CPU usage", "node-1", "node-2", "node-3", "p99 latency"
    );

    for (name, period) in &phases {
        let load =
            timeline.loads.iter().rfind(|(at_s, _)| period.contains(at_s)).map(|(_, load)| load);
        let cells: String =
            load.into_iter().flatten().map(|percent| format!("{percent:>7}%")).collect();
        println!("{name:<12}{cells}{:>11.1} ms", timeline.p99_ms(period));
    }

    println!();
    let [_, before, after] = phases.map(|(_, period)| timeline.p99_ms(&period));
    Ok(format!(
        "- Load balancing: three services overloaded their node. {:.0} s later Dray started live-migrating them automatically,\n  and p99 latency went from {before:.0} ms to {after:.0} ms. All {} requests succeeded, and no client had to reconnect.",
        first_s - RISE_S,
        timeline.latencies.len()
    ))
}
