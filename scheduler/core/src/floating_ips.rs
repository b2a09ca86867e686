//! Chooses floating IPs for tasks, and checks pools and requests.
//!
//! A task gets its address when it is placed, and keeps it until it is placed with another or is
//! removed. Both need a task that no node may run anymore, so **an address is never given away
//! while a node may still answer for it**.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use dray_model::Ipv4Net;
use dray_model::floating_ip::{FloatingIp, FloatingIpRequest};
use dray_model::ids::{TaskId, WorkloadName};
use dray_model::object::ip_pool::IpPoolSpec;
use dray_model::spec::WorkloadSpec;

use crate::refusal::Refusal;
use crate::state::State;

const FIELD: &str = "spec.floatingIP";

/// Returns the task that has each floating IP.
pub fn holders(state: &State) -> BTreeMap<Ipv4Addr, &TaskId> {
    state.tasks().values().filter_map(|task| Some((task.floating_ip?.address, &task.id))).collect()
}

/// Chooses the floating IP with which a task starts, preferring the one that it has or had. Those
/// that other tasks have given up come last.
///
/// # Errors
/// Why the task can't have one now.
pub(crate) fn choose(
    state: &State,
    task: &TaskId,
    spec: &WorkloadSpec,
) -> Result<Option<FloatingIp>, String> {
    let Some(request) = &spec.floating_ip else { return Ok(None) };
    let candidates = candidate_addresses(state, &task.workload, request)?;
    let holders = holders(state);
    if let Some(held) = candidates.iter().find(|ip| holders.get(&ip.address) == Some(&task)) {
        return Ok(Some(*held));
    }

    let mut free = candidates.iter().filter(|ip| !holders.contains_key(&ip.address)).peekable();
    // Stay in the network of the first free address, because the candidates are ordered so that
    // networks with a schedulable node come first.
    let network = free.peek().map(|ip| ip.network);
    let best = free
        .filter(|ip| Some(ip.network) == network)
        .min_by_key(|ip| address_rank(state, task, ip.address));

    match (best, request) {
        (Some(ip), _) => Ok(Some(*ip)),
        (None, FloatingIpRequest::Address(address)) => {
            Err(format!("{address} is still in use by another task"))
        }
        (None, FloatingIpRequest::Auto | FloatingIpRequest::Pool(_)) => {
            Err("all addresses are in use".into())
        }
    }
}

/// How much a task prefers a free address; the best sorts first. The numbers are positions in the
/// list of released addresses.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum AddressRank {
    FormerlyOwn(usize),
    Unused,
    ReleasedByOther(usize),
}

fn address_rank(state: &State, task: &TaskId, address: Ipv4Addr) -> AddressRank {
    for (position, (released, holder)) in state.tables().released_floating_ips.iter().enumerate() {
        if *released == address {
            return if holder == task {
                AddressRank::FormerlyOwn(position)
            } else {
                AddressRank::ReleasedByOther(position)
            };
        }
    }
    AddressRank::Unused
}

/// Refuses a workload whose tasks couldn't all get a floating IP.
pub(crate) fn check_request(
    state: &State,
    name: &WorkloadName,
    spec: &WorkloadSpec,
) -> Result<(), Refusal> {
    let Some(request) = &spec.floating_ip else { return Ok(()) };
    let candidates = candidate_addresses(state, name, request)
        .map_err(|problem| Refusal::invalid(FIELD, problem))?;

    // The workload's own tasks may keep their addresses, so only those of others are taken.
    let mut taken = holders(state);
    taken.retain(|_, task| task.workload != *name);

    // A request for a specific address has only that one candidate.
    if let FloatingIpRequest::Address(address) = request
        && let Some(task) = candidates.first().and_then(|ip| taken.get(&ip.address))
    {
        return Err(Refusal::invalid(FIELD, format!("{address} is in use by task {task}")));
    }

    let free = candidates.iter().filter(|ip| !taken.contains_key(&ip.address)).count();
    if free < spec.replicas as usize {
        let problem = format!(
            "too few free addresses (needs {}, {free} free); see `clusterctl get ippools`",
            spec.replicas
        );
        return Err(Refusal::invalid(FIELD, problem));
    }

    Ok(())
}

