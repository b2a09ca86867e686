//! What is changed in the network of containers that run: how large their packets may be, and which of their connections are over.

use std::collections::BTreeSet;
use std::io;
use std::net::Ipv4Addr;
use std::sync::atomic::Ordering;

use crate::address::HOST_END_PREFIX;
use crate::bridge::{BRIDGE, VOID};
use crate::flows::Transport;
use crate::netlink::{LinkError, Netlink, by_index};
use crate::netns::{NetNs, NetNsError};
use crate::node::NodeNetwork;
use crate::tool;
use crate::veth::CONTAINER_END;
use crate::vxlan::TUNNEL;

/// The program that ends connections (Debian's package iproute2).
const SS: &str = "ss";
/// How many addresses it is told at once.
const ADDRESSES_MAX: usize = 64;

/// Connections can't be ended.
#[derive(Debug, thiserror::Error)]
pub enum SeverError {
    /// `ss` could not be started.
    #[error("run {SS} (Debian's package iproute2 has it)")]
    Run(#[source] io::Error),
    /// The container's namespace could not be joined.
    #[error(transparent)]
    Namespace(#[from] NetNsError),
}

impl NodeNetwork {
    /// Lets no packet between containers be larger than this, in bytes, nor larger than the network between the nodes allows here. These
    /// containers, and those that are connected later, send no larger ones from now on, also over connections that are open.
    pub async fn fit(&self, mtu: u32, containers: &[NetNs]) -> Result<(), LinkError> {
        let mtu = mtu.min(self.largest_mtu);
        self.mtu.store(mtu, Ordering::Relaxed);
        for container in containers {
            set_mtu(&Netlink::open_in(container)?, |name| name == CONTAINER_END, mtu).await?;
        }
        let carries =
            |name: &str| [BRIDGE, VOID, TUNNEL].contains(&name) || name.starts_with(HOST_END_PREFIX);
        set_mtu(self.netlink(), carries, mtu).await
    }
}

async fn set_mtu(netlink: &Netlink, concerns: impl Fn(&str) -> bool, mtu: u32) -> Result<(), LinkError> {
    for link in netlink.list().await?.iter().filter(|link| concerns(&link.name) && link.mtu != mtu) {
        netlink.change("set the MTU of", &link.name, by_index(link.index).mtu(mtu).build()).await?;
    }
    Ok(())
}

impl NetNs {
    /// Ends all connections with these addresses: whoever has one here gets an error at once (`ECONNABORTED`). A UDP socket knows nobody
    /// any more then. Blocks for some milliseconds. A kernel that can't do this leaves them as they are.
    pub fn sever(&self, transport: Transport, gone: &BTreeSet<Ipv4Addr>) -> Result<(), SeverError> {
        let gone: Vec<String> = gone.iter().map(|address| format!("dst {address}")).collect();
        let which = match transport {
            Transport::Tcp => "--tcp",
            Transport::Udp => "--udp",
        };
        self.run(|| {
            gone.chunks(ADDRESSES_MAX).try_for_each(|gone| {
                let ended = tool::run(SS, &["--kill", which, &gone.join(" or ")], "");
                ended.map(drop).map_err(SeverError::Run)
            })
        })?
    }
}
