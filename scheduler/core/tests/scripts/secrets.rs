//! Script commands for secrets. In scripts, a secret value is a number that doubles as its
//! fingerprint.

use dray_model::secret::{OnChange, SealedValue, SecretFile, SecretKind, SecretRef};
use dray_scheduler_core::command::SecretWrite;
use dray_scheduler_core::{Op, State};

use crate::harness::ScriptArgs;

pub(crate) fn source(reference: &str) -> SecretRef {
    SecretRef::new(SecretKind::Secret, reference)
}

pub(crate) fn op(args: &ScriptArgs<'_>) -> Op {
    let id = source(args.at(1)).id;
    if args.at(0) == "unsecret" {
        return Op::DeleteSecret { id };
    }

    let sealed = |value: &str| SealedValue {
        ciphertext: value.into(),
        fingerprint: value.parse().unwrap(),
        ..SealedValue::default()
    };

    let pairs = args.at(2).split(',').map(|pair| pair.split_once(':').unwrap());
    let mode = serde_json::from_value(args.key("mode").unwrap_or("Replace").into()).unwrap();
    let deferred = args.key("deferred").into_iter().map(|name| name.parse().unwrap()).collect();
    Op::PutSecret(SecretWrite {
        project: args.key("project").unwrap_or_default().into(),
        id,
        values: pairs.map(|(key, value)| (key.into(), sealed(value))).collect(),
        mode,
        deferred,
    })
}

pub(crate) fn files(args: &ScriptArgs<'_>) -> Vec<SecretFile> {
    let file = |(word, on_change)| {
        Some(SecretFile {
            path: format!("/{word}"),
            source: source(args.key(word)?),
            mode: 0,
            uid: 0,
            gid: 0,
            on_change,
        })
    };

    [("file", OnChange::Restart), ("live", OnChange::Update)].into_iter().filter_map(file).collect()
}

/// Prints the secret values that a node would receive for each workload's current revision, and how
/// many previous versions are kept.
pub(crate) fn pins(state: &State) -> Vec<String> {
    let mut lines = Vec::new();
    for (name, workload) in state.workloads() {
        for source in state.template(name, workload.revision).unwrap().sources() {
            let values = state.secret(&source.id).unwrap().version(source).unwrap();
            let line = |(key, value): (_, &SealedValue)| {
                format!("{name} revision {}: {key} is {}", workload.revision, value.ciphertext)
            };
            lines.extend(source.select(values).map(line));
        }
    }

    lines.extend(
        state.secrets().map(|secret| format!("{}: {} former", secret.id, secret.previous.len())),
    );

    lines
}
