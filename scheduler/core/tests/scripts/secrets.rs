//! Script commands for secrets. In scripts, a secret value is a number that doubles as its fingerprint.

use crate::bench::Words;
use dray_model::secret::{File, Kind, OnChange, Sealed, Source};
use scheduler_core::{Op, State};

pub(crate) fn source(reference: &str) -> Source {
    Source::new(Kind::Secret, reference)
}

pub(crate) fn op(words: &Words<'_>) -> Op {
    let id = source(words.at(1)).id;
    if words.at(0) == "unsecret" {
        return Op::DeleteSecret { id };
    }
    let sealed = |value: &str| Sealed {
        ciphertext: value.into(),
        fingerprint: value.parse().unwrap(),
        ..Sealed::default()
    };
    let pairs = words.at(2).split(',').map(|pair| pair.split_once(':').unwrap());
    let mode = serde_json::from_value(words.key("mode").unwrap_or("Replace").into()).unwrap();
    let deferred = words.key("deferred").into_iter().map(|name| name.parse().unwrap()).collect();
    Op::PutSecret {
        project: String::new(),
        id,
        values: pairs.map(|(key, value)| (key.into(), sealed(value))).collect(),
        mode,
        deferred,
    }
}

pub(crate) fn files(words: &Words<'_>) -> Vec<File> {
    let file = |(word, on_change)| {
        Some(File {
            path: format!("/{word}"),
            source: source(words.key(word)?),
            mode: 0,
            uid: 0,
            gid: 0,
            on_change,
        })
    };
    [("file", OnChange::Restart), ("live", OnChange::Update)].into_iter().filter_map(file).collect()
}

/// Prints the secret values that a node would receive for each workload's current revision, and how many
/// previous versions are kept.
pub(crate) fn pins(state: &State) -> Vec<String> {
    let mut lines = Vec::new();
    for (name, workload) in state.workloads() {
        for source in state.template(name, workload.revision).unwrap().sources() {
            let values = state.secret(&source.id).unwrap().version(source).unwrap();
            let line = |(key, value): (_, &Sealed)| {
                format!("{name} revision {}: {key} is {}", workload.revision, value.ciphertext)
            };
            lines.extend(source.select(values).map(line));
        }
    }
    lines.extend(state.secrets().map(|secret| format!("{}: {} former", secret.id, secret.former.len())));
    lines
}
