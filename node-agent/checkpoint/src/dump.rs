//! Dumps a running container into a directory of images.
//!
//! ```text
//! CRIU starts ─► freeze ─► frozen() ─► CRIU dumps ─► freeze again ─► held() ─┬─ Kill: all killed, then thawed
//!     runs        stopped from here on                                      └─ Keep: CRIU lets go, stays frozen
//! ```
//!
//! The cgroup freezer keeps the container stopped, not CRIU. From the call of `frozen()` on, the container runs again only
//! after a call of [`Freezer::thaw`]. This module itself thaws a container only after it has killed all of it. This holds
//! if CRIU fails, if CRIU is killed, if a hook refuses, and if the caller's process dies while CRIU waits for it. (In that
//! last case CRIU sees its socket closed, lets go of the container, and leaves the cgroup frozen as it found it.) Thawing
//! is up to the caller, who knows whether the container may run.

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

/// The configuration file for what a request can't say. For each open file CRIU looks for a build id in its first page, which the
/// disk has to read if the program doesn't (`O_DIRECT`): a database with 50 files stood still for another 30 ms. The size will do,
/// because the target has the same image, and gets all other files with the task.
const SETTINGS: (&str, &str) = ("criu.conf", "file-validation filesize\n");

/// What happens to a container whose images are complete.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fate {
    /// The container runs elsewhere, so this one is killed. None of its tasks runs another instruction, and no peer
    /// notices.
    Kill,
    /// The container stays as it was, frozen.
    Keep,
}

/// The caller's functions that are called while CRIU waits.
pub struct DumpHooks<'a> {
    /// Called when CRIU is ready and the container still runs. A refusal ends the dump, and nothing has happened.
    pub ready: &'a mut dyn FnMut() -> Result<(), Refused>,
    /// Called when the container has just been frozen and CRIU has touched nothing. The caller raises the network shield,
    /// copies the memory that CRIU is not to carry, and returns the ranges of that memory. A refusal ends the dump.
    pub frozen: &'a mut dyn FnMut() -> Result<Carried, Refused>,
    /// Called when the images are complete and the container is still frozen. The caller decides what happens to the
    /// container, and may take as long as it needs.
    pub held: &'a mut dyn FnMut(&Phases) -> Fate,
}

/// How long each part of a dump took, so far.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Phases {
    /// From the start of CRIU to the end of the `ready` hook. The container ran.
    pub start: Duration,
    /// Freezing the container, and the `frozen` hook.
    pub freeze: Duration,
    /// The dump by CRIU. The container was frozen.
    pub dump: Duration,
    /// The part of `dump` in which CRIU waited for the snapshot that the restored container is compared with.
    pub snapshot: Duration,
    /// Whether CRIU was kept from seeing the memory that the caller carries. If not, the images have that memory, too.
    pub withheld: bool,
    /// The `held` hook, in which the caller decided.
    pub held: Duration,
    /// Killing the container, or letting go of it.
    pub finish: Duration,
}

/// How a dump ended.
#[derive(Debug)]
pub enum Outcome {
    /// The container has been killed. Its parent still has to reap its init.
    Killed {
        /// How long each part took.
        phases: Phases,
        /// An error that CRIU reported after the container had been killed.
        complaint: Option<SessionError>,
    },
    /// The container is as it was before the dump, but frozen.
    Kept {
        /// How long each part took.
        phases: Phases,
    },
}

