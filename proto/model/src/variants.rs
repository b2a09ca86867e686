//! Deserializers for the few enums that a newer agent may report without a new protocol version.
//! They drop the variants that this release doesn't know. The enums must have only unit variants.

use std::collections::BTreeSet;

use serde::de::{DeserializeOwned, IntoDeserializer, value};
use serde::{Deserialize, Deserializer};

pub(crate) fn known_set<'de, D, T>(deserializer: D) -> Result<BTreeSet<T>, D::Error>
where
    D: Deserializer<'de>,
    T: DeserializeOwned + Ord,
{
    let names = Vec::<String>::deserialize(deserializer)?;
    Ok(names.into_iter().filter_map(parse).collect())
}

pub(crate) fn known_option<'de, D, T>(deserializer: D) -> Result<Option<T>, D::Error>
where
    D: Deserializer<'de>,
    T: DeserializeOwned,
{
    Ok(Option::<String>::deserialize(deserializer)?.and_then(parse))
}

fn parse<T: DeserializeOwned>(name: String) -> Option<T> {
    let parsed: Result<T, value::Error> = T::deserialize(name.into_deserializer());
    parsed.ok()
}
