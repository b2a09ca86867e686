//! Dumps a running container into a directory of images.
//!
//! ```text
//! CRIU starts ─► freeze ─► frozen() ─► CRIU dumps ─► freeze again ─► held() ─┬─ Kill: all killed, then thawed
//!    running      stopped from here on                                      └─ Keep: CRIU detaches, stays frozen
//! ```
//!
//! The cgroup freezer, not CRIU, keeps the container stopped. Once the `frozen` hook is called, the container
//! resumes only through [`Freezer::thaw`]. This module thaws a container only after killing all its
//! processes. That holds even if CRIU fails or is killed, if a hook refuses, or if the calling process dies
//! while CRIU waits for it. (In the last case, CRIU sees its socket close, detaches, and leaves the cgroup
//! frozen as it found it.) Thawing is left to the caller, which knows whether the container may run.

pub use checkpoint_inspect::spec::{DumpSpec, LogLevel};

use crate::runaways;
use checkpoint_criu::{Criu, QuickBreakpoints, Session, Shares, refusal};
use checkpoint_fixups::sockets::{self, SocketError};
use checkpoint_fixups::{terminals, vfork, watches};
use checkpoint_inspect::spec::GHOST_BYTES;
use checkpoint_memory::withhold::{self, Carried};
use checkpoint_process::freezer::{FREEZE_TIMEOUT, Freezer, FreezerError};
use std::fs::{self, File};
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use std::{io, mem};

use nix::fcntl::Flock;
use thiserror::Error;

use checkpoint_criu::image::give_own_network;
use checkpoint_criu::rpc::{CgroupMode, Kind, NetworkLock, Options, Request};
use checkpoint_criu::session::{Answer, Event, Notification, Place, Refused, SessionError};
use checkpoint_fixups::locks::Looking;
use checkpoint_fixups::loopback::Closed;
use checkpoint_inspect::manifest::{Manifest, SHARED_PIDS_KEY, mount_key};
use checkpoint_inspect::verify::{Noting, Seizing};

/// The name of CRIU's log within the log directory.
const LOG: &str = "dump.log";

/// Name and contents of the CRIU config file for options that RPC cannot set. By default, CRIU looks for a
/// build ID in the first page of each open file, which needs a disk read if the page is not cached
/// (`O_DIRECT`): that added 30 ms of freeze time for a database with 50 files. Validating the size is enough,
/// because the target has the same container image and receives all other files with the task.
const SETTINGS: (&str, &str) = ("criu.conf", "file-validation filesize\n");

/// What to do with a container once its dump is complete.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fate {
    /// Kill the container because it now runs elsewhere. No thread executes another instruction, and network
    /// peers notice nothing.
    Kill,
    /// Leave the container intact and frozen.
    Keep,
}

/// Callbacks that run at fixed points of a dump while CRIU waits.
pub struct DumpHooks<'a> {
    /// Called when CRIU is ready and the container is still running. A refusal aborts the dump with no side
    /// effects.
    pub ready: &'a mut dyn FnMut() -> Result<(), Refused>,
    /// Called right after the container is frozen, before CRIU touches it. The hook blocks the container's
    /// ingress traffic, copies the memory to exclude from the dump, and returns the ranges of that memory. A
    /// refusal aborts the dump.
    pub frozen: &'a mut dyn FnMut() -> Result<Carried, Refused>,
    /// Called when the images are complete and the container is still frozen. Decides whether to kill or keep
    /// the container, and may block indefinitely.
    pub held: &'a mut dyn FnMut(&Phases) -> Fate,
}

/// The duration of each completed phase of a dump.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Phases {
    /// Time from starting CRIU until the `ready` hook returned. The container was still running.
    pub start: Duration,
    /// Time to freeze the container and run the `frozen` hook.
    pub freeze: Duration,
    /// Time that CRIU took to dump the frozen container.
    pub dump: Duration,
    /// The part of `dump` that CRIU spent waiting for the verification snapshot, against which the restored
    /// container is compared.
    pub snapshot: Duration,
    /// Whether the memory that the caller transfers itself was excluded from the dump. If not, the images
    /// contain it too.
    pub withheld: bool,
    /// Time spent in the `held` hook, deciding whether to kill or keep the container.
    pub held: Duration,
    /// Time to kill the container or detach from it.
    pub finish: Duration,
}

