//! Renders the TOML configuration files of a local cluster's schedulers and node agents. Does no
//! I/O.

use std::fmt::Display;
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
    /// Whether migrations copy files and volumes instead of handing their mounts over.
    #[serde(default)]
    pub(crate) copies_files: bool,
    /// CPU capacity of each node.
    pub(crate) cpu: String,
    /// Memory capacity of each node.
    pub(crate) memory: String,
    /// Parent of the nodes' cgroups, as written in the node agents' configuration files.
    pub(crate) cgroup: String,
}

/// Renders the configuration file of the daemon on one member (simulated machine) of a local
/// cluster, or returns `None` if the member runs no daemon.
pub(crate) fn config(
    layout: &Layout,
    member: Member,
    settings: &ClusterSettings,
    clusterctl: &Path,
) -> Option<String> {
    match member.role {
        Role::Scheduler => Some(scheduler(layout, member, settings)),
        Role::Node => Some(agent(layout, member, settings, clusterctl)),
        Role::Client => (settings.hollow > 0).then(|| hollow(layout, settings.hollow)),
    }
}

/// Renders the configuration file of `dray-hollow`, which simulates `count` nodes for scalability
/// tests.
fn hollow(layout: &Layout, count: u32) -> String {
    let schedulers = schedulers(layout);
    let key_file = quoted_path(&layout.cluster_key());
    format!("schedulers = {schedulers}\nkey_file = {key_file}\ncount = {count}\n")
}

fn schedulers(layout: &Layout) -> String {
    let listen = |number| quoted(Member::scheduler(number).listen());
    format!("[{}]", (1..=layout.schedulers).map(listen).collect::<Vec<_>>().join(", "))
}

fn scheduler(layout: &Layout, member: Member, settings: &ClusterSettings) -> String {
    let top = toml_lines([
        ("id", member.number.to_string()),
        ("key_file", quoted_path(&layout.key_file(member))),
        ("data_dir", quoted_path(&layout.data_dir(member))),
        ("listen", quoted(member.listen())),
        ("unix_socket", quoted_path(&layout.socket(member))),
        ("cluster_cidr", quoted(CLUSTER_CIDR)),
        ("backup_dirs", format!("[{}]", quoted_path(&layout.dir.join("backups")))),
    ]);
    format!("{top}\n[timing]\n{}", toml_lines(settings.timing.clone()))
}

/// Returns the schedulers' `timing` settings for a new local cluster: the user's overrides, plus a
/// longer heartbeat interval if there are hollow (simulated) nodes. Otherwise thousands of
/// heartbeats per second would starve the schedulers of CPU.
pub(crate) fn timing(chosen: &[(String, u64)], hollow: u32) -> Vec<(String, u64)> {
    let has_own = chosen
        .iter()
        .any(|(key, _)| ["heartbeat_ms", "lease_ms", "loss_ms"].contains(&key.as_str()));
    let slow = [("heartbeat_ms", 5_000), ("lease_ms", 30_000), ("loss_ms", 45_000)];

    let mut timing = Vec::new();
    if hollow > 0 && !has_own {
        timing.extend(slow.map(|(key, value)| (key.to_owned(), value)));
    }
    timing.extend_from_slice(chosen);
    timing
}

/// Renders the configuration file of the node agent on `member`.
fn agent(layout: &Layout, member: Member, settings: &ClusterSettings, clusterctl: &Path) -> String {
    let top_level = toml_lines([
        ("name", quoted(member)),
        ("data_dir", quoted_path(&layout.data_dir(member))),
        ("run_dir", quoted(RUN_DIR)),
        ("boot_id_file", quoted(crate::layout::BOOT_ID_FILE)),
        ("hand_over_mounts", (!settings.copies_files).to_string()),
        ("listen", quoted(member.listen())),
        ("underlay_ip", quoted(member.underlay())),
        ("schedulers", schedulers(layout)),
        ("cgroup", quoted(format!("{}/{member}", settings.cgroup))),
    ]);

    let own_labels = settings.labels.iter().filter(|(node, _, _)| *node == member.number);
    let labels = toml_lines(own_labels.map(|(_, key, value)| (quoted(key), quoted(value))));
    let capacity =
        toml_lines([("cpu", quoted(&settings.cpu)), ("memory", quoted(&settings.memory))]);

    let maintenance = maintenance(layout, member, clusterctl);
    let tls = tls(layout, member);

    format!(
        "{top_level}\n[maintenance]\n{maintenance}\n[tls]\n{tls}\n[labels]\n{labels}\n[capacity]\n\
         {capacity}"
    )
}

