//! Checks that restored processes stay within the container's security context on this node.
//! Nothing from the migration's source node is trusted.
//!
//! [`crate::validation`] has already validated the CRIU images. This module queries the kernel for
//! what CRIU actually restored, so that a forged image gains nothing if the validator and CRIU
//! parse it differently.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use dray_linux::mountinfo::mounts;

use super::container::{Container, Process, inspect_each};
use super::snapshot::Snapshot;
use crate::proc::{Fields, ProcDir};
use crate::spec::MountSource;
use crate::validation::RestoreSecurityContext;

/// Namespaces that all processes of a container must share with each other, and never with the
/// host.
const NAMESPACES: [&str; 7] =
    ["ns/user", "ns/mnt", "ns/pid", "ns/net", "ns/ipc", "ns/uts", "ns/cgroup"];

const CAPABILITY_SETS: [&str; 5] = ["CapInh", "CapPrm", "CapEff", "CapBnd", "CapAmb"];

/// Describes the first way in which the container exceeds its security context, if any.
pub(super) fn find_violation(
    container: &Container,
    security_context: &RestoreSecurityContext,
    mounts: &[MountSource],
) -> io::Result<Option<String>> {
    let init = ProcDir::of(container.init)?;
    let container_namespaces = namespaces(&init)?;
    let host_namespaces = namespaces(&ProcDir::of(std::process::id().cast_signed())?)?;
    if let Some(shared) =
        container_namespaces.iter().find(|namespace| host_namespaces.contains(namespace))
    {
        return Ok(Some(format!("the container is in the host namespace {shared}")));
    }

    let mut mapped_ranges = container.users.0.iter().chain(&container.groups.0);
    if mapped_ranges.any(|range| !security_context.ids.contains(range)) {
        return Ok(Some(
            "the container maps user or group IDs that are not allocated to it".to_owned(),
        ));
    }

    // `inspect_each` is used for its threads and its timeout. Nothing is recorded.
    let check_process = |process: &Process, _: &mut Snapshot| {
        let found =
            process_violation(&ProcDir::of(process.pid)?, &container_namespaces, security_context)?;
        Ok(found.map(|violation| format!("process {} {violation}", process.id)))
    };
    let process_violations =
        inspect_each(container, &container.processes, &mut Snapshot::default(), check_process)?;
    let mountinfo = crate::proc::mountinfo(container.init)?;

    if let Some(violation) = process_violations.into_iter().flatten().next() {
        return Ok(Some(violation));
    }
    Ok(mount_violation(&mountinfo, security_context, mounts))
}

fn namespaces(dir: &ProcDir) -> io::Result<Vec<String>> {
    NAMESPACES.iter().map(|name| dir.link(name)).collect()
}

fn process_violation(
    dir: &ProcDir,
    containers: &[String],
    security_context: &RestoreSecurityContext,
) -> io::Result<Option<&'static str>> {
    if namespaces(dir)? != containers {
        return Ok(Some("is outside the container's namespaces"));
    }

    let threads = dir.subdir("task")?.numeric_entries()?.into_iter();
    let found = threads.map(|tid| {
        Ok(thread_violation(&Fields::of(&ProcDir::of(tid)?.read("status")?), security_context))
    });
    found.filter_map(io::Result::transpose).next().transpose()
}

/// Describes the first way in which a thread, given its `/proc/TID/status`, exceeds the security
/// context.
fn thread_violation(
    status: &Fields<'_>,
    security_context: &RestoreSecurityContext,
) -> Option<&'static str> {
    // The status shows host IDs. The subtraction wraps for an ID below the range.
    let is_granted = |id: u32| {
        security_context
            .ids
            .iter()
            .any(|&[_first_inside, first_on_host, count]| id.wrapping_sub(first_on_host) < count)
    };
    // Only the list of supplementary groups may be empty.
    let shows_ids =
        !status.get("Uid").is_empty() && !status.get("Gid").is_empty() && status.has("Groups");
    let mut ids = ["Uid", "Gid", "Groups"]
        .into_iter()
        .flat_map(|name| status.get(name).split_ascii_whitespace());
    let has_only_granted_ids = ids.all(|id| id.parse().is_ok_and(is_granted));
    let has_only_granted_capabilities = CAPABILITY_SETS
        .iter()
        .all(|set| status.bits(set).is_ok_and(|bits| bits & !security_context.capabilities == 0));

    if !shows_ids {
        Some("has a status without its user or group IDs")
    } else if !has_only_granted_ids {
        Some("has a user or group ID outside the container's range")
    } else if !has_only_granted_capabilities {
        Some("has capabilities that the container was not granted")
    } else if security_context.no_new_privileges && status.get("NoNewPrivs") != "1" {
        Some("can gain privileges (no_new_privs is not set)")
    } else if (status.innermost("Seccomp_filters") as usize) < security_context.filters.len() {
        Some("is missing a seccomp filter")
    } else {
        None
    }
}

