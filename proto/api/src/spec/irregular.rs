//! The parts of a spec whose shape differs between the model and the API.

use dray_model::health::{Health, Hook, Probe, ProbeCheck};
use dray_model::secret::{SecretFile, SecretKind, SecretRef};
use dray_model::spec::{Container, EnvVar, Template};
use dray_model::update::OnFailure;
use dray_proto::v1 as wire;
use wire::hook::Action;
use wire::probe::Check;

use super::field::{Field, Message, Path, message_field};

message_field!(Template);
message_field!(Health);
message_field!(Probe);
message_field!(Hook);

/// The model has one list of containers, with the init containers first.
impl Message for Template {
    type Wire = wire::Template;

    fn read(wire: wire::Template, at: &mut Path) -> Option<Self> {
        // The API has two lists of containers. The model has one, with the init containers first.
        let init: Vec<Container> =
            at.read("init_containers", wire.init_containers).unwrap_or_default();
        let regular: Vec<Container> = at.read("containers", wire.containers).unwrap_or_default();
        let grace = at.read("termination_grace_period", wire.termination_grace_period);

        Some(Template {
            containers: init
                .into_iter()
                .map(|container| Container { is_init: true, ..container })
                .chain(regular)
                .collect(),
            restart: at.read("restart", wire.restart).unwrap_or_default(),
            stop_signal: at.read("stop_signal", wire.stop_signal),
            termination_grace_period: grace
                .unwrap_or_else(Template::default_termination_grace_period),
            node_selector: wire.node_selector,
            affinity: at.read("affinity", wire.affinity).unwrap_or_default(),
            topology_spread: at.read("topology_spread", wire.topology_spread).unwrap_or_default(),
            tolerations: wire.tolerations.into_iter().collect(),
            counted_resources: wire.counted_resources,
            share_process_namespace: wire.share_process_namespace,
            cpu_baseline: at.read("cpu_baseline", wire.cpu_baseline),
        })
    }

    fn write(mut self) -> wire::Template {
        self = self.without_image_volumes();
        let (init, others): (Vec<_>, Vec<_>) =
            self.containers.into_iter().partition(|one| one.is_init);
        wire::Template {
            init_containers: init.into_field(),
            containers: others.into_field(),
            restart: self.restart.into_field(),
            stop_signal: self.stop_signal.into_field(),
            termination_grace_period: self.termination_grace_period.into_field(),
            node_selector: self.node_selector,
            affinity: self.affinity.into_field(),
            topology_spread: self.topology_spread.into_field(),
            tolerations: self.tolerations.into_field(),
            counted_resources: self.counted_resources,
            share_process_namespace: self.share_process_namespace,
            cpu_baseline: self.cpu_baseline.into_field(),
        }
    }
}

/// The model's `max_unavailable`.
impl Field<Option<wire::DisruptionBudget>> for u32 {
    fn from_field(budget: Option<wire::DisruptionBudget>, at: &mut Path) -> Option<Self> {
        at.require("max_unavailable", budget?.max_unavailable)
    }

    fn into_field(self) -> Option<wire::DisruptionBudget> {
        Some(wire::DisruptionBudget { max_unavailable: Some(self) })
    }
}

/// A manifest's `rollback` is unconditional, unlike the default.
impl Field<i32> for OnFailure {
    fn from_field(number: i32, at: &mut Path) -> Option<Self> {
        match wire::OnFailure::try_from(number) {
            Ok(wire::OnFailure::Unspecified) => None,
            Ok(wire::OnFailure::Rollback) => Some(OnFailure::AlwaysRollback),
            Ok(wire::OnFailure::Pause) => Some(OnFailure::Pause),
            Err(_) => at.refuse(format_args!("unsupported value {number}")),
        }
    }

    fn into_field(self) -> i32 {
        let written = match self {
            OnFailure::Rollback => wire::OnFailure::Unspecified,
            OnFailure::AlwaysRollback => wire::OnFailure::Rollback,
            OnFailure::Pause => wire::OnFailure::Pause,
        };
        written.into()
    }
}

impl Message for Health {
    type Wire = wire::Probe;

    fn read(probe: wire::Probe, at: &mut Path) -> Option<Self> {
        if probe.check == Some(Check::Disable(true)) {
            Some(Health::Off)
        } else {
            Probe::read(probe, at).map(Health::Probe)
        }
    }

    fn write(self) -> wire::Probe {
        match self {
            Health::Off => wire::Probe { check: Some(Check::Disable(true)), ..Default::default() },
            Health::Probe(probe) => probe.write(),
        }
    }
}

impl Message for Probe {
    type Wire = wire::Probe;

    fn read(wire: wire::Probe, at: &mut Path) -> Option<Self> {
        let check = match wire.check {
            Some(Check::Http(http)) => read_http(http, at)?,
            Some(Check::Tcp(tcp)) => {
                ProbeCheck::Tcp { port: at.within("tcp", |at| at.read("port", tcp.port))? }
            }
            Some(Check::Exec(exec)) => ProbeCheck::Exec { command: exec.command },
            Some(Check::Grpc(wire::GrpcCheck { port, service })) => {
                ProbeCheck::Grpc { port: at.within("grpc", |at| at.read("port", port))?, service }
            }
            Some(Check::Disable(_)) | None => {
                return at.refuse("missing check type; set one of http, tcp, exec, grpc");
            }
        };

        Some(Probe {
            check,
            interval: at.read("interval", wire.interval).unwrap_or(Probe::DEFAULT_INTERVAL),
            timeout: at.read("timeout", wire.timeout).unwrap_or(Probe::DEFAULT_TIMEOUT),
            failure_threshold: wire.failure_threshold.unwrap_or(Probe::DEFAULT_FAILURE_THRESHOLD),
            start_period: at
                .read("start_period", wire.start_period)
                .unwrap_or(Probe::DEFAULT_START_PERIOD),
        })
    }

