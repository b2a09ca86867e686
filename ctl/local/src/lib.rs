//! Runs a complete cluster on one machine, for evaluation, demos and tests.
//!
//! ```text
//!   fabric namespace:  one bridge, the underlay network
//!        |             |              |               |
//!   scheduler-1 ..  scheduler-N    node-1 ..       client     one network namespace each,
//!        |                            |                       on 10.77.0.0/24
//!   api.sock in DIR             own mount namespace with its own /run, own bridge and VXLAN
//! ```
//!
//! The host's network configuration isn't changed: `clusterctl` reaches the schedulers through Unix
//! sockets in the cluster's directory. Everything that [`Cluster::up`] creates is either in that
//! directory or has a name derived from it, and [`tear_down`] removes exactly those resources.
//! `owner.rs` explains how name collisions between directories are handled.
//!
//! Errors are human-readable messages. Callers should print them, not match on them.

mod binaries;
mod cgroup;
mod config;
mod down;
mod external;
mod files;
mod health;
mod layout;
mod namespaces;
mod owner;
mod process;
mod reboot;
mod state;
#[cfg(test)]
mod tests;
mod tls;
mod up;

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use dray_network::{NetNs, VirtualSwitch};
use nix::sys::signal::Signal;

pub use self::binaries::Binaries;
pub use self::down::{Retain, tear_down};
pub use self::health::Health;
pub use self::layout::{DEFAULT_DIR, Layout, MAX_NODES, MAX_SCHEDULERS, Member, Role, sockets};
use self::process::Process;
use self::state::ClusterRecord;
pub use self::up::UpOptions;

/// The observed state of a member (simulated machine) of a local cluster.
#[derive(Debug)]
pub struct MemberState {
    pub health: Health,
    /// PID of the scheduler or node agent, if it is running.
    pub pid: Option<i32>,
    /// Whether the simulated machine is connected to the local cluster's network, i.e. not
    /// partitioned.
    pub is_connected: bool,
}

/// A local cluster, running or stopped.
#[derive(Debug)]
pub struct Cluster {
    record: ClusterRecord,
}

impl Cluster {
    /// Opens the local cluster in `dir`, or returns `None` if there is none.
    ///
    /// # Errors
    /// Fails if `dir` can't be resolved, if the cluster's record can't be read or parsed, or if the
    /// directory was moved while its cluster was running.
    pub fn open(dir: &Path) -> Result<Option<Self>> {
        Ok(ClusterRecord::open(&layout::resolve(dir)?)?.map(|record| Self { record }))
    }

    /// Starts the local cluster in `dir`, creating it if needed. Calls `on_progress` with a
    /// description of each step.
    ///
    /// # Errors
    /// Fails if another command holds the cluster's lock, if `options` conflict with the existing
    /// cluster, or if a setup step fails. What was created stays until `tear_down` removes it.
    pub async fn up(
        dir: &Path,
        options: &UpOptions,
        binaries: &Binaries,
        on_progress: &mut dyn FnMut(String),
    ) -> Result<Self> {
        let dir = layout::resolve(dir)?;
        let _lock = up::create_and_lock_dir(&dir)?;
        let mut record = up::plan_cluster(&dir, ClusterRecord::open(&dir)?, options)?;

        // Record which schedulers the user has removed from the cluster, so that they aren't
        // started again.
        for (member, health) in health::check_all(&record.layout).await {
            if health == Health::Removed {
                record.removed.insert(member.number);
            }
        }

        up::bring_up(&record, binaries, on_progress).await?;

        // Add the new schedulers to the Raft cluster. They join in the order of their numbers, and
        // `joined` is the last one. Each join is persisted, so that no later `up` repeats it.
        while record.joined < record.layout.schedulers {
            record.joined += 1;
            health::join_raft(&record.layout, Member::scheduler(record.joined)).await?;
            record.store()?;
        }

        Ok(Self { record })
    }

    /// Waits until all schedulers and nodes of the local cluster are healthy. Calls `on_progress`
    /// with the names of those that aren't ready yet.
    ///
    /// # Errors
    /// Fails if one of the daemons exits, if the timeout expires, or if the cluster's CPU weight
    /// can't be lowered afterwards.
    pub async fn until_ready(
        &self,
        timeout: Duration,
        on_progress: &mut dyn FnMut(String),
    ) -> Result<()> {
        health::wait_until_healthy(self.layout(), timeout, on_progress).await?;
        cgroup::lower_cpu_weight(&self.record.cgroups)
    }

