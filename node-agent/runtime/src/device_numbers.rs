//! Chooses the device numbers of overlay and tmpfs mounts.
//!
//! The kernel gives each such file system the lowest free *anonymous* number (major 0). To get a
//! certain one, all free numbers up to it are occupied with placeholders, and only that one is
//! released. A node keeps the placeholders for the cluster's whole range, so that no `/proc` or
//! other mount ever takes a number that a migrating task will need.
//!
//! Any process on the machine can take a number in the moment that it is free. Callers must
//! therefore check what they got.

use std::collections::BTreeMap;
use std::io;
use std::ops::RangeInclusive;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use dray_linux::error::{OsContext, OsError};
use rustix::fs::{fstat, minor};
use rustix::mount::{FsMountFlags, FsOpenFlags, MountAttrFlags, fsconfig_create, fsmount, fsopen};

/// Number of placeholders that are created before one is asked for its number, which takes five
/// times as long. Larger batches ask less often, but overshoot by more.
const BATCH: usize = 32;

/// How long a choice waits for containers that are being set up, which normally takes 10 ms.
/// Generous for a busy node, yet a stuck setup doesn't hold up a restore for long.
const SETUP_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a released number may take to become free, and the interval between attempts to get it.
/// Between fork and exec, a child process holds all placeholders. Far longer than that takes, but a
/// number that is really taken fails this late.
const RELEASE_TIMEOUT: Duration = Duration::from_millis(300);
/// About as long as a child takes from fork to exec.
const RETRY_DELAY: Duration = Duration::from_millis(5);

/// The longest interval between two attempts to take numbers back. It matters only for a file
/// system that something has kept for that long, such as an administrator's shell.
const RECLAIM_INTERVAL_MAX: Duration = Duration::from_secs(10);

/// The anonymous device numbers that this process holds.
#[derive(Debug, Default)]
pub struct DeviceNumbers {
    pool: Mutex<Pool>,
    /// Notified when a setup or a choice ends.
    changed: Condvar,
}

#[derive(Debug, Default)]
struct Pool {
    /// The numbers to hold whenever they are free. Without any, placeholders last for one choice.
    reserved: Option<RangeInclusive<u32>>,
    held: BTreeMap<u32, OwnedFd>,
    /// Placeholders below every number of interest.
    below: Vec<OwnedFd>,
    /// The number of [`SetupGuard`]s.
    setups: usize,
}

/// Keeps reserved numbers from being released while a container mounts its `/proc`, `/sys` and
/// `/dev`.
#[derive(Debug)]
pub struct SetupGuard<'a>(&'a DeviceNumbers);

/// The exclusive right to release numbers. When it ends, the reserved ones that are free are
/// occupied.
pub(crate) struct Chooser<'a> {
    pool: MutexGuard<'a, Pool>,
    changed: &'a Condvar,
}

impl DeviceNumbers {
    /// Keeps other mounts from taking `minors`, for as long as this process lives. Each free number
    /// up to the last takes a file descriptor and 0.1 ms.
    ///
    /// # Errors
    /// Fails with `EMFILE` at the limit of open files, or `EPERM` without `CAP_SYS_ADMIN`. The
    /// range stays reserved, and later calls try again to occupy it.
    pub fn reserve(&self, minors: RangeInclusive<u32>) -> io::Result<()> {
        let mut pool = self.lock();
        pool.reserved = Some(minors);
        pool.occupy(&[])
    }

    /// Occupies the reserved numbers that are free after `delay`, unless a change comes first.
    /// Returns the delay for the next call, which is short after a change.
    ///
    /// A file system often outlives its removal by a moment. Its number is then the lowest free
    /// one, which the next mount on the machine would take, as when systemd starts a service.
    #[must_use]
    pub fn reclaim(&self, delay: Duration) -> Duration {
        let waited = self.changed.wait_timeout(self.lock(), delay);
        let (mut pool, wait) = waited.unwrap_or_else(PoisonError::into_inner);
        if !wait.timed_out() {
            return RETRY_DELAY;
        }

        if let Err(error) = pool.occupy(&[]) {
            tracing::debug!("failed to occupy free device numbers: {error}");
        }
        (delay * 2).clamp(RETRY_DELAY, RECLAIM_INTERVAL_MAX)
    }

    /// Returns the first of `minors` that a file system on this machine has.
    ///
    /// # Errors
    /// Fails if the free numbers can't be occupied: with `EMFILE` at the limit of open files, or
    /// `EPERM` without `CAP_SYS_ADMIN`.
    pub fn find_taken(&self, minors: &[u32]) -> io::Result<Option<u32>> {
        let mut chooser = Chooser { pool: self.lock(), changed: &self.changed };
        chooser.pool.occupy(minors)?;
        Ok(minors.iter().copied().find(|minor| !chooser.pool.held.contains_key(minor)))
    }

    /// Call this before a container is created or restored.
    #[must_use]
    pub fn guard_setup(&self) -> SetupGuard<'_> {
        let mut pool = self.lock();
        // A file system can outlive its removal. Its number would go to the container's first
        // mount.
        if let Err(error) = pool.occupy(&[]) {
            tracing::warn!("failed to occupy free device numbers: {error}");
        }

