//! The DNS server for containers.
//!
//! Every node serves DNS at the same IP address, so a container's `resolv.conf` stays valid after a
//! migration. Cluster names are resolved from the catalog; all other queries are forwarded to the
//! node's upstream resolvers.
//!
//! ```text
//! container --query--> answer: shop, shop-0, db.blog, tasks.shop, _http._tcp.shop,
//!                         |    db.blog.dray.internal, 17.0.88.10.in-addr.arpa
//!                         '--any other name--> forward: the servers in the node's /etc/resolv.conf
//! ```

mod answer;
mod forward;
mod view;

use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use answer::{Answer, ClusterRanges, answer, answer_alias};
use anyhow::{Context as _, Result, anyhow};
use dray_host::clock::unix_ms;
use dray_model::spec::Egress;
use forward::Forwarder;
use hickory_proto::op::{Metadata, ResponseCode};
use hickory_proto::rr::{Record, RecordType};
use hickory_server::Server;
use hickory_server::net::runtime::Time;
use hickory_server::server::{Request, RequestHandler, ResponseHandler, ResponseInfo};
use hickory_server::zone_handler::MessageResponseBuilder;
use tokio::net::{TcpListener, UdpSocket};
use tokio::time::timeout;
use view::View;

use crate::handle::NodeHandle;
use crate::machine::Machine;
use crate::network::catalog::Catalog;

const DNS_PORT: u16 = 53;
/// Idle timeout of a DNS-over-TCP connection. RFC 7766 recommends an idle period on the order of
/// seconds.
const TCP_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of responses buffered per DNS-over-TCP connection. Generous, since a stub
/// resolver sends one or two queries at a time.
const TCP_RESPONSE_BUFFER: usize = 32;
/// Delay before retrying to bind the DNS port, for example because another process uses it. That
/// needs an operator, so more frequent attempts would gain little.
const BIND_RETRY_DELAY: Duration = Duration::from_secs(5);
/// How long a query waits for the node's first catalog. Below the four seconds after which a client
/// asks again.
const CATALOG_TIMEOUT: Duration = Duration::from_secs(3);

/// Serves DNS for the lifetime of the agent.
pub(crate) async fn run_server(machine: Machine, node: NodeHandle, catalog: Catalog) -> Result<()> {
    // The node has no network until it has joined its cluster. Nothing signals that directly, so
    // check again whenever the assignment changes.
    node.watch_assignment().wait_for(|_| machine.network().is_ok()).await?;
    let spec = machine.network()?.spec();
    let ranges = ClusterRanges { tasks: spec.overlay, services: spec.services };
    let (udp, tcp) = loop {
        match bind(spec.resolver).await {
            Ok(sockets) => break sockets,
            Err(error) => {
                tracing::error!(
                    "DNS is unavailable to containers on this node: failed to bind {}: {error}",
                    spec.resolver
                );
                tokio::time::sleep(BIND_RETRY_DELAY).await;
            }
        }
    };

    let mut server =
        Server::new(DnsHandler { catalog, node, ranges, forwarder: Forwarder::default() });
    server.register_socket(udp);
    server.register_listener(tcp, TCP_TIMEOUT, TCP_RESPONSE_BUFFER);

    server.block_until_done().await.map_err(|error| anyhow!("{error}")).context("DNS server failed")
}

async fn bind(address: Ipv4Addr) -> std::io::Result<(UdpSocket, TcpListener)> {
    Ok((UdpSocket::bind((address, DNS_PORT)).await?, TcpListener::bind((address, DNS_PORT)).await?))
}

/// Handles containers' DNS queries.
struct DnsHandler {
    catalog: Catalog,
    node: NodeHandle,
    ranges: ClusterRanges,
    forwarder: Forwarder,
}

#[async_trait::async_trait]
impl RequestHandler for DnsHandler {
    async fn handle_request<R: ResponseHandler, T: Time>(
        &self,
        request: &Request,
        mut to: R,
    ) -> ResponseInfo {
        let (code, records) = self.look_up(request).await;
        let mut metadata = Metadata::response_from_request(&request.metadata);
        metadata.recursion_available = true;
        metadata.response_code = code;

        let builder = MessageResponseBuilder::from_message_request(request);
        let response = builder.build(metadata, &records, [], [], []);
        let sent = to.send_response(response).await;
        sent.unwrap_or_else(|error| {
            tracing::debug!(client = %request.src(), "failed to send DNS response: {error}");
            let header = hickory_proto::op::Header { metadata, counts: Default::default() };
            header.into()
        })
    }
}

impl DnsHandler {
    /// Resolves a name as the querying task sees it.
    fn resolve(&self, client: IpAddr, name: &str, kind: RecordType) -> Answer {
        let assignment = self.node.assignment();
        let catalog = self.catalog.current();
        // A task that has just migrated here may ask before its node has seen the commit.
        let task = assignment.owned_and_incoming().find(|task| task.ip == client);
        let client = task.map(|task| (&task.task.workload, &task.network));
        let view = View { catalog: &catalog, client, now_ms: unix_ms() };
        let Some(task) = task else { return answer(view, &self.ranges, name, kind) };

        if let Some(target) = task.network.host_aliases.get(name.trim_end_matches('.')) {
            return answer_alias(view, task.ip, target, kind);
        }

        match answer(view, &self.ranges, name, kind) {
            // Don't forward: a queried name could be used to exfiltrate data.
            Answer::Forward if task.network.egress == Egress::None => Answer::NxDomain,
            answer => answer,
        }
    }

    /// Returns whether the node has a catalog. After a reboot it has none, and would take the names
    /// of all workloads for public ones.
    async fn wait_for_catalog(&self) -> bool {
        let mut catalog = self.catalog.watch();
        timeout(CATALOG_TIMEOUT, catalog.wait_for(|catalog| catalog.index > 0)).await.is_ok()
    }

    async fn look_up(&self, request: &Request) -> (ResponseCode, Vec<Record>) {
        let Ok(asked) = request.request_info() else { return (ResponseCode::FormErr, Vec::new()) };
        if !self.wait_for_catalog().await {
            return (ResponseCode::ServFail, Vec::new());
        }

        let name = asked.query.name();
        let kind = asked.query.query_type();
        match self.resolve(request.src().ip(), &name.to_ascii(), kind) {
            Answer::Records(records) => {
                let record = |(ttl, data)| Record::from_rdata(name.into(), ttl, data);
                (ResponseCode::NoError, records.into_iter().map(record).collect())
            }
            Answer::NxDomain => (ResponseCode::NXDomain, Vec::new()),
            Answer::Forward => self.forwarder.forward(request.src().ip(), name.into(), kind).await,
        }
    }
}
