//! The API object kinds, one per file.
//!
//! To add a kind, implement [`ApiObject`] for its API message in a new file, and add the message to
//! `kinds!` below. All generic commands (`get`, `describe`, `delete`, the debug bundle) are driven
//! by that implementation. `-o json` needs no code: it prints the message.

/// Builds [`KindInfo::delete`] from a client's method and its request. `$option` names a further
/// field of [`Deletion`] that the request has.
macro_rules! deletion {
    ($client:ident::$method:ident($request:ident $(, $option:ident)?)) => {
        Some(|channel, super::Deletion { name, request_id, validate_only, $($option,)? .. }| {
            let etag = String::new();
            let request = wire::$request { name, etag, request_id, validate_only, $($option)? };
            let deleted = async { $client::new(channel).$method(request).await };
            Box::pin(async { Ok(deleted.await?.map(|one| one.name().to_owned())) })
        })
    };
}

mod backup_schedule;
mod checkpoint;
mod event;
mod image;
mod ingress;
mod ip_pool;
mod migration;
mod namespace;
mod node;
mod secret;
mod target;
mod task;
mod user;
mod volume;
mod workload;

use std::ops::{Deref, DerefMut};
use std::pin::Pin;

pub(crate) use checkpoint::checkpoint_stats;
use dray_api::json::Json;
pub(crate) use dray_api::summary::workload::is_job;
use dray_client::{CallError, Channel, Client, Selection, Watch, WatchEvent};
use dray_model::namespace::{DEFAULT, qualify};
use dray_proto::v1 as wire;
pub(crate) use node::cpu;
use serde::{Serialize, Serializer};
pub(crate) use target::{
    ObjectSelection, Operand, TaskOrWorkload, bare_name, known_kinds, named_tasks, only_task,
};
pub(crate) use task::{is_running, status as task_status, status_message, tasks_of};
use tonic::{Response, Status};
pub(crate) use user::{TOKEN_COLUMNS, token_cells, token_expiry, tokens};
pub(crate) use workload::{runs_table, status as workload_status};

use crate::output::Scope;

/// The result of a gRPC call to a scheduler.
type RpcResult<T> = Result<Response<T>, Status>;

/// A pointer to an RPC that only some API object kinds support, such as delete.
type Call<Q, A> = fn(Channel, Q) -> Pin<Box<dyn Future<Output = RpcResult<A>>>>;

/// Static metadata about an API object kind (such as workload or node), used by `get`, `describe`
/// and `delete`.
pub(crate) struct KindInfo {
    /// The object kind's names on the command line: singular, plural and short.
    pub(crate) names: [&'static str; 3],
    /// Table column headers.
    pub(crate) columns: &'static [&'static str],
    /// Additional column headers for `-o wide`.
    pub(crate) wide_columns: &'static [&'static str],
    /// The kinds of related objects that `describe` lists below an object of this kind, in order.
    pub(crate) related: &'static [ObjectKind],
    /// Maximum number of objects of this kind that `describe` lists below another object. The most
    /// recent are shown.
    pub(crate) max_listed: usize,
    /// Deletes an object and returns its name. `None` if users can't delete objects of this kind.
    pub(crate) delete: Option<Call<Deletion, String>>,
}

/// How the objects of a kind relate to namespaces.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Namespacing {
    /// They belong to the whole cluster, like nodes.
    None,
    /// They are in a namespace, which is part of their full name.
    InName,
    /// They are numbered across the cluster, but listed in the namespace of their subject, like
    /// migrations.
    OfSubject,
}

/// A request to delete an API object, such as a workload or node.
#[derive(Debug, Clone)]
pub(crate) struct Deletion {
    pub(crate) name: String,
    /// Delete a node even if it hasn't been declared lost, or tasks are waiting for it.
    pub(crate) force: bool,
    /// Also delete a workload's volumes.
    pub(crate) volumes: bool,
    /// Idempotency key, so that a retried request is applied only once.
    pub(crate) request_id: String,
    /// Validate the request without applying it (dry run).
    pub(crate) validate_only: bool,
}

/// An API object's table row: the default cells and the additional `-o wide` cells. An empty cell
/// is shown as `-`.
pub(crate) type Cells = (Vec<String>, Vec<String>);

/// How relevant an API object is for troubleshooting, most relevant first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum DebugPriority {
    /// The API object has failed or keeps failing.
    Failed,
    /// The API object is in a transitional state.
    InProgress,
    /// The API object is a running task.
    Running,
    /// The API object is in its desired state.
    Settled,
}

