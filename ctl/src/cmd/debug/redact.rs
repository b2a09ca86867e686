//! Redacts the contents of a support bundle. Does no I/O.
//!
//! Texts are searched for the values of the cluster's Secrets, and for the values in specs that
//! look like passwords. What could hold a value that isn't known is removed.

use std::collections::BTreeSet;

use anyhow::{Context, Result};
use dray_api::redact::{
    REDACTED, TextFields, containers, hide_arguments, hide_variables, is_interpolated,
};
use dray_proto::v1 as wire;

use super::guess::{is_harmless, passwords_in};
use super::search::{DISTINCT_BYTES_MIN, Search, forms};
use super::secrets::KnownSecrets;
use crate::object::Object;

/// How a condition's message starts each line that it quotes from a log.
const QUOTED_LINE: &str = "\n  | ";

/// Finds and redacts secret values.
#[derive(Default)]
pub(super) struct Redactor {
    pub(super) known: KnownSecrets,
    in_text: Search,
    /// The Secrets' values that can't be mistaken for a name, or for a part of JSON's syntax.
    in_any_field: Search,
}

impl Redactor {
    /// Creates a redactor for the `known` Secrets, and for the passwords in the objects' specs.
    pub(super) fn new<'a>(
        objects: impl Iterator<Item = &'a Object> + Clone,
        known: KnownSecrets,
    ) -> Result<Redactor> {
        // A short value, or an object's name, appears for other reasons too.
        let names: BTreeSet<Vec<u8>> = objects.clone().map(|object| object.name().into()).collect();
        let is_distinct =
            |value: &[u8]| value.len() >= DISTINCT_BYTES_MIN && !names.contains(value);

        let mut guessed: Vec<String> =
            objects.filter_map(|object| object.spec()).flat_map(passwords_of).collect();
        for text in known.values.iter().filter_map(|value| str::from_utf8(value).ok()) {
            guessed.extend(passwords_in(text).into_iter().map(String::from));
        }
        let guessed = guessed.iter().map(String::as_bytes).filter(|value| is_distinct(value));

        let stored = known.values.iter().map(Vec::as_slice);
        let in_text = stored.clone().chain(guessed).flat_map(forms);
        let in_any_field = stored
            .filter(|value| !value.trim_ascii().contains(&b'\n'))
            .flat_map(forms)
            .filter(|form| {
                is_distinct(form) && !form.contains(&b'"') && !form.iter().all(u8::is_ascii_digit)
            });

        let failure = "failed to index the values to redact";
        let in_text = Search::new(in_text.collect()).context(failure)?;
        let in_any_field = Search::new(in_any_field.collect()).context(failure)?;
        Ok(Redactor { known, in_text, in_any_field })
    }

    /// Redacts free text, such as a log.
    pub(super) fn redact(&self, text: &[u8]) -> Vec<u8> {
        self.in_text.redact(text)
    }

    pub(super) fn redact_text(&self, text: &str) -> String {
        String::from_utf8_lossy(&self.redact(text.as_bytes())).into_owned()
    }

    /// Redacts a finished file, for a Secret's value in a field that isn't free text, such as a
    /// label.
    pub(super) fn redact_file(&self, content: &[u8]) -> Vec<u8> {
        self.in_any_field.redact(content)
    }

    /// Redacts an object's spec and status messages, in place.
    pub(super) fn redact_object(&self, object: &mut Object) {
        let is_covered = self.known.covers(object.namespace());
        let has_unknown_arguments = !is_covered || is_interpolated(&object.metadata().labels);
        if let Some(spec) = object.spec_mut() {
            if has_unknown_arguments {
                hide_arguments(spec);
            }
            hide_variables(spec, |one| !is_covered || !is_harmless(&one.name, &one.value));
            self.redact_spec(spec);
        }

        if let Object::Workload(workload) = object
            && failed_revisions(workload).iter().any(|n| !self.known.covers_revision(workload, *n))
        {
            remove_quoted_logs(object);
        }
        self.redact_each(object.texts_mut());
        self.redact_each(status_texts(object));
    }

    fn redact_spec(&self, spec: &mut wire::WorkloadSpec) {
        for route in &mut spec.ingress {
            self.redact_each([&mut route.path, &mut route.redirect, &mut route.directives]);
        }
        if let Some(template) = &mut spec.template {
            self.redact_each(template.node_selector.values_mut());
        }

        for container in containers(spec) {
            let TextFields { commands, requests } = TextFields::of(container);
            self.redact_each(commands.into_iter().flatten());
            for request in requests {
                self.redact_each([&mut request.path]);
                // Headers are often credentials.
                for value in request.headers.values_mut() {
                    *value = REDACTED.into();
                }
            }
            self.redact_each(other_texts(container));
        }
    }

    fn redact_each<'t>(&self, texts: impl IntoIterator<Item = &'t mut String>) {
        for text in texts {
            *text = self.redact_text(text);
        }
    }
}

