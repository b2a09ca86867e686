//! Bounds the memory and the time of a conversion, because schedulers convert untrusted files.
//!
//! Variables, `extends`, `include` and shared files let a short text stand for a long one. So all
//! that a conversion reads, copies or generates is charged to one [`Budget`]. The other limits
//! bound the steps that compare each item with all others.

use std::cell::Cell;

use crate::node::{Node, Result, SourceLocation, Value};

/// The budget of one conversion, which is room for about a hundred thousand values.
const BUDGET_BYTES: usize = 32 << 20;
/// About what one value of a tree takes in memory, without its texts.
pub(crate) const VALUE_BYTES: usize = 192;
/// The least cost of a file or a YAML document, which limits their number to a thousand.
pub(crate) const DOCUMENT_BYTES: usize = 32 << 10;
/// The least cost of reading a file that isn't YAML. With [`BUDGET_BYTES`], it limits their number
/// to about 32,000.
pub(crate) const FILE_BYTES: usize = 1 << 10;

/// Maximum length of a list or a mapping. A workload can't publish more ports than this either.
pub(crate) const ENTRIES_MAX: usize = 1024;
/// Maximum number of a service's variables, of a command's words, and of a project's mounts. A real
/// project has far fewer.
pub(crate) const ITEMS_MAX: usize = 4096;
/// Maximum number of services. Each of a project's secrets is written with all their names. Bounds
/// this quadratic work, and is far above a real project's number.
pub(crate) const SERVICES_MAX: usize = 256;
/// Maximum length of a key, and of the project's name. Above the longest DNS name.
pub(crate) const KEY_BYTES_MAX: usize = 256;

/// The keys of a service whose values are compared with those of all other services.
const COMPARED_KEYS: &str = "configs container_name depends_on deploy.labels external_links \
    extra_hosts hostname labels links networks ports profiles secrets volumes volumes_from x-dray";
/// Maximum size of the [`COMPARED_KEYS`] of all services. Bounds the time to compare them, and is
/// far above a real project's size.
const COMPARED_BYTES_MAX: usize = 512 << 10;

pub(crate) const TOO_LARGE: &str =
    "the project is too large, with its variables, files, `extends` and `include` expanded";

/// The bytes that a conversion has processed.
#[derive(Default)]
pub(crate) struct Budget(Cell<usize>);

impl Budget {
    /// Fails once the budget is used up, and ever after. The error has no location, because it
    /// ends the conversion and is replaced.
    pub(crate) fn spend(&self, bytes: usize) -> Result {
        self.0.set(self.0.get().saturating_add(bytes));
        if self.is_used_up() {
            Err(SourceLocation::default().diagnostic(TOO_LARGE))
        } else {
            Ok(())
        }
    }

    /// Spends what a copy of a tree takes.
    pub(crate) fn spend_on(&self, node: &Node) -> Result {
        self.spend(0)?;
        self.spend(size_with_overhead(node, &|node| VALUE_BYTES + node.location.field.len()))
    }

    /// Charges a variable's value. Once the budget is used up, no variable is set.
    pub(crate) fn spend_on_variable(
        &self,
        look_up: impl FnOnce() -> Option<String>,
    ) -> Option<String> {
        self.spend(0).ok()?;
        let value = look_up()?;
        self.spend(value.len()).ok()?;
        Some(value)
    }

    pub(crate) fn is_used_up(&self) -> bool {
        self.0.get() > BUDGET_BYTES
    }
}

/// Refuses a tree with an overlong key, list or mapping.
pub(crate) fn check_shape(node: &Node) -> Result {
    let length = match &node.value {
        Value::List(items) => items.len(),
        Value::Map(entries) => entries.len(),
        Value::Missing | Value::Null | Value::Text(_) | Value::Plain(_) => return Ok(()),
    };
    if length > ENTRIES_MAX {
        return Err(node.diagnostic(format!("has more than {ENTRIES_MAX} entries")));
    }

    if let Value::List(items) = &node.value {
        for item in items {
            check_shape(item)?;
        }
    }
    if let Value::Map(entries) = &node.value {
        for (key, value) in entries {
            if key.len() > KEY_BYTES_MAX {
                return Err(value.diagnostic(format!("the key exceeds {KEY_BYTES_MAX} bytes")));
            }
            check_shape(value)?;
        }
    }

    Ok(())
}

/// Refuses more services, or more connections between them, than can be compared in a short time.
pub(crate) fn check_services(root: &Node) -> Result {
    // Each value is charged this much besides its text, so that many empty values count too.
    const COMPARED_VALUE_BYTES: usize = 16;

    let Some(services) = root.find("services") else { return Ok(()) };
    if services.entries()?.len() > SERVICES_MAX {
        return Err(services.diagnostic(format!("has more than {SERVICES_MAX} entries")));
    }

    let mut bytes = 0;
    for (_, service) in services.entries()? {
        for value in COMPARED_KEYS.split_whitespace().filter_map(|key| service.find(key)) {
            bytes += size_with_overhead(value, &|_| COMPARED_VALUE_BYTES);
        }
    }

    if bytes > COMPARED_BYTES_MAX {
        return Err(services.diagnostic(format!(
            "the services' mounts, ports, labels, networks and dependencies exceed {} KiB; split \
             the project",
            COMPARED_BYTES_MAX >> 10
        )));
    }
    Ok(())
}

/// Returns the length of a tree's keys and texts, plus the `overhead` of each value.
fn size_with_overhead(node: &Node, overhead: &dyn Fn(&Node) -> usize) -> usize {
    let content = match &node.value {
        Value::Missing | Value::Null => 0,
        Value::Text(text) | Value::Plain(text) => text.len(),
        Value::List(items) => items.iter().map(|item| size_with_overhead(item, overhead)).sum(),
        Value::Map(entries) => {
            entries.iter().map(|(key, value)| key.len() + size_with_overhead(value, overhead)).sum()
        }
    };
    overhead(node) + content
}
