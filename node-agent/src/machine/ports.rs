//! Finds the host ports in use on this node, which a published port would shadow.

use super::Machine;
use anyhow::{Context as _, Result};
use container_network::encryption::WIREGUARD_PORT;
use dray_proto::v1::ListeningPortsResponse;
use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// Start of Linux's default ephemeral port range.
const FIRST_EPHEMERAL_PORT: u16 = 32768;

impl Machine {
    /// The host's TCP and UDP ports that currently have a listener.
    pub(crate) fn listening_ports(&self) -> Result<ListeningPortsResponse> {
        let resolver = self.network().ok().map(|network| network.spec().resolver);
        let tcp = listening(&socket_table("tcp")?, resolver);
        // Skip ephemeral ports: a UDP client briefly holds one, and is indistinguishable from a listener.
        let udp = listening(&socket_table("udp")?, resolver)
            .into_iter()
            .filter(|port| *port < FIRST_EPHEMERAL_PORT);
        let wireguard = (self.config.encryption == super::Encryption::Wireguard).then_some(WIREGUARD_PORT);
        Ok(ListeningPortsResponse {
            tcp: tcp.into_iter().map(u32::from).collect(),
            udp: udp.chain([self.config.vxlan.port]).chain(wireguard).map(u32::from).collect(),
        })
    }
}

/// The kernel's table of a protocol's sockets, for IPv4 and IPv6 (proc_pid_net(5)).
fn socket_table(protocol: &str) -> Result<String> {
    let read = |path: String| match std::fs::read_to_string(&path) {
        // The kernel may have no IPv6.
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(String::new()),
        table => table.with_context(|| format!("failed to read {path}")),
    };
    Ok(read(format!("/proc/self/net/{protocol}"))? + &read(format!("/proc/self/net/{protocol}6"))?)
}

/// Parses the listening ports from a socket table. Skips loopback addresses and Dray's DNS server, to which
/// published ports don't apply.
fn listening(table: &str, resolver: Option<Ipv4Addr>) -> BTreeSet<u16> {
    let socket = |line: &str| {
        let mut fields = line.split_whitespace();
        let (address, port) = fields.nth(1)?.split_once(':')?;
        let (address, port) = (parse_address(address)?, u16::from_str_radix(port, 16).ok()?);
        let is_exempt = address.is_loopback() || Some(address) == resolver.map(IpAddr::V4);
        (fields.next()?.ends_with(":0000") && !is_exempt).then_some(port)
    };
    table.lines().filter_map(socket).collect()
}

/// Parses an address from `/proc/net`, where it is printed as 32-bit hex words in native byte order.
fn parse_address(hex: &str) -> Option<IpAddr> {
    let word = |at: usize| u32::from_str_radix(hex.get(at..at + 8)?, 16).ok().map(u32::to_ne_bytes);
    if hex.len() == 8 {
        return word(0).map(IpAddr::from);
    }
    let bytes: [u8; 16] = [word(0)?, word(8)?, word(16)?, word(24)?].concat().try_into().ok()?;
    Some(Ipv6Addr::from(bytes).to_canonical())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_only_conflicting_listeners() {
        let table = "sl local_address rem_address st
            0: 00000000:0016 00000000:0000 0A
            1: 0100580A:0035 00000000:0000 0A
            2: 3500007F:0035 00000000:0000 0A
            3: 0B004D0A:1BBC 01004D0A:1B58 01
            4: 00000000000000000000000001000000:0019 00000000000000000000000000000000:0000 0A
            5: 00000000000000000000000000000000:0050 00000000000000000000000000000000:0000 0A";
        assert_eq!(listening(table, Some(Ipv4Addr::new(10, 88, 0, 1))), [22, 80].into());
        assert_eq!(listening(table, None), [22, 53, 80].into());
    }
}
