//! Conversions for endpoint subscriptions, endpoint updates and the catalog.

use super::checkpoint::optional;
use super::{Invalid, parsed};
use crate::v1 as wire;
use dray_model::catalog::{CatalogChange, Member, Node, Service};
use dray_model::ids::WorkloadName;
use dray_model::places::{Places, Wish};
use dray_model::spec::SessionAffinity;
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

impl From<Wish> for wire::FollowRequest {
    fn from(wish: Wish) -> Self {
        let texts = |addresses: BTreeSet<Ipv4Addr>| addresses.iter().map(Ipv4Addr::to_string).collect();
        wire::FollowRequest {
            follow: texts(wish.follow),
            leave: texts(wish.leave),
            seen: wish.seen.map(Into::into),
            accept_old: wish.accept_old,
            catalog: wish.catalog,
        }
    }
}

impl TryFrom<wire::FollowRequest> for Wish {
    type Error = Invalid;
    fn try_from(request: wire::FollowRequest) -> Result<Self, Invalid> {
        Ok(Wish {
            follow: addresses(&request.follow, "subscribe")?,
            leave: addresses(&request.leave, "unsubscribe")?,
            seen: request.seen.map(Into::into),
            accept_old: request.accept_old,
            catalog: request.catalog,
        })
    }
}

impl From<Places> for wire::FollowResponse {
    fn from(places: Places) -> Self {
        let routes = places.nodes.into_iter().map(|(ip, node)| wire::Route {
            ip: ip.to_string(),
            underlay_ip: node.map(|node| node.to_string()).unwrap_or_default(),
        });
        let catalog = places.catalog.map(Into::into);
        let position = places.position.map(Into::into);
        wire::FollowResponse { index: places.index, position, routes: routes.collect(), catalog }
    }
}

impl TryFrom<wire::FollowResponse> for Places {
    type Error = Invalid;
    fn try_from(response: wire::FollowResponse) -> Result<Self, Invalid> {
        let nodes = response.routes.iter().map(|route| {
            let node = Some(&route.underlay_ip).filter(|node| !node.is_empty());
            let node = node.map(|node| parsed(node, "routes.underlay_ip")).transpose()?;
            Ok((parsed(&route.ip, "routes.ip")?, node))
        });
        let catalog = response.catalog.map(TryInto::try_into).transpose()?;
        let position = response.position.map(Into::into);
        Ok(Places { index: response.index, position, nodes: nodes.collect::<Result<_, Invalid>>()?, catalog })
    }
}

impl From<CatalogChange> for wire::CatalogChange {
    fn from(change: CatalogChange) -> Self {
        let removed = change.services.iter().filter(|(_, service)| service.is_none());
        let removed = removed.map(|(name, _)| name.to_string()).collect();
        let services = change.services.into_iter().filter_map(|(name, service)| Some(wired(name, service?)));
        let nodes = change.nodes.map(|nodes| wire::NodeAddresses {
            nodes: nodes
                .into_iter()
                .map(|(underlay, Node { ip, public_key, mtu })| wire::CatalogNode {
                    underlay_ip: underlay.to_string(),
                    ip: ip.to_string(),
                    public_key,
                    mtu,
                })
                .collect(),
        });
        wire::CatalogChange { whole: change.is_whole, services: services.collect(), removed, nodes }
    }
}

fn wired(name: WorkloadName, service: Service) -> wire::Service {
    let task = |(slot, Member { ip, ready, gone }): (u32, Member)| wire::ServiceTask {
        slot,
        ip: ip.to_string(),
        ready,
        gone,
    };
    wire::Service {
        name: name.into(),
        address: service.address.map(|address| address.to_string()).unwrap_or_default(),
        tasks: service.tasks.into_iter().map(task).collect(),
        ports: service.ports.into_iter().map(Into::into).collect(),
        client_affinity: service.session_affinity == SessionAffinity::ClientIp,
    }
}

impl TryFrom<wire::CatalogChange> for CatalogChange {
    type Error = Invalid;
    fn try_from(change: wire::CatalogChange) -> Result<Self, Invalid> {
        let mut services = BTreeMap::new();
        for service in change.services {
            services.insert(parsed(&service.name, "catalog.name")?, Some(service.try_into()?));
        }
        for name in &change.removed {
            services.insert(parsed(name, "catalog.removed")?, None);
        }
        let node = |node: wire::CatalogNode| {
            let ip = parsed(&node.ip, "catalog.nodes.ip")?;
            let known = Node { ip, public_key: node.public_key, mtu: node.mtu };
            Ok((parsed(&node.underlay_ip, "catalog.nodes.underlay_ip")?, known))
        };
        let nodes =
            change.nodes.map(|known| known.nodes.into_iter().map(node).collect::<Result<_, Invalid>>());
        Ok(CatalogChange { is_whole: change.whole, services, nodes: nodes.transpose()? })
    }
}

impl TryFrom<wire::Service> for Service {
    type Error = Invalid;
    fn try_from(service: wire::Service) -> Result<Self, Invalid> {
        let task = |task: &wire::ServiceTask| {
            let ip = parsed(&task.ip, "catalog.tasks.ip")?;
            Ok((task.slot, Member { ip, ready: task.ready, gone: task.gone }))
        };
        Ok(Service {
            address: optional(&service.address, "catalog.address")?,
            tasks: service.tasks.iter().map(task).collect::<Result<_, Invalid>>()?,
            ports: super::each(service.ports)?,
            session_affinity: super::spec::session_affinity(service.client_affinity),
        })
    }
}

fn addresses(texts: &[String], field: &str) -> Result<BTreeSet<Ipv4Addr>, Invalid> {
    texts.iter().map(|text| parsed(text, field)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use dray_model::spec::{Port, Protocol};

    #[test]
    fn places_survive_the_wire() {
        let (task, node) = (Ipv4Addr::new(10, 88, 1, 1), Ipv4Addr::new(10, 77, 0, 2));
        let gone = Ipv4Addr::new(10, 88, 1, 2);
        let service = Service {
            address: Some(Ipv4Addr::new(10, 89, 0, 2)),
            tasks: [(3, Member { ip: task, ready: true, gone: true })].into(),
            ports: vec![Port { name: "web".into(), port: 80, protocol: Protocol::Udp, publish: Some(81) }],
            session_affinity: SessionAffinity::ClientIp,
        };
        let services = [("shop".parse().unwrap(), Some(service)), ("old".parse().unwrap(), None)].into();
        let known = Node { ip: gone, public_key: "key".into(), mtu: 1450 };
        let catalog = CatalogChange { is_whole: true, services, nodes: Some([(node, known)].into()) };
        let position = Some(dray_model::LogPosition {
            cluster: dray_model::ClusterId(1),
            generation: 2,
            leadership: 3,
            index: 4,
        });
        let places = Places {
            index: 7,
            position,
            nodes: [(task, Some(node)), (gone, None)].into(),
            catalog: Some(catalog),
        };
        assert_eq!(Places::try_from(wire::FollowResponse::from(places.clone())), Ok(places));
        let wish = Wish {
            follow: [task].into(),
            leave: [gone].into(),
            seen: position,
            accept_old: true,
            catalog: true,
        };
        assert_eq!(Wish::try_from(wire::FollowRequest::from(wish.clone())), Ok(wish));
        let wrong = wire::FollowRequest { follow: vec!["redis-0".into()], ..Default::default() };
        assert!(Wish::try_from(wrong).unwrap_err().to_string().contains("subscribe"));
    }
}