/// The state in which a successful dump left the container.
#[derive(Debug)]
pub enum Outcome {
    /// The container was killed. Its parent still has to reap the init process.
    Killed {
        phases: Phases,
        /// An error that CRIU reported after the container was killed.
        complaint: Option<SessionError>,
    },
    /// The container is unchanged by the dump, but frozen.
    Kept {
        phases: Phases,
    },
}

/// An error dumping a container. If the dump had already frozen the container, it stays frozen; it is
/// otherwise unchanged.
#[derive(Debug, Error)]
pub enum DumpError {
    /// The image or log directory, or another path that the dump needs, is inaccessible.
    #[error("failed to access {path}")]
    Directory {
        path: PathBuf,
        #[source]
        cause: io::Error,
    },
    /// CRIU failed, or a hook refused.
    #[error("failed to dump the container with init PID {init}")]
    Criu {
        init: i32,
        #[source]
        cause: SessionError,
    },
    /// CRIU was killed, and the container could not be frozen again. The container may be running.
    #[error("failed to refreeze the container after CRIU was killed")]
    Freeze(#[source] FreezerError),
    /// CRIU was killed and left the container's TCP connections in repair mode. Thawing the container would
    /// reset them.
    #[error("failed to take the container's TCP connections out of repair mode after CRIU was killed")]
    Heal(#[source] SocketError),
}

/// Dumps a container with CRIU. Blocks until the container is killed or CRIU detaches, so call it on a
/// dedicated thread.
///
/// # Errors
/// [`DumpError`] describes the state in which a failed dump leaves the container.
pub fn dump<'a>(criu: &Criu, spec: &'a DumpSpec, hooks: DumpHooks<'a>) -> Result<Outcome, DumpError> {
    let images = open(&spec.images)?;
    let logs = open(&spec.logs)?;
    let failed = |cause: SessionError| DumpError::Criu { init: spec.init, cause };
    // One-time, per-process initialization. Do it while the container is still running.
    withhold::prepare();
    runaways::prepare();
    let mut run = Run::new(spec, hooks);
    let mut place = Place { network: Some(format!("/proc/{}/ns/net", spec.init).into()), ..Place::default() };
    let links = spec.logs.join("namespaces");
    place.show_namespaces(spec.init, &links).map_err(|cause| DumpError::Directory { path: links, cause })?;
    let mut session: Session = criu.start(place).map_err(failed)?;
    let _breakpoints = QuickBreakpoints::begin();
    let criu = session.pid().cast_signed();
    let watched = watches::paths(spec.init, &spec.freezer);
    let (settings, content) = (spec.logs.join(SETTINGS.0), SETTINGS.1);
    fs::write(&settings, content).map_err(|cause| DumpError::Directory { path: settings.clone(), cause })?;
    let mut request = request(spec, watched, images.as_raw_fd(), logs.as_raw_fd());
    request.options.get_or_insert_default().external.extend(shared_pids(spec)?);
    request.options.get_or_insert_default().external.extend(terminals::external(spec.init));
    let result =
        session.run(&request, &spec.logs.join(LOG), &mut |notification| run.answer(criu, &notification));
    drop(session);
    run.phases.finish = run.lap();
    let phases = run.phases;
    match (result, run.fate) {
        (result, Some(Decided::Killed)) => Ok(Outcome::Killed { phases, complaint: result.err() }),
        (Err(SessionError::Refused { .. }), Some(Decided::Kept)) => Ok(Outcome::Kept { phases }),
        (Err(cause @ SessionError::Gone { .. }), _) => {
            heal(&spec.freezer)?;
            Err(failed(cause))
        }
        (Err(cause), _) => Err(failed(cause)),
        // CRIU reports success only if the `post-dump` hook did not refuse, and it then kills the container
        // itself.
        (Ok(_), _) => Ok(Outcome::Killed { phases, complaint: None }),
    }
}

/// Returns the `--external` argument for a PID namespace that belongs to another container, if the container
/// shares one.
fn shared_pids(spec: &DumpSpec) -> Result<Option<String>, DumpError> {
    if spec.shares != Some(Shares::Processes) {
        return Ok(None);
    }
    let path = PathBuf::from(format!("/proc/{}/ns/pid", spec.init));
    let inode = fs::metadata(&path).map_err(|cause| DumpError::Directory { path, cause })?.ino();
    Ok(Some(format!("pid[{inode}]:{SHARED_PIDS_KEY}")))
}

/// Recovers a container after CRIU was killed: refreezes it and takes its TCP connections out of repair mode.
fn heal(freezer: &Freezer) -> Result<(), DumpError> {
    freezer.freeze(FREEZE_TIMEOUT).map_err(DumpError::Freeze)?;
    sockets::leave_repair(freezer).map(drop).map_err(DumpError::Heal)
}

/// Builds the CRIU dump request. `watched` lists the paths that the container watches with inotify. Pure.
fn request(spec: &DumpSpec, watched: Vec<String>, images: i32, logs: i32) -> Request {
    let external = |path: &PathBuf| format!("mnt[{}]:{}", path.display(), mount_key(path));
    let options = Options {
        images_dir_fd: images,
        work_dir_fd: Some(logs),
        log_file: Some(LOG.to_owned()),
        log_level: Some(spec.log_level.number()),
        notify_scripts: Some(true),
        pid: Some(spec.init),
        external: spec.mounts.iter().map(external).collect(),
        freeze_cgroup: Some(spec.freezer.dir().display().to_string()),
        tcp_established: Some(true),
        file_locks: Some(true),
        link_remap: Some(true),
        ghost_limit: Some(GHOST_BYTES),
        irmap_scan_paths: watched,
        orphan_pts_master: Some(true),
        manage_cgroups_mode: Some(CgroupMode::Ignore as i32),
        network_lock: Some(NetworkLock::Skip as i32),
        config_file: Some(spec.logs.join(SETTINGS.0).display().to_string()),
        ..Options::default()
    };
    Request { options: Some(options), ..Request::of(Kind::Dump) }
}

pub(crate) fn open(dir: &Path) -> Result<File, DumpError> {
    File::open(dir).map_err(|cause| DumpError::Directory { path: dir.to_owned(), cause })
}

/// What happened to the container after the `held` hook.
#[derive(Debug, Clone, Copy)]
enum Decided {
    Killed,
    Kept,
}

/// The state of a dump in progress.
struct Run<'a> {
    spec: &'a DumpSpec,
    hooks: DumpHooks<'a>,
    since: Instant,
    phases: Phases,
    carried: Carried,
    entrance: Option<Flock<File>>,
    locks: Option<Looking>,
    seizing: Option<Seizing>,
    snapshot: Option<Noting>,
    loopback: Option<Closed>,
    withholding: Option<Arc<AtomicBool>>,
    fate: Option<Decided>,
}

