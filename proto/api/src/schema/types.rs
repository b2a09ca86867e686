//! Describes messages in JSON Schema, in the dialect of [`crate::json`].

use prost_reflect::{EnumDescriptor, FieldDescriptor, Kind, MessageDescriptor, OneofDescriptor};
use serde_json::{Map, Value, json};

use super::comment::{Commented, POOL};
use crate::API_VERSION;
use crate::descriptor::{
    DURATION, STRING_LIST, TIMESTAMP, is_object, is_required, value_name, value_names,
};

/// What `humantime` parses.
const DURATION_PATTERN: &str = "^(0|( *[0-9]+(\\.[0-9]+)? \
    *(nanos|nsec|ns|usec|us|µs|millis|msec|ms|seconds?|secs?|s|\
    minutes?|mins?|m|hours?|hrs?|h|days?|d|weeks?|wks?|w|months?|M|years?|yrs?|y))+ *)$";

/// Which spellings of a value a schema allows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Spelling {
    /// The one that Dray prints, for code generators. Unknown fields are allowed, because releases
    /// add some.
    Canonical,
    /// All that Dray reads, such as `cpu: 1` for a string and `Always` for `always`. Unknown fields
    /// are errors.
    Accepted,
}

/// Collects the schemas of the messages and enums that other schemas refer to.
pub(super) struct Schemas {
    spelling: Spelling,
    pub(super) by_name: Map<String, Value>,
}

/// Returns the JSON Schema for manifests, in draft 7, which editors support best.
pub(super) fn manifest_schema() -> Value {
    let kinds: Vec<Kind> = message("Document").fields().map(|field| field.kind()).collect();
    let names: Vec<&str> =
        kinds.iter().filter_map(Kind::as_message).map(MessageDescriptor::name).collect();
    let mut schemas = Schemas::new(Spelling::Accepted);
    let mut cases = Vec::new();
    for (kind, name) in kinds.iter().zip(&names) {
        let pattern = in_any_case(&[name]);
        let is_kind = json!({
            "required": ["kind"],
            "properties": { "kind": { "pattern": pattern } },
        });
        cases.push(json!({ "if": is_kind, "then": schemas.of_kind(kind) }));
    }

    json!({
        "$schema": "http://json-schema.org/draft-07/schema#",
        "title": "Dray manifest",
        "type": "object",
        "required": ["apiVersion", "kind"],
        "properties": {
            "apiVersion": schemas.one_of(&[API_VERSION]),
            "kind": schemas.one_of(&names),
        },
        "allOf": cases,
        "definitions": schemas.by_name,
    })
}

pub(super) fn message(name: &str) -> MessageDescriptor {
    POOL.get_message_by_name(&format!("dray.v1.{name}")).expect("the API has this message")
}

impl Schemas {
    pub(super) fn new(spelling: Spelling) -> Schemas {
        Schemas { spelling, by_name: Map::new() }
    }

    /// Returns the schema of an object that has some of a message's fields.
    pub(super) fn of_fields(&mut self, fields: &[FieldDescriptor]) -> Value {
        let properties: Map<_, _> =
            fields.iter().map(|field| (field.json_name().into(), self.property(field))).collect();
        let required: Vec<&str> = fields
            .iter()
            .filter(|field| self.requires(field))
            .map(FieldDescriptor::json_name)
            .collect();

        let mut schema = json!({ "type": "object", "properties": properties });
        if !required.is_empty() {
            schema["required"] = json!(required);
        }

        schema
    }

    /// Returns the schema of a field's value, without its description.
    pub(super) fn of_field(&mut self, field: &FieldDescriptor) -> Value {
        match field.kind() {
            Kind::Message(entry) if field.is_map() => {
                json!({
                    "type": "object",
                    "additionalProperties": self.of_kind(&entry.map_entry_value_field().kind()),
                })
            }
            kind if field.is_list() => json!({ "type": "array", "items": self.of_kind(&kind) }),
            kind => self.of_kind(&kind),
        }
    }

    pub(super) fn of_kind(&mut self, kind: &Kind) -> Value {
        match kind {
            Kind::Message(of) if of.full_name() == STRING_LIST => {
                json!({ "type": "array", "items": self.of_kind(&Kind::String) })
            }
            Kind::Message(of) if !matches!(of.full_name(), DURATION | TIMESTAMP) => {
                self.reference(of.name(), |schemas| schemas.of_message(of))
            }
            Kind::Enum(of) => self.reference(of.name(), |schemas| schemas.of_enum(of)),
            scalar => match self.spelling {
                Spelling::Canonical => canonical(scalar),
                Spelling::Accepted => accepted(scalar),
            },
        }
    }

    fn reference(&mut self, name: &str, define: impl FnOnce(&mut Schemas) -> Value) -> Value {
        if !self.by_name.contains_key(name) {
            // The placeholder ends the recursion if a message contains itself.
            self.by_name.insert(name.into(), Value::Null);
            self.by_name[name] = define(self);
        }

        match self.spelling {
            Spelling::Canonical => json!({ "$ref": format!("#/components/schemas/{name}") }),
            Spelling::Accepted => json!({ "$ref": format!("#/definitions/{name}") }),
        }
    }

