//! Checks, installs and removes Dray on a machine, which is this one or one that ssh reaches. Every
//! step can be repeated. [`setup`] has the steps that only the machine itself can take.

mod encryption;
mod keyring;
mod packages;
pub(crate) mod settings;
pub(crate) mod setup;
mod shell;

use std::fs::Permissions;
use std::net::Ipv4Addr;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;

use anyhow::{Context as _, Result, bail, ensure};
use dray_model::installed::{
    AGENT_CERTIFICATE_DIR, AGENT_CONFIG, AGENT_DATA_DIR, AGENT_RUN_DIR, CLUSTER_KEY,
    SCHEDULER_CONFIG, SCHEDULER_DATA_DIR,
};
use packages::{PACKAGES, read_packages};
use serde::Serialize;
pub(crate) use shell::SshFlags;
use shell::{Shell, quote};
use tempfile::TempDir;
use toml::Table;

use crate::connection::variable;
use crate::output::Printer;
use crate::output::progress::step;

/// The file next to a node's certificate that names its cluster.
const CLUSTER_ID_FILE: &str = "cluster-id";

macro_rules! host_scripts {
    ($($name:literal),+) => { [$(($name, include_str!(concat!("../../deploy/host/", $name)))),+] };
}
const DOCTOR_FILES: [(&str, &str); 6] = host_scripts!(
    "doctor.sh",
    "kernel.sh",
    "criu.sh",
    "criu-packages.txt",
    "probe-criu.sh",
    "probe-kernel.pl"
);
const LEAVE_SCRIPT: &str = include_str!("../../deploy/host/leave.sh");

/// A machine, as it was when it was opened.
pub(crate) struct Machine {
    shell: Shell,
    /// The ID of the cluster that the machine has joined.
    pub(crate) cluster: Option<String>,
    /// The contents of `node-agent.toml` and `scheduler.toml`.
    pub(crate) node: Option<Table>,
    pub(crate) scheduler: Option<Table>,
    /// The machine's end of the ssh connection.
    pub(crate) ssh_address: Option<Ipv4Addr>,
    /// The output of `ip address`.
    addresses: String,
    has_systemd: bool,
    is_installed: bool,
    /// Debian's name of the architecture, or empty without dpkg.
    architecture: String,
}

/// One line of what `doctor` prints.
#[derive(Debug, Serialize)]
pub(crate) struct Finding {
    /// `PROBLEM`, `note`, or the topic of a check that has passed.
    pub(crate) topic: String,
    pub(crate) message: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Role {
    Node,
    Scheduler,
}

/// The flags of the commands that install Dray on a machine.
#[derive(Debug, clap::Args)]
pub(crate) struct InstallFlags {
    /// Directory with the .deb files, for a machine that doesn't have Dray yet [env: DRAY_PACKAGES]
    #[arg(long, value_name = "DIR")]
    packages: Option<PathBuf>,
    /// Public key that must have signed the packages [env: DRAY_KEYRING]
    #[arg(long, value_name = "FILE")]
    keyring: Option<PathBuf>,
    /// Continue although `clusterctl doctor` would report problems
    #[arg(long)]
    skip_checks: bool,
}

impl Machine {
    /// Opens the machine at an ssh destination, or this one, and reads its state with a single
    /// script.
    pub(crate) async fn open(destination: Option<&str>, ssh: &SshFlags) -> Result<Machine> {
        let shell = Shell::new(destination, ssh)?;
        let print_if_exists = |path: &str| format!("[ ! -e {path} ] || cat {path}");

        // Each command prints nothing for "no" or "none".
        let commands = [
            print_if_exists(&format!("{AGENT_CERTIFICATE_DIR}/{CLUSTER_ID_FILE}")),
            print_if_exists(AGENT_CONFIG),
            print_if_exists(SCHEDULER_CONFIG),
            // `Shell::run` sets this variable to `$SSH_CONNECTION`, which sudo drops.
            "echo \"$ssh_connection\"".into(),
            "ip -o -4 address 2>/dev/null || true".into(),
            "[ ! -d /run/systemd/system ] || echo yes".into(),
            // Prints the agent's path only if `clusterctl` is installed too.
            "! command -v clusterctl >/dev/null || command -v dray-node-agent || true".into(),
            "dpkg --print-architecture 2>/dev/null || true".into(),
        ];
        let outputs = shell.run_each(&commands).await?;
        let [
            cluster_id,
            agent_config,
            scheduler_config,
            connection,
            addresses,
            systemd,
            agent_path,
            architecture,
        ] = &outputs[..]
        else {
            bail!("unexpected output from {shell}");
        };

        // `SSH_CONNECTION` has the client's address and port, and then the server's.
        let ssh_address =
            connection.split(' ').nth(2).and_then(|address| address.parse::<Ipv4Addr>().ok());

        Ok(Machine {
            cluster: if cluster_id.is_empty() { None } else { Some(cluster_id.clone()) },
            node: parse_config(agent_config, AGENT_CONFIG, &shell)?,
            scheduler: parse_config(scheduler_config, SCHEDULER_CONFIG, &shell)?,
            ssh_address: ssh_address.filter(|address| !address.is_loopback()),
            addresses: addresses.clone(),
            has_systemd: !systemd.is_empty(),
            is_installed: !agent_path.is_empty(),
            architecture: architecture.clone(),
            shell,
        })
    }

