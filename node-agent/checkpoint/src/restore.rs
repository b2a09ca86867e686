//! Restores a container from a directory of images. The container becomes a child of the caller.
//!
//! ```text
//! prepare: CRIU starts, waits ─► run ─► setup-namespaces ─► post-restore ─► pre-resume ─► post-resume ─► thawed, runs
//!                                        in its cgroups,     gets locks      complete;     verified:
//!                                        network still empty and memory      frozen        the last no
//! ```
//!
//! CRIU gives the processes their ids, capabilities and filters only after `post-restore`. So they are frozen before CRIU lets go of
//! them, and verified when it has. From then on the freezer keeps them still.
//!
//! The shim calls this, and the restored init becomes its child: the init is first a child of CRIU, and when CRIU ends it
//! passes to the shim, which is the reaper of its orphans. (CRIU could make the init its own sibling. But then CRIU would
//! trace the init until the end of the restore, and nobody else could make calls in it while it is held.)
//!
//! CRIU itself starts in a cgroup namespace whose root is the container's cgroup, and the container inherits that
//! namespace. But CRIU stays in the caller's cgroups, so that the container's limits and freezer don't concern it.

mod run;

pub use checkpoint_inspect::spec::{Connections, MountSource, RestoreSpec};

use checkpoint_criu::jail::{self, open_alone};
use checkpoint_criu::{Criu, QuickBreakpoints, Session, Shares};
use checkpoint_fixups::terminals;
use checkpoint_inspect::guard::{self, GuardError, Tightened};
use checkpoint_inspect::verify::{self, VerifyError};
use std::collections::BTreeSet;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use nix::sys::prctl::set_child_subreaper;
use thiserror::Error;

use checkpoint_criu::cow::separate_offsets;
use checkpoint_criu::image::{ImageError, forget_parent_death};
use checkpoint_criu::rpc::{CgroupMode, InheritFd, Kind, NetworkLock, Options, Request};
use checkpoint_criu::session::{Answer, Notification, Place, SessionError};
use checkpoint_fixups::locks::LockError;
use checkpoint_inspect::manifest::{Manifest, ManifestError, SHARED_PIDS_KEY, StdioPipes, mount_key};
use checkpoint_process::inject::{InjectError, visit};
use run::{Checkpoint, Run};

/// The name of CRIU's log within the log directory.
const LOG: &str = "restore.log";

/// The container's ends of new pipes for standard input, output and error. None where the dumped container had no pipe.
pub type Stdio<'a> = [Option<BorrowedFd<'a>>; 3];

/// A CRIU that has started and waits for images.
#[derive(Debug)]
pub struct Prepared {
    spec: RestoreSpec,
    session: Session,
    _breakpoints: QuickBreakpoints,
    /// The numbers of the descriptors that CRIU has inherited for standard input, output and error.
    stdio: [Option<i32>; 3],
    /// The descriptor that CRIU takes for a shared pid namespace.
    pids: Option<InheritFd>,
    /// The init of the task's main container.
    main: Option<i32>,
}

/// A restored container, which runs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Restored {
    /// The process id of its init, which is a child of the caller.
    pub init: i32,
    /// How long each part took.
    pub phases: RestorePhases,
    /// The restrictions of this node that the container lacked before.
    pub tightened: BTreeSet<Tightened>,
}

/// How long each part of a restore took.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RestorePhases {
    /// From the request until the container was complete, without the hook for `setup-namespaces`.
    pub restore: Duration,
    /// The hook for `setup-namespaces`.
    pub network: Duration,
    /// The hooks for `post-restore` and `post-resume`. Nothing of the container ran.
    pub held: Duration,
    /// From the end of the last hook until the container ran.
    pub resume: Duration,
}

