//! Recognizes passwords, and keeps those from variables out of the fields that viewers can read.

use crate::Manifest;
use crate::node::{Node, Value};
use crate::report::Diagnostics;

/// The manifest's fields that may have a password, because viewers don't get their values.
const HIDDEN_FIELDS: [&str; 5] = ["command", "args", "env", "headers", "directives"];
/// The manifest's fields that name a Secret, for which `TLS_SECRET` is a natural variable.
const SECRET_NAME_FIELDS: [&str; 2] = ["files", "tlsSecret"];

/// Whether an environment variable should be treated as a password. Errs toward yes.
pub fn looks_secret(name: &str, value: &str) -> bool {
    let name = name.to_uppercase();
    let by_name = ["PASS", "PWD", "SECRET", "TOKEN", "KEY", "CREDENTIAL", "SALT", "AUTH"]
        .iter()
        .any(|word| name.contains(word));
    let login = value.split_once("://").and_then(|(_, rest)| rest.split_once('@'));
    (by_name && !name.ends_with("_FILE") && !value.is_empty())
        || login.is_some_and(|(login, _)| login.contains(':'))
}

/// Whether a variable of the project holds a password. Errs toward no, because a yes can refuse the
/// project: `KEYCLOAK_VERSION` and `PWD` are common in image names and paths.
pub(crate) fn is_password(name: &str, value: &str) -> bool {
    const ENDINGS: &str = "PASSWORD PASSWD PASSPHRASE SECRET TOKEN APIKEY API_KEY ACCESS_KEY \
                           SECRET_KEY PRIVATE_KEY _PASS _PW _PWD";

    let name = name.to_uppercase();
    let by_name = name == "PASS" || ENDINGS.split(' ').any(|ending| name.ends_with(ending));
    by_name && !matches!(value, "" | "true" | "false") && !value.starts_with(['/', '.', '~'])
}

/// Drops the labels of a workload that contain a password, and reports any other field that would
/// show one to viewers.
pub(crate) fn keep_from_viewers(Manifest(workload): &mut Manifest, report: &mut Diagnostics) {
    if let Value::Map(labels) = &mut workload.slot_at("metadata.labels").value {
        for (_, label) in labels.extract_if(.., |(_, label)| label.location.password.is_some()) {
            let variable = label.location.password.as_deref().unwrap_or_default();
            report.warn(&label, format!("ignored: viewers would see {variable} in this label"));
        }
    }

    if let Some(spec) = workload.get("spec") {
        report_visible(spec, report);
    }
}

fn report_visible(node: &Node, report: &mut Diagnostics) {
    match (&node.value, &node.location.password) {
        (Value::Map(entries), _) => {
            for (key, child) in entries {
                let key = key.as_str();
                if !HIDDEN_FIELDS.contains(&key) && !SECRET_NAME_FIELDS.contains(&key) {
                    report_visible(child, report);
                }
            }
        }
        (Value::List(items), _) => {
            for item in items {
                report_visible(item, report);
            }
        }
        (Value::Text(_) | Value::Plain(_), Some(variable)) => {
            let problem = format!(
                "viewers would see the value of {variable} here; pass it in `environment`, \
                 `command` or `secrets`, or rename the variable if it is no password"
            );
            report.error(node, problem);
        }
        (Value::Text(_) | Value::Plain(_) | Value::Missing | Value::Null, _) => {}
    }
}

#[cfg(test)]
mod tests {
    use crate::{Bundle, ComposeOptions, Project};

    fn convert(keys: &str) -> Result<Project, String> {
        let variables = [("DB_PASSWORD", "hunter2"), ("KEYCLOAK_VERSION", "26"), ("PWD", "/srv")];
        let bundle = Bundle {
            files: vec![(
                "c.yaml".into(),
                format!("name: p\nservices:\n  a: {{image: i, {keys}}}"),
            )],
            options: ComposeOptions {
                environment: variables.map(|(name, value)| (name.into(), value.into())).into(),
                ..ComposeOptions::default()
            },
            directory: "/".into(),
            attachments: Default::default(),
        };
        bundle.convert().map_err(|problems| problems[0].to_string())
    }

    #[test]
    fn label_with_a_password_is_dropped() {
        let project = convert("labels: ['a=x-$DB_PASSWORD', 'b=$KEYCLOAK_VERSION']").unwrap();

        let manifest = serde_json::json!(project.workloads[0].manifest);
        assert_eq!(manifest["metadata"]["labels"], serde_json::json!({"b": "26", "compose": "p"}));
        assert!(project.warnings[0].text.contains("viewers would see DB_PASSWORD"));
    }

    #[test]
    fn password_in_a_visible_field_is_refused() {
        for (keys, field) in [
            ("hostname: $DB_PASSWORD", "hostname"),
            ("user: 'me:${DB_PASSWORD}'", "user"),
            ("x-dray: {ingress: [{host: a.example, path: '/$DB_PASSWORD'}]}", "ingress[0].path"),
        ] {
            let error = convert(keys).unwrap_err();
            let expected = format!("{field}: viewers would see the value of DB_PASSWORD");
            assert!(error.contains(&expected) && !error.contains("hunter2"), "{error}");
        }

        for keys in [
            "command: a $DB_PASSWORD, healthcheck: {test: a $DB_PASSWORD}",
            "environment: {A: $DB_PASSWORD}",
            "hostname: 'a${DB_PASSWORD:+b}$KEYCLOAK_VERSION', working_dir: $PWD",
        ] {
            convert(keys).unwrap();
        }
    }
}