/// The kind-specific behavior of an API object: how it is displayed.
pub(crate) trait ApiObject {
    /// Returns the names, table columns and other static metadata of this API object kind.
    fn info() -> KindInfo
    where
        Self: Sized;

    fn namespacing() -> Namespacing
    where
        Self: Sized,
    {
        Namespacing::InName
    }

    /// The API object's row in the table that `clusterctl get` prints.
    fn cells(&self, now_ms: u64) -> Cells;

    /// Describes what is wrong with the API object, if anything. The `clusterctl get` table gains
    /// an extra column if any object has such a message.
    fn remark(&self, _now_ms: u64) -> String {
        String::new()
    }

    /// Renders the object for `clusterctl describe`.
    fn describe(&self, now_ms: u64) -> anyhow::Result<String>;

    /// Whether this API object belongs to the one with the given kind and name, as a task belongs
    /// to its workload.
    fn is_part_of(&self, _: ObjectKind, _: &str) -> bool {
        false
    }

    /// The API object's priority for inclusion in a debug bundle (diagnostics archive).
    fn debug_priority(&self) -> DebugPriority {
        DebugPriority::Settled
    }

    /// Returns the workload spec embedded in the API object. A debug bundle must redact its
    /// environment variable values.
    fn spec(&self) -> Option<&wire::WorkloadSpec> {
        None
    }

    /// Returns the workload spec embedded in the API object, for redacting its environment variable
    /// values.
    fn spec_mut(&mut self) -> Option<&mut wire::WorkloadSpec> {
        None
    }

    /// Returns the API object's strings outside the workload spec that may also contain environment
    /// variable values and need redaction.
    fn texts_mut(&mut self) -> Vec<&mut String> {
        Vec::new()
    }
}

/// Generates [`ObjectKind`] and [`Object`] from a list of API message types.
macro_rules! kinds {
    ($($kind:ident),+ $(,)?) => {
        /// A kind of API object.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub(crate) enum ObjectKind { $($kind),+ }

        /// An API object of any kind.
        #[derive(Debug, Clone, PartialEq)]
        pub(crate) enum Object { $($kind(wire::$kind)),+ }

        impl ObjectKind {
            /// All API object kinds, in display order.
            pub(crate) const ALL: &[ObjectKind] = &[$(ObjectKind::$kind),+];

            /// Returns the names, table columns and other static metadata of this API object kind.
            pub(crate) fn info(self) -> KindInfo {
                match self { $(ObjectKind::$kind => <wire::$kind>::info()),+ }
            }

            pub(crate) fn namespacing(self) -> Namespacing {
                match self { $(ObjectKind::$kind => <wire::$kind>::namespacing()),+ }
            }
        }

        impl Object {
            pub(crate) fn kind(&self) -> ObjectKind {
                match self { $(Object::$kind(_) => ObjectKind::$kind),+ }
            }

            pub(crate) fn metadata(&self) -> &wire::Metadata {
                match self { $(Object::$kind(object) => dray_api::Object::metadata(object)),+ }
            }

            /// Returns the object's JSON or YAML document.
            pub(crate) fn json(&self) -> Json {
                match self { $(Object::$kind(object) => Json::of(object)),+ }
            }
        }

        $(impl From<wire::$kind> for Object {
            fn from(object: wire::$kind) -> Object {
                Object::$kind(object)
            }
        })+

        /// Lists the selected API objects of a kind.
        pub(crate) async fn select(
            client: &Client,
            kind: ObjectKind,
            selection: &Selection,
        ) -> Result<Vec<Object>, CallError> {
            match kind {
                $(ObjectKind::$kind =>
                    Ok(client.list(selection).await?.into_iter().map(Object::$kind).collect())),+
            }
        }

        /// Fetches the API object with this kind and name.
        pub(crate) async fn get(
            client: &Client,
            kind: ObjectKind,
            name: &str,
        ) -> Result<Object, CallError> {
            match kind { $(ObjectKind::$kind => client.get(name).await.map(Object::$kind)),+ }
        }

        /// A [`Watch`] of a kind that is chosen at run time.
        pub(crate) enum ObjectWatch<'a> { $($kind(Watch<'a, wire::$kind>)),+ }

        impl<'a> ObjectWatch<'a> {
            pub(crate) async fn open(
                client: &'a Client,
                kind: ObjectKind,
                selection: Selection,
            ) -> Result<Self, CallError> {
                match kind {
                    $(ObjectKind::$kind => client.watch(selection).await.map(ObjectWatch::$kind)),+
                }
            }

            /// See [`Watch::next`].
            pub(crate) async fn next(&mut self) -> Result<WatchEvent<Object>, CallError> {
                match self { $(ObjectWatch::$kind(watch) => watch.next().await.map(erase_kind)),+ }
            }

            /// See [`Watch::until_served`].
            pub(crate) async fn until_served(&self) {
                match self { $(ObjectWatch::$kind(watch) => watch.until_served().await),+ }
            }
        }

        impl Deref for Object {
            type Target = dyn ApiObject;
            fn deref(&self) -> &Self::Target {
                match self { $(Object::$kind(object) => object),+ }
            }
        }

        impl DerefMut for Object {
            fn deref_mut(&mut self) -> &mut Self::Target {
                match self { $(Object::$kind(object) => object),+ }
            }
        }
    };
}

