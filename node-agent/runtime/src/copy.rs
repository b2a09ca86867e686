//! Copies files into and out of a container as tar archives, without requiring `tar` in the
//! container image.
//!
//! A helper process (a re-exec of this binary) joins the container's user and mount namespaces. The
//! kernel then resolves all paths inside the container's root, and the helper is unprivileged on
//! the host. Container paths are never resolved on the host (CVE-2018-15664), and no binary or
//! library is loaded from the container (CVE-2019-14271).
//!
//! The helper stays outside the container's PID namespace and cgroup. The container therefore
//! cannot see or signal it, `/proc/self` does not resolve, and files can be copied while the
//! container is frozen.
//!
//! The helper can't join only the memory controller: on cgroup v2, the same cgroup freezes the
//! container and lists its processes for a migration. Nor would an OOM kill of the helper free the
//! tmpfs pages that it has written, so the application would be killed next. [`TmpfsLimit`] bounds
//! those pages instead.

mod tmpfs;

use std::error::Error;
use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};
use std::time::Duration;

use caps::{CapSet, Capability};
use dray_archive::{Destination, WritableLayer, pack, unpack_checking_space};
use dray_linux::fork::exit_now;
use dray_migration::chain;
use nix::sched::{CloneFlags, setns};
use nix::sys::prctl::{set_dumpable, set_no_new_privs};
use nix::unistd::{chroot, fchdir};
use serde::{Deserialize, Serialize};

use self::tmpfs::TmpfsLimit;
use crate::bundle::{Bundle, read_bundle};
use crate::client::Runtime;
use crate::id::InstanceId;
use crate::namespaces::{become_root, idmap_namespace};
use crate::pidfd::ProcessHandle;
use crate::rootfs;
use crate::state::{ProcessId, ShimState};

/// The capabilities that the file copy helper process keeps in the container's user namespace.
const HELPER_CAPABILITIES: [Capability; 4] = [
    Capability::CAP_CHOWN,
    Capability::CAP_DAC_OVERRIDE,
    Capability::CAP_FOWNER,
    Capability::CAP_FSETID,
];

/// A request to copy files into or out of a container. Relative paths start at the container's
/// root.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum CopyRequest {
    /// Copy files out of the container. A helper process writes them to its stdout as a tar
    /// archive.
    Out {
        /// The file or directory to copy.
        path: String,
        /// Whether to follow a symlink at `path`.
        follow_link: bool,
    },
    /// Copy files into the container. A helper process unpacks a tar archive from its stdin.
    In {
        /// As in cp(1): an existing directory in the container to copy into, or else the path of
        /// the copy.
        path: PathBuf,
        /// The name of the copied file or directory at the top of the tar archive. See
        /// [`Destination::name`].
        name: String,
        /// Whether files keep their owners and set-user-ID bits. Otherwise they belong to the
        /// container's root user.
        owners: bool,
    },
}

/// The input of the helper process that copies files into or out of a container, passed as a JSON
/// argument.
#[derive(Debug, Serialize, Deserialize)]
struct CopyJob {
    instance_dir: PathBuf,
    /// The container's init process, or `None` if the container has exited.
    init: Option<ProcessId>,
    request: CopyRequest,
}

impl Runtime {
    /// Builds the command that starts the helper process for copying files into or out of a
    /// container, with piped stdio. The helper writes warnings and errors to stderr. It cleans up
    /// and exits when its pipes are closed.
    ///
    /// # Errors
    /// Fails if a path is not valid UTF-8, or an exited container's root can't be mounted.
    pub fn copy_command(&self, state: &ShimState, request: CopyRequest) -> io::Result<Command> {
        let init = if state.exit.is_none() { state.init } else { None };
        if init.is_none() {
            self.ensure_root(&self.bundle(&state.instance).ok_or(io::ErrorKind::NotFound)?)?;
        }

        let job = CopyJob { instance_dir: self.instance_dir(&state.instance), init, request };
        let mut command = self.shim_binary().command("container-copy");
        command.arg(serde_json::to_string(&job)?).env_clear();
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        Ok(command)
    }

    /// Opens a container's writable layer.
    ///
    /// # Errors
    /// `NotFound` if the container has no readable configuration. Also fails if its root can't be
    /// mounted or its upper directory can't be opened.
    pub fn writable_layer(&self, instance: &InstanceId) -> io::Result<WritableLayer> {
        let bundle = read_bundle(&self.instance_dir(instance)).ok_or(io::ErrorKind::NotFound)?;
        self.ensure_root(&bundle)?;
        let upper = rootfs::open_upper(&bundle).map_err(io::Error::other)?;
        let injected_paths = mount_points(&bundle)
            .chain(bundle.files.iter().map(|file| &file.path))
            .cloned()
            .collect();
        Ok(WritableLayer { upper, layers: bundle.layers, injected_paths })
    }
}

