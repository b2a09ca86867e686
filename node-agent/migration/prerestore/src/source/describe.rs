//! Collects the [`State`] from the readers of all kinds of objects.
//!
//! The state is what is read only once, while the container is frozen: open files, signals,
//! credentials and registers. A `Follower` has tracked the container's memory until then. The
//! scan's `resolver` describes the files that the readers come across, and its `budget` limits the
//! size of the state.

use std::collections::{BTreeMap, BTreeSet};

use dray_inspect::preflight::anonymous_bytes;
use dray_process::threads::map_in_parallel;

use super::StoppedThreads;
use super::check::process_groups;
use super::follower::{ContainerScan, Follower};
use crate::aio::AioContext;
use crate::budget::ZOMBIES_MAX;
use crate::container::{Container, PidNamespace, Process, SourceSpec};
use crate::error::{Result, Unsupported, require};
use crate::mappings::LateMemory;
use crate::namespaces::Namespaces;
use crate::paths::Resolver;
use crate::process::{Settings, Zombie};
use crate::seccomp::Filters;
use crate::shared_memory::SharedState;
use crate::state::{ProcessState, State};
use crate::threads::ThreadState;
use crate::timers::Clocks;
use crate::unnamed::SmallFile;
use crate::vdso::{self, Proxy, vdso_image};
use crate::x86_64::Registers;
use crate::{Id, files, system_v};

/// Reads the frozen containers of a task, which share their network.
pub(super) struct Describer {
    loopback: files::Loopback,
    replaces_vdso: bool,
}

impl Describer {
    pub(super) fn new(replaces_vdso: bool) -> Self {
        Self { loopback: files::Loopback::new(), replaces_vdso }
    }

    /// Reads the state of one frozen container. Fails if its processes or threads have changed
    /// since they were stopped.
    pub(super) fn read(
        &self,
        follower: &Follower,
        scan: &ContainerScan,
        threads: &StoppedThreads,
    ) -> Result<State> {
        let ContainerScan { container, listings, resolver } = scan;
        let spec = &follower.spec;
        let init = container.init()?;
        threads.ensure_count(container.0.values().map(|process| process.threads.len()).sum())?;
        ensure_nothing_shared(container)?;

        let processes = self.read_processes(follower, scan, threads)?;
        let zombies = zombies(container, follower.namespace)?;

        // *Late* mappings are those that can be restored only during the freeze. They include the
        // attachments of System V segments.
        let mut late_mappings = Vec::new();
        for (id, listing) in listings {
            late_mappings.extend(listing.late.iter().map(|mapping| (container.0[id].pid, mapping)));
        }

        let mut state = State {
            processes,
            clocks: Clocks::of(init.pid)?,
            anonymous_bytes: anonymous_bytes_if_multiprocess(container, spec)?,
            namespaces: Namespaces::read(init, &spec.container.mounts)?,
            segments: system_v::SegmentTable::read(init)?.read_segments(&late_mappings, spec)?,
            groups: process_groups(container, &zombies)?,
            zombies: zombies
                .iter()
                .map(|zombie| resolver.budget.charge(Zombie::read(zombie, spec)?))
                .collect::<Result<_>>()?,
            files: files::read(container, resolver, &self.loopback)?,
            // These three must come last: they list the files that the resolver has seen so far.
            shared_memory: shared_memory(resolver)?,
            small_files: small_files(follower, resolver)?,
            transferred_files: resolver.transferred_files(),
        };
        // A thread that was stopped in connect(2) must not repeat the call if the handshake has
        // completed since, or it would get `EISCONN`.
        state.complete_connects();

        // Even a frozen process can be killed, and what was read from its freed kernel structs
        // would then be garbage.
        ensure_still_alive(container)?;
        Ok(state)
    }

