//! Lists the changed fields of a workload or another object. Values are omitted because environment
//! variables may hold passwords.

use std::collections::BTreeSet;

use dray_model::Workload;
use dray_model::object::ObjectDefinition;
use serde_json::{Value, json};

/// The paths of the fields that differ between two versions of a workload, such as
/// `template.containers[0].image`.
pub(super) fn changed_fields(old: &Workload, new: &Workload) -> Vec<String> {
    let mut fields = Vec::new();
    if old.spec != new.spec {
        fields = differences("", &json!(old.spec), &json!(new.spec));
    }
    if old.labels != new.labels {
        fields.push("labels".to_owned());
    }
    fields
}

/// Like [`changed_fields`], for a declarative object. A manifest replaces the whole spec, so this
/// also shows what it has left out.
pub fn changed_object_fields(old: &ObjectDefinition, new: &ObjectDefinition) -> Vec<String> {
    // The first part of a path is the kind.
    let paths = differences("", &json!(old.spec), &json!(new.spec));
    let mut fields: Vec<String> =
        paths.iter().filter_map(|path| Some(path.split_once('.')?.1.into())).collect();

    if old.labels != new.labels {
        fields.push("labels".to_owned());
    }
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
        (Value::Array(before), Value::Array(after)) if before.len() == after.len() => (0..before
            .len())
            .flat_map(|at| differences(&format!("{path}[{at}]"), &old[at], &new[at]))
            .collect(),
        _ => vec![path.trim_start_matches('.').to_owned()],
    }
}