/// Entry point of the helper process that copies files into or out of a container. `args` are the
/// arguments after `container-copy`.
pub(crate) fn run(args: &[String]) -> ExitCode {
    match copy(&args.concat()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            print_stderr(&chain(error.as_ref()));
            ExitCode::FAILURE
        }
    }
}

fn print_stderr(text: &str) {
    // Ignore write errors: the caller may have exited.
    let _ = writeln!(io::stderr(), "{text}");
}

fn copy(job: &str) -> Result<(), Box<dyn Error>> {
    let CopyJob { instance_dir, init, request } = serde_json::from_str(job)?;
    let bundle = read_bundle(&instance_dir).ok_or("container not found")?;
    match request {
        CopyRequest::Out { path, follow_link } => {
            match init {
                Some(init) => enter_running(&bundle, init)?,
                None => enter_exited(&bundle, &Path::new("/").join(&path))?,
            }

            // Bypass Rust's line-buffered stdout, which would scan the archive for newlines.
            let output = File::from(io::stdout().as_fd().try_clone_to_owned()?);
            Ok(pack(&path, follow_link, BufWriter::with_capacity(64 << 10, output))?)
        }
        CopyRequest::In { path, name, owners } => {
            let init = init.ok_or("cannot copy files into a container that has exited")?;
            let mut limit = TmpfsLimit::open(&bundle)?;
            enter_running(&bundle, init)?;
            limit.add(File::open("/dev")?)?;
            Ok(copy_in(path, &name, owners, &limit)?)
        }
    }
}

fn copy_in(path: PathBuf, name: &str, owners: bool, limit: &TmpfsLimit) -> io::Result<()> {
    // Following a symlink such as /bin is safe here, because it cannot lead out of the container.
    let path = path.canonicalize().unwrap_or(path);
    let to = Destination { path: &path, name, owners, set_id: owners };
    let warnings =
        unpack_checking_space(io::stdin().lock(), to, &|directory| limit.check(directory))?;
    for warning in warnings {
        print_stderr(&warning);
    }

    Ok(())
}

fn enter_running(bundle: &Bundle, init: ProcessId) -> Result<(), Box<dyn Error>> {
    let init = ProcessHandle::open(init)?.ok_or("the container has just exited")?;
    let user = if bundle.idmap.is_some() { CloneFlags::CLONE_NEWUSER } else { CloneFlags::empty() };
    setns(init.as_fd(), CloneFlags::CLONE_NEWNS | user)?;
    drop_privileges()?;

    // Exit with the container, so the helper does not keep its volumes mounted.
    std::thread::spawn(move || {
        while init.wait(Duration::from_secs(3600)).is_ok_and(|ended| !ended) {}
        print_stderr("the container exited during the copy");
        exit_now(1)
    });

    Ok(())
}

/// Chroots into the root filesystem of an exited container, which no longer has its mounts. Fails
/// if the path to copy, `wanted`, lies in one of those, and warns of any below it.
fn enter_exited(bundle: &Bundle, wanted: &Path) -> Result<(), Box<dyn Error>> {
    for mount in mount_points(bundle) {
        let message =
            format!("{} is no longer mounted because the container has exited", mount.display());
        if wanted.starts_with(mount) {
            return Err(
                format!("{message}; use `clusterctl volume export` to save a volume").into()
            );
        } else if mount.starts_with(wanted) {
            print_stderr(&message);
        }
    }

    // The container's namespaces are gone, so create a user namespace with the same ID map. That
    // has to come first, because a process in a chroot can't create one.
    let userns = bundle.idmap.map(idmap_namespace).transpose()?;
    let root = rootfs::clone_mount(&bundle.root_dir())?;
    fchdir(&root)?;
    chroot(".")?;
    // Join the user namespace last, because that gives up the privileges on the host that cloning
    // the mount needs.
    if let Some(userns) = &userns {
        setns(userns, CloneFlags::CLONE_NEWUSER)?;
    }

    drop_privileges()
}

fn drop_privileges() -> Result<(), Box<dyn Error>> {
    become_root()?;
    for set in [CapSet::Effective, CapSet::Permitted] {
        caps::set(None, set, &HELPER_CAPABILITIES.into())?;
    }
    set_dumpable(false)?;
    Ok(set_no_new_privs()?)
}

fn mount_points(bundle: &Bundle) -> impl Iterator<Item = &PathBuf> {
    bundle.spec.mounts().iter().flatten().map(oci_spec::runtime::Mount::destination)
}
