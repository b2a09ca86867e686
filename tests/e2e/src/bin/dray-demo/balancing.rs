//! Load-balancing demo: three services share one small node. As their load rises, latency climbs
//! until the balancer migrates tasks away.

use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, channel};
use std::thread::{scope, sleep};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use dray_e2e::client::connect_from;
use dray_e2e::cluster::{Cluster, ClusterSize, repository, with_limits};
use dray_e2e::manifest::redis;
use serde_json::Value;

use crate::chart::{Timeline, svg};
use crate::outcome::{check_relief, final_period, overloaded_period};
use crate::traffic::{
    REQUEST_CPU, RISE_FACTOR, RISE_S, SERVICES, Sizing, Traffic, measure_available_cpu_millis,
};

/// Time at which the scenario ends even without relief, in seconds. A normal run needs about
/// two minutes.
const TIME_LIMIT_S: f32 = 160.0;

/// Runs the scenario and returns its paragraph for the closing summary.
pub(crate) fn run(name: &str, log: &dyn Fn(&str)) -> Result<String> {
    let available = measure_available_cpu_millis()?;
    let sizing = Sizing::for_machine(available);
    let node_cpu = format!("{}m", sizing.node_cpu_millis);
    log(&format!("measured {available}m CPU available on this machine"));
    log(&format!("clusterctl local up --node-cpu {node_cpu}: starting a cluster of 3 small nodes"));

    let mut summary = String::new();
    with_limits(name, ClusterSize { schedulers: 1, nodes: 3 }, (&node_cpu, "512Mi"), |cluster| {
        let _console = crate::scenario::serve_console(cluster, log)?;
        let timeline = record(cluster, &start(cluster, log)?, sizing, log)?;
        print_table(&timeline);
        summary = summarize(&timeline, sizing);
        let file = repository().join("target/balancing.svg");
        std::fs::write(&file, svg(&timeline)).with_context(|| file.display().to_string())?;
        ensure!(!timeline.migrations.is_empty(), "the load balancer did not migrate any task");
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

fn record(
    cluster: &Cluster,
    streams: &[TcpStream],
    sizing: Sizing,
    log: &dyn Fn(&str),
) -> Result<Timeline> {
    let (sender, latencies) = channel();
    let traffic = &Traffic {
        sizing,
        started: Instant::now(),
        is_stopped: AtomicBool::new(false),
        latencies: sender,
    };

    scope(|scope| {
        let clients: Vec<_> =
            streams.iter().map(|stream| scope.spawn(move || traffic.run_client(stream))).collect();
        let watched = watch(cluster, traffic, &latencies, log);

        // Stop the clients after an error too, because the scope waits for them.
        traffic.is_stopped.store(true, Ordering::Relaxed);
        let mut timeline = watched?;
        for client in clients {
            let result = client.join().map_err(|_| anyhow!("client thread panicked"))?;
            result.context("client request failed")?;
        }

        timeline.latencies.extend(latencies.try_iter());
        Ok(timeline)
    })
}

/// Records latencies, node CPU usage and completed migrations until the services are relieved or
/// the time is up.
fn watch(
    cluster: &Cluster,
    traffic: &Traffic,
    latencies: &Receiver<(f32, f32)>,
    log: &dyn Fn(&str),
) -> Result<Timeline> {
    let rate = traffic.sizing.busy_requests_per_s();
    let mut timeline = Timeline { rise_s: RISE_S, ..Timeline::default() };
    let mut has_risen = false;
    while timeline.end_s < TIME_LIMIT_S && check_relief(&timeline, rate).is_err() {
        sleep(Duration::from_secs(2));
        let at_s = traffic.started.elapsed().as_secs_f32();
        if at_s >= RISE_S && !std::mem::replace(&mut has_risen, true) {
            log(&format!(
                "load rises {RISE_FACTOR}x, to {rate:.0} requests per second of {} ms CPU each",
                REQUEST_CPU.as_millis()
            ));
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

        timeline.end_s = traffic.started.elapsed().as_secs_f32();
        timeline.latencies.extend(latencies.try_iter());
    }

    Ok(timeline)
}

fn print_table(timeline: &Timeline) {
    let phases = [
        ("normal", 5.0..RISE_S),
        ("overloaded", overloaded_period(timeline)),
        ("at the end", final_period(timeline)),
    ];

    println!(
        "\n{:<12}{:>8}{:>8}{:>8}{:>13}{:>14}",
        "CPU usage", "node-1", "node-2", "node-3", "requests/s", "p99 latency"
    );

    for (name, period) in &phases {
        let load =
            timeline.loads.iter().rfind(|(at_s, _)| period.contains(at_s)).map(|(_, load)| load);
        let cells: String =
            load.into_iter().flatten().map(|percent| format!("{percent:>7}%")).collect();
        let rate = timeline.requests_per_s(period);
        println!("{name:<12}{cells}{rate:>13.0}{:>11.1} ms", timeline.p99_ms(period));
    }

    println!();
}

fn summarize(timeline: &Timeline, sizing: Sizing) -> String {
    let outcome = match check_relief(timeline, sizing.busy_requests_per_s()) {
        Ok(()) => format!(
            "three services overloaded their node. {:.0} s later Dray started live-migrating them \
             automatically",
            timeline.migrations.first().map_or(0.0, |(at_s, _)| at_s - RISE_S)
        ),
        Err(reason) => format!(
            "NOT relieved {:.0} s after the load rose: {reason}.\n  Other load on this machine can \
             cause that. target/balancing.svg shows the run",
            timeline.end_s - RISE_S
        ),
    };

    format!(
        "- Load balancing: {outcome}.\n  p99 latency went from {:.0} ms to {:.0} ms. All {} \
         requests succeeded, and no client had to reconnect.",
        timeline.p99_ms(&overloaded_period(timeline)),
        timeline.p99_ms(&final_period(timeline)),
        timeline.latencies.len()
    )
}
