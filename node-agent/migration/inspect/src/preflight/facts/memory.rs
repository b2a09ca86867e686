//! Reads the private and shared memory usage of a process, and the container's memory limit.

use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::{fs, io};

use dray_process::bounded;

use crate::preflight::target::{kibibytes, number};

/// The memory usage of one process.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(in crate::preflight) struct MemoryUsage {
    /// Anonymous memory in bytes, including pages shared copy-on-write since a fork. A restore
    /// gives each process its own copy of such pages.
    pub(in crate::preflight) own_bytes: u64,
    /// The process's proportional share (PSS) of mapped files, in bytes.
    pub(in crate::preflight) file_bytes: u64,
    /// The process's proportional share (PSS) of shared memory and mapped tmpfs files, in bytes.
    pub(in crate::preflight) shared_bytes: u64,
    /// The part of `shared_bytes` that isn't backed by a file on a mount, and so must be stored in
    /// the checkpoint.
    pub(in crate::preflight) anon_shared_bytes: u64,
}

/// Pathname prefixes in `smaps` of shared memory that isn't backed by a file on a mount.
const ANON_SHARED_PREFIXES: [&str; 4] = ["/memfd:", "/SYSV", "/dev/zero", "[anon_shmem:"];

impl MemoryUsage {
    /// Reads the memory usage of a process (proc_pid_smaps(5)). For an exiting process, falls back
    /// to the RSS in `status`, which counts a shared page once per process.
    pub(super) fn of(base: &Path, status: &str) -> Self {
        let Ok(rollup) = fs::read_to_string(base.join("smaps_rollup")) else {
            return Self::from(status, ["RssAnon:", "RssFile:", "RssShmem:"]);
        };

        let memory = Self::from(&rollup, ["Anonymous:", "Pss_File:", "Pss_Shmem:"]);
        if memory.shared_bytes == 0 {
            return memory;
        }

        let each = bounded::read_to_string(base.join("smaps")).unwrap_or_default();
        Self { anon_shared_bytes: anon_shared_pss(&each).min(memory.shared_bytes), ..memory }
    }

    fn from(text: &str, names: [&str; 3]) -> Self {
        let [own_bytes, file_bytes, shared_bytes] = names.map(|name| kibibytes(text, name));
        Self { own_bytes, file_bytes, shared_bytes, anon_shared_bytes: 0 }
    }

    /// Returns the memory, in bytes, that the process needs on a migration's target node.
    pub(in crate::preflight) fn total(&self) -> u64 {
        self.own_bytes + self.file_bytes + self.shared_bytes
    }
}

/// Sums the proportional set size (PSS) of the shared mappings that have no file on a mount, in
/// bytes.
fn anon_shared_pss(smaps: &str) -> u64 {
    let mut total = 0;
    let mut counts = false;
    for line in smaps.lines() {
        if line.starts_with("Pss:") {
            total += if counts { kibibytes(line, "Pss:") } else { 0 };
        } else if !line.split(' ').next().unwrap_or_default().ends_with(':') {
            let name = line.splitn(6, ' ').nth(5).unwrap_or_default().trim_start();
            counts = ANON_SHARED_PREFIXES.iter().any(|start| name.starts_with(start));
        }
    }
    total
}

/// A container's cgroup in the hierarchy that has the memory controller (cgroups(7)).
pub(in crate::preflight) struct MemoryCgroup {
    dir: PathBuf,
    limit_file: &'static str,
    /// The starts of the lines in `memory.stat` that count anonymous and shared memory.
    stat_keys: [&'static str; 2],
}

impl MemoryCgroup {
    /// Finds the cgroup. `dir` is the container's cgroup in the freezer hierarchy.
    pub(in crate::preflight) fn of(init: i32, dir: &Path) -> io::Result<Option<Self>> {
        if dir.join("memory.max").exists() {
            return Ok(Some(Self {
                dir: dir.to_owned(),
                limit_file: "memory.max",
                stat_keys: ["anon ", "shmem "],
            }));
        }

        let groups = fs::read_to_string(format!("/proc/{init}/cgroup"))?;
        let dir = v1_dir(&groups, first_mount_table()?);
        Ok(dir.map(|dir| Self {
            dir,
            limit_file: "memory.limit_in_bytes",
            stat_keys: ["total_rss ", "total_shmem "],
        }))
    }

    pub(in crate::preflight) fn limit_bytes(&self) -> io::Result<Option<u64>> {
        Ok(dray_linux::cgroup::parse_memory_limit(&fs::read_to_string(
            self.dir.join(self.limit_file),
        )?))
    }

