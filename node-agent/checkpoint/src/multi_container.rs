//! Dumps all containers of a task in one freeze, with one CRIU process per container running in parallel.
//!
//! ```text
//! all CRIUs are ready -> all containers are frozen -> frozen() -> all are dumped -> held() -> all killed or kept
//! ```
//!
//! No container is dumped until all are frozen. Each has its own freezer, because CRIU thaws the cgroup that
//! it dumps.

use std::cell::Cell;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread::{self, Scope, ScopedJoinHandle};

use crate::dump::{DumpError, DumpHooks, DumpOutcome, DumpPhases, PostDumpAction, dump};
use checkpoint_criu::{Criu, CriuSessionError, HookRefusal};
use checkpoint_fixups::loopback::LoopbackBlock;
use checkpoint_fixups::vfork;
use checkpoint_inspect::spec::DumpSpec;
use checkpoint_memory::exclude::ExcludedMemory;

/// Like [`dump`], but dumps multiple containers in one freeze. Each hook is called once for all containers.
///
/// # Errors
/// Fails if any container cannot be dumped. All containers are then left in the state that [`DumpError`]
/// describes.
pub fn dump_containers(
    criu: &Criu,
    main: &DumpSpec,
    others: &[&DumpSpec],
    hooks: DumpHooks<'_>,
) -> Result<DumpOutcome, DumpError> {
    thread::scope(|scope| {
        let (followers, threads): (Vec<_>, Vec<_>) =
            others.iter().map(|spec| SecondaryDump::start(scope, criu, spec)).unzip();
        let outcome = dump_main(criu, main, &followers, hooks);
        // Closing the channels aborts any CRIU that is still waiting, which then detaches from its container.
        drop(followers);
        let ended = threads
            .into_iter()
            .map(|thread| thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)));
        let cause = ended.filter_map(Result::err).find(|error| !is_sibling_failure(error));
        cause.map_or(outcome, Err)
    })
}

/// Dumps the task's main container, and drives the dumps of its other containers through the same phases in
/// lockstep.
fn dump_main(
    criu: &Criu,
    main: &DumpSpec,
    followers: &[SecondaryDump<'_>],
    hooks: DumpHooks<'_>,
) -> Result<DumpOutcome, DumpError> {
    let await_all =
        || followers.iter().try_for_each(|follower| follower.reached.recv().map_err(|_| sibling_failed()));
    let mut ready = || await_all().and_then(|()| (hooks.ready)());
    let loopback = Cell::new(None);
    let mut frozen = || {
        followers.iter().try_for_each(|follower| vfork::freeze(&follower.spec.freezer))?;
        let excluded = (hooks.frozen)()?;
        if !followers.is_empty() {
            // Block loopback for the whole task, because the other dumps may start before and finish after
            // the main container's.
            loopback.set(Some(LoopbackBlock::new(main.init, "sidecars")?));
        }
        followers
            .iter()
            .try_for_each(|follower| follower.proceed.send(excluded.clone()).map_err(|_| sibling_failed()))?;
        Ok(excluded)
    };
    let mut held = |phases: &DumpPhases| {
        let started = std::time::Instant::now();
        let action = await_all().map_or(PostDumpAction::Keep, |()| {
            loopback.set(None);
            (hooks.held)(&DumpPhases { dump: phases.dump + started.elapsed(), ..*phases })
        });
        for follower in followers {
            // Sending fails if that container's dump has already failed, in which case it needs no decision.
            let _failed = follower.action.send(action);
        }
        action
    };
    dump(criu, main, DumpHooks { ready: &mut ready, frozen: &mut frozen, held: &mut held })
}

/// Handle to the thread that dumps one of a task's containers other than the main one, such as a sidecar.
struct SecondaryDump<'a> {
    spec: &'a DumpSpec,
    /// Receives one message when CRIU is ready to dump the container and another when its CRIU images are
    /// complete.
    reached: Receiver<()>,
    proceed: Sender<ExcludedMemory>,
    action: Sender<PostDumpAction>,
}

impl<'a> SecondaryDump<'a> {
    fn start(
        scope: &'a Scope<'a, '_>,
        criu: &'a Criu,
        spec: &'a DumpSpec,
    ) -> (Self, ScopedJoinHandle<'a, Result<DumpOutcome, DumpError>>) {
        let ((reach, reached), (proceed, may_proceed), (action, decided)) = (channel(), channel(), channel());
        let thread = scope.spawn(move || {
            let excluded = Cell::new(ExcludedMemory::new());
            let mut ready = || {
                reach.send(()).map_err(|_| sibling_failed())?;
                may_proceed.recv().map(|memory| excluded.set(memory)).map_err(|_| sibling_failed())
            };
            let mut held = |_: &DumpPhases| {
                reach.send(()).ok().and_then(|()| decided.recv().ok()).unwrap_or(PostDumpAction::Keep)
            };
            dump(
                criu,
                spec,
                DumpHooks { ready: &mut ready, frozen: &mut || Ok(excluded.take()), held: &mut held },
            )
        });
        (Self { spec, reached, proceed, action }, thread)
    }
}

fn sibling_failed() -> HookRefusal {
    HookRefusal::because("the dump of another container in the task failed")
}

fn is_sibling_failure(error: &DumpError) -> bool {
    matches!(error, DumpError::Criu { cause: CriuSessionError::Refused { reason, .. }, .. } if *reason == sibling_failed())
}
