//! Asks the kernel what a container has. Nothing here changes the container, or touches its memory.
//!
//! A [`Look`] has four parts, so that most of it can be taken while CRIU works on other things.
//!
//! - The source reads the mappings while CRIU stops the threads. CRIU then waits for [`Look::threads`]. The other two parts run
//!   during the dump.
//! - The target reads the mappings and the processes while CRIU restores credentials and registers. The move then waits for
//!   [`Look::threads`] and [`Look::rest`].

mod descriptors;
mod mappings;
pub(super) mod namespaces;
pub(super) mod objects;
pub(super) mod process;
pub(super) mod sockets;
pub(super) mod threads;

use std::collections::BTreeMap;
use std::panic::resume_unwind;
use std::{io, thread};

use super::container::{Container, ProcDir, Process, look_at_each};
use super::snapshot::{OBJECT, Snapshot, Subject};
use super::{Row, options};
use crate::manifest::StdioPipes;
use objects::{Object, Surroundings};

pub(super) const FIRST_DESCRIPTOR: &str = "the first descriptor of its object";

/// How many objects one thread looks at in a row. Fewer aren't worth another thread.
const OBJECTS_AT_A_TIME: usize = 16;

/// The numbers of each process's descriptors.
pub(super) type Numbers = Vec<(Process, Vec<i32>)>;

/// What has been seen so far.
#[derive(Default)]
pub(super) struct Look {
    snapshot: Snapshot,
    objects: Vec<Object>,
}

/// Looks at everything at once.
pub(super) fn all(container: &Container) -> io::Result<Snapshot> {
    let mut look = Look::mappings(container)?;
    let numbers = look.threads(container)?;
    look.processes(container, &numbers)?.rest(container, StdioPipes::default())
}

/// The descriptors that a snapshot knows. While CRIU restores, the processes also have some of CRIU's.
pub(super) fn numbers(had: &Snapshot, container: &Container) -> Numbers {
    let mut by_id = BTreeMap::<u32, Vec<i32>>::new();
    for fact in had.facts(Row::Descriptors).filter(|fact| fact.name == OBJECT) {
        if let Subject::Descriptor(id, fd) = fact.subject {
            by_id.entry(id).or_default().push(fd);
        }
    }
    container
        .processes
        .iter()
        .map(|process| (*process, by_id.remove(&process.id).unwrap_or_default()))
        .collect()
}

impl Look {
    pub(super) fn mappings(container: &Container) -> io::Result<Self> {
        let (mut look, files) = (Self::default(), mappings::Files::default());
        look_at_each(&container.processes, &mut look.snapshot, |&process, into| {
            mappings::note(container.side, process, &files, into)
        })?;
        Ok(look)
    }

    /// Looks at the threads, and at what else CRIU disturbs while it works: it adds descriptors, and sets socket options.
    pub(super) fn threads(&mut self, container: &Container) -> io::Result<Numbers> {
        let processes = &container.processes;
        self.snapshot.note(Row::Processes, Subject::Container, "the number of processes", processes.len());
        look_at_each(processes, &mut self.snapshot, |&process, into| {
            let dir = ProcDir::of(process.pid)?;
            threads::note(container, process, &dir, into)?;
            let fds = dir.below("fd")?.numbers()?;
            into.note(Row::Descriptors, Subject::Process(process.id), "the number of descriptors", fds.len());
            options::note_disturbed(process, &fds, into)?;
            Ok((process, fds))
        })
    }

    /// Looks at each process as a whole, and at its descriptors.
    pub(super) fn processes(mut self, container: &Container, numbers: &Numbers) -> io::Result<Self> {
        let opened = look_at_each(numbers, &mut self.snapshot, |(process, fds), into| {
            let dir = ProcDir::of(process.pid)?;
            process::note(container, *process, &dir, into)?;
            descriptors::note(*process, &dir, fds, into)
        })?;
        self.objects = distinct(opened.into_iter().flatten(), &mut self.snapshot);
        Ok(self)
    }

    /// Looks at what the descriptors lead to, and at the namespaces.
    pub(super) fn rest(self, container: &Container, stdio: StdioPipes) -> io::Result<Snapshot> {
        let Self { mut snapshot, objects } = self;
        thread::scope(|scope| {
            let namespaces =
                thread::Builder::new().spawn_scoped(scope, || namespaces::enter_and_look(container))?;
            let surroundings = Surroundings::find(container, &objects, stdio)?;
            look_at_each(
                &objects.chunks(OBJECTS_AT_A_TIME).collect::<Vec<_>>(),
                &mut snapshot,
                |some, into| some.iter().try_for_each(|object| objects::note(object, &surroundings, into)),
            )?;
            snapshot.merge(namespaces.join().unwrap_or_else(|panic| resume_unwind(panic))?);
            Ok(snapshot)
        })
    }
}

/// Keeps the first descriptor of each object, and notes of the others which one that is. Inode numbers change in a move.
fn distinct(opened: impl Iterator<Item = Object>, into: &mut Snapshot) -> Vec<Object> {
    let mut firsts = BTreeMap::new();
    let is_first = |object: &Object| {
        let Some(identity) = object.identity() else { return true };
        let first = *firsts.entry(identity).or_insert(object.holder);
        if first != object.holder {
            into.note(Row::Descriptors, object.holder.subject(), FIRST_DESCRIPTOR, first);
        }
        first == object.holder
    };
    opened.filter(is_first).collect()
}
