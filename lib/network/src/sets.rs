//! Reads and extends the sets of the firewall's loaded ruleset. That happens too often to start
//! `nft` for it.

use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, SocketAddrV4};

use netlink_packet_core::{NLM_F_ACK, NLM_F_CREATE};
use netlink_packet_netfilter::nftables::{
    DataAttribute, ListAttribute, NfTablesMessage, SetElementAttribute, SetElementList,
    SetElementMessage, TableAttribute, TableMessage,
};
use netlink_packet_netfilter::none::ControlMessage;
use netlink_packet_netfilter::{
    NetfilterHeader, NetfilterMessage, NetfilterMessageInner, NetfilterProtoFamily,
    NetfilterSubsystem,
};

use crate::address::{Mac, host_end_name};
use crate::netfilter::{NetfilterSocket, message};

const TABLE: &str = "dray";
/// The bridge table with the set of the closed tasks' UDP requests.
pub(crate) const UDP_TABLE: &str = "dray_udp";
pub(crate) const REQUESTS_SET: &str = "requests";

/// The elements of one request fit into a netlink attribute, which has at most 64 KiB.
const ELEMENTS_PER_REQUEST: usize = 1024;

/// The address and port of a task, and those of its peer.
pub(crate) type Endpoints = (SocketAddrV4, SocketAddrV4);

/// Whether all of Dray's tables exist.
pub(crate) fn are_loaded() -> io::Result<bool> {
    let tables = [
        (NetfilterProtoFamily::Bridge, TABLE),
        (NetfilterProtoFamily::Bridge, UDP_TABLE),
        (NetfilterProtoFamily::IPv4, TABLE),
    ];
    let requests = tables.map(|(family, name)| {
        let table = TableMessage { attributes: vec![TableAttribute::Name(name.into())] };
        (message(family, NfTablesMessage::GetTable(table)), NLM_F_ACK)
    });

    match NetfilterSocket::open()?.request(requests.into()) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        result => result.map(|()| true),
    }
}

/// Adds instances to the anti-spoofing sets, in one transaction.
pub(crate) fn add_instances(instances: &BTreeMap<String, Ipv4Addr>) -> io::Result<()> {
    let mut additions = Vec::new();
    for (instance, &address) in instances {
        // Each part of a concatenated key is padded to a multiple of four bytes.
        let sender = [&Mac::of(address).0[..], &[0; 2], &address.octets()].concat();
        let mut owner = host_end_name(instance).into_bytes();
        owner.resize(libc::IFNAMSIZ, 0);
        owner.extend(&sender);

        additions.push(new_elements(TABLE, "owners", [owner]));
        additions.push(new_elements(TABLE, "senders", [sender]));
    }

    commit(additions)
}

/// Records UDP requests as if the tasks had just sent them. Does nothing if the firewall isn't
/// loaded.
pub(crate) fn add_udp_requests(requests: &[Endpoints]) -> io::Result<()> {
    for part in requests.chunks(ELEMENTS_PER_REQUEST) {
        let keys = part.iter().map(|(task, peer)| [encode(*task), encode(*peer)].concat());
        match commit(vec![new_elements(UDP_TABLE, REQUESTS_SET, keys)]) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => break,
            added => added?,
        }
    }
    Ok(())
}

/// Lists the UDP requests of closed tasks that may still be answered.
pub(crate) fn list_udp_requests() -> io::Result<Vec<Endpoints>> {
    let keys = list_keys(NetfilterProtoFamily::Bridge, select(UDP_TABLE, REQUESTS_SET))?;
    Ok(keys.iter().filter_map(|key| decode_endpoints(key)).collect())
}

/// Lists the connections that tasks have just reset in answer to this node's keepalives.
pub(crate) fn list_resets() -> io::Result<Vec<Endpoints>> {
    let keys = list_keys(NetfilterProtoFamily::IPv4, select(TABLE, "resets"))?;
    Ok(keys.iter().filter_map(|key| decode_endpoints(key)).collect())
}

