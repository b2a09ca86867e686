//! `EventService`. An event's name is its sequence number among all events ever recorded.

use std::sync::Arc;

use dray_model::event::Event;
use dray_proto::status::Reason;
use dray_proto::time::from_ms;
use dray_proto::v1 as wire;
use dray_scheduler_core::{Change, State};
use imbl::OrdMap;
use tonic::Status;
use wire::event_service_server::EventService;

use super::Api;
use super::access::namespace_of;
use super::kind::{Field, Kind, View, created, own_changes, reads, spelled};

impl EventService for Api {
    reads! {
        get_event(GetEventRequest) -> Event,
        list_events(ListEventsRequest) -> ListEventsResponse,
        watch_events(WatchEventsRequest) -> WatchEventsResponse in WatchEventsStream
    }
}

impl Kind for wire::Event {
    type Id = u64;
    type Record = Arc<Event>;

    const FIELDS: &[Field<Self>] = &[
        ("object", |event| event.object.clone()),
        ("reason", |event| event.reason.clone()),
        ("level", |event| spelled!(EventLevel, event.level)),
        ("by", |event| event.by.clone()),
    ];
    const IS_APPEND_ONLY: bool = true;

    fn table(state: &State) -> &OrdMap<u64, Arc<Event>> {
        state.events().records()
    }

    fn change(position: &u64) -> Change {
        Change::Event(*position)
    }

    own_changes!(Event);

    fn render(_: &mut View<'_>, event: &Arc<Event>) -> wire::Event {
        let Event { index, at_ms, level, object, reason, message, by, repeats, first_ms } =
            Event::clone(event);
        wire::Event {
            metadata: created(if repeats == 0 { at_ms } else { first_ms }),
            index,
            at: from_ms(at_ms),
            count: repeats + 1,
            level: wire::EventLevel::from(level).into(),
            object,
            reason,
            message,
            by,
        }
    }

    fn namespace(state: &State, position: &u64) -> Option<String> {
        namespace_of(state, &state.events().get(*position)?.object)
    }

    fn not_found(position: u64) -> Status {
        Reason::NotFound.status(format!("event {position} not found"))
    }
}
