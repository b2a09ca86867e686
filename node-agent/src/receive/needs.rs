//! Checks whether this node meets the requirements of an incoming task.

use crate::instance::{Demand, dump_room};
use crate::machine::Machine;
use anyhow::{Context as _, Result};
use container_checkpoint::preflight::{Blocker, Needs, Offer, Resource};
use dray_model::node::is_older;
use std::fmt;

/// Why this node can't accept a task.
pub(crate) enum Lack {
    /// The node lacks a feature or resource.
    Need(Blocker),
    /// A container has written more than this node's limit, and would be killed after the migration.
    Files { written_bytes: u64, allowed_bytes: u64 },
}

impl fmt::Display for Lack {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Lack::Need(need @ Blocker::Room { of: Resource::Disk, .. }) => {
                write!(f, "{need} (excluding the space reserved by `limits.disk_reserve`)")
            }
            Lack::Need(need) => write!(f, "{need}"),
            Lack::Files { written_bytes, allowed_bytes } => write!(
                f,
                "the task has written {} MiB outside its volumes, but the target allows {} MiB \
                 (`limits.container_files`): choose another target, or raise that limit",
                written_bytes.div_ceil(1 << 20),
                allowed_bytes >> 20
            ),
        }
    }
}

/// Parses a task's requirements as serialized by the source. Returns them along with those that this node
/// doesn't meet.
pub(crate) fn unmet(machine: &Machine, needs: &[u8]) -> Result<(Needs, Vec<Lack>)> {
    let Demand { needs, written_bytes } =
        serde_json::from_slice(needs).context("failed to parse the task's requirements")?;
    let mut offer = Offer::here(&needs, &machine.config.data_dir, dump_room(machine)?)?;
    offer.disk_bytes = offer.disk_bytes.saturating_sub(machine.bounds.reserve.bytes);
    let mut unmet = needs.unmet(&offer);
    unmet.extend(older_criu(&machine.about.capabilities.criu, needs.criu.clone()));
    let allowed_bytes = machine.bounds.container_files_bytes;
    let files = (written_bytes > allowed_bytes).then_some(Lack::Files { written_bytes, allowed_bytes });
    Ok((needs, unmet.into_iter().map(Lack::Need).chain(files).collect()))
}

/// Returns a blocker if this node's CRIU is older than the source's. The scheduler applies the same rule when
/// it picks a target.
fn older_criu(here: &str, source: String) -> Option<Blocker> {
    is_older(here, &source).then(|| Blocker::OlderCriu { source, target: here.to_owned() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_older_criu_is_in_the_way() {
        let says = |here, source: &str| older_criu(here, source.into()).map(|blocker| blocker.to_string());
        assert_eq!(says("4.2", "4.2.1"), None);
        assert!(
            says("4.1.1", "4.2")
                .is_some_and(|says| says.contains("CRIU 4.1.1 is older than the source's 4.2"))
        );
    }
}
