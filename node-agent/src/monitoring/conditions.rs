//! Probes what the node's tasks depend on, for the node's conditions ([`dray_model::node_probe`]).
//!
//! Each probe has its own loop, so one that hangs delays no other and takes only one thread.

mod network;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use dray_host::file::replace_file;
use dray_model::node_probe::{NodeProbe, ProbeFailures};
use futures::future::{join, join_all, pending};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::contact::LeaderContact;
use crate::handle::NodeHandle;
use crate::machine::{Machine, blocking};
use crate::network::catalog::Catalog;

/// The pause between probes. A judgment: it trades the work of an idle node for how soon a fault
/// shows.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);
/// The pause between probes of the ports. Longer, because the kernel walks through all of its
/// sockets to list them.
const PORTS_PROBE_INTERVAL: Duration = Duration::from_secs(30);
/// A probe must fail this often in a row, which takes longer than the agent's own repairs.
const FAILURES_MIN: u32 = 4;
/// The pause after a failure. [`FAILURES_MIN`] failures then span more than the
/// `HOST_CHECK_INTERVAL` of the agent's repairs.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// More than a heartbeat, and less than a probe takes to fail.
const OUTAGE_SILENCE_MS: u64 = 4000;
/// A busy disk can take a minute for one write. The kernel reports a hung task after two.
const HANG_TIMEOUT: Duration = Duration::from_mins(3);
/// A share's server that is down makes calls hang, and not fail. Far longer than a busy server
/// takes, and much sooner than [`HANG_TIMEOUT`].
const SHARE_HANG_TIMEOUT: Duration = Duration::from_secs(30);

/// Runs the node's probes, and holds their results. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct NodeConditions {
    machine: Machine,
    node: NodeHandle,
    catalog: Catalog,
    contact: Arc<LeaderContact>,
    /// `None` until every probe has had a result, or the disk has failed.
    pub(crate) failures: watch::Sender<Option<ProbeFailures>>,
    results: Arc<Mutex<BTreeMap<NodeProbe, Option<String>>>>,
}

impl NodeConditions {
    pub(crate) fn new(
        machine: &Machine,
        node: &NodeHandle,
        catalog: &Catalog,
        contact: &Arc<LeaderContact>,
    ) -> NodeConditions {
        NodeConditions {
            machine: machine.clone(),
            node: node.clone(),
            catalog: catalog.clone(),
            contact: contact.clone(),
            failures: watch::Sender::default(),
            results: Arc::default(),
        }
    }

    /// Runs for the lifetime of the agent.
    pub(crate) async fn run(self) -> Result<()> {
        self.node.watch_assignment().wait_for(|_| self.machine.network().is_ok()).await?;
        let lasting = self.probes().into_iter().filter(|probe| !is_link(probe));
        tokio::join!(join_all(lasting.map(|probe| self.watch(probe))), self.watch_links()).1
    }

    /// Probes the links of the addresses that the machine has at each time.
    async fn watch_links(&self) -> Result<()> {
        let mut host = self.machine.host.subscribe();
        loop {
            let probes = self.probes();
            self.results.lock().retain(|probe, _| probes.contains(probe));
            self.publish();

            let links = probes.into_iter().filter(is_link).map(|probe| self.watch(probe));
            tokio::select! {
                // A link's probe only reads, so cancelling it is harmless.
                _ = join(join_all(links), pending::<()>()) => {}
                changed = host.changed() => changed?,
            }
        }
    }

    fn probes(&self) -> BTreeSet<NodeProbe> {
        let capabilities = &self.machine.about.capabilities;
        let mut probes = BTreeSet::from([NodeProbe::Disk, NodeProbe::Overlay, NodeProbe::Catalog]);
        if capabilities.firewall {
            probes.extend([NodeProbe::Dns, NodeProbe::Forwarding, NodeProbe::Ports]);
        }

        probes.extend(self.machine.host.borrow().addresses.iter().copied().map(NodeProbe::Link));
        probes.extend(
            self.machine
                .config
                .shared_paths
                .iter()
                .map(|shared| NodeProbe::SharedPath(shared.path.clone())),
        );

        probes
    }

