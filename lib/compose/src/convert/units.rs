//! Converts scalar values from Compose syntax to manifest syntax.

use std::time::Duration;

use crate::limits::ITEMS_MAX;
use crate::node::{Node, Result, Value};
use crate::short_syntax::{parse_size, scaled};

/// Converts one Compose value to a manifest value. A null result omits the field.
pub(super) type Converter = fn(&Node) -> Result<Node>;

pub(super) fn text(node: &Node) -> Result<Node> {
    Ok(match node.text()? {
        "" => node.with(Value::Null),
        text => node.with_text(text),
    })
}

pub(super) fn flag(node: &Node) -> Result<Node> {
    Ok(node.with_plain(node.flag()?))
}

pub(super) fn number(node: &Node) -> Result<Node> {
    Ok(node.with_plain(node.number()?))
}

/// Converts a numeric limit, where 0 and -1 mean unlimited.
pub(super) fn limit(node: &Node) -> Result<Node> {
    if matches!(node.text()?, "0" | "-1") { Ok(node.with(Value::Null)) } else { number(node) }
}

pub(super) fn time(node: &Node) -> Result<Node> {
    Ok(with_time(node, duration(node)?))
}

pub(super) fn duration(node: &Node) -> Result<Duration> {
    humantime::parse_duration(node.text()?)
        .map_err(|_| node.diagnostic("expected a duration such as 10s or 1m30s"))
}

pub(super) fn with_time(node: &Node, time: Duration) -> Node {
    node.with_text(humantime::format_duration(time).to_string())
}

/// Converts a CPU count to millicores: `0.5` becomes `500m`.
pub(super) fn cpus(node: &Node) -> Result<Node> {
    match scaled(node.text()?, 1000.0) {
        None => Err(node.diagnostic("expected a number of CPUs such as 0.5")),
        Some(0) => Ok(node.with(Value::Null)),
        Some(millis) => Ok(node.with_text(format!("{millis}m"))),
    }
}

/// Converts a size: `1.5g` becomes `1536Mi`.
pub(super) fn bytes(node: &Node) -> Result<Node> {
    match parse_size(node.text()?) {
        None => Err(node.diagnostic("expected a size such as 512m or 2g")),
        Some(0) => Ok(node.with(Value::Null)),
        Some(bytes) if bytes.is_multiple_of(1 << 20) => {
            Ok(node.with_text(format!("{}Mi", bytes >> 20)))
        }
        Some(bytes) => Ok(node.with_plain(bytes)),
    }
}

/// Converts a file mode. The value is octal unless it is unquoted and has no leading zero.
pub(super) fn mode(node: &Node) -> Result<Node> {
    let text = node.text()?;
    let radix =
        if matches!(node.value, Value::Plain(_)) && !text.starts_with('0') { 10 } else { 8 };
    let mode = u32::from_str_radix(text.trim_start_matches("0o"), radix);
    Ok(node.with_text(format!(
        "{:04o}",
        mode.map_err(|_| node.diagnostic("expected a file mode such as 0440"))?
    )))
}

/// Normalizes capability names: `cap_net_raw` becomes `NET_RAW`.
pub(super) fn capabilities(node: &Node) -> Result<Node> {
    let name =
        |item: &Node| Ok(item.with_text(item.text()?.to_uppercase().trim_start_matches("CAP_")));
    Ok(node.with(Value::List(node.items()?.iter().map(name).collect::<Result<_>>()?)))
}

/// Returns the arguments of a command. A single string is split by shell rules.
pub(super) fn command_args(node: &Node) -> Result<Vec<String>> {
    let Ok(line) = node.text() else {
        return node.items()?.iter().map(|word| Ok(word.text()?.into())).collect();
    };
    // shlex treats # as a comment but Docker doesn't, so mask it with NUL, which no command can
    // contain.
    let masked = line.replace('#', "\0");
    let mut lexer = shlex::Shlex::new(&masked);
    let words: Vec<String> = lexer.by_ref().take(ITEMS_MAX + 1).collect();
    if lexer.had_error {
        return Err(node.diagnostic("the command has an unterminated quote"));
    }
    if words.len() > ITEMS_MAX {
        return Err(node.diagnostic(format!("the command has more than {ITEMS_MAX} words")));
    }

    Ok(words.iter().map(|word| word.replace('\0', "#")).collect())
}
