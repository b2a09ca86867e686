//! Small System V shared memory segments (sysvipc(7)), such as the one that PostgreSQL uses as a
//! lock.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;

use dray_linux::process::on_own_thread;
use dray_process::maps::map_files_path;
use dray_process::ranges::PAGE_BYTES;
use nix::sched::{CloneFlags, setns};
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

use crate::container::{Process, SourceSpec};
use crate::credentials::{Identity, Owner};
use crate::error::{Error, Result, Unsupported, require};
use crate::mappings::{Backing, Mapping};
use crate::script::{Script, Step, call};
use crate::x86_64::SCRATCH;

/// The bits of a segment's mode besides its permissions, and the commands that set them.
const MARKS: [(u32, i32); 2] = [(0o2000, libc::SHM_LOCK), (0o1000, libc::IPC_RMID)];

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Segment {
    id: i32,
    key: i32,
    owner: Owner,
    bytes: ByteBuf,
}

/// The segments of one container, since each has its own IPC namespace: lines of
/// `/proc/sysvipc/shm`, by ID.
pub(crate) struct SegmentTable(BTreeMap<i32, String>);

impl SegmentTable {
    /// Lists the shared memory segments in the IPC namespace of `init`. Fails if the namespace has
    /// semaphores or message queues.
    pub(crate) fn read(init: &Process) -> Result<Self> {
        let namespace =
            init.task().follow("nsproxy", "nsproxy")?.follow("ipc_ns", "ipc_namespace")?;
        // `ids` is an array of three `struct ipc_ids`, each of which starts with its number of
        // objects as an `int`.
        let tables = namespace.bytes("ids")?;
        let table_bytes = tables.len() / 3;
        let has_objects = |table: usize| !tables[table * table_bytes..].starts_with(&[0; 4]);
        let has_semaphores = has_objects(0);
        let has_system_v_queues = has_objects(1);
        let has_segments = has_objects(2);

        // `mq_queues_count` counts POSIX message queues, which aren't in `ids`.
        require(
            !has_semaphores && !has_system_v_queues && !namespace.is_set("mq_queues_count")?,
            Unsupported::Ipc,
        )?;

        let mut lines = BTreeMap::new();
        if has_segments {
            // After a heading, each line describes a segment, with its ID in the second column.
            let table = in_namespace_of(init.pid, || fs::read_to_string("/proc/sysvipc/shm"))?;
            for line in table.lines().skip(1) {
                let id = line.split_ascii_whitespace().nth(1).and_then(|id| id.parse().ok());
                lines.insert(id.ok_or(Unsupported::Ipc)?, line.to_owned());
            }
        }

        Ok(Self(lines))
    }

    /// Reads all the segments. `mappings` are the late mappings of the container's processes. Fails
    /// unless they attach exactly these segments.
    pub(crate) fn read_segments(
        &self,
        mappings: &[(i32, &Mapping)],
        spec: &SourceSpec,
    ) -> Result<Vec<Segment>> {
        let mut attached = BTreeSet::new();
        for (_, mapping) in mappings {
            if let Backing::SystemV { id } = mapping.backing {
                attached.insert(id);
            }
        }
        require(attached.iter().eq(self.0.keys()), Unsupported::Ipc)?;

        self.0.values().map(|line| Segment::read(line, mappings, spec)).collect()
    }
}

/// Sets the ID of the next segment that a process creates.
pub(crate) fn choose_next_id(pid: i32, id: i32) -> io::Result<()> {
    in_namespace_of(pid, || fs::write("/proc/sys/kernel/shm_next_id", id.to_string()))
}

impl Segment {
    /// Reads the segment that a `line` of `/proc/sysvipc/shm` describes. `mappings` are those of
    /// all processes, each with its host PID.
    fn read(line: &str, mappings: &[(i32, &Mapping)], spec: &SourceSpec) -> Result<Self> {
        let [key, id, mode, size, _creator_pid, _last_pid, _attached, user, group, ..] =
            line.split_ascii_whitespace().collect::<Vec<_>>()[..]
        else {
            return Err(Unsupported::Ipc.into());
        };
        let id = id.parse().map_err(io::Error::other)?;
        let size: u64 = size.parse().map_err(io::Error::other)?;

        let attachments: Vec<_> = mappings
            .iter()
            .filter(|(_, mapping)| mapping.backing == Backing::SystemV { id })
            .collect();
        // The target attaches a segment with shmat(2), which can't map only a part of it, so every
        // mapping must cover the whole segment. The target fills the segment in the `SCRATCH`
        // address range, so it must also fit there.
        let is_whole = |mapping: &Mapping| {
            mapping.offset == 0 && mapping.span.bytes() == size.next_multiple_of(PAGE_BYTES)
        };
        require(
            size <= SCRATCH.bytes() && attachments.iter().all(|(_, mapping)| is_whole(mapping)),
            Unsupported::Ipc,
        )?;
        // The content is read through any one of the attachments, so there must be one.
        let (pid, mapping) = attachments.first().ok_or(Unsupported::Ipc)?;

        Ok(Self {
            id,
            key: key.parse().map_err(io::Error::other)?,
            owner: Owner {
                user: spec.id_in_container(user.parse().map_err(io::Error::other)?)?,
                group: spec.id_in_container(group.parse().map_err(io::Error::other)?)?,
                mode: u32::from_str_radix(mode, 8).map_err(io::Error::other)?,
            },
            bytes: fs::read(map_files_path(*pid, mapping.span))?.into(),
        })
    }

    pub(crate) fn create(&self, script: &mut Script) -> Result<()> {
        require(
            self.bytes.len() as u64 <= SCRATCH.bytes() && self.id >= 0,
            Error::Invalid("System V segment"),
        )?;

        let flags = (libc::IPC_CREAT | libc::IPC_EXCL).unsigned_abs() | self.owner.mode & 0o777;
        script.push(Step::ChooseSegmentId(self.id));
        Identity::new(self.owner.user, self.owner.group).assume(script);
        call!(script, shmget(self.key, self.bytes.len(), flags)).returning(self.id);
        Identity::ROOT.assume(script);

        call!(script, shmat(self.id, SCRATCH.start, 0));
        script.push(Step::Write { address: SCRATCH.start, bytes: self.bytes.to_vec() });
        call!(script, shmdt(SCRATCH.start));
        Ok(())
    }

    /// Comes after the mappings, which alone keep a removed segment.
    pub(crate) fn restore_lock_and_removal(&self, script: &mut Script) {
        for (bit, command) in MARKS {
            if self.owner.mode & bit != 0 {
                call!(script, shmctl(self.id, command, 0));
            }
        }
    }
}

fn in_namespace_of<T: Send>(
    pid: i32,
    work: impl FnOnce() -> io::Result<T> + Send,
) -> io::Result<T> {
    let namespace = File::open(format!("/proc/{pid}/ns/ipc"))?;
    on_own_thread(|| {
        setns(namespace, CloneFlags::CLONE_NEWIPC)?;
        work()
    })?
}
