//! Copies files out of a container and into it, as tar archives. The image needs no program for this.
//!
//! A helper, which is a re-exec of our own program, enters the container's user and mount namespaces. So the kernel resolves every
//! path inside of the container's root, and the helper is nobody on the node. No path of the container is ever resolved on the node
//! (CVE-2018-15664), and no program or library of the container is loaded (CVE-2019-14271).
//!
//! The helper stays outside of the container's pid namespace and cgroup. So the container can't see or signal the helper,
//! `/proc/self` leads nowhere, and files can be copied while the container is frozen.

use std::error::Error;
use std::io::{self, BufWriter, Write};
use std::os::fd::{AsFd, AsRawFd};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};
use std::time::Duration;

use caps::{CapSet, Capability};
use container_archive::{Destination, Written, pack, unpack};
use container_checkpoint::chain;
use nix::sched::{CloneFlags, setns};
use nix::sys::prctl::{set_dumpable, set_no_new_privs};
use nix::unistd::{Gid, Uid, chroot, fchdir, setgroups, setresgid, setresuid};
use serde::{Deserialize, Serialize};

use crate::bundle::{Bundle, read_bundle};
use crate::client::Runtime;
use crate::id::InstanceId;
use crate::namespaces::IdmapNamespace;
use crate::pidfd::Process;
use crate::rootfs;
use crate::state::{ProcessId, State};
use crate::sys::exit_now;

/// The capabilities that the helper keeps in the container's user namespace.
const CAPABILITIES: [Capability; 4] =
    [Capability::CAP_CHOWN, Capability::CAP_DAC_OVERRIDE, Capability::CAP_FOWNER, Capability::CAP_FSETID];

/// How many of the files that were left out the helper names.
const NAMED_MAX: usize = 20;

/// What to copy. A relative path begins at the container's root.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum CopyRequest {
    /// The helper writes an archive to its standard output.
    Out {
        /// A file or a directory.
        path: String,
        /// Whether a symbolic link at `path` stands for its target.
        follow_link: bool,
    },
    /// The helper unpacks the archive on its standard input.
    In {
        /// As [`Destination::path`].
        path: PathBuf,
        /// As [`Destination::name`].
        name: String,
        /// Whether files keep their owners and their set-user-ID bits. Otherwise they belong to the container's root.
        owners: bool,
    },
}

/// The helper's argument.
#[derive(Debug, Serialize, Deserialize)]
struct Job {
    instance_dir: PathBuf,
    /// `None` if the container has ended.
    init: Option<ProcessId>,
    request: CopyRequest,
}

impl Runtime {
    /// The command that starts a helper, with pipes for its three streams. The helper writes warnings, or why it has failed, to
    /// its standard error. It cleans up and ends when its pipes are closed.
    ///
    /// # Errors
    /// When a path is not UTF-8.
    pub fn copy_command(&self, state: &State, request: CopyRequest) -> io::Result<Command> {
        let init = state.init.filter(|_| state.exit.is_none());
        let job = Job { instance_dir: self.instance_dir(&state.instance), init, request };
        let mut command = Command::new(format!("/proc/self/fd/{}", self.program().as_raw_fd()));
        command.arg("container-copy").arg(serde_json::to_string(&job)?).env_clear().current_dir("/");
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        Ok(command)
    }

    /// Opens what a container has written to its root file system.
    ///
    /// # Errors
    /// When the container's directory is gone.
    pub fn written(&self, instance: &InstanceId) -> io::Result<Written> {
        let bundle = read_bundle(&self.instance_dir(instance)).ok_or(io::ErrorKind::NotFound)?;
        let upper = rootfs::open_upper(&bundle).map_err(io::Error::other)?;
        let provided =
            mount_points(&bundle).chain(bundle.files.iter().map(|file| &file.path)).cloned().collect();
        Ok(Written { upper, layers: bundle.layers, provided })
    }
}

/// Runs the helper. `args` are those after `container-copy`.
pub(crate) fn run(args: &[String]) -> ExitCode {
    match copy(&args.concat()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            say(&chain(error.as_ref()));
            ExitCode::FAILURE
        }
    }
}

