//! Whole clusters on one machine, for trying, demonstrating and testing.
//!
//! ```text
//!   fabric namespace:  one bridge, the wire
//!        |             |              |               |
//!   scheduler-1 ..  scheduler-N    node-1 ..       client        one network namespace each, on 10.77.0.0/24
//!        |                            |
//!   api.sock in DIR             own mount namespace with its own /run, own bridge and VXLAN
//! ```
//!
//! The machine's own network isn't changed: `clusterctl` reaches the schedulers by Unix sockets in the cluster's directory.
//! Everything that [`Cluster::up`] makes is in this directory, or has a name that follows from it. [`take_down`] removes
//! exactly that. `owner.rs` explains what happens if two directories give the same names.
//!
//! Errors are texts for people. Callers print them, and decide nothing by them.

mod binaries;
mod cgroup;
mod config;
mod down;
mod files;
mod health;
mod layout;
mod namespaces;
mod outside;
mod owner;
mod process;
mod state;
#[cfg(test)]
mod tests;
mod tls;
mod up;

pub use self::binaries::Programs;
pub use self::down::{Leave, take_down};
pub use self::health::Health;
pub use self::layout::{DEFAULT_DIR, Layout, MAX_NODES, MAX_SCHEDULERS, Member, Role, sockets};
pub use self::up::Wish;

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use container_network::{NetNs, Wire};
use nix::sys::signal::Signal;

use self::process::Process;
use self::state::Record;

/// The state of a member.
#[derive(Debug)]
pub struct State {
    /// Whether the member works.
    pub health: Health,
    /// The id of the member's process, if that runs.
    pub pid: Option<i32>,
    /// Whether the member is connected to the others.
    pub is_connected: bool,
}

/// A local cluster, whether or not it runs.
#[derive(Debug)]
pub struct Cluster {
    record: Record,
}

impl Cluster {
    /// The cluster in a directory; `None` if there is none.
    pub fn open(dir: &Path) -> Result<Option<Self>> {
        Ok(Record::open(&layout::resolve(dir)?)?.map(|record| Self { record }))
    }

    /// Starts the cluster in a directory, or makes a new one there. `say` gets a text about each step.
    pub async fn up(
        dir: &Path,
        wish: &Wish,
        programs: &Programs,
        say: &mut dyn FnMut(String),
    ) -> Result<Self> {
        let dir = layout::resolve(dir)?;
        let _held = up::open_dir(&dir)?;
        let mut record = up::plan_cluster(&dir, Record::open(&dir)?, wish)?;
        up::bring_up(&record, programs, say).await?;
        if !record.is_bootstrapped {
            health::bootstrap(&record.layout).await?;
            record.is_bootstrapped = true;
            record.store()?;
        }
        Ok(Self { record })
    }

    /// Waits until all members work. Fails if a process ends meanwhile, or if this takes too long. `say` gets the names of
    /// the members that are missing.
    pub async fn until_ready(&self, timeout: Duration, say: &mut dyn FnMut(String)) -> Result<()> {
        health::wait(self.layout(), timeout, say).await?;
        cgroup::lower_cpu_weight(&self.record.cgroups)
    }

    /// The names, addresses and directories of the cluster.
    pub fn layout(&self) -> &Layout {
        &self.record.layout
    }

    /// Checks all members once.
    pub async fn look(&self) -> Result<BTreeMap<Member, State>> {
        // A cluster that is stopped has no wire, and this must not make one.
        let wire = match NetNs::open(&self.layout().fabric()) {
            Ok(fabric) => Some(Wire::ensure(&fabric).await?),
            Err(_) => None,
        };
        let mut states = BTreeMap::new();
        for (member, health) in health::look(self.layout()).await {
            let is_connected = match &wire {
                Some(wire) => wire.is_connected(&member.to_string()).await?,
                None => false,
            };
            let pid = Process::of(self.layout(), member).map(|process| process.pid);
            states.insert(member, State { health, pid, is_connected });
        }
        Ok(states)
    }

    /// Starts the process of a member. Fails if it already runs.
    pub fn start(&self, member: Member, programs: &Programs) -> Result<()> {
        ensure!(member.has_process(), "{member} has no process");
        let started = up::start_member(self.layout(), member, programs)?;
        started.map(drop).with_context(|| format!("{member} runs already"))
    }

    /// Sends a signal to the process of a member. After SIGKILL, waits until the process has ended.
    pub fn signal(&self, member: Member, signal: Signal) -> Result<()> {
        ensure!(member.has_process(), "{member} has no process");
        let process = Process::of(self.layout(), member).with_context(|| format!("{member} does not run"))?;
        match signal {
            Signal::SIGKILL => process::kill(&[process]),
            other => process.signal(other).map(drop),
        }
    }

    /// Disconnects a member from the others. Its packets are lost, as if its cable were broken.
    pub async fn cut(&self, member: Member) -> Result<()> {
        Ok(self.wire().await?.cut(&member.to_string()).await?)
    }

    /// Connects a member that was cut off.
    pub async fn join(&self, member: Member) -> Result<()> {
        Ok(self.wire().await?.join(&member.to_string()).await?)
    }

    async fn wire(&self) -> Result<Wire> {
        Ok(Wire::ensure(&namespaces::ensure_netns(&self.layout().fabric())?).await?)
    }

    /// Runs `work` on a thread of its own in a member's namespaces. Processes that it starts are in them, too.
    pub fn inside<T: Send>(&self, member: Member, work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
        namespaces::inside(self.layout(), member, work)
    }
}
