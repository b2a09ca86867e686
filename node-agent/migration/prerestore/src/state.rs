//! All that is read only from the frozen container, and the order in which it is restored.
//!
//! Before the freeze, the target has built a *copy* of the container that has only its *layout*:
//! processes, threads, mappings and pages. The *state* is the rest, such as open files, credentials
//! and registers. The functions here restore nothing themselves. They append system calls to a
//! *script*, which the copy's threads run later; `switch_to` selects the thread that makes them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use dray_fixups::locks::HeldLock;
use dray_inspect::spec::RestoreSecurityContext;
use serde::{Deserialize, Serialize};

use crate::aio::AioContext;
use crate::budget::ZOMBIES_MAX;
use crate::error::{Error, Result, require};
use crate::files::Files;
use crate::mappings::{LateMemory, SharedFds};
use crate::namespaces::{DevLinks, Namespaces};
use crate::paths::NamedFile;
use crate::process::{Limits, Settings, Zombie};
use crate::script::{Script, Step, call};
use crate::seccomp::Filters;
use crate::shared_memory::{SharedState, next_fd};
use crate::system_v::Segment;
use crate::threads::ThreadState;
use crate::timers::Clocks;
use crate::tree::{self, Origin, Tree};
use crate::unnamed::SmallFile;
use crate::vdso::{Proxy, Replacement};
use crate::x86_64::{Registers, STUB};
use crate::{ContainerNumber, INIT, Id};

/// The states of a task's containers.
#[derive(Debug, Serialize, Deserialize)]
pub struct TaskState(pub(crate) BTreeMap<ContainerNumber, State>);

/// What a copy with the right layout lacks to become the frozen container.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct State {
    pub(crate) clocks: Clocks,
    /// The memory of several processes. Siblings may share pages that their copies don't.
    pub(crate) anonymous_bytes: Option<u64>,
    pub(crate) namespaces: Namespaces,
    pub(crate) segments: Vec<Segment>,
    pub(crate) shared_memory: Vec<SharedState>,
    pub(crate) small_files: Vec<SmallFile>,
    pub(crate) processes: BTreeMap<Id, ProcessState>,
    pub(crate) zombies: Vec<Zombie>,
    /// The group of each process that has left the first group of its session.
    pub(crate) groups: BTreeMap<Id, Id>,
    pub(crate) files: Files,
    pub(crate) transferred_files: Vec<Arc<NamedFile>>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ProcessState {
    pub(crate) settings: Settings,
    pub(crate) memory: LateMemory,
    pub(crate) aio: Vec<AioContext>,
    /// Set if the target has another vDSO.
    pub(crate) vdso: Option<Proxy>,
    pub(crate) filters: Filters,
    /// Starts with the main thread.
    pub(crate) threads: Vec<(ThreadState, Registers)>,
}

/// What the target has given the copy. None of it comes from the source.
#[derive(Debug)]
pub(crate) struct Baseline {
    pub(crate) sandbox: RestoreSecurityContext,
    pub(crate) limits: Limits,
    pub(crate) dev: DevLinks,
    pub(crate) vdso: Option<Replacement>,
}

impl TaskState {
    pub fn locks(&self) -> BTreeMap<ContainerNumber, Vec<HeldLock>> {
        self.0.iter().map(|(number, state)| (*number, state.files.locks())).collect()
    }

    /// Leaves the file locks to the caller, because the original still holds them.
    pub fn take_locks(&mut self) -> BTreeMap<ContainerNumber, Vec<HeldLock>> {
        let locks = self.locks();
        for state in self.0.values_mut() {
            state.files.forget_locks();
        }
        locks
    }
}

impl State {
    /// Ends each connect(2) whose handshake has completed since the thread stopped. A repetition
    /// would fail with `EISCONN`.
    pub(crate) fn complete_connects(&mut self) {
        for (&id, process) in &mut self.processes {
            for (_, registers) in &mut process.threads {
                registers.complete_connect(|fd| self.files.is_connected(id, fd));
            }
        }
    }

    /// Plans the two scripts that complete the copy. The first creates all objects. The second
    /// activates the files, drops the privileges and sets the registers. It lets connections send,
    /// so it may run only after the first script of every container. `tree` has the copy's
    /// processes, and `shared` the descriptors at which its init holds files without a name.
    pub(crate) fn plan(
        &self,
        tree: &Tree<'_>,
        shared: &SharedFds,
        baseline: &Baseline,
        now: Clocks,
    ) -> Result<[Script; 2]> {
        self.ensure_describes_exactly(tree)?;

        let mut creation = Script::default();
        creation.switch_to(INIT);
        self.namespaces.restore(&baseline.dev, &mut creation)?;
        let held_by_init = self.create_small_files(shared.clone(), &mut creation)?;
        self.restore_zombies_and_groups(tree.clone(), &mut creation);
        self.restore_memory(&held_by_init, baseline, &mut creation)?;

        // Restoring the files adds to both scripts: it extends `creation`, and starts `activation`.
        let mut activation = self.files.restore(&held_by_init, now, &mut creation)?;
        activation.push(Step::Barrier);
        for (&id, process) in &self.processes {
            process.finish(id, baseline, now, &mut activation)?;
        }
        activation.push(Step::Barrier);
        // Registers come last, because a thread that has them can make no more calls.
        for (thread, registers) in self.processes.values().flat_map(|process| &process.threads) {
            activation.switch_to(thread.id);
            activation.push(Step::SetRegisters(Box::new(registers.clone())));
        }
        Ok([creation, activation])
    }

