//! The cluster's event log: what happened, and which user caused it.
//!
//! Noisy objects must not evict rare, important events. Repeated events are therefore deduplicated
//! with a counter, and each object, namespace and kind has its own retention limit. Events caused
//! by users count against separate limits from system events.

use std::sync::Arc;

use arcstr::ArcStr;
use dray_model::event::{Event, shorten};
use dray_model::ids::{CheckpointName, MigrationId, NodeName, TaskId, WorkloadName};
use dray_model::{VolumeId, namespace};
use imbl::{OrdMap, OrdSet};
use serde::{Deserialize, Serialize};

/// Number of events retained per object. Balances the history that `describe` shows against how
/// much of [`EVENTS_PER_KIND`] one object can take.
const EVENTS_PER_OBJECT: usize = 100;
/// Number of events retained per object kind, including events of deleted objects. At
/// [`MESSAGE_BYTES_MAX`] each, their messages add about 10 MiB to the state.
const EVENTS_PER_KIND: usize = 10_000;
/// Number of events retained per namespace other than `default`, so that none can push out all
/// others. A quarter of [`EVENTS_PER_KIND`].
const EVENTS_PER_NAMESPACE: usize = 2500;
/// Deduplication window. A new event is merged only if two identical events are among this many of
/// its object's latest events, and the later one is at most [`REPEAT_WITHIN_MS`] old. So when a
/// sequence of events repeats, its first occurrence stays unmerged. A user's event is merged only
/// into the object's very last event, to preserve the order of user actions.
const REPEAT_WITHIN_EVENTS: usize = 10;
/// Long enough to merge a slow crash loop's events, while a problem that returns later gets a new
/// one.
const REPEAT_WITHIN_MS: u64 = 15 * 60 * 1000;
/// Kubernetes has the same limit for an event's `note`.
const MESSAGE_BYTES_MAX: usize = 1024;

/// The name of something that an event can be about.
pub(crate) trait EventObject: std::fmt::Display {
    /// The object's kind, which precedes its name in the event, as in `task/web-0`.
    const PREFIX: &str;
}

impl EventObject for WorkloadName {
    const PREFIX: &str = "workload/";
}

impl EventObject for TaskId {
    const PREFIX: &str = "task/";
}

impl EventObject for NodeName {
    const PREFIX: &str = "node/";
}

impl EventObject for MigrationId {
    const PREFIX: &str = "migration/";
}

impl EventObject for CheckpointName {
    const PREFIX: &str = "checkpoint/";
}

impl EventObject for VolumeId {
    const PREFIX: &str = "volume/";
}

/// A name that already includes its kind, such as `image/redis`.
impl EventObject for String {
    const PREFIX: &str = "";
}

/// The cluster's recent events, each with its position (sequence number). An event that is merged
/// with a repeat of itself gets a new position.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "StoredEvents", into = "StoredEvents")]
pub struct EventLog {
    kept: OrdMap<u64, Arc<Event>>,
    /// The sequence numbers of each object's events. Most objects have too few for a set of their
    /// own.
    by_object: OrdSet<(RetentionBucket, u64)>,
    /// The sequence numbers of each kind's and each namespace's events.
    by_group: OrdMap<RetentionBucket, OrdSet<u64>>,
}

/// Identifies a set of events that share a retention limit.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct RetentionBucket {
    /// What the events that share this retention limit are about: an object such as `task/web-0`, a
    /// kind such as `task`, or a namespace such as `.shop`.
    name: ArcStr,
    by_users: bool,
}

impl RetentionBucket {
    fn new(name: &str, event: &Event) -> RetentionBucket {
        RetentionBucket { name: name.into(), by_users: !event.by.is_empty() }
    }
}

/// The event log as stored in a Raft snapshot: events keyed by sequence number.
type StoredEvents = OrdMap<u64, Arc<Event>>;