    /// Runs one probe forever. A success is recorded at once, but a failure only after
    /// `FAILURES_MIN` in a row.
    async fn watch(&self, probe: NodeProbe) {
        let hang_timeout = if matches!(probe, NodeProbe::SharedPath(_)) {
            SHARE_HANG_TIMEOUT
        } else {
            HANG_TIMEOUT
        };

        let interval =
            if probe == NodeProbe::Ports { PORTS_PROBE_INTERVAL } else { PROBE_INTERVAL };

        let mut consecutive_failures = 0;
        loop {
            let mut check = pin!(self.probe_once(&probe));
            let result = match timeout(hang_timeout, &mut check).await {
                Ok(result) => result,
                // Report the hang, but keep waiting: another attempt would only block another
                // thread.
                Err(_) => {
                    self.record_outcome(&probe, Some(format!("{probe} hangs; see `dmesg`")));
                    check.await
                }
            };

            match result {
                Ok(()) => {
                    consecutive_failures = 0;
                    self.record_outcome(&probe, None);
                }
                Err(error) => {
                    consecutive_failures = FAILURES_MIN.min(consecutive_failures + 1);
                    if consecutive_failures < FAILURES_MIN {
                        sleep(RETRY_INTERVAL).await;
                        continue;
                    }
                    self.record_outcome(&probe, Some(format!("{error:#}")));
                }
            }
            sleep(interval).await;
        }
    }

    async fn probe_once(&self, probe: &NodeProbe) -> Result<()> {
        let machine = &self.machine;
        match probe {
            NodeProbe::Disk => {
                machine.blocking(|machine| check_disk(&machine.config.data_dir)).await
            }
            NodeProbe::Overlay => network::check_overlay(machine, &self.node.assignment()).await,
            NodeProbe::Dns => machine.blocking(network::check_dns).await,
            NodeProbe::Forwarding => {
                network::check_forwarding(machine, &self.node.assignment()).await
            }
            // An outage of the schedulers isn't this node's fault.
            NodeProbe::Catalog if self.contact.silence_ms() > OUTAGE_SILENCE_MS => Ok(()),
            NodeProbe::Catalog => self.catalog.check_subscribed(),
            NodeProbe::Link(address) => network::check_link(machine, *address).await,
            NodeProbe::SharedPath(path) => {
                let path = PathBuf::from(path);
                blocking(move || check_share(&path)).await
            }
            NodeProbe::Ports => {
                let assignment = self.node.assignment();
                let catalog = self.catalog.current();
                machine
                    .blocking(move |machine| network::check_ports(machine, &assignment, &catalog))
                    .await
            }
        }
    }

    /// Records a probe's `failure`, or with `None` its success.
    fn record_outcome(&self, probe: &NodeProbe, failure: Option<String>) {
        let mut results = self.results.lock();
        if results.get(probe) == Some(&failure) {
            return;
        }
        if let Some(message) = &failure {
            tracing::warn!("node probe `{probe}` fails: {message}");
        }
        results.insert(probe.clone(), failure);
        drop(results);
        self.publish();
    }

    /// Reports the failures once all probes have run.
    fn publish(&self) {
        let results = self.results.lock();
        let has_lost_disk = matches!(results.get(&NodeProbe::Disk), Some(Some(_)));
        if has_lost_disk || self.probes().iter().all(|probe| results.contains_key(probe)) {
            let failures = results
                .iter()
                .filter_map(|(probe, failure)| Some((probe.clone(), failure.clone()?)))
                .collect();
            self.list_for_doctor(&failures);
            self.failures.send_replace(Some(failures));
        }
    }

    /// Leaves out the links, because only the schedulers know which of them matter.
    fn list_for_doctor(&self, failures: &ProbeFailures) {
        let listed = failures.iter().filter(|(probe, _)| !is_link(probe));
        let lines: String = listed.flat_map(|(_, message)| [message, "\n"]).collect();
        if let Err(error) =
            replace_file(&self.machine.config.run_dir.join("failing-probes"), lines.as_bytes())
        {
            tracing::warn!("failed to list the failing probes for `clusterctl doctor`: {error}");
        }
    }
}

fn is_link(probe: &NodeProbe) -> bool {
    matches!(probe, NodeProbe::Link(_))
}

fn check_disk(dir: &Path) -> Result<()> {
    // A full disk is disk pressure, and a lack of descriptors says nothing about the disk.
    let is_failure = |error: &io::Error| {
        error.kind() == ErrorKind::ReadOnlyFilesystem
            || matches!(error.raw_os_error(), Some(libc::EIO | libc::EUCLEAN))
    };
    match overwrite(&dir.join("probe")) {
        Err(error) if is_failure(&error) => Err(anyhow::anyhow!(
            "failed to write to {}: {error}; see `dmesg`, and repair or replace the disk",
            dir.display()
        )),
        Ok(()) | Err(_) => Ok(()),
    }
}

/// Writing in place needs no commit of the file system's journal.
fn overwrite(path: &Path) -> io::Result<()> {
    let mut file = File::options().write(true).create(true).truncate(false).open(path)?;
    file.write_all(b"ok\n")?;
    file.sync_data()
}

/// Network file systems don't answer statfs(2) from their cache.
fn check_share(path: &Path) -> Result<()> {
    rustix::fs::statfs(path)
        .map(drop)
        .with_context(|| format!("the share at {} doesn't respond", path.display()))
}
