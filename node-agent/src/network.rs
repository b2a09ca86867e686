//! Keeps this node's network in step with the cluster.
//!
//! - [`catalog`]: this node's copy of the workload catalog
//! - [`endpoints`]: resolves the IP addresses that local containers contact to the nodes that host
//!   them
//! - [`dns`]: the DNS server for containers
//! - [`policy`]: programs the kernel's firewall, service IPs and published ports
//! - [`deregistration`]: takes a task out of service on all nodes before it is signaled
//! - [`floating_ips`]: routes floating IPs, and answers ARP for them

pub(crate) mod catalog;
pub(crate) mod deregistration;
pub(crate) mod dns;
pub(crate) mod endpoints;
pub(crate) mod floating_ips;
pub(crate) mod policy;
