//! Reads and restores what the threads of a process share, besides memory and open files. Also
//! handles zombies.
//!
//! The *copy* is the container that the migration's target builds. A [`Script`] is a list of system
//! calls that the copy's threads run.

use std::ffi::CString;
use std::sync::Arc;

use dray_process::kernel::KernelStruct;
use serde::{Deserialize, Serialize};

use crate::container::{Process, SourceSpec, words};
use crate::credentials::Credentials;
use crate::error::{Result, Unsupported, require};
use crate::paths::{NamedFile, Resolver};
use crate::script::{Nested, SCRATCH_FD, Script, Step, call};
use crate::signals::{Handlers, Pending, Recipient};
use crate::timers::{Clocks, IntervalTimer, PosixTimers};
use crate::tree::{self, Node};
use crate::{Id, threads};

/// The first members of `struct prctl_mm_map`, which `mm_struct` has too.
const LANDMARKS: [&str; 11] = [
    "start_code",
    "end_code",
    "start_data",
    "end_data",
    "start_brk",
    "brk",
    "start_stack",
    "arg_start",
    "arg_end",
    "env_start",
    "env_end",
];

/// The bits of `membarrier_state`, and the commands that register for them (membarrier(2)).
const BARRIERS: [(u32, u32); 4] =
    [(1 << 0, 1 << 4), (1 << 2, 1 << 2), (1 << 4, 1 << 6), (1 << 6, 1 << 8)];

/// `MMF_DISABLE_THP`, and the default of `coredump_filter` (core(5)).
const HUGE_PAGES_DISABLED: u64 = 1 << 24;
const DEFAULT_COREDUMP_FILTER: u64 = 0x33;

/// The soft and the hard limit of each resource (getrlimit(2)).
pub(crate) type Limits = [[u64; 2]; 16];

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Settings {
    program: Program,
    root: Arc<NamedFile>,
    working_dir: Arc<NamedFile>,
    umask: u32,
    limits: Limits,
    oom_score_adjustment: i16,
    is_subreaper: bool,
    handlers: Handlers,
    timer: Option<IntervalTimer>,
    posix_timers: PosixTimers,
    pending: Pending,
}

/// What the kernel knows of an address space besides its mappings.
#[derive(Debug, Serialize, Deserialize)]
struct Program {
    executable: Arc<NamedFile>,
    landmarks: [u64; LANDMARKS.len()],
    auxiliary_vector: Vec<[u64; 2]>,
    barriers: u32,
    coredump_filter: u64,
    disables_huge_pages: bool,
    is_dumpable: bool,
}

/// A child that its parent has yet to wait for.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Zombie {
    pub(crate) id: Id,
    pub(crate) node: Node,
    name: CString,
    credentials: Credentials,
    status: i32,
}

impl Settings {
    /// Reads what the threads of a living process share. Fails if the process is stopped or
    /// exiting, has a terminal, or wouldn't send `SIGCHLD` when it exits.
    pub(crate) fn read(process: &Process, resolver: &Resolver) -> Result<Self> {
        /// `SIGNAL_STOP_STOPPED` and `SIGNAL_GROUP_EXIT`.
        const STOPPED_OR_EXITING: u32 = 0b101;

        let signal_struct = &process.signal_struct;
        require(
            signal_struct.get::<u32>("flags")? & STOPPED_OR_EXITING == 0,
            Unsupported::Unsettled,
        )?;
        require(!signal_struct.is_set("tty")?, Unsupported::Terminal)?;
        require(
            process.task().get::<i32>("exit_signal")? == libc::SIGCHLD,
            Unsupported::CloneFlags,
        )?;

        let fs = process.task().follow("fs", "fs_struct")?;
        let limit_words = words(signal_struct.bytes("rlim")?);
        let (soft_and_hard_limits, _) = limit_words.as_chunks::<2>();

        let program = Program::read(process, resolver)?;
        // The resolver follows a `/proc` link to its file, and caches the result by the kernel's
        // mount and dentry pointers.
        let root_key = [fs.get("root.mnt")?, fs.get("root.dentry")?];
        let root = resolver.resolve(root_key, || process.proc_path("root"))?.require_named()?;
        let cwd_key = [fs.get("pwd.mnt")?, fs.get("pwd.dentry")?];
        let working_dir =
            resolver.resolve(cwd_key, || process.proc_path("cwd"))?.require_named()?;

        Ok(Self {
            program,
            root,
            working_dir,
            umask: fs.get("umask")?,
            limits: std::array::from_fn(|resource| soft_and_hard_limits[resource]),
            oom_score_adjustment: signal_struct.get::<u16>("oom_score_adj")?.cast_signed(),
            is_subreaper: signal_struct.is_set("is_child_subreaper")?,
            handlers: Handlers::read(process)?,
            timer: IntervalTimer::read(process)?,
            posix_timers: PosixTimers::read(process)?,
            // `signal_struct` is a snapshot from before the timers were read. Take a new one, or
            // the signal of a timer that has expired in between would be lost.
            pending: Pending::read(
                &process.task().follow("signal", "signal_struct")?,
                "shared_pending",
            )?,
        })
    }

