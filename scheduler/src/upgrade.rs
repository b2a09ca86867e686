//! Raises the cluster's level once everybody knows the next one.
//!
//! Only the leader does that. It asks all schedulers what they know, and knows from their sessions what the agents do. A
//! scheduler that doesn't answer, or a node that is there and hasn't attached again, holds the level back.

use crate::cluster::{Cluster, holds_back};
use crate::contacts::Contacts;
use dray_model::NodeName;
use dray_proto::status::with_reason;
use scheduler_core::{Command, Level, Op, State};
use std::ops::RangeInclusive;
use std::time::Duration;
use tokio::time::sleep;
use tonic::{Code, Status};

/// The pause between two looks at who knows what.
const PAUSE: Duration = Duration::from_secs(1);

/// The versions of the agent protocol that an agent speaks.
pub type Protocols = RangeInclusive<u32>;

/// The version of the agent protocol that a cluster speaks at a level. The two numbers rise together.
fn agent_protocol(level: Level) -> u32 {
    level.number()
}

/// Checks that an agent speaks the cluster's version of the agent protocol.
///
/// # Errors
/// The agent is too old or too new. The message names both versions.
pub fn check_agent(node: &NodeName, speaks: &Protocols, level: Level) -> Result<(), Status> {
    let needed = agent_protocol(level);
    let (reason, age, nearest) = match needed {
        _ if speaks.contains(&needed) => return Ok(()),
        _ if needed > *speaks.end() => ("AgentTooOld", "old", speaks.end()),
        _ => ("AgentTooNew", "new", speaks.start()),
    };
    let message = format!(
        "the agent of {node} is too {age} for this cluster: it speaks version {nearest} of the agent protocol, and the \
         cluster speaks version {needed}; install the release that the schedulers run. Its containers keep running"
    );
    Err(with_reason(Code::FailedPrecondition, reason, message))
}

/// Raises the level whenever this scheduler leads and all are ready for it; ends with the replica.
pub async fn run(cluster: Cluster, contacts: Contacts) {
    let mut standing = cluster.handle().subscribe_standing();
    while standing.wait_for(|standing| standing.leads).await.is_ok() {
        if let Some(to) = next_level(&cluster, &contacts).await {
            match cluster.propose_here(Command::new(0, Op::RaiseLevel { to })).await {
                Ok(applied) if applied.result.is_ok() => {
                    tracing::info!(level = %to, "the cluster's level is raised")
                }
                // Something has changed since: the next look decides anew.
                Ok(_) | Err(_) => {}
            }
        }
        sleep(PAUSE).await;
    }
}

/// The next level, if everybody knows it.
async fn next_level(cluster: &Cluster, contacts: &Contacts) -> Option<Level> {
    let next = cluster.handle().view(State::level).next();
    let protocol = agent_protocol(next);
    let is_known_here = holds_back(&cluster.status_here(), next).is_none();
    if !is_known_here || !cluster.handle().view(|state| contacts.all_know(state, protocol)) {
        return None;
    }
    let schedulers = cluster.statuses().await;
    schedulers.iter().all(|one| holds_back(one, next).is_none()).then_some(next)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_agent_of_another_version_is_refused_with_both_versions() {
        let check = |speaks, level| {
            let checked = check_agent(&"node-1".parse().unwrap(), &speaks, level);
            checked.err().map(|refused| refused.message().to_owned()).unwrap_or_default()
        };
        assert_eq!(
            check(1..=1, Level::FIRST) + &check(1..=2, Level::FIRST) + &check(1..=2, Level::TEST_NEXT),
            ""
        );
        let old = check(1..=1, Level::TEST_NEXT);
        assert!(
            old.contains("too old") && old.contains("version 1 of") && old.contains("version 2;"),
            "{old}"
        );
        let new = check(2..=3, Level::FIRST);
        assert!(
            new.contains("too new") && new.contains("version 2 of") && new.contains("version 1;"),
            "{new}"
        );
    }
}
