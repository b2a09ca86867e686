//! Checks how a workload's spec uses secrets: refuses broken references and warns about exposed
//! values.

use std::collections::BTreeSet;

use dray_model::namespace::explicit;
use dray_model::secret::{SealedValues, SecretId, SecretKind, SecretRef};
use dray_model::spec::{EnvVar, Template, WorkloadSpec};
use dray_model::validate::Violation;

use crate::refusal::Refusal;
use crate::state::State;

/// Refuses a template that references a secret or key that doesn't exist.
pub(super) fn check_sources(state: &State, template: &Template) -> Result<(), Refusal> {
    let mut violations = Vec::new();
    for (index, container) in template.containers.iter().enumerate() {
        let path = template.container_path(index);

        for (i, variable) in container.env.iter().enumerate() {
            let Some(source) = &variable.source else { continue };
            if let Err(problem) =
                values_of(state, source).and_then(|values| check_fits_variable(source, values))
            {
                let field = format!("{path}.env[{i}].{}", source.id.kind);
                violations.push(Violation { field, problem });
            }
        }

        for (i, file) in container.files.iter().enumerate() {
            if let Err(problem) = values_of(state, &file.source) {
                let field = format!("{path}.files[{i}].{}", file.source.id.kind);
                violations.push(Violation { field, problem });
            }
        }
    }

    Refusal::check_violations(violations)
}

/// Warns about unprotected passwords in a spec, unless the previous spec had the same problem.
pub(super) fn warnings(old: Option<&WorkloadSpec>, new: &WorkloadSpec) -> Vec<String> {
    let previous: BTreeSet<String> = old.into_iter().flat_map(exposures).collect();
    exposures(new).into_iter().filter(|warning| !previous.contains(warning)).collect()
}

/// Returns a warning for each way in which a spec leaves a secret value unencrypted.
fn exposures(spec: &WorkloadSpec) -> Vec<String> {
    let mut warnings = Vec::new();
    for variable in spec.template.containers.iter().flat_map(|container| &container.env) {
        if is_plain_password(variable) {
            warnings.push(format!(
                "{} looks like a password and is stored in plain text; use `secret: NAME/KEY` to \
                 encrypt it (see `clusterctl secret --help`)",
                variable.name
            ));
        }
    }

    if spec.checkpoint.is_some()
        && spec.template.sources().any(|source| source.id.kind == SecretKind::Secret)
    {
        warnings.push(
            "checkpoints contain the secrets in the task's memory unencrypted, and are copied to \
             other nodes"
                .into(),
        );
    }

    warnings
}

fn is_plain_password(variable: &EnvVar) -> bool {
    const ENDINGS: [&str; 8] =
        ["PASSWORD", "PASSWD", "_PASS", "SECRET", "TOKEN", "_KEY", "APIKEY", "PASSPHRASE"];
    let name = variable.name.to_ascii_uppercase();
    let is_switch = ["", "0", "1", "yes", "no", "true", "false"].contains(&variable.value.as_str());
    !is_switch && !name.contains("PUBLIC") && ENDINGS.iter().any(|ending| name.ends_with(ending))
}

fn values_of<'s>(state: &'s State, source: &SecretRef) -> Result<&'s SealedValues, String> {
    let id @ SecretId { kind, name } = &source.id;
    let unknown = || {
        format!(
            "{kind} {name} not found; create it with `clusterctl {kind} create {} --from-stdin {}`",
            explicit(name),
            source.key.as_deref().unwrap_or("KEY")
        )
    };
    let secret = state.secret(id).ok_or_else(unknown)?;
    let pinned = if source.pin.is_some() { secret.version(source) } else { None };
    let values = pinned.unwrap_or(&secret.values);
    let Some(missing) = source.key.as_ref().filter(|key| !values.contains_key(*key)) else {
        return Ok(values);
    };
    let keys: Vec<&str> = values.keys().map(String::as_str).collect();
    Err(format!(
        "{id} has no key {missing:?}; available keys: {}; to add it, run `clusterctl {kind} set {} \
         --from-stdin {missing}`",
        keys.join(", "),
        explicit(name)
    ))
}

fn check_fits_variable(source: &SecretRef, values: &SealedValues) -> Result<(), String> {
    if source.select(values).any(|(_, value)| value.needs_file) {
        return Err(
            "an environment variable must be text of at most 127 KiB; mount this value under \
             `files` instead"
                .into(),
        );
    }
    Ok(())
}
