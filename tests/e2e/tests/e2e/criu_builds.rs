//! The tested build of CRIU is preferred, and another must pass a self-test.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use dray_e2e::cluster::{Cluster, repository, with_criu};
use dray_e2e::manifest::shell;
use dray_e2e::wait;

use crate::TWO_NODES;

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
const INSTALLED_DIR: &str = "/opt/dray/criu";

#[test]
fn setup_prefers_the_tested_build_and_falls_back() -> Result<()> {
    let script = repository().join("tests/e2e/install/criu.sh");
    let output = Command::new(script).arg(format!("{INSTALLED_DIR}/criu")).output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

#[test]
fn agent_uses_an_untested_build_only_after_a_self_test() -> Result<()> {
    with_criu("untested-criu", TWO_NODES, |cluster| {
        // CRIU's jail has only the directory of the program, so the real one must be below it.
        fs::create_dir(cluster.dir().join("other"))?;
        let copied = Command::new("cp")
            .args(["-a", INSTALLED_DIR])
            .arg(cluster.dir().join("other/real"))
            .status()?;
        ensure!(copied.success(), "failed to copy CRIU");

        // Appends an entry with field 15, as a future version might write it.
        let add_field = r#"printf '\2\0\0\0\170\1' >>"$4/inventory.img""#;
        for (before_restore, reason) in [
            ("exit 1", "self-test: restore of an open TCP connection failed"),
            (add_field, "self-test: the CRIU images have the unknown field 15"),
        ] {
            restart_with_criu(cluster, before_restore)?;
            wait::until(reason, WAIT_TIMEOUT, || {
                Ok(cluster.log("node-2")?.contains(reason).then_some(()))
            })?;
        }

        restart_with_criu(cluster, "true")?;
        wait::until("the warning", WAIT_TIMEOUT, || {
            Ok(cluster
                .ctl(&["get", "events"])?
                .contains("other/criu passed a self-test")
                .then_some(()))
        })?;

        cluster.import("busybox")?;
        cluster.apply(&shell("idle", 1, "sleep 1000"))?;
        for _direction in 0..2 {
            let target =
                if cluster.wait_running("idle-0")?.node == "node-1" { "node-2" } else { "node-1" };
            cluster.migrate_and_wait("idle-0", target)?;
        }
        Ok(())
    })
}

/// Restarts node-2 with a CRIU that runs a shell command before the self-test's restore.
fn restart_with_criu(cluster: &Cluster, before_restore: &str) -> Result<()> {
    cluster.kill("node-2")?;

    let program = cluster.dir().join("other/criu");
    let script = format!(
        "#!/bin/sh\n[ $1 != restore ] || {before_restore}\nexec \"${{0%/*}}/real/criu\" \"$@\"\n"
    );
    fs::write(&program, script)?;
    fs::set_permissions(&program, Permissions::from_mode(0o755))?;

    let output =
        cluster.command(&["local", "start", "node-2"])?.env("DRAY_CRIU", program).output()?;
    ensure!(output.status.success(), "{output:?}");
    Ok(())
}
