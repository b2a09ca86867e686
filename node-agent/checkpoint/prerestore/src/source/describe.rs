//! Collects the [`State`] from the readers of all kinds of objects.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use checkpoint_inspect::preflight::anonymous_bytes;
use checkpoint_process::threads::map_in_parallel;

use super::{FrozenScan, Source, StoppedThreads};
use crate::container::{Container, PidNamespace, Process, SourceSpec};
use crate::error::{Result, Unsupported, require};
use crate::mappings::{LateMemory, Listing};
use crate::namespaces::Namespaces;
use crate::paths::{Linked, Resolver};
use crate::process::{Settings, Zombie};
use crate::shared_memory::SharedState;
use crate::state::{ProcessState, State};
use crate::threads::ThreadState;
use crate::timers::Clocks;
use crate::tree::{self, Node};
use crate::x86_64::Registers;
use crate::{INIT, Id, files, system_v};

/// `CAP_NET_ADMIN` and `CAP_SYS_ADMIN`, with which a task can change what the target sets up by itself.
const ADMIN_CAPABILITIES: u64 = 1 << 12 | 1 << 21;

/// Runs the readers that a running container doesn't notice, for their errors.
pub(super) fn check(container: &Container, spec: &Arc<SourceSpec>) -> Result<()> {
    let sandbox = &spec.sandbox;
    let is_ordinary =
        !sandbox.filters.is_empty() && !sandbox.allows_rseq && sandbox.capabilities & ADMIN_CAPABILITIES == 0;
    require(is_ordinary, Unsupported::Sandbox)?;

    let resolver = Resolver::new(spec);
    let host = Clocks::of_host()?;
    for process in container.0.values() {
        // An `exec` command ends before the freeze.
        require(process.parent != 0 || process.id == INIT, Unsupported::Unsettled)?;
        Listing::read(process.pid, &resolver)?.complete()?;
        Settings::read(process, &resolver, host)?;
        ThreadState::read(&process.threads[0], process, spec)?;
    }
    groups(&container.0.values().collect::<Vec<_>>())?;
    files::check(container, &resolver)
}

pub(super) fn read(source: &Source, scan: &FrozenScan, threads: &StoppedThreads) -> Result<State> {
    let FrozenScan { container, listings, resolver } = scan;
    let spec = &source.spec;
    let init = container.init()?;
    threads.ensure_count(container.0.values().map(|process| process.threads.len()).sum())?;
    ensure_separate(container)?;

    let host = Clocks::of_host()?;
    let processes = map_in_parallel(container.0.values(), |process| {
        let present = &source.originals[&process.id].present;
        let memory = LateMemory::read(process.pid, &listings[&process.id], present)?;
        let state = ProcessState {
            settings: Settings::read(process, resolver, host)?,
            memory: resolver.budget.charge(memory)?,
            threads: read_threads(process, threads, resolver, host)?,
        };
        Ok((process.id, state))
    });
    let zombies = zombies(container, source.namespace)?;

    let mut late = Vec::new();
    for (id, listing) in listings {
        late.extend(listing.late.iter().map(|mapping| (container.0[id].pid, mapping)));
    }

    Ok(State {
        processes: processes.into_iter().collect::<Result<_>>()?,
        clocks: Clocks::of(init.pid)?,
        anonymous_bytes: match container.0.len() {
            1 => None,
            _ => Some(anonymous_bytes(init.pid, &spec.container.freezer)?),
        },
        namespaces: Namespaces::read(init, &spec.container.mounts)?,
        segments: system_v::read(init, &late, spec)?,
        groups: groups(&container.0.values().chain(&zombies).collect::<Vec<_>>())?,
        zombies: zombies
            .iter()
            .map(|zombie| resolver.budget.charge(Zombie::read(zombie, spec)?))
            .collect::<Result<_>>()?,
        files: files::read(container, resolver)?,
        // These list what the resolver has found above.
        shared_memory: shared_memory(source, resolver)?,
        transferred_files: resolver.transferred_files(),
    })
}

fn read_threads(
    process: &Process,
    stopped: &StoppedThreads,
    resolver: &Resolver,
    host: Clocks,
) -> Result<Vec<(ThreadState, Registers)>> {
    let mut threads = Vec::new();
    for thread in &process.threads {
        let registers =
            stopped.registers(thread.tid)?.for_target(process.pid, thread.handle, host.monotonic())?;
        let state = ThreadState::read(thread, process, &resolver.spec)?;
        threads.push(resolver.budget.charge((state, registers))?);
    }
    Ok(threads)
}

fn shared_memory(source: &Source, resolver: &Resolver) -> Result<Vec<SharedState>> {
    let mut states = Vec::new();
    for (inode, file) in resolver.memory_files() {
        // Scans find only the memfds that are mapped.
        require(source.shared.has(inode), Linked::Memory(file.clone()).unsupported())?;
        states.push(SharedState::read(&file, &source.spec)?);
    }
    Ok(states)
}

/// Checks that processes share nothing that a fork copies.
fn ensure_separate(container: &Container) -> Result<()> {
    let mut seen = BTreeSet::<u64>::new();
    for process in container.0.values() {
        for member in ["mm", "files", "fs"] {
            require(seen.insert(process.task().get(member)?), Unsupported::CloneFlags)?;
        }
    }
    Ok(())
}

/// Finds the children that have left the cgroup.
fn zombies(container: &Container, namespace: PidNamespace) -> Result<Vec<Process>> {
    let mut zombies = Vec::new();
    for thread in container.0.values().flat_map(|process| &process.threads) {
        for child in thread.task.list("children", "task_struct", "sibling")? {
            let (pid, id) = namespace.ids_of(&child)?;
            if !container.0.contains_key(&id) {
                zombies.push(Process::read(pid, namespace)?);
            }
        }
    }
    Ok(zombies)
}

/// Returns [`State::groups`], if forks can recreate the sessions and each group has its leader.
fn groups(processes: &[&Process]) -> Result<BTreeMap<Id, Id>> {
    let nodes: Vec<_> = processes.iter().map(|process| (process.id, Node::of(process))).collect();
    let order = tree::creation_order(&nodes.iter().map(|(id, node)| (*id, node)).collect());
    require(order.len() == processes.len(), Unsupported::Orphan)?;

    let moved = processes.iter().filter(|process| process.group != process.session);
    let groups: BTreeMap<_, _> = moved.map(|process| (process.id, process.group)).collect();
    require(groups.values().all(|group| groups.get(group) == Some(group)), Unsupported::Orphan)?;
    Ok(groups)
}
