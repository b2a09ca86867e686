//! Looks what this node lacks for a task that is to come here.

use crate::instance::dump_room;
use crate::machine::Machine;
use anyhow::{Context as _, Result};
use container_checkpoint::preflight::{Blocker, Needs, Offer};
use dray_model::node::is_older;

/// Reads what a task needs, as the source has written it. Returns that, and what this node lacks of it.
pub(crate) fn unmet(machine: &Machine, needs: &[u8]) -> Result<(Needs, Vec<Blocker>)> {
    let needs: Needs = serde_json::from_slice(needs).context("understand what the task needs")?;
    let mut offer = Offer::here(&needs, &machine.config.data_dir, dump_room(machine)?)?;
    offer.disk_bytes = offer.disk_bytes.saturating_sub(machine.bounds.reserve.bytes);
    let mut unmet = needs.unmet(&offer);
    unmet.extend(older_criu(&machine.about.capabilities.criu, needs.criu.clone()));
    Ok((needs, unmet))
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
