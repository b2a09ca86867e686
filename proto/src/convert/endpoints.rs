//! Protobuf conversions for endpoint subscriptions, endpoint updates and the service catalog.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use dray_model::catalog::{CatalogChange, CatalogNode, Service, ServiceTask};
use dray_model::endpoints::{EndpointSubscription, EndpointUpdate};
use dray_model::ids::WorkloadName;
use dray_model::spec::{Port, SessionAffinity};

use super::{ValidationError, enumerated, if_set, optional, parsed};
use crate::{internal, v1 as wire};

impl From<EndpointSubscription> for internal::EndpointSubscriptionRequest {
    fn from(subscription: EndpointSubscription) -> Self {
        let texts =
            |addresses: BTreeSet<Ipv4Addr>| addresses.iter().map(Ipv4Addr::to_string).collect();
        internal::EndpointSubscriptionRequest {
            subscribe: texts(subscription.subscribe),
            unsubscribe: texts(subscription.unsubscribe),
            seen: subscription.seen.map(Into::into),
            allow_stale: subscription.allow_stale,
            catalog: subscription.catalog,
        }
    }
}

impl TryFrom<internal::EndpointSubscriptionRequest> for EndpointSubscription {
    type Error = ValidationError;
    fn try_from(request: internal::EndpointSubscriptionRequest) -> Result<Self, ValidationError> {
        Ok(EndpointSubscription {
            subscribe: addresses(&request.subscribe, "subscribe")?,
            unsubscribe: addresses(&request.unsubscribe, "unsubscribe")?,
            seen: request.seen.map(Into::into),
            allow_stale: request.allow_stale,
            catalog: request.catalog,
        })
    }
}

impl From<EndpointUpdate> for internal::EndpointUpdateResponse {
    fn from(update: EndpointUpdate) -> Self {
        let routes = update.nodes.into_iter().map(|(ip, node)| internal::Route {
            ip: ip.to_string(),
            underlay_ip: node.map(|node| node.to_string()).unwrap_or_default(),
        });
        let catalog = update.catalog.map(Into::into);
        let position = update.position.map(Into::into);

        internal::EndpointUpdateResponse {
            index: update.index,
            position,
            routes: routes.collect(),
            catalog,
        }
    }
}

impl TryFrom<internal::EndpointUpdateResponse> for EndpointUpdate {
    type Error = ValidationError;
    fn try_from(response: internal::EndpointUpdateResponse) -> Result<Self, ValidationError> {
        let nodes = response.routes.iter().map(|route| {
            let node = optional(&route.underlay_ip, "routes.underlay_ip")?;
            Ok((parsed(&route.ip, "routes.ip")?, node))
        });
        let catalog = response.catalog.map(TryInto::try_into).transpose()?;
        let position = response.position.map(Into::into);
        let nodes = nodes.collect::<Result<_, ValidationError>>()?;
        Ok(EndpointUpdate { index: response.index, position, nodes, catalog })
    }
}

impl From<CatalogChange> for internal::CatalogChange {
    fn from(change: CatalogChange) -> Self {
        let removed = change.services.iter().filter(|(_, service)| service.is_none());
        let removed = removed.map(|(name, _)| name.to_string()).collect();
        let services = change
            .services
            .into_iter()
            .filter_map(|(name, service)| Some(service_to_wire(name, service?)));

        let node = |(underlay, CatalogNode { ip, public_key, mtu }): (Ipv4Addr, CatalogNode)| {
            internal::CatalogNode {
                underlay_ip: underlay.to_string(),
                ip: ip.to_string(),
                public_key,
                mtu,
            }
        };
        let nodes = change
            .nodes
            .map(|all| internal::NodeAddresses { nodes: all.into_iter().map(node).collect() });

        internal::CatalogChange {
            full: change.is_full,
            has_more: change.has_more,
            services: services.collect(),
            removed,
            nodes,
        }
    }
}

fn service_to_wire(name: WorkloadName, service: Service) -> internal::Service {
    let task =
        |(slot, ServiceTask { ip, ready, gone, stop_index, floating_ip }): (u32, ServiceTask)| {
            internal::ServiceTask {
                slot,
                ip: ip.to_string(),
                ready,
                gone,
                stop_index,
                floating_ip: floating_ip.map(|address| address.to_string()).unwrap_or_default(),
            }
        };

    internal::Service {
        name: name.into(),
        address: service.address.map(|address| address.to_string()).unwrap_or_default(),
        tasks: service.tasks.into_iter().map(task).collect(),
        ports: service.ports.into_iter().map(Into::into).collect(),
        client_affinity: service.session_affinity == SessionAffinity::ClientIp,
    }
}

