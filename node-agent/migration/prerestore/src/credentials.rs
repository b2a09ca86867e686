//! Users, groups and capabilities (credentials(7), capabilities(7)).
//!
//! The *copy* is the container's processes as they are built on the target. Its threads run the
//! system calls that are appended to a [`Script`], and have all capabilities inside the container
//! until their last batch of calls. What a thread keeps then is limited by the target's own
//! sandbox, whatever the source says.

use std::fs::Metadata;
use std::os::unix::fs::MetadataExt;

use dray_inspect::spec::RestoreSecurityContext;
use dray_process::kernel::{KernelStruct, read_kernel};
use serde::{Deserialize, Serialize};

use crate::container::SourceSpec;
use crate::error::{Error, Result, require};
use crate::script::{Script, call};

const CAP_SETPCAP: u64 = 1 << 8;
const MODE_BITS: u32 = 0o7777;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Credentials {
    /// Real, effective, saved and for files.
    users: [u32; 4],
    groups: [u32; 4],
    supplementary_groups: Vec<u32>,
    secure_bits: u32,
    effective: u64,
    permitted: u64,
    inheritable: u64,
    bounding: u64,
    ambient: u64,
}

/// The effective IDs, which some objects remember of their creator.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Identity {
    user: u32,
    group: u32,
    supplementary_groups: Vec<u32>,
}

/// The owner and permissions of a kernel object.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Owner {
    pub(crate) user: u32,
    pub(crate) group: u32,
    pub(crate) mode: u32,
}

/// Puts the blank init, and so all that it creates, into the sandbox.
pub(crate) fn confine(sandbox: &RestoreSecurityContext, last_capability: u32, script: &mut Script) {
    for capability in
        capabilities_in(!sandbox.capabilities).take_while(|one| *one <= last_capability)
    {
        call!(script, prctl(libc::PR_CAPBSET_DROP, capability));
    }
    if sandbox.no_new_privileges {
        call!(script, prctl(libc::PR_SET_NO_NEW_PRIVS, 1));
    }
    call!(script, prctl(libc::PR_SET_SECUREBITS, libc::SECBIT_NO_SETUID_FIXUP));
}

impl Identity {
    pub(crate) const ROOT: Self = Self::new(0, 0);

    pub(crate) const fn new(user: u32, group: u32) -> Self {
        Self { user, group, supplementary_groups: Vec::new() }
    }

    pub(crate) fn read(cred: &KernelStruct, spec: &SourceSpec) -> Result<Self> {
        let Credentials { users, groups, supplementary_groups, .. } =
            Credentials::read(cred, spec)?;
        Ok(Self { user: users[1], group: groups[1], supplementary_groups })
    }

    /// Leaves the thread its capabilities, with which it can become [`Self::ROOT`] again.
    pub(crate) fn assume(&self, script: &mut Script) {
        set_groups(&self.supplementary_groups, script);
        call!(script, setresgid(-1, self.group, -1));
        call!(script, setresuid(-1, self.user, -1));
    }
}

impl Credentials {
    /// Reads a `struct cred`, with its IDs as the container sees them.
    pub(crate) fn read(cred: &KernelStruct, spec: &SourceSpec) -> Result<Self> {
        let id = |member| spec.read_id_in_container(cred, member);

        let group_info = cred.follow("group_info", "group_info")?;
        let gids_address = group_info.address_of("gid")?;
        let gid_count = usize::from(group_info.get::<u16>("ngroups")?);
        let gid_bytes = read_kernel(gids_address, gid_count * size_of::<u32>())?;
        let (host_gids, _) = gid_bytes.as_chunks::<4>();
        let supplementary =
            host_gids.iter().map(|gid| spec.id_in_container(u32::from_ne_bytes(*gid)));

        Ok(Self {
            users: [id("uid")?, id("euid")?, id("suid")?, id("fsuid")?],
            groups: [id("gid")?, id("egid")?, id("sgid")?, id("fsgid")?],
            supplementary_groups: supplementary.collect::<Result<_>>()?,
            secure_bits: cred.get("securebits")?,
            effective: cred.get("cap_effective")?,
            permitted: cred.get("cap_permitted")?,
            inheritable: cred.get("cap_inheritable")?,
            bounding: cred.get("cap_bset")?,
            ambient: cred.get("cap_ambient")?,
        })
    }

