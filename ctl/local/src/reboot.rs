//! Simulates the reboot of a node. All its processes, mounts and network state end, and only its data directory stays.

use crate::binaries::Binaries;
use crate::layout::{Member, Role};
use crate::process::{self, Process};
use crate::state::{self, ClusterRecord};
use crate::{down, external, up};
use anyhow::{Context as _, Result, ensure};
use container_network::{NetNs, VirtualSwitch};
use std::ffi::OsStr;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

/// Reboots a node. If this process runs on that node, starts another one outside of it, and returns at once.
pub(crate) async fn reboot(record: &ClusterRecord, node: Member, binaries: &Binaries) -> Result<()> {
    let layout = &record.layout;
    ensure!(
        node.role == Role::Node,
        "only a node can be rebooted; use `local kill` and `local start` for {node}"
    );
    let scheduler = (1..=layout.schedulers).find_map(|number| Process::of(layout, Member::scheduler(number)));
    let mounts =
        |pid: &str| std::fs::metadata(format!("/proc/{pid}/ns/mnt")).map(|namespace| namespace.ino());
    if let Some(host) = scheduler
        .map(|scheduler| scheduler.pid.to_string())
        .filter(|host| mounts(host).ok() != mounts("self").ok())
    {
        // A scheduler has the mount namespace of the user who has created the cluster.
        let name = node.to_string();
        let net = format!("--net=/proc/{host}/root{}", layout.fabric().display());
        let enter = ["nsenter", "--mount", &net, "--target", &host].map(OsStr::new);
        let again = [
            binaries.clusterctl.as_os_str(),
            "local".as_ref(),
            "--dir".as_ref(),
            layout.dir.as_ref(),
            "reboot".as_ref(),
            name.as_ref(),
        ];
        return process::start(Path::new("/usr/bin/env"), &[&enter[..], &again].concat(), &layout.log(node))
            .map(drop);
    }
    let _held = state::lock(&layout.dir)?;
    let fabric = NetNs::open(&layout.fabric()).context("the cluster is stopped")?;
    // A machine that loses power sends no further packet.
    VirtualSwitch::ensure(&fabric).await?.cut(&node.to_string()).await?;
    down::power_off(record, node)?;
    up::connect(layout, node).await?;
    if !record.choices.is_isolated {
        external::join_member(layout, node).await?;
    }
    for member in layout.members_on(node) {
        up::start_member(layout, member, binaries)?;
    }
    Ok(())
}
