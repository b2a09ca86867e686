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
    let sandbox = &spec.sandbox;
    // rseq(2) registrations aren't restored, so the container must have a seccomp filter that
    // denies that call. It must also lack the capabilities to change what the target sets up by
    // itself.
    let is_confined = !sandbox.filters.is_empty()
        && !sandbox.allows_rseq
        && sandbox.capabilities & ADMIN_CAPABILITIES == 0;
    require(is_confined, Unsupported::Sandbox)?;

    let resolver = Resolver::new(spec);
    for process in container.0.values() {
        // Besides init, only an `exec` command has its parent outside the container (`parent` is
        // 0). Such a command ends before the freeze, so fail with `Unsettled`, which the caller
        // treats as inconclusive rather than as unsupported.
        require(process.parent != 0 || process.id == INIT, Unsupported::Unsettled)?;
        let mappings = Listing::read(process.pid, &resolver)?.complete()?;
        for ring in mappings.aio_rings {
            AioContext::read(process, ring)?;
        }
        Filters::read(process, &resolver)?;
        Settings::read(process, &resolver)?;
        ThreadState::read(&process.threads[0], process, spec)?;
    }

    // Check that forks can recreate the sessions and process groups. Zombies are left out until the
    // freeze: they are short-lived, and in a running container each child that is newer than the
    // list of processes would look like one.
    process_groups(container, &[])?;
    system_v::Unclaimed::read(container.init()?)?;
    Namespaces::read(container.init()?, &spec.container.mounts)?;

    // Files without a name (memfds and deleted files) must be small, except for mapped memfds,
    // which are pre-copied. The resolver collects the unnamed files that it meets. So far it has
    // seen only mappings, and `files::check` adds the open files.
    let mapped_files = resolver.unnamed_files();
    files::check(container, &resolver)?;
    for (inode, file) in resolver.unnamed_files() {
        let is_mapped_memfd = file.directory.is_none() && mapped_files.contains_key(&inode);
        if !is_mapped_memfd {
            unnamed::check(&file, spec)?;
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