/// Removes the last log lines of failed tasks from a workload's status.
pub(super) fn remove_quoted_logs(object: &mut Object) {
    let Object::Workload(wire::Workload { status: Some(status), .. }) = object else { return };
    let rollouts = status.revisions.iter_mut().flat_map(|revision| &mut revision.failure);
    for failure in rollouts.chain(status.runs.iter_mut().flat_map(|run| &mut run.failure)) {
        failure.last_logs.clear();
    }

    for wire::Condition { message, .. } in &mut status.conditions {
        message.truncate(message.find(QUOTED_LINE).unwrap_or(message.len()));
    }
}

/// Returns the numbers of a workload's revisions and runs that have failed.
fn failed_revisions(workload: &wire::Workload) -> Vec<u64> {
    let Some(status) = &workload.status else { return Vec::new() };
    let revisions = status.revisions.iter().filter(|revision| revision.failure.is_some());
    let runs = status.runs.iter().filter(|run| run.failure.is_some());
    revisions.map(|revision| revision.number).chain(runs.map(|run| run.number)).collect()
}

/// Returns the messages of an object's conditions, and a workload's failures. Both quote other
/// texts, such as a container's last log lines.
fn status_texts(object: &mut Object) -> Vec<&mut String> {
    let (conditions, failures) = match object {
        Object::Workload(wire::Workload { status: Some(status), .. }) => {
            let rollouts = status.revisions.iter_mut().flat_map(|revision| &mut revision.failure);
            let runs = status.runs.iter_mut().flat_map(|run| &mut run.failure);
            (&mut status.conditions, rollouts.chain(runs).collect())
        }
        Object::Task(wire::Task { conditions, .. })
        | Object::Ingress(wire::Ingress { conditions, .. })
        | Object::Migration(wire::Migration { conditions, .. })
        | Object::Checkpoint(wire::Checkpoint { conditions, .. }) => (conditions, Vec::new()),
        _ => return Vec::new(),
    };
    let failures =
        failures.into_iter().flat_map(|failure| [&mut failure.reason, &mut failure.last_logs]);
    conditions.iter_mut().map(|condition| &mut condition.message).chain(failures).collect()
}

/// Returns the free-form strings of a container, besides its [`TextFields`].
fn other_texts(container: &mut wire::Container) -> Vec<&mut String> {
    let mut texts = vec![&mut container.working_dir, &mut container.user, &mut container.hostname];
    texts.extend(container.env.iter_mut().map(|variable| &mut variable.value));
    texts.extend(container.volumes.iter_mut().map(|volume| &mut volume.mount_path));
    texts.extend(container.tmpfs.iter_mut().map(|tmpfs| &mut tmpfs.mount_path));
    texts.extend(container.files.iter_mut().map(|file| &mut file.path));
    for host_path in &mut container.host_paths {
        texts.extend([&mut host_path.path, &mut host_path.mount_path]);
    }

    let probes =
        [&mut container.healthcheck, &mut container.readiness_probe, &mut container.liveness_probe];
    for probe in probes.into_iter().flatten() {
        if let Some(wire::probe::Check::Grpc(grpc)) = &mut probe.check {
            texts.push(&mut grpc.service);
        }
    }

    texts
}

