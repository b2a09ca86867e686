//! Hides the fields of a workload's spec that can hold a password.

use dray_model::selector::Labels;
use dray_model::volume::PROJECT_LABEL;
use dray_proto::v1 as wire;
use dray_proto::v1::hook::Action;
use dray_proto::v1::probe::Check;

/// What is shown in place of a hidden value.
pub const REDACTED: &str = "<redacted>";

/// Whether variables were substituted into the spec of a workload or checkpoint with these labels.
/// The spec doesn't record where, so any argument or value may hold a password that its author
/// never wrote there.
pub fn is_interpolated(labels: &Labels) -> bool {
    labels.contains_key(PROJECT_LABEL)
}

/// Hides the command lines of the containers, probes and hooks, the values of HTTP headers, and the
/// directives for the ingress.
pub fn hide_arguments(spec: &mut wire::WorkloadSpec) {
    for route in &mut spec.ingress {
        hide(&mut route.directives);
    }

    for container in containers(spec) {
        let TextFields { commands, requests } = TextFields::of(container);
        for command in commands.into_iter().filter(|command| !command.is_empty()) {
            *command = vec![REDACTED.into()];
        }
        for value in requests.into_iter().flat_map(|request| request.headers.values_mut()) {
            hide(value);
        }
    }
}

/// Hides the value of each environment variable for which `is_hidden` holds.
pub fn hide_variables(spec: &mut wire::WorkloadSpec, is_hidden: impl Fn(&wire::EnvVar) -> bool) {
    for variable in containers(spec).flat_map(|container| &mut container.env) {
        if is_hidden(variable) {
            hide(&mut variable.value);
        }
    }
}

/// Returns all containers of a spec, including its init containers.
pub fn containers(spec: &mut wire::WorkloadSpec) -> impl Iterator<Item = &mut wire::Container> {
    spec.template
        .iter_mut()
        .flat_map(|template| template.init_containers.iter_mut().chain(&mut template.containers))
}

/// What a container, its probes and its hooks run or send.
pub struct TextFields<'c> {
    pub commands: Vec<&'c mut Vec<String>>,
    pub requests: Vec<&'c mut wire::HttpCheck>,
}

impl TextFields<'_> {
    pub fn of(container: &mut wire::Container) -> TextFields<'_> {
        let mut commands = vec![&mut container.command, &mut container.args];
        let mut requests = Vec::new();

        let probes = [
            &mut container.healthcheck,
            &mut container.readiness_probe,
            &mut container.liveness_probe,
        ];
        for probe in probes.into_iter().flatten() {
            match &mut probe.check {
                Some(Check::Exec(exec)) => commands.push(&mut exec.command),
                Some(Check::Http(http)) => requests.push(http),
                Some(Check::Grpc(_) | Check::Tcp(_) | Check::Disable(_)) | None => {}
            }
        }

        if let Some(lifecycle) = &mut container.lifecycle {
            for hook in lifecycle.post_start.iter_mut().chain(&mut lifecycle.pre_stop) {
                match &mut hook.action {
                    Some(Action::Exec(exec)) => commands.push(&mut exec.command),
                    Some(Action::Http(http)) => requests.push(http),
                    Some(Action::Sleep(_)) | None => {}
                }
            }
        }

        TextFields { commands, requests }
    }
}

/// An empty value isn't secret, and is often the mistake that somebody is looking for.
fn hide(value: &mut String) {
    if !value.is_empty() {
        *value = REDACTED.into();
    }
}