kinds![
    Workload,
    Task,
    Node,
    Migration,
    Checkpoint,
    Image,
    Volume,
    BackupSchedule,
    Ingress,
    IpPool,
    Secret,
    Config,
    Namespace,
    User,
    Event
];

fn erase_kind<T: Into<Object>>(event: WatchEvent<T>) -> WatchEvent<Object> {
    match event {
        WatchEvent::Updated(object) => WatchEvent::Updated(object.into()),
        WatchEvent::Removed(object) => WatchEvent::Removed(object.into()),
        WatchEvent::Synced => WatchEvent::Synced,
        WatchEvent::Restarted => WatchEvent::Restarted,
    }
}

/// Lists the API objects of a kind that match a label selector, in all namespaces.
pub(crate) async fn list(
    client: &Client,
    kind: ObjectKind,
    selector: &str,
) -> Result<Vec<Object>, CallError> {
    select(client, kind, &Selection::labels(selector)).await
}

/// Lists the API objects that match a label selector from one scheduler's possibly stale copy of
/// the cluster state. Works without a Raft leader.
pub(crate) async fn last_known(
    client: &Client,
    kind: ObjectKind,
    selector: &str,
) -> Result<Vec<Object>, CallError> {
    select(client, kind, &Selection { allow_stale: true, ..Selection::labels(selector) }).await
}

/// Selects the most recent objects of `kind` that belong to the object `whole`, such as a
/// workload's events, preserving their order.
pub(crate) fn latest_related(whole: &Object, kind: ObjectKind, all: &[Object]) -> Vec<Object> {
    let whole_kind = whole.kind();
    let name = whole.name();
    let parts = all.iter().rev().filter(|part| part.is_part_of(whole_kind, &name));
    let mut latest: Vec<Object> = parts.take(kind.info().max_listed).cloned().collect();
    latest.reverse();
    latest
}

impl Object {
    /// The object's name, unique within its kind.
    pub(crate) fn name(&self) -> String {
        self.metadata().name.clone()
    }

    /// The object's name as a table of `scope` shows it.
    pub(crate) fn name_in(&self, scope: Scope<'_>) -> String {
        if self.kind().namespacing() == Namespacing::InName {
            scope.spell(&self.name())
        } else {
            self.name()
        }
    }

    /// The namespace of an object of a namespaced kind. Empty for an event about the whole cluster.
    pub(crate) fn namespace(&self) -> &str {
        match (self, self.metadata().namespace.as_str()) {
            (Object::Event(event), "") if event::is_cluster_wide(event) => "",
            (_, "") => DEFAULT,
            (_, own) => own,
        }
    }
}

impl Serialize for Object {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        self.json().serialize(to)
    }
}

impl ObjectKind {
    /// Returns the full name of an object of this kind, given its name relative to `namespace`.
    pub(crate) fn qualify(self, name: &str, namespace: &str) -> String {
        if self.namespacing() == Namespacing::InName {
            qualify(name, namespace)
        } else {
            name.to_owned()
        }
    }

    /// Selects the objects of this kind in `scope` that match a label selector.
    pub(crate) fn selection(self, labels: &str, scope: Scope<'_>) -> Selection {
        match scope {
            Scope::One(namespace) if self.namespacing() != Namespacing::None => {
                Selection::labels(labels).in_namespace(namespace)
            }
            Scope::One(_) | Scope::All => Selection::labels(labels),
        }
    }

    /// The kind's name in the singular, as in `task/redis-0`.
    pub(crate) fn singular(self) -> &'static str {
        self.info().names[0]
    }

    /// The kind's name in the plural, as in `get tasks`.
    pub(crate) fn plural(self) -> &'static str {
        self.info().names[1]
    }
}
