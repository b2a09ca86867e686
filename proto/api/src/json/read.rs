//! Reads a message from a tree. Reports all unknown fields and wrong types at once, each with its
//! path and position.

use std::collections::BTreeSet;
use std::time::{Duration, UNIX_EPOCH};

use base64::Engine as _;
use dray_model::event::shorten;
use prost_reflect::{DynamicMessage, FieldDescriptor, Kind, MapKey, MessageDescriptor, Value};

use super::{BASE64, hints, suggest};
use crate::API_VERSION;
use crate::descriptor::{DURATION, STRING_LIST, TIMESTAMP, is_object, is_required, value_names};
use crate::tree::{Node, Position, Problem, Value as Tree};

/// Maximum number of problems that are reported for one message. More than a person fixes at once,
/// and it bounds the work on hostile input.
const PROBLEMS_MAX: usize = 100;

const MAPPING: &str = "a mapping: one `name: value` per line";
const LIST: &str = "a list: one `- item` per line, or [item, item]";

/// Reads a message of the type `of`.
///
/// # Errors
/// Returns every problem, in the order of the input. No problem quotes the value of a string or
/// bytes field.
pub fn read(node: &Node, of: &MessageDescriptor) -> Result<DynamicMessage, Vec<Problem>> {
    let mut reader = Reader { problems: Vec::new() };
    match reader.read_message(node, of, "") {
        Some(message) if reader.problems.is_empty() => Ok(message),
        Some(_) | None => Err(reader.problems),
    }
}

struct Reader {
    problems: Vec<Problem>,
}

impl Reader {
    /// Reads a mapping as a message of the type `of`. Fields with problems are reported and left
    /// unset. Returns `None`, after reporting why, if the mapping as a whole can't be read.
    fn read_message(
        &mut self,
        node: &Node,
        of: &MessageDescriptor,
        path: &str,
    ) -> Option<DynamicMessage> {
        let entries = self.read_entries(node, path)?;
        let earlier_problems = self.problems.len();
        let mut message = DynamicMessage::new(of.clone());
        for (key, value) in entries {
            let path = child(path, key);
            match (of.get_field_by_json_name(key), key.as_str()) {
                // The status is ignored, so that what `get` has printed can be applied again, even
                // to a later release.
                (Some(_), "status") if is_object(of) => {}
                (Some(field), _) => self.read_field(&mut message, &field, value, &path),
                (None, "apiVersion" | "kind") if is_object(of) => {
                    self.check_header(of, key, value, &path)
                }
                (None, _) => self.report_unknown_field(of, key, value, &path),
            }
        }

        // A required field that is missing next to an unknown one is usually the same mistake.
        if self.problems.len() == earlier_problems {
            self.check_required_fields(node, of, path);
        }

        Some(message)
    }

    fn check_required_fields(&mut self, node: &Node, of: &MessageDescriptor, path: &str) {
        for field in of.fields().filter(is_required) {
            if node.get(field.json_name()).is_none_or(Node::is_null) {
                let path = child(path, field.json_name());
                self.report(node.location.key, &path, "missing required field".into());
            }
        }
    }