    pub(crate) async fn this() -> Result<Machine> {
        Machine::open(None, &SshFlags::default()).await
    }

    pub(crate) fn node_name(&self) -> Option<&str> {
        self.node.as_ref()?.get("name")?.as_str()
    }

    pub(crate) fn scheduler_id(&self) -> Option<u64> {
        self.scheduler.as_ref()?.get("id")?.as_integer()?.try_into().ok()
    }

    pub(crate) fn has_address(&self, ip: &str) -> bool {
        self.addresses.contains(&format!(" inet {ip}/"))
    }

    /// Whether the machine's disk has any volume or volume replica.
    pub(crate) async fn has_volumes(&self) -> Result<bool> {
        let dir = quote(&format!("{}/volumes", self.data_dir(Role::Node)))?;
        let list = format!("[ ! -d {dir} ] || ls {dir}");
        let outputs = self.shell.run_each(&[list]).await?;
        Ok(outputs.iter().any(|names| !names.is_empty()))
    }

    /// Fails if the machine is a node of a cluster, unless that has the ID `cluster`.
    pub(crate) fn check_in_no_cluster_except(&self, cluster: Option<&str>) -> Result<()> {
        let other = match (&self.cluster, &self.node) {
            (Some(own), _) if Some(own.as_str()) != cluster => format!("cluster {own}"),
            (None, Some(_)) => format!("a cluster: it has {AGENT_CONFIG}"),
            _ => return Ok(()),
        };

        bail!(
            "{self} already belongs to {other}; remove it from there with `clusterctl node \
             remove`, or run `clusterctl leave` on it"
        )
    }

    /// Installs Dray unless the machine has it, and checks a machine that has yet to join.
    pub(crate) async fn install_and_check(
        &self,
        flags: &InstallFlags,
        out: &mut Printer,
    ) -> Result<()> {
        ensure!(self.has_systemd, "{self} doesn't run systemd, which Dray needs");
        if !self.is_installed {
            self.install(flags, out).await?;
        }

        let has_joined = self.node.is_some();
        if flags.skip_checks || has_joined {
            return Ok(());
        }

        let findings = step(out, format!("checking {self}"), self.doctor()).await?;
        let problems = findings.iter().filter(|finding| finding.is_problem());
        let problems: String = problems.map(|finding| format!("\n  {}", finding.message)).collect();
        ensure!(
            problems.is_empty(),
            "{self} lacks what Dray needs; fix this, or add --skip-checks:{problems}"
        );

        Ok(())
    }