    fn of_message(&mut self, of: &MessageDescriptor) -> Value {
        let mut schema = self.of_fields(&of.fields().collect::<Vec<_>>());
        schema["description"] = of.comment().into();
        if is_object(of) {
            schema["properties"]["apiVersion"] = self.one_of(&[API_VERSION]);
            schema["properties"]["kind"] = self.one_of(&[of.name()]);
        }

        let conflicts: Vec<Value> = of.oneofs().flat_map(|oneof| conflicts(&oneof)).collect();
        if self.spelling == Spelling::Accepted {
            schema["additionalProperties"] = false.into();
            if !conflicts.is_empty() {
                schema["not"] = json!({ "anyOf": conflicts });
            }
        }

        schema
    }

    fn property(&mut self, field: &FieldDescriptor) -> Value {
        let mut schema = match self.spelling {
            Spelling::Accepted if field.name() == "status" && is_object(field.parent_message()) => {
                json!({})
            }
            Spelling::Accepted if !is_required(field) => {
                json!({ "anyOf": [self.of_field(field), { "type": "null" }] })
            }
            Spelling::Accepted | Spelling::Canonical => self.of_field(field),
        };
        schema["description"] = field.comment().into();
        schema
    }

    /// A deleted object is reported with only its name, so in responses its other fields may be
    /// missing.
    fn requires(&self, field: &FieldDescriptor) -> bool {
        let may_be_missing = is_object(field.parent_message()) && field.name() != "metadata";
        is_required(field) && (self.spelling == Spelling::Accepted || !may_be_missing)
    }

    fn of_enum(&self, of: &EnumDescriptor) -> Value {
        let names = value_names(of);
        let mut schema =
            self.one_of(&names.iter().map(|(name, _)| name.as_str()).collect::<Vec<_>>());
        schema["description"] = describe_enum(of).into();
        schema
    }

    /// Editors complete the values of `enum`, and the pattern allows the other letter cases.
    fn one_of(&self, names: &[&str]) -> Value {
        match self.spelling {
            Spelling::Canonical => json!({ "type": "string", "enum": names }),
            Spelling::Accepted => {
                json!({
                    "type": "string",
                    "anyOf": [{ "enum": names }, { "pattern": in_any_case(names) }],
                })
            }
        }
    }
}

/// Returns an enum's comment, and a Markdown list of its values.
pub(super) fn describe_enum(of: &EnumDescriptor) -> String {
    let values = of.values().filter(|value| value.number() != 0);
    let list: String =
        values.map(|value| format!("\n- `{}`: {}", value_name(&value), value.comment())).collect();
    format!("{}\n{list}", of.comment())
}

fn canonical(scalar: &Kind) -> Value {
    match scalar {
        Kind::String => json!({ "type": "string" }),
        Kind::Bytes => json!({ "type": "string", "contentEncoding": "base64" }),
        Kind::Bool => json!({ "type": "boolean" }),
        Kind::Int32 => json!({ "type": "integer", "minimum": i32::MIN, "maximum": i32::MAX }),
        Kind::Uint32 => json!({ "type": "integer", "minimum": 0, "maximum": u32::MAX }),
        Kind::Uint64 => json!({ "type": "integer", "format": "uint64", "minimum": 0 }),
        Kind::Message(of) if of.full_name() == DURATION => {
            json!({ "type": "string", "examples": ["90s", "0.25s"] })
        }
        Kind::Message(_) => json!({ "type": "string", "format": "date-time" }),
        other => panic!("the type {other:?} has no JSON form"),
    }
}

/// Dray reads every scalar from its text, so YAML's idea of its type doesn't matter.
fn accepted(scalar: &Kind) -> Value {
    let or_text = |pattern: &str| json!({ "anyOf": [canonical(scalar), text_matching(pattern)] });
    match scalar {
        Kind::String => json!({ "type": ["string", "number", "boolean"] }),
        Kind::Bytes => {
            json!({ "type": ["string", "number", "boolean"], "pattern": "^[A-Za-z0-9+/=\\s]*$" })
        }
        Kind::Bool => or_text(&in_any_case(&["true", "false", "yes", "no", "on", "off"])),
        Kind::Int32 => or_text("^[+-]?[0-9]+$"),
        Kind::Uint32 | Kind::Uint64 => or_text("^\\+?[0-9]+$"),
        Kind::Message(of) if of.full_name() == DURATION => {
            json!({ "anyOf": [{ "type": "string", "pattern": DURATION_PATTERN }, { "const": 0 }] })
        }
        _ => json!({ "type": "string" }),
    }
}

fn text_matching(pattern: &str) -> Value {
    json!({ "type": "string", "pattern": pattern })
}

/// Returns a schema for each pair of fields that exclude each other, which matches if both are set.
fn conflicts(oneof: &OneofDescriptor) -> Vec<Value> {
    let names: Vec<String> = oneof.fields().map(|field| field.json_name().into()).collect();
    let set = json!({ "not": { "type": "null" } });
    let pairs = names.iter().enumerate().flat_map(|(i, a)| names[..i].iter().map(move |b| (b, a)));
    pairs.map(|(a, b)| json!({ "required": [a, b], "properties": { a: set, b: set } })).collect()
}

/// Returns a pattern that matches the words in any letter case. JSON Schema's patterns have no flag
/// for that.
fn in_any_case(words: &[&str]) -> String {
    let words: Vec<String> =
        words.iter().map(|word| word.chars().map(either_case).collect()).collect();
    format!("^({})$", words.join("|"))
}

fn either_case(c: char) -> String {
    if c.is_ascii_alphabetic() {
        format!("[{}{}]", c.to_ascii_lowercase(), c.to_ascii_uppercase())
    } else {
        c.into()
    }
}
