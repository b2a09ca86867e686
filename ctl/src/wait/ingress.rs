//! Waits until the ingress serves the hosts of applied workloads.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use dray_api::Object as _;
use dray_api::wait::READY;
use dray_client::{Client, Selection};
use dray_proto::v1::{Condition, Ingress, Workload};
use tokio::time::{Instant, timeout_at};

use super::WatchCache;
use crate::output::Printer;
use crate::output::progress::Spinner;

/// An ACME order can take minutes, and doesn't need the user meanwhile. Long enough to report a
/// quick order's success or failure.
const HOSTS_TIMEOUT: Duration = Duration::from_secs(30);

/// Reports on each host once the ingress has decided about it. Fails if it has refused a host's
/// routes.
pub(crate) async fn wait_for_hosts(
    client: &Client,
    workloads: Vec<&Workload>,
    out: &mut Printer,
) -> Result<()> {
    let specs = workloads.into_iter().filter_map(|workload| workload.spec.as_ref());
    let hosts: BTreeSet<_> =
        specs.flat_map(|spec| &spec.ingress).map(|route| &route.host).collect();

    let deadline = Instant::now() + HOSTS_TIMEOUT;
    for host in hosts {
        let ready = wait_for_decision(client, host, deadline, out).await?;
        ensure!(
            !ready.failed,
            "the ingress has refused the routes of {host}, and keeps the previous ones: {}",
            ready.message
        );

        match ready.reason.as_str() {
            "Ready" => out.note(format_args!("ingress/{host} is ready")),
            // The cluster runs no ingress, which the scheduler has already warned about.
            "NotEnabled" => {}
            _ => out.warning(format_args!(
                "ingress/{host}: {}; see `clusterctl get ingresses`",
                ready.message
            )),
        }
    }

    Ok(())
}

/// Returns a host's `Ready` condition once the host is no longer pending or waiting for a
/// certificate. At the deadline, returns the condition as it is.
async fn wait_for_decision(
    client: &Client,
    host: &str,
    deadline: Instant,
    out: &mut Printer,
) -> Result<Condition> {
    let mut hosts = WatchCache::<Ingress>::open(client, Selection::any_of("name", [host])).await?;
    let mut spinner = Spinner::new(out);

    loop {
        let found = hosts.objects.get(host);
        let ingress = found.with_context(|| format!("ingress/{host} was removed"))?;
        let ready = ingress.condition(READY).cloned().unwrap_or_default();
        if !["Pending", "NoCertificate"].contains(&ready.reason.as_str()) {
            return Ok(ready);
        }

        spinner.set_message_quietly(out, format!("ingress/{host}: {}", ready.message));
        match timeout_at(deadline, hosts.changed()).await {
            Ok(changed) => changed?,
            Err(_) => return Ok(ready),
        }
    }
}
