//! Compares what a container needs with what a target has. The source says the one, the target the other.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::{Component, Path, PathBuf};

use rustix::fs::{CWD, Mode, OFlags, ResolveFlags, openat2, statvfs};
use serde::{Deserialize, Serialize};

use super::report::{Blocker, Name, Report, Resource};

/// A file that exists only if an x86-64 kernel runs 32-bit programs (its documentation of sysctl/abi).
const RUNS_32_BIT: &str = "/proc/sys/abi/vsyscall32";

/// What a container needs of a target.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Needs {
    /// The paths in `/proc` and `/sys` over which the container has something mounted.
    pub paths: BTreeSet<PathBuf>,
    /// How many bytes of memory its processes need.
    pub memory_bytes: u64,
    /// How many of these bytes are in huge pages.
    pub huge_bytes: u64,
    /// A process that runs a 32-bit program, if there is one.
    pub bits32: Option<Name>,
    /// How many bytes of disk space its files need.
    pub disk_bytes: u64,
    /// How many bytes the checkpoint takes in the run directory.
    pub checkpoint_bytes: u64,
    /// The version of the source's CRIU.
    pub criu: String,
    /// Where the user ids of containers begin on the source.
    pub first_id: u32,
}

/// What a target has.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Offer {
    /// Those of the needed paths that the target doesn't have.
    pub absent: BTreeSet<PathBuf>,
    /// How many bytes of memory are available without swapping.
    pub memory_bytes: u64,
    /// How many bytes of huge pages are free.
    pub huge_bytes: u64,
    /// Whether the kernel runs 32-bit programs.
    pub bits32: bool,
    /// How many bytes of disk space are free where containers write.
    pub disk_bytes: u64,
    /// How many bytes are free in the run directory.
    pub checkpoint_bytes: u64,
}

impl Needs {
    /// What an inspected container needs. `mounts` are the same as for [`super::inspect`], and `disk_bytes` is the size of
    /// the container's own files. The caller sets the size of the checkpoint.
    #[must_use]
    pub fn of(report: &Report, mounts: &[PathBuf], disk_bytes: u64, criu: &str) -> Self {
        let of_kernel = |path: &&PathBuf| path.starts_with("/proc") || path.starts_with("/sys");
        Self {
            paths: mounts.iter().filter(of_kernel).cloned().collect(),
            memory_bytes: report.resident_bytes,
            huge_bytes: report.huge_bytes,
            bits32: report.bits32.clone(),
            disk_bytes,
            checkpoint_bytes: 0,
            criu: criu.to_owned(),
            first_id: 0,
        }
    }

    /// The obstacles that are due to the target. The caller compares the versions of CRIU.
    #[must_use]
    pub fn unmet(&self, offer: &Offer) -> Vec<Blocker> {
        let paths = self.paths.intersection(&offer.absent).cloned();
        let mut blockers: Vec<Blocker> = paths.map(|path| Blocker::NoSuchPath { path }).collect();
        for (of, needed, available) in [
            (Resource::Memory, self.memory_bytes, offer.memory_bytes),
            (Resource::HugePages, self.huge_bytes, offer.huge_bytes),
            (Resource::Disk, self.disk_bytes, offer.disk_bytes),
            (Resource::RunDirectory, self.checkpoint_bytes, offer.checkpoint_bytes),
        ] {
            if needed > available {
                blockers.push(Blocker::Room { of, needed, available });
            }
        }
        if let Some(process) = self.bits32.clone().filter(|_| !offer.bits32) {
            blockers.push(Blocker::Bits32 { process });
        }
        blockers
    }
}

impl Offer {
    /// What this machine has of what is needed. `disk` is the directory in which containers write. The caller knows how
    /// much room its run directory has, and passes it as `checkpoint_bytes`.
    ///
    /// # Errors
    /// When the kernel's figures can't be read.
    pub fn here(needs: &Needs, disk: &Path, checkpoint_bytes: u64) -> io::Result<Self> {
        let memory = fs::read_to_string("/proc/meminfo")?;
        let huge_page = kibibytes(&memory, "Hugepagesize:");
        Ok(Self {
            absent: needs.paths.iter().filter(|path| !kernel_has(path)).cloned().collect(),
            memory_bytes: kibibytes(&memory, "MemAvailable:"),
            huge_bytes: number(&memory, "HugePages_Free:") * huge_page,
            bits32: Path::new(RUNS_32_BIT).exists(),
            disk_bytes: free_bytes(disk)?,
            checkpoint_bytes,
        })
    }
}

