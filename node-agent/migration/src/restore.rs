//! Restores a container from a directory of CRIU images. The container becomes a child of the
//! caller.
//!
//! ```text
//! prepare ─► run ─► setup-namespaces ─► post-restore ─► pre-resume ─► post-resume ─► running
//! CRIU waits        in its cgroups,     gets locks      complete;     verified;      thawed
//!                   network still empty and memory      frozen        last chance
//!                                                                     to abort
//! ```
//!
//! CRIU sets the processes' credentials, capabilities and seccomp filters only after
//! `post-restore`. So the container is frozen before CRIU detaches and verified afterwards. From
//! then on, the freezer keeps it stopped.
//!
//! The caller is the container's shim. The restored init starts as a child of CRIU and is
//! reparented to the shim, a child subreaper, when CRIU exits. (CRIU could create init as its own
//! sibling, but it would then ptrace init until the end of the restore, which would prevent syscall
//! injection while init is held.)
//!
//! CRIU starts in a cgroup namespace rooted at the container's cgroup, and the container inherits
//! that namespace. CRIU itself stays in the caller's cgroups, so the container's limits and freezer
//! do not affect it.

mod deleted;
mod memfds;
mod run;
mod wipe;

use std::collections::BTreeSet;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::path::PathBuf;
use std::time::Duration;
use std::{fs, io};

use dray_criu::cow::separate_offsets;
use dray_criu::image::clear_parent_death_signals;
use dray_criu::image_file::ImagePatchError;
use dray_criu::jail::{self, open_detached};
use dray_criu::rpc::{CriuOptions, CriuRequest, InheritFd, Kind};
use dray_criu::session::{CriuEnvironment, CriuNotification, CriuSessionError, HookResult};
use dray_criu::{Criu, CriuSession, SharedNamespaces};
use dray_inspect::manifest::{
    DumpManifest, DumpManifestError, SHARED_PIDS_KEY, StdioPipes, mount_key,
};
pub use dray_inspect::spec::{MountSource, RestoreSpec, TcpRestoreMode};
use dray_inspect::validation::{self, AddedRestriction, ImageValidationError};
use dray_inspect::verify::VerifyError;
use dray_linux::error::{OsContext, OsError};
use dray_memory::pages::ReceivedMemfd;
use dray_process::inject::{InjectError, inject_syscalls};
use dray_process::vmas;
use nix::sys::prctl::set_child_subreaper;
use run::{RestoreInputs, RestoreRun};
use thiserror::Error;

/// The name of CRIU's log within the log directory.
const RESTORE_LOG_FILE: &str = "restore.log";

/// The container's ends of the new stdin, stdout and stderr pipes. `None` where the dumped
/// container had no pipe.
pub type StdioFds<'a> = [Option<BorrowedFd<'a>>; 3];

/// A restore whose CRIU process is already running and waiting for the checkpoint's image files.
#[derive(Debug)]
pub struct PreparedRestore {
    spec: RestoreSpec,
    session: CriuSession,
    /// Descriptor numbers of the stdin, stdout and stderr pipes that CRIU inherited.
    stdio: [Option<i32>; 3],
    /// Placeholder descriptor that CRIU treats as the shared PID namespace.
    pid_namespace: Option<InheritFd>,
    /// Init PID of the task's main container.
    main_init: Option<i32>,
    memfds: Vec<ReceivedMemfd>,
}

/// A restored, running container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RestoredContainer {
    /// PID of the container's init, which is a child of the caller.
    pub init: i32,
    pub phases: RestorePhases,
    /// Security restrictions of this node that the dumped container lacked and that were added to
    /// its CRIU images.
    pub added_restrictions: BTreeSet<AddedRestriction>,
}

/// The duration of each phase of a CRIU restore.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RestorePhases {
    /// Time from the restore request until the container was fully restored, excluding the
    /// `setup-namespaces` hook.
    pub restore: Duration,
    /// Time spent in the `setup-namespaces` hook.
    pub network: Duration,
    /// Time spent in the `post-restore` and `post-resume` hooks, before the container ran.
    pub held: Duration,
    /// Time from the end of the last CRIU hook until the restored container was running.
    pub resume: Duration,
}