    /// The first part, which needs [`SCRATCH_FD`].
    pub(crate) fn restore_before_files(&self, script: &mut Script) -> Result<()> {
        self.program.restore(script)?;

        // The lowest score that a container may have depends on its node's size.
        let score = self.oom_score_adjustment.to_string();
        call!(script, open(c"/proc/self/oom_score_adj", libc::O_WRONLY)).returning(SCRATCH_FD);
        call!(script, write(SCRATCH_FD, score.as_bytes(), score.len())).tolerating(libc::EACCES);
        call!(script, close(SCRATCH_FD));

        self.working_dir.open(libc::O_PATH, SCRATCH_FD, script)?;
        call!(script, fchdir(SCRATCH_FD));
        call!(script, close(SCRATCH_FD));
        Ok(())
    }

    /// Restores the second part of the settings, after which no file can be opened: the root
    /// directory and the limits may prevent it. `current_limits` are those that the target has
    /// given the copy.
    pub(crate) fn restore_after_files(
        &self,
        current_limits: &Limits,
        now: Clocks,
        script: &mut Script,
    ) -> Result<()> {
        if &*self.root.path != c"/" {
            call!(script, chroot(&*self.root.path));
        }
        call!(script, umask(self.umask));
        if self.is_subreaper {
            call!(script, prctl(libc::PR_SET_CHILD_SUBREAPER, 1));
        }

        self.handlers.restore(script);
        self.pending.restore(script.thread(), Recipient::Process, script)?;
        self.posix_timers.restore(script)?;
        if let Some(timer) = &self.timer {
            timer.restore(now, script);
        }

        for (resource, (wanted, current)) in self.limits.iter().zip(current_limits).enumerate() {
            if wanted != current {
                // Cap both the soft and the hard limit at the target's hard limit, so that the
                // source can't obtain more than this node allows.
                let [_, hard_limit] = *current;
                call!(script, setrlimit(resource, wanted.map(|limit| limit.min(hard_limit))));
            }
        }
        Ok(())
    }

    /// The third part, which any thread's new credentials would undo.
    pub(crate) fn restore_after_threads(&self, script: &mut Script) {
        call!(script, prctl(libc::PR_SET_DUMPABLE, u32::from(self.program.is_dumpable)));
    }
}

impl Program {
    /// Reads the process's executable and the settings of its address space (`mm_struct`).
    fn read(process: &Process, resolver: &Resolver) -> Result<Self> {
        let task = process.task();
        let mm = task.follow("mm", "mm_struct")?;
        let file = mm.follow("exe_file", "file")?;

        // These are the addresses of the code, data, heap, stack, arguments and environment.
        let mut landmarks = [0; LANDMARKS.len()];
        for (address, name) in landmarks.iter_mut().zip(LANDMARKS) {
            *address = mm.get(name)?;
        }

        // mlockall(2) with `MCL_FUTURE` sets `def_flags`, and isn't supported.
        require(!mm.is_set("def_flags")?, Unsupported::AddressSpace)?;

        let flags: u64 = mm.get("flags")?;
        // The resolver caches the target of a `/proc` link by the kernel's mount and dentry
        // pointers.
        let exe_key = [file.get("f_path.mnt")?, file.get("f_path.dentry")?];
        let executable = resolver.resolve(exe_key, || process.proc_path("exe"))?.require_named()?;

        Ok(Self {
            executable,
            landmarks,
            auxiliary_vector: auxiliary_vector(&mm)?,
            barriers: mm.get("membarrier_state")?,
            // The lowest two bits of `flags` are the dumpable mode. The next nine are the filter.
            coredump_filter: flags >> 2 & 0x1ff,
            disables_huge_pages: flags & HUGE_PAGES_DISABLED != 0,
            is_dumpable: is_dumpable(task, flags)?,
        })
    }

