//! Every key of the Compose specification and how it is handled. `docs/compose.md` has the same
//! lists.
//!
//! A key is *ignored*, with a warning, if applications behave the same without it. It is *rejected*
//! if they would lose data, a security protection or a required feature.

use crate::node::{Node, Result, Value, suggestion};
use crate::report::Diagnostics;

/// Compose keys that are converted to manifest fields or have no runtime effect, by section. `*`
/// matches any list item or name.
const SUPPORTED: &[(&str, &str)] = &[
    ("", "version name services networks volumes secrets configs"),
    ("networks.*", "name driver external internal attachable labels enable_ipv4"),
    ("volumes.*", "name driver external labels"),
    ("secrets.*", "name file environment external labels"),
    ("configs.*", "name file environment content external labels"),
    (
        "service",
        "attach blkio_config build cap_add cap_drop command configs container_name cpus \
         depends_on deploy entrypoint env_file environment expose extends external_links \
         extra_hosts healthcheck hostname image init ipc labels links mem_limit mem_reservation \
         network_mode networks pid pids_limit ports post_start pre_stop profiles pull_policy \
         read_only restart scale secrets security_opt shm_size stdin_open stop_grace_period \
         stop_signal sysctls tmpfs tty ulimits user volumes volumes_from working_dir",
    ),
    ("service.build", "context dockerfile dockerfile_inline args target"),
    ("service.configs.*", "source target uid gid mode"),
    ("service.secrets.*", "source target uid gid mode"),
    ("service.depends_on.*", "condition required"),
    ("service.env_file.*", "path required format"),
    ("service.healthcheck", "test disable interval timeout retries start_period start_interval"),
    ("service.networks.*", "aliases"),
    ("service.post_start.*", "command"),
    ("service.pre_stop.*", "command"),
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

/// A table of ignored or rejected Compose keys. Each row has the section, the space-separated keys,
/// and the reason shown to the user.
type Reasons = &'static [(&'static str, &'static str, &'static str)];

const IGNORED: Reasons = &[
    (
        "networks.*",
        "ipam driver_opts enable_ipv6",
        "all tasks get IPv4 addresses from the single cluster network",
    ),
    ("service", "logging", "Dray stores container logs itself; view them with `clusterctl logs`"),
    ("service", "platform", "images are pulled for the nodes' CPU architecture"),
    ("service", "dns dns_opt dns_search domainname", "tasks use their node's DNS resolvers"),
    (
        "service",
        "develop annotations label_file pull_refresh_after isolation",
        "used only by Docker's own tools",
    ),
    (
        "service",
        "cpu_count cpu_percent cpu_period cpu_quota cpu_shares cpuset mem_swappiness \
         memswap_limit oom_kill_disable oom_score_adj storage_opt",
        "the supported limits are `cpus`, `mem_limit`, `pids_limit` and `blkio_config`",
    ),
    ("service.blkio_config", "weight weight_device", "only I/O rate limits are supported"),
    (
        "service.ulimits",
        "as core cpu data fsize locks memlock msgqueue nice nproc rss rtprio rttime sigpending \
         stack",
        "only `nofile` can be set",
    ),
    (
        "service.build",
        "cache_from cache_to extra_hosts isolation labels network no_cache platforms provenance \
         pull sbom shm_size tags ulimits",
        "the image is built without this option",
    ),
    ("service.depends_on.*", "restart", "a service is not restarted when a dependency is updated"),
    (
        "service.networks.*",
        "driver_opts gw_priority interface_name priority",
        "a task has one network interface",
    ),
    ("service.volumes.*.tmpfs", "mode", "only the size of a tmpfs can be set"),
    (
        "service.deploy",
        "endpoint_mode",
        "a service name resolves to one service IP for all its tasks",
    ),
    ("service.deploy", "rollback_config", "rollbacks use `update_config`"),
    (
        "service.deploy.update_config",
        "max_failure_ratio",
        "an update fails as soon as one task fails",
    ),
    ("service.deploy.restart_policy", "window", "every restart counts toward `max_attempts`"),
    (
        "service.deploy.placement",
        "preferences max_replicas_per_node",
        "Dray spreads tasks across nodes automatically",
    ),
];

const AS_CONTAINER: &str = "a hook has the user, directory and environment of its container";
const NO_DEVICES: &str = "host devices cannot be migrated with a container";
const NO_STATIC_ADDRESSES: &str =
    "addresses are assigned by the cluster; connect to the service by name";
const NO_PLUGINS: &str = "Dray has no Docker API or Docker plugins";

