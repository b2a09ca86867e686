//! `dray-node-agent --drain`: drains this node before its machine shuts down. The running agent
//! does the work; this process only asks the schedulers for it, and waits.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, bail};
use dray_pki::connect::ExpectedPeer;
use dray_pki::tls::Credentials;
use dray_proto::internal::shutdown_service_client::ShutdownServiceClient;
use dray_proto::internal::{DrainSelfRequest, DrainSelfResponse};
use tokio::time::{sleep, timeout};

use crate::machine::Config;
use crate::node::StateStore;

/// The pause between requests for the drain's progress. A judgment: it delays the machine's
/// shutdown, while each request costs the leader little.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long the schedulers get for one request. A judgment: a second more than connecting may take.
const CALL_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a shutdown waits for schedulers that don't respond. They may be shutting down too.
/// Longer than an election and several [`CALL_TIMEOUT`]s, but it delays the machine's shutdown.
const OUTAGE_TIMEOUT: Duration = Duration::from_secs(10);

/// Asks the schedulers to drain this node, and returns when no further task can leave it. Fails if
/// the shutdown deadline passes first, or the schedulers stop responding. A deadline of zero
/// disables the drain.
pub(crate) async fn drain(config: &Config) -> Result<()> {
    let limit = config.maintenance.shutdown_deadline;
    if limit.is_zero() {
        return Ok(());
    }

    let credentials = Credentials::load(&config.tls)?;
    let known_schedulers = StateStore::open(config)?.read()?.assignment.schedulers.clone();
    let schedulers: Vec<SocketAddr> =
        known_schedulers.into_iter().chain(config.schedulers.iter().copied()).collect();
    let started = Instant::now();
    let mut last_answer_at = Instant::now();
    let mut last_message = String::new();

    while started.elapsed() < limit {
        let time_left = limit.saturating_sub(started.elapsed());
        match request_drain(&credentials, &schedulers, time_left).await {
            Ok(DrainSelfResponse { ended, message }) => {
                if message != last_message {
                    tracing::info!("{message}");
                }
                if ended {
                    return Ok(());
                }

                last_answer_at = Instant::now();
                last_message = message;
            }
            Err(error) if last_answer_at.elapsed() >= OUTAGE_TIMEOUT => {
                bail!("failed to drain the node: {error:#}")
            }
            // The schedulers may yet come back.
            Err(_) => {}
        }

        sleep(POLL_INTERVAL).await;
    }

    bail!("the node wasn't drained within {}: {last_message}", humantime::format_duration(limit))
}

/// Asks all schedulers at once to drain this node `within` a time, and returns the first answer.
async fn request_drain(
    credentials: &Credentials,
    schedulers: &[SocketAddr],
    within: Duration,
) -> Result<DrainSelfResponse> {
    let request =
        DrainSelfRequest { within_ms: u64::try_from(within.as_millis()).unwrap_or(u64::MAX) };
    let calls =
        schedulers.iter().map(|scheduler| Box::pin(ask_one(credentials, scheduler, request)));

    let (response, _slower) = timeout(CALL_TIMEOUT, futures::future::select_ok(calls)).await??;
    Ok(response)
}

async fn ask_one(
    credentials: &Credentials,
    scheduler: &SocketAddr,
    request: DrainSelfRequest,
) -> Result<DrainSelfResponse> {
    let channel = credentials.channel_to(&scheduler.to_string(), ExpectedPeer::AnyScheduler)?;
    let response = ShutdownServiceClient::new(channel).drain_self(request).await;
    Ok(response.map_err(|status| anyhow!("{}", status.message()))?.into_inner())
}
