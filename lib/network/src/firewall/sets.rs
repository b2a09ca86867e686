//! Reads and extends the sets of the loaded ruleset. That happens too often to start `nft` for it.

use std::collections::BTreeMap;
use std::io;
use std::net::Ipv4Addr;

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

/// Whether both of Dray's tables exist.
pub(super) fn are_loaded() -> io::Result<bool> {
    let requests = [NetfilterProtoFamily::Bridge, NetfilterProtoFamily::IPv4].map(|family| {
        let table = TableMessage { attributes: vec![TableAttribute::Name(TABLE.into())] };
        (message(family, NfTablesMessage::GetTable(table)), NLM_F_ACK)
    });

    match NetfilterSocket::open()?.request(requests.into()) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        result => result.map(|()| true),
    }
}

/// Adds instances to the anti-spoofing sets, in one transaction.
pub(super) fn add_instances(instances: &BTreeMap<String, Ipv4Addr>) -> io::Result<()> {
    let mut requests = vec![(batch_marker(ControlMessage::BatchBegin), 0)];
    for (instance, &address) in instances {
        // Each part of a concatenated key is padded to a multiple of four bytes.
        let sender = [&Mac::of(address).0[..], &[0; 2], &address.octets()].concat();
        let mut owner = host_end_name(instance).into_bytes();
        owner.resize(libc::IFNAMSIZ, 0);
        owner.extend(&sender);

        requests.push((new_element("owners", owner), NLM_F_CREATE | NLM_F_ACK));
        requests.push((new_element("senders", sender), NLM_F_CREATE | NLM_F_ACK));
    }
    requests.push((batch_marker(ControlMessage::BatchEnd), 0));

    NetfilterSocket::open()?.request(requests)
}

/// Lists one of the dynamic sets of the table `ip dray`. A set that isn't loaded is empty.
pub(crate) fn list_addresses(set: &str) -> io::Result<Vec<Ipv4Addr>> {
    let request = message(NetfilterProtoFamily::IPv4, NfTablesMessage::GetSetElement(select(set)));
    let mut addresses = Vec::new();

    let listed = NetfilterSocket::open()?.dump(request, |reply| {
        let NetfilterMessageInner::NfTables(NfTablesMessage::NewSetElement(part)) = reply.inner
        else {
            return;
        };

        for attribute in part.attributes {
            if let SetElementList::Elements(elements) = attribute {
                addresses.extend(elements.iter().filter_map(address_of));
            }
        }
    });
    match listed {
        Ok(_) => Ok(addresses),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(addresses),
        Err(error) => Err(error),
    }
}

fn address_of(element: &ListAttribute<SetElementAttribute>) -> Option<Ipv4Addr> {
    let ListAttribute::Element(attributes) = element else { return None };
    attributes.iter().find_map(|attribute| match attribute {
        SetElementAttribute::Key(DataAttribute::Value(key)) => {
            Some(Ipv4Addr::from(*key.first_chunk::<4>()?))
        }
        _ => None,
    })
}

fn select(set: &str) -> SetElementMessage {
    SetElementMessage {
        attributes: vec![SetElementList::Table(TABLE.into()), SetElementList::Set(set.into())],
    }
}

fn new_element(set: &str, key: Vec<u8>) -> NetfilterMessage {
    let element = ListAttribute::Element(vec![SetElementAttribute::Key(DataAttribute::Value(key))]);
    let mut body = select(set);
    body.attributes.push(SetElementList::Elements(vec![element]));
    message(NetfilterProtoFamily::Bridge, NfTablesMessage::NewSetElement(body))
}

fn batch_marker(marker: ControlMessage) -> NetfilterMessage {
    let subsystem = u8::from(NetfilterSubsystem::NfTables).into();
    NetfilterMessage::new(NetfilterHeader::new(NetfilterProtoFamily::Unspec, 0, subsystem), marker)
}
