//! Migration of shell scripts that consist of many small processes.

use anyhow::{Result, ensure};
use dray_e2e::app_fixture::{AppSpec, DEFAULT_APP, with_app};

/// Script that passes numbers through four processes and three full pipes. The last process
/// verifies the sequence.
const PIPELINE: &str = include_str!("shells/pipeline.sh");

/// Script with four loops that constantly fork, wait and leave orphans for init. Each loop verifies
/// its children's results.
const FORKS: &str = include_str!("shells/forks.sh");

/// Script with two loops that write to a volume as fast as possible, and verify each file by
/// reading it back from disk.
const WRITERS: &str = include_str!("shells/writers.sh");

/// Describes a self-checking busybox script that serves no client.
fn standalone<'a>(name: &'a str, command: &'a [&'a str]) -> AppSpec<'a> {
    AppSpec {
        name,
        image: "busybox",
        command,
        args: &[],
        memory: "256Mi",
        client: "busybox",
        ..DEFAULT_APP
    }
}

const IDLE_CLIENT_SCRIPT: &str = "while [ ! -e /tmp/stop ]; do sleep 0.2; done";

#[test]
fn shell_pipeline() -> Result<()> {
    with_app(standalone("pipeline", &["/bin/sh", "-c", PIPELINE]), |stage| {
        stage.wait_for_progress()?;
        stage.migrate_under_load(IDLE_CLIENT_SCRIPT)?;
        let line = stage.wait_for_progress()?;
        ensure!(line.ends_with("bad 0"), "{line}");
        Ok(())
    })
}

#[test]
fn writers_that_saturate_a_volume() -> Result<()> {
    let program = AppSpec {
        volume: "/data",
        budget: "1s",
        ..standalone("writers", &["/bin/sh", "-c", WRITERS])
    };

    with_app(program, |stage| {
        stage.wait_for_progress()?;
        stage.migrate_under_load(IDLE_CLIENT_SCRIPT)?;
        for _line in 0..8 {
            let line = stage.wait_for_progress()?;
            ensure!(line.ends_with("bad 0"), "{line}");
        }
        Ok(())
    })
}

#[test]
fn constant_fork_and_exit() -> Result<()> {
    with_app(standalone("forks", &["/bin/sh", "-c", FORKS]), |stage| {
        stage.wait_for_progress()?;
        stage.migrate_under_load(IDLE_CLIENT_SCRIPT)?;
        for _line in 0..8 {
            let line = stage.wait_for_progress()?;
            ensure!(line.ends_with("bad 0"), "{line}");
        }
        Ok(())
    })
}
