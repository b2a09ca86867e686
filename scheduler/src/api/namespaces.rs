//! `NamespaceService`.

use std::collections::BTreeSet;

use dray_api::manifest::Definition;
use dray_api::spec::Message as _;
use dray_model::object::{ObjectSpec, StoredObject, key};
use dray_proto::v1 as wire;
use dray_scheduler_core::{Change, Op, State, quota};
use tonic::Request;
use wire::namespace_service_server::NamespaceService;

use super::error::required;
use super::kind::{Kind, View, created, reads};
use super::objects::stored_as_object;
use super::{Api, WriteOptions};
use crate::cluster::RpcResult;

impl NamespaceService for Api {
    reads! {
        get_namespace(GetNamespaceRequest) -> Namespace,
        list_namespaces(ListNamespacesRequest) -> ListNamespacesResponse,
        watch_namespaces(WatchNamespacesRequest) -> WatchNamespacesResponse in WatchNamespacesStream
    }

    async fn put_namespace(
        &self,
        request: Request<wire::PutNamespaceRequest>,
    ) -> RpcResult<wire::Namespace> {
        let wire::PutNamespaceRequest { namespace, request_id, validate_only } =
            request.into_inner();
        let definition = Definition::Namespace(required(namespace, "namespace")?);
        self.put_object(definition, WriteOptions { request_id, validate_only }).await
    }

    async fn delete_namespace(
        &self,
        request: Request<wire::DeleteNamespaceRequest>,
    ) -> RpcResult<wire::Namespace> {
        let wire::DeleteNamespaceRequest { name, etag, request_id, validate_only } =
            request.into_inner();
        self.delete(&name, &etag, WriteOptions { request_id, validate_only }, |key| {
            Op::DeleteObject { key }
        })
        .await
    }
}

impl Kind for wire::Namespace {
    const IS_NAMESPACED: bool = false;

    stored_as_object!(ObjectSpec::NAMESPACE);

    fn namespace(_: &State, key: &String) -> Option<String> {
        Some(Self::name_of(key))
    }

    fn affected(state: &State, changes: &BTreeSet<&Change>) -> BTreeSet<String> {
        let touched = changes.iter().filter_map(|change| match change {
            Change::Object(key) => key.strip_prefix("namespace/"),
            Change::Workload(name) => Some(name.namespace()),
            Change::Volume(id) => Some(id.task.namespace()),
            Change::Task(id) => Some(id.namespace()),
            Change::Checkpoint(name) => Some(name.namespace()),
            Change::Secret(id) => Some(dray_model::namespace::of(&id.name)),
            Change::Image(reference) => {
                Some(state.images().get(reference)?.charge.as_ref()?.namespace.as_str())
            }
            _ => None,
        });

        touched.map(|name| key(ObjectSpec::NAMESPACE, name)).collect()
    }

    fn render(View { state, .. }: &mut View<'_>, object: &StoredObject) -> wire::Namespace {
        let name = &object.definition.name;
        let footprint = state.namespace_footprint(name);
        let spec = object.definition.spec.as_namespace();
        wire::Namespace {
            metadata: created(object.created_ms),
            spec: spec.map(|spec| spec.clone().write()),
            status: Some(wire::NamespaceStatus {
                workloads: u32::try_from(state.workloads_in(name).count()).unwrap_or(u32::MAX),
                requested: Some(quota::requested(state, name).into()),
                deleting: object.deleting,
                tasks: footprint.tasks,
                objects: footprint.objects(),
                stored_bytes: footprint.bytes,
                artifact_bytes: state.artifact_bytes(name),
                quota_used: spec
                    .map(|spec| quota::used(state, name, &spec.quota))
                    .unwrap_or_default(),
            }),
        }
    }
}
