//! Etags: version tags of the cluster's objects, for optimistic concurrency.

use serde::Serialize;

use super::State;
use crate::hash::digest_of;
use crate::outcome::Change;

impl State {
    /// Returns an object's etag, or `None` if the object doesn't exist. A workload's etag ignores
    /// the progress of its rollout. A declarative object's changes with its definition, and any
    /// other's with each field of its stored record.
    pub fn etag(&self, object: &Change) -> Option<String> {
        match object {
            Change::Workload(name) => self.workload(name).map(|workload| workload.etag.clone()),
            Change::Task(id) => self.task(id).map(etag_of),
            Change::Node(name) => self.node(name).map(etag_of),
            Change::Migration(id) => self.migration(*id).map(etag_of),
            Change::Image(reference) => self.images().get(reference).map(etag_of),
            Change::Checkpoint(name) => self.checkpoint(name).map(etag_of),
            Change::Volume(id) => self.volume(id).map(etag_of),
            Change::Secret(id) => self.secret(id).map(etag_of),
            Change::Object(key) => {
                self.objects().get(key).map(|object| etag_of(&object.definition))
            }
            Change::Event(position) => self.events().get(*position).map(|_| position.to_string()),
        }
    }
}

fn etag_of(record: &impl Serialize) -> String {
    format!("{:016x}", digest_of(record))
}
