//! The target's side of a pre-restore: applies the source's updates, and trusts none of them.
//!
//! The *copy* is the container that the migration's target builds. A [`Script`] is a list of system
//! calls that the copy's threads run.

mod batch;
mod dry_run;
mod model;
mod tracer;

use std::collections::BTreeMap;
use std::time::Duration;
use std::{fs, io, thread};

use dray_inspect::preflight::copy_fits;
use dray_inspect::spec::RestoreSecurityContext;
use dray_linux::background::drop_in_background;
use dray_memory::pages::FIRST_MEMFD_NUMBER;
use dray_process::freezer::{FREEZE_TIMEOUT, Freezer};
use dray_process::ranges::{Ranges, Span};
use dray_process::sys::pagemap::supported_guard_category;
use dray_process::sys::sched;
use dray_process::vmas;
use tracing::instrument;

pub use self::dry_run::dry_run;
use self::model::{Model, OPEN_FILES};
use self::tracer::Tracer;
use crate::error::{Error, Result, Unsupported, require};
use crate::mappings::{self, AddressSpace, Change};
use crate::namespaces::DevLinks;
use crate::process::Limits;
use crate::script::{Script, call};
use crate::state::{Baseline, State, TaskState};
use crate::timers::Clocks;
use crate::update::Update;
use crate::vdso::Replacement;
use crate::x86_64::{Platform, STUB};
use crate::{ContainerNumber, INIT, aio, credentials, files, paths, signals};

/// How long a freeze may wait for the copy's clocks, so that the task never sees them go back.
const CLOCK_LAG_MAX: Duration = Duration::from_secs(1);

/// A copy that is being built. It must stay on the thread that has created it, and dies with that
/// thread unless it is complete. After an error, it is useless.
pub struct Target {
    containers: BTreeMap<ContainerNumber, ContainerCopy>,
    selected: ContainerNumber,
}

/// A waiting process that has a container's namespaces, standard streams and seccomp filter, and
/// all capabilities.
pub struct BlankInit {
    pub pid: i32,
    pub sandbox: RestoreSecurityContext,
    pub freezer: Freezer,
    /// The limit that applies once the container resumes.
    pub memory_limit_bytes: Option<u64>,
}

struct ContainerCopy {
    blank: BlankInit,
    tracer: Tracer,
    model: Model,
}

impl Target {
    /// Starts a copy for an [`Update::Begin`] that has just arrived.
    ///
    /// # Errors
    /// Returns `Invalid` for any other update, and `Unsupported` if the source's platform differs.
    /// Also fails if `create_init` fails, or an init can't be traced and prepared.
    pub fn begin(
        first: &Update,
        mut create_init: impl FnMut(ContainerNumber) -> io::Result<BlankInit>,
    ) -> Result<Self> {
        let Update::Begin { platform, replaces_vdso, clocks } = first else {
            return Err(Error::Invalid("beginning"));
        };
        let host = Clocks::of_host()?;
        require(*platform == Platform::of_this_node(), Unsupported::Platform)?;

        let mut containers = BTreeMap::new();
        for (&number, clocks) in clocks {
            containers.insert(
                number,
                ContainerCopy::new(create_init(number)?, clocks.minus(host), *replaces_vdso)?,
            );
        }

        tracing::debug!(containers = containers.len(), "started a pre-restore");
        Ok(Self { containers, selected: 0 })
    }

    /// Returns the host's PID of each container's init.
    pub fn init_pids(&self) -> BTreeMap<ContainerNumber, i32> {
        self.containers.iter().map(|(number, copy)| (*number, copy.blank.pid)).collect()
    }

    /// Returns the container that the next update is for.
    pub fn selected(&self) -> ContainerNumber {
        self.selected
    }

    /// Applies an update of the layout.
    ///
    /// # Errors
    /// Returns `Invalid` if the update doesn't fit the copy, `Unsupported` if this node can't
    /// reproduce it, and `Call` if a syscall fails in the copy. The copy is useless afterwards.
    pub fn apply(&mut self, update: &Update) -> Result<()> {
        if let Update::Select(number) = update {
            self.selected = *number;
            return Ok(());
        }
        self.container()?.apply(update)
    }

    /// Puts pages of a process or of shared memory into place.
    ///
    /// # Errors
    /// Returns `Invalid` if `bytes` doesn't have the size of `pages`, or the owner is unknown. Also
    /// fails if the copy's memory can't be written. The copy is useless afterwards.
    pub fn write(&mut self, owner: u32, pages: &Ranges, bytes: &[u8]) -> Result<()> {
        self.container()?.write(owner, pages, bytes)
    }

    /// Completes the copy, whose files and volumes must be in place. From then on, only freezers
    /// hold it.
    ///
    /// # Errors
    /// Fails if the state doesn't fit the copy or its memory limit, if a syscall fails in the copy,
    /// or if its clocks lag too far behind. The copy must then not be resumed.
    #[instrument(level = "debug", skip_all)]
    pub fn complete(self, TaskState(states): &TaskState) -> Result<()> {
        require(states.keys().eq(self.containers.keys()), Error::Invalid("set of containers"))?;

        let mut unfinished = Vec::new();
        for (mut copy, state) in self.containers.into_values().zip(states.values()) {
            copy.check(state)?;
            let [first, second] = copy.model.plan_completion(state, Clocks::of(copy.blank.pid)?)?;
            copy.run_frozen(first)?;
            unfinished.push((copy, second, state.clocks));
        }

        for (mut copy, second, clocks) in unfinished {
            copy.run_frozen(second)?;
            copy.release(clocks)?;
        }
        Ok(())
    }

