//! Client-side filters for the objects that `get` receives from a scheduler.

use std::time::Duration;

use dray_model::ids::TaskId;
use dray_proto::time::WireTime;
use dray_proto::v1::Event;

use crate::error::{UsageError, bail_usage};
use crate::object::{Object, ObjectKind, ObjectSelection};

/// Flags that filter tasks and events.
#[derive(Debug, Clone, Default, PartialEq, clap::Args)]
pub(crate) struct ObjectFilter {
    /// Only list tasks on this node
    #[arg(long, value_name = "NODE")]
    node: Option<String>,
    /// Only list events for this object. For a workload, includes the events of its tasks
    #[arg(long = "for", value_name = "KIND/NAME")]
    objects: Vec<String>,
    /// Only list events newer than a relative duration, such as 30m or 24h
    #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
    since: Option<Duration>,
    /// Only list events caused by this user
    #[arg(long, value_name = "USER")]
    by: Option<String>,
}

impl ObjectFilter {
    /// Checks that the filter flags apply to the kind of object being listed.
    /// `get events task/web-0` is shorthand for `get events --for task/web-0`, so such names are
    /// moved from `target` into the filter.
    pub(crate) fn resolve_for(
        mut self,
        target: &mut ObjectSelection,
        namespace: &str,
    ) -> Result<ObjectFilter, UsageError> {
        if self.node.is_some() && target.kind != ObjectKind::Task {
            bail_usage!("--node applies only to tasks");
        }

        if target.kind == ObjectKind::Event {
            self.objects.extend(target.names.extract_if(.., |name| name.contains('/')));
            for object in &mut self.objects {
                *object = event_object(object, namespace)?;
            }
        } else if !self.objects.is_empty() || self.since.is_some() || self.by.is_some() {
            bail_usage!("--for, --since and --by apply only to events");
        }

        Ok(self)
    }

    pub(crate) fn names_objects(&self) -> bool {
        !self.objects.is_empty()
    }

    pub(crate) fn matches(&self, object: &Object, now_ms: u64) -> bool {
        match object {
            Object::Task(task) => self.node.as_ref().is_none_or(|node| *node == task.node),
            Object::Event(event) => {
                let age = Duration::from_millis(now_ms.saturating_sub(event.at.ms()));
                self.since.is_none_or(|since| age <= since)
                    && self.by.as_ref().is_none_or(|by| *by == event.by)
                    && (self.objects.is_empty()
                        || self.objects.iter().any(|object| is_about(event, object)))
            }
            _ => true,
        }
    }
}

fn is_about(event: &Event, object: &str) -> bool {
    let task = event.object.strip_prefix("task/").and_then(|task| task.parse::<TaskId>().ok());
    event.object == object
        || task.is_some_and(|task| object.strip_prefix("workload/") == Some(task.workload.as_str()))
}

/// Normalizes an object reference to the form used in events: `t/web-0` becomes `task/web-0`.
fn event_object(text: &str, namespace: &str) -> Result<String, UsageError> {
    let Some((kind, name)) = text.split_once('/') else {
        bail_usage!("--for must be KIND/NAME, such as task/web-0");
    };
    let kind: ObjectKind = kind.parse()?;
    Ok(format!("{}/{}", kind.singular(), kind.qualify(name, namespace)))
}
