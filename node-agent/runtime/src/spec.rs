//! Builds an OCI runtime specification from an image's configuration and what the workload changes. Pure.

use crate::cgroup::{Limits, PIDS};
use std::path::{Path, PathBuf};

use oci_spec::image::ImageConfiguration;
use oci_spec::runtime::{
    Capability, Linux, LinuxCapabilities, LinuxCpu, LinuxMemory, LinuxPids, LinuxResources, LinuxSeccomp,
    Mount, PosixRlimit, PosixRlimitBuilder, PosixRlimitType, Process, Root, Spec, get_default_mounts,
};
use thiserror::Error;

use crate::mounts::{NO_SYMLINKS, is_reserved};
use crate::security::{default_capabilities, default_masked_paths, default_readonly_paths, default_seccomp};

/// How many files a process may have open, if the workload doesn't say. A node whose own hard limit is lower gives
/// that limit instead, also to a process that moves there.
const OPEN_FILES: u64 = 65_536;

/// A specification with this annotation asks for an open standard input. The OCI has no field for that.
pub(crate) const STDIN_ANNOTATION: &str = "dray.stdin";

const DEFAULT_PATH: &str = "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// What a workload changes of its image's defaults. A field that is `None` or empty changes nothing.
#[derive(Debug, Clone, Default)]
pub struct Overrides {
    /// Replaces the image's entry point, and drops the image's arguments.
    pub entrypoint: Option<Vec<String>>,
    /// Replaces the image's arguments.
    pub args: Option<Vec<String>>,
    /// Variables (`NAME=value`) that are added to the image's, or replace those of the same name.
    pub env: Vec<String>,
    /// Working directory.
    pub cwd: Option<PathBuf>,
    /// Keeps standard input open for those who attach.
    pub stdin: bool,
    /// Gives the program a terminal.
    pub terminal: bool,
    /// The container's host name.
    pub hostname: Option<String>,
    /// Mounts that are added to the default ones, or replace those with the same destination.
    pub mounts: Vec<Mount>,
    /// Names of capabilities that are added to the default ones (`NET_ADMIN` or `CAP_NET_ADMIN`).
    pub add_capabilities: Vec<String>,
    /// Names of capabilities that are taken from the default ones. `ALL` takes all of them.
    pub drop_capabilities: Vec<String>,
    /// Limits of the whole container.
    pub limits: Limits,
    /// Limits of each process (setrlimit(2)).
    pub rlimits: Vec<PosixRlimit>,
    /// Makes the root file system read-only.
    pub read_only_root: bool,
    /// Leaves out the seccomp filter.
    pub unconfined: bool,
    /// Lets programs gain privileges by set-user-id files.
    pub allow_new_privileges: bool,
    /// How likely the kernel is to kill the container when the node runs out of memory: from -1000 (never) to 1000
    /// (first).
    pub oom_score_adj: Option<i32>,
}

/// A mount of a directory that belongs to this container alone. Files in it have the ids that the container sees.
#[must_use]
pub fn bind_own(source: &Path, destination: &Path, read_only: bool) -> Mount {
    let mut mount = Mount::default();
    mount.set_destination(destination.to_owned());
    mount.set_typ(Some("bind".to_owned()));
    mount.set_source(Some(source.to_owned()));
    let options = ["bind", "idmap", "nosuid", "nodev"].into_iter().chain(read_only.then_some("ro"));
    mount.set_options(Some(options.map(str::to_owned).collect()));
    mount
}

/// A mount of a directory that others use, too. Nobody can lead it elsewhere with a symbolic link. If the container may write there, it
/// sees the files' own ids, and its root is their root. Otherwise, and on network file systems, all belongs to nobody, and only what
/// everybody may do is allowed: "read-only" means nothing for sockets, pipes and leases.
#[must_use]
pub fn bind_shared(source: &Path, destination: &Path, read_only: bool) -> Mount {
    let mut mount = bind_own(source, destination, read_only);
    let ids = (!read_only && !is_remote(source)).then_some("idmap");
    let access = if read_only { "ro" } else { "rw" };
    let options = ["bind", "nosuid", "nodev", NO_SYMLINKS, access].into_iter().chain(ids);
    mount.set_options(Some(options.map(str::to_owned).collect()));
    mount
}

