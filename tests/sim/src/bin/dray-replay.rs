//! Benchmarks the production load balancer: its results on traces of real clusters, and the
//! duration of a balancing round in a large cluster.
//!
//! Usage: `dray-replay [DIRECTORY [usage|openb|scale]...]`. The traces aren't in the repository;
//! docs/internals/balancer.md lists them.

use std::collections::BTreeMap;
use std::io::Read;
use std::path::Path;
use std::time::Instant;

use anyhow::{Context, Result};
use dray_model::balancer::BalancerMode;
use dray_model::placement::CountedResources;
use dray_scheduler_core::balance::{RebalanceTrigger, balance};
use dray_sim::load::{ClusterModel, DayTrace, NumpyRng, Replay, index_of};
use serde_json::json;

/// Steps in the first hour, when the balancer corrects the usage-blind initial placement.
/// Migrations in this hour are counted; unserved demand isn't.
const WARM_UP_STEPS: usize = 12;
const STEPS: usize = 288;

fn main() -> Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let wants = |part: &str| arguments.len() < 2 || arguments[1..].iter().any(|word| word == part);
    match arguments.first().map(Path::new).filter(|dir| dir.is_dir()) {
        None => println!(
            "no traces found: set TRACES to their directory (see docs/internals/balancer.md); \
             measuring only the duration of a balancing round"
        ),
        Some(dir) => {
            wants("usage").then(|| usage(&dir.join("usage"))).transpose()?;
            wants("openb").then(|| openb(dir)).transpose()?;
        }
    }

    wants("scale").then(scale).transpose().map(drop)
}

fn usage(dir: &Path) -> Result<()> {
    println!(
        "{:<10} {:<12} {:>9} {:>20} {:>18} {:>13}",
        "trace", "mode", "unserved", "migrations/task/day", "back within 1 h", "nodes in use"
    );

    for kind in ["planetlab", "google", "bitbrains"] {
        let mut files: Vec<_> =
            std::fs::read_dir(dir)?.flatten().map(|entry| entry.path()).collect();
        files.retain(|file| {
            file.file_name().is_some_and(|name| name.to_string_lossy().starts_with(kind))
        });

        for (mode, peak) in [
            (BalancerMode::Off, 0.95),
            (BalancerMode::Auto, 0.95),
            (BalancerMode::Consolidate, 0.8),
        ] {
            let mut sum = [0.0; 7];
            for file in &files {
                let day = read_day(file, kind, peak).with_context(|| file.display().to_string())?;
                for (sum, figure) in sum.iter_mut().zip(replay_stats(&day, &day.replay(mode))) {
                    *sum += figure;
                }
            }

            let [unserved, wanted, migrations, tasks, returns, in_use, nodes] = sum;
            let unserved = 100.0 * unserved / wanted;
            let rate = migrations / tasks;
            let returns = 100.0 * returns / migrations.max(1.0);
            let in_use = 100.0 * in_use / nodes;
            println!(
                "{kind:<10} {mode:<12} {unserved:>7.3} % {rate:>20.3} {returns:>16.1} % \
                 {in_use:>11.0} %"
            );
        }
    }

    Ok(())
}

fn replay_stats(day: &DayTrace, replay: &Replay) -> [f64; 7] {
    let steps = &replay.steps[WARM_UP_STEPS..];
    let wanted = || steps.iter().flat_map(|(wanted, _)| wanted).map(|cores| f64::from(*cores));
    let mut last = BTreeMap::new();
    let returns = replay.migrations.iter().filter(|(step, migration)| {
        let before = last.insert(&migration.task, (*step, &migration.source));
        before.is_some_and(|(then, left)| *left == migration.target && step - then <= 12)
    });

    [
        wanted().map(|cores| (cores - day.cores as f64).max(0.0)).sum(),
        wanted().sum(),
        replay.migrations.len() as f64,
        day.demand.len() as f64,
        returns.count() as f64,
        steps.iter().map(|(_, in_use)| *in_use as f64).sum(),
        (steps.len() * day.nodes) as f64,
    ]
}

