//! The calls that every kind of object has: get, list and watch.

use dray_api::Object;
use dray_proto::v1 as wire;
use futures::stream::{BoxStream, StreamExt, TryStreamExt};
use tonic::{Code, Response, Status};

use crate::channel::Channel;
use crate::client::Client;
use crate::error::CallError;

/// The number of objects per page. The schedulers shorten a page that would be too large. This is
/// the most that they allow.
const PAGE_SIZE: u32 = 5000;

pub(crate) type RpcResult<T> = Result<Response<T>, Status>;

/// A message of a watch: what happened, to which object, and the log index to resume after.
pub(crate) type WatchMessage<T> = (wire::WatchEventType, Option<T>, u64);

pub(crate) type Messages<T> = BoxStream<'static, Result<WatchMessage<T>, Status>>;

/// Selects the objects to list or watch. The default selects all.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Selection {
    /// A label selector, such as `app=shop,tier!=db`.
    pub labels: String,
    /// A selector over fields, such as `node=node-1`.
    pub filter: String,
    /// Lists one scheduler's copy of the state, which works without a leader.
    pub allow_stale: bool,
}

impl Selection {
    pub fn labels(selector: impl Into<String>) -> Selection {
        Selection { labels: selector.into(), ..Selection::default() }
    }

    pub fn filter(filter: impl Into<String>) -> Selection {
        Selection { filter: filter.into(), ..Selection::default() }
    }

    /// Restricts the selection to one namespace. Only for kinds that have namespaces.
    #[must_use]
    pub fn in_namespace(self, namespace: &str) -> Selection {
        let comma = if self.filter.is_empty() { "" } else { "," };
        Selection { filter: format!("{}{comma}namespace={namespace}", self.filter), ..self }
    }

    /// Selects the objects whose `field` has one of the values.
    pub fn any_of<S: AsRef<str>>(field: &str, values: impl IntoIterator<Item = S>) -> Selection {
        let values: Vec<String> =
            values.into_iter().map(|value| value.as_ref().to_owned()).collect();
        Selection::filter(format!("{field} in ({})", values.join(",")))
    }
}

/// The single requests for one kind of object. [`Client`] adds failover, pages and reconnection.
pub trait Kind: Object {
    fn get(channel: Channel, name: String) -> impl Future<Output = RpcResult<Self>> + Send;

    /// Returns one page and the next page's token.
    fn list(
        channel: Channel,
        selection: Selection,
        token: String,
    ) -> impl Future<Output = RpcResult<(Vec<Self>, String)>> + Send;

    fn watch(
        channel: Channel,
        selection: Selection,
        after_index: u64,
    ) -> impl Future<Output = RpcResult<Messages<Self>>> + Send;
}

macro_rules! kind {
    (
        $kind:ident, $conditions:ident, $module:ident::$client:ident,
        $get:ident($Get:ident), $list:ident($List:ident), $watch:ident($Watch:ident)
    ) => {
        impl Kind for wire::$kind {
            async fn get(channel: Channel, name: String) -> RpcResult<Self> {
                wire::$module::$client::new(channel).$get(wire::$Get { name }).await
            }

            async fn list(
                channel: Channel,
                selection: Selection,
                page_token: String,
            ) -> RpcResult<(Vec<Self>, String)> {
                let Selection { labels: label_selector, filter, allow_stale } = selection;
                let request = wire::$List {
                    label_selector,
                    filter,
                    page_size: PAGE_SIZE,
                    page_token,
                    allow_stale,
                };
                let page = wire::$module::$client::new(channel).$list(request).await?;
                Ok(page.map(|page| (page.items, page.next_page_token)))
            }

            async fn watch(
                channel: Channel,
                selection: Selection,
                after_index: u64,
            ) -> RpcResult<Messages<Self>> {
                let request = wire::$Watch {
                    label_selector: selection.labels,
                    filter: selection.filter,
                    after_index,
                };
                let messages = wire::$module::$client::new(channel).$watch(request).await?;
                Ok(messages
                    .map(|all| all.map_ok(|one| (one.r#type(), one.object, one.index)).boxed()))
            }
        }
    };
}

dray_proto::for_each_kind!(kind);

impl Client {
    /// Fetches an object by name.
    ///
    /// # Errors
    /// `NOT_FOUND` if the object doesn't exist. Otherwise, fails like [`Client::call`].
    pub async fn get<T: Kind>(&self, name: &str) -> Result<T, CallError> {
        self.call(|channel| T::get(channel, name.to_owned())).await
    }

    /// Like [`Client::get`], but returns `None` if the object doesn't exist.
    ///
    /// # Errors
    /// Fails like [`Client::call`], except for `NOT_FOUND`.
    pub async fn find<T: Kind>(&self, name: &str) -> Result<Option<T>, CallError> {
        match self.get(name).await {
            Err(error) if error.code() == Some(Code::NotFound) => Ok(None),
            found => found.map(Some),
        }
    }

    /// Fetches all pages of a list.
    ///
    /// # Errors
    /// Fails like [`Client::call`] if the request for any page fails. Earlier pages are discarded.
    pub async fn list<T: Kind>(&self, selection: &Selection) -> Result<Vec<T>, CallError> {
        let mut all = Vec::new();
        let mut token = String::new();
        loop {
            let (items, next) =
                self.call(|channel| T::list(channel, selection.clone(), token.clone())).await?;
            all.extend(items);
            if next.is_empty() {
                return Ok(all);
            }
            token = next;
        }
    }
}
