//! The cluster's declarative objects, and what each namespace contains.

use dray_model::namespace::{self, NamespaceSpec};
use dray_model::object::ip_pool::IpPoolSpec;
use dray_model::object::user::{FIRST_ADMIN, ROOT, Role, UserSpec};
use dray_model::object::{ObjectDefinition, ObjectSpec, StoredObject, key};
use dray_model::peer::Peer;
use dray_model::policy::NamespacePolicy;
use dray_model::spec::{Labels, NetworkPolicy, WorkloadSpec};
use dray_model::{Volume, Workload};
use imbl::OrdMap;

use super::{Claim, State};
use crate::outcome::Change;

/// Returns the objects of an empty cluster.
pub(super) fn initial() -> OrdMap<String, StoredObject> {
    let open = NamespaceSpec { policy: NamespacePolicy::permissive(), ..Default::default() };
    let specs = [
        (namespace::DEFAULT, ObjectSpec::Namespace(open)),
        (FIRST_ADMIN, ObjectSpec::User(UserSpec::admin())),
    ];

    let mut objects = OrdMap::new();
    for (name, spec) in specs {
        let definition = ObjectDefinition { name: name.into(), labels: Labels::new(), spec };
        objects.insert(definition.key(), StoredObject::new(definition, 0));
    }
    objects
}

impl State {
    /// Returns the declarative objects of all kinds, keyed by `KIND/NAME`.
    pub fn objects(&self) -> &OrdMap<String, StoredObject> {
        &self.tables.objects
    }

    pub fn namespace(&self, name: &str) -> Option<&StoredObject> {
        self.objects().get(&key(ObjectSpec::NAMESPACE, name))
    }

    pub fn namespace_spec(&self, name: &str) -> Option<&NamespaceSpec> {
        self.namespace(name)?.definition.spec.as_namespace()
    }

    /// Returns the network policy of a workload in `namespace`.
    pub(crate) fn network_policy(&self, namespace: &str, spec: &WorkloadSpec) -> NetworkPolicy {
        spec.network(
            self.is_namespace_isolated(namespace).then(|| Peer::Namespace(namespace.into())),
        )
    }

    fn is_namespace_isolated(&self, name: &str) -> bool {
        self.namespace_spec(name).is_some_and(|spec| spec.isolated)
    }

    /// Whether policies bind the author of the current command. They do if that user no longer
    /// exists.
    pub(crate) fn is_tenant_acting(&self) -> bool {
        let Some(name) = self.user().filter(|name| *name != ROOT) else { return false };
        let user = self.user_named(name).and_then(|user| user.definition.spec.as_user());
        user.is_none_or(UserSpec::is_tenant)
    }

    /// Whether a tenant may change the workloads of a namespace.
    pub fn has_tenant_operator(&self, namespace: &str) -> bool {
        let mut users =
            self.objects().values().filter_map(|object| object.definition.spec.as_user());
        users.any(|user| user.is_tenant() && user.grants(Role::Operator, Some(namespace)))
    }

    pub fn user_named(&self, name: &str) -> Option<&StoredObject> {
        self.objects().get(&key(ObjectSpec::USER, name))
    }

    /// Returns the pools of floating IPs, with their names.
    pub fn ip_pools(&self) -> impl Iterator<Item = (&str, &IpPoolSpec)> {
        let pools = self
            .objects()
            .range(key(ObjectSpec::IP_POOL, "")..)
            .map(|(_, object)| &object.definition);
        pools.map_while(|pool| Some((pool.name.as_str(), pool.spec.as_ip_pool()?)))
    }

    /// Returns the workloads in a namespace.
    pub fn workloads_in<'a>(&'a self, namespace: &'a str) -> impl Iterator<Item = &'a Workload> {
        self.claimants(&Claim::Namespace(namespace.into()))
    }

    /// Returns the volumes in a namespace.
    pub fn volumes_in<'a>(&'a self, namespace: &'a str) -> impl Iterator<Item = &'a Volume> {
        self.volumes()
            .records()
            .values()
            .filter(move |volume| volume.id.task.namespace() == namespace)
    }

    pub(crate) fn put_object(&mut self, object: StoredObject) {
        if let Some(spec) = object.definition.spec.as_namespace() {
            self.affected.all |=
                spec.isolated != self.is_namespace_isolated(&object.definition.name);
        }

        let key = object.definition.key();
        self.changes.push(Change::Object(key.clone()));
        self.tables.objects.insert(key, object);
    }

    pub(crate) fn remove_object(&mut self, key: &str) {
        self.tables.objects.remove(key);
        self.changes.push(Change::Object(key.into()));
    }
}
