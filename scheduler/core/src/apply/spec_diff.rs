//! Lists the changed fields of a workload for its update event. Values are omitted because environment
//! variables may hold passwords.

use dray_model::Workload;
use serde_json::{Value, json};
use std::collections::BTreeSet;

/// The paths of the fields that differ between two versions of a workload, such as
/// `template.containers[0].image`.
pub(super) fn changed_fields(old: &Workload, new: &Workload) -> Vec<String> {
    let mut fields = differences("", &json!(old.spec), &json!(new.spec));
    fields.extend((old.labels != new.labels).then(|| "labels".to_owned()));
    fields
}

fn differences(path: &str, old: &Value, new: &Value) -> Vec<String> {
    match (old, new) {
        _ if old == new => Vec::new(),
        (Value::Object(before), Value::Object(after)) => {
            let keys: BTreeSet<&String> = before.keys().chain(after.keys()).collect();
            keys.into_iter()
                .flat_map(|key| differences(&format!("{path}.{key}"), &old[key], &new[key]))
                .collect()
        }
        (Value::Array(before), Value::Array(after)) if before.len() == after.len() => (0..before.len())
            .flat_map(|at| differences(&format!("{path}[{at}]"), &old[at], &new[at]))
            .collect(),
        _ => vec![path.trim_start_matches('.').to_owned()],
    }
}
