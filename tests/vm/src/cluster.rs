//! Machines that are a Dray cluster: installed by `deploy/install.sh`, configured as `docs/install.md` says.

use crate::guest::Guest;
use crate::machine::{Kernel, Machine, Place, Size};
use crate::payload::MOUNT;
use crate::wire;
use anyhow::{Context, Result, anyhow, bail, ensure};
use dray_e2e::view::{List, Migration, Node, Task};
use dray_e2e::wait;
use serde::de::DeserializeOwned;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// For whatever takes seconds on a machine that isn't emulated.
pub const PATIENT: Duration = Duration::from_secs(600);
/// For whatever takes no time there.
pub const SOON: Duration = Duration::from_secs(150);

/// Everything is many times slower here, and the processors are shared: nobody is to be given up for that.
const TIMING: &str = "[timing]\ntick_ms = 250\nheartbeat_ms = 2000\nlease_ms = 24000\nloss_ms = 32000\n";

/// The machines, and the clusters' certificates.
#[derive(Debug)]
pub struct Cluster {
    /// In the order of their numbers.
    pub machines: Vec<Machine>,
    clusterctl: std::path::PathBuf,
    authority: std::path::PathBuf,
}

impl Cluster {
    /// Boots the machines. Nothing is installed yet.
    ///
    /// # Errors
    /// When one doesn't boot.
    pub fn boot(place: &Place, clusterctl: &Path, size: Size) -> Result<Cluster> {
        let machines: Vec<Machine> =
            (1..=size.machines).map(|number| Machine::new(number, size, place)).collect::<Result<_>>()?;
        wire::connect(&machines.iter().map(Machine::socket).collect::<Vec<_>>())?;
        let authority = place.run.join("authority");
        let mut cluster = Cluster { machines, clusterctl: clusterctl.to_owned(), authority };
        cluster.machines.iter_mut().try_for_each(|machine| machine.switch_on(Kernel::Stable))?;
        cluster.machines.iter().try_for_each(Machine::await_boot)?;
        Ok(cluster)
    }

    /// The machine of this number.
    ///
    /// # Errors
    /// When there is none.
    pub fn machine(&mut self, number: usize) -> Result<&mut Machine> {
        self.machines.get_mut(number - 1).ok_or_else(|| anyhow!("there is no machine {number}"))
    }

    /// The way into the machine of this number.
    ///
    /// # Errors
    /// When there is none.
    pub fn guest(&self, number: usize) -> Result<Guest> {
        let machine = self.machines.get(number - 1);
        Ok(machine.with_context(|| format!("there is no machine {number}"))?.guest())
    }

    /// Switches on what a step that failed has left off.
    ///
    /// # Errors
    /// When it doesn't boot, or the cluster doesn't become whole.
    pub fn ensure_on(&mut self) -> Result<()> {
        for machine in self.machines.iter_mut().filter(|machine| !machine.is_on()) {
            machine.switch_on(machine.kernel())?;
            machine.await_boot()?;
        }
        self.await_nodes(self.machines.len())
    }

    /// What all machines together have used of this machine's processors.
    #[must_use]
    pub fn processor_time(&self) -> Duration {
        self.machines.iter().map(Machine::processor_time).sum()
    }

    /// Gives the machines their names and addresses, and what is to be installed.
    ///
    /// # Errors
    /// With what a machine said, when that fails.
    pub fn prepare_all(&self) -> Result<()> {
        self.machines.iter().try_for_each(prepare)
    }

    /// Installs Dray on all machines at once.
    ///
    /// # Errors
    /// With what the installation said, when it fails.
    pub fn install(&self) -> Result<()> {
        self.on_this_machine(&["init"])?;
        std::thread::scope(|scope| {
            let installing: Vec<_> =
                self.machines.iter().map(|machine| scope.spawn(|| self.install_on(machine))).collect();
            installing.into_iter().try_for_each(|thread| thread.join().map_err(|_| anyhow!("panicked"))?)
        })?;
        // The last scheduler may still be starting.
        self.machines[0]
            .guest()
            .run(
                "until clusterctl cluster bootstrap; do sleep 1; done; clusterctl balancer --mode off",
                PATIENT,
            )
            .map(drop)
    }

    fn install_on(&self, machine: &Machine) -> Result<()> {
        let guest = machine.guest();
        let Machine { name, address, .. } = machine;
        let number = &name[name.len() - 1..];
        self.on_this_machine(&["certificate", "--scheduler", number, "--address", address])?;
        self.on_this_machine(&["certificate", "--node", name, "--address", address])?;
        prepare(machine)?;
        for (role, holder) in [("scheduler", number), ("node", name)] {
            let secrets_key = (role == "scheduler").then_some("secrets.key");
            for file in ["ca.pem", "cert.pem", "key.pem"].into_iter().chain(secrets_key) {
                let content = std::fs::read(self.authority.join(role).join(holder).join(file))?;
                guest.put(&format!("/etc/dray/{role}/{file}"), &content)?;
            }
        }
        let adapt = |file: &str, change: &str| {
            format!("sed -E '{change}' {MOUNT}/deploy/config/{file} >/etc/dray/{file}")
        };
        // The examples' addresses end in the scheduler's number, and in 10 + the node's.
        let scheduler = format!(
            "s/^id = 1/id = {number}/; s/^(listen = ).*/\\1\"{address}:7000\"/; s/192\\.0\\.2\\./10.99.0./"
        );
        let agent =
            format!("s/\"node-1\"/\"{name}\"/; s/192\\.0\\.2\\.11/{address}/; s/192\\.0\\.2\\./10.99.0./g");
        guest.run(&adapt("scheduler.toml", &scheduler), SOON)?;
        guest.run(&format!("cat >>/etc/dray/scheduler.toml <<'END'\n{TIMING}END"), SOON)?;
        guest.run(&adapt("node-agent.toml", &agent), SOON)?;
        // The only thing here that an administrator wouldn't do: the agents can be held up at a known place.
        let switches = format!("[Service]\nEnvironment=DRAY_FAILPOINTS={}\n", SWITCHES);
        guest.put("/etc/systemd/system/dray-node-agent.service.d/failpoints.conf", switches.as_bytes())?;
        guest.run(&format!("{MOUNT}/deploy/install.sh --from {MOUNT}/bin"), PATIENT)?;
        Ok(())
    }