/// Describes the first mount that is unexpected, or that should be read-only or masked but isn't.
fn mount_violation(
    mountinfo: &str,
    security_context: &RestoreSecurityContext,
    configured: &[MountSource],
) -> Option<String> {
    // If several mounts share a mount point, the last one is on top.
    let mounted: BTreeMap<PathBuf, &str> =
        mounts(mountinfo).map(|mount| (mount.point, mount.options)).collect();
    let root = Path::new("/");

    for point in mounted.keys() {
        let is_known = point == root
            || configured.iter().any(|mount| mount.path == *point)
            || security_context
                .kernel_mounts
                .keys()
                .any(|kernel_mount| point.starts_with(kernel_mount));
        if !is_known {
            return Some(format!("the container has an unexpected mount at {point:?}"));
        }
    }

    let mut read_only: Vec<&Path> =
        security_context.read_only_paths.iter().map(Path::new).collect();
    if security_context.read_only_root {
        read_only.push(root);
    }
    for path in read_only {
        if !mounted.get(path).is_some_and(|options| options.starts_with("ro")) {
            return Some(format!("read-only path {} is writable", path.display()));
        }
    }

    for path in &security_context.masked_paths {
        if !mounted.contains_key(path) {
            return Some(format!("masked path {} is visible", path.display()));
        }
    }

    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::validation::KernelMount;

    fn security_context() -> RestoreSecurityContext {
        RestoreSecurityContext {
            ids: vec![[0, 1000, 10]],
            capabilities: 3,
            no_new_privileges: true,
            allows_rseq: true,
            filters: vec![Vec::new(); 2],
            kernel_mounts: [("/proc".into(), KernelMount { kind: "proc".into(), attributes: 0 })]
                .into(),
            read_only_paths: ["/proc/sys".into()].into(),
            masked_paths: ["/proc/keys".into()].into(),
            ..RestoreSecurityContext::default()
        }
    }

    #[test]
    fn detects_excess_thread_privileges() {
        let within = "Uid:\t1000\t1009\nGid:\t1000\nGroups:\t\n\
            CapInh:0\nCapPrm:3\nCapEff:1\nCapBnd:3\nCapAmb:0\n\
            NoNewPrivs:1\nSeccomp_filters:2";
        let check = |first: &str| {
            thread_violation(&Fields::of(&format!("{first}\n{within}")), &security_context())
        };
        assert_eq!(check("Seccomp_filters:3"), None);

        for beyond in [
            "Uid:\t1000\t0",
            "Groups:1010",
            "CapBnd:7",
            "CapAmb:",
            "NoNewPrivs:0",
            "Seccomp_filters:1",
        ] {
            assert!(check(beyond).is_some(), "{beyond}");
        }

        for missing in within.lines() {
            let status = within.replace(missing, "");
            let violation = thread_violation(&Fields::of(&status), &security_context());
            assert!(violation.is_some(), "without {missing}");
        }
    }

    #[test]
    fn detects_mount_violations() {
        let given = [MountSource { path: "/my data".into(), source: "/x".into() }];
        let check = |mounts: &str| {
            let mountinfo: String =
                mounts.split(", ").map(|mount| format!("1 1 0:1 / {mount} - x x rw\n")).collect();
            mount_violation(&mountinfo, &security_context(), &given).unwrap_or_default()
        };
        assert_eq!(check("/ rw, /my\\040data rw, /proc rw, /proc/sys ro, /proc/keys rw"), "");
        assert_eq!(
            check("/node rw, /proc/sys ro, /proc/keys rw"),
            "the container has an unexpected mount at \"/node\""
        );
        assert_eq!(
            check("/proc/sys ro, /proc/sys rw, /proc/keys rw"),
            "read-only path /proc/sys is writable"
        );

        assert_eq!(check("/proc/sys ro"), "masked path /proc/keys is visible");
    }
}
