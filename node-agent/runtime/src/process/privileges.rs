//! Capabilities and resource limits of a container's process.

use std::fs::File;
use std::io;

use caps::{CapSet, CapsHashSet};
use dray_linux::error::{OsContext, OsError};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use oci_spec::runtime::{LinuxCapabilities, PosixRlimit, PosixRlimitType, Process};

use super::capability_set;

/// Lists the file capabilities of `program` that are outside the bounding set of `process`. The
/// kernel refuses to execute the binary if there are any (capabilities(7), "Safety checking for
/// capability-dumb binaries").
#[must_use]
pub fn missing_file_capabilities(program: &File, process: &Process) -> Vec<String> {
    // `struct vfs_cap_data`: version and "effective" flag, then the low and high halves of the
    // permitted and inheritable sets.
    let mut words = [[0_u8; 4]; 6];
    let is_read =
        rustix::fs::fgetxattr(program, "security.capability", words.as_flattened_mut()).is_ok();
    let [flags, low, _, high, _, root] = words.map(u32::from_le_bytes).map(u64::from);
    let needed = if is_read && flags & 1 == 1 && root == 0 { high << 32 | low } else { 0 };
    let lacking =
        &caps::all() - &CapabilitySets::from_spec(process.capabilities().as_ref()).bounding;
    let missing = lacking.into_iter().filter(|capability| needed & capability.bitmask() != 0);
    let mut names: Vec<_> =
        missing.map(|capability| capability.to_string().replace("CAP_", "")).collect();
    names.sort();

    names
}

/// The five capability sets of a process (capabilities(7)).
#[derive(Debug, Default)]
pub(super) struct CapabilitySets {
    bounding: CapsHashSet,
    effective: CapsHashSet,
    permitted: CapsHashSet,
    inheritable: CapsHashSet,
    ambient: CapsHashSet,
}

impl CapabilitySets {
    /// Reads the capability sets from the OCI spec. All sets are empty if the spec has none.
    pub(super) fn from_spec(spec: Option<&LinuxCapabilities>) -> Self {
        let Some(spec) = spec else { return Self::default() };
        Self {
            bounding: capability_set(spec.bounding().as_ref()),
            effective: capability_set(spec.effective().as_ref()),
            permitted: capability_set(spec.permitted().as_ref()),
            inheritable: capability_set(spec.inheritable().as_ref()),
            ambient: capability_set(spec.ambient().as_ref()),
        }
    }

    /// Drops all capabilities not in `bounding` from the bounding set, including those that only a
    /// newer kernel knows.
    pub(super) fn drop_bounding(&self) -> io::Result<()> {
        for capability in caps::runtime::procfs_all_supported(None).unwrap_or_else(|_| caps::all())
        {
            if !self.bounding.contains(&capability) {
                caps::drop(None, CapSet::Bounding, capability).map_err(io::Error::other)?;
            }
        }
        Ok(())
    }

    /// Applies the effective, permitted, inheritable and ambient capability sets. Effective goes
    /// first, because it must stay a subset of permitted.
    pub(super) fn apply_non_bounding(&self) -> io::Result<()> {
        let effective: CapsHashSet =
            self.effective.intersection(&self.permitted).copied().collect();
        caps::set(None, CapSet::Effective, &effective).map_err(io::Error::other)?;
        caps::set(None, CapSet::Permitted, &self.permitted).map_err(io::Error::other)?;
        caps::set(None, CapSet::Inheritable, &self.inheritable).map_err(io::Error::other)?;
        caps::set(None, CapSet::Ambient, &self.ambient).map_err(io::Error::other)
    }
}

/// Applies an rlimit, capped at the current hard limit. Raising a hard limit requires
/// `CAP_SYS_RESOURCE` on the host, which host root may lack and a user namespace never has.
pub(super) fn apply_rlimit(limit: &PosixRlimit) -> Result<(), OsError> {
    let resource = resource(limit.typ());
    let hard = getrlimit(resource).map(|(_, ceiling)| limit.hard().min(ceiling));
    let set = hard.and_then(|hard| setrlimit(resource, limit.soft().min(hard), hard));
    set.context(format_args!("set rlimit {resource:?}"))
}

fn resource(name: PosixRlimitType) -> Resource {
    match name {
        PosixRlimitType::RlimitAs => Resource::RLIMIT_AS,
        PosixRlimitType::RlimitCore => Resource::RLIMIT_CORE,
        PosixRlimitType::RlimitCpu => Resource::RLIMIT_CPU,
        PosixRlimitType::RlimitData => Resource::RLIMIT_DATA,
        PosixRlimitType::RlimitFsize => Resource::RLIMIT_FSIZE,
        PosixRlimitType::RlimitLocks => Resource::RLIMIT_LOCKS,
        PosixRlimitType::RlimitMemlock => Resource::RLIMIT_MEMLOCK,
        PosixRlimitType::RlimitMsgqueue => Resource::RLIMIT_MSGQUEUE,
        PosixRlimitType::RlimitNice => Resource::RLIMIT_NICE,
        PosixRlimitType::RlimitNofile => Resource::RLIMIT_NOFILE,
        PosixRlimitType::RlimitNproc => Resource::RLIMIT_NPROC,
        PosixRlimitType::RlimitRss => Resource::RLIMIT_RSS,
        PosixRlimitType::RlimitRtprio => Resource::RLIMIT_RTPRIO,
        PosixRlimitType::RlimitRttime => Resource::RLIMIT_RTTIME,
        PosixRlimitType::RlimitSigpending => Resource::RLIMIT_SIGPENDING,
        PosixRlimitType::RlimitStack => Resource::RLIMIT_STACK,
    }
}
