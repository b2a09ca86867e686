//! A model of the *copy*: the processes that the target builds while the container still runs on
//! the source. The model records the copy's *layout*, which is its processes, threads and mappings.
//!
//! This module doesn't touch the copy. Each change to the model comes with a *script*, a list of
//! system calls that the copy's threads run later to make the same change.

use std::collections::{BTreeMap, BTreeSet};

use dray_memory::pages::FIRST_MEMFD_NUMBER;
use dray_process::ranges::Span;

use crate::error::{Error, Result, require};
use crate::mappings::{self, AddressSpace};
use crate::script::{SCRATCH_FD, Script, call};
use crate::shared_memory::{SharedMemory, next_fd};
use crate::state::{Baseline, State};
use crate::timers::Clocks;
use crate::tree::{self, Node, Origin, Tree};
use crate::update::{ProcessLayout, Update};
use crate::{INIT, Id};

pub(super) const OPEN_FILES: usize = libc::RLIMIT_NOFILE as usize;

pub(super) struct Model {
    baseline: Baseline,
    processes: BTreeMap<Id, ProcessModel>,
    pub(super) shared: SharedMemory,
}

struct ProcessModel {
    node: Node,
    space: AddressSpace,
    file_table_size: u32,
}

impl Model {
    pub(super) fn new(baseline: Baseline, space: AddressSpace) -> Self {
        let init = ProcessModel { node: Node::blank_init(), space, file_table_size: 0 };
        Self { baseline, processes: [(INIT, init)].into(), shared: SharedMemory::default() }
    }

    /// Applies an update of the layout to the model, and returns the script that does the same to
    /// the copy.
    pub(super) fn plan(&mut self, update: &Update) -> Result<Script> {
        let mut script = Script::default();
        match update {
            Update::Exits(exits) => {
                for &(process, thread) in exits {
                    self.exit(process, thread, &mut script)?;
                }
            }
            Update::Process(id, layout) => self.ensure_process(*id, layout, &mut script)?,
            Update::Shared(layout) => self.shared.ensure(layout, &mut script)?,
            Update::RemoveShared { number } => self.shared.remove(*number, &mut script)?,
            Update::Discard { owner, pages } => {
                for &span in pages {
                    self.discard(*owner, span, &mut script)?;
                }
            }
            // These don't change the layout. Where they are valid, the callers handle them.
            Update::Begin { .. }
            | Update::Select(_)
            | Update::Pages
            | Update::Clocks(_)
            | Update::Frozen(_)
            | Update::Abandon => {
                return Err(Error::Invalid("update"));
            }
        }

        Ok(script)
    }

    pub(super) fn plan_completion(&self, state: &State, now: Clocks) -> Result<[Script; 2]> {
        state.plan(&self.tree(), &self.shared.fds, &self.baseline, now)
    }

    fn tree(&self) -> Tree<'_> {
        self.processes.iter().map(|(id, process)| (*id, &process.node)).collect()
    }

    fn exit(&mut self, id: Id, thread: Id, script: &mut Script) -> Result<()> {
        let has_children = self.processes.values().any(|other| other.node.parent == id);
        let node = &mut self.processes.get_mut(&id).ok_or(Error::Invalid("exit"))?.node;

        tree::exit(thread, 0, script);
        if !node.threads.remove(&thread) {
            require(
                thread == id && id != INIT && node.threads.is_empty() && !has_children,
                Error::Invalid("exit"),
            )?;
            tree::reap(id, node.parent, script);
            self.processes.remove(&id);
        }
        Ok(())
    }

    /// Gives a process of the copy the mappings and threads of `layout`, forking it first if it is
    /// new.
    fn ensure_process(
        &mut self,
        id: Id,
        layout: &ProcessLayout,
        script: &mut Script,
    ) -> Result<()> {
        mappings::validate(layout.vdso.iter().copied())?;
        mappings::validate(layout.mappings.iter().map(|mapping| mapping.span))?;

        let mut process = match self.processes.remove(&id) {
            Some(process) => process,
            None => self.fork(id, &layout.node, script)?,
        };
        script.switch_to(id);

        // Grow the descriptor table ahead of time. Once threads share the table, growing it takes
        // tens of milliseconds, which would lengthen the freeze when the files are opened.
        if process.file_table_size < layout.file_table_size {
            self.grow_file_table(layout.file_table_size, script);
            process.file_table_size = layout.file_table_size;
        }

        // The vDSO normally goes where the source has it. If the target's vDSO differs from the
        // source's, the target has chosen another address for it, which the task doesn't use.
        let vdso = match &self.baseline.vdso {
            Some(replacement) => &replacement.spans,
            None => &layout.vdso,
        };
        let diff = process.space.diff(vdso, &layout.mappings);
        for change in &diff.changes {
            change.apply(&self.shared.fds, script)?;
        }
        process.space = diff.result;

        for &thread in &layout.node.threads {
            let is_new = process.node.threads.insert(thread);
            if is_new {
                tree::spawn_thread(thread, script);
            }
        }

        self.processes.insert(id, process);
        Ok(())
    }

    fn grow_file_table(&self, size: u32, script: &mut Script) {
        let highest_allowed = self.baseline.limits[OPEN_FILES][1] - 1;
        let fd = u64::from(size.max(next_fd(&self.shared.fds).unsigned_abs())).min(highest_allowed);

        call!(script, eventfd2(0, 0)).returning(SCRATCH_FD);
        call!(script, fcntl(SCRATCH_FD, libc::F_DUPFD, fd)).returning(fd);
        call!(script, close(fd));
        call!(script, close(SCRATCH_FD));
    }

    fn fork(&self, id: Id, node: &Node, script: &mut Script) -> Result<ProcessModel> {
        let tree = self.tree();
        require(node.has_parent_in(&tree), Error::Invalid("parent"))?;
        let origin = Origin::of(id, node, &tree);
        tree::fork(id, node, origin, script);

        let space = self.processes[&origin.template(node)].space.forked();
        let node = Node { threads: BTreeSet::new(), ..*node };
        Ok(ProcessModel { node, space, file_table_size: 0 })
    }

    fn discard(&self, owner: u32, pages: Span, script: &mut Script) -> Result<()> {
        if owner >= FIRST_MEMFD_NUMBER {
            return self.shared.discard(owner, pages, script);
        }

        mappings::validate([pages])?;
        script.switch_to(owner);
        call!(script, madvise(pages.start, pages.bytes(), libc::MADV_DONTNEED));
        Ok(())
    }
}
