//! Selects the objects of a list or a watch, by their labels, their fields and the caller's
//! namespaces. A page token is valid only for its selection.

use std::collections::BTreeSet;
use std::marker::PhantomData;
use std::ops::Bound::{Excluded, Unbounded};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use dray_model::selector::Selector;
use dray_scheduler_core::State;
use dray_scheduler_core::hash::digest;
use tonic::Status;

use super::Kind;
use crate::access::auth::denied;
use crate::api::Api;
use crate::api::error::{invalid, parse_field};

/// Every requirement is checked against every object. A person writes far fewer.
const SELECTOR_KEYS_MAX: usize = 32;
/// Enough to name all workloads of one `Apply`.
const SELECTOR_VALUES_MAX: usize = dray_api::manifest::DOCUMENTS_MAX;
/// Fits [`SELECTOR_VALUES_MAX`] values of 63 bytes twice over.
const SELECTOR_BYTES_MAX: usize = 128 << 10;
const NAMESPACE: &str = "namespace";

/// The objects that a list or a watch is restricted to.
pub(in crate::api) struct Selection<K> {
    labels: Selector,
    /// The filter's requirements for `namespace`.
    namespaces: Selector,
    /// The filter's other requirements.
    filter: Selector,
    /// The only namespaces that the caller may see.
    visible: Option<BTreeSet<String>>,
    kind: PhantomData<K>,
}

impl<K: Kind> Selection<K> {
    pub(in crate::api) fn parse(labels: &str, filter: &str) -> Result<Selection<K>, Status> {
        let labels = parse_selector(labels, "label_selector")?;
        let filter = parse_selector(filter, "filter")?;
        let own = ["name"].into_iter().chain(K::IS_NAMESPACED.then_some(NAMESPACE));
        let known: Vec<&str> = own.chain(K::FIELDS.iter().map(|(name, _)| *name)).collect();
        if let Some(unknown) = filter.keys().find(|key| !known.contains(key)) {
            return Err(invalid(
                "filter",
                format!("unknown field {unknown:?}; the fields are {}", known.join(", ")),
            ));
        }

        let (namespaces, filter) = filter.partition(NAMESPACE);
        Ok(Selection { labels, namespaces, filter, visible: None, kind: PhantomData })
    }

    /// Hides what the caller may not see. Asking only for such namespaces is an error, and not an
    /// empty list.
    pub(in crate::api) fn restrict(self, api: &Api) -> Result<Selection<K>, Status> {
        let visible = api.visible_namespaces();
        if visible
            .as_ref()
            .is_some_and(|own| !own.iter().any(|name| self.namespaces.admits(NAMESPACE, name)))
        {
            let user = api.user().unwrap_or_default();
            let own = Vec::from_iter(visible.unwrap_or_default());
            return Err(denied(format!(
                "user {user} may not list {}; the user's namespaces are: {}",
                self.namespaces,
                own.join(", ")
            )));
        }

        Ok(Selection { visible, ..self })
    }

    pub(in crate::api) fn selects(&self, state: &State, id: &K::Id, record: &K::Record) -> bool {
        K::is_shown(record)
            && (self.visible.is_none() || K::namespace(state, id).is_some())
            && self.admits_namespace(state, id)
            && self.filter.selects_by(|key| field_value::<K>(id, record, key))
            && self.labels.selects(K::labels(state, record))
    }

    /// Whether an object of this name could be selected.
    pub(in crate::api) fn admits_name(&self, state: &State, id: &K::Id) -> bool {
        self.filter.admits("name", &K::name_of(id)) && self.admits_namespace(state, id)
    }

    fn admits_namespace(&self, state: &State, id: &K::Id) -> bool {
        let is_unrestricted = self.namespaces.keys().next().is_none() && self.visible.is_none();
        if is_unrestricted {
            return true;
        }

        let Some(name) = K::namespace(state, id) else { return true };
        self.namespaces.admits(NAMESPACE, &name)
            && self.visible.as_ref().is_none_or(|own| own.contains(&name))
    }

    /// Iterates over the selected records, starting after the given one.
    pub(in crate::api) fn records<'a>(
        &self,
        state: &'a State,
        after: Option<K::Id>,
    ) -> impl Iterator<Item = (&'a K::Id, &'a K::Record)> {
        let all = K::table(state).range((after.map_or(Unbounded, Excluded), Unbounded));
        all.filter(|(id, record)| self.selects(state, id, record))
    }

    /// Returns the token of the page after `last`. Its checksum ties it to this kind and selection.
    pub(super) fn token(&self, last: &str) -> String {
        let checksum =
            digest(format!("{}\0{}\0{}\0{last}", K::NAME, self.labels, self.filter).as_bytes());
        BASE64.encode([&checksum.to_le_bytes(), last.as_bytes()].concat())
    }

    /// Returns the last object of the page before the one with this token.
    pub(super) fn parse_token(&self, token: &str) -> Result<Option<K::Id>, Status> {
        if token.is_empty() {
            return Ok(None);
        }

        let last = BASE64
            .decode(token)
            .ok()
            .and_then(|bytes| String::from_utf8(bytes.get(8..)?.to_vec()).ok());
        let id = last.filter(|last| self.token(last) == token).and_then(|last| last.parse().ok());
        id.map(Some).ok_or_else(|| {
            invalid("page_token", "is not a token of this list with these selectors")
        })
    }
}

/// Reads a field that a filter selects by. The only one that isn't in [`Kind::FIELDS`] is the name.
/// An empty field counts as absent.
fn field_value<K: Kind>(id: &K::Id, record: &K::Record, key: &str) -> Option<String> {
    let value = match K::FIELDS.iter().find(|(name, _)| *name == key) {
        Some((_, read)) => read(record),
        None => K::name_of(id),
    };
    if value.is_empty() { None } else { Some(value) }
}

/// Parses a selector that is small enough to be matched against every object.
fn parse_selector(text: &str, field: &str) -> Result<Selector, Status> {
    let is_short =
        text.len() <= SELECTOR_BYTES_MAX && text.matches(',').count() < SELECTOR_VALUES_MAX;
    let selector = is_short.then(|| parse_field::<Selector>(text, field)).transpose()?;
    selector.filter(|selector| selector.keys().count() <= SELECTOR_KEYS_MAX).ok_or_else(|| {
        invalid(
            field,
            format!(
                "must have at most {SELECTOR_KEYS_MAX} requirements and {SELECTOR_VALUES_MAX} \
                 short values"
            ),
        )
    })
}

#[cfg(test)]
mod tests {
    use dray_proto::v1 as wire;

    use super::*;

    #[test]
    fn page_token_is_tied_to_its_list() {
        let tasks = |filter| Selection::<wire::Task>::parse("", filter).unwrap();
        let token = tasks("node=a").token("db-7");
        assert_eq!(tasks("node=a").parse_token(&token).unwrap(), Some("db-7".parse().unwrap()));
        assert!(tasks("node=b").parse_token(&token).is_err());
        assert!(
            Selection::<wire::Volume>::parse("", "node=a").unwrap().parse_token(&token).is_err()
        );

        for forged in ["x", "AAAA", &token[1..], &format!("{token}A")] {
            assert!(tasks("node=a").parse_token(forged).is_err(), "{forged}");
        }
    }

    #[test]
    fn unknown_filter_field_lists_the_known_ones() {
        let error = Selection::<wire::Task>::parse("", "host=a").map(drop).unwrap_err();
        assert_eq!(
            error.message(),
            "filter: unknown field \"host\"; the fields are name, namespace, workload, node, phase"
        );
    }
}