    async fn install(&self, flags: &InstallFlags, out: &mut Printer) -> Result<()> {
        let dir = flags.packages.clone().or_else(|| variable("DRAY_PACKAGES").map(PathBuf::from));
        let dir = dir.with_context(|| {
            format!(
                "Dray isn't installed on {self}; add --packages DIR, with the .deb files of \
                 `make dist`"
            )
        })?;
        ensure!(
            !self.architecture.is_empty(),
            "{self} has no dpkg; install the tarball (docs/packages.md)"
        );

        let keyring = flags.keyring.clone().or_else(|| variable("DRAY_KEYRING").map(PathBuf::from));
        let packages = read_packages(&dir, &self.architecture, keyring.as_deref())?;
        if let Some(signer) = &packages.signer {
            out.note(format!("the packages in {} are signed by the key {signer}", dir.display()));
        } else {
            out.warning(format!(
                "the packages in {} aren't signed, so they are trusted as your own build",
                dir.display()
            ));
        }

        let script = "export DEBIAN_FRONTEND=noninteractive
            install() { apt-get -qq --yes -o DPkg::Lock::Timeout=120 \
                --no-install-recommends install ./*.deb >&2; }
            install 2>/dev/null || { dpkg --configure -a >&2; apt-get -qq update >&2; install; }";
        let installing = self.shell.run_with_files(script, packages.files);
        step(out, format!("installing the packages on {self}"), installing).await.map(drop)
    }

    pub(crate) async fn uninstall(&self) -> Result<()> {
        let packages = PACKAGES.join(" ");
        self.shell
            .run(&format!("! dpkg -s dray >/dev/null 2>&1 || dpkg --purge {packages} >&2"), b"")
            .await
            .map(drop)
    }

    pub(crate) async fn doctor(&self) -> Result<Vec<Finding>> {
        let run_dir = quote(path_in(&self.node, "run_dir", AGENT_RUN_DIR))?;
        let command = format!("bash doctor.sh {run_dir} {}", quote(self.data_dir(Role::Node))?);
        let output = self.shell.run_with_files(&command, DOCTOR_FILES).await?;
        let mut findings = Vec::new();
        for line in output.lines() {
            if let Some((topic, message)) = line.split_once(':') {
                findings.push(Finding { topic: topic.into(), message: message.trim().into() });
            }
        }
        Ok(findings)
    }

    /// Runs `clusterctl` as the machine's root user, and returns its output. Secrets belong in
    /// `input`.
    pub(crate) async fn clusterctl(&self, arguments: &[String], input: &str) -> Result<String> {
        let arguments = arguments.iter().map(|one| quote(one)).collect::<Result<Vec<_>>>()?;
        self.shell.run(&format!("clusterctl {}", arguments.join(" ")), input.as_bytes()).await
    }

    /// Returns the directory with a role's data.
    pub(crate) fn data_dir(&self, role: Role) -> &str {
        match role {
            Role::Node => path_in(&self.node, "data_dir", AGENT_DATA_DIR),
            Role::Scheduler => path_in(&self.scheduler, "data_dir", SCHEDULER_DATA_DIR),
        }
    }

    /// Stops a role. For a node, that includes its containers, mounts and network.
    pub(crate) async fn stop(&self, role: Role) -> Result<()> {
        self.leave_step(if role == Role::Node { "stop_node" } else { "stop_scheduler" }).await
    }

    /// Stops a role, and deletes its configuration, keys and data.
    pub(crate) async fn erase(&self, role: Role) -> Result<()> {
        self.stop(role).await?;
        self.leave_step(if role == Role::Node { "erase_node" } else { "erase_scheduler" }).await
    }

    async fn leave_step(&self, function: &str) -> Result<()> {
        let paths = [
            ("node_data", self.data_dir(Role::Node)),
            ("node_run", path_in(&self.node, "run_dir", AGENT_RUN_DIR)),
            ("scheduler_data", self.data_dir(Role::Scheduler)),
            ("key_file", path_in(&self.scheduler, "key_file", CLUSTER_KEY)),
        ];

        let assign = |(name, path): (&str, &str)| anyhow::Ok(format!("{name}={}\n", quote(path)?));
        let paths: String = paths.into_iter().map(assign).collect::<Result<_>>()?;
        self.shell.run(&format!("{paths}{LEAVE_SCRIPT}{function}"), b"").await.map(drop)
    }
}

impl std::fmt::Display for Machine {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.shell.fmt(f)
    }
}

impl Finding {
    pub(crate) fn is_problem(&self) -> bool {
        self.topic == "PROBLEM"
    }
}

/// Parses a daemon's configuration. The text is empty if the machine has none.
fn parse_config(text: &str, path: &str, shell: &Shell) -> Result<Option<Table>> {
    if text.is_empty() {
        return Ok(None);
    }

    let config =
        text.parse::<Table>().with_context(|| format!("failed to parse {path} on {shell}"))?;
    Ok(Some(config))
}

fn path_in<'a>(config: &'a Option<Table>, key: &str, default: &'a str) -> &'a str {
    config.as_ref().and_then(|config| config.get(key)?.as_str()).unwrap_or(default)
}

/// Creates a temporary directory that only the user can enter, whatever the umask.
fn private_temp_dir() -> Result<TempDir> {
    let dir = tempfile::Builder::new().permissions(Permissions::from_mode(0o700)).tempdir();
    dir.context("failed to create a temporary directory")
}
