//! Reads a container's state from the kernel, without modifying the container or touching its
//! memory.
//!
//! An [`Inspection`] has four phases, so that most of the work can overlap with CRIU's.
//!
//! - The source reads the mappings while CRIU stops the threads. CRIU then waits for
//!   [`Inspection::record_threads`]. The other two phases run during the dump.
//! - The target reads the mappings and processes while CRIU restores credentials and registers. The
//!   migration then waits for [`Inspection::record_threads`] and [`Inspection::finish`].

mod descriptors;
mod mappings;
pub(super) mod namespaces;
pub(super) mod objects;
pub(super) mod process;
pub(super) mod threads;

use std::collections::BTreeMap;
use std::panic::resume_unwind;
use std::{io, thread};

use objects::{ObjectContext, OpenObject};

use super::container::{Container, Process, inspect_each};
use super::property::Property;
use super::snapshot::{FactSubject, Snapshot};
use super::{Row, options};
use crate::manifest::StdioPipes;
use crate::proc::ProcDir;

/// Number of open kernel objects (pipes, sockets and the like) that one thread inspects per batch.
/// A smaller batch isn't worth another thread.
const OBJECT_BATCH_SIZE: usize = 16;

/// The file descriptor numbers of each process.
pub(super) type ProcessFds = Vec<(Process, Vec<i32>)>;

/// An unfinished reading of a container's state from the kernel, with the values recorded so far.
#[derive(Default)]
pub(super) struct Inspection {
    snapshot: Snapshot,
    objects: Vec<OpenObject>,
}

/// Runs all inspection phases in sequence and returns the container's recorded state.
pub(super) fn all(container: &Container) -> io::Result<Snapshot> {
    let mut inspection = Inspection::of_mappings(container)?;
    let process_fds = inspection.record_threads(container)?;
    inspection.record_processes(container, &process_fds)?.finish(container, StdioPipes::default())
}

/// Returns each process's file descriptor numbers as recorded before the dump. `/proc` can't be
/// used during a restore, when the processes also hold some of CRIU's descriptors.
pub(super) fn expected_fds(had: &Snapshot, container: &Container) -> ProcessFds {
    let mut by_id = BTreeMap::<u32, Vec<i32>>::new();
    for fact in had.facts(Row::Descriptors).filter(|fact| fact.property == Property::Object) {
        if let FactSubject::Descriptor(id, fd) = fact.subject {
            by_id.entry(id).or_default().push(fd);
        }
    }

    container
        .processes
        .iter()
        .map(|process| (*process, by_id.remove(&process.id).unwrap_or_default()))
        .collect()
}

impl Inspection {
    pub(super) fn of_mappings(container: &Container) -> io::Result<Self> {
        let mut inspection = Self::default();
        let files = mappings::FileNameCache::default();
        inspect_each(
            container,
            &container.processes,
            &mut inspection.snapshot,
            |&process, into| mappings::record(container, process, &files, into),
        )?;
        Ok(inspection)
    }

    /// Records the container's threads, and the other state that CRIU's dump disturbs by adding
    /// file descriptors and changing socket options and the flags of terminals.
    /// Returns each process's descriptor numbers, for [`Self::record_processes`].
    pub(super) fn record_threads(&mut self, container: &Container) -> io::Result<ProcessFds> {
        let processes = &container.processes;
        self.snapshot.record(
            Row::Processes,
            FactSubject::Container,
            Property::ProcessCount,
            processes.len(),
        );

        inspect_each(container, processes, &mut self.snapshot, |&process, into| {
            let dir = ProcDir::of(process.pid)?;
            threads::record(container, process, &dir, into)?;
            let fds = dir.subdir("fd")?.numeric_entries()?;
            into.record(
                Row::Descriptors,
                FactSubject::Process(process.id),
                Property::DescriptorCount,
                fds.len(),
            );
            options::record_changed_by_dump(process, &fds, into)?;
            descriptors::record_terminal_flags(process, &dir, &fds, into)?;
            Ok((process, fds))
        })
    }

    /// Inspects the process-wide state and the descriptors of each process.
    pub(super) fn record_processes(
        mut self,
        container: &Container,
        process_fds: &ProcessFds,
    ) -> io::Result<Self> {
        let opened =
            inspect_each(container, process_fds, &mut self.snapshot, |(process, fds), into| {
                let dir = ProcDir::of(process.pid)?;
                process::record(container, *process, &dir, into)?;
                descriptors::record(container, *process, &dir, fds, into)
            })?;
        self.objects = distinct(opened.into_iter().flatten(), &mut self.snapshot);
        Ok(self)
    }

    /// Inspects the kernel objects behind the file descriptors, and the namespaces. Returns the
    /// container's complete recorded state.
    pub(super) fn finish(self, container: &Container, stdio: StdioPipes) -> io::Result<Snapshot> {
        let Self { mut snapshot, objects } = self;
        thread::scope(|scope| {
            let namespaces = thread::Builder::new()
                .spawn_scoped(scope, || namespaces::enter_and_inspect(container))?;
            let context = ObjectContext::find(container, &objects, stdio)?;
            inspect_each(
                container,
                &objects.chunks(OBJECT_BATCH_SIZE).collect::<Vec<_>>(),
                &mut snapshot,
                |some, into| {
                    for object in some.iter() {
                        objects::record(object, &context, into)?;
                    }
                    Ok(())
                },
            )?;
            snapshot.merge(namespaces.join().unwrap_or_else(|panic| resume_unwind(panic))?);

            Ok(snapshot)
        })
    }
}

/// Keeps the first file descriptor of each pipe, socket or deleted file, and records each other
/// descriptor as an alias of that one. Inode numbers can't be recorded instead, because a migration
/// changes them.
fn distinct(opened: impl Iterator<Item = OpenObject>, into: &mut Snapshot) -> Vec<OpenObject> {
    let mut firsts = BTreeMap::new();
    let mut objects = Vec::new();
    for object in opened {
        let holder = object.holder;
        let first = match object.identity() {
            Some(identity) => *firsts.entry(identity).or_insert(holder),
            None => holder,
        };

        if first == holder {
            objects.push(object);
        } else {
            into.record(Row::Descriptors, holder.subject(), Property::FirstDescriptor, first);
        }
    }
    objects
}
