//! Merges the path, the query string and the body of an HTTP request into one tree, and reads the
//! message from it.

use dray_model::ids::is_label;
use dray_model::namespace;
use dray_model::validate::Violation;
use dray_proto::convert::ValidationError;
use percent_encoding::percent_decode_str;
use prost_reflect::{DynamicMessage, FieldDescriptor, Kind, MessageDescriptor, Value};

use super::{Captures, Input, Parameter, Route, START, nested};
use crate::json;
use crate::tree::{self, Node, Problem, Value as Tree};

/// Maximum number of parameters in a query string. Far more than a request has fields.
const PARAMETERS_MAX: usize = 1000;

impl Route {
    /// Builds the call's first or only message. `query` is percent-encoded.
    ///
    /// # Errors
    /// Names the fields that are unknown, missing, of the wrong type, or set to two different
    /// values.
    pub fn request(
        &self,
        path: &Captures,
        query: &str,
        body: &str,
    ) -> Result<DynamicMessage, ValidationError> {
        let mut root = self.body_tree(body)?;
        self.add_query(&mut root, query)?;
        self.add_path(&mut root, path)?;

        let message = json::read(&root, &self.message).map_err(violations)?;
        if !self.call.is_client_streaming() {
            return Ok(message);
        }

        // A client's stream carries these fields in the `start` of its first message.
        let mut first = DynamicMessage::new(self.call.input());
        first.set_field_by_name(START, Value::Message(message));
        Ok(first)
    }

    /// Sets the fields that a percent-encoded query string names.
    fn add_query(&self, root: &mut Node, query: &str) -> Result<(), ValidationError> {
        let query = query.replace('+', " ");
        for (index, pair) in query.split('&').filter(|pair| !pair.is_empty()).enumerate() {
            let (encoded_name, encoded_value) = pair.split_once('=').unwrap_or((pair, ""));
            // An error in either half is reported under the parameter's name.
            let name = decode(encoded_name, encoded_name)?;
            let value = decode(encoded_name, encoded_value)?;

            if index == PARAMETERS_MAX {
                let problem = "the query string has too many parameters";
                return Err(ValidationError::field(&name, problem));
            }
            if let Some(body) = self.body_field()
                && name.split('.').next() == Some(body.json_name())
            {
                let problem = "must be in the body, not in the query string";
                return Err(ValidationError::field(&name, problem));
            }

            set_field(root, &self.message, &name, &value)?;
        }

        Ok(())
    }

    /// Sets the fields that the path specifies: its parameter, and the namespace of the prefix
    /// `/v1/namespaces/NAME`.
    fn add_path(&self, root: &mut Node, path: &Captures) -> Result<(), ValidationError> {
        let Some(Parameter { field, .. }) = &self.parameter else {
            return match &path.namespace {
                Some(scope) => self.restrict_to_namespace(root, scope),
                None => Ok(()),
            };
        };

        let value = decode(field, &path.parameter)?;
        match &path.namespace {
            Some(scope) => self.set_name_in_namespace(root, field, &value, scope),
            None => set_field(root, &self.message, field, &value),
        }
    }

    /// Restricts a request whose path names no object to the namespace `scope`. That goes into the
    /// request's own field for it, or else into the filter of a list or a watch.
    fn restrict_to_namespace(&self, root: &mut Node, scope: &str) -> Result<(), ValidationError> {
        check_namespace(scope)?;
        if self.message.get_field_by_name("namespace").is_some() {
            return set_field(root, &self.message, "namespace", scope);
        }

        let condition = format!("namespace={scope}");
        edit_field(root, "filter", |filter| {
            if filter.is_empty() { condition } else { format!("{condition},{filter}") }
        });
        Ok(())
    }

    /// Sets `field` to the full name of the object `name` in the namespace `scope`.
    fn set_name_in_namespace(
        &self,
        root: &mut Node,
        field: &str,
        name: &str,
        scope: &str,
    ) -> Result<(), ValidationError> {
        check_namespace(scope)?;
        let full_name = namespace::qualify(name, scope);
        if namespace::of(&full_name) != scope {
            return Err(ValidationError::field(field, format!("is not in the namespace {scope}")));
        }

        // The body or the query string may name the object too. Qualify that name as well, so that
        // `set_field` below fails only if it is a different object.
        edit_field(root, field, |given| {
            if given.is_empty() { full_name.clone() } else { namespace::qualify(given, scope) }
        });
        if let Some(metadata) = field.strip_suffix(".name") {
            set_field(root, &self.message, &format!("{metadata}.namespace"), scope)?;
        }

        set_field(root, &self.message, field, &full_name)
    }

    fn body_tree(&self, body: &str) -> Result<Node, ValidationError> {
        let (field, node) = match &self.input {
            Input::Text(field) => (field, Some(Node::new(Tree::Text(body.into())))),
            Input::Message(field) => (field, parse(body)?),
            Input::Query | Input::Fields | Input::Upload(_) | Input::WebSocket => {
                return Ok(parse(body)?.unwrap_or_else(empty));
            }
        };
        let node = node.ok_or_else(|| {
            ValidationError::field(field.json_name(), "the request's body is empty")
        })?;
        Ok(Node::new(Tree::Map(vec![(field.json_name().into(), node)])))
    }
}

