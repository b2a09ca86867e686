//! Keeps ingress policies in force while the firewall's rules are missing, as after `nft flush
//! ruleset`. A BPF program on the veth of each task with a policy lets no connection begin unless
//! the rules have marked its packet. The program stays when the agent exits.

use std::collections::BTreeSet;
use std::sync::{Arc, LazyLock};

use anyhow::{Context as _, Result, anyhow};
use dray_bpf::fail_closed::FailClosedProgram;
use dray_model::assignment::TaskAssignment;
use dray_model::catalog::Catalog;
use dray_network::FILTERED_MARK;
use dray_network::address::host_end_name;
use nix::errno::Errno;
use nix::net::if_::if_nametoindex;
use tokio::sync::watch;

use crate::handle::NodeHandle;
use crate::machine::{Machine, blocking};

/// Before this cluster version, a node may be downgraded to an agent whose rules mark nothing.
const CLUSTER_VERSION_MIN: u32 = 2;

static PROGRAM: LazyLock<std::io::Result<FailClosedProgram>> =
    LazyLock::new(|| FailClosedProgram::load(FILTERED_MARK));

/// Attaches the program to a task's veth, if the task has one and needs the program.
pub(super) async fn protect(task: &TaskAssignment, catalog: &Catalog) -> Result<()> {
    match link_to_protect(task, catalog)? {
        Some(link) => attach(link).await,
        None => Ok(()),
    }
}

/// Attaches the program to the veths of tasks that migrate here, or get a policy while they run.
/// Runs for the lifetime of the agent.
pub(super) async fn protect_all(
    machine: Machine,
    node: NodeHandle,
    mut catalog: watch::Receiver<Arc<Catalog>>,
) -> Result<()> {
    catalog.wait_for(|catalog| catalog.cluster_version >= CLUSTER_VERSION_MIN).await?;
    let mut veths = machine.network()?.watch_veths();
    let mut assignment = node.watch_assignment();
    let mut protected = BTreeSet::new();

    loop {
        let assigned = assignment.borrow_and_update().clone();
        let known = catalog.borrow().clone();

        // The kernel doesn't reuse the index of a deleted interface.
        let before = std::mem::take(&mut protected);
        for task in assigned.owned_and_incoming() {
            match protect_once(task, &known, &before).await {
                Ok(link) => protected.extend(link),
                Err(error) => {
                    node.warn(Some(&task.task), "PolicyMayFailOpen", format!("{error:#}"))
                }
            }
        }

        tokio::select! {
            // Both arms are cancel-safe: a watch channel stays marked as changed.
            changed = assignment.changed() => changed?,
            changed = veths.changed() => changed?,
        }
    }
}

/// Returns the task's veth if it has the program now. The veths `protected` have it already.
async fn protect_once(
    task: &TaskAssignment,
    catalog: &Catalog,
    protected: &BTreeSet<u32>,
) -> Result<Option<u32>> {
    let link = link_to_protect(task, catalog)?;
    if let Some(link) = link.filter(|link| !protected.contains(link)) {
        attach(link).await?;
    }
    Ok(link)
}

/// Returns the interface index of a task's veth, if the task has one and needs the program.
fn link_to_protect(task: &TaskAssignment, catalog: &Catalog) -> Result<Option<u32>> {
    if task.network.allow_from.is_none() || catalog.cluster_version < CLUSTER_VERSION_MIN {
        return Ok(None);
    }

    match if_nametoindex(host_end_name(&task.instance().to_string()).as_str()) {
        Ok(link) => Ok(Some(link)),
        Err(Errno::ENODEV) => Ok(None),
        Err(error) => Err(error).context("failed to look up the task's veth"),
    }
}

async fn attach(link: u32) -> Result<()> {
    let attached = blocking(move || {
        let program = PROGRAM.as_ref().map_err(|error| anyhow!("{error}"))?;
        Ok(program.attach(link)?)
    });
    attached.await.context(
        "failed to attach the BPF program that enforces `allowFrom` while the firewall's rules are \
         flushed; the kernel needs the modules sch_ingress and cls_bpf",
    )
}
