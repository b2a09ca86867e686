//! Programs that identify files by device and inode number. `tests/vm` runs them on separate
//! kernels.

use std::time::Duration;

use anyhow::Result;
use dray_e2e::app_fixture::{AppSpec, DEFAULT_APP, with_app};
use dray_e2e::identifiers::{FINISH_FILE, SCRIPT, wait_for_finish, wait_for_round};

const CHECK_TIMEOUT: Duration = Duration::from_secs(60);

#[test]
fn firebird_classic_loses_no_commit() -> Result<()> {
    migrate_and_check("firebird")
}

#[test]
fn firebird_super_accepts_connections() -> Result<()> {
    migrate_and_check("firebird_super")
}

#[test]
fn runit_restarts_no_service() -> Result<()> {
    migrate_and_check("runit")
}

#[test]
fn tar_stays_on_one_file_system() -> Result<()> {
    migrate_and_check("tar")
}

#[test]
fn tail_repeats_no_line() -> Result<()> {
    migrate_and_check("tail")
}

fn migrate_and_check(program: &str) -> Result<()> {
    let app = AppSpec {
        name: &program.replace('_', "-"),
        image: "identifiers",
        command: &["python3", "-c", SCRIPT, program],
        client: "busybox",
        volume: "/data",
        identifies_files: true,
        ..DEFAULT_APP
    };

    with_app(app, |stage| {
        wait_for_round(CHECK_TIMEOUT, || stage.log())?;
        stage.migrate_under_load("until [ -e /tmp/stop ]; do sleep 0.2; done")?;
        wait_for_round(CHECK_TIMEOUT, || stage.log())?;

        stage.run_in_app(&format!("touch {FINISH_FILE}"))?;
        wait_for_finish(CHECK_TIMEOUT, || stage.log())
    })
}
