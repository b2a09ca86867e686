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
use dray_proto::internal::{JoinRequest, JoinResponse, Renewal, SchedulerSetup};
use dray_proto::status::Reason;
use toml::Table;

use super::settings::{Settings, advertised};
use super::{CLUSTER_ID_FILE, Machine, encryption};

const NEW_CLUSTER_ENCRYPTS: &str = "a new cluster encrypts the traffic between its tasks, unless \
    `--node-setting encryption=none` lets the nodes' network read and forge it";

/// Timeout for a service to start, and to connect to the leader. Generous, for slow machines.
pub(crate) const START_TIMEOUT: Duration = Duration::from_secs(180);
/// Short, because the checks are local and the user is waiting.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Any address outside of the local networks. Nothing is sent to it.
const EXTERNAL_ADDRESS: &str = "192.0.2.1:9";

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
    /// Whether this machine creates a cluster, and has no part of it yet.
    is_first_node: bool,
    _lock: File,
}

/// What joining has done to the node's agent.
pub(crate) enum AgentStart {
    /// The agent was already running with the same configuration.
    AlreadyRunning,
    /// The agent was started or restarted, with a certificate of this time.
    Started { certificate_time_ms: u64 },
}

impl<'a> Setup<'a> {
    /// Begins to set up the machine on which a cluster is created.
    pub(crate) fn for_init(machine: &'a Machine, settings: &'a Settings) -> Result<Setup<'a>> {
        Setup::new(machine, settings, None)
    }

    /// Begins to set up a machine that joins the cluster of `token`.
    pub(crate) fn for_join(
        machine: &'a Machine,
        settings: &'a Settings,
        token: &JoinToken,
    ) -> Result<Setup<'a>> {
        Setup::new(machine, settings, token.schedulers().first().map(String::as_str))
    }

    /// Chooses this machine's node name and address, and locks its configuration. Flags come first,
    /// then the existing configuration, then detection. `scheduler` is the address of any
    /// scheduler, if the cluster exists.
    fn new(
        machine: &'a Machine,
        settings: &'a Settings,
        scheduler: Option<&str>,
    ) -> Result<Setup<'a>> {
        let name = match (&settings.name, machine.node_name()) {
            (Some(name), _) => name.clone(),
            (None, Some(name)) => name.parse()?,
            (None, None) => host_name()?,
        };

        let mut existing_configs = machine.node.iter().chain(&machine.scheduler);
        let configured_address = existing_configs.find_map(|config| ipv4(advertised(config)?));
        let address = match settings.address.or(configured_address) {
            Some(address) => address,
            // Without a scheduler to reach, use the address of the default route.
            None => source_address(scheduler.unwrap_or(EXTERNAL_ADDRESS))?,
        };

        // Binding succeeds only if the address belongs to this machine.
        TcpListener::bind((address, 0)).with_context(|| {
            format!(
                "this machine has no address {address}; use --address, or `clusterctl leave` if \
                 it is a clone"
            )
        })?;

        let lock = lock_config_dir()?;
        let is_first_node =
            scheduler.is_none() && machine.node.is_none() && machine.scheduler.is_none();
        Ok(Setup { machine, settings, name, address, is_first_node, _lock: lock })
    }

    /// Validates the configuration that this machine would get as a node, before the cluster hears
    /// of it.
    pub(crate) async fn check_node_config(&self) -> Result<()> {
        let mut config = self.node_config(&[EXTERNAL_ADDRESS.into()])?;
        if self.is_first_node {
            encryption::enable_by_default(&mut config);
            encryption::check_if_enabled(&config).await.context(NEW_CLUSTER_ENCRYPTS)?;
        }

        self.check_config(&AGENT, self.machine.node.as_ref(), &config).await
    }

    /// Joins as a node, and as a scheduler if the token says so.
    pub(crate) async fn join(&self, token: &JoinToken) -> Result<AgentStart> {
        self.check_node_config().await?;

        let files = CertificateFiles::in_dir(AGENT_CERTIFICATE_DIR.as_ref());
        let (key, response) = self.request_certificate(token, &files.key).await?;
        let config = self.node_config_with_cluster_defaults(&response)?;
        let reason = if response.encrypted {
            "this cluster encrypts its traffic"
        } else {
            NEW_CLUSTER_ENCRYPTS
        };
        encryption::check_if_enabled(&config).await.context(reason)?;

        let issued = response.credentials.as_ref().context("the cluster sent no certificate")?;
        save_credentials(issued, &key, &files)?;
        write(&files.key.with_file_name(CLUSTER_ID_FILE), token.cluster_id())?;

        let has_started =
            self.configure_and_start(&AGENT, self.machine.node.as_ref(), &config).await?;

        if let Some(scheduler_setup) = &response.scheduler {
            self.join_as_scheduler(token, &key, scheduler_setup).await?;
        } else if self.flags_change_existing_scheduler() {
            self.start_existing_scheduler().await?;
        }

        if has_started {
            Ok(AgentStart::Started { certificate_time_ms: issued.time_ms })
        } else {
            Ok(AgentStart::AlreadyRunning)
        }
    }

    /// Has the cluster sign the key in `key_file`, which is created if it is missing. If that key
    /// was revoked, replaces it and tries again. Returns the signed key, and the response.
    async fn request_certificate(
        &self,
        token: &JoinToken,
        key_file: &Path,
    ) -> Result<(PrivateKey, JoinResponse)> {
        let key = PrivateKey::ensure(key_file)?;
        match send_join_request(token, self.join_request(token, &key).await?).await {
            Ok(response) => Ok((key, response)),
            Err(error) if has_reason(&error, Reason::NodeNotApproved) => {
                // A running agent could save its old key again.
                self.systemctl("stop", &AGENT).await?;
                fs::remove_file(key_file)
                    .with_context(|| format!("failed to remove {}", key_file.display()))?;

                let new_key = PrivateKey::ensure(key_file)?;
                let response =
                    send_join_request(token, self.join_request(token, &new_key).await?).await?;
                Ok((new_key, response))
            }
            Err(error) => Err(error),
        }
    }

    /// Returns the node's configuration. The cluster's settings in `response` are only defaults:
    /// the machine's own take precedence.
    fn node_config_with_cluster_defaults(&self, response: &JoinResponse) -> Result<Table> {
        let mut config = self.node_config(&response.schedulers)?;
        if self.machine.node.is_none() {
            config = super::settings::inherit(&response.common_settings, &config)?;
        }
        if !response.labels.is_empty() {
            config.entry("labels").or_insert(response.labels.clone().into());
        }
        // Only a cluster without nodes has no common settings.
        let is_first_node = self.machine.node.is_none() && response.common_settings.is_empty();
        if response.encrypted || is_first_node {
            encryption::enable_by_default(&mut config);
        }
        Ok(config)
    }

    /// Starts a scheduler with what the cluster has sent for it, and adds it to the cluster.
    async fn join_as_scheduler(
        &self,
        token: &JoinToken,
        key: &PrivateKey,
        setup: &SchedulerSetup,
    ) -> Result<()> {
        let initial_config = format!("id = {}\n{}", setup.id, setup.settings).parse()?;
        let cluster_key = ClusterKey::parse(&setup.cluster_key)?;
        let address = self.start_scheduler(initial_config, &cluster_key).await?;

        // With an address, a join request also adds the scheduler that runs there.
        let request = JoinRequest {
            scheduler_address: address.to_string(),
            ..self.join_request(token, key).await?
        };
        send_join_request(token, request).await?;
        Ok(())
    }

    /// Whether the machine has a scheduler, and the flags change its settings, such as its address.
    fn flags_change_existing_scheduler(&self) -> bool {
        let Some(old) = &self.machine.scheduler else { return false };
        self.settings.scheduler(old.clone(), self.address) != *old
    }

    /// Waits until the agent has saved a renewal that is later than `time_ms`, which only the
    /// leader sends.
    pub(crate) async fn wait_for_agent(&self, time_ms: u64) -> Result<()> {
        let files = CertificateFiles::in_dir(AGENT_CERTIFICATE_DIR.as_ref());
        self.wait_for_service(&AGENT, "connect to the leader", || {
            Credentials::load(&files).is_ok_and(|now| now.time_ms() > time_ms)
        })
        .await
    }

    /// Starts a scheduler and returns its address. If the machine has one already, that ignores
    /// `initial_config`, and keeps its own cluster key unless `key` is a later one.
    pub(crate) async fn start_scheduler(
        &self,
        initial_config: Table,
        key: &ClusterKey,
    ) -> Result<SocketAddr> {
        let config = self.checked_scheduler_config(initial_config).await?;

        let key_file =
            Path::new(config.get("key_file").and_then(|path| path.as_str()).unwrap_or(CLUSTER_KEY));
        if self.machine.scheduler.is_none() || !has_key(key_file, key.number()) {
            self.systemctl("stop", &SCHEDULER).await?;
            key.save(key_file)?;
            // The scheduler's user must own the key. systemd fixes the owners of files only if that
            // of their directory is wrong.
            let dir = fs::metadata(key_file.with_file_name(""))?;
            std::os::unix::fs::chown(key_file, Some(dir.uid()), Some(dir.gid()))?;
        }

        self.ensure_scheduler_listens(&config).await
    }

    /// Starts the scheduler that the machine has, with the settings of the flags. Returns its
    /// address.
    pub(crate) async fn start_existing_scheduler(&self) -> Result<SocketAddr> {
        let config = self.checked_scheduler_config(Table::new()).await?;
        self.ensure_scheduler_listens(&config).await
    }

    /// Applies the flags to the machine's `scheduler.toml`, or to `initial_config` if it has none,
    /// and checks that a scheduler can start with the result.
    async fn checked_scheduler_config(&self, initial_config: Table) -> Result<Table> {
        let old_config = self.machine.scheduler.as_ref();
        let base = old_config.cloned().unwrap_or(initial_config);
        let config = self.settings.scheduler(base, self.address);
        self.check_config(&SCHEDULER, old_config, &config).await?;

        if old_config.is_none() {
            let data_dir = self.machine.data_dir(super::Role::Scheduler);
            let has_data = fs::read_dir(data_dir).is_ok_and(|mut entries| entries.next().is_some());
            ensure!(
                !has_data,
                "{data_dir} has a scheduler's data, but {SCHEDULER_CONFIG} is missing; restore \
                 that file, or delete the data with `clusterctl leave --only scheduler --yes`"
            );
        }

        Ok(config)
    }

    /// Runs the scheduler with `config`, and returns its address once it accepts connections.
    async fn ensure_scheduler_listens(&self, config: &Table) -> Result<SocketAddr> {
        self.configure_and_start(&SCHEDULER, self.machine.scheduler.as_ref(), config).await?;
        let address = advertised(config).context("the scheduler has no address")?;
        self.wait_for_service(&SCHEDULER, "start", || {
            std::net::TcpStream::connect_timeout(&address, POLL_INTERVAL).is_ok()
        })
        .await?;

        Ok(address)
    }

    fn node_config(&self, schedulers: &[String]) -> Result<Table> {
        self.settings.node(self.machine.node.as_ref(), &self.name, self.address, schedulers)
    }

    /// Returns the request that joins this machine as a node, with a certificate for `key`.
    async fn join_request(&self, token: &JoinToken, key: &PrivateKey) -> Result<JoinRequest> {
        let checked = encryption::check_possible(&self.node_config(&[])?).await;
        Ok(JoinRequest {
            secret: token.secret().clone(),
            name: self.name.to_string(),
            request: key.request()?,
            scheduler_address: String::new(),
            cannot_encrypt: checked.err().map(|error| format!("{error:#}")).unwrap_or_default(),
        })
    }

    /// Has the daemon validate a configuration, and checks that a new port is free.
    async fn check_config(
        &self,
        service: &Service,
        old: Option<&Table>,
        new: &Table,
    ) -> Result<()> {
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
    /// it has started or restarted the service.
    async fn configure_and_start(
        &self,
        service: &Service,
        old: Option<&Table>,
        new: &Table,
    ) -> Result<bool> {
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

    async fn wait_for_service(
        &self,
        service: &Service,
        what: &str,
        is_done: impl Fn() -> bool,
    ) -> Result<()> {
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

/// Sends a join request to the schedulers that `token` names.
async fn send_join_request(token: &JoinToken, request: JoinRequest) -> Result<JoinResponse> {
    let client = Client::with_servers(token.schedulers(), &token.credentials()?)?;
    let join = async |channel| JoinServiceClient::new(channel).join(request.clone()).await;
    match client.call(join).await {
        Err(dray_client::CallError::Unreachable { tried, .. }) => {
            let tried: String =
                tried.iter().map(|(address, error)| format!("\n  {address}: {error}")).collect();
            bail!(
                "no scheduler of the token's cluster responds; check the firewalls, or create a \
                 new token:{tried}"
            )
        }
        response => Ok(response?),
    }
}

/// Saves the certificate that the cluster has issued for `key`.
fn save_credentials(issued: &Renewal, key: &PrivateKey, files: &CertificateFiles) -> Result<()> {
    let credentials = Credentials::new(&issued.roots, &issued.certificate, &key.text())?;
    // This adds the cluster's time and its revoked keys.
    credentials.renew(issued)?;
    credentials.save(files)?;
    Ok(())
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
