//! Starts CRIU, and asks it to dump one container.

use std::fs::{self, File};
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

use dray_criu::rpc::{CriuOptions, CriuRequest, Kind};
use dray_criu::session::CriuEnvironment;
use dray_criu::{Criu, CriuSession, CriuSessionError, SharedNamespaces};
use dray_fixups::{terminals, watches};
use dray_inspect::manifest::{SHARED_PIDS_KEY, mount_key};
use dray_inspect::spec::DumpSpec;
use dray_linux::error::{OsContext, OsError};
use dray_linux::mount_view::MountView;
use dray_process::threads::raise_priority;

/// The name of CRIU's log within the log directory.
const DUMP_LOG_FILE: &str = "dump.log";

/// Name and contents of the CRIU config file for options that RPC cannot set. By default, CRIU
/// looks for a build ID in the first page of each open file, which needs a disk read if the page is
/// not cached (`O_DIRECT`): that added 30 ms of freeze time for a database with 50 files.
/// Validating the size is enough, because the target node has the same container image and receives
/// all other files with the task.
///
/// The preflight check limits the size of deleted files. Without `FIEMAP`, CRIU looks for their
/// data with lseek(2), where those that were pre-copied are hidden from it.
const CRIU_CONFIG: (&str, &str) =
    ("criu.conf", "file-validation filesize\nghost-limit 65536G\nno-ghost-fiemap\n");

/// The directories that CRIU opens through this process, which must keep them until it exits.
#[derive(Debug)]
pub(super) struct Directories {
    images: File,
    logs: File,
    view: MountView,
}

impl Directories {
    pub(super) fn open(spec: &DumpSpec) -> Result<Self, OsError> {
        Ok(Self {
            images: File::open(&spec.images).path_context("open", &spec.images)?,
            logs: File::open(&spec.logs).path_context("open", &spec.logs)?,
            view: MountView::of(spec.init).context("find the container's mounts")?,
        })
    }
}

/// Returns a CRIU that is on its way to its first hook.
pub(super) fn launch(
    criu: &Criu,
    spec: &DumpSpec,
    directories: &Directories,
) -> Result<CriuSession, CriuSessionError> {
    let mut session = criu.start(environment(spec, &directories.view)?)?;
    raise_priority(session.pid().cast_signed());

    session.submit(&request(spec, directories)?, &spec.logs.join(DUMP_LOG_FILE))?;
    Ok(session)
}

fn environment(spec: &DumpSpec, view: &MountView) -> Result<CriuEnvironment, OsError> {
    let mut environment = CriuEnvironment {
        network: Some(format!("/proc/{}/ns/net", spec.init).into()),
        ..CriuEnvironment::default()
    };
    let links = spec.logs.join("namespaces");
    environment
        .expose_namespaces(spec.init, &links)
        .path_context("link the container's namespaces in", &links)?;
    if view.is_chrooted() {
        environment
            .hide_chroot(spec.init, view)
            .context("hide the init process's root directory")?;
    }

    Ok(environment)
}

/// Builds CRIU's dump request, and writes the config file that it refers to.
fn request(spec: &DumpSpec, directories: &Directories) -> Result<CriuRequest, OsError> {
    let Directories { images, logs, view } = directories;
    let (config_name, config_text) = CRIU_CONFIG;
    let config = spec.logs.join(config_name);
    fs::write(&config, config_text).path_context("write", &config)?;

    // External resources aren't dumped. The restore supplies its own for each key.
    let mount = |path: &PathBuf| format!("mnt[{}]:{}", path.display(), mount_key(path));
    let mut external: Vec<_> = spec.mounts.iter().map(mount).collect();
    external.extend(shared_pid_namespace(spec)?);
    external.extend(terminals::external(&view.root()));

    let options = CriuOptions {
        pid: Some(spec.init),
        external,
        freeze_cgroup: Some(spec.freezer.dir().display().to_string()),
        tcp_established: Some(true),
        // CRIU searches these for the paths of watched files.
        irmap_scan_paths: watches::paths(&view.root(), &spec.freezer),
        config_file: Some(config.display().to_string()),
        ..CriuOptions::common(
            images.as_raw_fd(),
            logs.as_raw_fd(),
            DUMP_LOG_FILE,
            spec.log_level.number(),
        )
    };
    Ok(CriuRequest { options: Some(options), ..CriuRequest::of(Kind::Dump) })
}

/// Returns CRIU's `--external` argument for a PID namespace that belongs to another container, if
/// the dumped container shares one.
fn shared_pid_namespace(spec: &DumpSpec) -> Result<Option<String>, OsError> {
    if spec.shares != Some(SharedNamespaces::Processes) {
        return Ok(None);
    }
    let path = format!("/proc/{}/ns/pid", spec.init);
    let inode = fs::metadata(&path).path_context("inspect", &path)?.ino();
    Ok(Some(format!("pid[{inode}]:{SHARED_PIDS_KEY}")))
}
