//! Tracks the parts of the node's description that change while the agent runs. A change makes the
//! agent register again.

use std::net::Ipv4Addr;
use std::time::Duration;

use anyhow::{Context as _, Result};
use dray_model::node::{Capabilities, NodeInfo};
use dray_network::node::WIREGUARD_LINK;
use dray_network::{ensure_encryption, machine_addresses, overlay_mtu};
use ipnet::Ipv4Net;
use nix::net::if_::if_nametoindex;

use super::Machine;
use super::config::{Config, Encryption};
use super::host_users::HostUsers;

/// Interval between readings of the host. The same as for the repairs of the node's network.
pub(crate) const HOST_READ_INTERVAL: Duration = Duration::from_secs(5);

/// What the agent has last read from the host.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct HostFacts {
    /// The machine's addresses, each with the prefix of its network.
    pub(crate) addresses: Vec<Ipv4Net>,
    /// The largest overlay MTU that the underlay allows.
    mtu: u32,
    /// The WireGuard public key, or empty without encryption.
    public_key: String,
    users: HostUsers,
}

impl HostFacts {
    /// Reads the host. If the node encrypts, sets up WireGuard unless that is as it was `before`.
    pub(super) async fn read(config: &Config, before: &HostFacts) -> Result<HostFacts> {
        let is_encrypted = config.encryption == Encryption::Wireguard;
        let mtu = overlay_mtu(config.underlay_ip, is_encrypted).await?;

        let mut public_key = before.public_key.clone();
        if is_encrypted && (mtu != before.mtu || if_nametoindex(WIREGUARD_LINK).is_err()) {
            public_key = ensure_encryption(config.underlay_ip, config.vxlan.port)
                .await
                .context("failed to set up WireGuard encryption between nodes")?;
        }

        let users = HostUsers::read("/etc".as_ref(), config.first_id)?;
        Ok(HostFacts { addresses: machine_addresses().await?, mtu, public_key, users })
    }

    pub(super) fn add_to(&self, capabilities: &mut Capabilities) {
        capabilities.addresses.clone_from(&self.addresses);
        capabilities.mtu = self.mtu;
        capabilities.public_key.clone_from(&self.public_key);
    }
}

impl Machine {
    /// Describes the node for its registration. A checkpoint's description lacks the host's users.
    pub(crate) fn registration_info(&self) -> NodeInfo {
        let mut info = self.current_info();
        info.capabilities.host_user_addresses = self.host.borrow().users.addresses();
        info
    }

    /// Names a user or group of the machine that shares IDs with a task's containers.
    pub(crate) fn host_user_sharing(&self, ip: Ipv4Addr) -> Option<String> {
        let offset = self.joined().ok()?.0.cidr.index(ip)?;
        self.host.borrow().users.sharing(offset).map(String::from)
    }

    /// Reads the host again. `needed` are the networks of the tasks' floating IPs.
    pub(crate) async fn read_host(&self, needed: &[Ipv4Net]) -> Result<()> {
        let before = self.host.borrow().clone();
        let mut now = HostFacts::read(&self.config, &before).await?;
        now.addresses = with_missing(now.addresses, &before.addresses, needed);

        if now != before {
            tracing::info!(addresses = ?now.addresses, mtu = now.mtu, "the host has changed");
            self.host.send_replace(now);
        }
        Ok(())
    }
}

/// Keeps the address on a `needed` network that the machine has left, so that the probe of that
/// link fails. Returns the addresses in the order of `before`, so that a link that was only created
/// again is no change.
fn with_missing(mut now: Vec<Ipv4Net>, before: &[Ipv4Net], needed: &[Ipv4Net]) -> Vec<Ipv4Net> {
    for network in needed {
        let is_on = |address: &&Ipv4Net| network.contains(&address.addr());
        if !now.iter().any(|address| is_on(&address)) {
            now.extend(before.iter().filter(is_on));
        }
    }

    now.sort_by_key(|address| before.iter().position(|old| old == address).unwrap_or(usize::MAX));
    now
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_needed_networks_outlast_their_addresses() {
        let parse =
            |list: &str| list.split(' ').map(|one| one.parse().unwrap()).collect::<Vec<_>>();
        let before = parse("10.1.0.5/24 10.2.0.5/24 172.17.0.1/16");
        let needed = parse("10.1.0.0/24");

        for (now, wanted) in [
            ("10.2.0.5/24", "10.1.0.5/24 10.2.0.5/24"),
            ("10.2.0.5/24 10.1.0.5/24", "10.1.0.5/24 10.2.0.5/24"),
            ("10.1.0.6/24 10.2.0.5/24", "10.2.0.5/24 10.1.0.6/24"),
        ] {
            assert_eq!(with_missing(parse(now), &before, &needed), parse(wanted), "{now}");
        }
    }
}
