//! The cluster's declarative objects, and what each namespace contains.

use super::State;
use crate::outcome::Change;
use dray_model::namespace::{self, NamespaceSpec};
use dray_model::object::{ObjectDefinition, ObjectSpec, StoredObject, key};
use dray_model::spec::Labels;
use dray_model::{Volume, Workload};
use imbl::OrdMap;

/// Returns the objects of an empty cluster.
pub(super) fn initial() -> OrdMap<String, StoredObject> {
    let spec = ObjectSpec::Namespace(NamespaceSpec::default());
    let definition = ObjectDefinition { name: namespace::DEFAULT.into(), labels: Labels::new(), spec };
    OrdMap::unit(definition.key(), StoredObject::new(definition, 0))
}

impl State {
    /// Returns the declarative objects of all kinds, keyed by `KIND/NAME`.
    pub fn objects(&self) -> &OrdMap<String, StoredObject> {
        &self.tables.objects
    }

    pub fn namespace(&self, name: &str) -> Option<&StoredObject> {
        self.objects().get(&key(ObjectSpec::NAMESPACE, name))
    }

    /// Returns the workloads in a namespace.
    pub fn workloads_in<'a>(&'a self, namespace: &'a str) -> impl Iterator<Item = &'a Workload> {
        self.workloads().values().filter(move |workload| workload.name.namespace() == namespace)
    }

    /// Returns the volumes in a namespace.
    pub fn volumes_in<'a>(&'a self, namespace: &'a str) -> impl Iterator<Item = &'a Volume> {
        self.volumes().records().values().filter(move |volume| volume.id.task.namespace() == namespace)
    }

    pub(crate) fn put_object(&mut self, object: StoredObject) {
        let key = object.definition.key();
        self.changes.push(Change::Object(key.clone()));
        self.tables.objects.insert(key, object);
    }

    pub(crate) fn remove_object(&mut self, key: &str) {
        self.tables.objects.remove(key);
        self.changes.push(Change::Object(key.into()));
    }
}
