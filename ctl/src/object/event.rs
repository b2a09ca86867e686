//! Display of events: records of what happened to other objects.

use super::{Answer, ApiObject, Cells, Facts, Kind, Watch};
use crate::client::ANSWER_BYTES;
use crate::output::describe::fields;
use crate::output::text::{age, known, rfc3339};
use crate::output::word::{self, title};
use dray_proto::v1::cluster_client::ClusterClient;
use dray_proto::v1::watch_response::Object as Received;
use dray_proto::v1::{self as wire, ListRequest};
use serde::Serialize;
use tonic::transport::Channel;

impl ApiObject for wire::Event {
    fn facts() -> Facts {
        Facts {
            names: ["event", "events", "ev"],
            columns: &["AGE", "LEVEL", "REASON", "OBJECT", "USER", "MESSAGE"],
            wide_columns: &["TIME", "FIRST SEEN", "INDEX"],
            parts: &[],
            latest: 20,
            delete: None,
        }
    }

    async fn list(channel: Channel, request: ListRequest) -> Answer<Vec<Self>> {
        let mut client = ClusterClient::new(channel).max_decoding_message_size(ANSWER_BYTES);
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

    fn view(&self) -> impl Serialize {
        EventView {
            index: self.index,
            at: rfc3339(self.at_ms),
            level: word::level(self.level()),
            object: &self.object,
            reason: &self.reason,
            message: &self.message,
            by: &self.by,
            count: self.repeats + 1,
            first_at: known(self.first_ms, rfc3339),
        }
    }

    /// The name of an event is its index.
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
            title(word::level(self.level())),
            self.reason.clone(),
            self.object.clone(),
            self.by.clone(),
            self.message.clone(),
        ];
        (narrow, vec![rfc3339(self.at_ms), known(self.first_ms, rfc3339), self.index.to_string()])
    }

    fn describe(&self, _: u64) -> anyhow::Result<String> {
        Ok(fields(&[
            ("Object", self.object.clone()),
            ("User", self.by.clone()),
            ("Message", self.message.clone()),
        ]))
    }

    fn is_part_of(&self, kind: Kind, name: &str) -> bool {
        self.object.strip_prefix(kind.word()).and_then(|rest| rest.strip_prefix('/')) == Some(name)
    }

    fn texts_mut(&mut self) -> Vec<&mut String> {
        vec![&mut self.message]
    }
}

/// The `-o json` and `-o yaml` representation of an event.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct EventView<'a> {
    index: u64,
    at: String,
    level: &'static str,
    object: &'a str,
    reason: &'a str,
    message: &'a str,
    #[serde(skip_serializing_if = "str::is_empty")]
    by: &'a str,
    count: u64,
    #[serde(skip_serializing_if = "String::is_empty")]
    first_at: String,
}
