//! Asks the kernel what a container has. Nothing here changes the container, or touches its memory.

mod descriptors;
mod mappings;
pub(super) mod namespaces;
pub(super) mod objects;
pub(super) mod process;
pub(super) mod sockets;
pub(super) mod threads;

use std::collections::BTreeMap;
use std::io;

use super::container::{Container, ProcDir, Process, look_at_each};
use super::snapshot::{Snapshot, Subject};
use super::{Row, options};
use crate::manifest::StdioPipes;
use objects::{Object, Surroundings};

/// How many objects one thread looks at in a row. Fewer aren't worth another thread.
const OBJECTS_AT_A_TIME: usize = 16;

/// The first half of a look.
pub(super) struct First {
    snapshot: Snapshot,
    /// The numbers of each process's descriptors.
    descriptors: Vec<(Process, Vec<i32>)>,
}

/// Looks at everything.
pub(super) fn all(container: &Container) -> io::Result<Snapshot> {
    rest(container, first(container)?, StdioPipes::default())
}

/// Looks at what CRIU disturbs while it dumps: it adds mappings and descriptors, blocks signals, and sets socket options.
pub(super) fn first(container: &Container) -> io::Result<First> {
    let mut snapshot = Snapshot::default();
    snapshot.note(Row::Processes, Subject::Container, "the number of processes", container.processes.len());
    let files = mappings::Files::default();
    let descriptors = look_at_each(&container.processes, &mut snapshot, |&process, into| {
        let dir = ProcDir::of(process.pid)?;
        threads::note(container, process, &dir, into)?;
        mappings::note(process, &dir, &files, into)?;
        let fds = dir.below("fd")?.numbers()?;
        options::note_disturbed(process, &fds, into)?;
        Ok((process, fds))
    })?;
    Ok(First { snapshot, descriptors })
}

/// Looks at all that [`first`] has left.
pub(super) fn rest(container: &Container, first: First, stdio: StdioPipes) -> io::Result<Snapshot> {
    let First { mut snapshot, descriptors } = first;
    let opened = look_at_each(&descriptors, &mut snapshot, |(process, fds), into| {
        let dir = ProcDir::of(process.pid)?;
        process::note(container, *process, &dir, into)?;
        descriptors::note(*process, &dir, fds, into)
    })?;
    let objects = distinct(opened.into_iter().flatten(), &mut snapshot);
    let surroundings = Surroundings::find(container, &objects, stdio)?;
    look_at_each(&objects.chunks(OBJECTS_AT_A_TIME).collect::<Vec<_>>(), &mut snapshot, |some, into| {
        some.iter().try_for_each(|object| objects::note(object, &surroundings, into))
    })?;
    namespaces::note(container, &mut snapshot)?;
    Ok(snapshot)
}

/// Keeps the first descriptor of each object, and notes of the others which one that is. Inode numbers change in a move.
fn distinct(opened: impl Iterator<Item = Object>, into: &mut Snapshot) -> Vec<Object> {
    let mut firsts = BTreeMap::new();
    let is_first = |object: &Object| {
        let Some(identity) = object.identity() else { return true };
        let first = *firsts.entry(identity).or_insert(object.holder);
        if first != object.holder {
            into.note(Row::Descriptors, object.holder.subject(), "the first descriptor of its object", first);
        }
        first == object.holder
    };
    opened.filter(is_first).collect()
}
