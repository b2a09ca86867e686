//! What all kinds of objects have in common.

use std::collections::BTreeMap;

use dray_proto::time::WireTime;
use dray_proto::v1 as wire;

static NO_METADATA: wire::Metadata = wire::Metadata {
    name: String::new(),
    namespace: String::new(),
    labels: BTreeMap::new(),
    etag: String::new(),
    created_at: None,
};

/// An object of the API, which can be fetched, listed and watched.
pub trait Object: prost::Name + Clone + Default + PartialEq + 'static {
    fn metadata(&self) -> &wire::Metadata;

    fn metadata_mut(&mut self) -> &mut wire::Metadata;

    /// The object's conditions. Empty if its kind has none.
    fn conditions(&self) -> &[wire::Condition];

    fn name(&self) -> &str {
        &self.metadata().name
    }

    /// When the object was created, in Unix milliseconds.
    fn created_ms(&self) -> u64 {
        self.metadata().created_at.ms()
    }

    fn condition(&self, kind: &str) -> Option<&wire::Condition> {
        self.conditions().iter().find(|condition| condition.r#type.eq_ignore_ascii_case(kind))
    }

    /// Creates an object that has nothing but a name.
    fn named(name: impl Into<String>) -> Self {
        let mut object = Self::default();
        object.metadata_mut().name = name.into();
        object
    }

    /// Like [`Object::named`], but writing the result fails if the object exists.
    fn named_if_absent(name: impl Into<String>) -> Self {
        let mut object = Self::named(name);
        object.metadata_mut().etag = crate::ABSENT_ETAG.into();
        object
    }
}

macro_rules! object {
    ($kind:ident, $conditions:ident, $($calls:tt)+) => {
        impl Object for wire::$kind {
            fn metadata(&self) -> &wire::Metadata {
                self.metadata.as_ref().unwrap_or(&NO_METADATA)
            }

            fn metadata_mut(&mut self) -> &mut wire::Metadata {
                self.metadata.get_or_insert_default()
            }

            fn conditions(&self) -> &[wire::Condition] {
                object!(@ self $conditions)
            }
        }
    };
    (@ $self:ident none) => { &[] };
    (@ $self:ident object) => { &$self.conditions };
    (@ $self:ident status) => { $self.status.as_ref().map_or(&[], |status| &status.conditions) };
}

dray_proto::for_each_kind!(object);
