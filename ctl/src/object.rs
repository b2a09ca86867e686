//! The API object kinds, one per file.
//!
//! To add a kind, implement [`ApiObject`] for its API message in a new file, and add the message to `kinds!`
//! below. If the kind has its own gRPC client, `requests!` generates the request methods. All generic
//! commands (`get`, `describe`, `delete`, `-o json`, the debug bundle) are driven by that implementation.

/// Implements [`ApiObject::list`], `get`, `watch` and `received` for a kind that has its own gRPC client.
/// `$all` is the field of the list response that holds the objects.
macro_rules! requests {
    ($kind:ident, $client:ident, $all:ident) => {
        async fn list(channel: super::Channel, request: super::ListRequest) -> super::RpcResult<Vec<Self>> {
            let mut client =
                $client::new(channel).max_decoding_message_size(crate::client::RESPONSE_BYTES_MAX);
            Ok(client.list(request).await?.map(|response| response.$all))
        }

        async fn get(channel: super::Channel, request: super::GetRequest) -> super::RpcResult<Self> {
            $client::new(channel).get(request).await
        }

        fn watch() -> Option<super::Watch> {
            Some(|channel, request| Box::pin(async move { $client::new(channel).watch(request).await }))
        }

        fn received(object: super::Received) -> Option<Self> {
            if let super::Received::$kind(object) = object { Some(object) } else { None }
        }
    };
}

mod checkpoint;
mod event;
mod image;
mod migration;
mod node;
mod secret;
mod target;
mod task;
mod volume;
mod workload;

pub(crate) use checkpoint::checkpoint_stats;
pub(crate) use migration::params_view;
pub(crate) use node::cpu;
pub(crate) use target::{ObjectSelection, bare_name, bare_names, known_kinds};
pub(crate) use task::{is_ready, is_running, status as task_status, status_message, tasks_of};
pub(crate) use workload::{is_job, runs};

use crate::client::Client;
use crate::error::CallError;
use crate::manifest::API_VERSION;
use crate::output::View;
use crate::output::enum_name::title;
use dray_proto::v1::watch_response::Object as Received;
use dray_proto::v1::{GetRequest, ListRequest, WatchRequest, WatchResponse};
use serde::{Serialize, Serializer};
use std::ops::{Deref, DerefMut};
use std::pin::Pin;
use tonic::transport::Channel;
use tonic::{Code, Response, Status, Streaming};

/// The Rust type of each object kind. The API has one message for both secrets and configs, so those two are
/// newtypes.
mod wire {
    pub(super) use super::secret::{Config, Secret};
    pub(super) use dray_proto::v1::*;
}

/// The result of a gRPC call to a scheduler.
pub(crate) type RpcResult<T> = Result<Response<T>, Status>;

/// A pointer to an RPC that only some API object kinds support, such as watch or delete.
type Call<Q, A> = fn(Channel, Q) -> Pin<Box<dyn Future<Output = RpcResult<A>>>>;

/// A function that opens a watch stream (change events) for one API object kind.
pub(crate) type Watch = Call<WatchRequest, Streaming<WatchResponse>>;

/// Static metadata about an API object kind (such as workload or node), used by `get`, `describe` and
/// `delete`.
pub(crate) struct KindInfo {
    /// The object kind's names on the command line: singular, plural and short.
    pub(crate) names: [&'static str; 3],
    /// Table column headers.
    pub(crate) columns: &'static [&'static str],
    /// Additional column headers for `-o wide`.
    pub(crate) wide_columns: &'static [&'static str],
    /// The kinds of related objects that `describe` lists below an object of this kind, in order.
    pub(crate) related: &'static [ObjectKind],
    /// Maximum number of objects of this kind that `describe` lists below another object. The most recent are
    /// shown.
    pub(crate) max_listed: usize,
    /// Deletes an object and returns its name. `None` if users can't delete objects of this kind.
    pub(crate) delete: Option<Call<Deletion, String>>,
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

/// An API object's table row: the default cells and the additional `-o wide` cells. An empty cell is shown as
/// `-`.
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

/// The kind-specific behavior of an API object: how it is fetched and displayed.
pub(crate) trait ApiObject {
    /// Returns the names, table columns and other static metadata of this API object kind.
    fn info() -> KindInfo
    where
        Self: Sized;

    /// Lists the API objects of this kind that match the request's label selector.
    async fn list(channel: Channel, request: ListRequest) -> RpcResult<Vec<Self>>
    where
        Self: Sized;

    /// Fetches an API object by name.
    async fn get(channel: Channel, request: GetRequest) -> RpcResult<Self>
    where
        Self: Sized,
    {
        let all = Self::list(channel, ListRequest::default()).await?.into_inner();
        let found = all.into_iter().find(|object| object.name() == request.name);
        let missing = || Status::not_found(format!("{} {} not found", Self::info().names[0], request.name));
        found.map(Response::new).ok_or_else(missing)
    }

    /// Returns the RPC that opens a watch stream, or `None` if this API object kind can't be watched.
    fn watch() -> Option<Watch>
    where
        Self: Sized,
    {
        None
    }

    /// Extracts an API object of this kind from a watch event.
    fn received(_: Received) -> Option<Self>
    where
        Self: Sized,
    {
        None
    }

