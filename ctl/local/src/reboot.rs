//! Simulates the reboot of a node. All its processes, mounts and network state end, and only its
//! data directory stays.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::os::unix::fs::MetadataExt as _;

use anyhow::{Context as _, Result, ensure};
use dray_network::{NetNs, VirtualSwitch};

use crate::binaries::Binaries;
use crate::layout::{Layout, Member, Role};
use crate::process::{self, Process};
use crate::state::{self, ClusterRecord};
use crate::{down, external, namespaces, up};

/// Reboots a node. If this process runs on that node, starts another one outside of it, and returns
/// at once.
pub(crate) async fn reboot(
    record: &ClusterRecord,
    node: Member,
    binaries: &Binaries,
) -> Result<()> {
    let layout = &record.layout;
    ensure!(
        node.role == Role::Node,
        "only a node can be rebooted; use `local kill` and `local start` for {node}"
    );

    // If this process isn't in the host's mount namespace, it runs on a node, as the agent's reboot
    // command does. Powering that node off would kill it halfway.
    if let Some(host_namespace) = host_mount_namespace(layout)
        && !is_own_mount_namespace(&host_namespace)?
    {
        return start_reboot_on_host(layout, &host_namespace, node, binaries);
    }

    let _lock = state::lock(&layout.dir)?;
    let fabric = NetNs::open(&layout.fabric()).context("the cluster is stopped")?;
    // Unplug the node before killing anything: a machine that loses power sends no further packet.
    VirtualSwitch::ensure(&fabric).await?.cut(&node.to_string()).await?;
    down::power_off(record, node)?;

    // Power the node on again, in new namespaces.
    up::connect_machine(layout, node).await?;
    if !record.choices.is_isolated {
        external::connect_member(layout, node).await?;
    }

    for member in layout.members_on(node) {
        up::start_member(layout, member, binaries)?;
    }

    Ok(())
}

/// Opens the mount namespace of the user who has created the cluster, which is also the
/// schedulers'. It stays usable if the scheduler exits.
fn host_mount_namespace(layout: &Layout) -> Option<File> {
    (1..=layout.schedulers)
        .filter_map(|number| Process::of(layout, Member::scheduler(number)))
        .find_map(|scheduler| File::open(format!("/proc/{}/ns/mnt", scheduler.pid)).ok())
}

/// Whether this process is in the mount namespace `namespace`, whose inode number identifies it.
fn is_own_mount_namespace(namespace: &File) -> Result<bool> {
    Ok(namespace.metadata()?.ino() == fs::metadata("/proc/self/ns/mnt")?.ino())
}

/// Starts `clusterctl local reboot` where the end of the node doesn't end it.
fn start_reboot_on_host(
    layout: &Layout,
    mounts: &File,
    node: Member,
    binaries: &Binaries,
) -> Result<()> {
    let name = node.to_string();
    let arguments: [&OsStr; 5] =
        ["local".as_ref(), "--dir".as_ref(), layout.dir.as_ref(), "reboot".as_ref(), name.as_ref()];
    namespaces::outside(layout, mounts, || {
        process::start(&binaries.clusterctl, &arguments, &layout.log(node))
    })?;
    Ok(())
}
