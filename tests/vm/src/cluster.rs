//! A Dray cluster of VMs, installed from the packages over ssh, as `docs/install.md` describes.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, anyhow, bail, ensure};
use dray_e2e::view::{List, Migration, Node, Task};
use dray_e2e::wait;
use serde::de::DeserializeOwned;

use crate::guest::Guest;
use crate::machine::{Kernel, Machine, VmPaths, VmSpec};
use crate::payload::MOUNT;
use crate::switch;

/// Timeout for operations that take seconds on real hardware.
pub const LONG_TIMEOUT: Duration = Duration::from_secs(600);
/// Timeout for operations that are instant on real hardware.
pub const SHORT_TIMEOUT: Duration = Duration::from_secs(150);

/// Relaxed scheduler timing. Emulated VMs on shared CPUs are many times slower, and must not be
/// declared lost because of that.
const TIMING: &str = "timing={tick_ms=250,heartbeat_ms=2000,lease_ms=24000,loss_ms=32000}";

/// The cluster's VMs.
#[derive(Debug)]
pub struct VmCluster {
    /// The VMs, ordered by number.
    pub machines: Vec<Machine>,
    /// The VM outside the cluster.
    pub client: Option<Machine>,
}

impl VmCluster {
    /// Boots the VMs, without installing Dray.
    pub fn boot(paths: &VmPaths, size: VmSpec) -> Result<VmCluster> {
        let numbers = 1..=size.machines + u8::from(size.has_client);
        let mut machines: Vec<Machine> =
            numbers.map(|number| Machine::new(number, size, paths)).collect::<Result<_>>()?;
        switch::connect(&machines.iter().map(Machine::socket).collect::<Vec<_>>())?;
        for machine in machines.iter_mut() {
            machine.power_on(Kernel::Stable)?;
        }

        machines.iter().try_for_each(Machine::await_boot)?;
        let client = machines.pop_if(|_| size.has_client);
        Ok(VmCluster { machines, client })
    }

    /// Returns the admin's machine: the client, or else the first VM.
    pub fn admin(&self) -> Result<Guest> {
        self.client.as_ref().map_or_else(|| self.guest(1), |client| Ok(client.guest()))
    }

    /// Returns the VM with this number, counting from 1.
    pub fn machine(&mut self, number: usize) -> Result<&mut Machine> {
        self.machines.get_mut(number - 1).ok_or_else(|| anyhow!("machine {number} not found"))
    }

    /// Returns a handle for running commands in the VM with this number.
    pub fn guest(&self, number: usize) -> Result<Guest> {
        let machine = self.machines.get(number - 1);
        Ok(machine.with_context(|| format!("machine {number} not found"))?.guest())
    }

    /// Powers on any VMs that a failed step left off, and waits until all nodes are ready.
    pub fn ensure_on(&mut self) -> Result<()> {
        for machine in self.machines.iter_mut().filter(|machine| !machine.is_on()) {
            machine.power_on(machine.kernel())?;
            machine.await_boot()?;
        }
        self.await_nodes(self.machines.len())
    }

    /// Returns the host CPU time that all VMs have used.
    #[must_use]
    pub fn cpu_time(&self) -> Duration {
        self.machines.iter().map(Machine::cpu_time).sum()
    }

    /// Sets each VM's hostname and address, and mounts the payload disk.
    pub fn prepare_all(&self) -> Result<()> {
        self.machines.iter().chain(&self.client).try_for_each(prepare)
    }

    /// Makes the VMs a cluster with the three commands of `docs/install.md`.
    pub fn install(&self) -> Result<()> {
        self.prepare_all()?;
        let admin = self.admin()?;
        let key = admin.run(
            "ssh-keygen -q -t ed25519 -N '' -f /root/key && cat /root/key.pub",
            SHORT_TIMEOUT,
        )?;

        for guest in self.machines.iter().map(Machine::guest) {
            guest.put("/root/.ssh/authorized_keys", key.as_bytes())?;
            // The only deviation from a production install: enable failpoints in the agents.
            let switches = format!("[Service]\nEnvironment=DRAY_FAILPOINTS={FAILPOINTS_DIR}\n");
            guest.put(
                "/etc/systemd/system/dray-node-agent.service.d/failpoints.conf",
                switches.as_bytes(),
            )?;
        }

        admin.run(&format!("dpkg -i {MOUNT}/packages/clusterctl_*.deb"), LONG_TIMEOUT)?;
        let first = &self.machines[0].address;
        self.as_admin(&format!("cluster init root@{first} --scheduler-setting '{TIMING}'"))?;
        for machine in &self.machines[1..] {
            self.check_refused_without_wireguard(machine)?;
            self.as_admin(&format!("node add root@{}", machine.address))?;
            machine.guest().run("wg show dray-wg public-key", SHORT_TIMEOUT)?;
        }

        self.as_admin("rebalance settings --mode off").map(drop)
    }

