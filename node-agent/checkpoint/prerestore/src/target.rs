//! The target's side: applies updates to the copy. It trusts none of them.

mod batch;
mod tracer;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use std::{fs, io, thread};

use checkpoint_inspect::preflight::copy_fits;
use checkpoint_inspect::spec::RestoreSecurityContext;
use checkpoint_memory::pages::FIRST_MEMFD_NUMBER;
use checkpoint_process::freezer::{FREEZE_TIMEOUT, Freezer};
use checkpoint_process::ranges::{Ranges, Span};
use checkpoint_process::sys::sched;
use checkpoint_process::vmas;
use tracing::instrument;

use self::tracer::Tracer;
use crate::error::{Error, Result, Unsupported, require};
use crate::mappings::{self, AddressSpace, Change};
use crate::namespaces::DevLinks;
use crate::process::Limits;
use crate::script::{SCRATCH_FD, Script, call};
use crate::shared_memory::SharedMemory;
use crate::state::{Baseline, State};
use crate::timers::Clocks;
use crate::tree::{self, Node};
use crate::update::{ProcessLayout, Update};
use crate::x86_64::{Platform, STUB};
use crate::{INIT, Id, credentials, files, paths, signals};

/// How long a freeze may wait for the copy's clocks, so that the task never sees them go back.
const CLOCK_LAG_MAX: Duration = Duration::from_secs(1);

const OPEN_FILES: usize = libc::RLIMIT_NOFILE as usize;

/// A copy that is being built. It must stay on the thread that has created it, and dies with that
/// thread unless it is complete. After an error, it is useless.
pub struct Target {
    tracer: Tracer,
    init: i32,
    model: Model,
}

/// What the copy has. Each change to it comes with the script that makes it true.
struct Model {
    baseline: Baseline,
    processes: BTreeMap<Id, ProcessModel>,
    shared: SharedMemory,
}

struct ProcessModel {
    node: Node,
    space: AddressSpace,
    file_table_size: u32,
}

impl Target {
    /// Starts a copy for an [`Update::Begin`] that has just arrived. `create_init` returns the PID of a
    /// waiting process that has the container's namespaces, standard streams and seccomp filter, and
    /// all capabilities.
    pub fn begin(
        first: &Update,
        sandbox: RestoreSecurityContext,
        create_init: impl FnOnce() -> io::Result<i32>,
    ) -> Result<Self> {
        let Update::Begin { platform, clocks } = first else { return Err(Error::Invalid("beginning")) };
        let clock_offsets = clocks.minus(Clocks::of_host()?);
        require(*platform == Platform::of_this_node()?, Unsupported::Platform)?;

        let init = create_init()?;
        let mut tracer = Tracer::attach(init)?;
        let limits = limits_of(init, &sandbox)?;

        let mut script = Script::default();
        script.switch_to(INIT);
        let space = clear_memory(init, &mut script)?;
        files::set_streams_aside(&mut script);
        signals::reset_handlers(&mut script);
        clock_offsets.enter(&mut script);
        credentials::confine(&sandbox, last_capability()?, &mut script);
        call!(script, setrlimit(OPEN_FILES, limits[OPEN_FILES]));
        // Otherwise each lone page could take a huge one.
        call!(script, prctl(libc::PR_SET_THP_DISABLE, 1));
        tracer.run(&script)?;

        let baseline = Baseline { sandbox, limits, dev: DevLinks::read(init)?.0 };
        Ok(Self { tracer, init, model: Model::new(baseline, space) })
    }

    /// Returns the host's PID of the copy's init.
    pub fn init(&self) -> i32 {
        self.init
    }

    /// Applies an update of the layout.
    pub fn apply(&mut self, update: &Update) -> Result<()> {
        self.tracer.run(&self.model.plan(update)?)?;

        if let Update::Process(id, layout) = update {
            mappings::verify(self.tracer.tid(*id)?, &layout.mappings)?;
        }
        Ok(())
    }

    /// Puts pages of a process or of shared memory into place.
    pub fn write(&mut self, owner: u32, pages: &Ranges, mut bytes: &[u8]) -> Result<()> {
        require(pages.bytes() == bytes.len() as u64, Error::Invalid("page"))?;
        if owner < FIRST_MEMFD_NUMBER {
            mappings::validate(pages.iter())?;
            return self.tracer.write_pages(owner, pages, bytes);
        }

        let mut script = Script::default();
        for span in pages.iter() {
            let (now, later) = bytes.split_at(tracer::length(span));
            self.model.shared.write(owner, span.start, now, &mut script)?;
            bytes = later;
        }
        self.tracer.run(&script)
    }