fn rows(text: &str) -> Vec<Vec<&str>> {
    text.lines().skip(1).map(|line| line.split(',').collect()).collect()
}

/// Loads a one-day trace, with enough identical nodes that peak demand is at most the fraction
/// `peak` of total capacity. The initial placement spreads requests evenly.
#[expect(clippy::cast_possible_truncation, reason = "sizes and counts are far from the limits")]
fn read_day(file: &Path, kind: &str, peak: f64) -> Result<DayTrace> {
    let mut text = String::new();
    flate2::read::GzDecoder::new(std::fs::File::open(file)?).read_to_string(&mut text)?;

    // Rows per task; cores and GiB per unit; cores per node.
    let (lines, per_cpu, per_memory, cores) = match kind {
        "planetlab" => (1, 0.01, 0.0, 8),
        "google" => (2, 0.004, 0.008, 8),
        _ => (2, 1.0 / 2600.0, 1.0 / 1024.0, 16),
    };

    let mut demand = Vec::new();
    let mut requests = Vec::new();
    for task in rows(&text).chunks(lines) {
        let series = |row: &[&str]| {
            row[row.len() - STEPS..]
                .iter()
                .map(|cell| cell.parse())
                .collect::<Result<Vec<f64>, _>>()
        };
        let cpu = series(&task[0])?;

        let memory = series(&task[lines - 1])?;
        let gib = |sample: f64| if lines == 1 { 1.0 } else { sample * per_memory };
        let step = |(cpu, memory): (f64, f64)| {
            ((cpu * per_cpu) as f32, (gib(memory) * f64::from(1 << 30)) as u64)
        };
        demand.push(cpu.into_iter().zip(memory).map(step).collect::<Vec<_>>());

        requests.push(if kind == "bitbrains" { task[0][2].parse::<f64>()? / 2600.0 } else { 1.0 });
    }

    let highest = (0..STEPS)
        .map(|step| demand.iter().map(|task| f64::from(task[step].0)).sum())
        .fold(0.0, f64::max);
    let nodes = (highest / peak / cores as f64).ceil() as usize;
    let mut start = vec![0; demand.len()];
    let mut taken = vec![0.0_f64; nodes];

    for task in NumpyRng::default().permutation(demand.len()) {
        start[task] = (0..nodes)
            .min_by(|one, other| taken[*one].total_cmp(&taken[*other]))
            .context("no node to place the task on")?;
        taken[start[task]] += requests[task];
    }

    Ok(DayTrace { demand, start, nodes, cores })
}

/// Resource amounts: CPU in millicores, memory in MiB, and GPU in thousandths.
type Size = [u64; 3];

/// Measures how much of Alibaba's cluster is allocated when the first task can't be placed. A
/// node's GPUs count as one pool.
fn openb(dir: &Path) -> Result<()> {
    let read = |name: &str, size: fn(&[u64]) -> Size| -> Result<Vec<Size>> {
        let text = std::fs::read_to_string(dir.join(name)).with_context(|| name.to_owned())?;
        Ok(rows(&text)
            .iter()
            .map(|row| {
                size(&row[1..].iter().map_while(|cell| cell.parse().ok()).collect::<Vec<_>>())
            })
            .collect())
    };
    let nodes = read("openb_node_list_all_node.csv", |row| [row[0], row[1], row[2] * 1000])?;

    let tasks = read("openb_pod_list_cpu100.csv", |row| [row[0], row[1], row[2] * row[3]])?;
    let show = |policy: &str, placed: usize| {
        let share = |of: usize| {
            100 * tasks[..placed].iter().map(|task| task[of]).sum::<u64>()
                / nodes.iter().map(|node| node[of]).sum::<u64>()
        };

        println!(
            "{policy:<34} {placed:>5} of {} tasks: {} % CPU, {} % memory, {} % GPU",
            tasks.len(),
            share(0),
            share(1),
            share(2)
        );
    };
    show("first fit", fit(nodes.clone(), &tasks, |_| 0));
    show("best fit", fit(nodes.clone(), &tasks, |left| left[0] / 128 + left[2] / 8));

    let (without, with, migrations) = allocate(&nodes, &tasks);
    show("Dray without migrations", without);
    show(&format!("Dray with {migrations} migrations"), with);

    Ok(())
}

