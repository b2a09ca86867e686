//! Finds the host ports in use on this node, which a published port would shadow.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use anyhow::Result;
use dray_network::Transport;
use dray_network::encryption::WIREGUARD_PORT;
use dray_proto::internal::ListeningPortsResponse;
use procfs::{ProcError, ProcResult, net};

use super::Machine;

/// Start of Linux's default ephemeral port range.
const FIRST_EPHEMERAL_PORT: u16 = 32768;

impl Machine {
    /// The ports that are never forwarded to a task: those of Dray's daemons on this machine, of
    /// its tunnels, and the configured ones. They stay reserved while their listener restarts.
    pub(crate) fn reserved_ports(
        &self,
        schedulers: &BTreeSet<SocketAddr>,
    ) -> BTreeSet<(Transport, u16)> {
        let config = &self.config;
        let is_local = |ip: IpAddr| {
            ip == config.listen.ip()
                || self.host.borrow().addresses.iter().any(|network| network.addr() == ip)
        };

        let mut ports = BTreeSet::new();
        for daemon in schedulers.iter().chain([&config.listen]) {
            if is_local(daemon.ip()) {
                ports.insert((Transport::Tcp, daemon.port()));
            }
        }
        ports.extend(config.reserved_ports.iter().map(|port| (Transport::Tcp, *port)));

        ports.insert((Transport::Udp, config.vxlan.port));
        if config.encryption == super::Encryption::Wireguard {
            ports.insert((Transport::Udp, WIREGUARD_PORT));
        }
        ports
    }

    /// The host's TCP and UDP ports that are reserved, or currently have a listener.
    pub(crate) fn listening_ports(
        &self,
        schedulers: &BTreeSet<SocketAddr>,
    ) -> Result<ListeningPortsResponse> {
        let mut ports = ListeningPortsResponse::default();
        for (transport, port) in &self.listeners()? | &self.reserved_ports(schedulers) {
            match transport {
                Transport::Tcp => ports.tcp.push(port.into()),
                Transport::Udp => ports.udp.push(port.into()),
            }
        }

        Ok(ports)
    }

    /// The host's TCP and UDP ports that have a listener which a published port would hide.
    pub(crate) fn listeners(&self) -> Result<BTreeSet<(Transport, u16)>> {
        // Published ports don't apply to the address of Dray's DNS server, so `listening` skips it.
        let resolver = self.network().ok().map(|network| network.spec().resolver);
        let tcp_sockets = both_families(net::tcp(), net::tcp6())?
            .map(|socket| (socket.local_address, socket.remote_address));
        let udp_sockets = both_families(net::udp(), net::udp6())?
            .map(|socket| (socket.local_address, socket.remote_address));

        // Skip ephemeral ports: a UDP client briefly holds one, and is indistinguishable from a
        // listener.
        let udp_ports = listening(udp_sockets, resolver)
            .into_iter()
            .filter(|port| *port < FIRST_EPHEMERAL_PORT);
        let tcp_ports = listening(tcp_sockets, resolver).into_iter();

        let tcp = tcp_ports.map(|port| (Transport::Tcp, port));
        Ok(tcp.chain(udp_ports.map(|port| (Transport::Udp, port))).collect())
    }
}

/// Joins the kernel's IPv4 and IPv6 tables of a protocol's sockets (proc_pid_net(5)).
fn both_families<T>(
    v4: ProcResult<Vec<T>>,
    v6: ProcResult<Vec<T>>,
) -> Result<impl Iterator<Item = T>> {
    // The kernel may have no IPv6.
    let v6 = if let Err(ProcError::NotFound(_)) = v6 { Vec::new() } else { v6? };
    Ok(v4?.into_iter().chain(v6))
}

/// The listening ports among sockets with the given local and remote addresses. Skips loopback
/// addresses and Dray's DNS server, to which published ports don't apply.
fn listening(
    sockets: impl Iterator<Item = (SocketAddr, SocketAddr)>,
    resolver: Option<Ipv4Addr>,
) -> BTreeSet<u16> {
    let is_exempt = |ip: IpAddr| ip.is_loopback() || Some(ip) == resolver.map(IpAddr::V4);
    let listeners = sockets
        .filter(|(local, remote)| remote.port() == 0 && !is_exempt(local.ip().to_canonical()));
    listeners.map(|(local, _)| local.port()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_the_kernels_socket_tables() {
        let tcp = std::net::TcpListener::bind("0.0.0.0:0").unwrap();
        let udp = std::net::UdpSocket::bind("0.0.0.0:0").unwrap();
        let sockets = both_families(net::tcp(), net::tcp6())
            .unwrap()
            .map(|one| (one.local_address, one.remote_address));
        assert!(listening(sockets, None).contains(&tcp.local_addr().unwrap().port()));

        let sockets = both_families(net::udp(), net::udp6())
            .unwrap()
            .map(|one| (one.local_address, one.remote_address));
        assert!(listening(sockets, None).contains(&udp.local_addr().unwrap().port()));
    }

    #[test]
    fn finds_only_conflicting_listeners() {
        let sockets = [
            ("0.0.0.0:22", "0.0.0.0:0"),
            ("10.88.0.1:53", "0.0.0.0:0"),
            ("127.0.0.53:53", "0.0.0.0:0"),
            ("10.77.0.11:7100", "10.77.0.1:7000"),
            ("[::1]:25", "[::]:0"),
            ("[::]:80", "[::]:0"),
        ];
        let sockets =
            sockets.map(|(local, remote)| (local.parse().unwrap(), remote.parse().unwrap()));
        assert_eq!(
            listening(sockets.into_iter(), Some(Ipv4Addr::new(10, 88, 0, 1))),
            [22, 80].into()
        );

        assert_eq!(listening(sockets.into_iter(), None), [22, 53, 80].into());
    }
}