    /// Reads the state of each process and its threads, in parallel. Each part is charged to the
    /// budget that limits the size of the state.
    fn read_processes(
        &self,
        follower: &Follower,
        scan: &ContainerScan,
        stopped: &StoppedThreads,
    ) -> Result<BTreeMap<Id, ProcessState>> {
        let ContainerScan { container, listings, resolver } = scan;
        let host_clocks = Clocks::of_host()?;
        let kernel_vdso = vdso_image()?;

        let states = map_in_parallel(container.0.values(), |process| {
            vdso::ensure_unmodified(process, &kernel_vdso)?;

            // Most memory is sent separately. The state has only the mappings that can't be
            // restored before the freeze, such as those of files in volumes.
            let listing = &listings[&process.id];
            let present_pages = &follower.originals[&process.id].present;
            let memory = LateMemory::read(process.pid, listing, present_pages)?;
            let aio = listing
                .aio_rings
                .iter()
                .map(|ring| resolver.budget.charge(AioContext::read(process, *ring)?));
            let threads = read_threads(process, stopped, resolver, host_clocks)?;
            let instruction_pointers =
                threads.iter().map(|(_, registers)| registers.instruction_pointer());
            // If the target's kernel has another vDSO, the process needs a proxy at the old one's
            // address, whose functions jump to the new one.
            let vdso_proxy = if self.replaces_vdso {
                Some(Proxy::read(process.pid, listing, instruction_pointers)?)
            } else {
                None
            };

            let state = ProcessState {
                settings: resolver.budget.charge(Settings::read(process, resolver)?)?,
                memory: resolver.budget.charge(memory)?,
                aio: aio.collect::<Result<_>>()?,
                vdso: resolver.budget.charge(vdso_proxy)?,
                filters: Filters::read(process, resolver)?,
                threads,
            };
            Ok((process.id, state))
        });

        states.into_iter().collect()
    }
}

/// Returns the size of the container's anonymous memory, if it has several processes. Only those
/// can share pages that their copies don't.
fn anonymous_bytes_if_multiprocess(
    container: &Container,
    spec: &SourceSpec,
) -> Result<Option<u64>> {
    if container.0.len() == 1 {
        return Ok(None);
    }
    Ok(Some(anonymous_bytes(container.init()?.pid, &spec.container.freezer)?))
}

/// Even a frozen process can be killed, and then its structs may have been freed while they were
/// read. A process that still has its address space hasn't exited.
fn ensure_still_alive(container: &Container) -> Result<()> {
    for process in container.0.values() {
        let current_mm = process.threads[0].handle.read()?.get::<u64>("mm")?;
        require(current_mm == process.task().get::<u64>("mm")?, Unsupported::Unsettled)?;
    }
    Ok(())
}

fn read_threads(
    process: &Process,
    stopped: &StoppedThreads,
    resolver: &Resolver,
    host: Clocks,
) -> Result<Vec<(ThreadState, Registers)>> {
    let mut threads = Vec::new();
    for thread in &process.threads {
        let registers = stopped.registers(thread.tid)?.for_target(
            process.pid,
            thread.handle,
            host.monotonic(),
        )?;
        let state = ThreadState::read(thread, process, &resolver.spec)?;
        threads.push(resolver.budget.charge((state, registers))?);
    }
    Ok(threads)
}

fn shared_memory(resolver: &Resolver) -> Result<Vec<SharedState>> {
    let memfds = resolver.unnamed_files().into_values().filter(|file| file.directory.is_none());
    memfds.map(|file| SharedState::read(&file, &resolver.spec)).collect()
}

/// Scans find only the memfds that are mapped.
fn small_files(follower: &Follower, resolver: &Resolver) -> Result<Vec<SmallFile>> {
    let unsent =
        resolver.unnamed_files().into_values().filter(|file| !follower.shared.has(file.inode()));
    unsent.map(|file| resolver.budget.charge(SmallFile::read(&file, &resolver.spec)?)).collect()
}

/// Checks that processes share nothing that a fork copies.
fn ensure_nothing_shared(container: &Container) -> Result<()> {
    let mut seen = BTreeSet::<u64>::new();
    for process in container.0.values() {
        for member in ["mm", "files", "fs"] {
            require(seen.insert(process.task().get(member)?), Unsupported::CloneFlags)?;
        }
    }
    Ok(())
}

/// Finds the children that have left the cgroup. Session leaders come first.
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

    require(zombies.len() <= ZOMBIES_MAX, Unsupported::Size)?;
    zombies.sort_by_key(|zombie| zombie.session != zombie.id);
    Ok(zombies)
}
