//! Makes this machine a node or a scheduler: writes its keys and configuration, and starts its
//! services.
//!
//! A configuration file is written last, so a machine that has one has all that belongs to it.

use std::fs::{self, File, Permissions};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use dray_client::Client;
use dray_host::file::replace_file_durably;
use dray_model::NodeName;
use dray_model::installed::{AGENT_CERTIFICATE_DIR, AGENT_CONFIG, CLUSTER_KEY, SCHEDULER_CONFIG};
use dray_pki::authority::{ClusterKey, PrivateKey};
use dray_pki::join::JoinToken;
use dray_pki::tls::{CertificateFiles, Credentials};
use dray_proto::internal::join_service_client::JoinServiceClient;
use dray_proto::internal::{JoinRequest, JoinResponse};
use dray_proto::status::Reason;
use toml::Table;

use super::settings::{Settings, advertised, encrypt_if_public};
use super::{CLUSTER_ID_FILE, Machine};

/// Timeout for a service to start, and to connect to the leader. Generous, for slow machines.
pub(crate) const START_TIMEOUT: Duration = Duration::from_secs(180);
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Any address outside of the local networks. Nothing is sent to it.
const OUTSIDE: &str = "192.0.2.1:9";

struct Service {
    /// The name of the binary and of the unit.
    name: &'static str,
    config: &'static str,
}

const AGENT: Service = Service { name: "dray-node-agent", config: AGENT_CONFIG };
const SCHEDULER: Service = Service { name: "dray-scheduler", config: SCHEDULER_CONFIG };

/// This machine while it is set up.
pub(crate) struct Setup<'a> {
    machine: &'a Machine,
    settings: &'a Settings,
    pub(crate) name: NodeName,
    address: Ipv4Addr,
    /// Whether this machine becomes the first node of its cluster.
    is_first: bool,
    _lock: File,
}

impl<'a> Setup<'a> {
    /// Chooses this machine's node name and address, and locks its configuration. Flags come first,
    /// then the existing configuration, then detection. `scheduler` is the address of any
    /// scheduler, if the cluster exists.
    pub(crate) fn new(
        machine: &'a Machine,
        settings: &'a Settings,
        scheduler: Option<&str>,
    ) -> Result<Setup<'a>> {
        let name = match (&settings.name, machine.node_name()) {
            (Some(name), _) => name.clone(),
            (None, Some(name)) => name.parse()?,
            (None, None) => host_name()?,
        };

        let configured_address = machine
            .node
            .iter()
            .chain(&machine.scheduler)
            .find_map(|config| ipv4(advertised(config)?));

        let address = match settings.address.or(configured_address) {
            Some(address) => address,
            None => source_address(scheduler.unwrap_or(OUTSIDE))?,
        };

        // Binding succeeds only if the address belongs to this machine.
        TcpListener::bind((address, 0)).with_context(|| {
            format!(
                "this machine has no address {address}; use --address, or `clusterctl leave` if \
                 it is a clone"
            )
        })?;