/// Returns the values in a spec's variables and command lines that may be passwords.
fn passwords_of(spec: &wire::WorkloadSpec) -> Vec<String> {
    let mut spec = spec.clone();
    let mut passwords = Vec::new();
    for container in containers(&mut spec) {
        for variable in container.env.iter().filter(|one| !is_harmless(&one.name, &one.value)) {
            passwords.push(variable.value.clone());
            passwords.extend(passwords_in(&variable.value).into_iter().map(String::from));
        }
        for command in TextFields::of(container).commands {
            passwords.extend(passwords_in(&command.join(" ")).into_iter().map(String::from));
        }
    }
    passwords
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use dray_proto::v1::hook::Action;
    use dray_proto::v1::probe::Check;

    use super::*;

    /// Returns the redactor for a cluster that has no Secrets.
    fn redactor(objects: &[Object]) -> Redactor {
        Redactor::new(objects.iter(), KnownSecrets::listed()).unwrap()
    }

    fn workload(name: &str, env: &[(&str, &str)], args: &[&str]) -> Object {
        let env = env.iter().map(|(name, value)| wire::EnvVar {
            name: (*name).into(),
            value: (*value).into(),
            ..Default::default()
        });

        let args = args.iter().map(|arg| (*arg).to_owned()).collect();
        let container = wire::Container { env: env.collect(), args, ..Default::default() };
        let template = wire::Template { containers: vec![container], ..Default::default() };
        let spec = wire::WorkloadSpec { template: Some(template), ..Default::default() };
        Object::Workload(wire::Workload { spec: Some(spec), ..dray_api::Object::named(name) })
    }

    #[test]
    fn redacts_verbatim_escaped_and_multiline_values() {
        let env = [
            ("TOKEN", "hunter2-and-more"),
            ("PREFIX", "hunter2"),
            ("KEY", "first \"line\"\nsecond line"),
            ("LEVEL", "debug"),
            ("PEER", "web"),
            ("HOST", "shop-db"),
        ];
        let objects = [workload("web", &env, &[]), workload("shop-db", &[], &[])];
        let secrets = redactor(&objects);

        for (text, clean) in [
            ("", ""),
            ("hunter2", "<redacted>"),
            ("a=hunter2-and-more,b=hunter2!", "a=<redacted>,b=<redacted>!"),
            ("hunter2hunter2", "<redacted><redacted>"),
            ("hunter", "hunter"),
            (r#"{"key":"first \"line\"\nsecond line"}"#, r#"{"key":"<redacted>"}"#),
            ("first \"line\"\nsecond line", "<redacted>"),
            ("1 second line\n", "1 <redacted>\n"),
            ("debug: shop-db is not web", "debug: shop-db is not web"),
        ] {
            assert_eq!(secrets.redact_text(text), clean, "{text}");
        }

        assert_eq!(secrets.redact(b"\xffhunter2\xfe"), b"\xff<redacted>\xfe");
    }

    #[test]
    fn redacts_env_values_but_keeps_names_and_plain_settings() {
        let env =
            [("PIN", "1"), ("EMPTY", ""), ("LONG", "hunter2-and-more"), ("COLOR", "dark-green")];
        let mut object = workload("web", &env, &["--token=hunter2-and-more", "-v"]);
        let secrets = redactor(std::slice::from_ref(&object));
        secrets.redact_object(&mut object);
        let cleaned =
            [("PIN", REDACTED), ("EMPTY", ""), ("LONG", REDACTED), ("COLOR", "dark-green")];
        assert_eq!(object, workload("web", &cleaned, &["--token=<redacted>", "-v"]));
    }

    #[test]
    fn removes_what_may_hold_an_unknown_value() {
        let quoting = |mut object: Object| {
            let Object::Workload(workload) = &mut object else { unreachable!() };
            let message = "failed\n  | hunter2".into();
            let failure = wire::TaskFailure { last_logs: "hunter2".into(), ..Default::default() };
            workload.status = Some(wire::WorkloadStatus {
                conditions: vec![wire::Condition { message, ..Default::default() }],
                runs: vec![wire::JobRun { failure: Some(failure), ..Default::default() }],
                ..Default::default()
            });
            object
        };
        let mut object = quoting(workload("web", &[("A", "hunter")], &["hunter2"]));

        Redactor::default().redact_object(&mut object);
        let shown = format!("{object:?}");
        assert!(!shown.contains("hunter") && shown.contains("failed"), "{shown}");
    }

    #[test]
    fn redacts_init_containers() {
        let mut object = workload("web", &[("TOKEN", "hunter2")], &["--token=hunter2"]);
        let template = object.spec_mut().unwrap().template.as_mut().unwrap();
        template.init_containers = std::mem::take(&mut template.containers);
        redactor(std::slice::from_ref(&object)).redact_object(&mut object);
        assert!(!format!("{object:?}").contains("hunter2"));
    }

    #[test]
    fn redacts_probes_hooks_and_routes() {
        let text = || "/a?token=hunter2".to_owned();
        let exec = || wire::ExecCheck { command: vec![text()] };
        let http = || wire::HttpCheck {
            path: text(),
            headers: BTreeMap::from([("Authorization".to_owned(), "not-in-env".to_owned())]),
            ..Default::default()
        };
        let probe = |check| Some(wire::Probe { check: Some(check), ..Default::default() });

        let mut object = workload("web", &[("TOKEN", "hunter2")], &[]);
        let spec = object.spec_mut().unwrap();
        spec.ingress.push(wire::IngressRoute { directives: text(), ..Default::default() });
        let container = &mut spec.template.as_mut().unwrap().containers[0];
        container.working_dir = text();
        container.healthcheck = probe(Check::Exec(exec()));
        container.readiness_probe = probe(Check::Http(http()));
        container.liveness_probe = probe(Check::Grpc(wire::GrpcCheck { port: 1, service: text() }));
        container.lifecycle = Some(wire::Lifecycle {
            post_start: Some(wire::Hook { action: Some(Action::Http(http())) }),
            pre_stop: Some(wire::Hook { action: Some(Action::Exec(exec())) }),
        });

        redactor(std::slice::from_ref(&object)).redact_object(&mut object);
        let shown = format!("{object:?}");
        assert!(!shown.contains("hunter2") && !shown.contains("not-in-env"), "{shown}");
        assert!(shown.contains("Authorization"), "{shown}");
    }

    #[test]
    fn redacts_object_messages() {
        let secrets = redactor(&[workload("web", &[("TOKEN", "hunter2")], &[])]);
        let text = || "it said hunter2".to_owned();
        let conditions = vec![wire::Condition { message: text(), ..Default::default() }];
        let failure = Some(wire::TaskFailure { last_logs: text(), ..Default::default() });
        let revisions = vec![wire::Revision { failure, ..Default::default() }];

        let status = wire::WorkloadStatus {
            conditions: conditions.clone(),
            revisions,
            ..Default::default()
        };

        let paths = vec![wire::IngressPath { redirect: text(), ..Default::default() }];
        let objects = [
            Object::Ingress(wire::Ingress { paths, ..Default::default() }),
            Object::Workload(wire::Workload { status: Some(status), ..Default::default() }),
            Object::Task(wire::Task { message: text(), conditions, ..Default::default() }),
            Object::Migration(wire::Migration { failure: text(), ..Default::default() }),
            Object::Event(wire::Event { message: text(), ..Default::default() }),
        ];

        for mut object in objects {
            secrets.redact_object(&mut object);
            let shown = format!("{object:?}");
            assert!(shown.contains("it said <redacted>") && !shown.contains("hunter2"), "{shown}");
        }
    }
}
