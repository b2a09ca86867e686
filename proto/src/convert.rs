//! Conversions from model types to the messages of the public API. Enums also convert back, with
//! `TryFrom`, because requests contain them.

mod checkpoint;
mod enums;
mod migration;
mod resources;
mod usage;

use dray_model::validate::Violation;
pub use usage::usage_sample;

/// Implements the conversion of a model struct to the protobuf message of the same name, if
/// both have exactly the listed fields.
macro_rules! same_fields {
    ($name:ident { $($field:ident),+ }) => {
        impl From<$name> for wire::$name {
            fn from(value: $name) -> Self {
                Self { $($field: value.$field),+ }
            }
        }
    };
}
use same_fields;

/// A message that failed validation.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}", .violations.iter().map(ToString::to_string).collect::<Vec<_>>().join("; "))]
pub struct ValidationError {
    /// One violation for each invalid field; never empty.
    pub violations: Vec<Violation>,
}

impl ValidationError {
    /// Creates a validation error for a single field.
    pub fn field(field: impl Into<String>, problem: impl Into<String>) -> ValidationError {
        ValidationError {
            violations: vec![Violation { field: field.into(), problem: problem.into() }],
        }
    }
}
