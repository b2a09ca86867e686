//! Looks what this node lacks for a task that is to come here.

use crate::instance::{Demand, dump_room};
use crate::machine::Machine;
use anyhow::{Context as _, Result};
use container_checkpoint::preflight::{Blocker, Needs, Offer, Resource};
use dray_model::node::is_older;
use std::fmt;

/// Why this node can't take a task.
pub(crate) enum Lack {
    /// The machine doesn't have something.
    Need(Blocker),
    /// A container would be killed here for what it has written.
    Files { written_bytes: u64, allowed_bytes: u64 },
}

impl fmt::Display for Lack {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Lack::Need(need @ Blocker::Room { of: Resource::Disk, .. }) => {
                write!(f, "{need} (only what is free beyond `limits.disk_reserve` counts)")
            }
            Lack::Need(need) => write!(f, "{need}"),
            Lack::Files { written_bytes, allowed_bytes } => write!(
                f,
                "it has written {} MiB outside of its volumes, and the target allows {} MiB \
                 (`limits.container_files`): choose another target, or raise that limit",
                written_bytes.div_ceil(1 << 20),
                allowed_bytes >> 20
            ),
        }
    }
}

/// Reads what a task needs, as the source has written it. Returns that, and what this node lacks of it.
pub(crate) fn unmet(machine: &Machine, needs: &[u8]) -> Result<(Needs, Vec<Lack>)> {
    let Demand { needs, written_bytes } =
        serde_json::from_slice(needs).context("understand what the task needs")?;
    let mut offer = Offer::here(&needs, &machine.config.data_dir, dump_room(machine)?)?;
    offer.disk_bytes = offer.disk_bytes.saturating_sub(machine.bounds.reserve.bytes);
    let mut unmet = needs.unmet(&offer);
    unmet.extend(older_criu(&machine.about.capabilities.criu, needs.criu.clone()));
    let allowed_bytes = machine.bounds.container_files_bytes;
    let files = (written_bytes > allowed_bytes).then_some(Lack::Files { written_bytes, allowed_bytes });
    Ok((needs, unmet.into_iter().map(Lack::Need).chain(files).collect()))
}

/// This node's CRIU must not be older than the source's. The scheduler has the same rule when it chooses a target.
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
