//! The original container as the source's kernel sees it. All readers start here.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;

use dray_inspect::spec::{DumpSpec, RestoreSecurityContext};
use dray_memory::dirty::DirtyTracking;
use dray_process::kernel::{KernelStruct, KernelThread, read_kernel};

use crate::error::{Result, Unsupported, require};
use crate::{INIT, Id};

/// The container to migrate.
#[derive(Debug, Clone)]
pub struct SourceSpec {
    pub container: DumpSpec,
    pub sandbox: RestoreSecurityContext,
    /// The upper directory of the container's root.
    pub upper_dir: PathBuf,
    pub tracking: DirtyTracking,
}

/// The living processes of a container.
pub(crate) struct Container(pub(crate) BTreeMap<Id, Process>);

pub(crate) struct Process {
    pub(crate) id: Id,
    pub(crate) pid: i32,
    /// Zero stands for a process outside the container.
    pub(crate) parent: Id,
    /// The thread whose exit sends the signal of `PR_SET_PDEATHSIG`. Without a signal, the main one
    /// will do.
    pub(crate) parent_thread: Id,
    pub(crate) session: Id,
    session_pid: i32,
    pub(crate) group: Id,
    /// Despite its name, this has all that the threads share.
    pub(crate) signal_struct: KernelStruct,
    /// Starts with the main thread.
    pub(crate) threads: Vec<Thread>,
}

pub(crate) struct Thread {
    pub(crate) id: Id,
    pub(crate) tid: i32,
    pub(crate) handle: KernelThread,
    pub(crate) task: KernelStruct,
}

/// The container's PID namespace, by its depth. Its parent is the agent's.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PidNamespace(u64);

impl SourceSpec {
    /// Reads a user or group ID from a struct, as the container sees it.
    pub(crate) fn read_id_in_container(&self, of: &KernelStruct, member: &str) -> Result<u32> {
        self.id_in_container(of.get(member)?)
    }

    /// Translates a user or group ID of the host to the one that the container sees.
    pub(crate) fn id_in_container(&self, id: u32) -> Result<u32> {
        let extent =
            self.sandbox.ids.iter().find(|[_, outside, count]| id.wrapping_sub(*outside) < *count);
        let [inside, outside, _] = extent.ok_or(Unsupported::HostId(id))?;
        Ok(id - outside + inside)
    }
}

impl Container {
    pub(crate) fn init(&self) -> Result<&Process> {
        Ok(self.0.get(&INIT).ok_or(Unsupported::Unsettled)?)
    }

    /// Returns the zombies that lead a session of living processes.
    pub(crate) fn zombie_leaders(&self, namespace: PidNamespace) -> Vec<Process> {
        let leaderless = self
            .0
            .values()
            .filter(|process| process.session != 0 && !self.0.contains_key(&process.session));
        let pids: BTreeSet<_> = leaderless.map(|process| process.session_pid).collect();
        pids.into_iter()
            .filter_map(|pid| Process::read(pid, namespace).ok())
            .filter(|leader| leader.task().is_set("exit_state").unwrap_or(false))
            .collect()
    }

    /// Finds a process by its PID inside the container.
    pub(crate) fn by_container_pid(&self, id: Id) -> Option<&Process> {
        self.0.get(&id)
    }

    /// Finds a process by its PID on the host.
    pub(crate) fn by_pid(&self, pid: i32) -> Option<&Process> {
        self.0.values().find(|process| process.pid == pid)
    }
}

impl FromIterator<Process> for Container {
    fn from_iter<I: IntoIterator<Item = Process>>(processes: I) -> Self {
        Self(processes.into_iter().map(|process| (process.id, process)).collect())
    }
}

impl Process {
    /// Reads a process by its host PID. Leaves out the threads that exit meanwhile. Here `pid` and
    /// `tid` are numbers on the host, and an [`Id`] is a number in the container.
    pub(crate) fn read(pid: i32, namespace: PidNamespace) -> Result<Self> {
        /// `PIDTYPE_PGID` and `PIDTYPE_SID`, the indexes into `signal_struct::pids`.
        const GROUP: usize = 2;
        const SESSION: usize = 3;

        let mut threads = Vec::new();
        for handle in KernelThread::all_of(pid)? {
            let task = handle.read()?;
            // A thread that isn't in the container's PID namespace has the ID zero.
            if let Ok((tid, id)) = namespace.ids_of(&task)
                && id != 0
            {
                threads.push(Thread { id, tid, handle, task });
            }
        }
        // The main thread comes first. If it is missing, the process is exiting.
        let leader = threads.first().ok_or(Unsupported::Unsettled)?;
        require(leader.tid == pid, Unsupported::Unsettled)?;

        let parent_task = leader.task.follow("real_parent", "task_struct")?;
        let (_, parent) = namespace.ids_of(&parent_task.follow("group_leader", "task_struct")?)?;

        // `PR_SET_PDEATHSIG` fires when the thread that forked this process exits, so record that
        // thread if the signal is set. Otherwise any thread of the parent will do, so use its main
        // thread, whose ID is the parent's.
        let mut parent_thread = parent;
        for thread in &threads {
            if thread.task.is_set("pdeath_signal")? {
                let (_, forking_thread) = namespace.ids_of(&parent_task)?;
                parent_thread = forking_thread;
            }
        }

        let signal_struct = leader.task.follow("signal", "signal_struct")?;
        let pid_addresses = words(signal_struct.bytes("pids")?);
        let (session_pid, session) = namespace.host_and_container_ids(pid_addresses[SESSION])?;
        let (_, group) = namespace.host_and_container_ids(pid_addresses[GROUP])?;

        Ok(Self {
            id: leader.id,
            pid,
            parent,
            parent_thread,
            session,
            session_pid,
            group,
            signal_struct,
            threads,
        })
    }

    /// Returns the main thread's `task_struct`.
    pub(crate) fn task(&self) -> &KernelStruct {
        &self.threads[0].task
    }

    pub(crate) fn file_table(&self) -> io::Result<KernelStruct> {
        self.task().follow("files", "files_struct")?.follow("fdt", "fdtable")
    }

    pub(crate) fn proc_path(&self, name: impl std::fmt::Display) -> PathBuf {
        format!("/proc/{}/{name}", self.pid).into()
    }
}

impl PidNamespace {
    pub(crate) fn of(init: i32) -> io::Result<Self> {
        KernelThread::get(init)?.read()?.follow("thread_pid", "pid")?.get("level").map(Self)
    }

    pub(crate) fn ids_of(self, task: &KernelStruct) -> io::Result<(i32, Id)> {
        self.host_and_container_ids(task.get("thread_pid")?)
    }

    /// Returns the numbers of a `struct pid` on the host and in the container, or zeros for an
    /// outsider.
    fn host_and_container_ids(self, address: u64) -> io::Result<(i32, Id)> {
        const UPID_BYTES: u64 = 16;

        let pid = KernelStruct::read("pid", address)?;
        if pid.get::<u64>("level")? != self.0 {
            return Ok((0, 0));
        }

        let both = read_kernel(pid.address_of("numbers")? + (self.0 - 1) * UPID_BYTES, 32)?;
        let (numbers, _) = both.as_chunks();
        Ok((i32::from_ne_bytes(numbers[0]), u32::from_ne_bytes(numbers[4])))
    }
}

pub(crate) fn words(bytes: &[u8]) -> Vec<u64> {
    bytes.as_chunks().0.iter().copied().map(u64::from_ne_bytes).collect()
}