/// Returns a warning if a floating IP would accept no connection.
pub(crate) fn warning(spec: &WorkloadSpec) -> Option<String> {
    let is_closed = spec.floating_ip.is_some()
        && spec.template.containers.iter().all(|container| container.ports.is_empty());
    is_closed.then(|| {
        "floatingIP: no container declares `ports`, so the address accepts no connections".into()
    })
}

/// Returns the addresses that satisfy a request and that no other workload asks for by name. Those
/// of pools with a schedulable node come first.
pub(crate) fn candidate_addresses(
    state: &State,
    workload: &WorkloadName,
    request: &FloatingIpRequest,
) -> Result<Vec<FloatingIp>, String> {
    let mut pools = requested_pools(state, request)?;
    pools.retain(|pool| pool.allows(workload.namespace()));
    if pools.is_empty() {
        return Err(format!("the IpPool's `namespaces` don't include {}", workload.namespace()));
    }
    pools.sort_by_cached_key(|pool| !has_schedulable_node(state, pool));

    let claimed_by_others: BTreeMap<_, _> =
        state.claimed_addresses().filter(|(_, other)| *other != workload).collect();
    let addresses = pools
        .iter()
        .flat_map(|pool| pool.hosts().map(|address| FloatingIp { address, network: pool.network }));

    match request {
        FloatingIpRequest::Auto | FloatingIpRequest::Pool(_) => {
            Ok(addresses.filter(|ip| !claimed_by_others.contains_key(&ip.address)).collect())
        }
        FloatingIpRequest::Address(wanted) => match claimed_by_others.get(wanted) {
            Some(other) => Err(format!("{wanted} is in use by workload {other}")),
            None => Ok(addresses.filter(|ip| ip.address == *wanted).collect()),
        },
    }
}

/// Returns the pools that match a request, or an error for the user if there are none.
fn requested_pools<'a>(
    state: &'a State,
    request: &FloatingIpRequest,
) -> Result<Vec<&'a IpPoolSpec>, String> {
    let mut pools = Vec::new();
    for (name, pool) in state.ip_pools() {
        let matches = match request {
            FloatingIpRequest::Auto => true,
            FloatingIpRequest::Pool(wanted) => wanted == name,
            FloatingIpRequest::Address(address) => pool.contains(*address),
        };
        if matches {
            pools.push(pool);
        }
    }
    if !pools.is_empty() {
        return Ok(pools);
    }

    Err(match request {
        FloatingIpRequest::Auto => "the cluster has no IpPool; see docs/floating-ips.md".into(),
        FloatingIpRequest::Pool(pool) => {
            format!("IpPool {pool} not found; see `clusterctl get ippools`")
        }
        FloatingIpRequest::Address(address) => {
            format!("{address} is in no IpPool; see `clusterctl get ippools`")
        }
    })
}

fn has_schedulable_node(state: &State, pool: &IpPoolSpec) -> bool {
    state
        .nodes()
        .values()
        .any(|node| node.is_schedulable() && node.info.capabilities.is_on(pool.network))
}

/// Refuses a pool that overlaps other addresses of the cluster, or whose network no node is on.
pub(crate) fn check_pool(state: &State, name: &str, pool: &IpPoolSpec) -> Result<(), Refusal> {
    if let Some(problem) = overlap(state, name, pool) {
        return Err(Refusal::invalid("spec.addresses", problem));
    }

    let is_on_network =
        state.nodes().values().any(|node| node.info.capabilities.is_on(pool.network));
    if is_on_network || state.nodes().is_empty() {
        return Ok(());
    }

    let known = state.nodes().values().flat_map(|node| &node.info.capabilities.addresses);
    let known: BTreeSet<String> = known.map(|address| address.trunc().to_string()).collect();
    let known = known.into_iter().take(5).collect::<Vec<_>>().join(", ");
    Err(Refusal::invalid(
        "spec.network",
        format!("no node is on {}; the nodes' networks are {known}", pool.network),
    ))
}

