//! Durations as text: `250ms`, `10s` or `1m 30s`. For fields with `#[serde(with = "duration")]`.

use std::time::Duration;

use serde::{Deserialize, Deserializer, Serializer, de::Error};

/// Serializes a duration as a string such as `1m 30s`.
///
/// # Errors
/// Returns only the serializer's own errors: every duration has a text form.
pub fn serialize<S: Serializer>(value: &Duration, to: S) -> Result<S::Ok, S::Error> {
    to.collect_str(&humantime::format_duration(*value))
}

/// Deserializes a duration from a string such as `1m 30s`.
///
/// # Errors
/// Fails if the value isn't a string, or isn't a duration with units.
pub fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Duration, D::Error> {
    let text = String::deserialize(from)?;
    humantime::parse_duration(&text).map_err(|_| {
        Error::custom(format!(
            "invalid duration {text:?}: use a value such as 250ms, 10s or 1m 30s"
        ))
    })
}