        pool.setups += 1;
        SetupGuard(self)
    }

    pub(crate) fn chooser(&self) -> Chooser<'_> {
        let is_busy = |pool: &mut Pool| pool.reserved.is_some() && pool.setups > 0;
        let waited = self.changed.wait_timeout_while(self.lock(), SETUP_TIMEOUT, is_busy);
        Chooser { pool: waited.unwrap_or_else(PoisonError::into_inner).0, changed: &self.changed }
    }

    fn lock(&self) -> MutexGuard<'_, Pool> {
        self.pool.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Chooser<'_> {
    /// Calls `create` so that the new file system gets the minor number `minors[index]`. Settles
    /// for any number if `minors` has no such entry, or another file system has that number. The
    /// other `minors` keep their placeholders, for later calls.
    pub(crate) fn create<E: From<OsError>>(
        &mut self,
        minors: &[u32],
        index: usize,
        create: impl Fn() -> Result<OwnedFd, E>,
    ) -> Result<OwnedFd, E> {
        let Some(wanted) = minors.get(index) else { return create() };

        self.pool.occupy(minors).context("occupy device numbers")?;
        // `occupy` has put a placeholder on every free number. So if `wanted` has none, another
        // file system has it.
        if self.pool.held.contains_key(wanted) {
            // Each attempt closes the placeholder and creates the file system. The kernel may take
            // a moment to free the number, so occupy the free numbers again and retry.
            let deadline = Instant::now() + RELEASE_TIMEOUT;
            loop {
                if let Some(mount) = self.try_create_with(*wanted, &create)? {
                    return Ok(mount);
                }
                if Instant::now() > deadline {
                    break;
                }
                std::thread::sleep(RETRY_DELAY);
                self.pool.occupy(minors).context("occupy device numbers")?;
            }
        }

        tracing::debug!(minor = wanted, "device number is taken; using another");
        create()
    }

    /// Releases the placeholder of `minor` and creates a file system, which should get that number.
    /// Returns `None` if there is no such placeholder, or the file system got another number.
    fn try_create_with<E: From<OsError>>(
        &mut self,
        minor: u32,
        create: impl Fn() -> Result<OwnedFd, E>,
    ) -> Result<Option<OwnedFd>, E> {
        let Some(placeholder) = self.pool.held.remove(&minor) else { return Ok(None) };
        drop(placeholder);

        let mount = create()?;
        let actual = minor_of(&mount).context("stat a new file system")?;
        Ok(if actual == minor { Some(mount) } else { None })
    }
}

impl Drop for Chooser<'_> {
    fn drop(&mut self) {
        if self.pool.reserved.is_some() {
            // After a failure, the next choice tries again.
            let _occupied = self.pool.occupy(&[]);
            self.changed.notify_all();
        } else {
            self.pool.held.clear();
            self.pool.below.clear();
        }
    }
}

impl Drop for SetupGuard<'_> {
    fn drop(&mut self) {
        self.0.lock().setups -= 1;
        self.0.changed.notify_all();
    }
}

impl Pool {
    /// Occupies all free numbers up to the last reserved one, or else up to the highest in
    /// `wanted`.
    fn occupy(&mut self, wanted: &[u32]) -> io::Result<()> {
        let wanted_range = || Some(*wanted.iter().min()?..=*wanted.iter().max()?);
        let Some(range) = self.reserved.clone().or_else(wanted_range) else { return Ok(()) };

        // Each placeholder takes the lowest free number, but finding out which number it got is
        // slow. So until the range is reached, create placeholders in batches, and identify only
        // one more placeholder after each batch.
        let mut batch = Vec::new();
        loop {
            let newest_minor = self.identify_and_hold(placeholder()?, &range)?;
            if newest_minor < *range.start() {
                // The previous batch was created earlier, so it is below the range too. Keep it
                // without identifying it.
                self.below.append(&mut batch);
                batch = (0..BATCH).map(|_| placeholder()).collect::<io::Result<_>>()?;
                continue;
            }

            // The range has been reached, possibly within the last batch, so identify each of that
            // batch's placeholders. From now on, the loop adds them one at a time.
            self.hold_batch(std::mem::take(&mut batch), &range)?;
            if newest_minor >= *range.end() {
                return Ok(());
            }
        }
    }

    /// Checks the placeholders of a batch that may reach into `range` one by one.
    fn hold_batch(&mut self, batch: Vec<OwnedFd>, range: &RangeInclusive<u32>) -> io::Result<()> {
        for placeholder in batch {
            let minor = self.identify_and_hold(placeholder, range)?;
            // The rest of the batch is beyond the range, unless a lower number has just become
            // free. Only a reservation must catch that.
            if minor >= *range.end() && self.reserved.is_none() {
                break;
            }
        }
        Ok(())
    }

    /// Finds out a placeholder's number, and keeps the placeholder unless that is beyond `range`.
    fn identify_and_hold(
        &mut self,
        placeholder: OwnedFd,
        range: &RangeInclusive<u32>,
    ) -> io::Result<u32> {
        let number = minor_of(fsmount(
            &placeholder,
            FsMountFlags::FSMOUNT_CLOEXEC,
            MountAttrFlags::empty(),
        )?)?;
        if number <= *range.end() {
            self.held.insert(number, placeholder);
        }
        Ok(number)
    }
}

/// Creates an unmounted file system, which has the lowest free number until it is closed.
fn placeholder() -> io::Result<OwnedFd> {
    let context = fsopen("ramfs", FsOpenFlags::FSOPEN_CLOEXEC)?;
    fsconfig_create(&context)?;
    Ok(context)
}

fn minor_of(mount: impl AsFd) -> io::Result<u32> {
    Ok(minor(fstat(mount)?.st_dev))
}
