//! A short run of the soak test (`make soak`): migrations with random faults.

use anyhow::{Result, ensure};
use dray_e2e::cluster::repository;
use dray_e2e::short_or_full;
use dray_e2e::soak::Soak;

#[test]
fn migrations_with_random_faults() -> Result<()> {
    soak("soak", "auto")
}

#[test]
fn criu_migrations_with_random_faults() -> Result<()> {
    soak("soak-criu", "criu")
}

fn soak(name: &str, engine: &str) -> Result<()> {
    let soak = Soak {
        name: name.to_owned(),
        first_seed: 1,
        migrations: short_or_full(3, 12),
        engine: engine.into(),
        output_dir: repository().join("target").join(name),
    };
    let tally = soak.run(&mut |_| {})?;
    println!("{}\n{}", tally.table(), tally.summary());

    let failures =
        tally.failures.iter().map(|failure| format!("seed {}: {}", failure.seed, failure.message));
    let failures: Vec<_> = failures.collect();
    ensure!(
        failures.is_empty(),
        "{}\nlogs are in {}",
        failures.join("\n"),
        soak.output_dir.display()
    );

    Ok(())
}
