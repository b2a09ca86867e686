//! Parses a Compose file, and gives each value its file and field.

use std::collections::BTreeMap;
use std::sync::Arc;

use dray_yaml::{MergeMode, Position, Positions};

use crate::limits::{Budget, DOCUMENT_BYTES, VALUE_BYTES, check_shape};
use crate::node::{ComposeFile, Node, Result, SourceLocation, Value};

/// Maximum length of a value's path. A key may be megabytes long, and is repeated in every path
/// below it. This fits any ordinary path.
const FIELD_CHARS_MAX: usize = 200;

type ParsedNode = dray_yaml::Node<Positions>;
type ParsedValue = dray_yaml::Value<Positions>;

/// Parses a file into its non-empty YAML documents.
pub(super) fn documents(file: &Arc<ComposeFile>, text: &str, budget: &Budget) -> Result<Vec<Node>> {
    let (parsed, built_bytes) = dray_yaml::parse_with_cost(text)
        .map_err(|error| location(file, error.location, "").diagnostic(error.text))?;
    budget.spend(built_bytes + DOCUMENT_BYTES * parsed.len().max(1))?;

    let mut documents = Vec::new();
    for document in parsed {
        let document = locate(document, file, "", budget)?;
        check_shape(&document)?;
        documents.push(document);
    }

    Ok(documents)
}

/// Converts the parsed value at the path `field` to a [`Node`], giving it and all values within it
/// their locations. Each value is charged to `budget`, which limits the memory that a Compose file
/// can take.
fn locate(
    parsed: ParsedNode,
    file: &Arc<ComposeFile>,
    field: &str,
    budget: &Budget,
) -> Result<Node> {
    let location = location(file, parsed.location.key, field);
    budget.spend(VALUE_BYTES + field.len() + parsed.text().map_or(0, str::len))?;
    if parsed.merging == MergeMode::Unknown {
        return Err(location.diagnostic(
            "unknown YAML tag; use !reset or !override, or quote a string that starts with !",
        ));
    }

    let value = match parsed.value {
        ParsedValue::Missing | ParsedValue::Null => Value::Null,
        ParsedValue::Text(text) => Value::Text(text),
        ParsedValue::Plain(text) => Value::Plain(text),
        ParsedValue::List(items) => Value::List(locate_items(items, &location, budget)?),
        ParsedValue::Map(entries) => Value::Map(locate_entries(entries, &location, budget)?),
    };

    Ok(Node { value, location, merging: parsed.merging })
}

fn locate_items(
    items: Vec<ParsedNode>,
    list: &SourceLocation,
    budget: &Budget,
) -> Result<Vec<Node>> {
    let items = items.into_iter().enumerate();
    items
        .map(|(i, item)| locate(item, &list.file, &format!("{}[{i}]", list.field), budget))
        .collect()
}

fn locate_entries(
    entries: Vec<(String, ParsedNode)>,
    map: &SourceLocation,
    budget: &Budget,
) -> Result<Vec<(String, Node)>> {
    let mut located = Vec::new();
    let mut lines = BTreeMap::new();
    for (key, value) in entries {
        let node = locate(value, &map.file, &format!("{}.{key}", map.field), budget)?;
        if let Some(first) = lines.insert(key.clone(), node.location.line) {
            let problem = format!("duplicate key {key:?}, first defined on line {first}");
            return Err(node.diagnostic(problem));
        }
        located.push((key, node));
    }

    Ok(located)
}

fn location(file: &Arc<ComposeFile>, position: Position, field: &str) -> SourceLocation {
    SourceLocation {
        file: Arc::clone(file),
        line: position.line,
        column: position.column,
        field: field.trim_start_matches('.').chars().take(FIELD_CHARS_MAX).collect(),
        password: None,
    }
}
