//! Waits for the results of commands, and shows meanwhile what is missing.

mod ingress;
pub(crate) mod migration;
mod restore;
mod task;
mod workload;

use std::collections::BTreeMap;
use std::process::ExitCode;

use anyhow::Context;
use dray_client::{CallError, Client, Kind, Selection, Watch, WatchEvent};
pub(crate) use ingress::wait_for_hosts;
pub(crate) use restore::wait_until_restored;
pub(crate) use task::{set_paused, wait_for_tasks};
use tokio::signal::unix::{SignalKind, signal};
pub(crate) use workload::{WaitGoal, exit_code_after_rollback, wait_until_ready};

use crate::output::Printer;

/// The exit code after Ctrl-C: 128 + SIGINT, by shell convention.
pub(crate) const EXIT_INTERRUPTED: u8 = 130;
/// The exit code after SIGTERM: 128 + the signal number, by shell convention.
const EXIT_TERMINATED: u8 = 143;

/// The flags of every command that waits for its result.
#[derive(Debug, Clone, Copy, Default, clap::Args)]
pub(crate) struct WaitFlags {
    /// Return as soon as the cluster has accepted the request, instead of waiting for the result
    #[arg(long)]
    no_wait: bool,
    /// Wait for the result. This is the default
    #[arg(short, long, hide = true, conflicts_with = "no_wait")]
    wait: bool,
}

impl WaitFlags {
    pub(crate) const NO_WAIT: WaitFlags = WaitFlags { no_wait: true, wait: false };

    pub(crate) fn is_enabled(self) -> bool {
        !self.no_wait
    }
}

/// A local copy of the selected objects, which a watch keeps current.
pub(crate) struct WatchCache<'a, T> {
    watch: Watch<'a, T>,
    pub(crate) objects: BTreeMap<String, T>,
    /// The objects that the watch has sent since it started, until it has sent all.
    incoming: Option<BTreeMap<String, T>>,
}

impl<'a, T: Kind> WatchCache<'a, T> {
    /// Starts the watch, and returns once all existing objects have arrived.
    pub(crate) async fn open(client: &'a Client, selection: Selection) -> Result<Self, CallError> {
        let watch = client.watch(selection).await?;
        let mut cache =
            WatchCache { watch, objects: BTreeMap::new(), incoming: Some(BTreeMap::new()) };
        cache.changed().await?;
        Ok(cache)
    }

    /// Waits for the next change. Cancel-safe. While the watch restarts, the previous objects
    /// remain visible.
    pub(crate) async fn changed(&mut self) -> Result<(), CallError> {
        // While the watch resends all objects, they collect in `incoming`. They replace `objects`
        // only when complete, so that the caller never sees a partial list.
        loop {
            let event = self.watch.next().await?;
            match event {
                WatchEvent::Restarted => self.incoming = Some(BTreeMap::new()),
                WatchEvent::Synced => {
                    if let Some(objects) = self.incoming.take() {
                        self.objects = objects;
                    }
                }
                WatchEvent::Updated(object) => {
                    let objects = self.incoming.as_mut().unwrap_or(&mut self.objects);
                    objects.insert(object.name().to_owned(), object);
                }
                WatchEvent::Removed(object) => {
                    let objects = self.incoming.as_mut().unwrap_or(&mut self.objects);
                    objects.remove(object.name());
                }
            }

            if self.incoming.is_none() {
                return Ok(());
            }
        }
    }
}

/// Runs `wait`, limited by `--timeout`. The timeout error includes `what` (such as "waiting for the
/// tasks") and the last progress message.
pub(crate) async fn with_timeout<T>(
    client: &Client,
    what: &str,
    out: &mut Printer,
    wait: impl AsyncFnOnce(&mut Printer) -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let Some(limit) = client.wait_limit() else { return wait(out).await };
    if let Ok(ended) = tokio::time::timeout(limit, wait(out)).await {
        return ended;
    }

    let limit = humantime::format_duration(limit);
    match out.awaited() {
        "" => anyhow::bail!("timed out after {limit} {what}"),
        missing => anyhow::bail!("timed out after {limit} {what}: {missing}"),
    }
}

/// Waits for an operation that continues even if `clusterctl` exits. Returns `None` on Ctrl-C.
pub(crate) async fn unless_interrupted<T>(
    wait: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<Option<T>> {
    tokio::select! {
        // Polls the signal first, so that its handler is installed before `wait` prints anything.
        biased;
        // Cancel-safe: the operation continues after `wait` is dropped.
        interrupted = tokio::signal::ctrl_c() =>
            interrupted.map(|()| None).context("failed to listen for Ctrl-C"),
        ended = wait => ended.map(Some),
    }
}

/// Runs work that its caller must clean up after, until Ctrl-C or SIGTERM. The inner error is the
/// exit code for that signal. From then on, these signals no longer kill the process.
pub(crate) async fn unless_signaled<T>(
    work: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<Result<T, ExitCode>> {
    let mut terminated = signal(SignalKind::terminate()).context("failed to listen for SIGTERM")?;
    tokio::select! {
        biased;
        // Cancel-safe: the caller cleans up after `work`.
        _ = terminated.recv() => Ok(Err(ExitCode::from(EXIT_TERMINATED))),
        ended = unless_interrupted(work) => Ok(ended?.ok_or(ExitCode::from(EXIT_INTERRUPTED))),
    }
}

/// Runs steps that are safe to repeat, and cleans up after Ctrl-C.
pub(crate) async fn run_repeatable_steps(
    steps: impl AsyncFnOnce(&mut Printer) -> anyhow::Result<()>,
    out: &mut Printer,
) -> anyhow::Result<ExitCode> {
    if unless_interrupted(steps(out)).await?.is_some() {
        return Ok(ExitCode::SUCCESS);
    }
    out.note("interrupted; repeat the command to continue");
    Ok(EXIT_INTERRUPTED.into())
}