impl<'a> Run<'a> {
    fn new(spec: &'a DumpSpec, hooks: DumpHooks<'a>) -> Self {
        let (phases, carried) = (Phases::default(), Carried::new());
        let since = Instant::now();
        Self {
            spec,
            hooks,
            since,
            phases,
            carried,
            entrance: None,
            locks: None,
            seizing: None,
            snapshot: None,
            loopback: None,
            withholding: None,
            fate: None,
        }
    }

    fn answer(&mut self, criu: i32, notification: &Notification) -> Answer {
        match notification.event {
            Event::PreDump => self.freeze(),
            Event::QueryExtFiles => self.begin_snapshot().and_then(|()| self.withhold(criu)),
            Event::PostDump => self.end_snapshot().and_then(|()| self.hold()),
            Event::PreRestore
            | Event::SetupNamespaces
            | Event::PostSetupNamespaces
            | Event::OrphanPtsMaster
            | Event::PostRestore
            | Event::PreResume
            | Event::PostResume
            | Event::Other(_) => Ok(()),
        }
    }

    /// Handles `pre-dump`: freezes the container, which stays stopped from here on.
    fn freeze(&mut self) -> Answer {
        (self.hooks.ready)()?;
        self.phases.start = self.lap();
        vfork::freeze(&self.spec.freezer)?;
        // Call the `frozen` hook before any refusal: it makes the caller responsible for thawing.
        let entrance = self.spec.freezer.close_entrance();
        self.carried = (self.hooks.frozen)()?;
        self.entrance =
            Some(entrance.map_err(|_| Refused::because("an exec command is starting in the container"))?);
        runaways::check(&self.spec.freezer)?;
        self.seizing = Some(Seizing::begin(self.spec.init, self.spec.freezer.clone()));
        self.loopback =
            self.spec.shares.is_none().then(|| Closed::new(self.spec.init, "dump")).transpose()?;
        self.locks = Some(Looking::begin(self.spec.freezer.clone()));
        self.phases.freeze = self.lap();
        Ok(())
    }