/// Why a restore failed. Nothing of the container has run, and all of it has been killed. If CRIU was killed before it
/// could reap the container's init, the caller has to reap it.
#[derive(Debug, Error)]
pub enum RestoreError {
    /// A directory can't be opened, or a descriptor can't be duplicated.
    #[error("open {path}")]
    Open {
        /// The directory or descriptor.
        path: PathBuf,
        /// The cause.
        #[source]
        cause: io::Error,
    },
    /// The caller can't become the reaper of its orphans.
    #[error("become a reaper of orphans")]
    Reaper(#[source] io::Error),
    /// The checkpoint's description can't be read, or the restore lacks one of its mounts.
    #[error("use the checkpoint's description")]
    Manifest(#[from] ManifestError),
    /// CRIU's list of file locks can't be read.
    #[error("find out which files the container had locked")]
    Locks(#[from] LockError),
    /// The images ask for more than the container may have.
    #[error("this node refuses the task's images")]
    Guard(#[from] GuardError),
    /// CRIU's images can't be changed as needed.
    #[error("prepare the images")]
    Image(#[from] ImageError),
    /// The container can't be brought into the namespaces that it shares.
    #[error("enter the namespaces of the task's main container")]
    Join(#[source] io::Error),
    /// The restored container isn't what it must be.
    #[error(transparent)]
    Verify(VerifyError),
    /// CRIU failed, or a hook refused.
    #[error("restore from {images}")]
    Criu {
        /// The directory of the images.
        images: PathBuf,
        /// The cause.
        #[source]
        cause: SessionError,
    },
}

/// Starts CRIU for a restore, before there are images. The caller becomes the reaper of its orphans
/// (`PR_SET_CHILD_SUBREAPER`), so that the restored init becomes its child.
///
/// # Errors
/// When CRIU can't be started.
pub fn prepare(criu: &Criu, spec: RestoreSpec, stdio: Stdio<'_>) -> Result<Prepared, RestoreError> {
    set_child_subreaper(true).map_err(|errno| RestoreError::Reaper(errno.into()))?;
    verify::prepare();
    let mut inherit = Vec::new();
    let mut numbers = [None; 3];
    for (stream, number) in stdio.into_iter().zip(&mut numbers) {
        let Some(stream) = stream else { continue };
        let copy: OwnedFd = stream
            .try_clone_to_owned()
            .map_err(|cause| RestoreError::Open { path: PathBuf::from("a standard stream"), cause })?;
        *number = Some(copy.as_raw_fd());
        inherit.push(copy);
    }
    let mut pids = None;
    if spec.shares == Some(Shares::Processes) {
        // CRIU wants a namespace to enter. It gets the one that it is in: the real one doesn't exist yet, and `Joining` enters that.
        let own = open(Path::new("/proc/self/ns/pid"))?;
        pids = Some(InheritFd { key: SHARED_PIDS_KEY.to_owned(), fd: own.as_raw_fd() });
        inherit.push(own.into());
    }
    let place = Place { cgroups: spec.cgroups.clone(), inherit, ..Place::default() };
    let shown = jail::of_container(&spec.root, spec.mounts.iter().map(|mount| mount.source.as_path()));
    let session = criu
        .start_jailed(place, &shown)
        .map_err(|cause| RestoreError::Criu { images: spec.images.clone(), cause })?;
    Ok(Prepared { spec, session, _breakpoints: QuickBreakpoints::begin(), stdio: numbers, pids, main: None })
}

/// Calls [`prepare`], and then [`Prepared::run`].
///
/// # Errors
/// See [`RestoreError`].
pub fn restore(
    criu: &Criu,
    spec: RestoreSpec,
    stdio: Stdio<'_>,
    hook: &mut dyn FnMut(Notification) -> Answer,
) -> Result<Restored, RestoreError> {
    prepare(criu, spec, stdio)?.run(hook)
}

impl Prepared {
    /// The process id of the CRIU that waits.
    #[must_use]
    pub fn pid(&self) -> u32 {
        self.session.pid()
    }

    /// Names the init of the container whose namespaces this one shares. That container's restore must have reached
    /// `setup-namespaces`.
    pub fn beside(&mut self, main: i32) {
        self.main = Some(main);
    }

    /// Restores the container. The call returns when the container runs.
    ///
    /// `hook` is called at every event at which CRIU waits, and may take as long as it needs. It may refuse,
    /// which ends the restore. Nothing of the container runs before `post-resume` is answered.
    /// Before `setup-namespaces` the init is put into the container's cgroups.
    ///
    /// The restored init gets no signal when its parent dies, even if it had asked for one. [`die_with_parent`] asks for it
    /// again.
    ///
    /// # Errors
    /// See [`RestoreError`].
    pub fn run(mut self, hook: &mut dyn FnMut(Notification) -> Answer) -> Result<Restored, RestoreError> {
        let manifest = Manifest::read(&self.spec.images)?;
        manifest.check_mounts(self.spec.mounts.iter().map(|mount| mount.path.as_path()))?;
        let locks = manifest.locks;
        let admitted = self.spec.grant.as_ref().map(|grant| guard::admit(&self.spec, grant, &locks));
        let tightened = admitted.transpose()?.unwrap_or_default();
        forget_parent_death(&self.spec.images)?;
        separate_offsets(&self.spec.images)?;
        let open =
            |dir: &Path| open_alone(dir).map_err(|cause| RestoreError::Open { path: dir.to_owned(), cause });
        let images = open(&self.spec.images)?;
        let logs = open(&self.spec.logs)?;
        let mut inherited = inherited(&manifest.stdio, self.stdio);
        inherited.extend(self.pids.take());
        let request = request(&self.spec, inherited, images.as_fd(), logs.as_fd());
        let log = self.spec.logs.join(LOG);
        let checkpoint =
            Checkpoint { locks, terminals: terminals::Restoring::of(manifest.terminals), tightened };
        let mut run = Run::new(&self.spec, checkpoint, (self.pid().cast_signed(), self.main), hook);
        let result = self.session.run(&request, &log, &mut |notification| run.answer(notification));
        run.end(result.map(drop))
    }
}

/// Has the kernel kill a restored init when its parent dies. An init that is started in the usual way asks for that by
/// itself.
///
/// # Errors
/// When the init has ended, or doesn't stop to make the call.
pub fn die_with_parent(init: i32) -> Result<(), InjectError> {
    let signal = [libc::PR_SET_PDEATHSIG, libc::SIGKILL].map(|number| u64::from(number.unsigned_abs()));
    visit(init, |visit| visit.call(libc::SYS_prctl, [signal[0], signal[1], 0, 0, 0, 0]).map(drop))
}

/// Tells CRIU which descriptor replaces which pipe. If two streams are one pipe, CRIU wants to hear of it once.
fn inherited(pipes: &StdioPipes, numbers: [Option<i32>; 3]) -> Vec<InheritFd> {
    let mut found: Vec<InheritFd> = Vec::new();
    for (pipe, number) in pipes.iter().zip(numbers) {
        let (Some(inode), Some(fd)) = (pipe, number) else { continue };
        let key = format!("pipe:[{inode}]");
        if !found.iter().any(|other| other.key == key) {
            found.push(InheritFd { key, fd });
        }
    }
    found
}

/// The request to CRIU. Pure.
fn request(
    spec: &RestoreSpec,
    inherit_fd: Vec<InheritFd>,
    images: BorrowedFd<'_>,
    logs: BorrowedFd<'_>,
) -> Request {
    let external =
        |mount: &MountSource| format!("mnt[{}]:{}", mount_key(&mount.path), mount.source.display());
    let options = Options {
        images_dir_fd: images.as_raw_fd(),
        work_dir_fd: Some(logs.as_raw_fd()),
        log_file: Some(LOG.to_owned()),
        log_level: Some(spec.log_level.number()),
        notify_scripts: Some(true),
        root: Some(spec.root.display().to_string()),
        external: spec.mounts.iter().map(external).collect(),
        inherit_fd,
        empty_ns: Some(libc::CLONE_NEWNET.unsigned_abs()),
        tcp_established: Some(spec.connections == Connections::Keep),
        tcp_close: Some(spec.connections == Connections::Close),
        file_locks: Some(true),
        link_remap: Some(true),
        orphan_pts_master: Some(true),
        manage_cgroups_mode: Some(CgroupMode::Ignore as i32),
        network_lock: Some(NetworkLock::Skip as i32),
        ..Options::default()
    };
    Request { options: Some(options), ..Request::of(Kind::Restore) }
}

fn open(dir: &Path) -> Result<fs::File, RestoreError> {
    fs::File::open(dir).map_err(|cause| RestoreError::Open { path: dir.to_owned(), cause })
}
