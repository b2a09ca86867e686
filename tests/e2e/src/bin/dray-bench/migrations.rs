//! How long a migration stops a program, by its memory, by how fast it changes it, and by the link.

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

/// How much to measure.
#[derive(Debug, Clone)]
pub(crate) struct Plan {
    /// Migrations of each case.
    pub(crate) runs: u32,
    /// After this no other one is begun, where there is a budget ([`Case::budget`]).
    pub(crate) budget: Duration,
    /// Cases whose name contains one of these; all if there are none.
    pub(crate) only: Vec<String>,
}

impl Plan {
    /// Whether something of this name is to be measured.
    pub(crate) fn includes(&self, name: &str) -> bool {
        self.only.is_empty() || self.only.iter().any(|only| name.contains(only.as_str()))
    }
}

/// Whether something is measured that other engines can be compared with: what they do has no link and no client.
pub(crate) fn beside_engines(plan: &Plan) -> bool {
    plan.includes(&Case::SMALLEST.name())
}

/// Moves programs in a cluster, and by hand.
pub(crate) fn measure(plan: &Plan, engines: &Engines, report: &mut Report) -> Result<()> {
    let mut smallest = None;
    for case in Case::all().into_iter().filter(|case| plan.includes(&case.name())) {
        let by_hand = case.by_hand().map(|moves| by_hand::measure(plan.runs.min(moves), case.mib));
        let by_hand = by_hand.transpose().context("plain CRIU by hand")?.unwrap_or_default();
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

/// Memory alone must not make the stall longer: 1 GiB beside 16 MiB.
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

/// Says which bars were missed, and where the time or the memory goes.
fn tell(missed: &[Bar], moves: &Moves, smallest: Option<&Steps>, scene: &mut Scene<'_>) -> Result<()> {
    for bar in missed {
        println!("Missed: the bar for {} is {}.", bar.figure, bar.most);
    }
    let wants = |story| missed.iter().any(|bar| bar.story == story);
    if wants(Story::Memory) {
        println!("What is in memory, after all moves:\n{}", moves.processes.story());
    }
    if wants(Story::Pairs) {
        println!("The moves with the longest stall beside their freeze:\n{}", moves.worst_pairs());
    }
    if let Some(smallest) = smallest.filter(|_| wants(Story::BesideSmallest)) {
        println!("Where the time goes, beside 16 MiB (medians):\n{}", moves.steps.beside(smallest));
    }
    if wants(Story::Steps) {
        println!("Where the time goes (medians):\n{}", moves.steps.story());
    }
    if wants(Story::Steps) || wants(Story::BesideSmallest) {
        println!("{}", criu::one_more(scene)?);
    }
    Ok(())
}
