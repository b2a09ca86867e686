//! Parses env files (Compose specification, "Env_file format"). Error messages never include any
//! part of a value.

use super::variables::{Lookup, expand};
use crate::Variables;
use crate::limits::{Budget, VALUE_BYTES};
use crate::node::{Result, SourceLocation};

/// Parses an env file. Values may reference `outer` variables and, failing that, variables from
/// earlier lines.
///
/// Each definition, and each reference to an earlier line, is charged to `budget`, because values
/// that repeat earlier ones can grow exponentially.
pub(crate) fn parse(
    file: &SourceLocation,
    text: &str,
    outer: Lookup<'_>,
    budget: &Budget,
) -> Result<Variables> {
    let text = text.replace("\r\n", "\n");
    let mut found = Variables::new();
    let mut rest = text.trim_start();
    while !rest.is_empty() {
        let consumed = &text[..text.len() - rest.len()];
        let location = || SourceLocation {
            line: consumed.matches('\n').count() + 1,
            column: 1,
            ..file.clone()
        };
        let look_up = |name: &str| {
            outer(name).or_else(|| budget.spend_on_variable(|| found.get(name).cloned()))
        };

        let parsed = statement(&mut rest, &look_up);
        if let Some((name, value)) = parsed.map_err(|problem| location().diagnostic(problem))? {
            budget.spend(VALUE_BYTES)?;
            found.insert(name, value);
        }

        rest = rest.trim_start();
    }

    Ok(found)
}

/// Parses an env file with `format: raw`, in which quotes and dollar signs are literal.
pub(crate) fn parse_raw(text: &str, budget: &Budget) -> Result<Variables> {
    let lines = text.lines().map(str::trim_start).filter(|line| !line.starts_with('#'));
    let mut found = Variables::new();
    for (name, value) in lines.filter_map(|line| line.split_once('=')) {
        budget.spend(VALUE_BYTES)?;
        found.insert(name.into(), value.into());
    }

    Ok(found)
}

/// Consumes one comment or variable definition from the start of `rest`, the unparsed part of an
/// env file. Returns the variable's name and value, or `None` if the statement sets nothing.
fn statement(
    rest: &mut &str,
    look_up: Lookup<'_>,
) -> std::result::Result<Option<(String, String)>, String> {
    if rest.starts_with('#') {
        take_until(rest, &['\n']);
        return Ok(None);
    }

    let name = take_until(rest, &['=', ':', '\n']).trim_start_matches("export ").trim();
    if name.is_empty() || !name.chars().all(|c| c.is_alphanumeric() || "_.-[]".contains(c)) {
        return Err("expected NAME=value".into());
    }

    // A name without a value inherits the variable, if that is set.
    let Some(after) = rest.strip_prefix(['=', ':']) else {
        return Ok(look_up(name).map(|value| (name.into(), value)));
    };

    *rest = after.trim_start_matches([' ', '\t']);
    let raw_value = match rest.chars().next() {
        Some(quote @ ('"' | '\'')) => {
            quoted(rest, quote).ok_or(format!("the value of {name} has no closing quote"))?
        }
        // An unquoted value ends at the end of the line, or at a comment.
        _ => take_until(rest, &['\n']).split(" #").next().unwrap_or_default().trim_end().into(),
    };

    // Don't name the unset variable: the text after a dollar sign may be part of a password.
    let unset = |_| {
        format!(
            "the value of {name} references an unset variable; for a literal dollar sign, use \
             'single quotes'"
        )
    };
    Ok(Some((name.into(), expand(&raw_value, look_up).map_err(unset)?)))
}

fn take_until<'t>(rest: &mut &'t str, ends: &[char]) -> &'t str {
    let (taken, left) = rest.split_at(rest.find(ends).unwrap_or(rest.len()));
    *rest = left;
    taken
}

/// Consumes a quoted, possibly multi-line value of an env file. In the result, literal dollar signs
/// are escaped as `$$` so that interpolation leaves them alone. Returns `None` if the closing quote
/// is missing.
fn quoted(rest: &mut &str, quote: char) -> Option<String> {
    let mut chars = rest[1..].chars();
    let mut value = String::new();
    loop {
        match chars.next()? {
            c if c == quote => break,
            '$' if quote == '\'' => value.push_str("$$"),
            '\\' => match (quote, chars.next()?) {
                (_, c) if c == quote => value.push(c),
                ('"', 'n') => value.push('\n'),
                ('"', 'r') => value.push('\r'),
                ('"', 't') => value.push('\t'),
                ('"', '\\') => value.push('\\'),
                ('"', '$') => value.push_str("$$"),
                (_, '$') => value.push_str("\\$$"),
                (_, c) => value.extend(['\\', c]),
            },
            c => value.push(c),
        }
    }

    *rest = chars.as_str();
    Some(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_every_syntax() {
        let file = SourceLocation::of(".env".into());
        let outer = Variables::from([("OUTER".into(), "o".into())]);
        for (text, wanted) in [
            ("# A=1\n\nexport A = b c # d\r\n", "b c"),
            ("A=b#c", "b#c"),
            ("A: b", "b"),
            ("A=\nB=1", ""),
            ("B=1\nOUTER=x\nA=\"$B$OUTER\\t\\$B\\\"\" # c", "1o\t$B\""),
            ("A='$B\\t\n\\''", "$B\\t\n'"),
            ("\nA=\"b", ".env:2: the value of A has no closing quote"),
            ("A=1\nhunter 2", ".env:2: expected NAME=value"),
        ] {
            let found = parse(&file, text, &|name| outer.get(name).cloned(), &Budget::default());
            assert_eq!(
                found.map_or_else(|problem| problem.to_string(), |found| found["A"].clone()),
                wanted
            );
        }
    }

    #[test]
    fn raw_format_keeps_quotes_and_dollar_signs() {
        let found = parse_raw("# B=1\nA=\"$B\" # c=d\r\nC\n", &Budget::default()).unwrap();
        assert_eq!(found, Variables::from([("A".into(), "\"$B\" # c=d".into())]));
    }
}
