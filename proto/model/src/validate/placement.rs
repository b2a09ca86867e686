//! Validates a workload's placement rules and autoscaling settings. Problems that depend on the
//! cluster's current nodes are not checked here; the scheduler warns about them instead.

use std::time::Duration;

use super::{DAY, REPLICAS_MAX, Violations, is_label_key};
use crate::placement::{Affinity, Autoscaling};
use crate::selector::{Selector, contradiction};
use crate::spec::{Template, WorkloadKind, WorkloadSpec};

/// Maximum number of placement rules of one kind. Each rule is evaluated against every node. A
/// person writes fewer.
const RULES_MAX: usize = 16;
/// Maximum length of a node label selector, in bytes. Fits a dozen long labels, and bounds the work
/// per node.
const SELECTOR_BYTES_MAX: usize = 1024;

/// Checks the placement rules, lease and autoscaling settings of the workload `name`.
pub(super) fn check_placement(found: &mut Violations<'_>, name: &str, spec: &WorkloadSpec) {
    let template = &spec.template;
    check_affinity(&mut found.within("template.affinity"), name, &template.affinity);
    check_rule_counts_and_label_keys(&mut found.within("template"), template);

    // Skip oversized lists and selectors: they are rejected anyway, and would be slow to compare.
    let required =
        template.affinity.nodes.iter().take(RULES_MAX).filter_map(|rule| rule.require.as_ref());
    let required: Vec<_> = required.filter(|selector| is_short(selector)).collect();
    if let Some(key) = contradiction(&template.node_selector, &required) {
        let problem = format_args!(
            "no value of the label {key} satisfies both `nodeSelector` and every `require`"
        );
        found.add("template.affinity.nodes", problem);
    }

    if spec.kind == WorkloadKind::Daemon {
        let problem =
            "a daemon runs one task on each eligible node, so only node label rules are allowed";
        found.check(!template.affinity.names_workloads(), "template.affinity", problem);
        found.check(template.topology_spread.is_empty(), "template.topologySpread", problem);
    }

    found.check_duration("lease", spec.lease.unwrap_or_default(), Duration::ZERO..=DAY);
    if let Some(autoscaling) = &spec.autoscaling {
        found.check(
            spec.kind == WorkloadKind::Service,
            "autoscaling",
            "is only allowed for `type: service`",
        );
        check_autoscaling(&mut found.within("autoscaling"), autoscaling);
    }
}

fn check_affinity(found: &mut Violations<'_>, name: &str, affinity: &Affinity) {
    for (i, rule) in affinity.nodes.iter().enumerate() {
        let field = format!("nodes[{i}]");
        let has_one = rule.require.is_some() != rule.prefer.is_some();
        found.check(has_one, &field, "must have exactly one of `require` and `prefer`");
        let fits = rule.require.iter().chain(&rule.prefer).all(is_short);
        found.check(fits, &field, format_args!("is longer than {SELECTOR_BYTES_MAX} bytes"));
    }

    for partner in &affinity.with {
        found.check(
            !affinity.away_from.contains(partner),
            "with",
            format_args!("{partner} is also in `awayFrom`"),
        );
        let problem = format_args!("{partner} is this workload: list only other workloads");
        found.check(partner.as_str() != name, "with", problem);
    }
}

fn is_short(selector: &Selector) -> bool {
    selector.to_string().len() <= SELECTOR_BYTES_MAX
}

/// Limits the number of each kind of placement rule, and checks that the label keys in them are
/// valid and unique.
fn check_rule_counts_and_label_keys(found: &mut Violations<'_>, template: &Template) {
    let keys: [(&str, Vec<&String>); 3] = [
        ("topologySpread", template.topology_spread.iter().map(|spread| &spread.key).collect()),
        ("tolerations", template.tolerations.iter().collect()),
        ("countedResources", template.counted_resources.keys().collect()),
    ];

    let too_many = format_args!("has more than {RULES_MAX} entries");
    for (field, keys) in &keys {
        found.check(keys.len() <= RULES_MAX, field, too_many);
    }
    let Affinity { nodes, with, away_from } = &template.affinity;
    found.check(nodes.len() + with.len() + away_from.len() <= RULES_MAX, "affinity", too_many);

    for (field, keys) in &keys {
        for (i, key) in keys.iter().enumerate().take(RULES_MAX) {
            let problem =
                format_args!("invalid name {key:?}: use a label key such as `gpu` or `zone`");
            found.check(is_label_key(key), field, problem);
            found.check(!keys[..i].contains(key), field, format_args!("{key:?} is listed twice"));
        }
    }
}

