//! Display of cluster events: records of what happened to tasks, nodes and other API objects.

use dray_api::Object as _;
use dray_proto::time::WireTime;
use dray_proto::v1 as wire;

use super::{ApiObject, Cells, KindInfo, Namespacing, ObjectKind};
use crate::output::describe::fields;
use crate::output::enum_name::{self, title};
use crate::output::text::{age, rfc3339};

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

    fn namespacing() -> Namespacing {
        Namespacing::OfSubject
    }

    fn cells(&self, now_ms: u64) -> Cells {
        let repeated = if self.count > 1 {
            format!(" (x{} over {})", self.count, age(self.created_ms(), now_ms))
        } else {
            String::new()
        };

        let first_seen = if self.count > 1 { rfc3339(self.created_ms()) } else { String::new() };
        let narrow = vec![
            age(self.at.ms(), now_ms) + &repeated,
            title(enum_name::of(self.level())),
            self.reason.clone(),
            self.object.clone(),
            self.by.clone(),
            self.message.clone(),
        ];
        (narrow, vec![rfc3339(self.at.ms()), first_seen, self.index.to_string()])
    }

    fn describe(&self, _: u64) -> anyhow::Result<String> {
        Ok(fields(&[
            ("Object", self.object.clone()),
            ("User", self.by.clone()),
            ("Message", self.message.clone()),
        ]))
    }

    fn is_part_of(&self, kind: ObjectKind, name: &str) -> bool {
        self.object.strip_prefix(kind.singular()).and_then(|rest| rest.strip_prefix('/'))
            == Some(name)
    }

    fn texts_mut(&mut self) -> Vec<&mut String> {
        vec![&mut self.message]
    }
}

/// Whether an event is about something that is in no namespace, such as a node.
pub(super) fn is_cluster_wide(event: &wire::Event) -> bool {
    let kind = event.object.split_once('/').and_then(|(kind, _)| kind.parse::<ObjectKind>().ok());
    kind.is_none_or(|kind| kind.namespacing() == Namespacing::None)
}