/// Renders the `maintenance` section of a node agent's configuration. The default commands would
/// upgrade and reboot the host, so they are replaced.
fn maintenance(layout: &Layout, member: Member, clusterctl: &Path) -> String {
    let shell_quote =
        |path: &Path| shlex::try_quote(&path.to_string_lossy()).unwrap_or_default().into_owned();

    // The reboot command drains the node first, as `dray-drain.service` does on a real machine.
    let agent = clusterctl.with_file_name("dray-node-agent");
    let drain =
        format!("{} --config {} --drain", shell_quote(&agent), shell_quote(&layout.config(member)));
    let reboot = format!(
        "{} local --dir {} reboot {member}",
        shell_quote(clusterctl),
        shell_quote(&layout.dir)
    );

    toml_lines([
        ("reboot_command", quoted(format!("{drain}; {reboot}"))),
        ("upgrade_command", quoted("echo a local node has no packages of its own")),
        ("allow_commands", true.to_string()),
    ])
}

fn tls(layout: &Layout, member: Member) -> String {
    let dir = layout.member_dir(member).join("tls");
    toml_lines(
        ["ca", "cert", "key"].map(|name| (name, quoted_path(&dir.join(format!("{name}.pem"))))),
    )
}

/// Renders the `key = value` lines of a TOML table.
fn toml_lines(pairs: impl IntoIterator<Item = (impl Display, impl Display)>) -> String {
    pairs.into_iter().map(|(key, value)| format!("{key} = {value}\n")).collect()
}

fn quoted_path(path: &Path) -> String {
    quoted(path.display())
}

/// Quotes a string for TOML. A JSON string is also a valid TOML basic string.
fn quoted(text: impl Display) -> String {
    serde_json::Value::from(text.to_string()).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(member: Member, settings: &ClusterSettings) -> toml::Table {
        let layout =
            Layout { dir: "/tmp/a \"b\"".into(), schedulers: 3, nodes: 2, colocated: false };
        config(&layout, member, settings, Path::new("clusterctl")).unwrap().parse().unwrap()
    }

    #[test]
    fn scheduler_config_has_address_and_timing() {
        let settings = ClusterSettings {
            timing: vec![("tick_ms".to_owned(), 20)],
            ..ClusterSettings::default()
        };
        let table = parse(Member::scheduler(2), &settings);
        assert_eq!(table["unix_socket"].as_str(), Some("/tmp/a \"b\"/scheduler-2/api.sock"));
        assert_eq!(table["listen"].as_str(), Some("10.77.0.2:7000"));
        assert_eq!(table["timing"]["tick_ms"].as_integer(), Some(20));
        assert_eq!(table["key_file"].as_str(), Some("/tmp/a \"b\"/scheduler-2/cluster.key"));
    }

    #[test]
    fn agent_config_has_labels_and_capacity() {
        let label = |node: u8| (node, "example.com/zone".to_owned(), format!("z{node}"));
        let settings = ClusterSettings {
            labels: vec![label(1), label(2)],
            cpu: "2000m".to_owned(),
            memory: "4Gi".to_owned(),
            cgroup: "dray-local".to_owned(),
            ..ClusterSettings::default()
        };
        let table = parse(Member::node(2), &settings);
        assert_eq!(table["name"].as_str(), Some("node-2"));
        assert_eq!(table["schedulers"].as_array().unwrap().len(), 3);
        assert_eq!(table["cgroup"].as_str(), Some("dray-local/node-2"));

        let reboot = table["maintenance"]["reboot_command"].as_str().unwrap();
        assert!(
            reboot.ends_with(r#" --drain; clusterctl local --dir '/tmp/a "b"' reboot node-2"#),
            "{reboot}"
        );
        assert_eq!(table["labels"].as_table().unwrap().len(), 1);
        assert_eq!(table["labels"]["example.com/zone"].as_str(), Some("z2"));

        assert_eq!(table["capacity"]["cpu"].as_str(), Some("2000m"));
    }
}
