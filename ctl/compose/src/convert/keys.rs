//! All keys of the Compose specification, and what becomes of them. `docs/compose.md` has the same lists.
//!
//! A key is *left out*, with a note, if programs do the same work without it. It is *refused* if they would lose data, a
//! protection, or something that they need.

use crate::node::{Node, Result, Value, meant};
use crate::report::Report;

/// The keys that are converted, or that mean nothing for what runs. `*` stands for each item, or for each name.
const TAKEN: &[(&str, &str)] = &[
    ("", "version name services networks volumes secrets configs"),
    ("networks.*", "name driver external internal attachable labels enable_ipv4"),
    ("volumes.*", "name driver external labels"),
    ("secrets.*", "name file environment external labels"),
    ("configs.*", "name file environment content external labels"),
    (
        "service",
        "attach blkio_config build cap_add cap_drop command configs container_name cpus depends_on deploy entrypoint env_file \
         environment expose extends external_links extra_hosts healthcheck hostname image ipc labels links mem_limit \
         mem_reservation network_mode networks pid pids_limit ports profiles pull_policy read_only restart scale secrets \
         security_opt shm_size stdin_open stop_grace_period stop_signal sysctls tmpfs tty ulimits user volumes \
         volumes_from working_dir",
    ),
    ("service.build", "context dockerfile dockerfile_inline args target"),
    ("service.configs.*", "source target uid gid mode"),
    ("service.secrets.*", "source target uid gid mode"),
    ("service.depends_on.*", "condition required"),
    ("service.env_file.*", "path required format"),
    ("service.healthcheck", "test disable interval timeout retries start_period start_interval"),
    ("service.networks.*", "aliases"),
    ("service.ports.*", "target published host_ip protocol name mode app_protocol"),
    ("service.blkio_config", "device_read_bps device_write_bps device_read_iops device_write_iops"),
    ("service.ulimits", "nofile"),
    ("service.ulimits.nofile", "soft hard"),
    ("service.volumes.*", "type source target read_only consistency bind volume tmpfs"),
    ("service.volumes.*.bind", "create_host_path selinux"),
    ("service.volumes.*.volume", "nocopy labels"),
    ("service.volumes.*.tmpfs", "size"),
    ("service.deploy", "mode replicas labels resources update_config restart_policy placement"),
    ("service.deploy.resources", "limits reservations"),
    ("service.deploy.resources.limits", "cpus memory pids"),
    ("service.deploy.resources.reservations", "cpus memory"),
    ("service.deploy.update_config", "parallelism delay monitor order failure_action"),
    ("service.deploy.restart_policy", "condition delay max_attempts"),
    ("service.deploy.placement", "constraints"),
];

/// Where keys stand, the keys, and the reason.
type Reasons = &'static [(&'static str, &'static str, &'static str)];

const LEFT_OUT: Reasons = &[
    (
        "networks.*",
        "ipam driver_opts enable_ipv6",
        "all tasks have IPv4 addresses of the cluster's one network",
    ),
    ("service", "logging", "Dray keeps the logs itself; read them with `clusterctl logs`"),
    ("service", "platform", "images are pulled for the processor of the nodes"),
    ("service", "dns dns_opt dns_search domainname", "tasks ask the resolvers of their node"),
    (
        "service",
        "develop annotations label_file pull_refresh_after isolation",
        "only Docker's own tools read it",
    ),
    (
        "service",
        "cpu_count cpu_percent cpu_period cpu_quota cpu_shares cpuset mem_swappiness memswap_limit \
         oom_kill_disable oom_score_adj storage_opt",
        "the limits that Dray has are `cpus`, `mem_limit`, `pids_limit` and `blkio_config`",
    ),
    ("service.blkio_config", "weight weight_device", "only rates can be limited"),
    (
        "service.ulimits",
        "as core cpu data fsize locks memlock msgqueue nice nproc rss rtprio rttime sigpending stack",
        "only `nofile` can be set",
    ),
    (
        "service.build",
        "cache_from cache_to extra_hosts isolation labels network no_cache platforms provenance pull sbom shm_size tags ulimits",
        "the image is built without it",
    ),
    ("service.depends_on.*", "restart", "a service isn't restarted when another one is updated"),
    (
        "service.networks.*",
        "driver_opts gw_priority interface_name priority",
        "a task has one network interface",
    ),
    ("service.volumes.*.tmpfs", "mode", "only the size of a tmpfs can be set"),
    ("service.deploy", "endpoint_mode", "a service's name means one address for all its tasks"),
    ("service.deploy", "rollback_config", "a rollback goes as `update_config` says"),
    ("service.deploy.update_config", "max_failure_ratio", "an update has failed when one task has"),
    ("service.deploy.restart_policy", "window", "each restart counts"),
    (
        "service.deploy.placement",
        "preferences max_replicas_per_node",
        "Dray spreads tasks over the nodes by itself",
    ),
];

const NO_DEVICES: &str = "containers get no devices of their node, because they couldn't move with them";
const OWN_ADDRESS: &str = "the cluster chooses addresses; reach the service by its name";
const NO_PLUGINS: &str = "Dray has neither Docker's API nor its plugins";

