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

/// Runs the readers that a running container doesn't notice, for their errors.
pub(super) fn check(container: &Container, spec: &Arc<SourceSpec>) -> Result<()> {
    let sandbox = &spec.sandbox;
    let is_ordinary = !sandbox.filters.is_empty()
        && !sandbox.allows_rseq
        && sandbox.capabilities & ADMIN_CAPABILITIES == 0;
    require(is_ordinary, Unsupported::Sandbox)?;

    let resolver = Resolver::new(spec);
    for process in container.0.values() {
        // An `exec` command ends before the freeze.
        require(process.parent != 0 || process.id == INIT, Unsupported::Unsettled)?;
        for ring in Listing::read(process.pid, &resolver)?.complete()?.aio_rings {
            AioContext::read(process, ring)?;
        }
        Filters::read(process, &resolver)?;
        Settings::read(process, &resolver)?;
        ThreadState::read(&process.threads[0], process, spec)?;
    }
    // Zombies are left to the freeze. They are short-lived, and each newer child would look like
    // one.
    groups(container, &[])?;
    system_v::Unclaimed::read(container.init()?)?;
    Namespaces::read(container.init()?, &spec.container.mounts)?;

    let mapped = resolver.unnamed_files();
    files::check(container, &resolver)?;
    for (inode, file) in resolver.unnamed_files() {
        if file.directory.is_some() || !mapped.contains_key(&inode) {
            unnamed::check(&file, spec)?;
        }
    }
    Ok(())
}

/// Returns [`crate::state::State::groups`], if forks can recreate the sessions and the groups.
pub(super) fn groups(container: &Container, zombies: &[Process]) -> Result<BTreeMap<Id, Id>> {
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
