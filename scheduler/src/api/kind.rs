//! What every kind of object supports: get, list and wait, and writes that return the object.
//!
//! A kind implements [`Kind`] in its own file, and gets its read calls from [`reads!`]. Objects are
//! rendered from a snapshot of the state, so a reader never holds the lock that Raft needs.

mod selection;
mod wait;

use std::collections::BTreeSet;
use std::fmt::Display;
use std::str::FromStr;
use std::time::Duration;

use dray_api::Object;
use dray_model::selector::Labels;
use dray_model::{Condition, namespace};
use dray_proto::status::Reason;
use dray_proto::time::from_ms;
use dray_proto::v1 as wire;
use dray_scheduler_core::place::waiting::PendingReasons;
use dray_scheduler_core::{Change, Op, State};
use imbl::OrdMap;
pub(super) use selection::Selection;
use tonic::{Response, Status};
pub(super) use wait::WAIT_TIMEOUT_DEFAULT;

use super::error::parse_field;
use super::{Api, WriteOptions};
use crate::cluster::RpcResult;

/// As in kubectl's `--chunk-size`.
pub(super) const PAGE_SIZE_DEFAULT: u32 = 500;
/// Ten times the default. Listing 50,000 tasks is then only a quarter faster (docs/measured.md), so
/// more would gain little.
pub(super) const PAGE_SIZE_MAX: u32 = 5000;
/// A page ends once it has this size, so that it fits the 4 MiB that gRPC clients accept by
/// default.
pub(super) const PAGE_BYTES_MAX: usize = 2 << 20;
/// A tenant can leave the page of each open call unread. With `TENANT_CALLS_MAX` calls, that is
/// 32 MiB.
const TENANT_PAGE_BYTES_MAX: usize = 128 << 10;
/// How often an object is rendered again if it can change without a log entry. Looks immediate to a
/// person, and less would cost each watcher more CPU time.
pub(super) const RECHECK_INTERVAL: Duration = Duration::from_millis(100);

pub(super) static NO_LABELS: Labels = Labels::new();

/// A field that a filter can select by: its name, and how to read it.
pub(super) type Field<K> = (&'static str, fn(&<K as Kind>::Record) -> String);

/// A kind of object, implemented by its API message.
pub(super) trait Kind: Object + Send + Sync {
    type Id: Ord + Clone + Display + FromStr<Err: Display> + Send + Sync + 'static;
    /// The object as it is stored in the cluster state.
    type Record: Sync + 'static;

    /// The fields that a filter can select by, besides `name` and `namespace`.
    const FIELDS: &[Field<Self>] = &[];

    /// Whether the kind's objects are in namespaces.
    const IS_NAMESPACED: bool = true;

    /// Whether objects never change, and expire without a change. A watch then remembers nothing
    /// about them.
    const IS_APPEND_ONLY: bool = false;

    fn table(state: &State) -> &OrdMap<Self::Id, Self::Record>;

    /// Returns the change that the state machine reports for the object, which also identifies its
    /// etag.
    fn change(id: &Self::Id) -> Change;

    /// Returns the objects whose message may differ after `changes`.
    fn affected(state: &State, changes: &BTreeSet<&Change>) -> BTreeSet<Self::Id>;

    /// Converts a record to its message. The caller adds the name, labels and etag.
    fn render<'a>(view: &mut View<'a>, record: &'a Self::Record) -> Self;

    fn not_found(id: Self::Id) -> Status;

    fn id(name: &str) -> Result<Self::Id, Status> {
        parse_field(name, "name")
    }

    fn name_of(id: &Self::Id) -> String {
        id.to_string()
    }

    /// Returns the namespace of an object of a namespaced kind, or `None` if it concerns all of
    /// them.
    fn namespace(_: &State, id: &Self::Id) -> Option<String> {
        Some(namespace::of(&Self::name_of(id)).into())
    }

    /// Whether a record of the table is an object of this kind.
    fn is_shown(_: &Self::Record) -> bool {
        true
    }

    fn labels<'a>(_: &'a State, _: &'a Self::Record) -> &'a Labels {
        &NO_LABELS
    }

    /// Whether the object's message can change after the given time without being
    /// [`Kind::affected`].
    fn is_volatile(_: &State, _: &Self::Record, _since_ms: u64) -> bool {
        false
    }

    /// Adds what only nodes or the leader know. Watches don't.
    fn enrich(_: &Api, _: &mut [Self]) -> impl Future<Output = ()> + Send {
        async {}
    }
}

/// Renders objects from one snapshot of the cluster state.
pub(super) struct View<'a> {
    pub(super) api: &'a Api,
    pub(super) state: &'a State,
    pub(super) now_ms: u64,
    pub(super) reasons: PendingReasons<'a>,
}