/// Describes the first of the cluster's other addresses that a pool overlaps.
fn overlap(state: &State, name: &str, pool: &IpPoolSpec) -> Option<String> {
    for (whose, range) in [("tasks'", state.cidr()), ("service IPs'", state.cidr().services())] {
        if pool.overlaps(Ipv4Net::from(range).into()) {
            return Some(format!("overlaps the {whose} range {range}"));
        }
    }

    for (other, spec) in state.ip_pools() {
        if other != name && spec.addresses.iter().any(|range| pool.overlaps(*range)) {
            return Some(format!("overlaps IpPool {other}"));
        }
    }

    for node in state.nodes().values() {
        if let Some(address) = node.info.addresses().find(|address| pool.contains(*address)) {
            return Some(format!("contains {address}, the address of {}", node.name));
        }
    }

    for (id, member) in state.members().current() {
        if let IpAddr::V4(address) = member.address.ip()
            && pool.contains(address)
        {
            return Some(format!("contains {address}, the address of scheduler {id}"));
        }
    }

    None
}

/// Refuses to change or delete a pool in a way that takes an address from a task or a workload.
/// `new` is `None` for a deletion.
pub(crate) fn check_keeps_addresses(
    state: &State,
    old: &IpPoolSpec,
    new: Option<&IpPoolSpec>,
) -> Result<(), Refusal> {
    let held = holders(state).into_iter().map(|(address, task)| (address, &task.workload));

    for (address, user) in held.chain(state.claimed_addresses()) {
        if !old.contains(address) {
            continue;
        }

        let is_kept = new.is_some_and(|new| {
            new.contains(address) && new.network == old.network && new.allows(user.namespace())
        });
        if !is_kept {
            let problem =
                format!("{address} is in use by workload {user}; change its `floatingIP` first");
            return Err(Refusal::invalid("spec.addresses", problem));
        }
    }

    Ok(())
}

#[cfg(test)]
mod tests {
    use dray_model::object::ip_pool::AddressRange;
    use dray_model::object::{ObjectDefinition, ObjectSpec};

    use super::*;
    use crate::Op;
    use crate::testing::{node_info, run, workload_spec};

    #[test]
    fn auto_prefers_a_pool_with_a_schedulable_node() {
        let mut state = State::new("10.88.0.0/16".parse().unwrap());
        for net in [1, 2] {
            let mut info = node_info(net, 1024);
            let address = Ipv4Addr::new(192, 168, net, 50);
            let own: Ipv4Net = format!("192.168.{net}.1/24").parse().unwrap();
            info.capabilities.addresses = vec![own];

            let name = format!("node-{net}").parse().unwrap();
            run(&mut state, Op::RegisterNode { name, info: info.into() }).unwrap();
            let addresses = vec![AddressRange { first: address, last: address }];
            let pool = IpPoolSpec { network: own.trunc(), addresses, ..Default::default() };

            let pool = ObjectDefinition {
                name: format!("pool-{net}"),
                labels: [].into(),
                spec: ObjectSpec::IpPool(pool),
            };
            run(&mut state, Op::PutObject(pool.into())).unwrap();
        }

        let spec = WorkloadSpec { floating_ip: Some(FloatingIpRequest::Auto), ..workload_spec() };
        let net = |state: &State| {
            choose(state, &"web-0".parse().unwrap(), &spec).unwrap().unwrap().address.octets()[2]
        };
        assert_eq!(net(&state), 1);
        run(&mut state, Op::Drain { node: "node-1".parse().unwrap() }).unwrap();

        assert_eq!(net(&state), 2);
    }
}
