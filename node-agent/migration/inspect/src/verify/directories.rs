//! Restores the position of directories that have been read to their end ([`crate::directory`]).

use std::io;
use std::mem::MaybeUninit;

use dray_linux::process::{duplicate_fd, pidfd};
use rustix::fs::RawDir;

use super::Row;
use super::container::Container;
use super::property::Property;
use super::snapshot::{FactSubject, Snapshot};

/// Reads those directories to their end that were there on the source. Call this in CRIU's
/// `post-restore` hook.
pub(super) fn restore(had: &Snapshot, container: &Container) -> io::Result<()> {
    for fact in had.facts(Row::Descriptors).filter(|fact| fact.property == Property::DirectoryEnd) {
        let FactSubject::Descriptor(_, fd) = fact.subject else { return Err(fact.malformed()) };
        let directory = duplicate_fd(pidfd(container.pid_of(fact.subject)?)?, fd)?;

        let mut buffer = [MaybeUninit::uninit(); 4096];
        let mut entries = RawDir::new(&directory, &mut buffer);
        // The comparison notices if an error has ended this early.
        while let Some(Ok(_)) = entries.next() {}
    }

    Ok(())
}
