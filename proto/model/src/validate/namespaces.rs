//! Validates a namespace's quota, policy and default limits.

use super::{Violations, check_quantities, is_label_key};
use crate::ids::is_label;
use crate::namespace::NamespaceSpec;
use crate::policy::ANY;

pub(crate) fn check_namespace_spec(found: &mut Violations<'_>, spec: &NamespaceSpec) {
    check_quantities(&mut found.within("defaultLimits"), spec.default_limits);

    for name in spec.quota.counted_resources.keys() {
        found.check(
            is_label_key(name),
            "quota.countedResources",
            format_args!("invalid name {name:?}"),
        );
    }

    for taint in &spec.policy.tolerations {
        found.check(
            taint == ANY || is_label_key(taint),
            "policy.tolerations",
            format_args!("invalid taint {taint:?}"),
        );
    }

    for domain in &spec.policy.domains {
        let problem = format_args!(
            "invalid domain {domain:?}: write one such as example.com, which includes all names \
             below it"
        );
        found.check(domain == ANY || domain.split('.').all(is_label), "policy.domains", problem);
    }

    for path in &spec.policy.writable_host_paths {
        found.check_mount_path("policy.writableHostPaths", path);
    }
}