    /// Restores the executable, the addresses that `/proc/PID/stat` shows, and the settings of the
    /// address space.
    fn restore(&self, script: &mut Script) -> Result<()> {
        let mm_map = self.mm_map();
        let mm_map_bytes = size_of_val(&mm_map.words[..]);
        self.executable.open(libc::O_RDONLY, SCRATCH_FD, script)?;
        call!(script, prctl(libc::PR_SET_MM, libc::PR_SET_MM_MAP, mm_map, mm_map_bytes));
        call!(script, close(SCRATCH_FD));

        call!(script, prctl(libc::PR_SET_THP_DISABLE, u32::from(self.disables_huge_pages)));
        for (bit, command) in BARRIERS {
            if self.barriers & bit != 0 {
                call!(script, membarrier(command));
            }
        }
        if self.coredump_filter != DEFAULT_COREDUMP_FILTER {
            script.write_file(c"/proc/self/coredump_filter", &self.coredump_filter.to_string());
        }
        Ok(())
    }

    /// Builds a `struct prctl_mm_map` for an executable that is open as [`SCRATCH_FD`]: the
    /// landmarks, a pointer to the auxiliary vector, and a word with its size and the descriptor.
    fn mm_map(&self) -> Nested {
        let entries = self.auxiliary_vector.iter().chain(&[[libc::AT_NULL; 2]]);
        let auxv_bytes: Vec<u8> = entries.flatten().flat_map(|word| word.to_ne_bytes()).collect();
        let size_and_fd = auxv_bytes.len() as u64 | u64::from(SCRATCH_FD.unsigned_abs()) << 32;

        let words = [&self.landmarks[..], &[0, size_and_fd]].concat();
        Nested { words, pointer: LANDMARKS.len(), pointee: auxv_bytes }
    }
}

/// Returns the keys and values of getauxval(3).
pub(crate) fn auxiliary_vector(mm: &KernelStruct) -> Result<Vec<[u64; 2]>> {
    let saved = words(mm.bytes("saved_auxv")?);
    Ok(saved.as_chunks().0.iter().copied().take_while(|[key, _]| *key != libc::AT_NULL).collect())
}

fn is_dumpable(task: &KernelStruct, mm_flags: u64) -> Result<bool> {
    let mode = if task.has_member("exec_state") {
        task.follow("exec_state", "task_exec_state")?.get("dumpable")?
    } else {
        mm_flags & 0b11
    };
    Ok(mode == 1)
}

impl Zombie {
    /// Reads a process that has exited, but that its parent hasn't waited for.
    pub(crate) fn read(process: &Process, spec: &SourceSpec) -> Result<Self> {
        const SIGNAL_GROUP_EXIT: u32 = 4;

        let task = process.task();
        require(task.is_set("exit_state")? && process.threads.len() == 1, Unsupported::Unsettled)?;
        require(task.get::<i32>("exit_signal")? == libc::SIGCHLD, Unsupported::CloneFlags)?;

        // As in wait(2), the status of exit_group(2) or of a fatal signal takes precedence.
        let has_group_code = process.signal_struct.get::<u32>("flags")? & SIGNAL_GROUP_EXIT != 0;
        let status = if has_group_code {
            process.signal_struct.get("group_exit_code")?
        } else {
            task.get("exit_code")?
        };
        // To become a zombie with this status, the process in the copy kills itself with the same
        // signal. So accept only common signals that dump no core. Zero is a normal exit.
        let signal = libc::WTERMSIG(status);
        let can_replay_exit =
            [0, libc::SIGHUP, libc::SIGINT, libc::SIGKILL, libc::SIGPIPE, libc::SIGTERM]
                .contains(&signal);
        require(can_replay_exit, Unsupported::Signal(signal))?;

        Ok(Self {
            id: process.id,
            node: Node::of(process),
            name: threads::name(task)?,
            credentials: Credentials::read(&task.follow("real_cred", "cred")?, spec)?,
            status,
        })
    }

    /// Ends a process that [`tree::fork`] has created before its parent got any signal handler.
    pub(crate) fn exit(&self, script: &mut Script) {
        script.switch_to(self.id);
        call!(script, prctl(libc::PR_SET_NAME, &*self.name));
        self.credentials.restore_ids(script);

        if libc::WIFEXITED(self.status) {
            return tree::exit(self.id, libc::WEXITSTATUS(self.status), script);
        }
        call!(script, prctl(libc::PR_SET_DUMPABLE, 0));
        call!(script, rt_sigprocmask(libc::SIG_SETMASK, [0_u64], 0, size_of::<u64>()));
        call!(script, kill(self.id, libc::WTERMSIG(self.status)));
        script.push(Step::Exited);
    }
}
