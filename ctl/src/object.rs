//! The kinds of objects that a cluster has, each in a file of its own.
//!
//! To add a kind, write a file that implements [`ApiObject`] for the API's message, and add the message's name to the
//! list below. If the API has a client for this kind, `requests!` writes the methods that use it. Everything that works
//! with any kind (`get`, `describe`, `delete`, `-o json`, the debug bundle) goes by what that file says.

/// Implements [`ApiObject::list`], `get`, `watch` and `received` for a kind of object that has a client of its own. `$all`
/// is the field that contains the objects in the answer to `list`.
macro_rules! requests {
    ($kind:ident, $client:ident, $all:ident) => {
        async fn list(channel: super::Channel, request: super::ListRequest) -> super::Answer<Vec<Self>> {
            let mut client = $client::new(channel).max_decoding_message_size(crate::client::ANSWER_BYTES);
            Ok(client.list(request).await?.map(|answer| answer.$all))
        }

        async fn get(channel: super::Channel, request: super::GetRequest) -> super::Answer<Self> {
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

pub(crate) use checkpoint::figures;
pub(crate) use migration::{MigrationView, TermsView, positive};
pub(crate) use node::cpu;
pub(crate) use target::{Target, bare, known_kinds};
pub(crate) use task::{is_ready, is_running, status as task_status, tasks_of};
pub(crate) use workload::{is_job, runs};

use crate::client::Client;
use crate::error::CallError;
use crate::manifest::API_VERSION;
use dray_proto::v1::watch_response::Object as Received;
use dray_proto::v1::{GetRequest, ListRequest, WatchRequest, WatchResponse};
use serde::{Serialize, Serializer};
use std::ops::{Deref, DerefMut};
use std::pin::Pin;
use tonic::transport::Channel;
use tonic::{Response, Status, Streaming};

/// The type of each kind of object. The API has one message for secrets and configurations, so these two are wrapped.
mod wire {
    pub(super) use super::secret::{Config, Secret};
    pub(super) use dray_proto::v1::*;
}

/// The answer of a scheduler.
pub(crate) type Answer<T> = Result<Response<T>, Status>;

/// A request that only some kinds of objects have.
type Call<Q, A> = fn(Channel, Q) -> Pin<Box<dyn Future<Output = Answer<A>>>>;

/// Opens a stream of changes of one kind of object.
pub(crate) type Watch = Call<WatchRequest, Streaming<WatchResponse>>;

/// What commands need to know about a kind of object.
pub(crate) struct Facts {
    /// The kind's names: singular, plural and short.
    pub(crate) names: [&'static str; 3],
    /// The titles of the columns of a table.
    pub(crate) columns: &'static [&'static str],
    /// The titles of the further columns of a wide table.
    pub(crate) wide_columns: &'static [&'static str],
    /// The kinds of objects that can be part of an object of this kind. `describe` lists them below it, in this order.
    pub(crate) parts: &'static [Kind],
    /// How many objects of this kind `describe` lists below another object. It chooses the latest.
    pub(crate) latest: usize,
    /// Deletes an object and answers with its name; `None` if users can't delete objects of this kind.
    pub(crate) delete: Option<Call<Deletion, String>>,
}

/// A request to delete an object.
#[derive(Debug, Clone)]
pub(crate) struct Deletion {
    /// The object's name.
    pub(crate) name: String,
    /// Delete a node even if it isn't lost, or if tasks wait for it.
    pub(crate) force: bool,
    /// Delete a workload's volumes, too.
    pub(crate) volumes: bool,
    /// The id of this write, so that the schedulers do it once even if it is sent again.
    pub(crate) request_id: String,
    /// Check everything, change nothing.
    pub(crate) validate_only: bool,
}

/// The cells of an object's row, and the further cells of a wide table. An empty cell is shown as `-`.
pub(crate) type Cells = (Vec<String>, Vec<String>);

/// How much an object matters to somebody who looks for a problem. The first matters most.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Interest {
    /// The object has failed, or fails again and again.
    Failed,
    /// The object is changing.
    UnderWay,
    /// The object is a task that runs.
    Runs,
    /// The object is as it should be, and doesn't change.
    Settled,
}

/// Everything that is special about a kind of object.
pub(crate) trait ApiObject {
    /// The facts about this kind.
    fn facts() -> Facts
    where
        Self: Sized;

    /// Asks for all objects of this kind that a selector chooses.
    async fn list(channel: Channel, request: ListRequest) -> Answer<Vec<Self>>
    where
        Self: Sized;

    /// Asks for the object with a name.
    async fn get(channel: Channel, request: GetRequest) -> Answer<Self>
    where
        Self: Sized,
    {
        let all = Self::list(channel, ListRequest::default()).await?.into_inner();
        let found = all.into_iter().find(|object| object.name() == request.name);
        let missing =
            || Status::not_found(format!("there is no {} {}", Self::facts().names[0], request.name));
        found.map(Response::new).ok_or_else(missing)
    }

    /// The request that opens a stream of changes; `None` if objects of this kind can't be watched.
    fn watch() -> Option<Watch>
    where
        Self: Sized,
    {
        None
    }

    /// Takes an object of this kind out of what a watch has received.
    fn received(_: Received) -> Option<Self>
    where
        Self: Sized,
    {
        None
    }

    /// What `-o json` and `-o yaml` show of the object. [`crate::render::view`] has the rules for names and values.
    fn view(&self) -> impl Serialize
    where
        Self: Sized;

    /// The object's name, which no other object of its kind has.
    fn name(&self) -> String;

    /// The object's row in a table.
    fn cells(&self, now_ms: u64) -> Cells;

    /// What is amiss with the object. A narrow table gets a column for it if any object has something to say.
    fn remark(&self, _now_ms: u64) -> String {
        String::new()
    }

    /// Everything that is known about the object, for people.
    fn describe(&self, now_ms: u64) -> anyhow::Result<String>;

    /// Whether the object is part of another one, which has this kind and name.
    fn is_part_of(&self, _: Kind, _: &str) -> bool {
        false
    }

    /// How much the object matters in a debug bundle.
    fn interest(&self) -> Interest {
        Interest::Settled
    }

    /// The spec of a workload that the object contains. A debug bundle must not have the values of its variables.
    fn spec(&self) -> Option<&wire::WorkloadSpec> {
        None
    }

    /// The spec of a workload that the object contains, for replacing the values of its variables.
    fn spec_mut(&mut self) -> Option<&mut wire::WorkloadSpec> {
        None
    }

    /// Texts outside of the spec that may contain values of variables, too.
    fn texts_mut(&mut self) -> Vec<&mut String> {
        Vec::new()
    }
}

/// Makes [`Kind`] and [`Object`] from a list of the API's messages.
macro_rules! kinds {
    ($($kind:ident),+ $(,)?) => {
        /// A kind of object.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub(crate) enum Kind { $($kind),+ }

        /// An object of any kind.
        #[derive(Debug, Clone, PartialEq)]
        pub(crate) enum Object { $($kind(wire::$kind)),+ }

        impl Kind {
            /// All kinds, in the order in which people list them.
            pub(crate) const ALL: &[Kind] = &[$(Kind::$kind),+];

            /// The facts about this kind.
            pub(crate) fn facts(self) -> Facts {
                match self { $(Kind::$kind => <wire::$kind>::facts()),+ }
            }

            /// The request that opens a stream of changes; `None` if objects of this kind can't be watched.
            pub(crate) fn watch(self) -> Option<Watch> {
                match self { $(Kind::$kind => <wire::$kind>::watch()),+ }
            }

            /// Takes an object of this kind out of what a watch has received.
            pub(crate) fn received(self, object: Received) -> Option<Object> {
                match self { $(Kind::$kind => <wire::$kind>::received(object).map(Object::$kind)),+ }
            }
        }

        impl Object {
            /// The object's kind.
            pub(crate) fn kind(&self) -> Kind {
                match self { $(Object::$kind(_) => Kind::$kind),+ }
            }
        }

        async fn list_by(client: &Client, kind: Kind, request: &ListRequest) -> Result<Vec<Object>, CallError> {
            let request = || request.clone();
            match kind {
                $(Kind::$kind => {
                    let all = client.call(|channel| <wire::$kind>::list(channel, request())).await?;
                    Ok(all.into_iter().map(Object::$kind).collect())
                }),+
            }
        }

        /// Fetches the object with this kind and name.
        pub(crate) async fn get(client: &Client, kind: Kind, name: &str) -> Result<Object, CallError> {
            let request = || GetRequest { name: name.to_owned() };
            match kind {
                $(Kind::$kind => {
                    client.call(|channel| <wire::$kind>::get(channel, request())).await.map(Object::$kind)
                }),+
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

        impl Serialize for Object {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                match self {
                    $(Object::$kind(object) => {
                        let (kind, body) = (stringify!($kind), object.view());
                        Document { api_version: API_VERSION, kind, body }.serialize(serializer)
                    }),+
                }
            }
        }
    };
}

kinds![Workload, Task, Node, Migration, Checkpoint, Image, Volume, Secret, Config, Event];

/// Fetches all objects of a kind that a selector chooses.
pub(crate) async fn list(client: &Client, kind: Kind, selector: &str) -> Result<Vec<Object>, CallError> {
    list_by(client, kind, &ListRequest { label_selector: selector.to_owned(), last_known: false }).await
}

/// Fetches what one scheduler last knew of the objects that a selector chooses. This works without a leader.
pub(crate) async fn last_known(
    client: &Client,
    kind: Kind,
    selector: &str,
) -> Result<Vec<Object>, CallError> {
    list_by(client, kind, &ListRequest { label_selector: selector.to_owned(), last_known: true }).await
}

/// An object as programs get it: its kind, then its fields.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Document<T> {
    api_version: &'static str,
    kind: &'static str,
    #[serde(flatten)]
    body: T,
}

impl Kind {
    /// The kind's name in the singular, as in `task/redis-0`.
    pub(crate) fn word(self) -> &'static str {
        self.facts().names[0]
    }

    /// The kind's name in the plural, as in `get tasks`.
    pub(crate) fn plural(self) -> &'static str {
        self.facts().names[1]
    }
}