impl TryFrom<internal::CatalogChange> for CatalogChange {
    type Error = ValidationError;
    fn try_from(change: internal::CatalogChange) -> Result<Self, ValidationError> {
        let mut services = BTreeMap::new();
        for service in change.services {
            services.insert(parsed(&service.name, "catalog.name")?, Some(service.try_into()?));
        }

        for name in &change.removed {
            services.insert(parsed(name, "catalog.removed")?, None);
        }

        let node = |node: internal::CatalogNode| {
            let ip = parsed(&node.ip, "catalog.nodes.ip")?;
            let known = CatalogNode { ip, public_key: node.public_key, mtu: node.mtu };
            Ok((parsed(&node.underlay_ip, "catalog.nodes.underlay_ip")?, known))
        };
        let nodes = change
            .nodes
            .map(|all| all.nodes.into_iter().map(node).collect::<Result<_, ValidationError>>());

        Ok(CatalogChange {
            is_full: change.full,
            has_more: change.has_more,
            services,
            nodes: nodes.transpose()?,
        })
    }
}

impl TryFrom<internal::Service> for Service {
    type Error = ValidationError;
    fn try_from(service: internal::Service) -> Result<Self, ValidationError> {
        let task = |task: &internal::ServiceTask| {
            let ip = parsed(&task.ip, "catalog.tasks.ip")?;
            let floating_ip = optional(&task.floating_ip, "catalog.tasks.floating_ip")?;
            Ok((
                task.slot,
                ServiceTask {
                    ip,
                    ready: task.ready,
                    gone: task.gone,
                    stop_index: task.stop_index,
                    floating_ip,
                },
            ))
        };

        Ok(Service {
            address: optional(&service.address, "catalog.address")?,
            tasks: service.tasks.iter().map(task).collect::<Result<_, ValidationError>>()?,
            ports: super::each(service.ports)?,
            session_affinity: if service.client_affinity {
                SessionAffinity::ClientIp
            } else {
                SessionAffinity::None
            },
        })
    }
}

impl From<Port> for internal::ServicePort {
    fn from(Port { name, port, protocol, publish }: Port) -> Self {
        let protocol = wire::Protocol::from(protocol).into();
        let publish = publish.unwrap_or_default().into();
        internal::ServicePort { name, port: port.into(), protocol, publish }
    }
}

impl TryFrom<internal::ServicePort> for Port {
    type Error = ValidationError;
    fn try_from(port: internal::ServicePort) -> Result<Self, ValidationError> {
        let field = "catalog.ports";
        let number = |port| {
            u16::try_from(port).map_err(|_| ValidationError::field(field, "has an invalid port"))
        };

        Ok(Port {
            name: port.name,
            port: number(port.port)?,
            protocol: enumerated::<wire::Protocol, _>(port.protocol, field)?,
            publish: if_set(number(port.publish)?),
        })
    }
}

fn addresses(texts: &[String], field: &str) -> Result<BTreeSet<Ipv4Addr>, ValidationError> {
    texts.iter().map(|text| parsed(text, field)).collect()
}

#[cfg(test)]
mod tests {
    use dray_model::spec::{Port, Protocol};

    use super::*;

    #[test]
    fn endpoint_messages_round_trip() {
        let task = Ipv4Addr::new(10, 88, 1, 1);
        let node = Ipv4Addr::new(10, 77, 0, 2);
        let gone = Ipv4Addr::new(10, 88, 1, 2);
        let service = Service {
            address: Some(Ipv4Addr::new(10, 89, 0, 2)),
            tasks: [(
                3,
                ServiceTask {
                    ip: task,
                    ready: true,
                    gone: true,
                    stop_index: 7,
                    floating_ip: Some(task),
                },
            )]
            .into(),
            ports: vec![Port {
                name: "web".into(),
                port: 80,
                protocol: Protocol::Udp,
                publish: Some(81),
            }],
            session_affinity: SessionAffinity::ClientIp,
        };
        let services =
            [("shop".parse().unwrap(), Some(service)), ("old".parse().unwrap(), None)].into();

        let known = CatalogNode { ip: gone, public_key: "key".into(), mtu: 1450 };
        let catalog = CatalogChange {
            is_full: true,
            has_more: true,
            services,
            nodes: Some([(node, known)].into()),
        };

        let position = Some(dray_model::LogPosition {
            cluster: dray_model::ClusterId(1),
            generation: 2,
            leadership: 3,
            index: 4,
        });

        let update = EndpointUpdate {
            index: 7,
            position,
            nodes: [(task, Some(node)), (gone, None)].into(),
            catalog: Some(catalog),
        };

        assert_eq!(
            EndpointUpdate::try_from(internal::EndpointUpdateResponse::from(update.clone())),
            Ok(update)
        );

        let subscription = EndpointSubscription {
            subscribe: [task].into(),
            unsubscribe: [gone].into(),
            seen: position,
            allow_stale: true,
            catalog: true,
        };

        assert_eq!(
            EndpointSubscription::try_from(internal::EndpointSubscriptionRequest::from(
                subscription.clone()
            )),
            Ok(subscription)
        );

        let wrong = internal::EndpointSubscriptionRequest {
            subscribe: vec!["redis-0".into()],
            ..Default::default()
        };
        assert!(
            EndpointSubscription::try_from(wrong).unwrap_err().to_string().contains("subscribe")
        );
    }
}
