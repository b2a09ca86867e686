//! Expands the short syntax of Compose service keys to the long syntax, so that merging and
//! conversion handle only one form.

use std::path::Path;

use crate::node::{Node, Result, Value, normalize_path};
use crate::report::Diagnostics;

/// Expands one Compose value from its short syntax to its long syntax, in place.
type Rewrite = fn(&mut Node) -> Result;

const FORMS: &[(&str, Rewrite)] = &[
    ("build", |node| wrap_in_map(node, "context")),
    ("extends", |node| wrap_in_map(node, "service")),
    ("build.args", |node| pairs(node, &['='])),
    ("environment", |node| pairs(node, &['='])),
    ("labels", |node| pairs(node, &['='])),
    ("deploy.labels", |node| pairs(node, &['='])),
    ("sysctls", |node| pairs(node, &['='])),
    ("extra_hosts", |node| pairs(node, &['=', ':'])),
    ("networks", |node| pairs(node, &[])),
    ("depends_on", depends_on),
    ("tmpfs", |node| each(node, |_| Ok(()))),
    ("env_file", |node| each(node, |item| wrap_in_map(item, "path"))),
    ("secrets", |node| each(node, |item| file_reference(item, "/run/secrets"))),
    ("configs", |node| each(node, |item| file_reference(item, "/"))),
    ("volumes", |node| each(node, volume)),
    ("ports", |node| each(node, port)),
];

pub(super) fn rewrite(service: &mut Node, report: &mut Diagnostics) {
    for (path, rewrite) in FORMS {
        if service.find(path).is_some() {
            report.keep(rewrite(service.slot_at(path)));
        }
    }
}

/// Wraps a scalar in a map: `x` becomes `{ key: x }`.
fn wrap_in_map(node: &mut Node, key: &str) -> Result {
    if node.entries().is_err() {
        node.value = node.with_keys(&[(key, node.text()?)]).value;
    }
    Ok(())
}

/// Converts a list to a map: `[a=b, c]` becomes `{ a: b, c: null }`.
fn pairs(node: &mut Node, separators: &[char]) -> Result {
    let Ok(items) = node.items() else { return node.entries().map(drop) };
    let mut map = node.with_keys(&[]);
    for item in items {
        match item.text()?.split_once(separators) {
            Some((key, value)) => *map.slot(key) = item.with_text(value),
            None => *map.slot(item.text()?) = item.with(Value::Null),
        }
    }

    node.value = map.value;
    Ok(())
}

fn depends_on(node: &mut Node) -> Result {
    let is_short = node.items().is_ok();
    pairs(node, &[])?;
    for need in node.children_mut().into_iter().filter(|_| is_short) {
        *need = need.with_keys(&[("condition", "service_started"), ("required", "true")]);
    }
    Ok(())
}

/// Applies `rewrite` to each item of a YAML list. A single value becomes a one-item list first.
fn each(node: &mut Node, rewrite: Rewrite) -> Result {
    if let Ok(text) = node.text() {
        node.value = node.with_texts([text]).value;
    }
    node.items()?;
    node.children_mut().into_iter().try_for_each(rewrite)
}

/// Expands an entry of a Compose service's `secrets` or `configs` to the long syntax, and resolves
/// a relative `target` path against `dir`.
fn file_reference(item: &mut Node, dir: &str) -> Result {
    wrap_in_map(item, "source")?;
    let target = item.find("target").unwrap_or(item.required("source")?);
    item.set("target", absolute(target, dir)?);
    Ok(())
}

fn absolute(path: &Node, dir: &str) -> Result<Node> {
    Ok(path.with_text(normalize_path(&Path::new(dir).join(path.text()?)).to_string_lossy()))
}

/// Expands a mount from its short syntax, `[SOURCE:]TARGET[:OPTIONS]`.
fn volume(item: &mut Node) -> Result {
    if let Ok(text) = item.text() {
        let (source, target, options) = match text.split(':').collect::<Vec<_>>()[..] {
            [target] => ("", target, "rw"),
            [source, target] if !source.is_empty() => (source, target, "rw"),
            [source, target, options] if !source.is_empty() => (source, target, options),
            _ => return Err(item.diagnostic("expected SOURCE:TARGET or SOURCE:TARGET:ro")),
        };
        let kind = if source.starts_with(['.', '/', '~']) { "bind" } else { "volume" };
        let mut long = item.with_keys(&[("type", kind), ("source", source), ("target", target)]);

        for option in options.split(',') {
            match option {
                "ro" => long.set("read_only", item.with_plain(true)),
                "nocopy" => long.set("volume.nocopy", item.with_plain(true)),
                "shared" | "rshared" | "slave" | "rslave" => {
                    long.set("bind.propagation", item.with_text(option))
                }
                "rw" | "z" | "Z" | "cached" | "delegated" | "consistent" | "private"
                | "rprivate" => {}
                _ => {
                    return Err(
                        item.diagnostic(format!("invalid volume option {option:?}; use ro or rw"))
                    );
                }
            }
        }

        *item = long;
    }

    item.set("target", absolute(item.required("target")?, "/")?);
    Ok(())
}

/// Expands a port from its short syntax, `[[ADDRESS:]PUBLISHED:]TARGET[/PROTOCOL]`.
fn port(item: &mut Node) -> Result {
    let Ok(text) = item.text() else { return Ok(()) };
    let (numbers, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
    let parts = ["target", "published", "host_ip"].into_iter().zip(numbers.rsplitn(3, ':'));
    let keys: Vec<_> =
        parts.chain([("protocol", protocol)]).filter(|(_, text)| !text.is_empty()).collect();
    *item = item.with_keys(&keys);
    Ok(())
}