        let lock = lock_config_dir()?;
        let is_first = scheduler.is_none() && machine.node.is_none();
        Ok(Setup { machine, settings, name, address, is_first, _lock: lock })
    }

    /// Validates the configuration that this machine would get as a node, before the cluster hears
    /// of it.
    pub(crate) async fn check_node(&self) -> Result<()> {
        let config = self.node_config(&[OUTSIDE.into()])?;
        if self.is_first {
            check_encryption(&config).await.context(
                "the overlay is encrypted by default on a public address; choose a private \
                 address with --address, or accept unencrypted traffic with `--node-setting \
                 encryption=none`",
            )?;
        }

        self.check(&AGENT, self.machine.node.as_ref(), &config).await
    }

    /// Joins as a node, and as a scheduler if the token says so. If this has started the agent,
    /// returns the time of the node's certificate, for `wait_for_agent`. Returns `None` if the
    /// agent was already running with this configuration.
    pub(crate) async fn join(&self, token: &JoinToken) -> Result<Option<u64>> {
        self.check_node().await?;

        // Have the cluster sign this machine's key. If that key was revoked, try again with a new
        // one.
        let files = CertificateFiles::in_dir(AGENT_CERTIFICATE_DIR.as_ref());
        let mut key = PrivateKey::ensure(&files.key)?;
        let mut joined = self.call(token, &key, None).await;
        let is_revoked =
            joined.as_ref().is_err_and(|error| has_reason(error, Reason::NodeNotApproved));

        if is_revoked {
            // A running agent could save its old key again.
            self.systemctl("stop", &AGENT).await?;
            fs::remove_file(&files.key)
                .with_context(|| format!("failed to remove {}", files.key.display()))?;
            key = PrivateKey::ensure(&files.key)?;
            joined = self.call(token, &key, None).await;
        }

        // Save the credentials. `renew` adds the cluster's time and its revoked keys to them.
        let joined = joined?;
        let JoinResponse { schedulers, labels, scheduler, encrypted, common_settings, .. } = joined;
        let renewal = joined.credentials.context("the cluster sent no certificate")?;
        let credentials = Credentials::new(&renewal.roots, &renewal.certificate, &key.text())?;
        credentials.renew(&renewal)?;
        credentials.save(&files)?;
        write(&files.key.with_file_name(CLUSTER_ID_FILE), token.cluster_id())?;

        // The cluster's settings are only defaults: the machine's own take precedence.
        let mut config = self.node_config(&schedulers)?;
        if self.machine.node.is_none() {
            config = super::settings::inherit(&common_settings, &config)?;
        }
        if !labels.is_empty() {
            config.entry("labels").or_insert(labels.into());
        }
        if encrypted {
            config.entry("encryption").or_insert("wireguard".into());
        }

        check_encryption(&config)
            .await
            .context("this cluster encrypts its overlay; boot another kernel, and join again")?;

        let is_starting = self.start(&AGENT, self.machine.node.as_ref(), &config).await?;
        if let Some(new_scheduler) = scheduler {
            let base = format!("id = {}\n{}", new_scheduler.id, new_scheduler.settings).parse()?;
            let cluster_key = ClusterKey::parse(&new_scheduler.cluster_key)?;
            let address = self.start_scheduler(Some((base, cluster_key))).await?;
            // The second call adds the scheduler to the cluster, now that it runs.
            self.call(token, &key, Some(address)).await?;
        } else if let Some(old) = &self.machine.scheduler
            && self.settings.scheduler(old.clone(), self.address) != *old
        {
            // The flags have changed the existing scheduler's settings, such as its address.
            self.start_scheduler(None).await?;
        }

        Ok(is_starting.then_some(renewal.time_ms))
    }

    /// Waits until the agent has saved a renewal that is later than `time_ms`, which only the
    /// leader sends.
    pub(crate) async fn wait_for_agent(&self, time_ms: u64) -> Result<()> {
        let files = CertificateFiles::in_dir(AGENT_CERTIFICATE_DIR.as_ref());
        self.wait(&AGENT, "connect to the leader", || {
            Credentials::load(&files).is_ok_and(|now| now.time_ms() > time_ms)
        })
        .await
    }

    /// Starts the scheduler and returns its address. `settings_and_key` is `None` to keep what the
    /// machine has. Otherwise, its settings apply only if the machine has no `scheduler.toml`, and
    /// its cluster key is saved unless an existing scheduler has that key or a later one.
    pub(crate) async fn start_scheduler(
        &self,
        settings_and_key: Option<(Table, ClusterKey)>,
    ) -> Result<SocketAddr> {
        let old_config = self.machine.scheduler.as_ref();
        let (base, key) = settings_and_key.unzip();
        let config =
            self.settings.scheduler(old_config.cloned().or(base).unwrap_or_default(), self.address);
        self.check(&SCHEDULER, old_config, &config).await?;

        let data_dir = self.machine.data_dir(super::Role::Scheduler);
        ensure!(
            old_config.is_some()
                || !fs::read_dir(data_dir).is_ok_and(|mut entries| entries.next().is_some()),
            "{data_dir} has a scheduler's data, but {SCHEDULER_CONFIG} is missing; restore that \
             file, or delete the data with `clusterctl leave --only scheduler --yes`"
        );

        let key_file =
            Path::new(config.get("key_file").and_then(|path| path.as_str()).unwrap_or(CLUSTER_KEY));
        if let Some(key) = key
            && (old_config.is_none() || !has_key(key_file, key.number()))
        {
            self.systemctl("stop", &SCHEDULER).await?;
            key.save(key_file)?;
            // The scheduler's user must own the key. systemd fixes the owners of files only if that
            // of their directory is wrong.
            let dir = fs::metadata(key_file.with_file_name(""))?;
            std::os::unix::fs::chown(key_file, Some(dir.uid()), Some(dir.gid()))?;
        }

        self.start(&SCHEDULER, old_config, &config).await?;
        let address = advertised(&config).context("the scheduler has no address")?;
        self.wait(&SCHEDULER, "start", || {
            std::net::TcpStream::connect_timeout(&address, POLL_INTERVAL).is_ok()
        })
        .await?;

        Ok(address)
    }

    fn node_config(&self, schedulers: &[String]) -> Result<Table> {
        let mut config = self.settings.node(
            self.machine.node.as_ref(),
            (&self.name, self.address),
            schedulers,
        )?;

        // The other nodes inherit this.
        if self.is_first {
            encrypt_if_public(&mut config);
        }

        Ok(config)
    }

    /// Sends a join request for this machine's key. With a `scheduler` address, the request also
    /// adds the scheduler that runs there to the cluster.
    async fn call(
        &self,
        token: &JoinToken,
        key: &PrivateKey,
        scheduler: Option<SocketAddr>,
    ) -> Result<JoinResponse> {
        let request = JoinRequest {
            secret: token.secret().clone(),
            name: self.name.to_string(),
            request: key.request()?,
            scheduler_address: scheduler.map(|address| address.to_string()).unwrap_or_default(),
        };

        let client = Client::with_servers(token.schedulers(), &token.credentials()?)?;
        match client
            .call(async |channel| JoinServiceClient::new(channel).join(request.clone()).await)
            .await
        {
            Err(dray_client::CallError::Unreachable { tried, .. }) => {
                let tried: String = tried
                    .iter()
                    .map(|(address, error)| format!("\n  {address}: {error}"))
                    .collect();
                bail!(
                    "no scheduler of the token's cluster responds; check the firewalls, or create \
                     a new token:{tried}"
                )
            }
            response => Ok(response?),
        }
    }

    /// Has the daemon validate a configuration, and checks that a new port is free.
    async fn check(&self, service: &Service, old: Option<&Table>, new: &Table) -> Result<()> {
        let listen = |config: &Table| config.get("listen")?.as_str()?.parse::<SocketAddr>().ok();
        if let Some(address) = listen(new).filter(|new| Some(*new) != old.and_then(listen)) {
            TcpListener::bind(address)
                .with_context(|| format!("{} can't listen on {address}", service.name))?;
        }

        let script = format!("{} --check --config settings", service.name);
        let checked =
            self.machine.shell.run_with_files(&script, [("settings", new.to_string())]).await;
        checked.map(drop).with_context(|| format!("{} refuses its configuration", service.name))
    }

    /// Writes a service's configuration, and restarts the service if that matters. Returns whether
    /// it is starting.
    async fn start(&self, service: &Service, old: Option<&Table>, new: &Table) -> Result<bool> {
        let is_current = old.is_some_and(|old| without_schedulers(old) == without_schedulers(new))
            && self.systemctl("is-active", service).await.is_ok();

        if !is_current {
            write(service.config.as_ref(), &new.to_string())?;
            self.systemctl("enable", service).await?;
            self.systemctl("restart", service).await?;
        }

        Ok(!is_current)
    }

    async fn systemctl(&self, verb: &str, service: &Service) -> Result<()> {
        self.machine
            .shell
            .run(&format!("systemctl --quiet {verb} {}", service.name), b"")
            .await
            .map(drop)
    }

    async fn wait(&self, service: &Service, what: &str, is_done: impl Fn() -> bool) -> Result<()> {
        let started = Instant::now();
        while !is_done() {
            let name = service.name;
            ensure!(
                started.elapsed() < START_TIMEOUT,
                "{name} failed to {what}; see `journalctl -u {name}`"
            );
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }
}

