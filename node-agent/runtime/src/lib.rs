//! A container runtime built directly on kernel primitives, independent of the cluster.
//!
//! A container is described by a [`Bundle`] (an OCI runtime spec plus Dray's own settings), created
//! by a [`Runtime`], and supervised by its **shim**, a small process that outlives the agent.
//!
//! ```text
//! agent                                       shim                      init
//! Runtime::create -> spec.json, shim.sock --> cgroup, mounts, clone3 -> pivot_root, waits
//! Container::start -------------------------> signals start ----------> drops privileges, execs
//! ```
//!
//! The shim and the exec and copy helpers are re-execs of the calling binary, and init is a fork of
//! the shim. The binary's `main` must call [`dispatch`] first, while the process is still
//! single-threaded.

mod bundle;
mod cgroup;
mod channel;
mod client;
mod context;
mod copy;
mod device_numbers;
mod devices;
mod exec;
mod handover;
mod id;
mod init;
mod mounts;
mod namespaces;
mod overlay;
mod pidfd;
mod pipe_owner;
mod process;
mod process_list;
mod protocol;
mod removal;
mod rootfs;
mod security;
mod shim;
mod shim_binary;
mod spec;
mod state;
mod sys;
mod terminal;

use std::ffi::OsString;
use std::process::ExitCode;

pub use bundle::SPEC_FILE;
pub use bundle::{Bundle, ContainerRole, Filesystem, IdMap, LogLimits, SeedContent, SeedFile};
pub use cgroup::{
    Cgroup, CgroupError, CgroupLimits, CgroupRoot, CgroupUsage, CgroupVersion, Controller,
    CpuClass, CpuQuota, Hierarchy, IoRates, IoUsage, LayoutError, Pressure,
};
pub use client::{
    AdoptError, Adopted, Attachment, Container, ContainerEvents, CreateError, DeleteError, Runtime,
};
pub use context::security_context;
pub use copy::CopyRequest;
pub use device_numbers::{DeviceNumbers, SetupGuard};
pub use exec::{Exec, ExecError, ExecExit, ExecRequest, ExecStdio};
pub use handover::Handover;
pub use id::{InstanceId, InvalidInstanceId};
pub use mounts::is_reserved;
pub use oci_spec::runtime::{Mount, Process as ProcessSpec};
pub use pidfd::ProcessHandle;
pub use process::{UserError, command_candidates, missing_file_capabilities, user_ids};
pub use process_list::ProcessInfo;
pub use protocol::RequestError;
pub use protocol::{Refusal, RestoreParams, ShimEvent};
pub use removal::remove_tree;
pub use security::{
    default_capabilities, default_masked_paths, default_readonly_paths, default_seccomp,
};
pub use shim::attached::AttachPacket;
pub use shim::log::log_files;
pub use spec::{
    SpecError, SpecOverrides, bind_exclusive, bind_shared, build_spec, open_files, scratch_tmpfs,
    shared_memory,
};
pub use state::{
    ContainerExit, ContainerPhase, ExternalMount, MountBacking, ProcessId, RestoreHook, STATE_FILE,
    ShimState, UnsupportedShim, sync_state,
};
pub use sys::{limit_malloc_arenas, trim_heap};
pub use terminal::TerminalSize;

/// Runs this process as a container's shim, or as the helper that executes a command in or copies
/// files to or from a container, if `args` (including `argv[0]`) select one of these. Returns the
/// exit code. Call this first in `main`.
#[must_use]
pub fn dispatch(args: impl IntoIterator<Item = OsString>) -> Option<ExitCode> {
    let args: Vec<String> =
        args.into_iter().skip(1).filter_map(|arg| arg.into_string().ok()).collect();
    let (name, rest) = args.split_first()?;
    match name.as_str() {
        "shim" => Some(shim::run(rest)),
        "container-copy" => Some(copy::run(rest)),
        "container-exec" => Some(exec::run()),
        _other => None,
    }
}
