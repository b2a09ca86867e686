//! What the services of all declarative objects share; see [`dray_model::object`].

use std::collections::BTreeSet;

use dray_api::manifest::Definition;
use dray_proto::v1::apply_result::Result as Applied;
use dray_scheduler_core::Change;
use tonic::{Response, Status};

use super::apply::ApplyOptions;
use super::kind::Kind;
use super::{Api, WriteOptions};
use crate::cluster::RpcResult;

/// Implements all of [`Kind`] but `affected` and `render` for a kind of declarative object.
macro_rules! stored_as_object {
    ($kind:expr) => {
        type Id = String;
        type Record = dray_model::object::StoredObject;

        fn table(state: &State) -> &imbl::OrdMap<String, Self::Record> {
            state.objects()
        }

        fn change(key: &String) -> dray_scheduler_core::Change {
            dray_scheduler_core::Change::Object(key.clone())
        }

        fn not_found(key: String) -> tonic::Status {
            $crate::api::error::refusal_status(dray_scheduler_core::Refusal::UnknownObject { key })
        }

        fn id(name: &str) -> Result<String, tonic::Status> {
            Ok(dray_model::object::key(
                $kind,
                &dray_model::namespace::qualify(name, dray_model::namespace::DEFAULT),
            ))
        }

        fn name_of(key: &String) -> String {
            key.split_once('/').unwrap_or_default().1.into()
        }

        fn is_shown(object: &Self::Record) -> bool {
            object.definition.spec.kind() == $kind
        }

        fn labels<'a>(_: &'a State, object: &'a Self::Record) -> &'a dray_model::spec::Labels {
            &object.definition.labels
        }
    };
}
pub(super) use stored_as_object;

/// Returns the keys of the changed objects of one kind.
pub(super) fn changed(kind: &str, changes: &BTreeSet<&Change>) -> BTreeSet<String> {
    let keys = changes
        .iter()
        .filter_map(|change| if let Change::Object(key) = change { Some(key) } else { None });
    keys.filter(|key| key.split('/').next() == Some(kind)).cloned().collect()
}

impl Api {
    /// Creates or updates a declarative object, and returns it.
    pub(super) async fn put_object<K: Kind>(
        &self,
        definition: Definition,
        write: WriteOptions,
    ) -> RpcResult<K> {
        match self.apply_one(definition, ApplyOptions { write, ..Default::default() }).await? {
            (state, Applied::Object(object)) => {
                self.written(&state, &K::id(&object.name)?).map(Response::new)
            }
            _ => Err(Status::internal("an object was applied as another kind")),
        }
    }
}
