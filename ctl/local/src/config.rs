//! Renders the TOML configuration files of a local cluster's schedulers and node agents. Does no I/O.

use std::fmt::Write as _;
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::layout::{CLUSTER_CIDR, Layout, Member, RUN_DIR, Role};

/// The settings of a local cluster other than its size.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ClusterSettings {
    /// Entries for the `timing` section of the scheduler configuration.
    pub(crate) timing: Vec<(String, u64)>,
    /// Node labels, as node number, key and value.
    pub(crate) labels: Vec<(u8, String, String)>,
    /// Number of hollow (simulated) nodes.
    #[serde(default)]
    pub(crate) hollow: u32,
    /// Whether the cluster is cut off from external networks in both directions.
    #[serde(default)]
    pub(crate) is_isolated: bool,
    /// CPU capacity of each node.
    pub(crate) cpu: String,
    /// Memory capacity of each node.
    pub(crate) memory: String,
    /// Parent of the nodes' cgroups, as written in the node agents' configuration files.
    pub(crate) cgroup: String,
}

/// Renders the configuration file of the daemon on one member (simulated machine) of a local cluster, or
/// returns `None` if the member runs no daemon.
pub(crate) fn config(layout: &Layout, member: Member, choices: &ClusterSettings) -> Option<String> {
    match member.role {
        Role::Scheduler => Some(scheduler(layout, member, choices)),
        Role::Node => Some(agent(layout, member, choices)),
        Role::Client => (choices.hollow > 0).then(|| hollow(layout, choices.hollow)),
    }
}

/// Renders the configuration file of `dray-hollow`, which simulates `count` nodes for scalability tests.
fn hollow(layout: &Layout, count: u32) -> String {
    let mut text = String::new();
    line(&mut text, "schedulers", &schedulers(layout));
    line(&mut text, "authority", &path(&layout.dir.join("ca")));
    line(&mut text, "count", &count.to_string());
    text
}

fn schedulers(layout: &Layout) -> String {
    let listen = |number| quoted(&Member::scheduler(number).listen().to_string());
    format!("[{}]", (1..=layout.schedulers).map(listen).collect::<Vec<_>>().join(", "))
}

fn scheduler(layout: &Layout, member: Member, choices: &ClusterSettings) -> String {
    let mut text = format!(
        "id = {}\ndata_dir = {}\nlisten = {}\nunix_socket = {}\ncluster_cidr = {}\n\n[peers]\n",
        member.number,
        path(&layout.data_dir(member)),
        quoted(&member.listen().to_string()),
        path(&layout.socket(member)),
        quoted(CLUSTER_CIDR),
    );
    for number in 1..=layout.schedulers {
        let listen = Member::scheduler(number).listen().to_string();
        line(&mut text, &number.to_string(), &quoted(&listen));
    }
    tls(&mut text, layout, member);
    text.push_str("\n[timing]\n");
    for (key, value) in &choices.timing {
        line(&mut text, key, &value.to_string());
    }
    text
}

/// Returns the schedulers' `timing` settings for a new local cluster: the user's overrides, plus a longer
/// heartbeat interval if there are hollow (simulated) nodes. Otherwise thousands of heartbeats per second
/// would starve the schedulers of CPU.
pub(crate) fn timing(chosen: &[(String, u64)], hollow: u32) -> Vec<(String, u64)> {
    let has_own =
        chosen.iter().any(|(key, _)| ["heartbeat_ms", "lease_ms", "loss_ms"].contains(&key.as_str()));
    let slow = [("heartbeat_ms", 5_000), ("lease_ms", 30_000), ("loss_ms", 45_000)];
    let slow = slow.into_iter().filter(|_| hollow > 0 && !has_own);
    slow.map(|(key, value)| (key.to_owned(), value)).chain(chosen.iter().cloned()).collect()
}

fn agent(layout: &Layout, member: Member, choices: &ClusterSettings) -> String {
    let mut text = String::new();
    line(&mut text, "name", &quoted(&member.to_string()));
    line(&mut text, "data_dir", &path(&layout.data_dir(member)));
    line(&mut text, "run_dir", &quoted(RUN_DIR));
    line(&mut text, "listen", &quoted(&member.listen().to_string()));
    line(&mut text, "underlay_ip", &quoted(&member.underlay().to_string()));
    line(&mut text, "schedulers", &schedulers(layout));
    line(&mut text, "cgroup", &quoted(&format!("{}/{member}", choices.cgroup)));
    tls(&mut text, layout, member);
    text.push_str("\n[labels]\n");
    for (_, key, value) in choices.labels.iter().filter(|(node, _, _)| *node == member.number) {
        line(&mut text, &quoted(key), &quoted(value));
    }
    text.push_str("\n[capacity]\n");
    line(&mut text, "cpu", &quoted(&choices.cpu));
    line(&mut text, "memory", &quoted(&choices.memory));
    text
}

fn tls(text: &mut String, layout: &Layout, member: Member) {
    text.push_str("\n[tls]\n");
    for file in ["ca", "cert", "key"] {
        let at = layout.member_dir(member).join("tls").join(format!("{file}.pem"));
        line(text, file, &path(&at));
    }
}

fn line(text: &mut String, key: &str, value: &str) {
    // Writing to a string cannot fail.
    let _ = writeln!(text, "{key} = {value}");
}

fn path(path: &Path) -> String {
    quoted(&path.to_string_lossy())
}

/// Quotes a string for TOML. A JSON string is also a valid TOML basic string.
fn quoted(text: &str) -> String {
    serde_json::Value::from(text).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(member: Member, choices: &ClusterSettings) -> toml::Table {
        let layout = Layout { dir: "/tmp/a \"b\"".into(), schedulers: 3, nodes: 2 };
        config(&layout, member, choices).unwrap().parse().unwrap()
    }

    #[test]
    fn scheduler_config_lists_peers() {
        let choices =
            ClusterSettings { timing: vec![("tick_ms".to_owned(), 20)], ..ClusterSettings::default() };
        let table = parse(Member::scheduler(2), &choices);
        assert_eq!(table["id"].as_integer(), Some(2));
        assert_eq!(table["unix_socket"].as_str(), Some("/tmp/a \"b\"/scheduler-2/api.sock"));
        assert_eq!(table["peers"]["3"].as_str(), Some("10.77.0.3:7000"));
        assert_eq!(table["peers"].as_table().unwrap().len(), 3);
        assert_eq!(table["timing"]["tick_ms"].as_integer(), Some(20));
        assert_eq!(table["tls"]["key"].as_str(), Some("/tmp/a \"b\"/scheduler-2/tls/key.pem"));
    }

    #[test]
    fn agent_config_has_labels_and_capacity() {
        let label = |node: u8| (node, "example.com/zone".to_owned(), format!("z{node}"));
        let choices = ClusterSettings {
            labels: vec![label(1), label(2)],
            cpu: "2000m".to_owned(),
            memory: "4Gi".to_owned(),
            cgroup: "dray-local".to_owned(),
            ..ClusterSettings::default()
        };
        let table = parse(Member::node(2), &choices);
        assert_eq!(table["name"].as_str(), Some("node-2"));
        assert_eq!(table["schedulers"].as_array().unwrap().len(), 3);
        assert_eq!(table["cgroup"].as_str(), Some("dray-local/node-2"));
        assert_eq!(table["labels"].as_table().unwrap().len(), 1);
        assert_eq!(table["labels"]["example.com/zone"].as_str(), Some("z2"));
        assert_eq!(table["capacity"]["cpu"].as_str(), Some("2000m"));
    }
}
