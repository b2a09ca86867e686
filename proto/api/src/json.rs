//! The one dialect of JSON: of manifests, of `clusterctl get -o json`, and of REST.
//!
//! It differs from protobuf's standard JSON where that is awkward to write by hand:
//!
//! - Enum values have no prefix and are in camelCase: `onFailure`. They may be written in any
//!   letter case.
//! - 64-bit integers are numbers.
//! - A duration is printed in seconds (`90s`, `0.25s`), but may be written with any unit (`1m 30s`,
//!   `250ms`).
//! - An object starts with `apiVersion` and `kind`.
//! - Numbers, booleans, lists and maps are always printed, except in the parts of a manifest.

mod hints;
mod read;
mod suggest;

use std::collections::BTreeMap;
use std::time::{Duration, UNIX_EPOCH};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use dray_proto::time::WireTime;
use prost_reflect::{DynamicMessage, FieldDescriptor, Kind, ReflectMessage, Value};
pub use read::read;
pub(crate) use read::unknown_value;
use serde::ser::{Serialize, SerializeMap, Serializer};

use crate::API_VERSION;
use crate::descriptor::{self, DURATION, STRING_LIST, TIMESTAMP, is_object, value_name};

/// Returns the JSON name of a value of the enum with this full name, or an empty string if there is
/// none.
pub fn enum_value(of: &str, number: i32) -> String {
    let value = descriptor::POOL.get_enum_by_name(of).and_then(|of| of.get_value(number));
    value.as_ref().map(value_name).unwrap_or_default()
}

/// A message of the public API that serializes in Dray's dialect.
#[derive(Debug, Clone)]
pub struct Json {
    message: DynamicMessage,
    is_for_people: bool,
}

impl Json {
    pub fn of<M: prost::Name>(message: &M) -> Json {
        let decoded =
            DynamicMessage::decode(descriptor::of::<M>(), message.encode_to_vec().as_slice());
        decoded.expect("a message matches its own descriptor").into()
    }

    /// Prints durations with the units that people write, such as `10m` instead of `600s`. For
    /// YAML.
    #[must_use]
    pub fn for_people(self) -> Json {
        Json { is_for_people: true, ..self }
    }
}

impl From<DynamicMessage> for Json {
    fn from(message: DynamicMessage) -> Json {
        Json { message, is_for_people: false }
    }
}

impl Serialize for Json {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        write_message(&self.message, self.is_for_people, to)
    }
}

/// A field's value, or an item of it.
#[derive(Clone, Copy)]
struct Typed<'a> {
    value: &'a Value,
    field: &'a FieldDescriptor,
    is_for_people: bool,
}

impl Serialize for Typed<'_> {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        match self.value {
            Value::Bool(value) => value.serialize(to),
            Value::I32(value) => value.serialize(to),
            Value::I64(value) => value.serialize(to),
            Value::U32(value) => value.serialize(to),
            Value::U64(value) => value.serialize(to),
            Value::F32(value) => value.serialize(to),
            Value::F64(value) => value.serialize(to),
            Value::String(text) => text.serialize(to),
            Value::Bytes(bytes) => BASE64.encode(bytes).serialize(to),
            Value::EnumNumber(number) => {
                let kind = self.field.kind();
                match kind.as_enum().and_then(|values| values.get_value(*number)) {
                    Some(value) => value_name(&value).serialize(to),
                    None => "unknown".serialize(to),
                }
            }
            Value::Message(message) => write_message(message, self.is_for_people, to),
            Value::List(items) => {
                to.collect_seq(items.iter().map(|value| Typed { value, ..*self }))
            }
            Value::Map(entries) => {
                // The API's maps all have string keys.
                let sorted: BTreeMap<_, _> = entries
                    .iter()
                    .map(|(key, value)| {
                        (key.as_str().unwrap_or_default(), Typed { value, ..*self })
                    })
                    .collect();
                to.collect_map(sorted)
            }
        }
    }
}

/// Serializes a message. With `is_for_people`, durations are written like `1m 30s` instead of
/// `90s`.
fn write_message<S: Serializer>(
    message: &DynamicMessage,
    is_for_people: bool,
    to: S,
) -> Result<S::Ok, S::Error> {
    let descriptor = message.descriptor();
    match descriptor.full_name() {
        TIMESTAMP => return rfc3339(micros(message)).serialize(to),
        DURATION if is_for_people => {
            return to.collect_str(&humantime::format_duration(duration(message)));
        }
        DURATION => return to.collect_str(&format_args!("{}s", micros(message) as f64 / 1e6)),
        _ => {}
    }

    // A `StringList` only wraps a list, and is written as that list.
    if descriptor.full_name() == STRING_LIST
        && let Some(field) = descriptor.fields().next()
    {
        return Typed { value: &message.get_field(&field), field: &field, is_for_people }
            .serialize(to);
    }

    let mut map = to.serialize_map(None)?;
    if is_object(&descriptor) {
        map.serialize_entry("apiVersion", API_VERSION)?;
        map.serialize_entry("kind", descriptor.name())?;
    }

    // The messages of a manifest show only what is set. Others also show some default values.
    let is_in_manifest = descriptor.parent_file().name() == "dray/v1/manifest.proto";
    for field in descriptor.fields() {
        let is_shown = message.has_field(&field) || (!is_in_manifest && shows_default(&field));
        if !is_shown {
            continue;
        }

        let value = message.get_field(&field);
        map.serialize_entry(
            field.json_name(),
            &Typed { value: &value, field: &field, is_for_people },
        )?;
    }

    map.end()
}

/// Whether a field is printed even if it is zero or empty. The values of secrets are the exception
/// among maps: an empty `data` would suggest that there are none.
fn shows_default(field: &FieldDescriptor) -> bool {
    let is_text = matches!(field.kind(), Kind::String | Kind::Bytes | Kind::Enum(_));
    let is_secret_values = field.is_map() && field.name().ends_with("data");
    !field.supports_presence() && (field.is_list() || !is_text) && !is_secret_values
}

/// Reads a `Timestamp` or a `Duration`, which have the same fields.
fn micros(message: &DynamicMessage) -> u64 {
    let seconds =
        message.get_field_by_number(1).and_then(|value| value.as_i64()).unwrap_or_default();
    let nanos = message.get_field_by_number(2).and_then(|value| value.as_i32()).unwrap_or_default();
    Some(prost_types::Duration { seconds, nanos }).us()
}

fn duration(message: &DynamicMessage) -> Duration {
    Duration::from_micros(micros(message))
}

/// Formats Unix microseconds as RFC 3339 in UTC, with milliseconds unless the time is more precise.
pub fn rfc3339(us: u64) -> String {
    const END_OF_9999_US: u64 = 253_402_300_799_999_000;

    let us = us.min(END_OF_9999_US);
    let format = if us.is_multiple_of(1000) {
        humantime::format_rfc3339_millis
    } else {
        humantime::format_rfc3339_micros
    };
    format(UNIX_EPOCH + Duration::from_micros(us)).to_string()
}
