//! Label selectors: `key=value`, `key!=value`, `key`, `!key`, `key in (a,b)`, `key notin (a,b)`, joined by commas.

use dray_model::spec::Labels;
use dray_proto::convert::Invalid;

/// Requirements that labels must meet, all of them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Selector(Vec<Requirement>);

#[derive(Debug, Clone, PartialEq, Eq)]
enum Requirement {
    In(String, Vec<String>),
    NotIn(String, Vec<String>),
    Exists(String),
    Absent(String),
}

impl Selector {
    /// Parses a selector; an empty one selects everything.
    ///
    /// # Errors
    /// Names `label_selector` and the part that is wrong.
    pub fn parse(text: &str) -> Result<Selector, Invalid> {
        let mut in_list = false;
        let separates = |c: char| {
            in_list = c == '(' || (in_list && c != ')');
            c == ',' && !in_list
        };
        let parts = text.split(separates).map(str::trim);
        let parts = parts.filter(|_| !text.trim().is_empty());
        parts.map(Requirement::parse).collect::<Result<_, _>>().map(Selector)
    }

    /// Whether labels meet every requirement.
    pub fn selects(&self, labels: &Labels) -> bool {
        self.0.iter().all(|requirement| requirement.is_met(labels))
    }
}

impl Requirement {
    fn parse(text: &str) -> Result<Requirement, Invalid> {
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
            let problem = format!(
                "{text:?} is not a requirement: write key=value, key!=value, key, !key or key in (a,b)"
            );
            return Err(Invalid::field("label_selector", problem));
        }
        Ok(requirement)
    }

    fn is_met(&self, labels: &Labels) -> bool {
        match self {
            Requirement::In(key, values) => labels.get(key).is_some_and(|value| values.contains(value)),
            Requirement::NotIn(key, values) => !labels.get(key).is_some_and(|value| values.contains(value)),
            Requirement::Exists(key) => labels.contains_key(key),
            Requirement::Absent(key) => !labels.contains_key(key),
        }
    }
}

/// The key and the values of `key OPERATOR (a,b)`.
fn listed<'a>(text: &'a str, operator: &str) -> Option<(&'a str, Vec<String>)> {
    let (before, values) = text.strip_suffix(')')?.split_once('(')?;
    let key = before.trim_end().strip_suffix(operator)?.trim_end();
    Some((key, values.split(',').map(|value| value.trim().to_owned()).collect()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn selectors_select() {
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
            assert_eq!(Selector::parse(selector).unwrap().selects(&labels), selected, "{selector:?}");
        }
    }

    #[test]
    fn nonsense_is_refused() {
        for bad in [",", "a,,b", "=x", "!=x", "!", "a b", "a in (b", "in (b)"] {
            assert!(Selector::parse(bad).is_err(), "{bad:?}");
        }
    }
}