const REFUSED: Reasons = &[
    ("", "models", NO_PLUGINS),
    (
        "volumes.*",
        "driver_opts",
        "mount the file system on the nodes and bind-mount its absolute path in the service",
    ),
    ("secrets.*", "driver driver_opts template_driver", NO_PLUGINS),
    ("configs.*", "template_driver", NO_PLUGINS),
    (
        "service",
        "privileged",
        "containers cannot be privileged; add single capabilities with `cap_add`",
    ),
    ("service", "devices device_cgroup_rules gpus", NO_DEVICES),
    (
        "service",
        "cgroup cgroup_parent userns_mode uts",
        "each task has its own namespaces and cgroup",
    ),
    ("service", "cpu_rt_period cpu_rt_runtime", "Dray has no real-time scheduling"),
    ("service", "credential_spec models provider runtime use_api_socket", NO_PLUGINS),
    ("service", "group_add", "set `user: UID:GID`, or add the user to the group in the image"),
    ("service", "mac_address", NO_STATIC_ADDRESSES),
    ("service.post_start.*", "user privileged working_dir environment", AS_CONTAINER),
    ("service.pre_stop.*", "user privileged working_dir environment", AS_CONTAINER),
    (
        "service.build",
        "additional_contexts entitlements privileged secrets ssh",
        "build the image separately and reference it with `image`",
    ),
    (
        "service.networks.*",
        "ipv4_address ipv6_address link_local_ips mac_address",
        NO_STATIC_ADDRESSES,
    ),
    ("service.volumes.*", "image", "copy the files into the service's own image"),
    (
        "service.volumes.*.bind",
        "propagation recursive",
        "host submounts are not visible in containers",
    ),
    (
        "service.volumes.*.volume",
        "subpath",
        "a volume is mounted as a whole; use one for each directory",
    ),
    ("service.deploy.resources.reservations", "devices generic_resources", NO_DEVICES),
];

/// Validates the keys of every top-level section of a Compose file except `services`.
pub(super) fn check_project(root: &Node, report: &mut Diagnostics) -> Result {
    check(root, "", report);
    for (section, usual) in [("networks", &["bridge", "overlay"][..]), ("volumes", &["local"])] {
        for driver in
            root.entries_at(section)?.iter().filter_map(|(_, definition)| definition.find("driver"))
        {
            if !usual.contains(&driver.text()?) {
                report.error(
                    driver,
                    format!("not supported: custom drivers for {section}; remove `driver`"),
                );
            }
        }
    }

    Ok(())
}

pub(super) fn check_service(service: &Node, report: &mut Diagnostics) {
    check(service, "service", report);
}

fn check(node: &Node, section: &str, report: &mut Diagnostics) {
    let each = format!("{section}.*");
    match (&node.value, supported_keys(section)) {
        (Value::Plain(_) | Value::Text(_), _) if section.ends_with(".nofile") => {}
        (_, Some(taken)) => {
            for (key, value) in report.ok_or_record(node.entries()).unwrap_or_default() {
                if has(taken, key) {
                    check(value, format!("{section}.{key}").trim_start_matches('.'), report);
                } else if !key.starts_with("x-") {
                    report_unconverted(section, key, value, report);
                }
            }
        }
        (Value::List(items), None) => {
            for item in items {
                check(item, &each, report);
            }
        }
        (Value::Map(entries), None) => {
            for (_, value) in entries {
                check(value, &each, report);
            }
        }
        (Value::Missing | Value::Null | Value::Plain(_) | Value::Text(_), None) => {}
    }
}

/// Reports a Compose key that has no manifest equivalent as ignored, unsupported or unknown.
fn report_unconverted(section: &str, key: &str, value: &Node, report: &mut Diagnostics) {
    let rows = |table: Reasons| table.iter().filter(move |(known, ..)| *known == section);
    let reason = |table| rows(table).find(|(_, keys, _)| has(keys, key)).map(|(.., reason)| reason);
    let asks_nothing =
        matches!(value.flag(), Ok(false)) || value.items().is_ok_and(<[Node]>::is_empty);
    match (reason(IGNORED), reason(REFUSED)) {
        (None, None) => {
            let lists = supported_keys(section)
                .into_iter()
                .chain(rows(IGNORED).chain(rows(REFUSED)).map(|(_, keys, _)| *keys));
            report.error(
                value,
                format!("unknown key{}", suggestion(key, lists.flat_map(str::split_whitespace))),
            );
        }
        _ if asks_nothing => {}
        (Some(reason), _) => report.warn(value, format!("ignored: {reason}")),
        (_, Some(reason)) => report.error(value, format!("not supported: {reason}")),
    }
}

fn supported_keys(section: &str) -> Option<&'static str> {
    SUPPORTED.iter().find(|(known, _)| *known == section).map(|(_, keys)| *keys)
}

fn has(keys: &str, key: &str) -> bool {
    keys.split_whitespace().any(|known| known == key)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn docs_list_every_unconverted_key() {
        let page = include_str!("../../../../docs/compose.md");
        for (heading, table) in [("Ignored keys", IGNORED), ("Unsupported keys", REFUSED)] {
            let part = page.split("\n## ").find(|part| part.starts_with(heading)).unwrap();
            for key in table.iter().flat_map(|(_, keys, _)| keys.split_whitespace()) {
                assert!(part.contains(&format!("`{key}`")), "{heading}: {key}");
            }
        }
    }
}