    /// Returns the object's fields for `-o json` and `-o yaml`.
    fn view(&self) -> View<'_>;

    /// The API object's name, unique within its kind.
    fn name(&self) -> String;

    /// The API object's row in the table that `clusterctl get` prints.
    fn cells(&self, now_ms: u64) -> Cells;

    /// Describes what is wrong with the API object, if anything. The `clusterctl get` table gains an extra
    /// column if any object has such a message.
    fn remark(&self, _now_ms: u64) -> String {
        String::new()
    }

    /// Renders the object for `clusterctl describe`.
    fn describe(&self, now_ms: u64) -> anyhow::Result<String>;

    /// Whether this API object belongs to the one with the given kind and name, as a task belongs to its
    /// workload.
    fn is_part_of(&self, _: ObjectKind, _: &str) -> bool {
        false
    }

    /// The API object's priority for inclusion in a debug bundle (diagnostics archive).
    fn debug_priority(&self) -> DebugPriority {
        DebugPriority::Settled
    }

    /// Returns the workload spec embedded in the API object. A debug bundle must redact its environment
    /// variable values.
    fn spec(&self) -> Option<&wire::WorkloadSpec> {
        None
    }

    /// Returns the workload spec embedded in the API object, for redacting its environment variable values.
    fn spec_mut(&mut self) -> Option<&mut wire::WorkloadSpec> {
        None
    }

    /// Returns the API object's strings outside the workload spec that may also contain environment variable
    /// values and need redaction.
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

            /// Returns the RPC that opens a watch stream, or `None` if this API object kind can't be watched.
            pub(crate) fn watch(self) -> Option<Watch> {
                match self { $(ObjectKind::$kind => <wire::$kind>::watch()),+ }
            }

            /// Extracts an API object of this kind from a watch event.
            pub(crate) fn received(self, object: Received) -> Option<Object> {
                match self { $(ObjectKind::$kind => <wire::$kind>::received(object).map(Object::$kind)),+ }
            }
        }

        impl Object {
            pub(crate) fn kind(&self) -> ObjectKind {
                match self { $(Object::$kind(_) => ObjectKind::$kind),+ }
            }
        }

        async fn list_by(client: &Client, kind: ObjectKind, request: &ListRequest) -> Result<Vec<Object>, CallError> {
            let request = || request.clone();
            match kind {
                $(ObjectKind::$kind => {
                    let all = client.call(|channel| <wire::$kind>::list(channel, request())).await?;
                    Ok(all.into_iter().map(Object::$kind).collect())
                }),+
            }
        }

        /// Fetches the API object with this kind and name.
        pub(crate) async fn get(client: &Client, kind: ObjectKind, name: &str) -> Result<Object, CallError> {
            match kind { $(ObjectKind::$kind => get_as(client, name).await.map(Object::$kind)),+ }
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

kinds![Workload, Task, Node, Migration, Checkpoint, Image, Volume, Secret, Config, Event];

/// Fetches the API object of type `T` with this name.
pub(crate) async fn get_as<T: ApiObject>(client: &Client, name: &str) -> Result<T, CallError> {
    client.call(|channel| T::get(channel, GetRequest { name: name.to_owned() })).await
}

/// Like [`get_as`], but returns `None` if the object doesn't exist.
pub(crate) async fn find<T: ApiObject>(client: &Client, name: &str) -> Result<Option<T>, CallError> {
    match get_as(client, name).await {
        Err(error) if error.code() == Some(Code::NotFound) => Ok(None),
        found => found.map(Some),
    }
}

/// Lists the API objects of type `T` that match a label selector.
pub(crate) async fn list_as<T: ApiObject>(client: &Client, selector: &str) -> Result<Vec<T>, CallError> {
    let request = ListRequest { label_selector: selector.to_owned(), last_known: false };
    client.call(|channel| T::list(channel, request.clone())).await
}

/// Lists the API objects of a kind that match a label selector.
pub(crate) async fn list(
    client: &Client,
    kind: ObjectKind,
    selector: &str,
) -> Result<Vec<Object>, CallError> {
    list_by(client, kind, &ListRequest { label_selector: selector.to_owned(), last_known: false }).await
}

/// Lists the API objects that match a label selector from one scheduler's possibly stale copy of the cluster
/// state. Works without a Raft leader.
pub(crate) async fn last_known(
    client: &Client,
    kind: ObjectKind,
    selector: &str,
) -> Result<Vec<Object>, CallError> {
    list_by(client, kind, &ListRequest { label_selector: selector.to_owned(), last_known: true }).await
}

impl Object {
    /// Returns the object's JSON or YAML document: `apiVersion` and `kind`, followed by its fields.
    pub(crate) fn document(&self) -> View<'_> {
        let kind = title(self.kind().singular());
        View::default().field("apiVersion", API_VERSION).field("kind", kind).merge(self.view())
    }
}

impl Serialize for Object {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        self.document().serialize(to)
    }
}

impl ObjectKind {
    /// The kind's name in the singular, as in `task/redis-0`.
    pub(crate) fn singular(self) -> &'static str {
        self.info().names[0]
    }

    /// The kind's name in the plural, as in `get tasks`.
    pub(crate) fn plural(self) -> &'static str {
        self.info().names[1]
    }
}
