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
        // The state no longer says which namespace a removed image has counted against, so all
        // namespaces are affected.
        if changes.iter().any(|change| is_image_removal(state, change)) {
            let namespaces = state.objects().iter().filter(|(_, object)| Self::is_shown(object));
            let mut keys: BTreeSet<String> = namespaces.map(|(key, _)| key.clone()).collect();
            // A namespace that was deleted is no longer in the state, but is affected too.
            keys.extend(super::objects::changed(ObjectSpec::NAMESPACE, changes));
            return keys;
        }

        // A namespace's status counts what it contains, so a change to any of that affects it.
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

fn is_image_removal(state: &State, change: &Change) -> bool {
    matches!(change, Change::Image(reference) if !state.images().contains_key(reference))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removal_of_an_image_affects_the_existing_and_the_deleted_namespaces() {
        let state = State::new("10.88.0.0/16".parse().unwrap());
        let image = Change::Image("app:1".into());
        let namespace = Change::Object("namespace/deleted".into());

        let affected = wire::Namespace::affected(&state, &[&image, &namespace].into());

        assert_eq!(Vec::from_iter(affected), ["namespace/default", "namespace/deleted"]);
    }
}