    /// Runs `clusterctl cluster ...` outside, as an administrator would.
    fn on_this_machine(&self, arguments: &[&str]) -> Result<()> {
        let output = Command::new(&self.clusterctl)
            .arg("cluster")
            .args(arguments)
            .arg("--dir")
            .arg(&self.authority)
            .output()
            .context("run clusterctl")?;
        ensure!(output.status.success(), "clusterctl: {}", String::from_utf8_lossy(&output.stderr));
        Ok(())
    }

    /// Runs `clusterctl` on the first machine that is on.
    ///
    /// # Errors
    /// With what it said, when it fails.
    pub fn ctl(&self, arguments: &str) -> Result<String> {
        let machine = self.machines.iter().find(|machine| machine.is_on()).context("no machine is on")?;
        machine.guest().run(&format!("clusterctl {arguments}"), PATIENT)
    }

    fn list<T: DeserializeOwned>(&self, kind: &str) -> Result<Vec<T>> {
        let text = self.ctl(&format!("get {kind} -o json"))?;
        let list: List<T> =
            serde_json::from_str(&text).with_context(|| format!("clusterctl says {text:?}"))?;
        Ok(list.items)
    }

    /// All tasks.
    ///
    /// # Errors
    /// When the cluster can't be asked.
    pub fn tasks(&self) -> Result<Vec<Task>> {
        self.list("tasks")
    }

    /// All migrations, the oldest first.
    ///
    /// # Errors
    /// When the cluster can't be asked.
    pub fn migrations(&self) -> Result<Vec<Migration>> {
        self.list("migrations")
    }

    /// The task of this name.
    ///
    /// # Errors
    /// When there is none.
    pub fn task(&self, name: &str) -> Result<Task> {
        let found = self.tasks()?.into_iter().find(|task| task.name == name);
        found.with_context(|| format!("there is no task {name}"))
    }

    /// Waits until so many nodes are ready.
    ///
    /// # Errors
    /// When they aren't after a while.
    pub fn await_nodes(&self, count: usize) -> Result<()> {
        wait::settled(&format!("{count} nodes to be ready"), PATIENT, || {
            let nodes: Vec<Node> = self.list("nodes")?;
            let ready = nodes.iter().filter(|node| node.liveness == "ready").count();
            ensure!(ready == count, "{ready} are ready");
            Ok(())
        })
    }

    /// Waits until a task runs, on a given node or on any.
    ///
    /// # Errors
    /// When it doesn't after a while.
    pub fn await_running(&self, task: &str, node: Option<&str>) -> Result<Task> {
        wait::until(&format!("{task} to run on {}", node.unwrap_or("any node")), PATIENT, || {
            let task = self.task(task)?;
            if task.phase == "running" && node.is_none_or(|node| node == task.node) {
                return Ok(Some(task));
            }
            bail!("it is {} on {} {}", task.phase, task.node, task.message)
        })
    }

    /// Moves a task and waits for the end; an abort is an error.
    ///
    /// # Errors
    /// With the reason, when it isn't moved.
    pub fn migrate(&self, task: &str, target: &str) -> Result<Migration> {
        self.ctl(&format!("migrate {task} --to {target} --wait --timeout 4m"))?;
        self.migrations()?.pop().context("no migration is known")
    }

    /// What the machines' daemons said last, for a failure's story.
    #[must_use]
    pub fn journals(&self) -> String {
        let on = self.machines.iter().filter(|machine| machine.is_on());
        let journal = |machine: &Machine| {
            let script = "journalctl -o cat -n 40 -u dray-scheduler -u dray-node-agent; systemctl --failed --no-legend";
            let said = machine.guest().try_run(script, SOON).map_or_else(|e| format!("{e:#}"), |a| a.text);
            format!("--- {}\n{said}", machine.name)
        };
        on.map(journal).collect::<Vec<_>>().join("\n")
    }
}

/// Makes a booted image this machine: its name and address, and the payload.
fn prepare(machine: &Machine) -> Result<()> {
    let Machine { name, address, .. } = machine;
    // Its clock may be minutes behind, and certificates begin now.
    let now = SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs();
    let script = format!(
        "set -e\n\
         date -s @{now}\n\
         hostnamectl --static set-hostname {name} 2>/dev/null || {{ echo {name} >/etc/hostname; hostname {name}; }}\n\
         echo '127.0.0.1 localhost {name}' >/etc/hosts\n\
         printf '[Match]\\nName=eth0\\n[Network]\\nAddress={address}/24\\nLinkLocalAddressing=no\\n' >/etc/systemd/network/eth0.network\n\
         systemctl enable --now systemd-networkd\n\
         mkdir -p {MOUNT} /opt/dray\n\
         echo '/dev/vdb {MOUNT} ext4 ro,nofail 0 0' >>/etc/fstab\n\
         mount {MOUNT}\n\
         cp -a {MOUNT}/criu /opt/dray/criu\n"
    );
    machine.guest().run(&script, PATIENT).map(drop)
}

/// Where each agent looks for the places at which it shall stop. Gone with the power.
pub(crate) const SWITCHES: &str = "/run/failpoints";
