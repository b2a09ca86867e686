//! Creates a container without starting it: cgroup, mounts, namespaces, and an init process that
//! waits for the start request.

use std::os::fd::{AsFd, OwnedFd};
use std::time::Duration;
use std::{fs, io};

use dray_linux::error::{OsContext, OsError};
use dray_linux::fork::{CloneOptions, Forked, clone3};
use oci_spec::runtime::Process;
use rustix::process::{Signal, WaitId, WaitIdOptions, pidfd_send_signal, waitid};

use super::output::ContainerEnds;
use super::secondary::MainContainer;
use crate::bundle::Bundle;
use crate::cgroup::{CgroupError, CgroupLimits};
use crate::channel::Channel;
use crate::init::{Init, InitCommand, InitProgram, InitReport};
use crate::mounts::MountPlan;
use crate::namespaces::{container_flags, map_ids, open_user_namespace};
use crate::protocol::{Refusal, refused};
use crate::rootfs::{self, MountAction, MountStep};
use crate::state::ExternalMount;

/// Timeout for each setup step of a container's init process, which reads the container image's
/// files from a possibly slow disk. Generous, but below the agent's `SHIM_REPLY_TIMEOUT`, so that
/// the shim's error comes first.
const INIT_STEP_TIMEOUT: Duration = Duration::from_secs(20);

/// A container's init process that is set up and waiting for the request to start.
#[derive(Debug)]
pub(super) struct CreatedInit {
    pub pid: i32,
    pub pidfd: OwnedFd,
    pub gate: StartGate,
    pub externals: Vec<ExternalMount>,
    /// The master side of the container's PTY, if it has a terminal.
    pub terminal: Option<OwnedFd>,
}

/// Keeps a container's init process from executing its command until the gate is opened. Dropping
/// the gate without opening it makes init exit.
#[derive(Debug)]
pub(super) struct StartGate(Channel);

/// Creates the container's cgroup and applies its limits.
pub(super) fn prepare_cgroup(bundle: &Bundle) -> Result<(), CgroupError> {
    bundle.cgroup.ensure()?;
    if bundle.delegates_cgroup() {
        bundle.cgroup.delegate(bundle.root_id())?;
    }
    let resources = bundle.spec.linux().as_ref().and_then(|linux| linux.resources().as_ref());
    let Some(resources) = resources else { return Ok(()) };
    bundle.cgroup.apply_limits(&CgroupLimits::from(resources))
}

/// Sets up the container up to, but not including, the exec. On error no container process is left
/// running.
pub(super) fn create(
    bundle: &Bundle,
    main: Option<&MainContainer>,
    ends: &ContainerEnds,
    program: InitProgram,
) -> Result<CreatedInit, Refusal> {
    let (pid, pidfd, channel) = fork_init(bundle, main, ends, program)?;
    match set_up_init(bundle, pid, &channel, program) {
        Ok((externals, terminal)) => {
            Ok(CreatedInit { pid, pidfd, gate: StartGate(channel), externals, terminal })
        }
        Err(error) => {
            // Init may have exited already. It must be reaped either way.
            let _gone = pidfd_send_signal(&pidfd, Signal::KILL);
            waitid(WaitId::PidFd(pidfd.as_fd()), WaitIdOptions::EXITED).context("reap init")?;
            Err(error)
        }
    }
}

fn init_gone() -> Refusal {
    Refusal::Failed { message: "the container's init exited without reporting an error".to_owned() }
}

fn fork_init(
    bundle: &Bundle,
    main: Option<&MainContainer>,
    ends: &ContainerEnds,
    program: InitProgram,
) -> Result<(i32, OwnedFd, Channel), Refusal> {
    let (ours, channel) = Channel::pair()?;
    let joiner = bundle.cgroup.open_joiner().map_err(refused)?;
    let options = CloneOptions { flags: container_flags(bundle.idmap), cgroup: joiner.v2_dir() };
    let forked = main.map_or_else(|| clone3(&options), |main| main.fork(&options));
    match forked.context("create namespaces")? {
        Forked::Parent(pid, pidfd) => Ok((pid, pidfd, ours)),
        Forked::Child => {
            // Close the shim's end, so that init sees EOF if the shim dies.
            drop(ours);
            let ContainerEnds { stdin, stdout, stderr } = ends;
            Init { bundle, program, channel, stdin: stdin.as_ref(), stdout, stderr }.run(joiner)
        }
    }
}