impl<'a> View<'a> {
    pub(super) fn new(api: &'a Api, state: &'a State) -> View<'a> {
        View {
            api,
            state,
            now_ms: api.cluster.handle().now_ms(state),
            reasons: PendingReasons::new(state),
        }
    }

    pub(super) fn find<K: Kind>(&mut self, id: &K::Id) -> Option<K> {
        let record = K::table(self.state).get(id).filter(|record| K::is_shown(record))?;
        Some(self.render(id, record))
    }

    pub(super) fn render<K: Kind>(&mut self, id: &K::Id, record: &'a K::Record) -> K {
        let mut object = K::render(self, record);
        let metadata = object.metadata_mut();
        metadata.name = K::name_of(id);

        let within = if K::IS_NAMESPACED { K::namespace(self.state, id) } else { None };
        metadata.namespace = within.filter(|name| name != namespace::DEFAULT).unwrap_or_default();
        metadata.labels.clone_from(K::labels(self.state, record));
        metadata.etag = self.state.etag(&K::change(id)).unwrap_or_default();

        object
    }
}

/// One page of a list, the next page's token, and the log index at which the page was read.
type Page<K> = (Vec<K>, String, u64);

impl Api {
    pub(super) fn find<K: Kind>(&self, state: &State, id: &K::Id) -> Option<K> {
        View::new(self, state).find(id)
    }

    pub(super) async fn get<K: Kind>(&self, name: &str) -> RpcResult<K> {
        let id = K::id(name)?;
        let state = self.snapshot().await?;
        self.check_visible::<K>(&state, &id)?;

        let turn = self.wait_for_turn().await;
        let mut found = self.find(&state, &id).ok_or_else(|| K::not_found(id))?;
        drop((state, turn));
        K::enrich(self, std::slice::from_mut(&mut found)).await;

        Ok(Response::new(found))
    }

    fn check_visible<K: Kind>(&self, state: &State, id: &K::Id) -> Result<(), Status> {
        let Some(caller) = self.caller.as_ref().filter(|caller| caller.is_restricted()) else {
            return Ok(());
        };
        caller.require_access_to(&K::change(id).to_string(), K::namespace(state, id).as_deref())
    }

    /// Returns one page of the selected objects. A `size` of zero means the default, and `token`
    /// comes from the previous page. The returned token is empty on the last page.
    pub(super) async fn list<K: Kind>(
        &self,
        selection: Selection<K>,
        size: u32,
        token: &str,
        allow_stale: bool,
    ) -> Result<Page<K>, Status> {
        let after_id = selection.parse_token(token)?;
        let size = if size == 0 { PAGE_SIZE_DEFAULT } else { size.min(PAGE_SIZE_MAX) };
        let state = if allow_stale { self.stale_snapshot() } else { self.snapshot().await? };

        // Rendering counts against the caller's share of this scheduler's time, until `turn` is
        // dropped.
        let turn = self.wait_for_turn().await;
        let (mut items, next_token) = self.render_page(&selection, &state, after_id, size as usize);
        drop(turn);
        // `enrich` adds what only the nodes or the leader know. A stale read doesn't ask them.
        if !allow_stale {
            K::enrich(self, &mut items).await;
        }

        Ok((items, next_token, state.applied()))
    }

    /// Renders up to `size` selected objects after `after_id`, or fewer if they are large. Also
    /// returns the next page's token, which is empty if no object is left.
    fn render_page<K: Kind>(
        &self,
        selection: &Selection<K>,
        state: &State,
        after_id: Option<K::Id>,
        size: usize,
    ) -> (Vec<K>, String) {
        let bytes_max = if self.is_tenant() { TENANT_PAGE_BYTES_MAX } else { PAGE_BYTES_MAX };
        let mut view = View::new(self, state);
        let mut items = Vec::new();
        let mut bytes = 0;
        let mut last_id: Option<&K::Id> = None;

        for (id, record) in selection.records(state, after_id) {
            let is_full = items.len() >= size || bytes >= bytes_max;
            if is_full && let Some(last_id) = last_id {
                return (items, selection.token(&last_id.to_string()));
            }

            let object: K = view.render(id, record);
            bytes += object.encoded_len();
            items.push(object);
            last_id = Some(id);
        }

        (items, String::new())
    }

    /// Writes to one object, provided that it has `etag` if that is set. Returns the object
    /// afterwards.
    pub(super) async fn update<K: Kind>(
        &self,
        name: &str,
        etag: &str,
        options: WriteOptions,
        op: impl FnOnce(K::Id) -> Op,
    ) -> RpcResult<K> {
        let id = K::id(name)?;
        let (state, _) =
            self.write(if_match(K::change(&id), etag, op(id.clone())), options).await?;
        self.written(&state, &id).map(Response::new)
    }