    /// Appends the system calls that give these credentials to the thread that `script` has
    /// selected. Fails if they include a capability that the target's `sandbox` doesn't allow.
    pub(crate) fn restore(
        &self,
        sandbox: &RestoreSecurityContext,
        script: &mut Script,
    ) -> Result<()> {
        let requested =
            self.effective | self.permitted | self.inheritable | self.bounding | self.ambient;
        require(requested & !sandbox.capabilities == 0, Error::Invalid("set of capabilities"))?;

        // Change the IDs first, which needs capabilities. The thread keeps those, because it runs
        // with `SECBIT_NO_SETUID_FIXUP`.
        self.restore_ids(script);

        // Set the inheritable set now, because only an inheritable capability can be made ambient.
        // Keep `CAP_SETPCAP` until the final `set_capabilities`, because changing the bounding set
        // and the secure bits needs it.
        if self.inheritable != 0 {
            let effective = CAP_SETPCAP;
            let permitted = self.permitted | CAP_SETPCAP;
            set_capabilities([effective, permitted, self.inheritable], script);
        }
        for capability in capabilities_in(self.ambient) {
            call!(script, prctl(libc::PR_CAP_AMBIENT, libc::PR_CAP_AMBIENT_RAISE, capability));
        }
        for capability in capabilities_in(sandbox.capabilities & !self.bounding) {
            call!(script, prctl(libc::PR_CAPBSET_DROP, capability));
        }
        call!(script, prctl(libc::PR_SET_SECUREBITS, self.secure_bits));
        set_capabilities([self.effective, self.permitted, self.inheritable], script);
        Ok(())
    }

    /// Leaves the thread its capabilities.
    pub(crate) fn restore_ids(&self, script: &mut Script) {
        let Self { users, groups, supplementary_groups, .. } = self;
        set_groups(supplementary_groups, script);
        call!(script, setresgid(groups[0], groups[1], groups[2]));
        call!(script, setresuid(users[0], users[1], users[2]));

        if [users[3], groups[3]] != [users[1], groups[1]] {
            call!(script, setfsgid(groups[3]));
            call!(script, setfsuid(users[3]));
        }
    }
}

impl Owner {
    pub(crate) fn of(file: &Metadata, spec: &SourceSpec) -> Result<Self> {
        Ok(Self {
            user: spec.id_in_container(file.uid())?,
            group: spec.id_in_container(file.gid())?,
            mode: file.mode() & MODE_BITS,
        })
    }

    pub(crate) fn of_inode(inode: &KernelStruct, spec: &SourceSpec) -> Result<Self> {
        let mode = inode.get::<u32>("i_mode")? & MODE_BITS;
        Ok(Self {
            user: spec.read_id_in_container(inode, "i_uid")?,
            group: spec.read_id_in_container(inode, "i_gid")?,
            mode,
        })
    }

    pub(crate) fn restore(self, fd: i32, script: &mut Script) {
        call!(script, fchown(fd, self.user, self.group));
        call!(script, fchmod(fd, self.mode & MODE_BITS));
    }
}

fn set_groups(groups: &[u32], script: &mut Script) {
    let list: Vec<u8> = groups.iter().flat_map(|id| id.to_ne_bytes()).collect();
    call!(script, setgroups(groups.len(), &list[..]));
}

/// Sets the effective, permitted and inheritable set. capset(2) takes all low halves first.
fn set_capabilities(sets: [u64; 3], script: &mut Script) {
    const VERSION_3: u32 = 0x2008_0522;

    let sets = sets.map(u64::to_le_bytes);
    let halves: Vec<_> =
        sets.iter().map(|set| &set[..4]).chain(sets.iter().map(|set| &set[4..])).collect();
    call!(script, capset([VERSION_3, 0], &halves.concat()[..]));
}

fn capabilities_in(set: u64) -> impl Iterator<Item = u32> {
    (0..u64::BITS).filter(move |bit| set >> bit & 1 == 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn source_cannot_add_a_capability() {
        let sandbox =
            RestoreSecurityContext { capabilities: 0b01, ..RestoreSecurityContext::default() };
        let is_accepted = |[effective, permitted, inheritable, bounding, ambient]: [u64; 5]| {
            let credentials = Credentials {
                users: [0; 4],
                groups: [0; 4],
                supplementary_groups: Vec::new(),
                secure_bits: 0,
                effective,
                permitted,
                inheritable,
                bounding,
                ambient,
            };

            credentials.restore(&sandbox, &mut Script::default()).is_ok()
        };

        assert!(is_accepted([0b01; 5]));
        for set in 0..5 {
            let mut sets = [0b01; 5];
            sets[set] = 0b11;
            assert!(!is_accepted(sets), "{sets:?}");
        }
    }
}
