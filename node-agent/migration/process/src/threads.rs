//! Spreads the work of a freeze over threads.

use std::io;
use std::num::NonZero;
use std::panic::resume_unwind;
use std::sync::{Mutex, OnceLock, PoisonError};
use std::thread::{self, JoinHandle};

use rustix::process::{Pid, setpriority_process};

/// Maximum number of threads that work on one container. More might shorten a large task's freeze,
/// but take the CPUs of its neighbors.
pub const THREADS_MAX: usize = 8;
/// The nice value of threads that CRIU waits for. It leaves a tenth of a shared CPU to the rest of
/// the agent.
const URGENT_NICE: i32 = -10;
/// Stands for the calling thread in [`raise_priority`].
pub const THIS_THREAD: i32 = 0;

/// A job that runs on a background thread, concurrently with CRIU.
#[derive(Debug)]
pub struct BackgroundJob<T>(io::Result<JoinHandle<io::Result<T>>>);

impl<T: Send + 'static> BackgroundJob<T> {
    /// Starts the job. A failure to do so is reported by [`BackgroundJob::join`].
    pub fn spawn(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> Self {
        Self(thread::Builder::new().name("freeze-job".to_owned()).spawn(work))
    }

    /// Waits for the job's result.
    ///
    /// # Errors
    /// Returns the job's own error, or the reason why its thread could not be spawned.
    pub fn join(self) -> io::Result<T> {
        self.0?.join().unwrap_or_else(|panic| resume_unwind(panic))
    }
}

/// Lets a thread, and those that it starts, run ahead of the ones that send memory and files:
/// CRIU's steps depend on each other, and leave those threads time later. A failure only slows down
/// the freeze.
pub fn raise_priority(tid: i32) {
    let _unchanged = setpriority_process(Pid::from_raw(tid), URGENT_NICE);
}

/// Calls `work` for each item, on this thread and on up to one more per further CPU. Returns the
/// results in item order.
pub fn map_in_parallel<T: Send, R: Send>(
    items: impl IntoIterator<Item = T, IntoIter: ExactSizeIterator + Send>,
    work: impl Fn(T) -> R + Sync,
) -> Vec<R> {
    static CPUS: OnceLock<usize> = OnceLock::new();

    let cpus = *CPUS
        .get_or_init(|| thread::available_parallelism().map_or(1, NonZero::get).min(THREADS_MAX));
    let items = items.into_iter();
    let threads = items.len().min(cpus);
    let pending = Mutex::new(items.enumerate());
    let take_next = || pending.lock().unwrap_or_else(PoisonError::into_inner).next();
    let work_until_empty = || {
        std::iter::from_fn(take_next).map(|(index, item)| (index, work(item))).collect::<Vec<_>>()
    };

    let mut results = thread::scope(|scope| {
        // A thread that can't be spawned only makes the work slower.
        let helpers: Vec<_> = (1..threads)
            .flat_map(|_| thread::Builder::new().spawn_scoped(scope, work_until_empty))
            .collect();
        let mut results = work_until_empty();
        for helper in helpers {
            results.extend(helper.join().unwrap_or_else(|panic| resume_unwind(panic)));
        }
        results
    });
    results.sort_unstable_by_key(|(index, _)| *index);

    results.into_iter().map(|(_, result)| result).collect()
}
