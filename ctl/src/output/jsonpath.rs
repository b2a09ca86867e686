//! kubectl's JSONPath templates: text with `{.path}`, `{"\n"}` and `{range .path}...{end}`. Paths
//! follow RFC 9535.

use std::str::FromStr;

use serde_json::Value;
use serde_json_path::JsonPath;

/// A parsed JSONPath output template, as in `-o jsonpath=TEMPLATE`.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Template(Vec<Segment>);

#[derive(Debug, PartialEq, Eq)]
enum Segment {
    Text(String),
    Path(JsonPath),
    Range(JsonPath, Template),
}

impl Template {
    /// Renders the JSONPath template for a JSON value. As in kubectl, several matches are separated
    /// by spaces, and no match prints nothing.
    pub(super) fn render(&self, value: &Value) -> String {
        let mut output = String::new();
        for segment in &self.0 {
            match segment {
                Segment::Text(text) => output.push_str(text),
                Segment::Path(path) => {
                    let matches: Vec<String> =
                        path.query(value).into_iter().map(plain_text).collect();
                    output.push_str(&matches.join(" "));
                }
                Segment::Range(path, body) => {
                    for item in path.query(value) {
                        output.push_str(&body.render(item));
                    }
                }
            }
        }
        output
    }
}

/// Formats a value as JSON, but a string without quotes.
fn plain_text(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        other => other.to_string(),
    }
}

impl FromStr for Template {
    type Err = String;

    fn from_str(mut text: &str) -> Result<Template, String> {
        if !text.contains('{') {
            return Err("put the path in braces, as in jsonpath='{.items[*].metadata.name}'".into());
        }
        parse(&mut text, false)
    }
}

/// Parses a JSONPath template up to the end of the text or, inside a `{range}` block, up to its
/// `{end}`.
fn parse(rest: &mut &str, in_range: bool) -> Result<Template, String> {
    let mut segments = Vec::new();
    while let Some((text, after)) = rest.split_once('{') {
        segments.push(Segment::Text(text.into()));
        let close = closing_brace(after).ok_or("unclosed `{`")?;
        *rest = &after[close + 1..];
        segments.push(match after[..close].trim() {
            "end" if in_range => return Ok(Template(segments)),
            "end" => return Err("`{end}` without `{range}`".into()),
            quoted if quoted.starts_with(['"', '\'']) => Segment::Text(unquote(quoted)?),
            action => match action.strip_prefix("range ") {
                Some(items) => Segment::Range(path(items.trim())?, parse(rest, true)?),
                None => Segment::Path(path(action)?),
            },
        });
    }

    segments.push(Segment::Text((*rest).into()));
    if in_range { Err("`{range}` without `{end}`".into()) } else { Ok(Template(segments)) }
}

/// The offset of the first `}` outside of quotes.
fn closing_brace(text: &str) -> Option<usize> {
    let mut quote = None;
    let mut escaped = false;
    text.bytes().position(|byte| {
        match byte {
            _ if escaped => escaped = false,
            b'\\' => escaped = true,
            b'"' | b'\'' if quote.is_none() => quote = Some(byte),
            _ if quote == Some(byte) => quote = None,
            _ => {}
        }
        byte == b'}' && quote.is_none()
    })
}

fn unquote(quoted: &str) -> Result<String, String> {
    let single = quoted.strip_prefix('\'').and_then(|rest| rest.strip_suffix('\''));
    let json = single.map_or_else(|| quoted.to_owned(), |text| format!("\"{text}\""));
    serde_json::from_str(&json).map_err(|error| format!("invalid string {quoted}: {error}"))
}

pub(crate) fn path(text: &str) -> Result<JsonPath, String> {
    let relative = if text == "." { "" } else { text.trim_start_matches(['$', '@']) };
    JsonPath::parse(&format!("${relative}")).map_err(|_| {
        format!("invalid path {text:?}; write keys that contain `.` or `-` as ['my-key']")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn templates_work_as_in_kubectl() {
        let list = serde_json::json!({"items": [{"name": "a", "port": 1}, {"name": "b", "labels": {"x-y": "z"}}]});
        for (template, expected) in [
            ("{.items[*].name}", Ok("a b")),
            ("port={.items[0].port}{.missing}", Ok("port=1")),
            (
                r#"{range .items[*]}{.name}{"}\t"}{.labels}{'\n'}{end}"#,
                Ok("a}\t\nb}\t{\"x-y\":\"z\"}\n"),
            ),
            (r#"{.items[?(@.name=="b")].labels['x-y']}"#, Ok("z")),
            (".items", Err("put the path in braces")),
            ("{.items", Err("unclosed")),
            ("{range .items[*]}", Err("`{range}` without")),
            ("{end}", Err("`{end}` without")),
        ] {
            match (template.parse::<Template>(), expected) {
                (Ok(parsed), Ok(expected)) => assert_eq!(parsed.render(&list), expected),
                (Err(error), Err(expected)) => assert!(error.starts_with(expected), "{error}"),
                (other, _) => panic!("{template}: {other:?}"),
            }
        }
    }
}
