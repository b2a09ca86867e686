//! Raises the cluster's level once everybody knows the next one.
//!
//! Only the leader does that. It asks all schedulers what they know, and knows from their sessions what the agents do. A
//! scheduler that doesn't answer, or a node that is there and hasn't attached again, holds the level back.

use crate::cluster::{Cluster, holds_back};
use crate::contacts::Contacts;
use scheduler_core::{Command, Level, Op, State};
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// The pause between two looks at who knows what.
const PAUSE: Duration = Duration::from_secs(1);
/// The pause between two looks at who knows what, as long as a new cluster has no nodes. Its first nodes wait for the level.
const FIRST_PAUSE: Duration = Duration::from_millis(20);
/// How long a new cluster's first nodes wait for its level. Then a scheduler that is missing holds them up no longer.
const FIRST_LEVEL: Duration = Duration::from_secs(2);

/// What an agent must know of its protocol once the cluster is at a level.
pub fn agent_protocol(level: Level) -> u32 {
    match level {
        level if level >= Level::SECRETS => 4,
        level if level >= Level::VOLUMES => 3,
        level if level >= Level::COUNCIL => 2,
        _ => 1,
    }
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
        sleep(if cluster.handle().view(is_new) { FIRST_PAUSE } else { PAUSE }).await;
    }
}

/// Waits until a new cluster has its level: if its nodes came first, all of them would have to attach before it could be raised, and
/// meanwhile each would be told of all others.
pub async fn first_level(cluster: &Cluster) {
    let level = async {
        while cluster.handle().view(is_new) {
            sleep(FIRST_PAUSE).await;
        }
    };
    // Without it they begin at the lowest.
    let _ = timeout(FIRST_LEVEL, level).await;
}

fn is_new(state: &State) -> bool {
    state.nodes().is_empty() && state.level() < Level::LATEST
}

/// The next level, if everybody knows it.
async fn next_level(cluster: &Cluster, contacts: &Contacts) -> Option<Level> {
    let next = cluster.handle().view(State::level).next();
    let protocol = agent_protocol(next);
    let is_known_here = next <= Level::LATEST && protocol <= dray_proto::AGENT_PROTOCOL;
    if !is_known_here || !cluster.handle().view(|state| contacts.all_know(state, protocol)) {
        return None;
    }
    let schedulers = cluster.statuses().await;
    schedulers.iter().all(|one| holds_back(one, next).is_none()).then_some(next)
}
