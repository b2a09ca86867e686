//! Validates a workload's placement rules and autoscaling settings. Problems that depend on the cluster's
//! current nodes are not checked here; the scheduler warns about them instead.

use super::{REPLICAS_MAX, Violations, check_duration, is_label_key};
use crate::placement::{Affinity, Autoscaling};
use crate::selector::{Selector, contradiction};
use crate::spec::{Template, WorkloadKind, WorkloadSpec};
use std::time::Duration;

/// Maximum number of placement rules of one kind. Each rule is evaluated against every node.
const RULES_MAX: usize = 16;
/// Maximum length of a node label selector, in bytes.
const SELECTOR_BYTES_MAX: usize = 1024;

pub(super) fn check_placement(found: &mut Violations, name: &str, spec: &WorkloadSpec) {
    let template = &spec.template;
    check_affinity(found, name, &template.affinity);
    check_keys(found, template);
    // Skip oversized lists and selectors: they are rejected anyway, and would be slow to compare.
    let required = template.affinity.nodes.iter().take(RULES_MAX).filter_map(|rule| rule.require.as_ref());
    let required: Vec<_> = required.filter(|one| is_short(one)).collect();
    if let Some(key) = contradiction(&template.node_selector, &required) {
        found.check(
            false,
            "spec.template.affinity.nodes",
            format!("no value of the label {key} satisfies both `nodeSelector` and every `require`"),
        );
    }
    let has_neighbors = template.affinity.names_workloads();
    for (field, is_used) in
        [("affinity", has_neighbors), ("topologySpread", !template.topology_spread.is_empty())]
    {
        found.check(
            spec.kind != WorkloadKind::Daemon || !is_used,
            format!("spec.template.{field}"),
            "a daemon runs one task on each eligible node, so only node label rules are allowed",
        );
    }
    if let Some(autoscaling) = &spec.autoscaling {
        found.check(
            spec.kind == WorkloadKind::Service,
            "spec.autoscaling",
            "is only allowed for `type: service`",
        );
        check_autoscaling(found, autoscaling);
    }
}

fn check_affinity(found: &mut Violations, name: &str, affinity: &Affinity) {
    for (i, rule) in affinity.nodes.iter().enumerate() {
        let field = format!("spec.template.affinity.nodes[{i}]");
        found.check(
            rule.require.is_some() != rule.prefer.is_some(),
            &field,
            "must have exactly one of `require` and `prefer`",
        );
        found.check(
            rule.require.iter().chain(&rule.prefer).all(is_short),
            &field,
            format!("is longer than {SELECTOR_BYTES_MAX} bytes"),
        );
    }
    for partner in &affinity.with {
        let field = "spec.template.affinity.with";
        found.check(!affinity.away_from.contains(partner), field, format!("{partner} is also in `awayFrom`"));
        found.check(
            partner.as_str() != name,
            field,
            format!("{partner} is this workload: list only other workloads"),
        );
    }
}

fn is_short(selector: &Selector) -> bool {
    selector.to_string().len() <= SELECTOR_BYTES_MAX
}

fn check_keys(found: &mut Violations, template: &Template) {
    let keys: [(&str, Vec<&String>); 3] = [
        ("topologySpread", template.topology_spread.iter().map(|spread| &spread.key).collect()),
        ("tolerations", template.tolerations.iter().collect()),
        ("countedResources", template.counted_resources.keys().collect()),
    ];
    let Affinity { nodes, with, away_from } = &template.affinity;
    let lengths = keys.iter().map(|(field, keys)| (*field, keys.len()));
    for (field, length) in lengths.chain([("affinity", nodes.len() + with.len() + away_from.len())]) {
        found.check(
            length <= RULES_MAX,
            format!("spec.template.{field}"),
            format!("has more than {RULES_MAX} entries"),
        );
    }
    for (field, keys) in &keys {
        for (i, key) in keys.iter().enumerate().take(RULES_MAX) {
            let field = format!("spec.template.{field}");
            found.check(
                is_label_key(key),
                &field,
                format!("invalid name {key:?}: use a label key such as `gpu` or `zone`"),
            );
            found.check(!keys[..i].contains(key), &field, format!("{key:?} is listed twice"));
        }
    }
}

fn check_autoscaling(found: &mut Violations, autoscaling: &Autoscaling) {
    let Autoscaling { min_replicas, max_replicas, target_cpu, scale_down_delay } = *autoscaling;
    let field = |name: &str| format!("spec.autoscaling.{name}");
    found.check(
        min_replicas >= 1,
        field("minReplicas"),
        "must be at least 1: without a task there is no usage to scale on",
    );
    found.check(
        min_replicas <= max_replicas,
        field("minReplicas"),
        format!("{min_replicas} exceeds maxReplicas ({max_replicas})"),
    );
    found.check(
        max_replicas <= REPLICAS_MAX,
        field("maxReplicas"),
        format!("{max_replicas} exceeds the maximum of {REPLICAS_MAX}"),
    );
    found.check(
        target_cpu.0 > 0,
        field("targetCpu"),
        "must be greater than 0: set the target CPU usage per task, such as 500m",
    );
    check_duration(
        found,
        &field("scaleDownDelay"),
        scale_down_delay,
        Duration::ZERO,
        Duration::from_secs(86_400),
    );
}

#[cfg(test)]
mod tests {
    use crate::validate::violations;
    use serde_json::{Value, json};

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
            (json!({"affinity": {"with": ["db"], "awayFrom": ["db"]}}), "affinity.with: db is also in"),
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
        check(&json!({"autoscaling": scaling(3)}), &json!({}), "spec.autoscaling.minReplicas: 3 exceeds");
        check(&json!({"autoscaling": scaling(1), "kind": "job"}), &json!({}), "spec.autoscaling: is only");
        check(
            &json!({"kind": "daemon"}),
            &json!({"affinity": {"with": ["db"]}}),
            "spec.template.affinity: a daemon",
        );
    }
}
