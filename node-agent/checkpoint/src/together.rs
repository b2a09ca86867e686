//! Dumps all containers of a task in one freeze, with one CRIU process per container running in parallel.
//!
//! ```text
//! all CRIUs are ready -> all containers are frozen -> frozen() -> all are dumped -> held() -> all killed or
//! all kept
//! ```
//!
//! No container is dumped until all are frozen. Each has its own freezer, because CRIU thaws the cgroup that
//! it dumps.

use std::cell::Cell;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread::{self, Scope, ScopedJoinHandle};

use crate::dump::{DumpError, DumpHooks, Fate, Outcome, Phases, dump};
use checkpoint_criu::{Criu, Refused, SessionError};
use checkpoint_fixups::loopback::Closed;
use checkpoint_fixups::vfork;
use checkpoint_inspect::spec::DumpSpec;
use checkpoint_memory::withhold::Carried;

/// Like [`dump`], but dumps multiple containers in one freeze. Each hook is called once for all containers.
///
/// # Errors
/// Fails if any container cannot be dumped. All containers are then left in the state that [`DumpError`]
/// describes.
pub fn dump_together(
    criu: &Criu,
    main: &DumpSpec,
    others: &[&DumpSpec],
    hooks: DumpHooks<'_>,
) -> Result<Outcome, DumpError> {
    thread::scope(|scope| {
        let (followers, threads): (Vec<_>, Vec<_>) =
            others.iter().map(|spec| Follower::begin(scope, criu, spec)).unzip();
        let outcome = lead(criu, main, &followers, hooks);
        // Closing the channels aborts any CRIU that is still waiting, which then detaches from its container.
        drop(followers);
        let ended = threads
            .into_iter()
            .map(|thread| thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)));
        let cause = ended.filter_map(Result::err).find(|error| !is_called_off(error));
        cause.map_or(outcome, Err)
    })
}

/// Dumps the main container and drives the secondary containers through the same phases in lockstep.
fn lead(
    criu: &Criu,
    main: &DumpSpec,
    followers: &[Follower<'_>],
    hooks: DumpHooks<'_>,
) -> Result<Outcome, DumpError> {
    let await_all =
        || followers.iter().try_for_each(|follower| follower.reached.recv().map_err(|_| called_off()));
    let mut ready = || await_all().and_then(|()| (hooks.ready)());
    let loopback = Cell::new(None);
    let mut frozen = || {
        followers.iter().try_for_each(|follower| vfork::freeze(&follower.spec.freezer))?;
        let carried = (hooks.frozen)()?;
        if !followers.is_empty() {
            // Block loopback for the whole task, because the other dumps may start before and finish after
            // the main container's.
            loopback.set(Some(Closed::new(main.init, "companions")?));
        }
        followers
            .iter()
            .try_for_each(|follower| follower.go.send(carried.clone()).map_err(|_| called_off()))?;
        Ok(carried)
    };
    let mut held = |phases: &Phases| {
        let began = std::time::Instant::now();
        let fate = await_all().map_or(Fate::Keep, |()| {
            loopback.set(None);
            (hooks.held)(&Phases { dump: phases.dump + began.elapsed(), ..*phases })
        });
        for follower in followers {
            // Sending fails if that container's dump has already failed, in which case it needs no decision.
            let _failed = follower.fate.send(fate);
        }
        fate
    };
    dump(criu, main, DumpHooks { ready: &mut ready, frozen: &mut frozen, held: &mut held })
}

/// Handle to the thread that dumps one secondary container.
struct Follower<'a> {
    spec: &'a DumpSpec,
    /// Receives one message when CRIU is ready and another when the images are complete.
    reached: Receiver<()>,
    go: Sender<Carried>,
    fate: Sender<Fate>,
}

impl<'a> Follower<'a> {
    fn begin(
        scope: &'a Scope<'a, '_>,
        criu: &'a Criu,
        spec: &'a DumpSpec,
    ) -> (Self, ScopedJoinHandle<'a, Result<Outcome, DumpError>>) {
        let ((reach, reached), (go, may_go), (fate, decided)) = (channel(), channel(), channel());
        let thread = scope.spawn(move || {
            let carried = Cell::new(Carried::new());
            let mut ready = || {
                reach.send(()).map_err(|_| called_off())?;
                may_go.recv().map(|memory| carried.set(memory)).map_err(|_| called_off())
            };
            let mut held =
                |_: &Phases| reach.send(()).ok().and_then(|()| decided.recv().ok()).unwrap_or(Fate::Keep);
            dump(
                criu,
                spec,
                DumpHooks { ready: &mut ready, frozen: &mut || Ok(carried.take()), held: &mut held },
            )
        });
        (Self { spec, reached, go, fate }, thread)
    }
}

fn called_off() -> Refused {
    Refused::because("the dump of another container in the task failed")
}

fn is_called_off(error: &DumpError) -> bool {
    matches!(error, DumpError::Criu { cause: SessionError::Refused { reason, .. }, .. } if *reason == called_off())
}