/// Creates the directory of the configuration files, and locks it against another `clusterctl`.
fn lock_config_dir() -> Result<File> {
    let dir = Path::new(AGENT_CONFIG).with_file_name("");
    let failed = || format!("failed to create {}", dir.display());

    fs::create_dir_all(&dir).with_context(failed)?;
    // The scheduler's user must be able to read its configuration, whatever the umask.
    fs::set_permissions(&dir, Permissions::from_mode(0o755)).with_context(failed)?;

    let lock = File::open(&dir).with_context(failed)?;
    if lock.try_lock().is_err() {
        bail!("another clusterctl is setting up this machine; try again in three minutes");
    }
    Ok(lock)
}

/// Whether a file has the cluster key with this number, or a later one.
fn has_key(file: &Path, number: u32) -> bool {
    ClusterKey::load(file).is_ok_and(|own| own.number() >= number)
}

/// An agent learns of new schedulers from the leader, so their list is no reason for a restart.
fn without_schedulers(config: &Table) -> Table {
    let mut config = config.clone();
    config.remove("schedulers");
    config
}

fn has_reason(error: &anyhow::Error, reason: Reason) -> bool {
    error.downcast_ref::<dray_client::CallError>().is_some_and(|error| error.has_reason(reason))
}

fn host_name() -> Result<NodeName> {
    let full =
        fs::read_to_string("/proc/sys/kernel/hostname").context("failed to read the host name")?;
    let short = full.trim().split('.').next().unwrap_or_default().to_lowercase();
    short
        .parse()
        .with_context(|| format!("the host name {short:?} can't be a node's name; use --name"))
}