/// A directory in memory that every user may write to. Without a size it may take half of the node's memory.
#[must_use]
pub fn scratch_tmpfs(destination: &Path, size_bytes: Option<u64>) -> Mount {
    let options = ["nosuid", "nodev", "mode=1777"].map(str::to_owned).into_iter();
    let mut mount = Mount::default();
    mount.set_destination(destination.to_owned());
    mount.set_typ(Some("tmpfs".to_owned()));
    mount.set_options(Some(options.chain(size_bytes.map(|bytes| format!("size={bytes}"))).collect()));
    mount
}

/// `/dev/shm` with another size than the usual 64 MiB.
#[must_use]
pub fn shared_memory(size_bytes: u64) -> Mount {
    let mut mount = scratch_tmpfs(Path::new("/dev/shm"), Some(size_bytes));
    mount.options_mut().get_or_insert_default().push("noexec".to_owned());
    mount
}

/// Whether a directory is on a file system that can't map ids: NFS, SMB, Ceph, 9p or FUSE.
fn is_remote(path: &Path) -> bool {
    const REMOTE: [i64; 7] =
        [0x6969, 0x517b, 0xff53_4d42, 0xfe53_4d42, 0x00c3_6400, 0x0102_1997, 0x6573_5546];
    rustix::fs::statfs(path).is_ok_and(|found| REMOTE.contains(&found.f_type))
}

/// Why no specification can be made of a workload.
#[derive(Debug, Error, PartialEq, Eq)]
pub enum SpecError {
    /// No capability has this name.
    #[error("unknown capability {0:?}")]
    Capability(String),
    /// An environment variable has no name.
    #[error("environment variable {0:?} has no `NAME=` in front")]
    Environment(String),
    /// A mount would cover what the runtime provides.
    #[error("a mount leads to {0}, where nothing may be mounted")]
    Reserved(PathBuf),
}

/// Builds the specification for an image and what a workload changes of it. The image's user isn't part of the
/// specification, but of [`crate::Bundle::user`].
///
/// # Errors
/// When `overrides` name a capability that doesn't exist, a variable without a name, or a reserved mount point.
pub fn build_spec(image: &ImageConfiguration, overrides: &Overrides) -> Result<Spec, SpecError> {
    if let Some(path) = overrides.mounts.iter().map(Mount::destination).find(|path| is_reserved(path)) {
        return Err(SpecError::Reserved(path.clone()));
    }
    let mut spec = Spec::default();
    spec.set_process(Some(process(image, overrides)?));
    spec.set_hostname(overrides.hostname.clone());
    if overrides.stdin {
        spec.annotations_mut().get_or_insert_default().insert(STDIN_ANNOTATION.into(), "open".into());
    }
    spec.set_mounts(Some(mounts(&overrides.mounts)));
    spec.set_linux(Some(linux(overrides)));
    let mut root = Root::default();
    root.set_path(PathBuf::from("rootfs"));
    root.set_readonly(Some(overrides.read_only_root));
    spec.set_root(Some(root));
    Ok(spec)
}

fn process(image: &ImageConfiguration, overrides: &Overrides) -> Result<Process, SpecError> {
    let config = image.config().clone().unwrap_or_default();
    let mut process = Process::default();
    process.set_terminal(Some(overrides.terminal));
    process.set_args(Some(args(config.entrypoint().as_deref(), config.cmd().as_deref(), overrides)));
    process.set_env(Some(environment(config.env().as_deref().unwrap_or_default(), &overrides.env)?));
    let image_cwd = config.working_dir().as_deref().filter(|dir| !dir.is_empty()).map(PathBuf::from);
    process.set_cwd(overrides.cwd.clone().or(image_cwd).unwrap_or_else(|| PathBuf::from("/")));
    process.set_capabilities(Some(capabilities(overrides)?));
    process.set_no_new_privileges(Some(!overrides.allow_new_privileges));
    process.set_rlimits(Some(rlimits(&overrides.rlimits)));
    process.set_oom_score_adj(overrides.oom_score_adj);
    Ok(process)
}

/// As Docker combines them: a new entry point drops the image's arguments, new arguments keep the entry point.
fn args(entrypoint: Option<&[String]>, cmd: Option<&[String]>, overrides: &Overrides) -> Vec<String> {
    let own_args = overrides.args.as_deref();
    let (head, tail) = match &overrides.entrypoint {
        Some(own) => (own.as_slice(), own_args.unwrap_or_default()),
        None => (entrypoint.unwrap_or_default(), own_args.or(cmd).unwrap_or_default()),
    };
    head.iter().chain(tail).cloned().collect()
}

