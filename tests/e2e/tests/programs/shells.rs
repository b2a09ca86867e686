//! Migration of shell scripts that consist of many small processes.

use anyhow::{Result, ensure};
use dray_e2e::app_fixture::{AppSpec, DEFAULT_APP, with_app};

/// Script that passes numbers through four processes and three full pipes. The last process
/// verifies the sequence.
const PIPELINE: &str = r#"
seq 1 1000000000 \
    | awk '{ print $1, $1 * 2 }' \
    | sed 's/ /:/' \
    | awk -F: 'NF != 2 || $1 != NR || $2 != 2 * NR { bad++ } NR % 20000 == 0 { print "lines", NR, "bad", bad + 0; fflush() }'
"#;

/// Script with four loops that constantly fork, wait and leave orphans for init. Each loop verifies
/// its children's results.
const FORKS: &str = r#"
loop() {
    n=0 bad=0
    while true; do
        (exit 7)
        [ $? = 7 ] || bad=$((bad + 1))
        [ "$(echo $n | tr 0-9 a-j | tr a-j 0-9)" = $n ] || bad=$((bad + 1))
        (true &)
        n=$((n + 1))
        [ $((n % 20)) != 0 ] || echo "loop $1 forks $n bad $bad"
    done
}
loop 1 & loop 2 & loop 3 &
loop 4
"#;

/// Script with two loops that write to a volume as fast as possible, and verify each file by
/// reading it back from disk.
const WRITERS: &str = r#"
loop() {
    n=0 bad=0
    while true; do
        sum=$(dd if=/dev/urandom bs=64k count=32 2>/dev/null | tee /data/$1 | md5sum)
        sync /data/$1
        [ "$(dd if=/data/$1 bs=64k iflag=direct 2>/dev/null | md5sum)" = "$sum" ] || bad=$((bad + 1))
        n=$((n + 1))
        echo "loop $1 files $n bad $bad"
    done
}
loop 1 &
loop 2
"#;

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
