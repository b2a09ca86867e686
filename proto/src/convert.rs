//! Conversions between protobuf messages and model types.
//!
//! Converting from model to wire is infallible and uses `From`. Converting from wire to model
//! validates every field and uses `TryFrom`, whose error names the invalid field.

mod agent;
mod checkpoint;
mod endpoints;
mod enums;
mod migration;
mod resources;
mod usage;

use std::fmt::Display;
use std::str::FromStr;

use bytes::Bytes;
pub use checkpoint::subject_from_json;
use dray_model::validate::Violation;
use serde::Serialize;
use serde::de::DeserializeOwned;
pub use usage::{
    histories_from_wire, histories_to_wire, report_from_wire, report_with_histories, usage_sample,
};

/// Implements the conversions between a model struct and the protobuf message of the same name, if
/// both have exactly the listed fields.
macro_rules! same_fields {
    ($name:ident { $($field:ident),+ }) => {
        impl From<$name> for wire::$name {
            fn from(value: $name) -> Self {
                Self { $($field: value.$field),+ }
            }
        }

        impl From<wire::$name> for $name {
            fn from(value: wire::$name) -> Self {
                Self { $($field: value.$field),+ }
            }
        }
    };
}
use same_fields;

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
        ValidationError {
            violations: vec![Violation { field: field.into(), problem: problem.into() }],
        }
    }
}

/// Encodes a part of the model for a daemon, in the JSON that the Raft log and the agent's files
/// use too.
pub fn to_json(value: &impl Serialize) -> Bytes {
    // The model has no map with keys that aren't strings, so this can't fail.
    serde_json::to_vec(value).unwrap_or_default().into()
}

/// Decodes a field that [`to_json`] has encoded.
///
/// # Errors
/// Returns a violation that names `field`.
pub fn from_json<T: DeserializeOwned>(json: &[u8], field: &str) -> Result<T, ValidationError> {
    serde_json::from_slice(json).map_err(|error| ValidationError::field(field, error.to_string()))
}

/// Unwraps a required field, or returns an error that names it.
fn required<T>(value: Option<T>, field: &str) -> Result<T, ValidationError> {
    value.ok_or_else(|| ValidationError::field(field, "is required"))
}

/// Parses a string field, or returns an error that names it.
fn parsed<T: FromStr<Err: Display>>(text: &str, field: &str) -> Result<T, ValidationError> {
    text.parse().map_err(|e: T::Err| ValidationError::field(field, format!("{text:?}: {e}")))
}

/// Parses an optional string field. An empty string becomes `None`.
fn optional<T: FromStr<Err: Display>>(
    text: &str,
    field: &str,
) -> Result<Option<T>, ValidationError> {
    if text.is_empty() { Ok(None) } else { parsed(text, field).map(Some) }
}

/// Returns `None` for zero or an empty string, which mean unset on the wire.
fn if_set<T: Default + PartialEq>(value: T) -> Option<T> {
    (value != T::default()).then_some(value)
}

/// Converts each message of a repeated field.
fn each<W, M: TryFrom<W, Error = ValidationError>>(
    list: Vec<W>,
) -> Result<Vec<M>, ValidationError> {
    list.into_iter().map(M::try_from).collect()
}

/// Decodes a protobuf enum into the model's enum, rejecting unknown values.
fn enumerated<W, M>(number: i32, field: &str) -> Result<M, ValidationError>
where
    W: TryFrom<i32>,
    M: TryFrom<W, Error = ValidationError>,
{
    let unknown = |_| ValidationError::field(field, format!("unsupported value {number}"));
    M::try_from(W::try_from(number).map_err(unknown)?)
}