/// An error restoring a container. The container never ran, and all its processes have been killed.
/// If CRIU was killed before it could reap the container's init, the caller must reap it.
#[derive(Debug, Error)]
pub enum RestoreError {
    #[error(transparent)]
    Os(#[from] OsError),
    /// The dump manifest (Dray's metadata next to the CRIU images) could not be read, or it lists a
    /// mount that the restore does not provide.
    #[error("failed to load the dump manifest")]
    Manifest(#[from] DumpManifestError),
    /// The CRIU images are malformed or request more privileges than the container is allowed.
    #[error("the task's CRIU images failed validation on this node")]
    Validation(#[from] ImageValidationError),
    #[error("failed to prepare the CRIU images for restore")]
    Image(#[from] ImagePatchError),
    #[error("failed to pass a memfd to CRIU")]
    Memfd(#[source] InjectError),
    #[error("failed to join the namespaces of the task's main container")]
    Join(#[source] io::Error),
    /// The restored container failed the check against its sandbox and its state before the dump.
    #[error(transparent)]
    Verify(VerifyError),
    /// CRIU failed, or a hook aborted the restore.
    #[error("failed to restore the container from {images}")]
    Criu {
        images: PathBuf,
        #[source]
        cause: CriuSessionError,
    },
}

/// Starts CRIU for a restore ahead of time, before the CRIU images are available. Makes the caller
/// a child subreaper (`PR_SET_CHILD_SUBREAPER`), so that the restored init becomes its child.
///
/// # Errors
/// Returns `Os` if the subreaper flag or CRIU's descriptors can't be set up, and `Criu` if CRIU
/// can't be started in its jail. The caller may remain a subreaper.
pub fn prepare(
    criu: &Criu,
    spec: RestoreSpec,
    stdio: StdioFds<'_>,
) -> Result<PreparedRestore, RestoreError> {
    set_child_subreaper(true).context("become a child subreaper")?;

    // CRIU inherits these descriptors under the same numbers, by which the restore request will
    // name them.
    let mut inherit = Vec::new();
    let mut stdio_fds = [None; 3];
    for (stream, number) in stdio.into_iter().zip(&mut stdio_fds) {
        let Some(stream) = stream else { continue };
        let copy = stream.try_clone_to_owned().context("duplicate a stdio pipe")?;
        *number = Some(copy.as_raw_fd());
        inherit.push(copy);
    }

    let mut pid_namespace = None;
    if spec.shares == Some(SharedNamespaces::Processes) {
        // CRIU needs a PID namespace to join, but the one shared with the task's main container
        // doesn't exist yet. Pass this process's namespace as a placeholder. `NamespaceJoiner`
        // joins the real one during the restore.
        let own_namespace =
            fs::File::open("/proc/self/ns/pid").context("open /proc/self/ns/pid")?;
        pid_namespace =
            Some(InheritFd { key: SHARED_PIDS_KEY.to_owned(), fd: own_namespace.as_raw_fd() });
        inherit.push(own_namespace.into());
    }

    let environment =
        CriuEnvironment { cgroups: spec.cgroups.clone(), inherit, ..CriuEnvironment::default() };
    let binds =
        jail::container_binds(&spec.root, spec.mounts.iter().map(|mount| mount.source.as_path()));
    let session = criu
        .start_jailed(environment, &binds)
        .map_err(|cause| RestoreError::Criu { images: spec.images.clone(), cause })?;
    // Load the BPF program that lists memory mappings now. Loading it on first use would be slow,
    // and would lengthen the freeze.
    vmas::prepare();

    Ok(PreparedRestore {
        spec,
        session,
        stdio: stdio_fds,
        pid_namespace,
        main_init: None,
        memfds: Vec::new(),
    })
}

/// Restores a container in one step: calls [`prepare`], then [`PreparedRestore::run`].
///
/// # Errors
/// [`RestoreError`] describes the state that a failed restore leaves behind.
pub fn restore(
    criu: &Criu,
    spec: RestoreSpec,
    stdio: StdioFds<'_>,
    hook: &mut dyn FnMut(CriuNotification) -> HookResult,
) -> Result<RestoredContainer, RestoreError> {
    prepare(criu, spec, stdio)?.run(hook)
}

impl PreparedRestore {
    /// Returns the PID of the waiting CRIU process.
    #[must_use]
    pub fn pid(&self) -> u32 {
        self.session.pid()
    }

    /// Sets the init PID of the task's main container, whose namespaces this container shares. The
    /// main container's restore must have reached CRIU's `setup-namespaces` hook.
    pub fn set_main_init(&mut self, main: i32) {
        self.main_init = Some(main);
    }

    /// See [`RestoreSpec::shares_files`].
    pub fn set_shares_files(&mut self) {
        self.spec.shares_files = true;
    }

    /// Sets the memfds whose contents are not in the CRIU images.
    pub fn set_memfds(&mut self, memfds: Vec<ReceivedMemfd>) {
        self.memfds = memfds;
    }

    /// Restores the container and returns once it is running.
    ///
    /// `hook` is called for every CRIU notification and may block indefinitely. An error from it
    /// aborts the restore. Init is placed in the container's cgroups before the `setup-namespaces`
    /// hook, and no container code runs until the `post-resume` hook returns.
    ///
    /// The restored init has no parent-death signal, even if it had one when dumped. Use
    /// [`set_parent_death_signal`] to set it again.
    ///
    /// # Errors
    /// [`RestoreError`] describes the state that a failed restore leaves behind.
    pub fn run(
        mut self,
        hook: &mut dyn FnMut(CriuNotification) -> HookResult,
    ) -> Result<RestoredContainer, RestoreError> {
        let mut manifest = DumpManifest::read(&self.spec.images)?;
        manifest.check_mounts(self.spec.mounts.iter().map(|mount| mount.path.as_path()))?;
        // With `shares_files`, the container is restored onto the very files that the frozen
        // original still has open. The original holds their locks, so they are acquired only after
        // the restore.
        if self.spec.shares_files {
            manifest.locks.clear();
            remove_lock_and_fifo_images(&self.spec)?;
        }

        let added_restrictions = self.patch_and_validate_images(&manifest)?;

        // CRIU is already running and waits for its request. Give it the pre-copied memfds.
        let criu_pid = self.pid().cast_signed();
        let (memfds, seals) =
            memfds::hand_over(&self.spec, criu_pid, std::mem::take(&mut self.memfds))?;

        work_around_criu_bugs(&self.spec)?;

        // Build the request, and let CRIU run through its hooks.
        let images = open_detached(&self.spec.images).path_context("open", &self.spec.images)?;
        let logs = open_detached(&self.spec.logs).path_context("open", &self.spec.logs)?;
        let mut inherited = inherited_stdio(&manifest.stdio, self.stdio);
        inherited.extend(self.pid_namespace.take());
        inherited.extend(memfds);

        let request = request(&self.spec, inherited, images.as_raw_fd(), logs.as_raw_fd());
        let log = self.spec.logs.join(RESTORE_LOG_FILE);
        let inputs = RestoreInputs {
            locks: manifest.locks,
            seals,
            terminals: manifest.terminals,
            zombies: dray_criu::zombies::exit_statuses(&self.spec.images)?,
            added_restrictions,
            cgroups: manifest.cgroups,
            interruptible_calls: manifest.interruptible_calls,
        };

        let mut run = RestoreRun::new(&self.spec, inputs, criu_pid, self.main_init, hook);
        let result = self
            .session
            .run(&request, &log, &mut |notification| run.handle_notification(notification));
        run.finish(result.map(drop))
    }

    /// Patches the images, mostly to work around CRIU's limits, and validates them. Returns the
    /// security restrictions that the validation has added.
    fn patch_and_validate_images(
        &self,
        manifest: &DumpManifest,
    ) -> Result<BTreeSet<AddedRestriction>, RestoreError> {
        // Make the images use the pre-copied deleted files.
        deleted::hand_over(&self.spec, &self.memfds)?;
        // Keep CRIU from restoring one deleted file as several.
        dray_criu::ghosts::merge_duplicates(&self.spec.images)?;
        // Give each executable an open file that the kernel accepts.
        dray_criu::executables::separate_from_paths(&self.spec.images)?;

        // The validation follows the patches above, so that it checks their results too.
        let added_restrictions = match &self.spec.security_context {
            Some(security) => validation::validate_images(&self.spec, security, manifest)?,
            None => BTreeSet::new(),
        };

        // On a CPU without XSAVE, CRIU refuses extended registers even if they are unused.
        if !is_x86_feature_detected!("xsave") {
            dray_criu::registers::remove_xsave(&self.spec.images)?;
        }
        // Init starts as CRIU's child, so a parent-death signal would kill it when CRIU exits.
        clear_parent_death_signals(&self.spec.images)?;

        Ok(added_restrictions)
    }
}

/// Patches the images to avoid two bugs of CRIU's restore.
fn work_around_criu_bugs(spec: &RestoreSpec) -> Result<(), RestoreError> {
    // CRIU may give a child its parent's mapping of another file offset.
    separate_offsets(&spec.images)?;
    // CRIU hangs on a zombie whose session leader is a zombie too.
    dray_criu::zombies::leave_dead_sessions(&spec.images)?;
    Ok(())
}

/// Keeps CRIU from waiting for the original's locks, and from filling its FIFOs a second time.
fn remove_lock_and_fifo_images(spec: &RestoreSpec) -> Result<(), OsError> {
    for image in ["filelocks.img", "fifo-data.img"].map(|name| spec.images.join(name)) {
        if image.exists() {
            fs::remove_file(&image).path_context("remove", &image)?;
        }
    }
    Ok(())
}

/// Sets `PR_SET_PDEATHSIG` in a restored init, so that the kernel kills it when its parent dies. A
/// normally started init sets this itself.
///
/// # Errors
/// Fails if init has exited or does not stop for syscall injection.
pub fn set_parent_death_signal(init: i32) -> Result<(), InjectError> {
    let signal =
        [libc::PR_SET_PDEATHSIG, libc::SIGKILL].map(|number| u64::from(number.unsigned_abs()));
    inject_syscalls(init, |session| {
        session.syscall(libc::SYS_prctl, [signal[0], signal[1], 0, 0, 0, 0]).map(drop)
    })
}

/// Maps each dumped stdio pipe to the descriptor that replaces it. A pipe shared by two streams
/// must be listed only once.
fn inherited_stdio(pipes: &StdioPipes, numbers: [Option<i32>; 3]) -> Vec<InheritFd> {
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

/// Builds the CRIU restore request. Pure.
fn request(spec: &RestoreSpec, inherit_fd: Vec<InheritFd>, images: i32, logs: i32) -> CriuRequest {
    let external =
        |mount: &MountSource| format!("mnt[{}]:{}", mount_key(&mount.path), mount.source.display());
    let options = CriuOptions {
        root: Some(spec.root.display().to_string()),
        external: spec.mounts.iter().map(external).collect(),
        inherit_fd,
        empty_ns: Some(libc::CLONE_NEWNET.unsigned_abs()),
        tcp_established: Some(spec.connections == TcpRestoreMode::Keep),
        tcp_close: Some(spec.connections == TcpRestoreMode::Close),
        ..CriuOptions::common(images, logs, RESTORE_LOG_FILE, spec.log_level.number())
    };

    CriuRequest { options: Some(options), ..CriuRequest::of(Kind::Restore) }
}
