//! A test that is interrupted, or that times out, leaves no cluster behind.

use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use dray_e2e::cluster::{clusters_dir, with_disks};
use dray_e2e::{process, wait};
use nix::sys::signal::{Signal, killpg};
use nix::unistd::getpgrp;

use crate::TWO_NODES;

const CLUSTER: &str = "killed-test";
/// Set in the copy of the test that starts the cluster and is killed.
const IS_VICTIM: &str = "DRAY_TEST_IS_VICTIM";

#[test]
fn killed_test_leaves_no_cluster() -> Result<()> {
    if std::env::var_os(IS_VICTIM).is_some() {
        return with_disks(CLUSTER, TWO_NODES, 256, |_| Ok(killpg(getpgrp(), Signal::SIGKILL)?));
    }

    let victim = Command::new(std::env::current_exe()?)
        .args(["--exact", "teardown::killed_test_leaves_no_cluster"])
        .env(IS_VICTIM, "1")
        .process_group(0)
        .output()?;
    ensure!(victim.status.signal() == Some(Signal::SIGKILL as i32), "{victim:?}");

    let dir = clusters_dir().join(CLUSTER);
    wait::until_ok("the cluster to be torn down", Duration::from_secs(60), || {
        let is_running = process::all().iter().any(|process| process.has_argument_under(&dir));
        ensure!(!is_running, "a daemon is still running");
        ensure!(!dir.exists(), "{} still exists", dir.display());
        Ok(())
    })
}
