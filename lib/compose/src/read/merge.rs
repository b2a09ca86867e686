//! Merges one Compose tree into another (Compose specification, "Merge and override").

use dray_yaml::MergeMode;

use crate::node::{Node, Value};

/// Merges `over` into `base`, with `over` taking precedence.
pub(crate) fn merge(base: &mut Node, over: Node) {
    merge_at("", base, over);
}

/// Recursively removes the YAML values that have Compose's `!reset` tag.
pub(super) fn remove_reset(node: &mut Node) {
    match &mut node.value {
        Value::Map(entries) => entries.retain(|(_, value)| value.merging != MergeMode::Reset),
        Value::List(items) => items.retain(|item| item.merging != MergeMode::Reset),
        Value::Missing | Value::Null | Value::Text(_) | Value::Plain(_) => {}
    }

    for child in node.children_mut() {
        remove_reset(child);
    }
}

/// Merges `over` into `base`, which are both values of `key`. Mappings merge by key, lists are
/// combined, and anything else is replaced.
fn merge_at(key: &str, base: &mut Node, over: Node) {
    // The YAML tags `!reset` and `!override` turn merging off.
    if over.merging != MergeMode::Merge || base.merging == MergeMode::Reset {
        *base = over;
        return;
    }

    match (&mut base.value, over.value) {
        (Value::Map(_), Value::Map(entries)) => {
            for (name, value) in entries {
                match key {
                    // A variable without a value inherits the caller's value, so null overrides
                    // too.
                    "environment" | "args" => *base.slot(&name) = value,
                    // The user chooses these names, so a service may be called `environment`.
                    "services" | "networks" | "volumes" | "secrets" | "configs" | "depends_on" => {
                        merge(base.slot(&name), value);
                    }
                    _ => merge_at(&name, base.slot(&name), value),
                }
            }
        }
        // A command line is a single value, so it is replaced rather than extended.
        (Value::List(items), Value::List(more))
            if !matches!(key, "command" | "entrypoint" | "test") =>
        {
            for item in more {
                append_or_replace(key, items, item);
            }
        }
        // An empty value leaves a collection as it is, but clears `command` and `entrypoint`.
        (Value::Map(_) | Value::List(_), Value::Missing | Value::Null)
            if !matches!(key, "command" | "entrypoint") => {}
        (_, value) => *base = Node { value, ..over },
    }
}

/// Appends an item to a list, or replaces an equivalent item (for mounts, one with the same
/// `target`).
fn append_or_replace(key: &str, items: &mut Vec<Node>, item: Node) {
    let is_same = |other: &Node| match key {
        "volumes" | "secrets" | "configs" => other.find("target") == item.find("target"),
        _ => *other == item,
    };
    match items.iter().position(is_same) {
        Some(at) => items[at] = item,
        None => items.push(item),
    }
}
