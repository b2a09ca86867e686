//! Label selectors: `key=value`, `key!=value`, `key`, `!key`, `key in (a,b)`, `key notin (a,b)`,
//! joined by commas.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::text::string_conversions;

/// A label selector: a list of requirements that must all be met. An empty selector matches
/// everything.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Selector {
    text: String,
    requirements: Vec<Requirement>,
}

/// A part of a selector that can't be parsed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "invalid selector requirement {0:?}: expected key=value, key!=value, key, !key or key in (a,b)"
)]
pub struct SelectorError(String);

/// One condition on one label.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Requirement {
    key: String,
    /// The values that match. With `None`, the label matches if it is present.
    values: Option<Vec<String>>,
    /// Whether the label must not match, as in `!=`, `notin` and `!key`.
    is_negated: bool,
}

impl FromStr for Selector {
    type Err = SelectorError;
    fn from_str(text: &str) -> Result<Selector, SelectorError> {
        let mut requirements = Vec::new();
        if !text.trim().is_empty() {
            for part in split_requirements(text) {
                requirements.push(Requirement::parse(part.trim())?);
            }
        }

        Ok(Selector { text: text.into(), requirements })
    }
}

/// Splits a selector at the commas that aren't in a list such as `(a,b)`.
fn split_requirements(text: &str) -> impl Iterator<Item = &str> {
    let mut in_list = false;
    text.split(move |c: char| {
        match c {
            '(' => in_list = true,
            ')' => in_list = false,
            _ => {}
        }
        c == ',' && !in_list
    })
}

string_conversions!(Selector);

impl fmt::Display for Selector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.text)
    }
}

impl Selector {
    /// Whether `labels` meets every requirement of the selector.
    pub fn selects(&self, labels: &Labels) -> bool {
        self.requirements.iter().all(|requirement| requirement.admits(labels.get(&requirement.key)))
    }

    /// Like [`Selector::selects`], for labels that `value_of` computes on demand.
    pub fn selects_by(&self, value_of: impl Fn(&str) -> Option<String>) -> bool {
        self.requirements
            .iter()
            .all(|requirement| requirement.admits(value_of(&requirement.key).as_ref()))
    }

    /// Whether `value` meets the requirements for `key`.
    pub fn admits(&self, key: &str, value: &String) -> bool {
        self.requirements
            .iter()
            .all(|requirement| requirement.key != key || requirement.admits(Some(value)))
    }

    /// Splits the selector into its requirements for `key`, and the others. Both keep the whole
    /// text.
    pub fn partition(self, key: &str) -> (Selector, Selector) {
        let (own, others) =
            self.requirements.into_iter().partition(|requirement| requirement.key == key);
        (
            Selector { text: self.text.clone(), requirements: own },
            Selector { text: self.text, requirements: others },
        )
    }

    /// Returns the keys that the selector's requirements name.
    pub fn keys(&self) -> impl Iterator<Item = &str> {
        self.requirements.iter().map(|requirement| requirement.key.as_str())
    }
}

/// Finds a label key whose requirements are unsatisfiable for a node that has the labels `fixed`
/// and must match all `selectors`.
pub(crate) fn contradiction<'a>(fixed: &Labels, selectors: &[&'a Selector]) -> Option<&'a String> {
    let mut rules_by_key: BTreeMap<&String, Vec<&Requirement>> = BTreeMap::new();
    for rule in selectors.iter().flat_map(|selector| &selector.requirements) {
        rules_by_key.entry(&rule.key).or_default().push(rule);
    }

    for (key, rules) in rules_by_key {
        if !is_satisfiable(&rules, fixed.get(key)) {
            return Some(key);
        }
    }
    None
}

/// Whether a label can meet all `rules`, with the value `fixed` if there is one.
fn is_satisfiable(rules: &[&Requirement], fixed: Option<&String>) -> bool {
    let holds = |value: Option<&String>| rules.iter().all(|rule| rule.admits(value));
    if fixed.is_some() {
        return holds(fixed);
    }

    let listed = rules.iter().filter(|rule| !rule.is_negated).find_map(|rule| rule.values.as_ref());
    match listed {
        Some(values) => values.iter().any(|value| holds(Some(value))),
        // A comma stands for "any other value", because no value list can contain it.
        None => holds(None) || holds(Some(&",".into())),
    }
}

impl Requirement {
    fn parse(text: &str) -> Result<Requirement, SelectorError> {
        let (key, values, is_negated) = if let Some((key, values)) = listed(text, " in") {
            (key, Some(values), false)
        } else if let Some((key, values)) = listed(text, " notin") {
            (key, Some(values), true)
        } else if let Some((key, value)) = text.split_once("!=") {
            (key, Some(vec![value.into()]), true)
        } else if let Some((key, value)) = text.split_once('=') {
            (key, Some(vec![value.trim_start_matches('=').into()]), false)
        } else {
            (text.strip_prefix('!').unwrap_or(text), None, text.starts_with('!'))
        };

        let fine = |c: char| c.is_ascii_alphanumeric() || "-_./".contains(c);
        if key.is_empty() || !key.chars().all(fine) {
            return Err(SelectorError(text.into()));
        }

        Ok(Requirement { key: key.into(), values, is_negated })
    }

    /// Whether this selector requirement is met when its label has `value`, or is absent if `None`.
    fn admits(&self, value: Option<&String>) -> bool {
        let matches =
            value.is_some_and(|value| self.values.as_ref().is_none_or(|all| all.contains(value)));
        matches != self.is_negated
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
            assert_eq!(
                Selector::from_str(selector).unwrap().selects(&labels),
                selected,
                "{selector:?}"
            );
        }
    }

    #[test]
    fn invalid_selectors_are_rejected() {
        for bad in [",", "a,,b", "=x", "!=x", "!", "a b", "a in (b", "in (b)"] {
            assert!(Selector::from_str(bad).is_err(), "{bad:?}");
        }
    }
}
