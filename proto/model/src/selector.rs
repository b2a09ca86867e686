//! Label selectors: `key=value`, `key!=value`, `key`, `!key`, `key in (a,b)`, `key notin (a,b)`, joined by commas.

use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;

/// A label selector: a list of requirements that must all be met. An empty selector matches everything.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Selector {
    text: String,
    requirements: Vec<Requirement>,
}

/// A part of a selector that can't be parsed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid selector requirement {0:?}: expected key=value, key!=value, key, !key or key in (a,b)")]
pub struct SelectorError(String);

#[derive(Debug, Clone, PartialEq, Eq)]
enum Requirement {
    In(String, Vec<String>),
    NotIn(String, Vec<String>),
    Exists(String),
    Absent(String),
}

impl FromStr for Selector {
    type Err = SelectorError;
    fn from_str(text: &str) -> Result<Selector, SelectorError> {
        let mut in_list = false;
        let separates = |c: char| {
            in_list = c == '(' || (in_list && c != ')');
            c == ',' && !in_list
        };
        let parts = text.split(separates).map(str::trim);
        let parts = parts.filter(|_| !text.trim().is_empty());
        Ok(Selector {
            text: text.into(),
            requirements: parts.map(Requirement::parse).collect::<Result<_, _>>()?,
        })
    }
}

impl TryFrom<String> for Selector {
    type Error = SelectorError;
    fn try_from(text: String) -> Result<Selector, SelectorError> {
        text.parse()
    }
}

impl From<Selector> for String {
    fn from(selector: Selector) -> String {
        selector.text
    }
}

impl fmt::Display for Selector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.text)
    }
}

impl Selector {
    /// Whether `labels` meets every requirement of the selector.
    pub fn selects(&self, labels: &Labels) -> bool {
        self.requirements.iter().all(|requirement| requirement.admits(labels.get(requirement.key())))
    }
}

/// Finds a label key whose requirements are unsatisfiable for a node that has the labels `fixed` and must
/// match all `selectors`.
pub(crate) fn contradiction<'a>(fixed: &Labels, selectors: &[&'a Selector]) -> Option<&'a String> {
    let all = || selectors.iter().flat_map(|selector| &selector.requirements);
    let can_hold = |key: &String| {
        let rules: Vec<_> = all().filter(|rule| rule.key() == key).collect();
        let holds = |value: Option<&String>| rules.iter().all(|rule| rule.admits(value));
        let listed = rules
            .iter()
            .find_map(|rule| if let Requirement::In(_, values) = rule { Some(values) } else { None });
        match (fixed.get(key), listed) {
            (Some(value), _) => holds(Some(value)),
            (None, Some(values)) => values.iter().any(|value| holds(Some(value))),
            // A comma stands for "any other value", because no value list can contain it.
            (None, None) => holds(None) || holds(Some(&",".into())),
        }
    };
    all().map(Requirement::key).collect::<BTreeSet<_>>().into_iter().find(|key| !can_hold(key))
}

impl Requirement {
    fn parse(text: &str) -> Result<Requirement, SelectorError> {
        let (requirement, key) = if let Some((key, values)) = listed(text, " in") {
            (Requirement::In(key.into(), values), key)
        } else if let Some((key, values)) = listed(text, " notin") {
            (Requirement::NotIn(key.into(), values), key)
        } else if let Some((key, value)) = text.split_once("!=") {
            (Requirement::NotIn(key.into(), vec![value.into()]), key)
        } else if let Some((key, value)) = text.split_once('=') {
            (Requirement::In(key.into(), vec![value.trim_start_matches('=').into()]), key)
        } else if let Some(key) = text.strip_prefix('!') {
            (Requirement::Absent(key.into()), key)
        } else {
            (Requirement::Exists(text.into()), text)
        };
        let fine = |c: char| c.is_ascii_alphanumeric() || "-_./".contains(c);
        if key.is_empty() || !key.chars().all(fine) {
            return Err(SelectorError(text.into()));
        }
        Ok(requirement)
    }

    fn key(&self) -> &String {
        let (Requirement::In(key, _)
        | Requirement::NotIn(key, _)
        | Requirement::Exists(key)
        | Requirement::Absent(key)) = self;
        key
    }

    /// Whether this selector requirement is met when its label has `value`, or is absent if `None`.
    fn admits(&self, value: Option<&String>) -> bool {
        match self {
            Requirement::In(_, values) => value.is_some_and(|value| values.contains(value)),
            Requirement::NotIn(_, values) => !value.is_some_and(|value| values.contains(value)),
            Requirement::Exists(_) => value.is_some(),
            Requirement::Absent(_) => value.is_none(),
        }
    }
}

/// Parses `key OPERATOR (a,b)` into the key and the values.
fn listed<'a>(text: &'a str, operator: &str) -> Option<(&'a str, Vec<String>)> {
    let (before, values) = text.strip_suffix(')')?.split_once('(')?;
    let key = before.trim_end().strip_suffix(operator)?.trim_end();
    Some((key, values.split(',').map(|value| value.trim().to_owned()).collect()))
}

/// Labels of a workload or a node.
pub type Labels = BTreeMap<String, String>;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn selectors_match_labels() {
        let labels = Labels::from([("tier".into(), "front".into()), ("zone".into(), "a".into())]);
        for (selector, selected) in [
            ("", true),
            (" ", true),
            ("tier=front", true),
            ("tier==front", true),
            ("tier=front,zone!=b", true),
            ("tier=front, zone=b", false),
            ("tier", true),
            ("!tier", false),
            ("!disk,disk!=ssd", true),
            ("disk", false),
            ("tier in (back, front),zone=a", true),
            ("tier in (ml,cache)", false),
            ("zone notin (a,b)", false),
            ("disk notin (ssd)", true),
        ] {
            assert_eq!(Selector::from_str(selector).unwrap().selects(&labels), selected, "{selector:?}");
        }
    }

    #[test]
    fn invalid_selectors_are_rejected() {
        for bad in [",", "a,,b", "=x", "!=x", "!", "a b", "a in (b", "in (b)"] {
            assert!(Selector::from_str(bad).is_err(), "{bad:?}");
        }
    }
}
