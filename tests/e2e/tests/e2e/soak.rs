//! A short run of the soak test (`make soak`): migrations with random faults.

use anyhow::{Result, ensure};
use dray_e2e::cluster::repository;
use dray_e2e::soak::Soak;

#[test]
fn fifty_moves_with_a_fault_each() -> Result<()> {
    let soak = Soak { name: "soak", first: 1, moves: 50, keep: repository().join("target/soak") };
    let tally = soak.run(&mut |_| {})?;
    println!("{}\n{}", tally.table(), tally.line());
    let failures = tally.failures.iter().map(|failure| format!("seed {}: {}", failure.seed, failure.what));
    let failures: Vec<_> = failures.collect();
    ensure!(failures.is_empty(), "{}\nlogs are in {}", failures.join("\n"), soak.keep.display());
    Ok(())
}