/// Reads a whole message from JSON, such as a text message of a WebSocket.
///
/// # Errors
/// Fails on a syntax error, and names the fields that are unknown, missing or of the wrong type.
pub fn read_message(text: &str, of: &MessageDescriptor) -> Result<DynamicMessage, ValidationError> {
    json::read(&parse(text)?.unwrap_or_default(), of).map_err(violations)
}

fn check_namespace(name: &str) -> Result<(), ValidationError> {
    if !is_label(name) {
        let problem = "must be 1 to 63 characters of a-z, 0-9 and '-'";
        return Err(ValidationError::field("namespace", problem));
    }
    Ok(())
}

/// Parses at most one document, which must be a mapping.
fn parse(text: &str) -> Result<Option<Node>, ValidationError> {
    let mut documents = tree::parse(text).map_err(|problem| violations(vec![problem]))?;
    match documents.as_slice() {
        [] | [Node { value: Tree::Map(_), .. }] => Ok(documents.pop()),
        _ => Err(ValidationError::field("body", "expected one JSON object")),
    }
}

/// Sets a field such as `size.rows`, or appends to it if it is a list. Unknown fields are left to
/// [`json::read`].
fn set_field(
    root: &mut Node,
    of: &MessageDescriptor,
    name: &str,
    text: &str,
) -> Result<(), ValidationError> {
    let (keys, field) = resolve(of, name);
    let is_list = field.as_ref().is_some_and(FieldDescriptor::is_list);
    // A boolean without a value, as in `?follow`, is true.
    let is_flag = text.is_empty() && field.is_some_and(|field| field.kind() == Kind::Bool);
    let value = Node::new(Tree::Text(if is_flag { "true" } else { text }.into()));

    let Some(node) = keys.into_iter().try_fold(root, ensure_entry) else {
        return Err(ValidationError::field(name, "is inside a value that isn't a mapping"));
    };

    match &mut node.value {
        Tree::Missing | Tree::Null if is_list => node.value = Tree::List(vec![value]),
        Tree::Missing | Tree::Null => *node = value,
        Tree::List(items) => items.push(value),
        // Repeating the same value is harmless.
        Tree::Text(other) | Tree::Plain(other) if value.text() == Ok(other.as_str()) => {}
        Tree::Text(_) | Tree::Plain(_) | Tree::Map(_) => {
            return Err(ValidationError::field(
                name,
                "has two different values in the path, the query string or the body",
            ));
        }
    }

    Ok(())
}

/// Replaces the text of a field. One that isn't set is empty, and one of the wrong type is left to
/// [`json::read`].
fn edit_field(root: &mut Node, name: &str, change: impl FnOnce(&str) -> String) {
    let Some(node) = name.split('.').try_fold(root, ensure_entry) else { return };
    if !matches!(node.value, Tree::List(_) | Tree::Map(_)) {
        node.value = Tree::Text(change(node.text().unwrap_or_default()));
    }
}

/// Splits a name into the keys that lead to its value, and returns the field there. A map's keys
/// may contain dots.
fn resolve<'n>(of: &MessageDescriptor, name: &'n str) -> (Vec<&'n str>, Option<FieldDescriptor>) {
    let Some((first, rest)) = name.split_once('.') else {
        return (vec![name], of.get_field_by_json_name(name));
    };

    let (mut keys, field) = match of.get_field_by_json_name(first).as_ref().and_then(nested) {
        Some(of) => resolve(&of, rest),
        None => (vec![rest], None),
    };
    keys.insert(0, first);

    (keys, field)
}

/// Returns a mapping's entry, which is created if necessary.
fn ensure_entry<'n>(node: &'n mut Node, key: &str) -> Option<&'n mut Node> {
    if matches!(node.value, Tree::Missing | Tree::Null) {
        *node = empty();
    }

    let Tree::Map(entries) = &mut node.value else { return None };
    let index = entries.iter().position(|(name, _)| name == key).unwrap_or(entries.len());
    if index == entries.len() {
        entries.push((key.into(), Node::default()));
    }

    Some(&mut entries[index].1)
}

fn empty() -> Node {
    Node::new(Tree::Map(Vec::new()))
}

fn decode(field: &str, encoded: &str) -> Result<String, ValidationError> {
    percent_decode_str(encoded)
        .decode_utf8()
        .map(String::from)
        .map_err(|_| ValidationError::field(field, "must be UTF-8"))
}

fn violations(problems: Vec<Problem>) -> ValidationError {
    ValidationError { violations: problems.into_iter().map(violation).collect() }
}

fn violation(Problem { position, field, text }: Problem) -> Violation {
    Violation {
        field: if field.is_empty() { "body".into() } else { field },
        problem: if position.line == 0 { text } else { format!("{text} (line {})", position.line) },
    }
}
