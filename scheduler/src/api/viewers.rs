//! Hides from viewers the passwords that Compose's variables have put outside of Secrets.
//!
//! The stored objects stay as they are, so this covers the projects of earlier releases too, and
//! restarts nothing. The conversion keeps passwords out of the fields that are shown here.

use dray_api::access::Right;
use dray_api::redact::{REDACTED, hide_arguments, hide_variables, is_interpolated};
use dray_model::WorkloadSpec;
use dray_model::object::user::Role;
use dray_model::selector::Labels;
use dray_proto::v1 as wire;
use serde_json::{Value, json};

use super::Api;

impl Api {
    /// Returns the spec of a workload or checkpoint in `namespace`, as the caller may see it.
    pub(super) fn visible_spec(
        &self,
        namespace: &str,
        labels: &Labels,
        spec: WorkloadSpec,
    ) -> wire::WorkloadSpec {
        let mut spec = dray_api::spec::write(spec);
        if is_interpolated(labels) && !self.has_role(Role::Operator, namespace) {
            hide_arguments(&mut spec);
            hide_variables(&mut spec, |_| true);
        }
        spec
    }

    /// Returns an image's OCI configuration as the caller may see it.
    pub(super) fn visible_configuration(&self, configuration: &[u8]) -> String {
        let right = Right::Shared(Role::Operator);
        if self.caller.iter().all(|caller| right.is_held(&caller.identity().spec, None)) {
            return String::from_utf8_lossy(configuration).into_owned();
        }
        without_build_arguments(configuration).to_string()
    }
}

/// Builders record the build's arguments in each step of the history, and Dockerfiles often copy
/// them into `ENV`.
fn without_build_arguments(configuration: &[u8]) -> Value {
    let mut configuration: Value = serde_json::from_slice(configuration).unwrap_or(json!({}));
    // The container of the last build step.
    if let Some(fields) = configuration.as_object_mut() {
        fields.remove("container_config");
    }

    for step in items(&mut configuration, "/history") {
        if let Some(command) = step.get_mut("created_by") {
            *command = REDACTED.into();
        }
    }
    for variable in items(&mut configuration, "/config/Env") {
        let name = variable.as_str().and_then(|text| text.split('=').next()).unwrap_or_default();
        *variable = format!("{name}={REDACTED}").into();
    }

    configuration
}

fn items<'v>(root: &'v mut Value, pointer: &str) -> &'v mut [Value] {
    root.pointer_mut(pointer).and_then(Value::as_array_mut).map_or(&mut [], Vec::as_mut_slice)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn build_arguments_are_hidden() {
        let configuration = json!({
            "config": {"Env": ["TOKEN=hunter2"], "User": "web"},
            "container_config": {"Cmd": ["|1", "TOKEN=hunter2"]},
            "history": [{"created_by": "|1 TOKEN=hunter2 /bin/sh -c make", "empty_layer": true}],
        });

        assert_eq!(
            without_build_arguments(configuration.to_string().as_bytes()),
            json!({
                "config": {"Env": ["TOKEN=<redacted>"], "User": "web"},
                "history": [{"created_by": "<redacted>", "empty_layer": true}],
            })
        );
    }
}
