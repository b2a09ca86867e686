//! The descriptors of the public API, and what Dray's options say about them
//! (`dray/v1/options.proto`).

use std::sync::LazyLock;

use prost_reflect::{
    DescriptorPool, DynamicMessage, EnumValueDescriptor, FieldDescriptor, MessageDescriptor,
    MethodDescriptor, Value,
};

pub(crate) const TIMESTAMP: &str = "google.protobuf.Timestamp";
pub(crate) const DURATION: &str = "google.protobuf.Duration";
pub(crate) const STRING_LIST: &str = "dray.v1.StringList";

pub(crate) static POOL: LazyLock<DescriptorPool> =
    LazyLock::new(|| decode(dray_proto::DESCRIPTORS));

pub(crate) fn decode(descriptors: &[u8]) -> DescriptorPool {
    DescriptorPool::decode(descriptors).expect("the build script compiled these descriptors")
}

/// Returns the descriptor of a message of the public API.
pub(crate) fn of<M: prost::Name>() -> MessageDescriptor {
    POOL.get_message_by_name(&M::full_name())
        .expect("only messages of the public API have a JSON form")
}

/// Returns the public calls, ordered by service.
pub(crate) fn calls(pool: &DescriptorPool) -> Vec<MethodDescriptor> {
    pool.services().flat_map(|service| service.methods().collect::<Vec<_>>()).collect()
}

/// Whether a message is an object, whose JSON starts with `apiVersion` and `kind`.
pub(crate) fn is_object(message: &MessageDescriptor) -> bool {
    message.get_field_by_name("metadata").is_some()
}

pub(crate) fn is_required(field: &FieldDescriptor) -> bool {
    option(&field.options(), "required").is_some_and(|value| value == Value::Bool(true))
}

/// Returns the field that is the HTTP body of a message, if it has one.
pub(crate) fn body_of(message: &MessageDescriptor) -> Option<FieldDescriptor> {
    message.fields().find(|field| {
        option(&field.options(), "body").is_some_and(|value| value == Value::Bool(true))
    })
}

/// Returns a call's routes, such as `GET /v1/tasks/{name}`.
pub(crate) fn routes_of(call: &MethodDescriptor) -> Vec<String> {
    let Some(Value::List(routes)) = option(&call.options(), "http") else { return Vec::new() };
    routes.iter().filter_map(Value::as_str).map(String::from).collect()
}

fn option(options: &DynamicMessage, name: &str) -> Option<Value> {
    options.extensions().find(|(option, _)| option.name() == name).map(|(_, value)| value.clone())
}

/// Returns the name of an enum value in JSON: `onFailure` for `RESTART_MODE_ON_FAILURE`.
pub(crate) fn value_name(value: &EnumValueDescriptor) -> String {
    let prefix_words = value.parent_enum().name().chars().filter(char::is_ascii_uppercase).count();
    let mut words = value.name().split('_').skip(prefix_words);

    let mut name = words.next().unwrap_or_default().to_ascii_lowercase();
    for word in words {
        if word == "IP" {
            name.push_str(word);
        } else {
            name.push_str(&word[..1]);
            name.push_str(&word[1..].to_ascii_lowercase());
        }
    }
    name
}

/// Returns the JSON names of an enum's values, without the one for zero, which means that the field
/// isn't set.
pub(crate) fn value_names(of: &prost_reflect::EnumDescriptor) -> Vec<(String, i32)> {
    of.values()
        .filter(|value| value.number() != 0)
        .map(|value| (value_name(&value), value.number()))
        .collect()
}
