//! The flags of `get` that choose among the objects which a scheduler has sent.

use crate::error::Usage;
use crate::object::{Kind, Object, Target};
use dray_model::ids::TaskId;
use dray_proto::v1::Event;
use std::time::Duration;

/// Which tasks or events are shown.
#[derive(Debug, Clone, Default, PartialEq, clap::Args)]
pub(super) struct Filter {
    /// List only the tasks on this node
    #[arg(long, value_name = "NODE")]
    node: Option<String>,
    /// List only the events of this object; of a workload, also those of its tasks
    #[arg(long = "for", value_name = "KIND/NAME", value_parser = event_object)]
    objects: Vec<String>,
    /// List only the events of the last 30m, 24h, ...
    #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
    since: Option<Duration>,
    /// List only the events that this user has caused
    #[arg(long, value_name = "USER")]
    by: Option<String>,
}

impl Filter {
    /// The filter for a target. `events task/web-0` means `events --for task/web-0`: such names are taken out of the target.
    pub(super) fn fitted_to(mut self, target: &mut Target) -> Result<Filter, Usage> {
        if self.node.is_some() && target.kind != Kind::Task {
            return Err(Usage("--node is for tasks".into()));
        }
        if target.kind == Kind::Event {
            for name in target.names.extract_if(.., |name| name.contains('/')) {
                self.objects.push(event_object(&name)?);
            }
        } else if !self.objects.is_empty() || self.since.is_some() || self.by.is_some() {
            return Err(Usage("--for, --since and --by are for events".into()));
        }
        Ok(self)
    }

    pub(super) fn shows(&self, object: &Object, now_ms: u64) -> bool {
        match object {
            Object::Task(task) => self.node.as_ref().is_none_or(|node| *node == task.node),
            Object::Event(event) => {
                let age = Duration::from_millis(now_ms.saturating_sub(event.at_ms));
                self.since.is_none_or(|since| age <= since)
                    && self.by.as_ref().is_none_or(|by| *by == event.by)
                    && (self.objects.is_empty() || self.objects.iter().any(|object| is_about(event, object)))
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

/// An object as events name it: `t/web-0` becomes `task/web-0`.
fn event_object(text: &str) -> Result<String, Usage> {
    let (kind, name) =
        text.split_once('/').ok_or_else(|| Usage("write KIND/NAME, such as task/web-0".into()))?;
    Ok(format!("{}/{name}", kind.parse::<Kind>()?.word()))
}
