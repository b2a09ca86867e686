//! `IpPoolService`.

use std::collections::BTreeSet;

use dray_api::manifest::Definition;
use dray_api::spec::Message as _;
use dray_model::object::{ObjectSpec, StoredObject, key};
use dray_proto::v1 as wire;
use dray_scheduler_core::{Change, Op, State, floating_ips};
use tonic::Request;
use wire::ip_pool_service_server::IpPoolService;

use super::error::required;
use super::kind::{Kind, View, created, reads};
use super::objects::stored_as_object;
use super::{Api, WriteOptions};
use crate::cluster::RpcResult;

impl IpPoolService for Api {
    reads! {
        get_ip_pool(GetIpPoolRequest) -> IpPool,
        list_ip_pools(ListIpPoolsRequest) -> ListIpPoolsResponse,
        watch_ip_pools(WatchIpPoolsRequest) -> WatchIpPoolsResponse in WatchIpPoolsStream
    }

    async fn put_ip_pool(
        &self,
        request: Request<wire::PutIpPoolRequest>,
    ) -> RpcResult<wire::IpPool> {
        let wire::PutIpPoolRequest { ip_pool, request_id, validate_only } = request.into_inner();
        let definition = Definition::IpPool(required(ip_pool, "ip_pool")?);
        self.put_object(definition, WriteOptions { request_id, validate_only }).await
    }

    async fn delete_ip_pool(
        &self,
        request: Request<wire::DeleteIpPoolRequest>,
    ) -> RpcResult<wire::IpPool> {
        let wire::DeleteIpPoolRequest { name, etag, request_id, validate_only } =
            request.into_inner();
        self.delete(&name, &etag, WriteOptions { request_id, validate_only }, |key| {
            Op::DeleteObject { key }
        })
        .await
    }
}

impl Kind for wire::IpPool {
    const IS_NAMESPACED: bool = false;

    stored_as_object!(ObjectSpec::IP_POOL);

    fn affected(state: &State, changes: &BTreeSet<&Change>) -> BTreeSet<String> {
        let mut pools = super::objects::changed(ObjectSpec::IP_POOL, changes);
        if changes.iter().any(|change| matches!(change, Change::Task(_) | Change::Node(_))) {
            pools.extend(state.ip_pools().map(|(name, _)| key(ObjectSpec::IP_POOL, name)));
        }
        pools
    }

    fn render(View { state, .. }: &mut View<'_>, object: &StoredObject) -> wire::IpPool {
        let spec = object.definition.spec.as_ip_pool().cloned().unwrap_or_default();
        let count = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
        let held =
            floating_ips::holders(state).into_iter().filter(|(address, _)| spec.contains(*address));
        let nodes_on_network =
            state.nodes().values().filter(|node| node.info.capabilities.is_on(spec.network));

        let status = wire::IpPoolStatus {
            size: count(spec.hosts().count()),
            nodes: count(nodes_on_network.count()),
            tasks: held.map(|(address, task)| (address.to_string(), task.to_string())).collect(),
        };

        wire::IpPool {
            metadata: created(object.created_ms),
            spec: Some(spec.write()),
            status: Some(status),
        }
    }
}