fn say(text: &str) {
    // A caller that is gone needs no answer.
    let _ = writeln!(io::stderr(), "{text}");
}

fn copy(job: &str) -> Result<(), Box<dyn Error>> {
    let Job { instance_dir, init, request } = serde_json::from_str(job)?;
    let bundle = read_bundle(&instance_dir).ok_or("the container is gone")?;
    match (init, &request) {
        (Some(init), _) => enter_running(&bundle, init)?,
        (None, CopyRequest::Out { path, .. }) => enter_ended(&bundle, &Path::new("/").join(path))?,
        (None, CopyRequest::In { .. }) => {
            return Err("the container has ended; files can only be copied out of it".into());
        }
    }
    match request {
        CopyRequest::Out { path, follow_link } => {
            // Rust's own standard output would look for line breaks in the archive.
            let output = std::fs::File::from(io::stdout().as_fd().try_clone_to_owned()?);
            Ok(pack(&path, follow_link, BufWriter::with_capacity(64 << 10, output))?)
        }
        CopyRequest::In { path, name, owners } => Ok(copy_in(path, &name, owners)?),
    }
}

fn copy_in(path: PathBuf, name: &str, owners: bool) -> io::Result<()> {
    // A link such as /bin may be followed here: it can't lead out of the container.
    let path = path.canonicalize().unwrap_or(path);
    let left_out = unpack(io::stdin().lock(), Destination { path: &path, name, owners, set_id: owners })?;
    for path in left_out.iter().take(NAMED_MAX) {
        say(&format!("{} is a device or a named pipe, and was left out", path.display()));
    }
    if left_out.len() > NAMED_MAX {
        say(&format!("{} such files were left out in all", left_out.len()));
    }
    Ok(())
}

fn enter_running(bundle: &Bundle, init: ProcessId) -> Result<(), Box<dyn Error>> {
    let init = Process::open(init)?.ok_or("the container has just ended")?;
    let user = if bundle.idmap.is_some() { CloneFlags::CLONE_NEWUSER } else { CloneFlags::empty() };
    setns(init.as_fd(), CloneFlags::CLONE_NEWNS | user)?;
    give_up_privileges()?;
    // The helper must not keep the volumes of a container mounted that has ended.
    std::thread::spawn(move || {
        while init.wait(Duration::from_secs(3600)).is_ok_and(|ended| !ended) {}
        say("the container ended during the copy");
        exit_now(1)
    });
    Ok(())
}

/// Mounts the root file system of a container that has ended once more, for this process only, and enters it.
fn enter_ended(bundle: &Bundle, wanted: &Path) -> Result<(), Box<dyn Error>> {
    for mount in mount_points(bundle) {
        let gone = format!("{} isn't mounted any more, because the container has ended", mount.display());
        if wanted.starts_with(mount) {
            return Err(format!("{gone}; `clusterctl volume export` saves a volume").into());
        } else if mount.starts_with(wanted) {
            say(&gone);
        }
    }
    let userns = bundle.idmap.map(IdmapNamespace::new).transpose()?;
    let root = rootfs::overlay(bundle, userns.as_ref().map(AsFd::as_fd))?;
    fchdir(&root)?;
    chroot(".")?;
    if let Some(userns) = &userns {
        setns(userns, CloneFlags::CLONE_NEWUSER)?;
    }
    give_up_privileges()
}

fn give_up_privileges() -> Result<(), Box<dyn Error>> {
    setgroups(&[])?;
    setresgid(Gid::from_raw(0), Gid::from_raw(0), Gid::from_raw(0))?;
    setresuid(Uid::from_raw(0), Uid::from_raw(0), Uid::from_raw(0))?;
    for set in [CapSet::Effective, CapSet::Permitted] {
        caps::set(None, set, &CAPABILITIES.into())?;
    }
    set_dumpable(false)?;
    Ok(set_no_new_privs()?)
}

fn mount_points(bundle: &Bundle) -> impl Iterator<Item = &PathBuf> {
    bundle.spec.mounts().iter().flatten().map(oci_spec::runtime::Mount::destination)
}