    fn write(self) -> wire::Probe {
        wire::Probe {
            check: Some(write_check(self.check)),
            interval: self.interval.into_field(),
            timeout: self.timeout.into_field(),
            failure_threshold: Some(self.failure_threshold),
            start_period: self.start_period.into_field(),
        }
    }
}

impl Message for Hook {
    type Wire = wire::Hook;

    fn read(wire: wire::Hook, at: &mut Path) -> Option<Self> {
        match wire.action {
            Some(Action::Exec(exec)) => {
                Some(Hook::Action(ProbeCheck::Exec { command: exec.command }))
            }
            Some(Action::Http(http)) => read_http(http, at).map(Hook::Action),
            Some(Action::Sleep(duration)) => at.read("sleep", Some(duration)).map(Hook::Sleep),
            None => at.refuse("missing action; set one of exec, http, sleep"),
        }
    }

    fn write(self) -> wire::Hook {
        let action = match self {
            Hook::Sleep(duration) => duration.into_field().map(Action::Sleep),
            Hook::Action(check) => match write_check(check) {
                Check::Exec(exec) => Some(Action::Exec(exec)),
                Check::Http(http) => Some(Action::Http(http)),
                Check::Tcp(_) | Check::Grpc(_) | Check::Disable(_) => None,
            },
        };
        wire::Hook { action }
    }
}

fn read_http(http: wire::HttpCheck, at: &mut Path) -> Option<ProbeCheck> {
    at.within("http", |at| {
        let path = if http.path.is_empty() { "/".into() } else { http.path };
        let scheme = at.read("scheme", http.scheme).unwrap_or_default();
        Some(ProbeCheck::Http {
            port: at.read("port", http.port)?,
            path,
            scheme,
            headers: http.headers,
        })
    })
}

fn write_check(check: ProbeCheck) -> Check {
    match check {
        ProbeCheck::Http { port, path, scheme, headers } => Check::Http(wire::HttpCheck {
            port: port.into(),
            path,
            scheme: scheme.into_field(),
            headers,
        }),
        ProbeCheck::Tcp { port } => Check::Tcp(wire::TcpCheck { port: port.into() }),
        ProbeCheck::Exec { command } => Check::Exec(wire::ExecCheck { command }),
        ProbeCheck::Grpc { port, service } => {
            Check::Grpc(wire::GrpcCheck { port: port.into(), service })
        }
    }
}

impl Message for EnvVar {
    type Wire = wire::EnvVar;

    fn read(
        wire::EnvVar { name, value, secret, config }: wire::EnvVar,
        at: &mut Path,
    ) -> Option<Self> {
        Some(EnvVar { name, value, source: read_source([secret, config], at)? })
    }

    fn write(self) -> wire::EnvVar {
        let [secret, config] = self.source.as_ref().map(write_source).unwrap_or_default();
        wire::EnvVar { name: self.name, value: self.value, secret, config }
    }
}

impl Message for SecretFile {
    type Wire = wire::SecretFile;

    fn read(wire: wire::SecretFile, at: &mut Path) -> Option<Self> {
        let source = read_source([wire.secret, wire.config], at)?;
        let source = source.or_else(|| at.refuse("either `secret` or `config` is required"));
        let mode = match wire.mode.as_str() {
            "" => Some(SecretFile::DEFAULT_MODE),
            text => u32::from_str_radix(text.trim_start_matches("0o"), 8).ok(),
        };
        let mode =
            mode.or_else(|| at.within("mode", |at| at.refuse("must be octal, such as \"0440\"")));

        let owner = owner(&wire.owner)
            .or_else(|| at.within("owner", |at| at.refuse("must be a numeric UID or UID:GID")));
        let on_change = at.read("on_change", wire.on_change).unwrap_or_default();
        let (uid, gid) = owner?;
        Some(SecretFile { path: wire.path, source: source?, mode: mode?, uid, gid, on_change })
    }

    fn write(self) -> wire::SecretFile {
        let SecretFile { path, source, mode, uid, gid, on_change } = self;
        let [secret, config] = write_source(&source);
        let on_change = on_change.into_field();
        wire::SecretFile {
            path,
            secret,
            config,
            mode: format!("{mode:04o}"),
            owner: format!("{uid}:{gid}"),
            on_change,
        }
    }
}

fn owner(text: &str) -> Option<(u32, u32)> {
    let (uid, gid) =
        text.split_once(':').unwrap_or((if text.is_empty() { "0" } else { text }, "0"));
    uid.parse().ok().zip(gid.parse().ok())
}

/// Reads the fields `[secret, config]`, of which at most one may be set.
fn read_source(fields: [String; 2], at: &mut Path) -> Option<Option<SecretRef>> {
    let source = match fields.each_ref().map(String::as_str) {
        ["", ""] => return Some(None),
        [secret, ""] => SecretRef::new(SecretKind::Secret, secret),
        ["", config] => SecretRef::new(SecretKind::Config, config),
        _ => return at.refuse("`secret` and `config` are mutually exclusive"),
    };
    at.within(&source.id.kind.to_string(), |at| at.check_short(&source.id.name))?;
    Some(Some(source))
}

fn write_source(source: &SecretRef) -> [String; 2] {
    [SecretKind::Secret, SecretKind::Config]
        .map(|kind| if source.id.kind == kind { source.reference() } else { String::new() })
}
