//! Etags: version tags of the cluster's objects, for optimistic concurrency.
//!
//! An etag covers which object it is and what is wanted of it, and never what nodes report. A
//! client could otherwise lose every race against a busy object's status reports.

use dray_model::image::Image;
use dray_model::{Checkpoint, Migration, Node, Task, Volume};
use serde::Serialize;

use super::State;
use crate::hash::digest_of;
use crate::outcome::Change;

impl State {
    /// Returns an object's etag, or `None` if the object doesn't exist.
    pub fn etag(&self, object: &Change) -> Option<String> {
        match object {
            Change::Workload(name) => self.workload(name).map(|workload| workload.etag.clone()),
            Change::Task(id) => self.task(id).map(of_task),
            Change::Node(name) => self.node(name).map(of_node),
            Change::Migration(id) => self.migration(*id).map(of_migration),
            Change::Image(reference) => self.images().get(reference).map(of_image),
            Change::Checkpoint(name) => self.checkpoint(name).map(of_checkpoint),
            Change::Volume(id) => self.volume(id).map(of_volume),
            Change::Secret(id) => self.secret(id).map(etag_of),
            Change::Object(key) => {
                self.objects().get(key).map(|object| etag_of(&object.definition))
            }
            Change::Event(position) => self.events().get(*position).map(|_| position.to_string()),
        }
    }
}

/// The fencing epoch changes with each placement and migration, and with each restart by a user.
fn of_task(task: &Task) -> String {
    etag_of(&(&task.id, task.created_ms, task.epoch, task.desired, task.paused))
}

fn of_node(node: &Node) -> String {
    let identity = (&node.name, node.registered_ms);
    let selection = (&node.info.labels, &node.label_overrides, &node.taints);
    let availability = (node.cordoned, node.draining, node.drain_deadline, node.deleting, node.off);

    etag_of(&(identity, selection, availability))
}

fn of_migration(migration: &Migration) -> String {
    etag_of(&(migration.id, &migration.task, &migration.source, &migration.target))
}

fn of_image(image: &Image) -> String {
    etag_of(&(&image.reference, &image.digest))
}

fn of_checkpoint(checkpoint: &Checkpoint) -> String {
    etag_of(&(&checkpoint.name, checkpoint.created_ms, checkpoint.deleted))
}

/// The directory tells a volume from another one that was attached under its name. The generation
/// changes whenever a task starts with the volume.
fn of_volume(volume: &Volume) -> String {
    let data = (&volume.id, &volume.node, &volume.dir, volume.generation);
    etag_of(&(data, volume.size_bytes, volume.reserved_bytes, &volume.destination))
}

fn etag_of(record: &impl Serialize) -> String {
    format!("{:016x}", digest_of(record))
}