    /// Like [`Api::update`], for a write that may remove the object. Then returns it as it was
    /// before.
    pub(super) async fn delete<K: Kind>(
        &self,
        name: &str,
        etag: &str,
        options: WriteOptions,
        op: impl FnOnce(K::Id) -> Op,
    ) -> RpcResult<K> {
        let id = K::id(name)?;
        let before = self.find(&self.snapshot().await?, &id);
        let (state, _) =
            self.write(if_match(K::change(&id), etag, op(id.clone())), options).await?;
        // On a retried request, the object is already deleted.
        Ok(Response::new(self.find(&state, &id).or(before).unwrap_or_else(|| K::named(name))))
    }

    /// Returns an object that was just written.
    pub(super) fn written<K: Kind>(&self, state: &State, id: &K::Id) -> Result<K, Status> {
        let gone =
            || format!("the request succeeded, but {} was deleted right afterwards", K::change(id));
        self.find(state, id).ok_or_else(|| Reason::Conflict.status(gone()))
    }
}

/// Makes an operation conditional on an object's etag, unless `etag` is empty.
pub(super) fn if_match(object: Change, etag: &str, op: Op) -> Op {
    if etag.is_empty() { op } else { Op::IfMatch { object, etag: etag.into(), op: Box::new(op) } }
}

/// Returns the metadata that [`Kind::render`] sets.
pub(super) fn created(at_ms: u64) -> Option<wire::Metadata> {
    Some(wire::Metadata { created_at: from_ms(at_ms), ..Default::default() })
}

pub(super) fn render_conditions(conditions: Vec<Condition>) -> Vec<wire::Condition> {
    conditions.into_iter().map(render_condition).collect()
}

pub(super) fn render_condition(condition: Condition) -> wire::Condition {
    let Condition { kind, status, failed, reason, message } = condition;
    wire::Condition { r#type: kind.into(), status, failed, reason: reason.into(), message }
}

/// Returns an optional name, or the empty string.
pub(super) fn text(name: Option<&impl Display>) -> String {
    name.map(ToString::to_string).unwrap_or_default()
}

/// Converts a value to a protobuf enum, and returns it as JSON spells it, such as `backOff`.
macro_rules! spelled {
    ($enum:ident, $value:expr) => {
        dray_api::json::enum_value(
            concat!("dray.v1.", stringify!($enum)),
            wire::$enum::from($value).into(),
        )
    };
}
pub(super) use spelled;

/// Implements [`Kind::affected`] for a kind that depends on no other object.
macro_rules! own_changes {
    ($variant:ident) => {
        fn affected(
            _: &State,
            changes: &std::collections::BTreeSet<&Change>,
        ) -> std::collections::BTreeSet<Self::Id> {
            changes
                .iter()
                .filter_map(|change| {
                    if let Change::$variant(id) = change { Some(id.to_owned()) } else { None }
                })
                .collect()
        }
    };
}
pub(super) use own_changes;

/// Defines the calls that read a kind, inside the `impl` of its gRPC service.
macro_rules! reads {
    (
        $get:ident($Get:ident) -> $kind:ident,
        $list:ident($List:ident) -> $Page:ident,
        $watch:ident($Watch:ident) -> $Message:ident in $Stream:ident
        $(, $wait:ident($Wait:ident) = $default:literal)?
    ) => {
        type $Stream = $crate::api::stream::ResponseStream<wire::$Message>;

        async fn $get(
            &self,
            request: tonic::Request<wire::$Get>,
        ) -> $crate::cluster::RpcResult<wire::$kind> {
            self.get(&request.into_inner().name).await
        }

        async fn $list(
            &self,
            request: tonic::Request<wire::$List>,
        ) -> $crate::cluster::RpcResult<wire::$Page> {
            let request = request.into_inner();
            let selection =
                $crate::api::kind::Selection::parse(&request.label_selector, &request.filter)?
                    .restrict(self)?;
            let page =
                self.list(selection, request.page_size, &request.page_token, request.allow_stale);
            let (items, next_page_token, index) = page.await?;
            Ok(tonic::Response::new(wire::$Page { items, next_page_token, index }))
        }

        async fn $watch(
            &self,
            request: tonic::Request<wire::$Watch>,
        ) -> $crate::cluster::RpcResult<Self::$Stream> {
            let request = request.into_inner();
            let selection =
                $crate::api::kind::Selection::parse(&request.label_selector, &request.filter)?
                    .restrict(self)?;
            let message = |event: wire::WatchEventType, object, index| wire::$Message {
                r#type: event.into(),
                object,
                index,
            };
            self.watch(selection, request.after_index, message).await
        }

        $(async fn $wait(
            &self,
            request: tonic::Request<wire::$Wait>,
        ) -> $crate::cluster::RpcResult<wire::$kind> {
            let request = request.into_inner();
            let condition =
                if request.condition.is_empty() { $default } else { &request.condition };
            self.wait(&request.name, condition, request.timeout, |_, condition| condition.into())
                .await
        })?
    };
}
pub(super) use reads;
