//! Waits until the ingress serves the hosts of applied workloads.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use dray_api::Object as _;
use dray_api::wait::READY;
use dray_client::Client;
use dray_proto::v1::{Ingress, Workload};

use crate::output::Printer;
use crate::output::progress::Spinner;

/// An ACME order can take minutes, and doesn't need the user meanwhile.
const HOSTS_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Reports on each host once the ingress has decided about it. Fails if it has refused a host's
/// routes.
pub(crate) async fn wait_for_hosts(
    client: &Client,
    workloads: Vec<&Workload>,
    out: &mut Printer,
) -> Result<()> {
    let routes =
        workloads.into_iter().flat_map(|workload| &workload.spec).flat_map(|spec| &spec.ingress);
    let deadline = Instant::now() + HOSTS_TIMEOUT;
    for host in routes.map(|route| &route.host).collect::<BTreeSet<_>>() {
        let mut waiting = Spinner::new(out);
        let ready = loop {
            let ready =
                client.get::<Ingress>(host).await?.condition(READY).cloned().unwrap_or_default();
            if !["Pending", "NoCertificate"].contains(&ready.reason.as_str())
                || Instant::now() >= deadline
            {
                break ready;
            }

            waiting.set_message_quietly(out, format!("ingress/{host}: {}", ready.message));
            tokio::time::sleep(POLL_INTERVAL).await;
        };

        drop(waiting);
        ensure!(
            !ready.failed,
            "the ingress has refused the routes of {host}, and keeps the previous ones: {}",
            ready.message
        );

        match ready.reason.as_str() {
            "Ready" => out.note(format_args!("ingress/{host} is ready")),
            // The scheduler has warned of this.
            "NotEnabled" => {}
            _ => out.warning(format_args!(
                "ingress/{host}: {}; see `clusterctl get ingresses`",
                ready.message
            )),
        }
    }

    Ok(())
}
