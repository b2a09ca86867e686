//! Records and restores the multicast group memberships of a socket, including source filters (RFC
//! 3678).
//!
//! The kernel lists groups only per interface. Membership is detected by querying the socket's
//! filter for each group, which fails unless the socket is a member.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::fd::BorrowedFd;

use dray_process::sys::socket;
use rustix::net::netdevice::name_to_index;

use super::Row;
use super::options::Socket;
use super::property::Property;
use super::snapshot::{Fact, FactSubject, Snapshot, join_values};
use crate::proc::ProcDir;

/// The size of `struct sockaddr_storage`.
const ADDRESS_BYTES: usize = 128;
/// The size of `struct group_req`: an interface and a group. `struct group_filter` adds a mode, a
/// count and the sources.
const REQUEST_BYTES: usize = 8 + ADDRESS_BYTES;
/// Maximum number of source addresses in a multicast source filter (`mld_max_msf`; `igmp_max_msf`
/// is lower).
const SOURCES_MAX: u32 = 64;
/// The names under which the multicast filter modes `MCAST_EXCLUDE` and `MCAST_INCLUDE` are
/// recorded.
const MODES: [&str; 2] = ["joined", "joined-for"];

/// A multicast group on a network interface.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct MulticastGroup {
    address: IpAddr,
    interface: String,
}

/// Returns all multicast groups joined in the network namespace of `pid`.
pub(super) fn groups(pid: i32) -> io::Result<Vec<MulticastGroup>> {
    let dir = ProcDir::of(pid)?;
    // A kernel without multicast, or without IPv6, lacks the file.
    let [igmp, igmp6] = ["net/igmp", "net/igmp6"].map(|name| dir.read(name).unwrap_or_default());

    let mut groups = parse_igmp(&igmp);
    groups.extend(igmp6.lines().filter_map(parse_igmp6_line));
    Ok(groups)
}

/// Parses `/proc/net/igmp`. Each interface has a line with its index and name, followed by a
/// tab-indented line per group that starts with the hexadecimal address.
fn parse_igmp(igmp: &str) -> Vec<MulticastGroup> {
    let mut groups = Vec::new();
    let mut interface = "";
    for line in igmp.lines() {
        let mut fields = line.split_ascii_whitespace();
        if !line.starts_with('\t') {
            if let Some(name) = fields.nth(1) {
                interface = name.trim_end_matches(':');
            }
        } else if let Some(bits) = fields.next().and_then(|hex| u32::from_str_radix(hex, 16).ok()) {
            let address = Ipv4Addr::from(bits.to_ne_bytes()).into();
            groups.push(MulticastGroup { address, interface: interface.to_owned() });
        }
    }

    groups
}

/// Parses a line of `/proc/net/igmp6`: the interface's index, its name and the hexadecimal address.
fn parse_igmp6_line(line: &str) -> Option<MulticastGroup> {
    let mut fields = line.split_ascii_whitespace().skip(1);
    let interface = fields.next()?.to_owned();
    let address = Ipv6Addr::from(u128::from_str_radix(fields.next()?, 16).ok()?);
    Some(MulticastGroup { address: address.into(), interface })
}

/// Records a socket's multicast group memberships, such as `239.1.2.3%eth0` with the value
/// `joined-for 10.0.0.7`. Source addresses listed after a plain `joined` are blocked.
pub(super) fn record(
    socket: &Socket<'_>,
    subject: FactSubject,
    groups: &[MulticastGroup],
    into: &mut Snapshot,
) {
    // The kernel lists the newest group first. Reverse the list, because groups are rejoined in
    // recorded order.
    for group in groups.iter().rev() {
        if let Ok(filter) = group.filter(socket.fd) {
            into.record(
                Row::Multicast,
                subject,
                Property::MulticastGroup(&format!("{}%{}", group.address, group.interface)),
                filter,
            );
        }
    }
}

/// Rejoins a socket to a multicast group and restores its source filter.
pub(super) fn reapply(fd: BorrowedFd<'_>, fact: &Fact<'_>) -> io::Result<()> {
    let Property::MulticastGroup(name) = fact.property else { return Err(fact.malformed()) };
    let (address, interface) = name.split_once('%').ok_or_else(|| fact.malformed())?;
    let group = MulticastGroup {
        address: address.parse().map_err(|_| fact.malformed())?,
        interface: interface.to_owned(),
    };
    let (mode, sources) = fact.value.split_once(' ').unwrap_or((fact.value, ""));
    let sources: Vec<IpAddr> = Fact { value: sources, ..*fact }.list()?;

    let mut request = group.request(fd)?;
    socket::set(fd, (group.level(), libc::MCAST_JOIN_GROUP), &request)?;
    let count = u32::try_from(sources.len()).map_err(|_| fact.malformed())?;
    request.extend([u32::from(mode == MODES[1]), count].into_iter().flat_map(u32::to_ne_bytes));
    request.extend(sources.into_iter().flat_map(encode));

    socket::set(fd, (group.level(), libc::MCAST_MSFILTER), &request)
}

impl MulticastGroup {
    fn filter(&self, fd: BorrowedFd<'_>) -> io::Result<String> {
        let mut filter = self.request(fd)?;
        filter.extend([0, SOURCES_MAX].into_iter().flat_map(u32::to_ne_bytes));
        filter.resize(filter.len() + SOURCES_MAX as usize * ADDRESS_BYTES, 0);
        socket::get(fd, (self.level(), libc::MCAST_MSFILTER), &mut filter)?;

        let (head, sources) = filter[REQUEST_BYTES..].split_at(8);
        let [mode, count] = [0, 1].map(|at| u32::from_ne_bytes(head.as_chunks().0[at]) as usize);
        let sources =
            sources.as_chunks().0.iter().take(count).map(|source| self.decode(source).to_string());
        Ok(join_values([MODES[mode & 1].to_owned()].into_iter().chain(sources)))
    }

    fn request(&self, fd: BorrowedFd<'_>) -> io::Result<Vec<u8>> {
        Ok([&name_to_index(fd, &self.interface)?.to_ne_bytes()[..], &[0; 4], &encode(self.address)]
            .concat())
    }

    fn level(&self) -> i32 {
        if self.address.is_ipv4() { libc::IPPROTO_IP } else { libc::IPPROTO_IPV6 }
    }

    fn decode(&self, stored: &[u8; ADDRESS_BYTES]) -> IpAddr {
        match self.address {
            IpAddr::V4(_) => stored[4..].as_chunks::<4>().0[0].into(),
            IpAddr::V6(_) => stored[8..].as_chunks::<16>().0[0].into(),
        }
    }
}

/// Encodes an address as `struct sockaddr_storage`.
fn encode(address: IpAddr) -> Vec<u8> {
    use rustix::net::AddressFamily;

    let mut stored = match address {
        IpAddr::V4(ip) => {
            [&AddressFamily::INET.as_raw().to_ne_bytes()[..], &[0; 2], &ip.octets()].concat()
        }
        IpAddr::V6(ip) => {
            [&AddressFamily::INET6.as_raw().to_ne_bytes()[..], &[0; 6], &ip.octets()].concat()
        }
    };
    stored.resize(ADDRESS_BYTES, 0);

    stored
}
