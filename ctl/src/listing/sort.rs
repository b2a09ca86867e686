//! Sorts objects by a field of their JSON, for `--sort-by`.

use std::cmp::Ordering;
use std::str::FromStr;
use std::time::SystemTime;

use serde_json::Value;
use serde_json_path::JsonPath;

use crate::object::Object;
use crate::output::jsonpath;

/// The path of a field, as `.metadata.name` or `{.metadata.name}`.
#[derive(Debug, Clone)]
pub(super) struct SortField(JsonPath);

/// A field's value, in the form in which it is compared. Objects without the field come first.
#[derive(Debug, PartialEq, PartialOrd)]
enum SortKey {
    Missing,
    Number(f64),
    Time(SystemTime),
    Text(String),
}

impl FromStr for SortField {
    type Err = String;

    fn from_str(text: &str) -> Result<SortField, String> {
        let path = text.trim_matches(['{', '}']).trim_start_matches('.');
        jsonpath::path(&format!(".{path}")).map(SortField)
    }
}

impl SortField {
    /// Sorts in ascending order, and returns whether any object has the field.
    pub(super) fn sort(&self, objects: &mut Vec<Object>) -> serde_json::Result<bool> {
        let mut keyed = Vec::new();
        for object in objects.drain(..) {
            let json = serde_json::to_value(&object)?;
            keyed.push((self.0.query(&json).first().map_or(SortKey::Missing, SortKey::of), object));
        }

        let is_found = keyed.iter().any(|(key, _)| *key != SortKey::Missing);
        keyed.sort_by(|(one, _), (other, _)| one.partial_cmp(other).unwrap_or(Ordering::Equal));
        objects.extend(keyed.into_iter().map(|(_, object)| object));

        Ok(is_found)
    }
}

impl SortKey {
    /// The API's JSON has 64-bit integers and times as strings.
    fn of(value: &Value) -> SortKey {
        let text = value.as_str().map_or_else(|| value.to_string(), String::from);
        if let Some(number) = text.parse().ok().filter(|number: &f64| number.is_finite()) {
            SortKey::Number(number)
        } else if let Ok(time) = humantime::parse_rfc3339(&text) {
            SortKey::Time(time)
        } else {
            SortKey::Text(text)
        }
    }
}

#[cfg(test)]
mod tests {
    use dray_api::Object as _;
    use dray_proto::v1::Task;

    use super::*;

    #[test]
    fn sorts_numbers_by_value_and_texts_alphabetically() {
        let task = |name, node: &str, epoch| {
            Object::Task(Task { node: node.into(), epoch, ..Task::named(name) })
        };

        for (field, expected) in [
            (".epoch", Some("b-0 a-0 c-0")),
            ("{.node}", Some("c-0 a-0 b-0")),
            ("metadata.name", Some("a-0 b-0 c-0")),
            (".typo", None),
        ] {
            let mut tasks = vec![task("a-0", "y", 10), task("c-0", "x", 100), task("b-0", "z", 9)];
            let is_found = field.parse::<SortField>().unwrap().sort(&mut tasks).unwrap();

            let names = tasks.iter().map(Object::name).collect::<Vec<_>>().join(" ");
            assert_eq!(is_found.then_some(names.as_str()), expected, "{field}");
        }
    }
}
