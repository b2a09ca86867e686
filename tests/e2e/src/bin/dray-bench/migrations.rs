//! Benchmarks migration downtime by memory size, dirty rate and link speed.

mod case;
mod criu;
mod memory;
mod moves;
mod scene;
mod steps;

use crate::by_hand::{self, ByHand};
use crate::peers::Engines;
use crate::report::{Peer, Report};
use anyhow::{Context, Result};
use case::{Bar, Case, OVER_SMALLEST, Story};
use dray_e2e::cluster::{Size, with_limits};
use dray_e2e::link::Shaped;
use moves::Moves;
use scene::Scene;
use std::time::Duration;
use steps::Steps;

const SIZE: Size = Size { schedulers: 3, nodes: 3 };

/// Which benchmarks to run, and for how long.
#[derive(Debug, Clone)]
pub(crate) struct Plan {
    /// Number of migrations per case.
    pub(crate) runs: u32,
    /// Time after which a case starts no more migrations, if [`Case::budget`] applies.
    pub(crate) budget: Duration,
    /// Name filters, matched as substrings. Empty selects everything.
    pub(crate) only: Vec<String>,
}

impl Plan {
    /// Returns whether the benchmark `name` is selected.
    pub(crate) fn includes(&self, name: &str) -> bool {
        self.only.is_empty() || self.only.iter().any(|only| name.contains(only.as_str()))
    }
}

/// Returns whether the plan includes the case that is compared with podman and runc. Their baselines use no
/// network link and no client.
pub(crate) fn beside_engines(plan: &Plan) -> bool {
    plan.includes(&Case::SMALLEST.name())
}

/// Runs each selected case with Dray and, where applicable, with plain CRIU.
pub(crate) fn measure(plan: &Plan, engines: &Engines, report: &mut Report) -> Result<()> {
    let mut smallest = None;
    for case in Case::all().into_iter().filter(|case| plan.includes(&case.name())) {
        let by_hand = case.by_hand().map(|moves| by_hand::measure(plan.runs.min(moves), case.mib));
        let by_hand = by_hand.transpose().context("failed to measure the plain CRIU baseline")?.unwrap_or_default();
        let mut moves = Moves::default();
        with_limits("bench", SIZE, ("2", "8Gi"), |cluster| {
            cluster.import_load()?;
            let shaped = case.link.map(|rate| Shaped::all(cluster, rate)).transpose()?;
            let mut scene = Scene::begin(cluster, case)?;
            moves = Moves::measure(&mut scene, plan.runs, case.budget(plan.budget))?;
            add(case, &moves, &by_hand, engines, report);
            tell(&missed(case, &moves, report), &moves, smallest.as_ref(), &mut scene)?;
            scene.end()?;
            drop(shaped);
            Ok(())
        })?;
        smallest = smallest.or((case == Case::SMALLEST).then_some(moves.steps));
    }
    Ok(())
}

fn add(case: Case, moves: &Moves, by_hand: &ByHand, engines: &Engines, report: &mut Report) {
    let name = case.name();
    let engines = if case == Case::SMALLEST { &engines.peers()[..] } else { &[] };
    for (kind, values, by_hand) in
        [("stall", &moves.stalls, &by_hand.stalls), ("freeze", &moves.freezes, &by_hand.freezes)]
    {
        let peers = [&[Peer { name: "criu", values: by_hand }], engines].concat();
        report.add_spread(&format!("migrate.{kind}.{name}"), values, &peers);
    }
    report.add_spread(&format!("migrate.stall_over_freeze.{name}"), &moves.stalls_over_freezes, &[]);
    report.add_spread(
        &format!("migrate.total.{name}"),
        &moves.totals,
        &[Peer { name: "criu", values: &by_hand.totals }],
    );
    report.add_median(&format!("migrate.sent_by_memory.{name}"), "", &moves.sent_by_memory);
    if case.link.is_some() {
        report.add_median(&format!("migrate.throughput_by_link.{name}"), "", &moves.throughput_by_link);
    }
    report.add(&format!("agent.memory.{name}"), "MiB", moves.processes.agent_mib());
    report.add(&format!("shim.memory.{name}"), "MiB", moves.processes.shim_mib());
    if case == Case::LARGE {
        compare(report);
    }
}

/// Reports the difference in downtime between 1 GiB and 16 MiB. Memory size alone must not increase downtime.
fn compare(report: &mut Report) {
    let stall = |case: Case| format!("migrate.stall.{}.p50", case.name());
    if let (Some(large), Some(small)) =
        (report.value(&stall(Case::LARGE)), report.value(&stall(Case::SMALLEST)))
    {
        report.add(OVER_SMALLEST, "ms", large - small);
    }
}

fn missed(case: Case, moves: &Moves, report: &mut Report) -> Vec<Bar> {
    let bars = case.bars(moves.soft_dirty).into_iter();
    bars.filter(|bar| report.exceeds(&bar.figure, bar.most)).collect()
}

/// Prints the exceeded thresholds, with a breakdown of time or memory usage.
fn tell(missed: &[Bar], moves: &Moves, smallest: Option<&Steps>, scene: &mut Scene<'_>) -> Result<()> {
    for bar in missed {
        println!("FAILED: {} exceeds its threshold of {}.", bar.figure, bar.most);
    }
    let wants = |story| missed.iter().any(|bar| bar.story == story);
    if wants(Story::Memory) {
        println!("Memory usage after all migrations:\n{}", moves.processes.story());
    }
    if wants(Story::Pairs) {
        println!("Migrations whose downtime exceeded their freeze time the most:\n{}", moves.worst_pairs());
    }
    if let Some(smallest) = smallest.filter(|_| wants(Story::BesideSmallest)) {
        println!("Median step durations, compared with 16 MiB:\n{}", moves.steps.beside(smallest));
    }
    if wants(Story::Steps) {
        println!("Median step durations:\n{}", moves.steps.story());
    }
    if wants(Story::Steps) || wants(Story::BesideSmallest) {
        println!("{}", criu::one_more(scene)?);
    }
    Ok(())
}