    /// Starts taking the verification snapshot, once CRIU has seized all threads but not yet modified them.
    fn begin_snapshot(&mut self) -> Answer {
        let began = Instant::now();
        let noting = self.seizing.take().map(|seizing| seizing.end(self.spec));
        self.snapshot = noting.transpose().map_err(|error| refusal(&error))?;
        self.phases.snapshot += began.elapsed();
        Ok(())
    }

    fn end_snapshot(&mut self) -> Answer {
        let began = Instant::now();
        let noting = self
            .snapshot
            .take()
            .ok_or_else(|| Refused::because("the installed CRIU is too old: run deploy/setup-host.sh"))?;
        noting.end(&self.spec.images).map_err(|error| refusal(&error))?;
        self.phases.snapshot += began.elapsed();
        Ok(())
    }

    /// Excludes the caller-transferred memory from the dump, once CRIU has seized all threads and is about to
    /// read their memory.
    fn withhold(&mut self, criu: i32) -> Answer {
        if self.carried.is_empty() {
            return Ok(());
        }
        let carried = mem::take(&mut self.carried);
        self.withholding =
            Some(withhold::withhold(criu, &self.spec.images, carried).map_err(|error| refusal(&error))?);
        Ok(())
    }

    /// Handles `post-dump`: finalizes the images, then kills or keeps the container. CRIU thawed the cgroup
    /// after seizing the threads, so it is refrozen here to keep them stopped even if CRIU is killed.
    fn hold(&mut self) -> Answer {
        self.loopback.iter_mut().for_each(Closed::open);
        self.phases.dump = self.lap();
        self.phases.withheld = self.withholding.as_ref().is_some_and(|begun| begun.load(Ordering::Relaxed));
        self.spec.freezer.freeze(FREEZE_TIMEOUT).map_err(|error| refusal(&error))?;
        if self.spec.shares.is_none() {
            give_own_network(&self.spec.images).map_err(|error| refusal(&error))?;
        }
        let locks =
            self.locks.take().map_or(Ok(Vec::new()), Looking::end).map_err(|error| refusal(&error))?;
        let mut manifest = Manifest::new(self.spec.stdio, self.spec.mounts.iter().cloned(), locks);
        manifest.terminals =
            terminals::note(&self.spec.freezer, &self.spec.images).map_err(|error| refusal(&error))?;
        manifest.write(&self.spec.images).map_err(|error| refusal(&error))?;
        let fate = (self.hooks.held)(&self.phases);
        self.phases.held = self.lap();
        match fate {
            Fate::Kill => {
                self.spec.freezer.kill_all().map_err(|error| refusal(&error))?;
                self.fate = Some(Decided::Killed);
                Ok(())
            }
            Fate::Keep => {
                self.fate = Some(Decided::Kept);
                Err(Refused::because("the container is kept after the dump"))
            }
        }
    }

    fn lap(&mut self) -> Duration {
        let now = Instant::now();
        now.duration_since(mem::replace(&mut self.since, now))
    }
}