    /// The names, addresses and directories of the cluster.
    pub fn layout(&self) -> &Layout {
        &self.record.layout
    }

    /// Returns the current state of every member (simulated machine) of the local cluster.
    ///
    /// # Errors
    /// Fails if the virtual switch can't be queried. A stopped or unhealthy member isn't an error.
    pub async fn status(&self) -> Result<BTreeMap<Member, MemberState>> {
        // A stopped cluster has no fabric namespace, and a status check must not create one.
        let wire = match NetNs::open(&self.layout().fabric()) {
            Ok(fabric) => Some(VirtualSwitch::ensure(&fabric).await?),
            Err(_) => None,
        };
        let mut states = BTreeMap::new();

        for (member, health) in health::check_all(self.layout()).await {
            let is_connected = match &wire {
                Some(wire) => wire.is_connected(&self.layout().machine(member).to_string()).await?,
                None => false,
            };
            let pid = Process::of(self.layout(), member).map(|process| process.pid);
            states.insert(member, MemberState { health, pid, is_connected });
        }

        Ok(states)
    }

    /// Starts one scheduler or node agent of the local cluster. It accepts connections when this
    /// returns.
    ///
    /// # Errors
    /// Fails if the member has no daemon, is already running, or can't be started, or if it exits
    /// or doesn't listen in time.
    pub async fn start(&self, member: Member, binaries: &Binaries) -> Result<()> {
        ensure!(member.has_process(), "{member} runs neither a scheduler nor a node agent");
        let started = up::start_member(self.layout(), member, binaries)?;
        ensure!(started.is_some(), "{member} is already running");
        health::wait_until_listening(self.layout(), member).await
    }

    /// Simulates the reboot of a node: its tasks end, and its agent starts with only its data
    /// directory.
    ///
    /// # Errors
    /// Fails if `node` isn't a node, the cluster is stopped, or another command holds its lock. A
    /// later failure can leave the node powered off.
    pub async fn reboot(&self, node: Member, binaries: &Binaries) -> Result<()> {
        reboot::reboot(&self.record, node, binaries).await
    }

    /// Sends a signal to one scheduler or node agent of the local cluster. For SIGKILL, also waits
    /// for the process to exit.
    ///
    /// # Errors
    /// Fails if the member has no running daemon, if the signal can't be sent, or if the process
    /// still runs 10 seconds after SIGKILL.
    pub fn signal(&self, member: Member, signal: Signal) -> Result<()> {
        ensure!(member.has_process(), "{member} runs neither a scheduler nor a node agent");
        let process = Process::of(self.layout(), member)
            .with_context(|| format!("{member} is not running"))?;
        match signal {
            Signal::SIGKILL => process::kill(&[process]),
            other => process.signal(other).map(drop),
        }
    }

    /// Partitions one simulated machine from the rest of the local cluster. Its packets are
    /// dropped, as if its cable were unplugged.
    ///
    /// # Errors
    /// Fails if the machine has no port on the virtual switch, as in a stopped cluster, or if the
    /// caller lacks the privileges to change the network.
    pub async fn cut(&self, member: Member) -> Result<()> {
        Ok(self.wire().await?.cut(&self.layout().machine(member).to_string()).await?)
    }

    /// Reconnects a partitioned machine to the local cluster's network.
    ///
    /// # Errors
    /// Fails if the machine has no port on the virtual switch, as in a stopped cluster, or if the
    /// caller lacks the privileges to change the network.
    pub async fn join(&self, member: Member) -> Result<()> {
        Ok(self.wire().await?.join(&self.layout().machine(member).to_string()).await?)
    }

    async fn wire(&self) -> Result<VirtualSwitch> {
        Ok(VirtualSwitch::ensure(&namespaces::ensure_netns(&self.layout().fabric())?).await?)
    }

    /// Runs `work` on a new thread inside the namespaces of one of the local cluster's simulated
    /// machines. Processes that `work` spawns inherit them.
    ///
    /// # Errors
    /// Fails without running `work` if the namespaces don't exist or can't be entered. Otherwise
    /// returns the error of `work`.
    pub fn inside<T: Send>(
        &self,
        member: Member,
        work: impl FnOnce() -> Result<T> + Send,
    ) -> Result<T> {
        namespaces::inside(self.layout(), member, work)
    }
}