impl EventLog {
    /// Iterates over the events, oldest first.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = &Event> {
        self.kept.values().map(Arc::as_ref)
    }

    /// Returns the retained events by position (sequence number).
    pub fn records(&self) -> &OrdMap<u64, Arc<Event>> {
        &self.kept
    }

    /// Returns the cluster event with this position (sequence number), if it is still retained.
    pub fn get(&self, position: u64) -> Option<&Event> {
        self.kept.get(&position).map(Arc::as_ref)
    }

    /// Adds a cluster event and returns its position (sequence number).
    pub(super) fn push(&mut self, mut event: Event) -> u64 {
        shorten(&mut event.message, MESSAGE_BYTES_MAX);
        let position = self.kept.get_max().map_or(0, |(last, _)| last + 1);
        let object_bucket = RetentionBucket::new(&event.object, &event);
        let groups = namespace_and_kind_buckets(&event);

        // An event that keeps repeating replaces its last occurrence, and inherits the count.
        // `first_ms` is set only on an event that has replaced another.
        if let Some(earlier_position) = self.occurrence_to_replace(&event, &object_bucket)
            && let Some(earlier) = self.remove(earlier_position)
        {
            event.first_ms = if earlier.repeats == 0 { earlier.at_ms } else { earlier.first_ms };
            event.repeats = earlier.repeats + 1;
        }

        self.insert(position, event.into());

        // Drop the oldest events beyond the limits of the object, its namespace and its kind.
        let surplus: Vec<_> =
            self.of_object(&object_bucket).rev().skip(EVENTS_PER_OBJECT).collect();
        for old_position in surplus {
            self.remove(old_position);
        }
        for (group, limit) in &groups {
            self.trim(group, *limit);
        }

        position
    }

    /// Removes a namespace's events from before the log entry at `index`.
    pub(super) fn forget(&mut self, namespace: &str, index: u64) {
        for by_users in [false, true] {
            let bucket = RetentionBucket { name: format!(".{namespace}").into(), by_users };
            for position in self.by_group.get(&bucket).cloned().unwrap_or_default() {
                if self.get(position).is_some_and(|event| event.index < index) {
                    self.remove(position);
                }
            }
        }
    }

    /// Returns the sequence numbers of an object's events, oldest first.
    fn of_object(&self, object: &RetentionBucket) -> impl DoubleEndedIterator<Item = u64> {
        let all = (object.clone(), 0)..=(object.clone(), u64::MAX);
        self.by_object.range(all).map(|(_, position)| *position)
    }

    /// Returns the position of the event that `new` replaces, if the same event has recently
    /// occurred twice. The earlier of the two is kept.
    fn occurrence_to_replace(&self, new: &Event, object: &RetentionBucket) -> Option<u64> {
        let is_same = |old: &Event| {
            (&old.reason, &old.message, &old.by) == (&new.reason, &new.message, &new.by)
        };
        let last = self.of_object(object).rev().take(REPEAT_WITHIN_EVENTS);
        let mut same = last.filter(|position| self.get(*position).is_some_and(is_same));
        let later = same.next()?;
        let _earlier = same.next()?;

        // Preserve the order of user actions. Port forwarding is exempt: it emits an event per
        // connection, which would evict all others.
        if object.by_users && new.reason != "Forward" && self.last_of(&object.name) != Some(later) {
            return None;
        }

        (new.at_ms.saturating_sub(self.get(later)?.at_ms) <= REPEAT_WITHIN_MS).then_some(later)
    }

    /// Returns the sequence number of the latest event about `object` (such as `task/web-0`),
    /// whether caused by a user or by the system.
    fn last_of(&self, object: &str) -> Option<u64> {
        let last = |by_users| {
            self.of_object(&RetentionBucket { name: object.into(), by_users }).next_back()
        };
        last(true).max(last(false))
    }

    fn trim(&mut self, bucket: &RetentionBucket, limit: usize) {
        while let Some(&oldest) =
            self.by_group.get(bucket).filter(|all| all.len() > limit).and_then(OrdSet::get_min)
        {
            self.remove(oldest);
        }
    }

    fn insert(&mut self, position: u64, event: Arc<Event>) {
        self.by_object.insert((RetentionBucket::new(&event.object, &event), position));
        for (bucket, _) in namespace_and_kind_buckets(&event) {
            self.by_group.entry(bucket).or_default().insert(position);
        }
        self.kept.insert(position, event);
    }

    fn remove(&mut self, position: u64) -> Option<Arc<Event>> {
        let event = self.kept.remove(&position)?;
        self.by_object.remove(&(RetentionBucket::new(&event.object, &event), position));
        for (bucket, _) in namespace_and_kind_buckets(&event) {
            if self
                .by_group
                .get_mut(&bucket)
                .is_some_and(|all| all.remove(&position).is_some() && all.is_empty())
            {
                self.by_group.remove(&bucket);
            }
        }
        Some(event)
    }
}