/// Why a dump failed. If the dump had frozen the container, it is still frozen, and otherwise as it was.
#[derive(Debug, Error)]
pub enum DumpError {
    /// The directory for images or logs can't be opened.
    #[error("open {path}")]
    Directory {
        /// The directory.
        path: PathBuf,
        /// The cause.
        #[source]
        cause: io::Error,
    },
    /// CRIU failed, or a hook refused.
    #[error("dump process {init}")]
    Criu {
        /// The process id of the container's init.
        init: i32,
        /// The cause.
        #[source]
        cause: SessionError,
    },
    /// CRIU was killed, and the container could not be frozen again. The container may be running.
    #[error("freeze the container again after CRIU was killed")]
    Freeze(#[source] FreezerError),
    /// CRIU was killed, and the container's TCP connections are still in repair mode. A thaw would reset them.
    #[error("take the container's connections out of repair mode after CRIU was killed")]
    Heal(#[source] SocketError),
}

/// Dumps a container. The call returns when the container has been killed or let go, so it needs a thread of its own.
///
/// # Errors
/// When the container can't be dumped. [`DumpError`] says in which state the container is then.
pub fn dump<'a>(criu: &Criu, spec: &'a DumpSpec, hooks: DumpHooks<'a>) -> Result<Outcome, DumpError> {
    let images = open(&spec.images)?;
    let logs = open(&spec.logs)?;
    let failed = |cause: SessionError| DumpError::Criu { init: spec.init, cause };
    // This is needed once per process, and takes time that is better spent while the container still runs.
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
        // CRIU kills the container by itself unless it is refused, and reports success only after it was answered at
        // `post-dump`.
        (Ok(_), _) => Ok(Outcome::Killed { phases, complaint: None }),
    }
}

/// Tells CRIU of a pid namespace that belongs to another container.
fn shared_pids(spec: &DumpSpec) -> Result<Option<String>, DumpError> {
    if spec.shares != Some(Shares::Processes) {
        return Ok(None);
    }
    let path = PathBuf::from(format!("/proc/{}/ns/pid", spec.init));
    let inode = fs::metadata(&path).map_err(|cause| DumpError::Directory { path, cause })?.ino();
    Ok(Some(format!("pid[{inode}]:{SHARED_PIDS_KEY}")))
}

/// Repairs a container whose CRIU has been killed: freezes it again, and takes its connections out of repair mode.
fn heal(freezer: &Freezer) -> Result<(), DumpError> {
    freezer.freeze(FREEZE_TIMEOUT).map_err(DumpError::Freeze)?;
    sockets::leave_repair(freezer).map(drop).map_err(DumpError::Heal)
}

/// The request to CRIU. `watched` has the paths of the files that the container watches. Pure.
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

/// The state of one dump.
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

    /// CRIU is ready. The container stands still from here on.
    fn freeze(&mut self) -> Answer {
        (self.hooks.ready)()?;
        self.phases.start = self.lap();
        vfork::freeze(&self.spec.freezer)?;
        // The hook comes before any refusal: from its call on, the caller thaws.
        let entrance = self.spec.freezer.close_entrance();
        self.carried = (self.hooks.frozen)()?;
        self.entrance =
            Some(entrance.map_err(|_| Refused::because("a command is just entering the container (exec)"))?);
        runaways::check(&self.spec.freezer)?;
        self.seizing = Some(Seizing::begin(self.spec.init, self.spec.freezer.clone()));
        self.loopback =
            self.spec.shares.is_none().then(|| Closed::new(self.spec.init, "dump")).transpose()?;
        self.locks = Some(Looking::begin(self.spec.freezer.clone()));
        self.phases.freeze = self.lap();
        Ok(())
    }

    /// CRIU has seized all tasks, and has changed nothing of them yet.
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
            .ok_or_else(|| Refused::because("this CRIU is too old: run deploy/setup-host.sh"))?;
        noting.end(&self.spec.images).map_err(|error| refusal(&error))?;
        self.phases.snapshot += began.elapsed();
        Ok(())
    }

    /// CRIU has seized all tasks and is about to look at their memory.
    fn withhold(&mut self, criu: i32) -> Answer {
        if self.carried.is_empty() {
            return Ok(());
        }
        let carried = mem::take(&mut self.carried);
        self.withholding =
            Some(withhold::withhold(criu, &self.spec.images, carried).map_err(|error| refusal(&error))?);
        Ok(())
    }

    /// The images are complete. CRIU thawed the cgroup after it had seized the tasks. The cgroup is frozen again here, so
    /// that the tasks stay stopped even if CRIU is killed.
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
                Err(Refused::because("the container stays"))
            }
        }
    }

    fn lap(&mut self) -> Duration {
        let now = Instant::now();
        now.duration_since(mem::replace(&mut self.since, now))
    }
}