/// Returns how many tasks fit if each goes to the first node with the least `waste`.
fn fit(mut free: Vec<Size>, tasks: &[Size], waste: fn(Size) -> u64) -> usize {
    let place = |task: &&Size| {
        let left = |node: &Size| {
            Some([
                node[0].checked_sub(task[0])?,
                node[1].checked_sub(task[1])?,
                node[2].checked_sub(task[2])?,
            ])
        };

        let best = free
            .iter_mut()
            .filter_map(|node| Some((left(node)?, node)))
            .min_by_key(|(left, _)| waste(*left));
        best.map(|(left, node)| *node = left).is_some()
    };

    tasks.iter().take_while(place).count()
}

/// Places tasks with Dray's planner. Returns how many fit without migrations, how many fit with
/// migrations, and the number of migrations.
fn allocate(nodes: &[Size], tasks: &[Size]) -> (usize, usize, usize) {
    let mut model = ClusterModel::default();
    let mut first = None;
    let mut migrations = 0;
    for [cpu, mib, gpu] in nodes.iter() {
        model.add_node(*cpu, mib << 20, [("gpu".into(), *gpu)].into());
    }

    for (index, [cpu, mib, gpu]) in tasks.iter().enumerate() {
        let requests =
            json!({"cpu": format!("{cpu}m"), "memory": (*mib > 0).then(|| format!("{mib}Mi"))});
        let is_accepted = model
            .add_workload(index, 1, &requests, json!({"countedResources": {"gpu": gpu}}))
            .is_ok();
        model.settle();

        if is_accepted && model.state.waiting().next().is_some() {
            first.get_or_insert(index);
            model.run_for(3_600_000, |_| (0.0, 0));
            migrations += model.balance().len();
            model.settle();
        }

        if !is_accepted || model.state.waiting().next().is_some() {
            return (first.unwrap_or(index), index, migrations);
        }
    }

    (first.unwrap_or(tasks.len()), tasks.len(), migrations)
}

/// Times one balancing round with 5,000 nodes and 50,000 tasks, where a tenth of the nodes are
/// overloaded.
fn scale() -> Result<()> {
    const NODES: usize = 5_000;

    for replicas in [100, 5_000] {
        let mut model = ClusterModel::default();
        for _ in 0..NODES {
            model.add_node(16_000, 64 << 30, CountedResources::new());
        }

        for index in 0..50_000 / replicas {
            let name = model.add_workload(
                index,
                u32::try_from(replicas)?,
                &json!({"cpu": "100m"}),
                json!({}),
            )?;

            (0..replicas).try_for_each(|slot| {
                anyhow::Ok(model.place(
                    &name,
                    u32::try_from(slot)?,
                    (index * replicas + slot) % NODES,
                )?)
            })?;
        }

        let is_hot = |task: &dray_model::TaskId| {
            (index_of(task.workload.as_str()) * replicas + task.slot as usize).is_multiple_of(10)
        };
        model.run_for(300_000, |task| (if is_hot(task) { 1.7 } else { 0.6 }, 1 << 30));

        let round = |_| {
            let started = Instant::now();
            let loads = model.loads();
            let summed = started.elapsed();
            let planned = balance(&model.state, &loads, model.now_ms, RebalanceTrigger::Automatic)
                .migrations
                .len();
            (started.elapsed(), summed, planned)
        };
        let mut rounds = [(); 9].map(round);
        rounds.sort();

        let (took, summed, planned) = rounds[4];
        println!(
            "balancing round with 5,000 nodes and {replicas} replicas per workload: {took:.0?} \
             ({summed:.0?} to aggregate loads), {planned} migrations"
        );
    }

    Ok(())
}
