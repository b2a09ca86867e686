//! Machines become a cluster over real ssh, and the runbooks work on them. The scenarios are in
//! `../../install`.

use std::process::Command;

use anyhow::{Result, ensure};
use dray_e2e::cluster::{built_binaries_dir, repository};

fn run(scenario: &str) -> Result<()> {
    let dir = repository().join("tests/e2e/install");
    let mut machines = Command::new(dir.join("machines.sh"));
    let status =
        machines.arg(built_binaries_dir()?).arg(dir.join("scenarios.sh")).arg(scenario).status()?;
    ensure!(status.success(), "the scenario {scenario} failed");
    Ok(())
}

#[test]
fn machines_are_added_and_removed() -> Result<()> {
    run("install")
}

#[test]
#[ignore = "takes two minutes; run by `make campaigns`"]
fn campaign_runbooks_keep_a_client_connected() -> Result<()> {
    run("runbooks")
}

#[test]
#[ignore = "takes two minutes; run by `make campaigns`"]
fn campaign_schedulers_move_under_a_client() -> Result<()> {
    run("moves")
}

#[test]
fn purge_keeps_volumes() -> Result<()> {
    let status = Command::new(repository().join("tests/e2e/install/purge.sh")).status()?;
    ensure!(status.success(), "the purge deleted too much or too little");
    Ok(())
}

#[test]
fn accidents_lose_no_volume() -> Result<()> {
    run("accidents")
}

#[test]
fn new_cluster_admits_only_machines_that_encrypt() -> Result<()> {
    run("encryption")
}