pub(crate) fn environment(image: &[String], own: &[String]) -> Result<Vec<String>, SpecError> {
    let mut env = vec![DEFAULT_PATH.to_owned()];
    for variable in image.iter().chain(own) {
        let name = match variable.split_once('=') {
            Some((name, _)) if !name.is_empty() => name,
            _nameless => return Err(SpecError::Environment(variable.clone())),
        };
        env.retain(|earlier| earlier.split_once('=').is_none_or(|(earlier, _)| earlier != name));
        env.push(variable.clone());
    }
    Ok(env)
}

fn mounts(own: &[Mount]) -> Vec<Mount> {
    let mut mounts = get_default_mounts();
    mounts.retain(|mount| !own.iter().any(|other| other.destination() == mount.destination()));
    let defaults = mounts.len();
    mounts.extend_from_slice(own);
    // A mount would hide those that were made below it before.
    mounts[defaults..].sort_by_key(|mount| mount.destination().components().count());
    mounts
}

fn linux(overrides: &Overrides) -> Linux {
    let mut linux = Linux::default();
    linux.set_resources(Some(resources(&overrides.limits)));
    linux.set_masked_paths(Some(default_masked_paths()));
    linux.set_readonly_paths(Some(default_readonly_paths()));
    let seccomp: Option<LinuxSeccomp> = (!overrides.unconfined).then(default_seccomp);
    linux.set_seccomp(seccomp);
    linux
}

fn resources(limits: &Limits) -> LinuxResources {
    let signed = |value: u64| i64::try_from(value).unwrap_or(i64::MAX);
    let mut cpu = LinuxCpu::default();
    cpu.set_shares(limits.cpu_shares);
    cpu.set_quota(limits.cpu_quota_us.map(signed));
    cpu.set_period(limits.cpu_period_us);
    let mut memory = LinuxMemory::default();
    memory.set_limit(limits.memory_bytes.map(signed));
    memory.set_reservation(limits.memory_reservation_bytes.map(signed));
    let mut pids = LinuxPids::default();
    pids.set_limit(signed(limits.pids.unwrap_or(PIDS)));
    let mut resources = LinuxResources::default();
    resources.set_cpu(Some(cpu));
    resources.set_memory(Some(memory));
    resources.set_pids(Some(pids));
    resources
}

fn rlimits(own: &[PosixRlimit]) -> Vec<PosixRlimit> {
    // A program that wants a core dump may raise its limit.
    let defaults = [open_files(OPEN_FILES), rlimit(PosixRlimitType::RlimitCore, 0, libc::RLIM_INFINITY)];
    let missing = defaults.into_iter().filter(|default| own.iter().all(|limit| limit.typ() != default.typ()));
    own.iter().copied().chain(missing).collect()
}

/// The limit of open files, soft and hard.
#[must_use]
pub fn open_files(count: u64) -> PosixRlimit {
    rlimit(PosixRlimitType::RlimitNofile, count, count)
}

fn rlimit(kind: PosixRlimitType, soft: u64, hard: u64) -> PosixRlimit {
    let limit = PosixRlimitBuilder::default().typ(kind).soft(soft).hard(hard);
    limit.build().unwrap_or_else(|error| unreachable!("every field is set: {error}"))
}

fn capabilities(overrides: &Overrides) -> Result<LinuxCapabilities, SpecError> {
    let mut set = default_capabilities();
    for name in &overrides.drop_capabilities {
        if name.eq_ignore_ascii_case("ALL") {
            set.clear();
        } else {
            set.remove(&capability(name)?);
        }
    }
    for name in &overrides.add_capabilities {
        set.insert(capability(name)?);
    }
    let mut sets = LinuxCapabilities::default();
    sets.set_bounding(Some(set.clone()));
    sets.set_effective(Some(set.clone()));
    sets.set_permitted(Some(set));
    // Nothing is inherited across an exec by another user than root.
    sets.set_inheritable(None);
    sets.set_ambient(None);
    Ok(sets)
}

fn capability(name: &str) -> Result<Capability, SpecError> {
    let upper = name.to_ascii_uppercase();
    upper.strip_prefix("CAP_").unwrap_or(&upper).parse().map_err(|_| SpecError::Capability(name.to_owned()))
}
