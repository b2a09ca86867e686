//! Derives a container's security context from its configuration (bundle). CRIU images are
//! validated against this context before a restore.

use std::path::PathBuf;

use dray_migration::validation::{KernelMount, RestoreSecurityContext};
use oci_spec::runtime::{PosixRlimit, PosixRlimitType};

use crate::bundle::Bundle;
use crate::mounts::{MountKind, MountPlan, plan_mounts};
use crate::process::capability_set;
use crate::protocol::{Refusal, refused};
use crate::security::{SeccompFilter, allows_rseq};

/// Returns the security context that the container would get if it were started on this node.
///
/// # Errors
/// `Refusal::Failed` if the bundle's seccomp profile can't be compiled or a mount is invalid.
pub fn security_context(bundle: &Bundle) -> Result<RestoreSecurityContext, Refusal> {
    let spec = &bundle.spec;
    let process = spec.process().clone().unwrap_or_default();
    let linux = spec.linux().as_ref();
    let bounding =
        capability_set(process.capabilities().as_ref().and_then(|sets| sets.bounding().as_ref()));
    let filter = bundle.seccomp().map(SeccompFilter::compile).transpose().map_err(refused)?;

    let open_files = process
        .rlimits()
        .iter()
        .flatten()
        .find(|limit| limit.typ() == PosixRlimitType::RlimitNofile);

    let mounts = plan_mounts(spec.mounts().as_deref().unwrap_or_default()).map_err(refused)?;
    Ok(RestoreSecurityContext {
        ids: bundle.idmap.map(|map| map.extents()).unwrap_or_default(),
        capabilities: bounding.iter().map(caps::Capability::bitmask).sum(),
        no_new_privileges: process.no_new_privileges() == Some(true),
        allows_rseq: bundle.seccomp().is_none_or(allows_rseq),
        filters: Vec::from_iter(filter.unwrap_or_default().to_bytes()),
        open_files: open_files.map_or(u64::MAX, PosixRlimit::hard),
        read_only_root: spec.root().as_ref().is_some_and(|root| root.readonly() == Some(true)),
        kernel_mounts: mounts.into_iter().filter_map(kernel_mount).collect(),
        read_only_paths: paths_on_this_kernel(
            linux.and_then(|linux| linux.readonly_paths().as_ref()),
        )
        .collect(),
        masked_paths: paths_on_this_kernel(linux.and_then(|linux| linux.masked_paths().as_ref()))
            .collect(),
    })
}

fn kernel_mount(plan: MountPlan) -> Option<(PathBuf, KernelMount)> {
    let MountKind::Kernel(fs) = plan.kind else { return None };
    Some((
        plan.destination,
        KernelMount { kind: fs.name().to_owned(), attributes: plan.attributes },
    ))
}

/// Filters `/proc` and `/sys` paths to those that exist on this node's kernel.
fn paths_on_this_kernel(paths: Option<&Vec<String>>) -> impl Iterator<Item = PathBuf> {
    paths.into_iter().flatten().map(PathBuf::from).filter(|path| path.exists())
}
