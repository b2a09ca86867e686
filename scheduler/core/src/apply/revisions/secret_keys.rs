//! Gives a Compose project's secrets back the keys that a rolled back workload uses.
//!
//! The project's files replace each of its secrets as a whole, so a release can remove a key. The
//! tasks of an earlier revision still get its last value. But every later change of the workload
//! would be refused, because it refers to a key that doesn't exist.

use dray_model::WorkloadName;

use crate::state::State;
use crate::version::ClusterVersion;

/// Puts back the missing keys that a revision refers to, with the values that it is pinned to.
pub(super) fn restore(state: &mut State, name: &WorkloadName, revision: u64) {
    if state.cluster_version() < ClusterVersion::V2 {
        return;
    }

    let Some(template) = state.template(name, revision).cloned() else { return };
    for source in template.sources() {
        if let Some(key) = &source.key
            && let Some(secret) = state.secret(&source.id)
            && !secret.project.is_empty()
            && !secret.values.contains_key(key)
            && let Some(value) = secret.version(source).and_then(|values| values.get(key))
        {
            let project = secret.project.clone();
            let mut values = secret.values.clone();
            values.insert(key.clone(), value.clone());
            state.put_secret(&source.id, &project, values);
            state.prune_previous_values(&source.id);

            let message =
                format!("put back the key {key}, because workload/{name} was rolled back");
            state.info(&source.id.to_string(), "KeyRestored", message);
        }
    }
}
