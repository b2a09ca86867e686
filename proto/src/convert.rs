//! Conversions between protobuf messages and model types.
//!
//! Converting from model to wire is infallible and uses `From`. Converting from wire to model validates every
//! field and uses `TryFrom`, whose error names the invalid field.

mod agent;
mod checkpoint;
mod endpoints;
mod health;
mod job;
mod migration;
mod placement;
mod resources;
mod sandbox;
mod secret;
mod spec;
mod update;
mod usage;

pub use spec::{checked_workload, overrides_from_wire, template_from_wire};
pub use usage::{histories_from_wire, histories_to_wire, report_from_wire, report_with_histories};

use dray_model::validate::Violation;

/// Implements the conversions for a protobuf enum whose `UNSPECIFIED` value is an error.
macro_rules! enumeration {
    ($model:ty, $wire:ident, $field:literal, { $($variant:ident = $on_wire:ident),+ }) => {
        impl From<$model> for wire::$wire {
            fn from(value: $model) -> Self {
                match value { $(<$model>::$variant => wire::$wire::$on_wire),+ }
            }
        }

        impl TryFrom<wire::$wire> for $model {
            type Error = $crate::convert::ValidationError;
            fn try_from(value: wire::$wire) -> Result<Self, $crate::convert::ValidationError> {
                match value {
                    wire::$wire::Unspecified => Err($crate::convert::ValidationError::field($field, "is required")),
                    $(wire::$wire::$on_wire => Ok(<$model>::$variant)),+
                }
            }
        }
    };
}
use enumeration;

/// A protobuf message that failed validation.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}", .violations.iter().map(ToString::to_string).collect::<Vec<_>>().join("; "))]
pub struct ValidationError {
    /// One violation for each invalid field; never empty.
    pub violations: Vec<Violation>,
}

impl ValidationError {
    /// Creates a validation error for a single field.
    pub fn field(field: impl Into<String>, problem: impl Into<String>) -> ValidationError {
        ValidationError { violations: vec![Violation { field: field.into(), problem: problem.into() }] }
    }
}

/// Unwraps a required field, or returns an error that names it.
fn required<T>(value: Option<T>, field: &str) -> Result<T, ValidationError> {
    value.ok_or_else(|| ValidationError::field(field, "is required"))
}

/// Parses a string field, or returns an error that names it.
fn parsed<T>(text: &str, field: &str) -> Result<T, ValidationError>
where
    T: std::str::FromStr,
    T::Err: std::fmt::Display,
{
    text.parse().map_err(|e: T::Err| ValidationError::field(field, format!("{text:?}: {e}")))
}

/// Converts each message of a repeated field.
fn each<W, M: TryFrom<W, Error = ValidationError>>(list: Vec<W>) -> Result<Vec<M>, ValidationError> {
    list.into_iter().map(M::try_from).collect()
}

/// Decodes a protobuf enum, rejecting unknown values and `UNSPECIFIED`.
fn known<E: TryFrom<i32>>(number: i32, field: &str) -> Result<E, ValidationError> {
    let unknown = || ValidationError::field(field, format!("unsupported value {number}"));
    if number == 0 {
        return Err(unknown());
    }
    E::try_from(number).map_err(|_| unknown())
}

/// Decodes a required protobuf enum into the model's enum.
fn enumerated<W, M>(number: i32, field: &str) -> Result<M, ValidationError>
where
    W: TryFrom<i32>,
    M: TryFrom<W, Error = ValidationError>,
{
    M::try_from(known::<W>(number, field)?)
}
