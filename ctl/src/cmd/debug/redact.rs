//! Redacts environment variable values from the contents of a support bundle. Does no I/O.
//!
//! Every `env` value and HTTP header value in a workload spec is replaced, and free-form text is
//! searched for the `env` values. The search skips short values and values equal to an object name,
//! since those also occur in text for other reasons.

use std::collections::{BTreeMap, BTreeSet};

use dray_proto::v1 as wire;
use dray_proto::v1::hook::Action;
use dray_proto::v1::probe::Check;

use crate::object::Object;

/// Placeholder for a redacted value.
pub(super) const REDACTED: &str = "<redacted>";
/// Minimum length in bytes of an environment variable value that is redacted from free text such as
/// logs. Redacting `true` or `80` would make the text unreadable.
const MIN_VALUE_BYTES: usize = 6;

/// Finds and redacts environment variable values. Deliberately not `Debug`, so that the values are
/// never printed.
#[derive(Default)]
pub(super) struct Redactor {
    /// The environment variable values to redact, indexed by their first bytes. Values with the
    /// same prefix are sorted longest first.
    by_prefix: BTreeMap<[u8; MIN_VALUE_BYTES], Vec<Vec<u8>>>,
}

impl Redactor {
    /// Creates a redactor for the environment variable values in the specs of these cluster
    /// objects. Values equal to an object's name are skipped, since names appear in text for other
    /// reasons.
    pub(super) fn from_objects<'a>(objects: impl Iterator<Item = &'a Object> + Clone) -> Redactor {
        let names: BTreeSet<String> = objects.clone().map(|object| object.name()).collect();
        let mut secrets = Redactor::default();
        for value in objects.flat_map(values).filter(|value| !names.contains(*value)) {
            for form in forms(value).iter() {
                secrets.insert(form.as_bytes());
            }
        }
        secrets
    }

    fn insert(&mut self, value: &[u8]) {
        let Some(start) = value.first_chunk() else { return };
        let alike = self.by_prefix.entry(*start).or_default();
        if !alike.iter().any(|known| known == value) {
            alike.push(value.to_owned());
            alike.sort_by_key(|known| std::cmp::Reverse(known.len()));
        }
    }

    /// Returns `text` with all known environment variable values redacted.
    pub(super) fn redact(&self, text: &[u8]) -> Vec<u8> {
        let mut clean = Vec::with_capacity(text.len());
        let mut rest = text;
        while let [first, after @ ..] = rest {
            if let Some(found) = self.match_len(rest) {
                clean.extend_from_slice(REDACTED.as_bytes());
                rest = &rest[found..];
            } else {
                clean.push(*first);
                rest = after;
            }
        }

        clean
    }

    /// Returns the length of the longest environment variable value to redact that `text` starts
    /// with.
    fn match_len(&self, text: &[u8]) -> Option<usize> {
        let alike = self.by_prefix.get(text.first_chunk()?)?;
        alike.iter().find(|value| text.starts_with(value)).map(Vec::len)
    }

    /// Returns the UTF-8 `text` with all known environment variable values redacted.
    pub(super) fn redact_text(&self, text: &str) -> String {
        String::from_utf8_lossy(&self.redact(text.as_bytes())).into_owned()
    }

    /// Redacts environment variable values from a cluster object's spec and status messages, in
    /// place.
    pub(super) fn redact_object(&self, object: &mut Object) {
        if let Some(spec) = object.spec_mut() {
            self.redact_each(redact_spec(spec));
        }
        self.redact_each(object.texts_mut());
        self.redact_each(status_texts(object));
    }

    fn redact_each(&self, texts: Vec<&mut String>) {
        for text in texts {
            *text = self.redact_text(text);
        }
    }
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

/// Redacts all environment and header values in a spec, and returns its free-form strings for
/// further redaction.
fn redact_spec(spec: &mut wire::WorkloadSpec) -> Vec<&mut String> {
    let mut texts = Vec::new();
    for route in &mut spec.ingress {
        texts.extend([&mut route.path, &mut route.redirect, &mut route.directives]);
    }

    if let Some(template) = &mut spec.template {
        texts.extend(template.node_selector.values_mut());
        for container in template.init_containers.iter_mut().chain(&mut template.containers) {
            texts.extend(redact_container(container));
        }
    }

    texts
}