    /// Completes the copy, whose files and volumes must be in place. From then on, only `freezer` holds it.
    #[instrument(level = "debug", skip_all)]
    pub fn complete(mut self, state: &State, freezer: &Freezer, memory_limit: Option<u64>) -> Result<()> {
        if let Some(original_bytes) = state.anonymous_bytes
            && let Some(limit) = memory_limit
        {
            require(copy_fits(self.init, freezer, original_bytes, limit)?, Error::OverLimit)?;
        }
        paths::verify(self.init, &state.transferred_files)?;
        self.tracer.run(&self.model.plan_completion(state)?)?;

        let lag = Clocks::of(self.init)?.time_until(state.clocks);
        require(lag <= CLOCK_LAG_MAX, Unsupported::ClockDrift)?;
        thread::sleep(lag);

        freezer.freeze(FREEZE_TIMEOUT)?;
        self.tracer.detach()
    }
}

impl Model {
    fn new(baseline: Baseline, space: AddressSpace) -> Self {
        let init = ProcessModel { node: Node::blank_init(), space, file_table_size: 0 };
        Self { baseline, processes: [(INIT, init)].into(), shared: SharedMemory::default() }
    }

    fn plan(&mut self, update: &Update) -> Result<Script> {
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
            Update::Begin { .. } | Update::Frozen(_) | Update::Abandon => {
                return Err(Error::Invalid("update"));
            }
        }
        Ok(script)
    }

    fn plan_completion(&self, state: &State) -> Result<Script> {
        let tree = self.processes.iter().map(|(id, process)| (*id, &process.node)).collect();
        state.plan(&tree, &self.shared.fds, &self.baseline)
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
            tree::reap(id, node, script);
            self.processes.remove(&id);
        }
        Ok(())
    }

    fn ensure_process(&mut self, id: Id, layout: &ProcessLayout, script: &mut Script) -> Result<()> {
        mappings::validate(layout.vdso.iter().copied())?;
        mappings::validate(layout.mappings.iter().map(|mapping| mapping.span))?;

        let mut process = match self.processes.remove(&id) {
            Some(process) => process,
            None => self.fork(id, &layout.node, script)?,
        };
        script.switch_to(id);

        if process.file_table_size < layout.file_table_size {
            self.grow_file_table(layout.file_table_size, script);
            process.file_table_size = layout.file_table_size;
        }

        let diff = process.space.diff(&layout.vdso, &layout.mappings);
        for change in &diff.changes {
            change.apply(&self.shared.fds, script)?;
        }
        process.space = diff.result;

        for &thread in &layout.node.threads {
            if process.node.threads.insert(thread) {
                tree::spawn_thread(thread, script);
            }
        }

        self.processes.insert(id, process);
        Ok(())
    }

    fn grow_file_table(&self, size: u32, script: &mut Script) {
        let highest_allowed = self.baseline.limits[OPEN_FILES][1] - 1;
        let fd = u64::from(size.max(self.shared.next_fd().unsigned_abs())).min(highest_allowed);

        call!(script, eventfd2(0, 0)).returning(SCRATCH_FD);
        call!(script, fcntl(SCRATCH_FD, libc::F_DUPFD, fd)).returning(fd);
        call!(script, close(fd));
        call!(script, close(SCRATCH_FD));
    }

    fn fork(&self, id: Id, node: &Node, script: &mut Script) -> Result<ProcessModel> {
        let parent = self.processes.get(&node.parent).ok_or(Error::Invalid("parent"))?;
        tree::fork(id, node, script);

        let node = Node { threads: BTreeSet::new(), ..*node };
        Ok(ProcessModel { node, space: parent.space.forked(), file_table_size: 0 })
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

/// Leaves the blank init nothing but the stub and the vDSO.
fn clear_memory(init: i32, script: &mut Script) -> Result<AddressSpace> {
    let mut vdso = Vec::new();
    for vma in vmas::list(init)? {
        let span = Span { start: vma.start, end: vma.end };
        if mappings::is_vdso(&vma) {
            vdso.push(span);
        } else if span != STUB {
            Change::Unmap(span).apply(&BTreeMap::new(), script)?;
        }
    }
    Ok(AddressSpace::blank(vdso))
}

fn limits_of(init: i32, sandbox: &RestoreSecurityContext) -> io::Result<Limits> {
    let mut limits = Limits::default();
    for (resource, limit) in (0..).zip(&mut limits) {
        *limit = sched::limit(init, resource, None)?;
    }
    limits[OPEN_FILES] = [limits[OPEN_FILES][1].min(sandbox.open_files); 2];
    Ok(limits)
}

fn last_capability() -> io::Result<u32> {
    fs::read_to_string("/proc/sys/kernel/cap_last_cap")?.trim().parse().map_err(io::Error::other)
}
