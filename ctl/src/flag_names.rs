//! Names the command's flags, instead of the API's fields, in a scheduler's validation errors.

use dray_client::CallError;
use dray_model::validate::Violation;
use dray_proto::convert::ValidationError;
use dray_proto::status::violations;
use tonic::Status;

/// Replaces the API field names in a validation error with the corresponding flags,
/// such as `--mode` for `policy.mode`.
pub(crate) fn with_flag_names(error: CallError) -> CallError {
    let CallError::Refused(status) = &error else { return error };
    let named = violations(status).into_iter();
    let violations: Vec<_> = named
        .map(|v| Violation { field: flag_for_field(&v.field).to_owned(), problem: v.problem })
        .collect();
    if violations.is_empty() { error } else { Status::from(ValidationError { violations }).into() }
}

fn flag_for_field(field: &str) -> &str {
    match field {
        "policy.mode" => "--mode",
        "policy.downtimeBudget" => "--downtime-budget",
        "policy.maxDowntime" => "--max-downtime",
        "policy.timeout" => "--copy-timeout",
        "policy.onTimeout" => "--on-timeout",
        "policy.bandwidth" => "--bandwidth",
        "as_workload" => "--as",
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refused_copy_of_a_checkpoint_names_the_flag() {
        let status = Status::from(ValidationError::field("as_workload", "the task had file locks"));

        let CallError::Refused(renamed) = with_flag_names(status.into()) else {
            panic!("the error is no longer a refusal");
        };

        assert_eq!(renamed.message(), "--as: the task had file locks");
    }
}
