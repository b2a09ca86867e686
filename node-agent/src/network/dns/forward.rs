//! Forwards DNS queries for non-cluster names to the node's upstream resolvers, and caches the
//! responses.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

use hickory_proto::op::ResponseCode;
use hickory_proto::rr::{Name, Record, RecordType};
use hickory_resolver::TokioResolver;
use hickory_resolver::config::{NameServerConfig, ResolveHosts, ResolverConfig, ResolverOpts};
use hickory_resolver::lookup::Lookup;
use hickory_resolver::net::runtime::TokioRuntimeProvider;
use hickory_resolver::net::{DnsError, NetError};
use hickory_resolver::system_conf::read_system_conf;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

/// The file that lists the node's upstream resolvers (resolv.conf(5)).
const RESOLV_CONF: &str = "/etc/resolv.conf";
/// Timeout for one upstream resolver. Clients typically give up after five seconds.
const UPSTREAM_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for an upstream resolver whose previous query timed out. It is still tried, because it
/// may answer other queries. Enough for a resolver that works again, while a dead one delays each
/// query only a little.
const UNRESPONSIVE_UPSTREAM_TIMEOUT: Duration = Duration::from_millis(300);
/// Number of DNS responses cached per upstream resolver. Enough for the names that a node's tasks
/// keep using, in a few megabytes.
const CACHE_SIZE: u64 = 4096;

/// Maximum number of concurrent forwarded queries per container. Further queries are refused, so
/// one container can't starve the others. Near dnsmasq's default of 150 for all clients.
const MAX_QUERIES_PER_CLIENT: usize = 100;

/// Forwards DNS queries to the node's upstream resolvers.
#[derive(Default)]
pub(super) struct Forwarder {
    upstreams: Mutex<Option<Upstreams>>,
    /// Per-client semaphores that limit the number of concurrent queries.
    client_limits: Mutex<BTreeMap<IpAddr, Arc<Semaphore>>>,
}

/// The upstream resolvers from one version of `/etc/resolv.conf`.
#[derive(Clone)]
struct Upstreams {
    /// The resolvers in file order. Order matters: on some networks, the first one resolves names
    /// that the others don't.
    resolvers: Arc<[Upstream]>,
    /// Whether the node has search domains for single-label names.
    has_search_domains: bool,
    /// Modification time of `/etc/resolv.conf` when it was read.
    modified: Option<SystemTime>,
}

/// One upstream DNS resolver.
struct Upstream {
    resolver: TokioResolver,
    /// Whether the last query to this resolver timed out.
    timed_out: AtomicBool,
}

impl Upstream {
    /// Returns a resolver that asks only `server`, with the search domains of `config`.
    fn new(
        config: &ResolverConfig,
        server: &NameServerConfig,
        options: ResolverOpts,
    ) -> io::Result<Upstream> {
        let domain = config.domain().cloned();
        let search = config.search().to_vec();
        let config = ResolverConfig::from_parts(domain, search, vec![server.clone()]);

        let builder = TokioResolver::builder_with_config(config, TokioRuntimeProvider::default());
        let resolver = builder.with_options(options).build().map_err(io::Error::other)?;
        Ok(Upstream { resolver, timed_out: AtomicBool::new(false) })
    }
}

impl Forwarder {
    /// Forwards a container's query, or returns `REFUSED` if the container has too many queries in
    /// flight.
    pub(super) async fn forward(
        &self,
        client: IpAddr,
        name: Name,
        kind: RecordType,
    ) -> (ResponseCode, Vec<Record>) {
        let Some(_guard) = self.try_acquire(client) else {
            return (ResponseCode::Refused, Vec::new());
        };
        self.look_up(name, kind).await
    }