    pub(in crate::preflight) fn usage(&self) -> io::Result<ChargedMemory> {
        let stat = fs::read_to_string(self.dir.join("memory.stat"))?;
        let [anonymous_bytes, shared_bytes] = self.stat_keys.map(|key| number(&stat, key));
        Ok(ChargedMemory { anonymous_bytes, shared_bytes })
    }
}

/// The memory that a container is charged for, in which each page counts once.
#[derive(Debug, Clone, Copy)]
pub(in crate::preflight) struct ChargedMemory {
    pub(in crate::preflight) anonymous_bytes: u64,
    /// Shared memory, memfds and tmpfs files.
    pub(in crate::preflight) shared_bytes: u64,
}

/// Returns the mount table as it was at the first call. Cgroup hierarchies stay where they are, and
/// the table of a full node takes too long to read in a freeze.
fn first_mount_table() -> io::Result<&'static str> {
    static TABLE: OnceLock<String> = OnceLock::new();
    if let Some(table) = TABLE.get() {
        return Ok(table);
    }

    let table = fs::read_to_string("/proc/self/mountinfo")?;
    Ok(TABLE.get_or_init(|| table))
}

fn v1_dir(groups: &str, mounts: &str) -> Option<PathBuf> {
    dray_linux::mountinfo::mounts(mounts)
        .filter(|mount| mount.has_super_option("memory"))
        .find_map(|mount| mount.cgroup_dir(groups))
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader};
    use std::process::{Command, Stdio};

    use super::*;

    const ROLLUP: &str = "5606-7fff ---p 00000000 00:00 0    [rollup]\nRss:  900 kB\nPss:  328 kB\n\
        Pss_Anon:   60 kB\nPss_File:  212 kB\nPss_Shmem:  16 kB\nAnonymous:  116 kB\n";

    #[test]
    fn counts_anonymous_fully_and_shared_proportionally() {
        let memory = MemoryUsage::from(ROLLUP, ["Anonymous:", "Pss_File:", "Pss_Shmem:"]);
        let kib = [memory.own_bytes, memory.file_bytes, memory.shared_bytes, memory.total()]
            .map(|b| b / 1024);
        assert_eq!(kib, [116, 212, 16, 344]);
    }

    #[test]
    fn sums_anonymous_shared_memory() {
        let smaps = "7f00-7f01 rw-s 00000000 00:01 1026   /dev/zero (deleted)\nSize: 9 kB\n\
            Pss:  8 kB\n\
            Pss_Dirty:  8 kB\nVmFlags: rd wr sh\n\
            7f01-7f02 rw-s 00000000 00:41 3   /dev/shm/x\nPss:  16 kB\n\
            7f02-7f03 rw-p 00000000 00:00 0 \nPss:  32 kB\n\
            7f03-7f04 rw-s 00000000 00:01 7   /memfd:jit (deleted)\nPss:  64 kB\n\
            7f04-7f05 rw-s 00000000 00:01 8   /SYSV0000162e (deleted)\nPss:  128 kB\n";
        assert_eq!(anon_shared_pss(smaps), (8 + 64 + 128) * 1024);
    }

    #[test]
    fn copy_on_write_pages_count_per_process() {
        let script = "x=$(head -c 16777216 /dev/zero | tr '\\0' x); exec 3<&0; \
            (read y <&3) & echo $!; read y; wait";
        let mut parent = Command::new("bash")
            .args(["-c", script])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();

        let mut line = String::new();
        BufReader::new(parent.stdout.as_mut().unwrap()).read_line(&mut line).unwrap();
        let own = |pid: &str| MemoryUsage::of(Path::new(&format!("/proc/{pid}")), "").own_bytes;
        let ours = own(&parent.id().to_string());
        let its = own(line.trim());
        drop(parent.stdin.take());
        parent.wait().unwrap();

        assert!(ours >= 16 << 20 && its >= 16 << 20, "{ours} and {its}");
    }

    #[test]
    fn finds_cgroup_memory_limit() {
        let mounts = "33 31 0:30 / /sys/fs/cgroup/cpu rw,relatime - cgroup cgroup rw,cpu\n\
            35 31 0:32 /up /sys/fs/cgroup/memory rw,relatime - cgroup cgroup rw,memory\n";
        let dir = |groups| v1_dir(groups, mounts);
        let expected = Some(PathBuf::from("/sys/fs/cgroup/memory/dray/web-0"));
        assert_eq!(dir("5:freezer:/dray/web-0\n4:memory:/up/dray/web-0\n0::/\n"), expected);
        assert_eq!(dir("0::/dray/web-0\n"), None);

        let here = tempfile::tempdir().unwrap();
        let limit = |text: &str| {
            fs::write(here.path().join("memory.max"), text).unwrap();
            MemoryCgroup::of(1, here.path()).unwrap().unwrap().limit_bytes().unwrap()
        };
        assert_eq!((limit("1048576\n"), limit("max\n")), (Some(1 << 20), None));
    }
}