    /// Returns a mapping's entries, after reporting duplicate keys.
    fn read_entries<'n>(&mut self, node: &'n Node, path: &str) -> Option<&'n [(String, Node)]> {
        let Tree::Map(entries) = &node.value else {
            return self.report_expected(MAPPING, node, path);
        };
        // In `{password:hunter2}`, the missing space makes the value a part of the key. Where
        // values may be secret, report this without the key, and stop before another message shows
        // it.
        let is_confidential =
            matches!(path.rsplit('.').next(), Some("data" | "binaryData" | "settings"));
        if is_confidential
            && let Some((_, value)) =
                entries.iter().find(|(_, value)| matches!(value.value, Tree::Missing))
        {
            self.report(
                value.location.key,
                path,
                "missing value; write `key: value`, and \"\" for an empty string".into(),
            );
            return None;
        }

        let mut seen = BTreeSet::new();
        for (key, value) in entries {
            if !seen.insert(key) {
                self.report(value.location.key, &child(path, key), "duplicate field".into());
            }
        }

        Some(entries)
    }

    fn check_header(&mut self, of: &MessageDescriptor, key: &str, node: &Node, path: &str) {
        let written = node.text().unwrap_or_default();
        let wanted = if key == "kind" { of.name() } else { API_VERSION };
        if !written.eq_ignore_ascii_case(wanted) {
            let note = hints::for_header(of.name());
            self.report(
                node.location.key,
                path,
                format!("unsupported value {written:?}: must be {wanted}{note}"),
            );
        }
    }

    fn report_unknown_field(&mut self, of: &MessageDescriptor, key: &str, node: &Node, path: &str) {
        let fields: Vec<_> = of.fields().collect();
        let known: Vec<&str> = fields.iter().map(FieldDescriptor::json_name).collect();
        let advice = hints::for_field(path).unwrap_or_else(|| suggestion(key, &known));
        self.report(node.location.key, path, format!("unknown field; {advice}"));
        self.hints_within(node, path);
    }

    /// Reports the fields of Kubernetes and Compose inside an unknown field, so that users fix them
    /// in one attempt.
    fn hints_within(&mut self, node: &Node, path: &str) {
        match &node.value {
            _ if self.problems.len() >= PROBLEMS_MAX => {}
            Tree::List(items) => {
                for (i, item) in items.iter().enumerate() {
                    self.hints_within(item, &format!("{path}[{i}]"));
                }
            }
            Tree::Map(entries) => {
                for (key, value) in entries {
                    let path = child(path, key);
                    if let Some(advice) = hints::for_field(&path) {
                        self.report(value.location.key, &path, format!("unknown field; {advice}"));
                    }
                    self.hints_within(value, &path);
                }
            }
            Tree::Missing | Tree::Null | Tree::Text(_) | Tree::Plain(_) => {}
        }
    }

    /// Reads `node` into one field of `message`. The field stays unset if `node` is null or
    /// invalid.
    fn read_field(
        &mut self,
        message: &mut DynamicMessage,
        field: &FieldDescriptor,
        node: &Node,
        path: &str,
    ) {
        let is_scalar = !field.is_list() && !matches!(field.kind(), Kind::Message(_));
        let value = match (&node.value, field.kind()) {
            (Tree::Null, _) => None,
            // A key with nothing after it leaves a list, map or message unset. For a scalar,
            // `read_value` reports it as a mistake.
            (Tree::Missing, _) if !is_scalar => None,
            (_, Kind::Message(entry)) if field.is_map() => {
                self.read_map(node, &entry.map_entry_value_field().kind(), path)
            }
            (_, kind) if field.is_list() => self.read_list(node, &kind, path),
            (_, kind) => self.read_value(node, &kind, path),
        };
        let Some(value) = value else { return };

        if let Some(oneof) = field.containing_oneof()
            && let Some(other) =
                oneof.fields().find(|other| other != field && message.has_field(other))
        {
            self.report(
                node.location.key,
                path,
                format!("can't be combined with `{}`", other.json_name()),
            );
        }

        message.set_field(field, value);
    }

    fn read_map(&mut self, node: &Node, kind: &Kind, path: &str) -> Option<Value> {
        let mut entries = Vec::new();
        for (key, entry) in self.read_entries(node, path)? {
            if let Some(value) = self.read_value(entry, kind, &child(path, key)) {
                entries.push((MapKey::String(key.clone()), value));
            }
        }
        Some(Value::Map(entries.into_iter().collect()))
    }

    fn read_list(&mut self, node: &Node, kind: &Kind, path: &str) -> Option<Value> {
        let Tree::List(items) = &node.value else { return self.report_expected(LIST, node, path) };
        let items = (0..)
            .zip(items)
            .filter_map(|(i, item)| self.read_value(item, kind, &format!("{path}[{i}]")));
        Some(Value::List(items.collect()))
    }

    /// Reads a single value of the type `kind`. Returns `None` after reporting a problem.
    fn read_value(&mut self, node: &Node, kind: &Kind, path: &str) -> Option<Value> {
        match (kind, &node.value) {
            // A `StringList` only wraps a list, and is written as that list.
            (Kind::Message(of), _) if of.full_name() == STRING_LIST => {
                let mut list = DynamicMessage::new(of.clone());
                list.set_field_by_number(1, self.read_list(node, &Kind::String, path)?);
                Some(Value::Message(list))
            }
            // Durations and timestamps are messages too, but are written as text.
            (Kind::Message(of), _) if !matches!(of.full_name(), DURATION | TIMESTAMP) => {
                self.read_message(node, of, path).map(Value::Message)
            }
            (_, Tree::Text(text) | Tree::Plain(text)) => match parse_scalar(text, kind, path) {
                Ok(value) => Some(value),
                Err(why) => {
                    self.report(node.location.value, path, why);
                    None
                }
            },
            (_, Tree::List(_) | Tree::Map(_)) => self.report_expected("a single value", node, path),
            (_, Tree::Missing | Tree::Null) => {
                let advice =
                    if *kind == Kind::String { "; use \"\" for an empty string" } else { "" };
                self.report(node.location.key, path, format!("missing value{advice}"));
                None
            }
        }
    }

    fn report_expected<T>(&mut self, shape: &str, node: &Node, path: &str) -> Option<T> {
        let example = hints::example(path).map(|example| format!("; for example `{example}`"));
        self.report(
            node.location.value,
            path,
            format!("expected {shape}{}", example.unwrap_or_default()),
        );
        None
    }

    fn report(&mut self, position: Position, field: &str, mut text: String) {
        if self.problems.len() < PROBLEMS_MAX {
            shorten(&mut text, 600);
            self.problems.push(Problem { position, field: field.into(), text });
        }
    }
}

