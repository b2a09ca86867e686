//! Display of cluster events: records of what happened to tasks, nodes and other API objects.

use super::{ApiObject, Cells, KindInfo, ObjectKind, RpcResult, Watch};
use crate::client::RESPONSE_BYTES_MAX;
use crate::output::View;
use crate::output::describe::fields;
use crate::output::enum_name::{self, title};
use crate::output::text::{age, if_known, rfc3339};
use dray_proto::v1::cluster_client::ClusterClient;
use dray_proto::v1::watch_response::Object as Received;
use dray_proto::v1::{self as wire, ListRequest};
use tonic::transport::Channel;

impl ApiObject for wire::Event {
    fn info() -> KindInfo {
        KindInfo {
            names: ["event", "events", "ev"],
            columns: &["AGE", "LEVEL", "REASON", "OBJECT", "USER", "MESSAGE"],
            wide_columns: &["TIME", "FIRST SEEN", "INDEX"],
            related: &[],
            max_listed: 20,
            delete: None,
        }
    }

    async fn list(channel: Channel, request: ListRequest) -> RpcResult<Vec<Self>> {
        let mut client = ClusterClient::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX);
        Ok(client.list_events(request).await?.map(|all| all.events))
    }

    fn watch() -> Option<Watch> {
        Some(|channel, request| {
            Box::pin(async move { ClusterClient::new(channel).watch_events(request).await })
        })
    }

    fn received(object: Received) -> Option<Self> {
        if let Received::Event(event) = object { Some(event) } else { None }
    }

    fn view(&self) -> View<'_> {
        View::default()
            .field("index", self.index)
            .field("at", rfc3339(self.at_ms))
            .field("level", enum_name::of(self.level()))
            .field("object", &self.object)
            .field("reason", &self.reason)
            .field("message", &self.message)
            .omit_empty("by", &self.by)
            .field("count", self.repeats + 1)
            .omit_empty("firstAt", &if_known(self.first_ms, rfc3339))
    }

    /// Events have no names, so this returns the event's index number.
    fn name(&self) -> String {
        self.index.to_string()
    }

    fn cells(&self, now_ms: u64) -> Cells {
        let repeated = match self.repeats {
            0 => String::new(),
            repeats => format!(" (x{} over {})", repeats + 1, age(self.first_ms, now_ms)),
        };
        let narrow = vec![
            age(self.at_ms, now_ms) + &repeated,
            title(enum_name::of(self.level())),
            self.reason.clone(),
            self.object.clone(),
            self.by.clone(),
            self.message.clone(),
        ];
        (narrow, vec![rfc3339(self.at_ms), if_known(self.first_ms, rfc3339), self.index.to_string()])
    }

    fn describe(&self, _: u64) -> anyhow::Result<String> {
        Ok(fields(&[
            ("Object", self.object.clone()),
            ("User", self.by.clone()),
            ("Message", self.message.clone()),
        ]))
    }

    fn is_part_of(&self, kind: ObjectKind, name: &str) -> bool {
        self.object.strip_prefix(kind.singular()).and_then(|rest| rest.strip_prefix('/')) == Some(name)
    }

    fn texts_mut(&mut self) -> Vec<&mut String> {
        vec![&mut self.message]
    }
}
