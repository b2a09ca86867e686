//! Expands the short syntax of Compose service keys to the long syntax, so that merging and
//! conversion handle only one form.

use std::path::Path;

use crate::node::{Node, Result, Value, normalize_path};
use crate::report::Diagnostics;
use crate::short_syntax::{ShortMount, ShortPort};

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
            report.ok_or_record(rewrite(service.slot_at(path)));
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
    if is_short {
        for need in node.children_mut() {
            *need = need.with_keys(&[("condition", "service_started"), ("required", "true")]);
        }
    }
    Ok(())
}

/// Applies `rewrite` to each item of a YAML list. A single value becomes a one-item list first.
fn each(node: &mut Node, rewrite: Rewrite) -> Result {
    if let Ok(text) = node.text() {
        node.value = node.with_texts([text]).value;
    }
    node.items()?;

    for item in node.children_mut() {
        rewrite(item)?;
    }
    Ok(())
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
        let mount = ShortMount::parse(text).map_err(|problem| item.diagnostic(problem))?;
        let kind = if mount.is_bind() { "bind" } else { "volume" };
        let mut long =
            item.with_keys(&[("type", kind), ("source", mount.source), ("target", mount.target)]);

        if mount.read_only {
            long.set("read_only", item.with_plain(true));
        }
        if mount.no_copy {
            long.set("volume.nocopy", item.with_plain(true));
        }
        if let Some(propagation) = mount.propagation {
            long.set("bind.propagation", item.with_text(propagation));
        }

        *item = long;
    }

    item.set("target", absolute(item.required("target")?, "/")?);
    Ok(())
}

/// Expands a port from its short syntax, `[[ADDRESS:]PUBLISHED:]TARGET[/PROTOCOL]`.
fn port(item: &mut Node) -> Result {
    let Ok(text) = item.text() else { return Ok(()) };
    let ShortPort { host_ip, published, target, protocol } = ShortPort::split(text);

    let mut keys = vec![
        ("target", target),
        ("published", published),
        ("host_ip", host_ip),
        ("protocol", protocol),
    ];
    keys.retain(|(_, text)| !text.is_empty());

    *item = item.with_keys(&keys);
    Ok(())
}