const REFUSED: Reasons = &[
    ("", "models", NO_PLUGINS),
    (
        "volumes.*",
        "driver_opts",
        "mount the file system on the nodes, and name its absolute path in the service",
    ),
    ("secrets.*", "driver driver_opts template_driver", NO_PLUGINS),
    ("configs.*", "template_driver", NO_PLUGINS),
    ("service", "privileged", "no container has power over its node; `cap_add` gives single capabilities"),
    ("service", "devices device_cgroup_rules gpus", NO_DEVICES),
    ("service", "cgroup cgroup_parent userns_mode uts", "each task has its own namespaces and cgroup"),
    ("service", "cpu_rt_period cpu_rt_runtime", "Dray has no real-time scheduling"),
    ("service", "credential_spec models provider runtime use_api_socket", NO_PLUGINS),
    ("service", "group_add", "write `user: UID:GID`, or add the user to the group in the image"),
    ("service", "mac_address", OWN_ADDRESS),
    ("service", "post_start pre_stop", "Dray has no hooks; run the command in the entrypoint"),
    (
        "service.build",
        "additional_contexts entitlements privileged secrets ssh",
        "build the image yourself, and name it with `image`",
    ),
    ("service.networks.*", "ipv4_address ipv6_address link_local_ips mac_address", OWN_ADDRESS),
    ("service.volumes.*", "image", "copy the files into the service's own image"),
    ("service.volumes.*.bind", "propagation recursive", "a container sees no further mounts of its node"),
    ("service.volumes.*.volume", "subpath", "a volume is mounted as a whole; use one for each directory"),
    ("service.deploy.resources.reservations", "devices generic_resources", NO_DEVICES),
];

/// Checks everything but the services.
pub(super) fn check_project(root: &Node, report: &mut Report) -> Result {
    check(root, "", report);
    for (section, usual) in [("networks", &["bridge", "overlay"][..]), ("volumes", &["local"])] {
        for driver in root.entries_at(section)?.iter().filter_map(|(_, definition)| definition.find("driver"))
        {
            if !usual.contains(&driver.text()?) {
                report.refuse(
                    driver,
                    format!("not supported: Dray has one kind of {section}; leave the driver out"),
                );
            }
        }
    }
    Ok(())
}

pub(super) fn check_service(service: &Node, report: &mut Report) {
    check(service, "service", report);
}

fn check(node: &Node, section: &str, report: &mut Report) {
    let each = format!("{section}.*");
    match (&node.value, taken(section)) {
        (Value::Plain(_) | Value::Text(_), _) if section.ends_with(".nofile") => {}
        (_, Some(taken)) => {
            for (key, value) in report.keep(node.entries()).unwrap_or_default() {
                if has(taken, key) {
                    check(value, format!("{section}.{key}").trim_start_matches('.'), report);
                } else if !key.starts_with("x-") {
                    judge(section, key, value, report);
                }
            }
        }
        (Value::List(items), None) => items.iter().for_each(|item| check(item, &each, report)),
        (Value::Map(entries), None) => entries.iter().for_each(|(_, value)| check(value, &each, report)),
        (Value::Null | Value::Plain(_) | Value::Text(_), None) => {}
    }
}

/// Reports a key that isn't converted.
fn judge(section: &str, key: &str, value: &Node, report: &mut Report) {
    let rows = |table: Reasons| table.iter().filter(move |(known, ..)| *known == section);
    let reason = |table| rows(table).find(|(_, keys, _)| has(keys, key)).map(|(.., reason)| reason);
    let asks_nothing = matches!(value.flag(), Ok(false)) || value.items().is_ok_and(<[Node]>::is_empty);
    match (reason(LEFT_OUT), reason(REFUSED)) {
        (None, None) => {
            let lists = taken(section)
                .into_iter()
                .chain(rows(LEFT_OUT).chain(rows(REFUSED)).map(|(_, keys, _)| *keys));
            report.refuse(value, format!("unknown key{}", meant(key, lists.flat_map(str::split_whitespace))));
        }
        _ if asks_nothing => {}
        (Some(reason), _) => report.note(value, format!("left out: {reason}")),
        (_, Some(reason)) => report.refuse(value, format!("not supported: {reason}")),
    }
}

fn taken(section: &str) -> Option<&'static str> {
    TAKEN.iter().find(|(known, _)| *known == section).map(|(_, keys)| *keys)
}

fn has(keys: &str, key: &str) -> bool {
    keys.split_whitespace().any(|known| known == key)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_page_lists_each_key_that_is_not_converted() {
        let page = include_str!("../../../../docs/compose.md");
        for (heading, table) in [("What is left out", LEFT_OUT), ("What is refused", REFUSED)] {
            let part = page.split("\n## ").find(|part| part.starts_with(heading)).unwrap();
            for key in table.iter().flat_map(|(_, keys, _)| keys.split_whitespace()) {
                assert!(part.contains(&format!("`{key}`")), "{heading}: {key}");
            }
        }
    }
}
