//! Computes a machine's configuration files from the existing ones, the cluster's settings and the
//! flags. Does no I/O.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::str::FromStr;

use anyhow::{Context as _, Result, ensure};
use dray_model::NodeName;
use dray_model::installed::{AGENT_PORT, SCHEDULER_PORT};
use dray_model::node::COMMON_SETTINGS;
use toml::{Table, Value};

/// The cgroup that `dray-containers.service` delegates.
const CGROUP: &str = "/system.slice/dray-containers.service";

/// The flags of the commands that configure a machine.
#[derive(Debug, Clone, Default, PartialEq, clap::Args)]
pub(crate) struct Settings {
    /// Name of the node (default: the machine's host name)
    #[arg(long, value_name = "NAME")]
    pub(crate) name: Option<NodeName>,
    /// IP address at which the other machines reach this one (default: detected)
    #[arg(long, value_name = "IP")]
    pub(crate) address: Option<Ipv4Addr>,
    /// A key of node-agent.toml, e.g. capacity.memory=8Gi; can be repeated
    #[arg(long, value_name = "KEY=VALUE")]
    node_setting: Vec<Setting>,
    /// A key of scheduler.toml, e.g. cluster_cidr=10.64.0.0/16; can be repeated
    #[arg(long, value_name = "KEY=VALUE")]
    scheduler_setting: Vec<Setting>,
}

/// A line of TOML. A string needs no quotes.
#[derive(Debug, Clone, PartialEq)]
struct Setting {
    text: String,
    table: Table,
}

impl FromStr for Setting {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Setting> {
        let (key, value) = text.split_once('=').context("must be KEY=VALUE")?;
        let table = text.parse().or_else(|_| format!("{key}={}", Value::from(value)).parse());
        Ok(Setting { text: text.into(), table: table.ok().context("the key isn't valid TOML")? })
    }
}

impl Settings {
    /// Returns the flags that give another `clusterctl` these settings.
    pub(crate) fn to_flags(&self) -> Vec<String> {
        let name = self.name.iter().map(|name| format!("--name={name}"));
        let address = self.address.iter().map(|address| format!("--address={address}"));
        let node = self.node_setting.iter().map(|one| format!("--node-setting={}", one.text));
        let scheduler =
            self.scheduler_setting.iter().map(|one| format!("--scheduler-setting={}", one.text));
        name.chain(address).chain(node).chain(scheduler).collect()
    }

    /// Returns `node-agent.toml`, based on the existing file `old`, if any. `address` replaces an
    /// existing one only if `--address` was given.
    pub(super) fn node(
        &self,
        old: Option<&Table>,
        name: &NodeName,
        address: Ipv4Addr,
        schedulers: &[String],
    ) -> Result<Table> {
        if let Some(old_name) = old.and_then(|old| old.get("name")?.as_str()) {
            ensure!(
                old_name == name.as_str(),
                "this machine is node {old_name}; to rename it, remove it and add it again"
            );
        }

        let mut table = old.cloned().unwrap_or_default();
        table.insert("name".into(), name.as_str().into());
        table.insert("schedulers".into(), schedulers.to_vec().into());
        table.entry("cgroup").or_insert(CGROUP.into());

        if old.is_none() || self.address.is_some() {
            table.insert("underlay_ip".into(), address.to_string().into());
            listen_on(&mut table, address, AGENT_PORT);
        }

        for setting in self.node_setting.iter() {
            merge(&mut table, &setting.table);
        }

        Ok(table)
    }

    /// Returns `scheduler.toml`. `base` is the existing file, or the ID and the cluster's settings.
    pub(super) fn scheduler(&self, mut base: Table, address: Ipv4Addr) -> Table {
        if !base.contains_key("listen") || self.address.is_some() {
            listen_on(&mut base, address, SCHEDULER_PORT);
        }
        for one in self.scheduler_setting.iter() {
            merge(&mut base, &one.table);
        }
        base
    }
}

/// Adds the settings that all nodes have in common to a new node's own.
pub(super) fn inherit(common: &BTreeMap<String, u32>, own: &Table) -> Result<Table> {
    let mut table = Table::new();
    for (key, value) in COMMON_SETTINGS.iter().filter_map(|key| common.get_key_value(*key)) {
        merge(&mut table, &format!("{key} = {value}").parse()?);
    }
    merge(&mut table, own);
    Ok(table)
}

/// Returns the address at which others reach a daemon.
pub(crate) fn advertised(config: &Table) -> Option<SocketAddr> {
    config.get("advertise").or(config.get("listen"))?.as_str()?.parse().ok()
}

fn listen_on(config: &mut Table, address: Ipv4Addr, default_port: u16) {
    let port = advertised(config).map_or(default_port, |old| old.port());
    config.insert("listen".into(), format!("{address}:{port}").into());
}

fn merge(into: &mut Table, from: &Table) {
    for (key, value) in from {
        match (into.get_mut(key), value) {
            (Some(Value::Table(old)), Value::Table(new)) => merge(old, new),
            _ => drop(into.insert(key.clone(), value.clone())),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn existing_settings_are_kept() {
        let old: Table =
            "name = 'a'\nlisten = '10.0.0.1:7'\nopen_nodes = true\n[capacity]\npids = 9"
                .parse()
                .unwrap();
        let node_setting =
            ["capacity.memory=4Gi", "first_id=65536"].map(|text| text.parse().unwrap()).into();
        let settings = Settings { node_setting, ..Settings::default() };

        let name = "a".parse().unwrap();
        let other = Ipv4Addr::new(10, 0, 0, 2);
        let new = settings.node(Some(&old), &name, other, &[]).unwrap();
        assert_eq!(new["capacity"].to_string(), "{ memory = \"4Gi\", pids = 9 }");
        assert_eq!((&new["first_id"], &new["open_nodes"]), (&65536.into(), &true.into()));
        assert_eq!(new["listen"], old["listen"]);

        let moved = Settings { address: Some(other), ..settings };
        assert_eq!(
            moved.node(Some(&old), &name, other, &[]).unwrap()["listen"],
            "10.0.0.2:7".into()
        );

        assert!(moved.node(Some(&old), &"b".parse().unwrap(), other, &[]).is_err());
    }

    #[test]
    fn new_node_inherits_only_the_common_settings() {
        let common = ["first_id", "vxlan.port", "capacity.pids"].map(|key| (key.into(), 7)).into();
        let config = inherit(&common, &"first_id = 1".parse().unwrap()).unwrap();
        assert_eq!(config, "first_id = 1\nvxlan.port = 7".parse().unwrap());
    }
}
