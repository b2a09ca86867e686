//! The tree that YAML, JSON and query strings are parsed into, and the problems that are found in
//! it.

pub use dray_yaml::Position;
use dray_yaml::Positions;

/// A value and where it was written.
pub type Node = dray_yaml::Node<Positions>;
pub(crate) type Value = dray_yaml::Value<Positions>;

/// What is wrong with one part of the input.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Problem {
    pub position: Position,
    /// The field's path, such as `spec.template.containers[0].image`. Empty for a syntax error.
    pub field: String,
    pub text: String,
}

/// Parses YAML or JSON into its non-empty documents.
///
/// # Errors
/// Fails on a syntax error, and if the result would be too large.
pub fn parse(text: &str) -> Result<Vec<Node>, Problem> {
    dray_yaml::parse(text).map_err(|error| Problem {
        position: error.location,
        field: String::new(),
        text: error.text,
    })
}