    /// Checks that a machine can't join while its kernel can't load WireGuard.
    fn check_refused_without_wireguard(&self, machine: &Machine) -> Result<()> {
        const BLOCKER: &str = "/etc/modprobe.d/no-wireguard.conf";

        let guest = machine.guest();
        guest.put(BLOCKER, b"install wireguard /bin/false\n")?;
        let added = self.as_admin(&format!("node add root@{}", machine.address));
        guest
            .run(&format!("rm {BLOCKER} && test ! -e /etc/dray/node-agent.toml"), SHORT_TIMEOUT)?;

        let refusal = added.err().context("a machine without WireGuard has joined")?.to_string();
        ensure!(refusal.contains("has no WireGuard"), "{refusal}");
        Ok(())
    }

    /// Runs `clusterctl` with the admin's context, ssh key and packages.
    pub fn as_admin(&self, arguments: &str) -> Result<String> {
        let ssh = "ssh -i /root/key -o StrictHostKeyChecking=accept-new";
        let variables =
            format!("DRAY_CONFIG=/root/dray.yaml DRAY_SSH='{ssh}' DRAY_PACKAGES={MOUNT}/packages");
        self.admin()?.run(&format!("{variables} clusterctl {arguments}"), 2 * LONG_TIMEOUT)
    }

    /// Runs `clusterctl` in the first powered-on VM, and returns its output.
    pub fn ctl(&self, arguments: &str) -> Result<String> {
        let machine = self
            .machines
            .iter()
            .find(|machine| machine.is_on())
            .context("all machines are powered off")?;
        machine.guest().run(&format!("clusterctl {arguments}"), LONG_TIMEOUT)
    }

    pub(crate) fn list<T: DeserializeOwned>(&self, kind: &str) -> Result<Vec<T>> {
        let text = self.ctl(&format!("get {kind} -o json"))?;
        let list: List<T> = serde_json::from_str(&text)
            .with_context(|| format!("failed to parse clusterctl output {text:?}"))?;
        Ok(list.items)
    }

    /// Lists all tasks.
    pub fn tasks(&self) -> Result<Vec<Task>> {
        self.list("tasks")
    }

    /// Lists all migrations, oldest first.
    pub fn migrations(&self) -> Result<Vec<Migration>> {
        self.list("migrations")
    }

    /// Gets a task by name.
    pub fn task(&self, name: &str) -> Result<Task> {
        let found = self.tasks()?.into_iter().find(|task| task.name == name);
        found.with_context(|| format!("task {name} not found"))
    }

    /// Waits until `count` nodes are ready.
    pub fn await_nodes(&self, count: usize) -> Result<()> {
        wait::until_ok(&format!("{count} nodes to be ready"), LONG_TIMEOUT, || {
            let nodes: Vec<Node> = self.list("nodes")?;
            let ready = nodes.iter().filter(|node| node.liveness == "ready").count();
            ensure!(ready == count, "{ready} nodes are ready");
            Ok(())
        })
    }

    /// Waits until a task is running on `node`, or on any node if `node` is `None`.
    pub fn await_running(&self, task: &str, node: Option<&str>) -> Result<Task> {
        wait::until(
            &format!("{task} to run on {}", node.unwrap_or("any node")),
            LONG_TIMEOUT,
            || {
                let task = self.task(task)?;
                if task.phase == "running" && node.is_none_or(|node| node == task.node) {
                    return Ok(Some(task));
                }
                bail!("task is {} on {} {}", task.phase, task.node, task.message)
            },
        )
    }

    /// Migrates a task and waits for completion. Fails if the migration aborts.
    pub fn migrate(&self, task: &str, target: &str) -> Result<Migration> {
        self.ctl(&format!("migrate {task} --to {target} --wait --timeout 4m"))?;
        self.migrations()?.pop().context("no migration found")
    }

    /// Returns the daemons' latest journal entries from every powered-on VM, for debugging a
    /// failure.
    #[must_use]
    pub fn journals(&self) -> String {
        let on = self.machines.iter().filter(|machine| machine.is_on());
        let journal = |machine: &Machine| {
            let script = "journalctl -o cat -n 40 -u dray-scheduler -u dray-node-agent; systemctl \
                          --failed --no-legend";
            let output = machine
                .guest()
                .try_run(script, SHORT_TIMEOUT)
                .map_or_else(|e| format!("{e:#}"), |a| a.text);
            format!("--- {}\n{output}", machine.name)
        };

        on.map(journal).collect::<Vec<_>>().join("\n")
    }
}

/// Configures a freshly booted VM: sets its clock, hostname and address, and mounts the payload
/// disk.
fn prepare(machine: &Machine) -> Result<()> {
    let Machine { name, address, .. } = machine;
    // The VM's clock may be minutes behind.
    let now = SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs();
    let script = format!(
        "now={now} name={name} address={address} mount={MOUNT}\n{}",
        include_str!("cluster/prepare.sh")
    );

    machine.guest().run(&script, LONG_TIMEOUT).map(drop)
}

/// Directory of the agents' failpoint files. It doesn't survive a power failure.
pub(crate) const FAILPOINTS_DIR: &str = "/run/failpoints";