fn check_autoscaling(found: &mut Violations<'_>, autoscaling: &Autoscaling) {
    let Autoscaling { min_replicas, max_replicas, target_cpu, scale_down_delay } = *autoscaling;
    let problem = "must be at least 1: without a task there is no usage to scale on";
    found.check(min_replicas >= 1, "minReplicas", problem);

    let problem = format_args!("{min_replicas} exceeds maxReplicas ({max_replicas})");
    found.check(min_replicas <= max_replicas, "minReplicas", problem);
    let problem = format_args!("{max_replicas} exceeds the maximum of {REPLICAS_MAX}");
    found.check(max_replicas <= REPLICAS_MAX, "maxReplicas", problem);

    let problem = "must be greater than 0: set the target CPU usage per task, such as 500m";
    found.check(target_cpu.0 > 0, "targetCpu", problem);
    found.check_duration("scaleDownDelay", scale_down_delay, Duration::ZERO..=DAY);
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use crate::validate::violations;

    fn check(spec: &Value, template: &Value, expected: &str) {
        let mut whole = json!({"kind": "service", "replicas": 1, "template": {"containers": [{"name": "a", "image": "a"}]}});
        whole.as_object_mut().unwrap().extend(spec.as_object().unwrap().clone());
        whole["template"].as_object_mut().unwrap().extend(template.as_object().unwrap().clone());
        let found = violations("web", &Default::default(), &serde_json::from_value(whole).unwrap());
        assert!(found.len() == 1 && found[0].to_string().starts_with(expected), "{found:?}");
    }

    #[test]
    fn contradictory_rules_are_rejected() {
        for (template, expected) in [
            (
                json!({"affinity": {"with": ["db"], "awayFrom": ["db"]}}),
                "affinity.with: db is also in",
            ),
            (json!({"affinity": {"with": ["web"]}}), "affinity.with: web is this workload"),
            (json!({"affinity": {"nodes": [{}]}}), "affinity.nodes[0]: must have exactly one"),
            (
                json!({"topologySpread": [{"key": "a"}, {"key": "a"}]}),
                "topologySpread: \"a\" is listed twice",
            ),
            (
                json!({"affinity": {"nodes": [{"require": "a=1,b"}, {"require": "a!=1"}]}}),
                "affinity.nodes: no value of the label a",
            ),
            (
                json!({"affinity": {"nodes": [{"require": "a in (1,2),a!=1,b,b!=1,c,!c"}]}}),
                "affinity.nodes: no value of the label c",
            ),
            (
                json!({"affinity": {"nodes": [{"require": "a=1"}]}, "nodeSelector": {"a": "2"}}),
                "affinity.nodes: no value",
            ),
            (json!({"tolerations": ["a b"]}), "tolerations: invalid name \"a b\""),
        ] {
            check(&json!({}), &template, &format!("spec.template.{expected}"));
        }

        let scaling = |min: u32| json!({"minReplicas": min, "maxReplicas": 2, "targetCpu": "1"});
        check(
            &json!({"autoscaling": scaling(3)}),
            &json!({}),
            "spec.autoscaling.minReplicas: 3 exceeds",
        );

        check(
            &json!({"autoscaling": scaling(1), "kind": "job"}),
            &json!({}),
            "spec.autoscaling: is only",
        );

        check(
            &json!({"kind": "daemon"}),
            &json!({"affinity": {"with": ["db"]}}),
            "spec.template.affinity: a daemon",
        );
    }
}
