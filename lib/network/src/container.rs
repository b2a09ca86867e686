//! Changes to the network of running containers: updating the MTU and aborting connections.

use std::collections::BTreeSet;
use std::io;
use std::net::Ipv4Addr;
use std::process::ExitStatus;
use std::sync::atomic::Ordering;

use crate::address::HOST_END_PREFIX;
use crate::bridge::{BRIDGE, VOID_BRIDGE};
use crate::flows::Transport;
use crate::netlink::{LinkError, Netlink, by_index};
use crate::netns::{NetNs, NetNsError};
use crate::node::{NodeNetwork, max_overlay_mtu};
use crate::tool;
use crate::veth::CONTAINER_END;
use crate::vxlan::TUNNEL;

/// The binary that aborts connections (from the iproute2 package).
const SS: &str = "ss";
/// Maximum number of addresses per `ss` invocation. Fewer would start more processes, and more
/// would make a long filter for the kernel to run on each socket.
const SS_ADDRESSES_MAX: usize = 64;

/// An error while aborting a container's connections.
#[derive(Debug, thiserror::Error)]
pub enum AbortConnectionsError {
    /// `ss` could not be started.
    #[error("failed to run {SS} (install the iproute2 package)")]
    Run(#[source] io::Error),
    #[error("{SS} failed ({status}): {stderr}")]
    Failed { status: ExitStatus, stderr: String },
    /// The container's network namespace could not be entered.
    #[error(transparent)]
    Namespace(#[from] NetNsError),
}

impl NodeNetwork {
    /// Sets the overlay MTU, capped at what this node's underlay allows. It applies to
    /// `containers`, including their open connections, and to containers that are connected later.
    ///
    /// # Errors
    /// Stops at the first namespace that can't be entered or interface that rejects the MTU.
    /// Containers that are connected later get the new MTU even then.
    pub async fn set_overlay_mtu(&self, mtu: u32, containers: &[NetNs]) -> Result<(), LinkError> {
        let spec = self.spec();
        // While the underlay has no address, its MTU can't be assumed to have grown.
        let largest_mtu = max_overlay_mtu(&self.netlink, spec.underlay, spec.is_encrypted).await;
        let mtu = mtu.min(largest_mtu.unwrap_or(self.mtu()));
        tracing::debug!(mtu, "setting the overlay's MTU");
        self.mtu.store(mtu, Ordering::Relaxed);
        for container in containers {
            set_mtu(&Netlink::open_in(container)?, |name| name == CONTAINER_END, mtu).await?;
        }

        let is_overlay_link = |name: &str| {
            [BRIDGE, VOID_BRIDGE, TUNNEL].contains(&name) || name.starts_with(HOST_END_PREFIX)
        };
        set_mtu(&self.netlink, is_overlay_link, mtu).await
    }
}

async fn set_mtu(
    netlink: &Netlink,
    is_selected: impl Fn(&str) -> bool,
    mtu: u32,
) -> Result<(), LinkError> {
    for link in
        netlink.list().await?.iter().filter(|link| is_selected(&link.name) && link.mtu != mtu)
    {
        netlink.change("set the MTU of", &link.name, by_index(link.index).mtu(mtu).build()).await?;
    }
    Ok(())
}

impl NetNs {
    /// Aborts all connections in this namespace to the given addresses. Their sockets fail
    /// immediately with `ECONNABORTED`, and UDP sockets are disconnected. Blocks for a few
    /// milliseconds. Does nothing on a kernel that can't destroy sockets.
    ///
    /// # Errors
    /// Fails if the namespace can't be entered, or if `ss` can't be started or reports an error.
    pub fn abort_connections(
        &self,
        transport: Transport,
        gone: &BTreeSet<Ipv4Addr>,
    ) -> Result<(), AbortConnectionsError> {
        let filters: Vec<String> = gone.iter().map(|address| format!("dst {address}")).collect();
        for chunk in filters.chunks(SS_ADDRESSES_MAX) {
            self.run(|| kill_sockets(transport, &chunk.join(" or ")))??;
        }
        Ok(())
    }
}

fn kill_sockets(transport: Transport, filter: &str) -> Result<(), AbortConnectionsError> {
    let protocol = format!("--{}", transport.name());
    let output =
        tool::run(SS, &["--kill", &protocol, filter], "").map_err(AbortConnectionsError::Run)?;

    // If the kernel refuses to destroy a socket, `ss` says so, but exits with 0.
    if !output.status.success() || !output.stderr.is_empty() {
        let stderr = String::from_utf8_lossy(&output.stderr).trim().to_owned();
        return Err(AbortConnectionsError::Failed { status: output.status, stderr });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn failure_of_ss_is_reported() {
        let namespace = NetNs::create().unwrap();
        let killed = namespace.run(|| kill_sockets(Transport::Tcp, "dst 10.88.0.1/99")).unwrap();
        assert_matches!(killed, Err(AbortConnectionsError::Failed { .. }));
    }
}
