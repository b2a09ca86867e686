//! The VXLAN device `dray-vx`, which carries Ethernet frames between nodes. MAC learning is
//! disabled; [`crate::forwarding`] programs its FDB.

use std::net::Ipv4Addr;

use rtnetlink::LinkVxlan;

use crate::bridge::{self, PortRole};
use crate::netlink::{Link, LinkError, Netlink, VxlanSettings, by_index};

/// Name of the VXLAN device.
pub const TUNNEL: &str = "dray-vx";

/// Bytes that VXLAN over IPv4 adds to a packet: Ethernet 14, IP 20, UDP 8, VXLAN 8.
pub const OVERHEAD_BYTES: u32 = 50;

/// The desired state of the VXLAN device.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TunnelSpec {
    /// VXLAN network identifier, the same on all nodes of a cluster.
    pub vni: u32,
    /// VXLAN's UDP port, the same on all nodes of a cluster.
    pub port: u16,
    /// This node's address on the network between the nodes.
    pub local: Ipv4Addr,
    /// MTU in bytes: the underlay MTU minus [`OVERHEAD_BYTES`].
    pub mtu: u32,
}

/// One configuration change to the VXLAN device.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TunnelStep {
    /// Delete the VXLAN device, because settings that can't be changed after creation differ from
    /// the desired ones.
    Delete,
    Create,
    SetMtu,
    /// Attach the VXLAN device to the node's container bridge.
    Attach,
    Up,
}

/// Lists the changes that bring the VXLAN device to its desired state, without applying them.
pub fn plan_tunnel(want: &TunnelSpec, have: Option<&Link>, bridge: u32) -> Vec<TunnelStep> {
    let settings =
        VxlanSettings { vni: want.vni, port: want.port, local: Some(want.local), learning: false };
    let fresh = [TunnelStep::Create, TunnelStep::SetMtu, TunnelStep::Attach, TunnelStep::Up];
    let Some(link) = have else { return fresh.to_vec() };
    if link.tunnel != Some(settings) {
        return [TunnelStep::Delete].into_iter().chain(fresh).collect();
    }

    let needed = [
        (link.mtu != want.mtu, TunnelStep::SetMtu),
        (link.controller != Some(bridge), TunnelStep::Attach),
        (!link.up, TunnelStep::Up),
    ];
    needed.into_iter().filter_map(|(needed, step)| needed.then_some(step)).collect()
}

/// Creates or updates the VXLAN device to match `want`, attaches it to `bridge`, and returns its
/// link.
///
/// # Errors
/// Stops at the first step that the kernel rejects, for example if it lacks VXLAN or the UDP port
/// is taken. A device with other settings may have been deleted by then.
pub async fn ensure_tunnel(
    netlink: &Netlink,
    want: &TunnelSpec,
    bridge: u32,
) -> Result<Link, LinkError> {
    let have = netlink.find(TUNNEL).await?;
    for step in plan_tunnel(want, have.as_ref(), bridge) {
        apply_tunnel_step(netlink, want, bridge, step).await?;
    }
    let link = netlink.get(TUNNEL).await?;
    bridge::set_port(netlink, &link, PortRole::Tunnel).await?;
    Ok(link)
}

async fn apply_tunnel_step(
    netlink: &Netlink,
    want: &TunnelSpec,
    bridge: u32,
    step: TunnelStep,
) -> Result<(), LinkError> {
    match step {
        TunnelStep::Delete => netlink.delete(TUNNEL).await.map(drop),
        TunnelStep::Create => {
            let message =
                LinkVxlan::new(TUNNEL, want.vni).local(want.local).port(want.port).learning(false);
            netlink.create(TUNNEL, message.build()).await
        }
        TunnelStep::SetMtu => {
            let link = netlink.get(TUNNEL).await?;
            netlink
                .change("set the MTU of", TUNNEL, by_index(link.index).mtu(want.mtu).build())
                .await
        }
        TunnelStep::Attach => bridge::attach(netlink, &netlink.get(TUNNEL).await?, bridge).await,
        TunnelStep::Up => netlink.bring_up(TUNNEL).await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plans_tunnel_changes() {
        let want =
            TunnelSpec { vni: 88, port: 4789, local: Ipv4Addr::new(10, 77, 0, 11), mtu: 1450 };
        let tunnel =
            VxlanSettings { vni: 88, port: 4789, local: Some(want.local), learning: false };

        let link = Link {
            index: 7,
            has_carrier: true,
            name: TUNNEL.to_owned(),
            controller: Some(3),
            mtu: 1450,
            mac: None,
            up: true,
            is_bridge: false,
            alias: None,
            tunnel: Some(tunnel),
        };

        let check = |have: Option<&Link>, steps: &[TunnelStep]| {
            assert_eq!(plan_tunnel(&want, have, 3), steps, "{have:?}");
        };
        use TunnelStep::{Attach, Create, Delete, SetMtu, Up};

        check(None, &[Create, SetMtu, Attach, Up]);
        check(Some(&link), &[]);
        check(Some(&Link { controller: None, ..link.clone() }), &[Attach]);
        check(Some(&Link { up: false, mtu: 1500, ..link.clone() }), &[SetMtu, Up]);

        let again = [Delete, Create, SetMtu, Attach, Up];
        for other in [
            VxlanSettings { vni: 89, ..tunnel },
            VxlanSettings { port: 8472, ..tunnel },
            VxlanSettings { local: None, ..tunnel },
            VxlanSettings { learning: true, ..tunnel },
        ] {
            check(Some(&Link { tunnel: Some(other), ..link.clone() }), &again);
        }

        check(Some(&Link { tunnel: None, ..link.clone() }), &again);
    }
}