/// Drives the container's init process through its setup until it waits for the start request.
/// Returns the mounts that CRIU must treat as external, and the PTY master, if any.
fn set_up_init(
    bundle: &Bundle,
    pid: i32,
    channel: &Channel,
    program: InitProgram,
) -> Result<(Vec<ExternalMount>, Option<OwnedFd>), Refusal> {
    channel.set_timeout(INIT_STEP_TIMEOUT).context("set a timeout")?;
    set_oom_score(bundle, pid)?;
    // A secondary container has joined the main one's user namespace, whose IDs are mapped.
    let userns = match bundle.role.shared_namespaces() {
        Some(_) => Some(open_user_namespace(pid)?),
        None => bundle.idmap.map(|idmap| map_ids(pid, idmap)).transpose()?,
    };
    // A blank init, from which an incoming migration builds the container's processes, gets no
    // volumes yet, because their data is still arriving.
    let is_wanted = |plan: &MountPlan| program == InitProgram::Command || !plan.is_volume();
    let rootfs =
        rootfs::prepare(bundle, userns.as_ref().map(AsFd::as_fd), is_wanted).map_err(refused)?;
    let mut externals = externals(&rootfs.submounts.steps);

    // Send init the mounts to assemble: the root, an empty directory with which it hides masked
    // directories, and the mounts below the root.
    let mut fds = vec![rootfs.root.as_fd(), rootfs.empty.as_fd()];
    fds.extend(rootfs.submounts.mounts.iter().map(AsFd::as_fd));
    let sent = channel.send_with(&InitCommand::Assemble { steps: rootfs.submounts.steps }, &fds);
    // The send fails if init has exited. `await_ready` checks `sent` only after reading init's
    // report, which then has the more useful error.
    let (masked_path_mounts, terminal) = await_ready(channel, sent)?;
    externals.extend(masked_path_mounts);
    Ok((externals, terminal))
}

/// Waits until init has assembled its root, and returns the masked paths and the PTY master, if
/// any. `sent` is the result of sending init its mounts.
fn await_ready(
    channel: &Channel,
    sent: io::Result<()>,
) -> Result<(Vec<ExternalMount>, Option<OwnedFd>), Refusal> {
    let received = channel.receive_with::<InitReport>();
    // If init has exited, prefer the error that it reported over the broken pipe.
    if let Ok((Some(InitReport::Failed { refusal }), _)) = received {
        return Err(refusal);
    }
    sent.map_err(|cause| OsError::new("send the mounts to init", cause))?;

    match received {
        Ok((Some(InitReport::Ready { masked }), mut fds)) => Ok((masked, fds.pop())),
        Ok(_) => Err(init_gone()),
        Err(cause) => Err(OsError::new("read init's status", cause).into()),
    }
}

/// Sets init's `oom_score_adj`, which it would otherwise inherit from the agent. Lowering the score
/// requires a capability that host root may lack, in which case it is left unchanged.
fn set_oom_score(bundle: &Bundle, pid: i32) -> Result<(), OsError> {
    let wanted = bundle.spec.process().as_ref().and_then(Process::oom_score_adj).unwrap_or(0);
    match fs::write(format!("/proc/{pid}/oom_score_adj"), wanted.to_string()) {
        Err(cause) if cause.kind() == io::ErrorKind::PermissionDenied => Ok(()),
        written => written.context("set the OOM score"),
    }
}

/// Lists the mounts among `steps` that CRIU must treat as external (supplied by the host). Masked
/// paths are added later, after the container's init process has inspected `/proc`.
fn externals(steps: &[MountStep]) -> Vec<ExternalMount> {
    let mut externals = Vec::new();
    for step in steps {
        if let MountAction::Attach(backing) = step.action {
            externals.push(ExternalMount { path: step.destination.clone(), backing, staged: None });
        }
    }
    externals
}

impl StartGate {
    /// Lets init exec the container's command, and waits until it has.
    pub(super) fn open(self) -> Result<(), Refusal> {
        self.0.send(&InitCommand::Go).context("send the start request to init")?;
        match self.0.receive::<InitReport>().context("read init's status")? {
            // The exec closed the socket.
            None => Ok(()),
            Some(InitReport::Failed { refusal }) => Err(refusal),
            Some(InitReport::Ready { .. }) => Err(init_gone()),
        }
    }
}