    /// Acquires a query permit for a client. Returns `None` if the client has too many queries in
    /// flight.
    fn try_acquire(&self, client: IpAddr) -> Option<OwnedSemaphorePermit> {
        let mut asking = self.client_limits.lock();
        // Drop the entries of clients with no queries in flight.
        asking.retain(|_, turns| Arc::strong_count(turns) > 1);
        let turns = asking
            .entry(client)
            .or_insert_with(|| Arc::new(Semaphore::new(MAX_QUERIES_PER_CLIENT)));
        turns.clone().try_acquire_owned().ok()
    }

    /// Resolves a name through the upstream resolvers, and returns the response for the container.
    async fn look_up(&self, name: Name, kind: RecordType) -> (ResponseCode, Vec<Record>) {
        // Without upstream resolvers, no external name exists.
        let no_such_name = (ResponseCode::NXDomain, Vec::new());
        let upstreams = match self.upstreams() {
            Ok(upstreams) => upstreams,
            Err(error) => {
                tracing::debug!("failed to read {RESOLV_CONF}: {error}");
                return no_such_name;
            }
        };

        // A name such as `printer` can only be resolved through the node's search domains.
        let is_single_label = name.num_labels() == 1;
        if is_single_label && !upstreams.has_search_domains {
            return no_such_name;
        }

        let mut query_name = name.clone();
        if is_single_label {
            // Only a relative name is tried with the node's search domains.
            query_name.set_fqdn(false);
        }

        match upstreams.look_up(&query_name, kind).await {
            Ok(found) => {
                let mut records = found.answers().to_vec();
                // A record that was found through a search domain gets the queried name back.
                if is_single_label {
                    for record in &mut records {
                        record.name = name.clone();
                    }
                }
                (ResponseCode::NoError, records)
            }
            Err(NetError::Dns(DnsError::NoRecordsFound(no_records))) => {
                (no_records.response_code, Vec::new())
            }
            Err(error) => {
                tracing::debug!(%name, "upstream DNS query failed: {error}");
                (ResponseCode::ServFail, Vec::new())
            }
        }
    }

    /// Returns the upstream resolvers, reloading `/etc/resolv.conf` if it has changed.
    fn upstreams(&self) -> io::Result<Upstreams> {
        let written = fs::metadata(RESOLV_CONF)?.modified().ok();
        let mut known = self.upstreams.lock();
        if let Some(upstreams) = known.as_ref().filter(|upstreams| upstreams.modified == written) {
            return Ok(upstreams.clone());
        }

        let upstreams = Upstreams::new(written)?;
        *known = Some(upstreams.clone());
        Ok(upstreams)
    }
}

impl Upstreams {
    fn new(written: Option<SystemTime>) -> io::Result<Upstreams> {
        let (config, mut options) = read_system_conf().map_err(io::Error::other)?;
        options.timeout = UPSTREAM_TIMEOUT;
        Upstreams::from_config(&config, options, written)
    }

    fn from_config(
        config: &ResolverConfig,
        mut options: ResolverOpts,
        modified: Option<SystemTime>,
    ) -> io::Result<Upstreams> {
        let has_search_domains = !config.search().is_empty();
        options.attempts = 1;
        options.cache_size = CACHE_SIZE;
        options.preserve_intermediates = true;
        options.use_hosts_file = ResolveHosts::Never;

        let mut resolvers = Vec::new();
        for server in config.name_servers() {
            resolvers.push(Upstream::new(config, server, options.clone())?);
        }
        Ok(Upstreams { resolvers: resolvers.into(), has_search_domains, modified })
    }

    /// Queries the resolvers in order and returns the first response, which may be that there are
    /// no records. If none responds, returns the last failure.
    async fn look_up(&self, name: &Name, kind: RecordType) -> Result<Lookup, NetError> {
        let mut failure = NetError::from("no upstream resolver is configured");
        for (upstream, time_limit) in self.plan_attempts() {
            let answer = timeout(time_limit, upstream.resolver.lookup(name.clone(), kind)).await;
            let has_timed_out = matches!(&answer, Err(_) | Ok(Err(NetError::Timeout)));
            upstream.timed_out.store(has_timed_out, Ordering::Relaxed);

            match answer {
                Ok(Ok(found)) => return Ok(found),
                Ok(Err(error @ NetError::Dns(DnsError::NoRecordsFound(_)))) => return Err(error),
                Ok(Err(error)) => failure = error,
                Err(_) => failure = NetError::Timeout,
            }
        }

        Err(failure)
    }