/// Lists one of the dynamic sets of addresses in the table `ip dray`.
pub(crate) fn list_addresses(set: &str) -> io::Result<Vec<Ipv4Addr>> {
    let keys = list_keys(NetfilterProtoFamily::IPv4, select(TABLE, set))?;
    Ok(keys.iter().filter_map(|key| Some(Ipv4Addr::from(*key.first_chunk::<4>()?))).collect())
}

/// Lists the keys of a set. A set that isn't loaded is empty.
fn list_keys(family: NetfilterProtoFamily, set: SetElementMessage) -> io::Result<Vec<Vec<u8>>> {
    let request = message(family, NfTablesMessage::GetSetElement(set));
    let mut keys = Vec::new();

    let listed = NetfilterSocket::open()?.dump(request, |reply| {
        let NetfilterMessageInner::NfTables(NfTablesMessage::NewSetElement(part)) = reply.inner
        else {
            return;
        };

        for attribute in part.attributes {
            if let SetElementList::Elements(elements) = attribute {
                keys.extend(elements.into_iter().filter_map(key_of));
            }
        }
    });
    match listed {
        Ok(()) => Ok(keys),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(keys),
        Err(error) => Err(error),
    }
}

fn key_of(element: ListAttribute<SetElementAttribute>) -> Option<Vec<u8>> {
    let ListAttribute::Element(attributes) = element else { return None };
    attributes.into_iter().find_map(|attribute| match attribute {
        SetElementAttribute::Key(DataAttribute::Value(key)) => Some(key),
        _ => None,
    })
}

/// Encodes an `ipv4_addr . inet_service`.
fn encode(endpoint: SocketAddrV4) -> Vec<u8> {
    [&endpoint.ip().octets()[..], &endpoint.port().to_be_bytes(), &[0; 2]].concat()
}

fn decode_endpoints(key: &[u8]) -> Option<Endpoints> {
    let ([task, peer], []) = key.as_chunks() else { return None };
    Some((decode(*task), decode(*peer)))
}

fn decode([a, b, c, d, high, low, _, _]: [u8; 8]) -> SocketAddrV4 {
    SocketAddrV4::new(Ipv4Addr::new(a, b, c, d), u16::from_be_bytes([high, low]))
}

fn select(table: &str, set: &str) -> SetElementMessage {
    SetElementMessage {
        attributes: vec![SetElementList::Table(table.into()), SetElementList::Set(set.into())],
    }
}

/// Builds the request that adds elements to a set of a bridge table.
fn new_elements(
    table: &str,
    set: &str,
    keys: impl IntoIterator<Item = Vec<u8>>,
) -> NetfilterMessage {
    let elements = keys.into_iter().map(|key| {
        ListAttribute::Element(vec![SetElementAttribute::Key(DataAttribute::Value(key))])
    });
    let mut body = select(table, set);
    body.attributes.push(SetElementList::Elements(elements.collect()));
    message(NetfilterProtoFamily::Bridge, NfTablesMessage::NewSetElement(body))
}

/// Sends requests that add elements, as one transaction.
fn commit(additions: Vec<NetfilterMessage>) -> io::Result<()> {
    let mut requests = vec![(batch_marker(ControlMessage::BatchBegin), 0)];
    requests.extend(additions.into_iter().map(|addition| (addition, NLM_F_CREATE | NLM_F_ACK)));
    requests.push((batch_marker(ControlMessage::BatchEnd), 0));

    NetfilterSocket::open()?.request(requests)
}

fn batch_marker(marker: ControlMessage) -> NetfilterMessage {
    let subsystem = u8::from(NetfilterSubsystem::NfTables).into();
    NetfilterMessage::new(NetfilterHeader::new(NetfilterProtoFamily::Unspec, 0, subsystem), marker)
}