/// Returns the buckets of an event's namespace and kind, with their limits.
fn namespace_and_kind_buckets(event: &Event) -> Vec<(RetentionBucket, usize)> {
    let mut groups = Vec::new();
    if let Some(name) = namespace::of_object(&event.object)
        && name != namespace::DEFAULT
    {
        groups.push((RetentionBucket::new(&format!(".{name}"), event), EVENTS_PER_NAMESPACE));
    }

    let kind = event.object.split('/').next().unwrap_or_default();
    groups.push((RetentionBucket::new(kind, event), EVENTS_PER_KIND));
    groups
}

impl From<StoredEvents> for EventLog {
    fn from(stored: StoredEvents) -> EventLog {
        let mut events = EventLog::default();
        for (position, event) in stored {
            events.insert(position, event);
        }
        events
    }
}

impl From<EventLog> for StoredEvents {
    fn from(events: EventLog) -> StoredEvents {
        events.kept
    }
}

#[cfg(test)]
mod tests {
    use dray_model::event::EventLevel;

    use super::*;

    fn event(object: &str, message: &str, at_ms: u64) -> Event {
        let object = object.into();
        let message = message.into();
        let reason = String::new();
        let by = String::new();

        Event {
            index: 0,
            at_ms,
            level: EventLevel::Info,
            object,
            reason,
            message,
            by,
            repeats: 0,
            first_ms: 0,
        }
    }

    #[test]
    fn crash_loop_is_deduplicated_within_window() {
        let mut events = EventLog::default();
        for at_ms in (1..=240).chain([REPEAT_WITHIN_MS * 2]) {
            events.push(event("task/a-0", "runs", at_ms));
            events.push(event("task/a-0", "exited", at_ms));
        }
        let counted: Vec<_> = events.iter().map(|event| (event.repeats, event.first_ms)).collect();
        assert_eq!(counted, [(0, 0), (0, 0), (238, 2), (238, 2), (0, 0), (0, 0)]);
    }

    #[test]
    fn user_events_keep_their_order() {
        let mut events = EventLog::default();
        let drain = ("ann", "drain");
        for (by, message) in
            [drain, drain, drain, ("ann", "uncordon"), drain, ("", "drained"), drain]
        {
            events.push(Event { by: by.into(), ..event("node/a", message, 1) });
        }

        assert_eq!(
            events.iter().map(|event| event.repeats).collect::<Vec<_>>(),
            [0, 1, 0, 0, 0, 0]
        );
    }

    #[test]
    fn noise_evicts_only_its_own_bucket() {
        let mut events = EventLog::default();
        let lost = events.push(event("node/node-3", "lost", 1));
        let exec = events.push(Event { by: "ann".into(), ..event("task/noisy-0", "sh", 1) });
        let quiet = events.push(event("task/quiet-0", "runs", 1));
        for nth in 0..2 * EVENTS_PER_KIND {
            events.push(event("task/noisy-0", &nth.to_string(), 2));
        }

        assert_eq!(events.iter().count(), 3 + EVENTS_PER_OBJECT);
        assert!(events.get(quiet).is_some());
        for nth in 0..2 * EVENTS_PER_KIND {
            events.push(event(&format!("task/many-{nth}"), "runs", 3));
        }

        assert_eq!(events.iter().count(), 2 + EVENTS_PER_KIND);
        assert!(events.get(lost).is_some() && events.get(exec).is_some());
        assert!(
            serde_json::from_str::<EventLog>(&serde_json::to_string(&events).unwrap()).unwrap()
                == events
        );
    }
}