    /// Checks that the state describes exactly the processes and threads that the copy has in
    /// `tree`. The copy's threads start with all capabilities, and only those in the state drop
    /// them. So a thread that a hostile source left out would keep them.
    fn ensure_describes_exactly(&self, tree: &Tree<'_>) -> Result<()> {
        let zombies: BTreeSet<_> = self.zombies.iter().map(|zombie| zombie.id).collect();
        // The tree may also have zombies, namely those that lead a session. They needn't be in
        // `self.processes`, because the script makes them exit. But that exit ends only the main
        // thread, so a zombie with further threads counts as living, and fails a check below.
        let will_exit = |id: &Id| zombies.contains(id) && tree[id].threads.is_empty();
        let living = tree.keys().filter(|id| !will_exit(id));
        require(self.processes.keys().eq(living), Error::Invalid("set of processes"))?;
        require(
            self.files.processes().eq(self.processes.keys()),
            Error::Invalid("set of file tables"),
        )?;

        for (id, process) in &self.processes {
            // The state lists the main thread first, and the tree lists only the others. The
            // lengths are compared too, because the set would hide a thread that is listed twice.
            let mut ids = process.threads.iter().map(|(thread, _)| thread.id);
            let is_same = ids.next() == Some(*id)
                && ids.len() == tree[id].threads.len()
                && BTreeSet::from_iter(ids) == tree[id].threads;
            require(is_same, Error::Invalid("set of threads"))?;
        }

        let is_valid = |zombie: &Zombie| {
            zombie.id != INIT
                && !self.processes.contains_key(&zombie.id)
                && zombie.node.has_parent_in(tree)
        };

        require(
            self.zombies.len() <= ZOMBIES_MAX && self.zombies.iter().all(is_valid),
            Error::Invalid("zombie"),
        )
    }

    fn create_small_files(&self, mut held: SharedFds, script: &mut Script) -> Result<SharedFds> {
        let linkable = self.files.linkable();
        for (file, fd) in self.small_files.iter().zip(next_fd(&held)..) {
            require(held.insert(file.inode, fd).is_none(), Error::Invalid("unnamed file"))?;
            file.create(fd, linkable.contains(&file.inode), script)?;
        }
        Ok(held)
    }

    fn restore_zombies_and_groups<'a>(&'a self, mut tree: Tree<'a>, script: &mut Script) {
        for Zombie { id, node, .. } in &self.zombies {
            if !tree.contains_key(id) {
                tree::fork(*id, node, Origin::of(*id, node, &tree), script);
                tree.insert(*id, node);
            }
        }

        tree::join_groups(&self.groups, script);
        for zombie in &self.zombies {
            zombie.exit(script);
        }
    }

    /// Restores the memory that the layout leaves out, and the settings that must precede the
    /// files. The processes do their parts in parallel.
    fn restore_memory(
        &self,
        shared: &SharedFds,
        baseline: &Baseline,
        script: &mut Script,
    ) -> Result<()> {
        script.switch_to(INIT);
        for segment in &self.segments {
            segment.create(script)?;
        }

        // Each process's calls run in the background, between two barriers.
        script.push(Step::Barrier);
        for (&id, process) in &self.processes {
            script.switch_to(id);
            process.memory.restore(shared, script)?;
            for context in &process.aio {
                context.restore(script)?;
            }

            // If the target has another vDSO, a proxy takes the place of the original's.
            if let Some(replacement) = &baseline.vdso {
                let proxy = process.vdso.as_ref().ok_or(Error::Invalid("vDSO"))?;
                proxy.restore(replacement, script)?;
            }

            process.settings.restore_before_files(script)?;
            script.push(Step::RunPrecedingInBackground);
        }
        script.push(Step::Barrier);

        // Mark System V segments for removal only now that they are mapped. The kernel would
        // destroy a marked segment that no process has mapped.
        for segment in &self.segments {
            segment.restore_lock_and_removal(script);
        }
        // Restore the seals of shared memory only now, because a seal could forbid the mappings.
        for memory in &self.shared_memory {
            memory.restore(shared, script)?;
        }
        Ok(())
    }
}

impl ProcessState {
    fn finish(&self, id: Id, baseline: &Baseline, now: Clocks, script: &mut Script) -> Result<()> {
        script.switch_to(id);
        self.settings.restore_after_files(&baseline.limits, now, script)?;

        self.filters.restore_shared(script);

        // The main thread goes last, and removes the stub.
        for (thread, _) in self.threads.iter().rev() {
            self.filters.restore_thread(thread.id, script);
            thread.restore(id, &baseline.sandbox, script)?;
        }
        self.settings.restore_after_threads(script);
        call!(script, munmap(STUB.start, STUB.bytes()));
        script.push(Step::RunPrecedingInBackground);
        Ok(())
    }
}