/// Whether a path exists in `/proc` or `/sys`. The source chooses the path, and must learn nothing about other files of this node.
fn kernel_has(path: &Path) -> bool {
    (path.starts_with("/proc") || path.starts_with("/sys"))
        && path.components().all(|part| part != Component::ParentDir)
        && openat2(CWD, path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty(), ResolveFlags::NO_MAGICLINKS)
            .is_ok()
}

/// How many bytes can still be written to the file system of a directory.
///
/// # Errors
/// When the file system doesn't tell.
pub fn free_bytes(dir: &Path) -> io::Result<u64> {
    let stat = statvfs(dir)?;
    // A tmpfs without a limit reports zero blocks.
    Ok(if stat.f_blocks == 0 { u64::MAX } else { stat.f_bavail.saturating_mul(stat.f_frsize) })
}

/// The value in bytes of a line of `/proc/meminfo`, or of another file of that format.
pub(super) fn kibibytes(text: &str, key: &str) -> u64 {
    number(text, key).saturating_mul(1024)
}

fn number(text: &str, key: &str) -> u64 {
    let value = text.lines().find_map(|line| line.strip_prefix(key)?.split_whitespace().next());
    value.and_then(|value| value.parse().ok()).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn needs() -> Needs {
        let mounts = ["/dev", "/proc/kcore", "/sys/fs/cgroup/memory"].map(PathBuf::from);
        let report = Report {
            blockers: Vec::new(),
            processes: 1,
            resident_bytes: 100,
            shared_bytes: 0,
            huge_bytes: 0,
            ghost_bytes: 0,
            bits32: None,
            ..Report::default()
        };
        Needs { checkpoint_bytes: 20, ..Needs::of(&report, &mounts, 50, "4.2.1") }
    }

    fn offer() -> Offer {
        let absent = BTreeSet::new();
        Offer {
            absent,
            memory_bytes: 100,
            huge_bytes: 0,
            bits32: false,
            disk_bytes: 50,
            checkpoint_bytes: 20,
        }
    }

    #[track_caller]
    fn check(needs: &Needs, offer: &Offer, says: &[&str]) {
        let found: Vec<String> = needs.unmet(offer).iter().map(ToString::to_string).collect();
        assert_eq!(found.len(), says.len(), "{found:?}");
        assert!(found.iter().zip(says).all(|(found, says)| found.contains(says)), "{found:?}");
    }

    #[test]
    fn a_target_must_have_what_is_needed() {
        check(&needs(), &offer(), &[]);
        let absent = ["/proc/kcore", "/sys/fs/cgroup/memory"].map(PathBuf::from).into();
        check(&needs(), &Offer { absent, ..offer() }, &["/proc/kcore", "/sys/fs/cgroup/memory"]);
        check(
            &needs(),
            &Offer { memory_bytes: 99, ..offer() },
            &["100 bytes of memory on the target, which has 99"],
        );
        check(&needs(), &Offer { disk_bytes: 0, ..offer() }, &["of disk"]);
        check(&needs(), &Offer { checkpoint_bytes: 19, ..offer() }, &["of the agent's run directory on the"]);
        check(&Needs { huge_bytes: 2 << 20, ..needs() }, &offer(), &["of huge pages"]);
        let bits32 = Some(Name { pid: 7, command: "old".into() });
        let old = Needs { bits32, ..needs() };
        check(&old, &offer(), &["process 7 (old) is a 32-bit program"]);
        check(&old, &Offer { bits32: true, ..offer() }, &[]);
    }

    #[test]
    fn this_machine_lacks_only_what_is_made_up() {
        let here = |path: &str| {
            let needs = Needs { paths: [PathBuf::from(path)].into(), ..needs() };
            needs.unmet(&Offer::here(&needs, Path::new("/"), 20).unwrap())
        };
        assert_eq!(here("/proc/self"), []);
        for path in ["/proc/no-such", "/etc", "/proc/../etc", "/proc/self/root/etc"] {
            assert_eq!(here(path), [Blocker::NoSuchPath { path: path.into() }]);
        }
    }
}
