//! Published ports, the names in network policies, and what the overlay asks of a node.

use dray_model::ids::{NodeName, TaskId, WorkloadName};
use dray_model::peer::Peer;
use dray_model::spec::{Template, WorkloadSpec};

use crate::refusal::Refusal;
use crate::state::{Claim, State};

/// Refuses `node` as a workload name, because in a network policy's `allowFrom` it means the nodes'
/// host processes.
pub(super) fn check_name(name: &WorkloadName) -> Result<(), Refusal> {
    if name.short() != Peer::NODES {
        return Ok(());
    }
    let problem =
        format!("{name} is reserved for the cluster's nodes in `allowFrom`; choose another name");
    Err(Refusal::invalid("metadata.name", problem))
}

/// Checks that a machine may become a node although it doesn't encrypt. `cause` says why it doesn't,
/// and what to do.
///
/// # Errors
/// Refuses a new node if all others encrypt.
pub fn check_may_join_unencrypted(
    state: &State,
    name: &NodeName,
    cause: &str,
) -> Result<(), Refusal> {
    let all_encrypt =
        state.nodes().values().all(|node| !node.info.capabilities.public_key.is_empty());
    if state.nodes().is_empty() || !all_encrypt || state.node(name).is_some() {
        return Ok(());
    }

    let problem = format!(
        "{name} can't join, because this cluster encrypts the traffic between its tasks, and the \
         network could read and forge that of {name}: {cause}"
    );
    Err(Refusal::invalid("encryption", problem))
}

/// Keeps new tasks from the addresses whose IDs belong to a user of any node, because a task may
/// migrate to each.
pub(super) fn avoid_host_users(state: &mut State) {
    let reported =
        state.nodes().values().flat_map(|node| &node.info.capabilities.host_user_addresses);
    let reported = reported.copied().collect();
    state.addresses_mut().avoid(reported);
}

/// Stops `template` from publishing the ports that a workload other than `name` publishes now, and
/// emits a warning event. This is for an old template that a rollback or a checkpoint brings back,
/// so that a conflict over a port doesn't make that operation fail.
pub(super) fn unpublish_taken_ports(
    state: &mut State,
    name: &WorkloadName,
    template: &mut Template,
) {
    let mut taken = Vec::new();
    for port in template.containers.iter_mut().flat_map(|container| &mut container.ports) {
        if let Some(number) = port.publish
            && state.rival_claimant(&Claim::Port(port.protocol, number), name.as_str()).is_some()
        {
            port.publish = None;
            taken.push(number);
        }
    }

    if !taken.is_empty() {
        state.warn(
            name,
            "PortsTaken",
            format!("not publishing the ports {taken:?}, which other workloads have"),
        );
    }
}

/// Returns a warning if a new workload's DNS name shadows a task of another workload.
pub(super) fn shadowing_warning(state: &State, name: &WorkloadName) -> Option<String> {
    let task: TaskId = name.as_str().parse().ok()?;
    state.task(&task)?;
    Some(format!(
        "the DNS name {name} now resolves to this workload instead of the task of workload {}",
        task.workload
    ))
}

/// Returns a warning if `allowFrom` lists workloads that don't exist.
pub(super) fn unknown_peers_warning(
    state: &State,
    name: &WorkloadName,
    spec: &WorkloadSpec,
) -> Option<String> {
    let allowed = spec.allow_from.iter().flatten().filter_map(|peer| peer.workload(name));
    let unknown = allowed.filter(|allowed| allowed != name && !state.expects_workload(allowed));
    let unknown: Vec<String> = unknown.map(String::from).collect();
    (!unknown.is_empty())
        .then(|| format!("allowFrom: workload {} does not exist yet", unknown.join(", ")))
}

#[cfg(test)]
mod tests {
    use dray_model::address::OffsetRange;

    use crate::command::Op;
    use crate::testing::{cluster, node_info, place_task, run, workload_spec};
    use crate::version::ClusterVersion;

    #[test]
    fn new_task_avoids_the_users_of_every_node() {
        let mut state = cluster(2);
        let mut info = node_info(2, 1024);
        info.capabilities.host_user_addresses = vec![OffsetRange { first: 1, last: 66 }];
        let register = Op::RegisterNode { name: "node-2".parse().unwrap(), info: info.into() };
        assert_eq!(register.min_version(), ClusterVersion::V2);
        run(&mut state, register).unwrap();

        let (task, _) = place_task(&mut state, "web-0", workload_spec());
        assert_eq!(state.cidr().index(state.task(&task).unwrap().ip), Some(67));
    }

    #[test]
    fn new_node_of_an_encrypted_cluster_must_encrypt() {
        let mut state = cluster(1);
        let mut register = |number, key: &str| {
            let mut info = node_info(number, 1024);
            info.capabilities.public_key = key.into();
            let name = format!("node-{number}").parse().unwrap();
            run(&mut state, Op::RegisterNode { name, info: info.into() }).map(drop)
        };
        register(1, "one").unwrap();

        let refusal = register(2, "").unwrap_err().to_string();
        assert!(
            refusal.contains("node-2 can't join") && refusal.contains("wireguard"),
            "{refusal}"
        );
        register(2, "two").unwrap();
        register(2, "").expect("an admin may turn encryption off, one node after the other");
    }
}