/// Redacts a container's environment and header values, and returns its free-form strings.
fn redact_container(container: &mut wire::Container) -> Vec<&mut String> {
    // An empty value isn't secret, and is often the misconfiguration being debugged.
    for variable in container.env.iter_mut().filter(|variable| !variable.value.is_empty()) {
        variable.value = REDACTED.to_owned();
    }

    let mut texts = vec![&mut container.working_dir, &mut container.user, &mut container.hostname];
    texts.extend(&mut container.command);
    texts.extend(&mut container.args);
    texts.extend(container.volumes.iter_mut().map(|volume| &mut volume.mount_path));
    texts.extend(container.tmpfs.iter_mut().map(|tmpfs| &mut tmpfs.mount_path));
    texts.extend(container.files.iter_mut().map(|file| &mut file.path));
    for host_path in &mut container.host_paths {
        texts.extend([&mut host_path.path, &mut host_path.mount_path]);
    }

    let probes =
        [&mut container.healthcheck, &mut container.readiness_probe, &mut container.liveness_probe];
    for probe in probes.into_iter().flatten() {
        match &mut probe.check {
            Some(Check::Exec(exec)) => texts.extend(&mut exec.command),
            Some(Check::Http(http)) => texts.push(redact_headers(http)),
            Some(Check::Grpc(grpc)) => texts.push(&mut grpc.service),
            Some(Check::Tcp(_) | Check::Disable(_)) | None => {}
        }
    }

    if let Some(lifecycle) = &mut container.lifecycle {
        for hook in lifecycle.post_start.iter_mut().chain(&mut lifecycle.pre_stop) {
            match &mut hook.action {
                Some(Action::Exec(exec)) => texts.extend(&mut exec.command),
                Some(Action::Http(http)) => texts.push(redact_headers(http)),
                Some(Action::Sleep(_)) | None => {}
            }
        }
    }

    texts
}

/// Redacts a request's header values, which are often credentials, and returns its path.
fn redact_headers(http: &mut wire::HttpCheck) -> &mut String {
    for value in http.headers.values_mut() {
        *value = REDACTED.to_owned();
    }
    &mut http.path
}

/// The values of the environment variables in an object's spec.
fn values(object: &Object) -> impl Iterator<Item = &str> {
    let template = object.spec().and_then(|spec| spec.template.as_ref());
    let containers = template
        .into_iter()
        .flat_map(|template| template.init_containers.iter().chain(&template.containers));
    containers.flat_map(|container| &container.env).map(|variable| variable.value.as_str())
}

/// Returns the forms in which an environment variable's value may appear in text such as logs:
/// verbatim, JSON-escaped, Rust-escaped, and split into lines.
fn forms(value: &str) -> Vec<String> {
    let unquoted = |quoted: String| quoted[1..quoted.len() - 1].to_owned();
    let mut forms = vec![
        value.to_owned(),
        unquoted(serde_json::Value::from(value).to_string()),
        unquoted(format!("{value:?}")),
    ];
    forms.extend(value.lines().map(|line| line.trim().to_owned()));
    forms
}

#[cfg(test)]
mod tests {
    use super::*;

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
        let secrets = Redactor::from_objects(objects.iter());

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
    fn redacts_env_values_and_keeps_names() {
        let env = [("SHORT", "x"), ("EMPTY", ""), ("LONG", "hunter2-and-more"), ("NAME", "web")];
        let mut object = workload("web", &env, &["--token=hunter2-and-more", "-v"]);
        let secrets = Redactor::from_objects([object.clone()].iter());
        secrets.redact_object(&mut object);
        let cleaned = [("SHORT", REDACTED), ("EMPTY", ""), ("LONG", REDACTED), ("NAME", REDACTED)];
        assert_eq!(object, workload("web", &cleaned, &["--token=<redacted>", "-v"]));
    }

    #[test]
    fn redacts_init_containers() {
        let mut object = workload("web", &[("TOKEN", "hunter2")], &["--token=hunter2"]);
        let template = object.spec_mut().unwrap().template.as_mut().unwrap();
        template.init_containers = std::mem::take(&mut template.containers);
        Redactor::from_objects([object.clone()].iter()).redact_object(&mut object);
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

        Redactor::from_objects([object.clone()].iter()).redact_object(&mut object);
        let shown = format!("{object:?}");
        assert!(!shown.contains("hunter2") && !shown.contains("not-in-env"), "{shown}");
        assert!(shown.contains("Authorization"), "{shown}");
    }

    #[test]
    fn redacts_object_messages() {
        let secrets =
            Redactor::from_objects([workload("web", &[("TOKEN", "hunter2")], &[])].iter());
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