/// Returns the path of a mapping's entry. A key may be megabytes long, and is repeated in every
/// path below it.
fn child(path: &str, key: &str) -> String {
    let key = &key[..key.floor_char_boundary(320)];
    if path.is_empty() { key.into() } else { format!("{path}.{key}") }
}

/// Parses `text` as a value of the type `kind`. The error is a message for the user.
fn parse_scalar(text: &str, kind: &Kind, path: &str) -> Result<Value, String> {
    let not_unsigned = |_| "expected a non-negative integer".to_owned();
    match kind {
        Kind::String => Ok(Value::String(text.into())),
        Kind::Bytes => {
            let bytes = BASE64.decode(text.split_whitespace().collect::<String>());
            bytes.map(|bytes| Value::Bytes(bytes.into())).map_err(|_| "invalid base64".into())
        }
        Kind::Bool => match text.to_ascii_lowercase().as_str() {
            "true" | "yes" | "on" => Ok(Value::Bool(true)),
            "false" | "no" | "off" => Ok(Value::Bool(false)),
            _ => Err("expected true or false".into()),
        },
        Kind::Uint32 => text.parse().map(Value::U32).map_err(not_unsigned),
        Kind::Uint64 => text.parse().map(Value::U64).map_err(not_unsigned),
        Kind::Int32 => text.parse().map(Value::I32).map_err(|_| "expected an integer".into()),
        Kind::Enum(of) => {
            let values = value_names(of);
            let found = values.iter().find(|(name, _)| name.eq_ignore_ascii_case(text));
            let known: Vec<&str> = values.iter().map(|(name, _)| name.as_str()).collect();
            found
                .map(|(_, number)| Value::EnumNumber(*number))
                .ok_or_else(|| unknown_value(path, text, &known))
        }
        Kind::Message(of) => parse_duration_or_timestamp(text, of),
        other => Err(format!("the type {other:?} has no JSON form")),
    }
}

/// Reads a `Timestamp` or a `Duration`, which have the same fields.
fn parse_duration_or_timestamp(text: &str, of: &MessageDescriptor) -> Result<Value, String> {
    let time = if of.full_name() == DURATION {
        parse_duration(text).ok_or_else(|| {
            format!("invalid duration {text:?}: use a value such as 250ms, 10s or 1m 30s")
        })?
    } else {
        parse_unix_time(text).ok_or_else(|| {
            format!("invalid time {text:?}: use a value such as 2026-01-31T12:00:00Z")
        })?
    };

    let mut message = DynamicMessage::new(of.clone());
    message.set_field_by_number(1, Value::I64(time.as_secs().try_into().unwrap_or(i64::MAX)));
    message.set_field_by_number(2, Value::I32(time.subsec_nanos().cast_signed()));

    Ok(Value::Message(message))
}

fn parse_duration(text: &str) -> Option<Duration> {
    // humantime panics on a sum of 2^64 seconds.
    let mut numbers = text.split(|c: char| !c.is_ascii_digit());
    if text.len() > 64 || numbers.any(|digits| digits.len() > 10) {
        return None;
    }

    humantime::parse_duration(text).ok()
}

fn parse_unix_time(text: &str) -> Option<Duration> {
    humantime::parse_rfc3339_weak(text).ok()?.duration_since(UNIX_EPOCH).ok()
}

/// Returns the problem with a value that is none of the `known` ones.
pub(crate) fn unknown_value(path: &str, written: &str, known: &[&str]) -> String {
    let advice =
        hints::for_value(path, written).map_or_else(|| suggestion(written, known), String::from);
    format!("unknown value {written:?}; {advice}")
}

/// Returns a "did you mean" hint for a misspelled name, or else lists all valid names.
fn suggestion(written: &str, known: &[&str]) -> String {
    match suggest::nearest(written, known) {
        Some(name) => format!("did you mean {name:?}?"),
        None if known.is_empty() => "expected no fields".into(),
        None => format!("expected one of: {}", known.join(", ")),
    }
}