    /// Lists the resolvers to query, each with its timeout. One whose last query timed out gets a
    /// short timeout first, and the full one only after all others have failed.
    fn plan_attempts(&self) -> Vec<(&Upstream, Duration)> {
        let mut attempts = Vec::new();
        let mut retries = Vec::new();
        for upstream in self.resolvers.iter() {
            if upstream.timed_out.load(Ordering::Relaxed) {
                attempts.push((upstream, UNRESPONSIVE_UPSTREAM_TIMEOUT));
                retries.push((upstream, UPSTREAM_TIMEOUT));
            } else {
                attempts.push((upstream, UPSTREAM_TIMEOUT));
            }
        }

        attempts.extend(retries);
        attempts
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use tokio::net::UdpSocket;

    use super::*;

    /// How a fake resolver responds to every query.
    #[derive(Clone, Copy)]
    enum FakeReply {
        Nothing,
        Unknown,
        Address(Ipv4Addr),
    }

    async fn resolver(reply: FakeReply) -> NameServerConfig {
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let mut server = NameServerConfig::udp(Ipv4Addr::LOCALHOST.into());
        server.connections[0].port = socket.local_addr().unwrap().port();
        tokio::spawn(async move {
            let mut asked = [0; 512];
            loop {
                let (length, client) = socket.recv_from(&mut asked).await.unwrap();
                if let Some(answer) = answer(&asked[..length], reply) {
                    socket.send_to(&answer, client).await.unwrap();
                }
            }
        });

        server
    }

    /// Builds a DNS response: the question section followed by the answer (RFC 1035, 4.1).
    fn answer(asked: &[u8], reply: FakeReply) -> Option<Vec<u8>> {
        let (code, address) = match reply {
            FakeReply::Nothing => return None,
            FakeReply::Unknown => (3, None),
            FakeReply::Address(address) => (0, Some(address)),
        };

        let ends = 12 + asked[12..].iter().position(|byte| *byte == 0)? + 5;
        let counts = [0, 1, 0, u8::from(address.is_some()), 0, 0, 0, 0];
        let mut response = [&asked[..2], &[0x81, 0x80 | code], &counts, &asked[12..ends]].concat();
        if let Some(address) = address {
            response.extend([0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 60, 0, 4]);
            response.extend(address.octets());
        }

        Some(response)
    }

    #[tokio::test]
    async fn first_responding_resolver_wins() {
        let address = |last| Ipv4Addr::new(192, 0, 2, last);
        let first = FakeReply::Address(address(1));
        let second = FakeReply::Address(address(2));
        let cases = [
            ([first, second], Some(address(1))),
            ([FakeReply::Unknown, second], None),
            ([FakeReply::Nothing, second], Some(address(2))),
        ];

        for (replies, expected) in cases {
            let servers = vec![resolver(replies[0]).await, resolver(replies[1]).await];
            let config = ResolverConfig::from_parts(None, Vec::new(), servers);
            let mut options = ResolverOpts::default();
            options.timeout = Duration::from_millis(200);

            let upstreams = Upstreams::from_config(&config, options, None).unwrap();
            let found = upstreams.look_up(&"example.org.".parse().unwrap(), RecordType::A).await;
            let found = found.ok().map(|found| found.answers()[0].data.to_string());
            assert_eq!(found, expected.map(|address| address.to_string()));
            let is_silent = matches!(replies[0], FakeReply::Nothing);
            assert_eq!(upstreams.resolvers[0].timed_out.load(Ordering::Relaxed), is_silent);
        }
    }
}
