//! Runs a single HTTP, TCP, exec or gRPC health check and describes any failure.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use dray_agent_core::health::ProbeFailure;
use dray_model::health::ProbeCheck;
use tokio::net::TcpStream;
use tonic::transport::Endpoint;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

use super::failure::failure;
use super::locks::ProbeGuard;
use super::{command, http};
use crate::instance::InstanceContainer;
use crate::machine::Machine;

/// Whether a container is frozen and so can't respond to probes. Returns false if the state can't
/// be read.
pub(super) fn is_frozen(machine: &Machine, id: &InstanceContainer) -> bool {
    machine.cgroup(id).is_frozen().unwrap_or_default()
}

/// Runs one health check. Dropping the future aborts the check. The probe lock `guard`, which holds
/// off migrations, is released only after the check is fully cleaned up.
pub(super) async fn run_check(
    machine: &Machine,
    (id, ip): (&InstanceContainer, Ipv4Addr),
    check: &ProbeCheck,
    guard: ProbeGuard,
) -> Result<(), ProbeFailure> {
    match check {
        ProbeCheck::Http { port, path, scheme, headers } => {
            let stream = connect(ip, *port).await?;
            http::get(stream, *scheme, path, headers).await
        }
        ProbeCheck::Tcp { port } => connect(ip, *port).await.map(drop),
        ProbeCheck::Exec { command } => command::run(machine, id, command, guard).await,
        ProbeCheck::Grpc { port, service } => check_grpc((ip, *port).into(), service).await,
    }
}

pub(super) async fn connect(ip: Ipv4Addr, port: u16) -> Result<TcpStream, ProbeFailure> {
    let stream = TcpStream::connect((ip, port)).await;
    stream.map_err(|error| failure(format!("failed to connect to :{port}: {}", error.kind())))
}

/// Queries the standard gRPC health checking service.
pub(super) async fn check_grpc(address: SocketAddr, service: &str) -> Result<(), ProbeFailure> {
    let port = address.port();
    let endpoint = Endpoint::from_shared(format!("http://{address}"));
    let channel = endpoint.map_err(|error| failure(error.to_string()))?.connect().await;
    let channel =
        channel.map_err(|_| failure(format!("failed to open a gRPC connection to :{port}")))?;
    let request = HealthCheckRequest { service: service.to_owned() };
    let answer = HealthClient::new(channel).check(request).await;
    let answer =
        answer.map_err(|status| failure(format!("gRPC {:?} from :{port}", status.code())))?;
    match answer.into_inner().status() {
        ServingStatus::Serving => Ok(()),
        other => Err(failure(format!("{} from :{port}", other.as_str_name()))),
    }
}

/// The failure reported when a health check times out.
pub(super) fn timed_out(check: &ProbeCheck, within: Duration) -> ProbeFailure {
    let within = humantime::format_duration(within);
    failure(match check {
        ProbeCheck::Http { port, path, .. } => {
            format!("request to :{port}{path} timed out after {within}")
        }
        ProbeCheck::Tcp { port } | ProbeCheck::Grpc { port, service: _ } => {
            format!("request to :{port} timed out after {within}")
        }
        ProbeCheck::Exec { command } => {
            format!("{} timed out after {within}", command::display_name(command))
        }
    })
}
