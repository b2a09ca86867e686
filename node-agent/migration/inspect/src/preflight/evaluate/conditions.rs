//! Finds process conditions that block a migration, from the information collected about a
//! container. Does no I/O.

use crate::preflight::deferred::DEFER_SECONDS_MAX;
use crate::preflight::facts::{ContainerFacts, Descriptor, ProcessFacts, QUEUED_SIGNALS_MAX};
use crate::preflight::report::{Blocker, ProcessCondition};

/// Number of free file descriptors that a process needs to be migrated. CRIU opens three in the
/// process during a dump, and a restore needs one more.
const FREE_DESCRIPTORS_MIN: u64 = 4;

pub(super) fn process_blockers(process: &ProcessFacts, facts: &ContainerFacts) -> Vec<Blocker> {
    let tracer = facts.processes.iter().find(|other| other.pid == process.tracer);
    let of_process = [
        tracer.map(|tracer| ProcessCondition::TracedWithin(tracer.name.clone())),
        facts
            .address_space_sharers
            .contains(&process.pid)
            .then_some(ProcessCondition::SharedMemory),
        process
            .has_too_many_queued_signals
            .then_some(ProcessCondition::QueuedSignals(QUEUED_SIGNALS_MAX)),
        no_descriptors(process),
    ];

    let of_descriptors = process.descriptors.iter().flat_map(|fd| {
        [
            deleted_watch(fd, facts),
            deferred_handshake(fd, facts),
            (fd.socket.is_some() && facts.closed_peer_inodes.contains(&fd.inode()))
                .then_some(ProcessCondition::ClosedSender(fd.fd)),
        ]
    });
    let all = of_process.into_iter().chain(of_descriptors).flatten();
    all.map(|condition| Blocker::Process { process: process.name.clone(), condition }).collect()
}

fn no_descriptors(process: &ProcessFacts) -> Option<ProcessCondition> {
    let limit = process.open_files_max?;
    let taken =
        process.descriptors.iter().filter(|fd| u64::from(fd.fd.unsigned_abs()) < limit).count();
    (taken as u64 + FREE_DESCRIPTORS_MIN > limit).then_some(ProcessCondition::NoDescriptors(limit))
}

/// Detects an inotify watch on a deleted file. Only open files are searched, because the kernel
/// removes such a watch once the file is no longer in use.
fn deleted_watch(inotify: &Descriptor, facts: &ContainerFacts) -> Option<ProcessCondition> {
    if inotify.watched.is_empty() {
        return None;
    }

    // A watch reports the mount's device. On overlayfs, stat(2) may report a different one.
    let is_watched = |fd: &&Descriptor| {
        let mount = facts.mounts.iter().find(|mount| mount.id == fd.mount);
        mount.is_some_and(|mount| inotify.watched.contains(&(mount.device.clone(), fd.inode())))
    };
    let open = facts.processes.iter().flat_map(|process| &process.descriptors);
    let file = open.filter(|fd| fd.deleted_bytes.is_some()).find(is_watched)?;
    Some(ProcessCondition::DeletedWatch(file.link.trim_end_matches(" (deleted)").into()))
}

fn deferred_handshake(listener: &Descriptor, facts: &ContainerFacts) -> Option<ProcessCondition> {
    let deferring =
        listener.defer_accept.filter(|deferring| deferring.seconds > DEFER_SECONDS_MAX)?;
    facts
        .half_open
        .contains(&deferring.port)
        .then_some(ProcessCondition::DeferredHandshake(deferring.port))
}
