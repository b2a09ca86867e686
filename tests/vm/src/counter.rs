//! Runs the Redis counter client inside a VM, over one connection, until it is told to stop.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use dray_e2e::client::{ClientStats, CounterClient, CounterConfig, REQUEST_INTERVAL};

use crate::guest::Guest;
use crate::payload::MOUNT;

/// Time after which the client stops by itself.
const CLIENT_TIME_LIMIT: Duration = Duration::from_secs(1800);
const STOP_FILE: &str = "/run/counter.stop";
const STATS_FILE: &str = "/run/counter.json";
/// File that the client creates after its first reply.
const STARTED_FILE: &str = "/run/counter.began";

/// A counter client running in a VM.
#[derive(Debug)]
pub struct GuestCounter {
    guest: Guest,
}

impl GuestCounter {
    /// Starts the client and waits for its first reply.
    pub fn start(guest: Guest, address: SocketAddr) -> Result<GuestCounter> {
        let script = format!(
            "mount={MOUNT} address={address} stop={STOP_FILE} stats={STATS_FILE} \
             started={STARTED_FILE}\n{}",
            include_str!("counter/start.sh")
        );
        guest
            .run(&script, Duration::from_secs(120))
            .context("failed to start the counter client")?;
        Ok(GuestCounter { guest })
    }

    /// Stops the client and returns its statistics. Fails if any reply was wrong, late or missing,
    /// or if the connection broke.
    pub fn stop(self) -> Result<ClientStats> {
        let script = format!(
            "touch {STOP_FILE}; while systemctl is-active -q counter; do sleep 0.2; done; cat \
             {STATS_FILE}"
        );
        let text = self
            .guest
            .run(&script, Duration::from_secs(120))
            .context("failed to stop the counter client")?;
        let tally: ClientStats = serde_json::from_str(&text)
            .with_context(|| format!("failed to parse the counter client's output {text:?}"))?;
        ensure!(tally.errors.is_empty(), "counter client saw errors: {}", tally.errors.join("; "));

        Ok(tally)
    }
}

impl Drop for GuestCounter {
    /// A step that fails must not leave its client to the next one.
    fn drop(&mut self) {
        let _has_stopped = self.guest.try_run("systemctl stop counter", Duration::from_secs(60));
    }
}

/// The in-VM side of the client: increments the counter until the file `stop` exists, then writes
/// its statistics to the file `tally`.
pub fn count(address: SocketAddr, stop: &Path, tally: &Path) -> Result<()> {
    let job = CounterConfig {
        netns: None,
        address,
        key: "counter".into(),
        interval: REQUEST_INTERVAL,
        limit: CLIENT_TIME_LIMIT,
    };
    let counting = CounterClient::start(job)?;
    std::fs::write(tally.with_extension("began"), "")
        .context("failed to create the start marker file")?;

    while !counting.is_finished() && !stop.exists() {
        std::thread::sleep(Duration::from_millis(50));
    }

    let fresh = tally.with_extension("new");
    std::fs::write(&fresh, serde_json::to_vec(&counting.stop())?)
        .context("failed to write the client statistics")?;

    std::fs::rename(&fresh, tally).context("failed to rename the client statistics file")
}
