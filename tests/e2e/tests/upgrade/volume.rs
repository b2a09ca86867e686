//! A task with a volume, whose contents show which state it has been given.

use anyhow::{Result, ensure};
use dray_e2e::cluster::Cluster;
use dray_e2e::manifest::shell;
use dray_e2e::wait;

use crate::WAIT_TIMEOUT;

/// Keeps a random token only in its memory, and tells it whenever `/answer` is missing.
const SCRIPT: &str = "read token </proc/sys/kernel/random/uuid; trap 'exit 0' TERM; while true; \
                      do [ -e /answer ] || echo $token >/answer; sleep 0.2; done";

/// Returns the manifest of a workload with the volume `data`, which has further `settings`.
pub(crate) fn manifest(name: &str, settings: &str) -> String {
    let volume = format!("{{ name: data, mountPath: /data, size: 16Mi, {settings} }}");
    shell(name, 1, SCRIPT)
        .replace("resources:", &format!("volumes: [{volume}]\n        resources:"))
}

/// Replaces the volume's contents with random data, and returns their checksum.
pub(crate) fn write(cluster: &Cluster, task: &str) -> Result<String> {
    let script = "head -c 1000000 /dev/urandom >/data/blob && sync /data/blob /data && \
                  sha256sum /data/blob";
    run(cluster, task, script)
}

pub(crate) fn check(cluster: &Cluster, task: &str, expected: &str) -> Result<()> {
    let found = run(cluster, task, "sha256sum /data/blob")?;
    ensure!(found == expected, "the volume of {task} has {found} instead of {expected}");
    Ok(())
}

/// Asks the task's process for the token in its memory.
pub(crate) fn token(cluster: &Cluster, task: &str) -> Result<String> {
    run(cluster, task, "rm -f /answer")?;
    run(cluster, task, "grep . /answer")
}

/// Repeats a script until it succeeds, because the task may still be starting.
fn run(cluster: &Cluster, task: &str, script: &str) -> Result<String> {
    wait::until(script, WAIT_TIMEOUT, || {
        cluster.ctl(&["exec", task, "--", "sh", "-c", script]).map(Some)
    })
}
