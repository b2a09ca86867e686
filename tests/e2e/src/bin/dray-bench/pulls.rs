//! Benchmarks pulling an image from a local registry and running it, compared with podman and
//! Docker. Also measures pulls on many nodes and the disk usage of images.

mod engines;
pub(crate) mod full_node;

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use dray_e2e::cluster::{Cluster, ClusterSize, built_binary, clusters_dir, with_cluster};
use dray_e2e::manifest::{shell, without_min_ready};
use dray_e2e::registry::{Layer, Registry, sh};
use engines::Engine;

use crate::report::{BaselineSamples, BenchReport, median};

const FILE_BYTES: usize = 25_000;
/// Number of layers that hold the large image's files. One more layer holds a shell.
const LAYERS: usize = 4;
/// Number of images built on top of the large image.
const VARIANTS: usize = 10;
const PULLS_MAX: u32 = 3;
const STARTS_MAX: u32 = 20;

/// Measurements for one engine.
#[derive(Default)]
struct PullStats {
    pull_s: Vec<f64>,
    start_ms: Vec<f64>,
    disk_mb: Vec<f64>,
}

/// Runs the pull benchmarks with an image of `mb` megabytes.
pub(crate) fn measure(mb: usize, nodes: u8, runs: u32, report: &mut BenchReport) -> Result<()> {
    std::fs::create_dir_all(clusters_dir())?;
    // All engines write to the same disk.
    let dir = tempfile::tempdir_in(clusters_dir())?;
    let mut blob_bytes = 0;
    with_cluster("bench", ClusterSize { schedulers: 1, nodes: 1 }, |cluster| {
        let registry = serve(cluster, dir.path())?;
        blob_bytes = put_images(&registry, mb)?;
        let name = format!("{}/large", registry.address);
        let ours = measure_engine(&Engine::dray(cluster)?, &name, runs)?;

        let theirs = |engine: Result<Engine>| {
            let measured = engine.and_then(|engine| measure_engine(&engine, &name, runs));
            measured
                .inspect_err(|error| println!("skipping a pull baseline: {error:#}"))
                .unwrap_or_default()
        };
        let podman = theirs(Engine::podman(cluster, dir.path()));
        let docker = theirs(Engine::docker(cluster, dir.path(), &registry));
        add(report, mb, [&ours, &podman, &docker]);

        Ok(())
    })?;

    with_cluster("bench", ClusterSize { schedulers: 1, nodes }, |cluster| {
        let registry = serve(cluster, dir.path())?;
        let manifest = without_min_ready(&shell("large", nodes.into(), "sleep 3600"))
            .replace("busybox:1", &format!("{}/large:base", registry.address));
        let took = timed(|| {
            cluster.ctl_with_stdin(
                &["apply", "-f", "-", "--wait", "--timeout", "10m"],
                manifest.as_bytes(),
            )
        })?;

        let used: BTreeSet<_> = cluster.tasks()?.into_iter().map(|task| task.node).collect();
        ensure!(
            used.len() == usize::from(nodes),
            "expected tasks on every node, found them only on {used:?}"
        );

        let name = format!("image.pull_and_start.{mb}MB.{nodes}nodes");
        report.add(&name, "s", took);
        report.add(
            &format!("{name}.sent_by_registry"),
            "times",
            registry.sent_bytes()? as f64 / blob_bytes as f64,
        );

        Ok(())
    })
}

fn serve(cluster: &Cluster, dir: &Path) -> Result<Registry> {
    let registry = Registry::plain(cluster, dir)?;
    cluster.ctl(&["registry", "login", &registry.address.to_string(), "--plain-http"])?;
    Ok(registry)
}

/// Pushes `large:base` and its variants `large:0`, `large:1`, etc. Returns the compressed size of
/// the base in bytes.
fn put_images(registry: &Registry, mb: usize) -> Result<usize> {
    // The files are chunks of a real binary, so they compress like those of real images.
    let source = built_binary("dray-node-agent")?;
    let bytes = mb * 1_000_000 / LAYERS;
    let pieces = format!(
        "while cat {}; do :; done | head -c {bytes} | split -a 4 -b {FILE_BYTES}",
        source.display()
    );
    let mut base = vec![Layer::shell()?];
    for number in 0..LAYERS {
        base.push(Layer::from_script(&format!("mkdir {number}; {pieces} - {number}/"))?);
    }

    registry.put_image("large:base", &Vec::from_iter(&base))?;
    for number in 0..VARIANTS {
        let own = Layer::from_script("head -c 1MB /dev/urandom >own")?;
        registry
            .put_image(&format!("large:{number}"), &Vec::from_iter(base.iter().chain([&own])))?;
    }

    Ok(base.iter().map(|layer| layer.blob.len()).sum())
}

fn measure_engine(engine: &Engine, name: &str, runs: u32) -> Result<PullStats> {
    let mut stats = PullStats::default();
    let base = format!("{name}:base");
    for run in 0..runs.min(PULLS_MAX) {
        if run > 0 {
            engine.remove(&base)?;
        }
        // Flush first, so that a run doesn't pay for earlier runs' dirty pages.
        rustix::fs::sync();
        stats.pull_s.push(timed(|| engine.run(&base))?);
    }

    rustix::fs::sync();
    for _ in 0..runs.min(STARTS_MAX) {
        stats.start_ms.push(timed(|| engine.run(&base))? * 1e3);
    }

    for number in 0..VARIANTS {
        engine.run(&format!("{name}:{number}"))?;
    }

    let used = sh(&engine.store, "du -s --block-size=1MB .")?;
    stats.disk_mb.push(used.split_whitespace().next().context("du printed no output")?.parse()?);
    Ok(stats)
}

fn add(report: &mut BenchReport, mb: usize, [ours, podman, docker]: [&PullStats; 3]) {
    let mut add = |name: &str, unit, of: fn(&PullStats) -> &[f64]| {
        let peers = [
            BaselineSamples { name: "podman", values: of(podman) },
            BaselineSamples { name: "docker", values: of(docker) },
        ];
        report.add_compared(name, unit, median(of(ours)), &peers);
    };

    let pull = format!("image.pull_and_run.{mb}MB");
    add(&pull, "s", |stats| &stats.pull_s);
    add("image.run_present", "ms", |stats| &stats.start_ms);
    add(&format!("image.disk.{VARIANTS}_with_one_base"), "MB", |stats| &stats.disk_mb);
    if !podman.pull_s.is_empty() && report.exceeds(&pull, median(&podman.pull_s) * 0.7) {
        println!("{pull} exceeds its threshold of 0.7 of podman's time");
    }
}

/// Returns how long `work` takes, in seconds.
fn timed<T>(work: impl FnOnce() -> Result<T>) -> Result<f64> {
    let started = Instant::now();
    work().map(|_| started.elapsed().as_secs_f64())
}