/// Returns the address from which this machine reaches `destination`.
fn source_address(destination: &str) -> Result<Ipv4Addr> {
    let socket = UdpSocket::bind("0.0.0.0:0")
        .and_then(|socket| socket.connect(destination).map(|()| socket));
    let address = socket.and_then(|socket| socket.local_addr()).ok().and_then(ipv4);
    address.context("failed to detect this machine's IPv4 address; use --address")
}

fn ipv4(address: SocketAddr) -> Option<Ipv4Addr> {
    if let IpAddr::V4(address) = address.ip() { Some(address) } else { None }
}

/// Writes a file that has no secrets.
fn write(path: &Path, text: &str) -> Result<()> {
    let written = replace_file_durably(path, text.as_bytes());
    let readable = written.and_then(|()| fs::set_permissions(path, Permissions::from_mode(0o644)));
    readable.with_context(|| format!("failed to write {}", path.display()))
}

/// If the node is to encrypt, creates a WireGuard link in a network namespace that ends with the
/// command.
async fn check_encryption(config: &Table) -> Result<()> {
    if config.get("encryption").and_then(|kind| kind.as_str()) != Some("wireguard") {
        return Ok(());
    }

    let mut probe = tokio::process::Command::new("unshare");
    probe.args(["--net", "ip", "link", "add", "probe", "type", "wireguard"]);
    let output = probe.output().await.context("failed to run unshare")?;

    ensure!(
        output.status.success(),
        "this kernel has no WireGuard ({})",
        String::from_utf8_lossy(&output.stderr).trim()
    );
    Ok(())
}
