//! Wire to model and back.
//!
//! From the model to the wire nothing can fail: `From`. From the wire every
//! field is checked: `TryFrom`, whose error names the field.

mod agent;
mod checkpoint;
mod health;
mod job;
mod migration;
mod placement;
mod places;
mod resources;
mod sandbox;
mod secret;
mod spec;
mod update;
mod usage;

pub use spec::{checked_workload, overrides_from_wire, template_from_wire};
pub use usage::{histories_from_wire, histories_to_wire, report_from_wire, report_with_histories};

use dray_model::validate::Violation;

/// Wire enumerations that must be set.
macro_rules! enumeration {
    ($model:ty, $wire:ident, $field:literal, { $($variant:ident = $on_wire:ident),+ }) => {
        impl From<$model> for wire::$wire {
            fn from(value: $model) -> Self {
                match value { $(<$model>::$variant => wire::$wire::$on_wire),+ }
            }
        }

        impl TryFrom<wire::$wire> for $model {
            type Error = $crate::convert::Invalid;
            fn try_from(value: wire::$wire) -> Result<Self, $crate::convert::Invalid> {
                match value {
                    wire::$wire::Unspecified => Err($crate::convert::Invalid::field($field, "is missing")),
                    $(wire::$wire::$on_wire => Ok(<$model>::$variant)),+
                }
            }
        }
    };
}
use enumeration;

/// A message that can't be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}", .violations.iter().map(ToString::to_string).collect::<Vec<_>>().join("; "))]
pub struct Invalid {
    /// Every field that is wrong; never empty.
    pub violations: Vec<Violation>,
}

impl Invalid {
    /// One wrong field.
    pub fn field(field: impl Into<String>, problem: impl Into<String>) -> Invalid {
        Invalid { violations: vec![Violation { field: field.into(), problem: problem.into() }] }
    }
}

/// A field that has to be there.
fn required<T>(value: Option<T>, field: &str) -> Result<T, Invalid> {
    value.ok_or_else(|| Invalid::field(field, "is missing"))
}

/// A field that is written as text.
fn parsed<T>(text: &str, field: &str) -> Result<T, Invalid>
where
    T: std::str::FromStr,
    T::Err: std::fmt::Display,
{
    text.parse().map_err(|e: T::Err| Invalid::field(field, format!("{text:?}: {e}")))
}

/// Each message of a list.
fn each<W, M: TryFrom<W, Error = Invalid>>(list: Vec<W>) -> Result<Vec<M>, Invalid> {
    list.into_iter().map(M::try_from).collect()
}

/// A known value of an enumeration other than `UNSPECIFIED`.
fn known<E: TryFrom<i32>>(number: i32, field: &str) -> Result<E, Invalid> {
    let unknown = || Invalid::field(field, format!("{number} is not a known value"));
    if number == 0 {
        return Err(unknown());
    }
    E::try_from(number).map_err(|_| unknown())
}

/// A number from the wire as the model's enumeration.
fn enumerated<W, M>(number: i32, field: &str) -> Result<M, Invalid>
where
    W: TryFrom<i32>,
    M: TryFrom<W, Error = Invalid>,
{
    M::try_from(known::<W>(number, field)?)
}
