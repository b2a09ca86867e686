//! All that is read only from the frozen container, and the order in which it is restored.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use checkpoint_fixups::locks::HeldLock;
use checkpoint_inspect::spec::RestoreSecurityContext;
use serde::{Deserialize, Serialize};

use crate::error::{Error, Result, require};
use crate::files::Files;
use crate::mappings::{LateMemory, SharedFds};
use crate::namespaces::{DevLinks, Namespaces};
use crate::paths::NamedFile;
use crate::process::{Limits, Settings, Zombie};
use crate::script::{Script, Step, call};
use crate::shared_memory::SharedState;
use crate::system_v::Segment;
use crate::threads::ThreadState;
use crate::timers::Clocks;
use crate::tree::{self, Tree};
use crate::x86_64::{Registers, STUB};
use crate::{INIT, Id};

/// What a copy with the right layout lacks to become the frozen container.
#[derive(Debug, Serialize, Deserialize)]
pub struct State {
    pub(crate) clocks: Clocks,
    /// The memory of several processes. Siblings may share pages that their copies don't.
    pub(crate) anonymous_bytes: Option<u64>,
    pub(crate) namespaces: Namespaces,
    pub(crate) segments: Vec<Segment>,
    pub(crate) shared_memory: Vec<SharedState>,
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
    /// Starts with the main thread.
    pub(crate) threads: Vec<(ThreadState, Registers)>,
}

/// What the target has given the copy. None of it comes from the source.
#[derive(Debug)]
pub(crate) struct Baseline {
    pub(crate) sandbox: RestoreSecurityContext,
    pub(crate) limits: Limits,
    pub(crate) dev: DevLinks,
}

impl State {
    pub fn locks(&self) -> Vec<HeldLock> {
        self.files.locks()
    }

    pub(crate) fn plan(&self, tree: &Tree<'_>, shared: &SharedFds, baseline: &Baseline) -> Result<Script> {
        self.ensure_covers(tree)?;

        let mut script = Script::default();
        script.switch_to(INIT);
        self.namespaces.restore(&baseline.dev, &mut script)?;
        self.restore_relatives(&mut script);
        self.restore_memory(shared, &mut script)?;
        self.files.restore(shared, &mut script)?;
        for (&id, process) in &self.processes {
            process.finish(id, baseline, &mut script)?;
        }
        Ok(script)
    }

    /// A thread that was left out would keep all capabilities.
    fn ensure_covers(&self, tree: &Tree<'_>) -> Result<()> {
        require(self.processes.keys().eq(tree.keys()), Error::Invalid("set of processes"))?;
        require(self.files.processes().eq(tree.keys()), Error::Invalid("set of file tables"))?;

        for (id, process) in &self.processes {
            let mut ids = process.threads.iter().map(|(thread, _)| thread.id);
            let is_same = ids.next() == Some(*id)
                && ids.len() == tree[id].threads.len()
                && BTreeSet::from_iter(ids) == tree[id].threads;
            require(is_same, Error::Invalid("set of threads"))?;
        }
        require(
            self.zombies.iter().all(|zombie| tree.contains_key(&zombie.node.parent)),
            Error::Invalid("zombie"),
        )
    }

    fn restore_relatives(&self, script: &mut Script) {
        for zombie in &self.zombies {
            tree::fork(zombie.id, &zombie.node, script);
        }

        let (leaders, members): (Vec<_>, Vec<_>) = self.groups.iter().partition(|(id, group)| id == group);
        for (&id, &group) in leaders.into_iter().chain(members) {
            script.switch_to(id);
            call!(script, setpgid(0, group));
        }

        for zombie in &self.zombies {
            zombie.exit(script);
        }
    }

    fn restore_memory(&self, shared: &SharedFds, script: &mut Script) -> Result<()> {
        script.switch_to(INIT);
        for segment in &self.segments {
            segment.create(script)?;
        }

        for (&id, process) in &self.processes {
            script.switch_to(id);
            process.memory.restore(shared, script)?;
            process.settings.restore_before_files(script)?;
        }

        for segment in &self.segments {
            segment.mark(script);
        }
        for memory in &self.shared_memory {
            memory.restore(shared, script)?;
        }
        Ok(())
    }
}

impl ProcessState {
    fn finish(&self, id: Id, baseline: &Baseline, script: &mut Script) -> Result<()> {
        script.switch_to(id);
        self.settings.restore_after_files(&baseline.limits, script)?;

        // The main thread goes last, and removes the stub.
        for (thread, registers) in self.threads.iter().rev() {
            thread.restore(id, &baseline.sandbox, script)?;
            if thread.id == id {
                self.settings.restore_after_threads(script);
                call!(script, munmap(STUB.start, STUB.bytes()));
            }
            script.push(Step::SetRegisters(Box::new(registers.clone())));
        }
        Ok(())
    }
}
