//! Checks whether a container is supported, as far as that shows while it runs.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::aio::AioContext;
use crate::container::{Container, Process, SourceSpec};
use crate::error::{Result, Unsupported, require};
use crate::mappings::Listing;
use crate::namespaces::Namespaces;
use crate::paths::Resolver;
use crate::process::Settings;
use crate::seccomp::Filters;
use crate::threads::ThreadState;
use crate::tree::{self, Node};
use crate::{INIT, Id, files, system_v, unnamed};

/// `CAP_NET_ADMIN` and `CAP_SYS_ADMIN`, with which a task can change what the target sets up by
/// itself.
const ADMIN_CAPABILITIES: u64 = 1 << 12 | 1 << 21;

/// Fails if a running container has something that pre-restore doesn't support. Each kind of object
/// has a `read` that fails on what it doesn't support. This function calls those that don't disturb
/// the container, only for their errors, and discards what they read.
pub(super) fn check_supported(container: &Container, spec: &Arc<SourceSpec>) -> Result<()> {
    check_confinement(spec)?;

    let resolver = Resolver::new(spec);
    for process in container.0.values() {
        check_process(process, spec, &resolver)?;
    }

    // Check that forks can recreate the sessions and process groups. Zombies are left out until the
    // freeze: they are short-lived, and in a running container each child that is newer than the
    // list of processes would look like one.
    process_groups(container, &[])?;
    system_v::SegmentTable::read(container.init()?)?;
    Namespaces::read(container.init()?, &spec.container.mounts)?;

    check_files(container, spec, &resolver)
}

/// Fails unless the container is denied rseq(2), whose registrations aren't restored, and lacks the
/// capabilities to change what the target sets up by itself.
fn check_confinement(spec: &SourceSpec) -> Result<()> {
    let sandbox = &spec.sandbox;
    let denies_rseq = !sandbox.filters.is_empty() && !sandbox.allows_rseq;
    let is_admin = sandbox.capabilities & ADMIN_CAPABILITIES != 0;
    require(denies_rseq && !is_admin, Unsupported::Sandbox)
}

/// Checks a process's mappings, AIO contexts, seccomp filters, settings and first thread.
fn check_process(process: &Process, spec: &Arc<SourceSpec>, resolver: &Resolver) -> Result<()> {
    // Besides init, only an `exec` command has its parent outside the container (`parent` is 0).
    // Such a command ends before the freeze, so fail with `Unsettled`, which means inconclusive
    // rather than unsupported.
    require(process.parent != 0 || process.id == INIT, Unsupported::Unsettled)?;

    let mappings = Listing::read(process.pid, resolver)?.require_none_left_out()?;
    for ring in mappings.aio_rings {
        AioContext::read(process, ring)?;
    }
    Filters::read(process, resolver)?;
    Settings::read(process, resolver)?;
    ThreadState::read(&process.threads[0], process, spec)?;
    Ok(())
}

/// Checks the open files, and that files without a name (memfds and deleted files) are small. A
/// mapped memfd may be large, because it is pre-copied.
///
/// `resolver` collects the unnamed files that it meets, and must have seen only mappings so far.
fn check_files(container: &Container, spec: &Arc<SourceSpec>, resolver: &Resolver) -> Result<()> {
    let mapped_files = resolver.unnamed_files();
    files::check(container, resolver)?;

    for (inode, file) in resolver.unnamed_files() {
        let is_mapped_memfd = file.directory.is_none() && mapped_files.contains_key(&inode);
        if !is_mapped_memfd {
            unnamed::check_recreatable(&file, spec)?;
        }
    }
    Ok(())
}

/// Returns [`crate::state::State::groups`], if forks can recreate the sessions and the groups.
pub(super) fn process_groups(
    container: &Container,
    zombies: &[Process],
) -> Result<BTreeMap<Id, Id>> {
    let all = || container.0.values().chain(zombies);
    let nodes: BTreeMap<_, _> = all().map(|process| (process.id, Node::of(process))).collect();
    let order = tree::creation_order(&nodes.iter().map(|(id, node)| (*id, node)).collect());
    require(order.len() == nodes.len(), Unsupported::Orphan)?;

    let moved = all().filter(|process| process.group != process.session);
    let groups: BTreeMap<_, _> = moved.map(|process| (process.id, process.group)).collect();
    let has_left = |leader: &Id| nodes.contains_key(leader) && groups.get(leader) != Some(leader);
    require(!groups.values().any(has_left), Unsupported::Orphan)?;
    Ok(groups)
}
