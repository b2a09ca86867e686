//! Interpolates `$NAME` and `${NAME:-default}` (Compose specification, "Interpolation").

use std::cell::RefCell;

use crate::inputs::{Scope, TEXT_BYTES_MAX};
use crate::node::{Node, Value};
use crate::passwords::is_password;
use crate::report::Diagnostics;

/// Maximum nesting depth of braces in a `${...}` variable interpolation. It bounds the recursion,
/// far above the two or three levels of real files.
const NESTING_MAX: usize = 32;

/// Returns the value of a variable, if it is set.
pub(crate) type Lookup<'a> = &'a dyn Fn(&str) -> Option<String>;

/// Interpolates `${NAME}` variables in all values of a YAML tree. Keys are left unchanged.
pub(super) fn interpolate(node: &mut Node, variables: &Scope<'_>, report: &mut Diagnostics) {
    if let Value::Text(text) | Value::Plain(text) = &mut node.value {
        match expand_and_find_password(text, variables) {
            Ok((expanded, password)) => {
                *text = expanded;
                node.location.password = password.map(Into::into);
            }
            Err(problem) => report.error(node, problem),
        }
    }

    for child in node.children_mut() {
        interpolate(child, variables, report);
    }
}

/// Like [`expand`], and also names a variable whose password is in the result.
fn expand_and_find_password(
    text: &str,
    variables: &Scope<'_>,
) -> Result<(String, Option<String>), String> {
    let last_password = RefCell::new(None);
    let expanded = expand(text, &|name| {
        let value = variables.get(name)?;
        if is_password(name, &value) {
            last_password.replace(Some((name.to_owned(), value.clone())));
        }
        Some(value)
    })?;

    // `${NAME:+text}` reads a variable without showing it.
    let shown = last_password.into_inner().filter(|(_, value)| expanded.contains(value));
    Ok((expanded, shown.map(|(name, _)| name)))
}

/// Interpolates variables in a string. Unlike in Docker, an unset variable without a default is an
/// error.
pub(super) fn expand(mut text: &str, variables: Lookup<'_>) -> Result<String, String> {
    let mut expanded = String::new();
    while let Some((before, after)) = text.split_once('$') {
        let (value, rest) = if let Some(inside) = after.strip_prefix('{') {
            let end = closing_brace(inside)
                .ok_or("`${` has no closing `}`; use $$ for a literal dollar sign")?;
            (evaluate(&inside[..end], variables)?, &inside[end + 1..])
        } else {
            match split_name(after) {
                // `$$`, or a `$` that no name follows, is a literal dollar sign.
                ("", rest) => ("$".into(), rest.strip_prefix('$').unwrap_or(rest)),
                (name, rest) => (evaluate(name, variables)?, rest),
            }
        };
        expanded.extend([before, &value]);

        if expanded.len() > TEXT_BYTES_MAX {
            return Err("value is too long after variable interpolation".into());
        }

        text = rest;
    }

    Ok(expanded + text)
}

fn split_name(text: &str) -> (&str, &str) {
    let end = text.find(|c: char| !c.is_ascii_alphanumeric() && c != '_').unwrap_or(text.len());
    text.split_at(if text.starts_with(|c: char| c.is_ascii_digit()) { 0 } else { end })
}

fn closing_brace(text: &str) -> Option<usize> {
    let mut open = 0;
    for (at, c) in text.char_indices() {
        match c {
            '}' if open == 0 => return Some(at),
            '}' => open -= 1,
            '{' if open == NESTING_MAX => return None,
            '{' => open += 1,
            _ => {}
        }
    }
    None
}

/// Evaluates the expression between `${` and `}`, or the name in `$NAME`.
fn evaluate(inside: &str, variables: Lookup<'_>) -> Result<String, String> {
    const FORMS: &str = "invalid interpolation; use ${NAME}, ${NAME:-default}, ${NAME:?message}, \
                         ${NAME:+text}, or $$ for a dollar sign";

    let (name, rest) = split_name(inside);
    // The operators with a colon treat an empty value as unset.
    let value = variables(name).filter(|value| !(rest.starts_with(':') && value.is_empty()));
    if name.is_empty() {
        return Err(FORMS.into());
    }
    if rest.is_empty() {
        return value.ok_or_else(|| {
            format!(
                "variable {name} is not set; set it in the environment or in .env, use \
                 ${{{name}:-}} if it may be empty, or use $$ for a literal dollar sign"
            )
        });
    }

    let (operator, text) =
        rest.strip_prefix(':').unwrap_or(rest).split_at_checked(1).ok_or(FORMS)?;
    match (operator, value) {
        ("-" | "?", Some(value)) => Ok(value),
        ("-", None) | ("+", Some(_)) => expand(text, variables),
        ("+", None) => Ok(String::new()),
        ("?", None) => Err(format!(
            "required variable {name} is missing a value: {}",
            expand(text, variables)?
        )),
        _ => Err(FORMS.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Variables;

    #[test]
    fn expands_every_syntax() {
        let variables =
            Variables::from([("A".into(), "a$B".into()), ("EMPTY".into(), String::new())]);
        for (text, wanted) in [
            ("$A-${A}_", Some("a$B-a$B_")),
            ("$$A $1 $ ü$", Some("$A $1 $ ü$")),
            ("${EMPTY-x}|${EMPTY:-x}|${NO-x}", Some("|x|x")),
            ("${EMPTY+x}|${EMPTY:+x}|${NO+x}", Some("x||")),
            ("${NO:-${NO:-{1}}}}", Some("{1}}")),
            ("${A:-$NO}${EMPTY?x}", Some("a$B")),
            ("$NO", None),
            ("${EMPTY:?x}", None),
            ("${A", None),
            ("${}", None),
            ("${A:}", None),
            ("${Aü}", None),
            ("${A/a/b}", None),
        ] {
            let expanded = expand(text, &|name| variables.get(name).cloned());
            assert_eq!(expanded.ok().as_deref(), wanted, "{text}");
        }
    }
}
