//! Ctrl-C handling: tears down the demo's cluster before the prompt returns. The cluster's watchdog
//! would do that only afterwards, and silently.

use std::process::Command;

use anyhow::{Context, Result};
use dray_e2e::cluster::{built_binary, clusters_dir};
use nix::sys::signal::{SigSet, Signal};

/// Makes SIGINT, SIGTERM and SIGHUP tear down the named cluster and then exit. Call this before
/// starting any thread. Child processes don't inherit the blocked signals.
pub(crate) fn teardown_on_signal(cluster: &'static str) -> Result<()> {
    let signals: SigSet = [Signal::SIGINT, Signal::SIGTERM, Signal::SIGHUP].into_iter().collect();
    signals.thread_block().context("failed to block signals")?;
    let wait = move || {
        if let Ok(signal) = signals.wait() {
            eprintln!("\n{signal}: cleaning up");
            let down = built_binary("clusterctl").map(|path| {
                Command::new(path)
                    .args(["local", "down"])
                    .env("DRAY_LOCAL_DIR", clusters_dir().join(cluster))
                    .status()
            });
            if !matches!(down, Ok(Ok(status)) if status.success()) {
                eprintln!("clusterctl local down failed: {down:?}");
            }

            // Only fault-injection files remain in the directory.
            let _ = std::fs::remove_dir_all(clusters_dir().join(cluster));
            std::process::exit(128 + signal as i32);
        }
    };

    std::thread::Builder::new()
        .name("signals".into())
        .spawn(wait)
        .context("failed to start the signal handler thread")?;

    Ok(())
}