    fn container(&mut self) -> Result<&mut ContainerCopy> {
        self.containers.get_mut(&self.selected).ok_or(Error::Invalid("container"))
    }
}

impl ContainerCopy {
    /// Takes over a blank init, a waiting process in the container's namespaces: stops it, clears
    /// what it has inherited, and restricts it to the container's privileges (`sandbox`). All other
    /// processes of the copy descend from it.
    ///
    /// `replaces_vdso` is set unless the source has the same vDSO as this node.
    fn new(blank: BlankInit, clock_offsets: Clocks, replaces_vdso: bool) -> Result<Self> {
        let init = blank.pid;
        let sandbox = blank.sandbox.clone();
        let mut tracer = Tracer::attach(init)?;
        let limits = limits_for_copy(init, &sandbox)?;

        let mut script = Script::default();
        script.switch_to(INIT);
        let vdso = unmap_all_but_vdso(init, &mut script)?;
        // Scripts use descriptor 0 for the files that they open, so move stdin out of the way.
        files::set_streams_aside(&mut script);
        signals::reset_handlers(&mut script);
        // Enter a new time namespace with these offsets.
        clock_offsets.enter(&mut script);
        credentials::confine(&sandbox, last_capability()?, &mut script);
        // This is the only one of `limits` that differs from what init has inherited.
        call!(script, setrlimit(OPEN_FILES, limits[OPEN_FILES]));
        // With transparent huge pages, writing a single page could allocate 2 MiB.
        call!(script, prctl(libc::PR_SET_THP_DISABLE, 1));
        tracer.run(&script)?;

        // The baseline is what this node, and not the source, has given the copy.
        let replacement = if replaces_vdso { Some(Replacement::new(init, &vdso)?) } else { None };
        let (dev, _) = DevLinks::read(init)?;
        let baseline = Baseline { sandbox, limits, dev, vdso: replacement };
        Ok(Self { blank, tracer, model: Model::new(baseline, AddressSpace::blank(vdso)) })
    }

    fn apply(&mut self, update: &Update) -> Result<()> {
        if let Update::Clocks(original) = update {
            // CRIU can still take over, which it can't once the freeze has found the lag.
            return self.clock_lag(*original, CLOCK_LAG_MAX / 2).map(drop);
        }

        self.tracer.run(&self.model.plan(update)?)?;

        if let Update::Process(id, layout) = update {
            mappings::verify(self.tracer.tid(*id)?, &layout.mappings)?;
            require(
                !layout.may_have_guards || supported_guard_category() != 0,
                Unsupported::Platform,
            )?;
            if let Some(bytes) = layout.smallest_aio_ring_bytes {
                aio::check_ring_size(bytes)?;
            }
        }
        Ok(())
    }

    fn write(&mut self, owner: u32, pages: &Ranges, mut bytes: &[u8]) -> Result<()> {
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

    fn check(&self, state: &State) -> Result<()> {
        let BlankInit { pid, freezer, memory_limit_bytes, .. } = &self.blank;
        if let Some(original_bytes) = state.anonymous_bytes
            && let Some(limit) = memory_limit_bytes
        {
            require(copy_fits(*pid, freezer, original_bytes, *limit)?, Error::OverLimit)?;
        }
        paths::verify(*pid, &state.transferred_files)
    }

    /// Runs a script while clients wait. Freeing a long one takes tens of milliseconds.
    fn run_frozen(&mut self, script: Script) -> Result<()> {
        self.tracer.run(&script)?;
        drop_in_background(script);
        Ok(())
    }

    fn clock_lag(&self, original: Clocks, most: Duration) -> Result<Duration> {
        let lag = Clocks::of(self.blank.pid)?.time_until(original);
        require(lag <= most, Unsupported::ClockDrift)?;
        Ok(lag)
    }

    /// Leaves the copy to its freezer, once its clocks have reached the original's.
    fn release(self, original: Clocks) -> Result<()> {
        thread::sleep(self.clock_lag(original, CLOCK_LAG_MAX)?);
        self.blank.freezer.freeze(FREEZE_TIMEOUT)?;
        self.tracer.detach()
    }
}

/// Leaves the blank init nothing but the stub and the vDSO, which is returned.
fn unmap_all_but_vdso(init: i32, script: &mut Script) -> Result<Vec<Span>> {
    let mut vdso = Vec::new();
    for vma in vmas::list(init)? {
        let span = Span { start: vma.start, end: vma.end };
        if mappings::is_vdso(&vma) {
            vdso.push(span);
        } else if span != STUB {
            Change::Unmap(span).apply(&BTreeMap::new(), script)?;
        }
    }
    Ok(vdso)
}

/// Returns the resource limits that `init` has inherited, but with as many open files as both its
/// hard limit and the sandbox allow.
fn limits_for_copy(init: i32, sandbox: &RestoreSecurityContext) -> io::Result<Limits> {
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
