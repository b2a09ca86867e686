//! Runs the operator's `floating_ip_hook`, which makes a cloud's API or a BGP daemon follow the
//! node's floating IPs.
//!
//! The node *holds* an address while it has the address's task and that task's lease. The hook is
//! called with `acquire` when the node begins to hold an address, and with `release` afterwards.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use dray_model::ids::InstanceId;
use tokio::process::Command;
use tokio::time::{Instant, sleep, timeout};

use super::{CHECK_INTERVAL, FloatingIps, REPAIR_INTERVAL};
use crate::files::{read_json, write_json};

/// How long the hook may run, and when its first `acquire` is repeated. A judgment: a cloud's API
/// may be slow, but a stuck call holds up the other addresses.
const HOOK_TIMEOUT: Duration = Duration::from_secs(30);
/// How long an address stays acquired after its task has left. The node forwards meanwhile, so that
/// a route isn't withdrawn before the next node has announced its own. Time for that node's hook to
/// run.
const RELEASE_DELAY: Duration = Duration::from_secs(3);

/// Calls the hook, if one is configured, whenever this node gains or loses a floating IP. Runs for
/// the lifetime of the agent. A restarted agent acquires its addresses again, and releases those
/// that the previous agent process acquired and the node no longer holds.
pub(super) async fn run(ips: FloatingIps) {
    let Some(program) = &ips.machine.config.floating_ip_hook else { return };
    let path = ips.machine.config.run_dir.join("floating-ips.json");
    let saved: BTreeMap<Ipv4Addr, InstanceId> = read_json(&path).ok().flatten().unwrap_or_default();
    let mut hook = Hook {
        ips: &ips,
        program,
        path: &path,
        unreleased: BTreeMap::new(),
        repeat_acquire_at: BTreeMap::new(),
    };
    hook.unreleased.extend(saved.into_iter().map(|(address, id)| (address, (id, Instant::now()))));

    let mut assignment = ips.node.watch_assignment();
    loop {
        if let Err(error) = hook.sync().await {
            ips.node.warn(None, "FloatingIPHookFailed", format!("{error:#}"));
            sleep(REPAIR_INTERVAL).await;
        }
        // Wake up periodically too, because leases expire and delayed calls become due without a
        // change of the assignment.
        let _ = timeout(CHECK_INTERVAL, assignment.changed()).await;
    }
}

struct Hook<'a> {
    ips: &'a FloatingIps,
    program: &'a Path,
    /// The file that lists the addresses in `unreleased`.
    path: &'a Path,
    /// The addresses that are yet to be released, and when each was last this node's.
    unreleased: BTreeMap<Ipv4Addr, (InstanceId, Instant)>,
    /// When `acquire` runs a second time, in case a slow call on the previous node has overridden
    /// the first.
    repeat_acquire_at: BTreeMap<Ipv4Addr, Instant>,
}

impl Hook<'_> {
    /// Calls the hook to acquire each address that this node has gained, and to release each that
    /// it has lost. Tries all addresses, and returns the last failure.
    ///
    /// Each `acquire` is repeated once, a while later, in case a slow call on the previous node has
    /// overridden it. A `release` is delayed, so that the next node can announce its route first.
    async fn sync(&mut self) -> Result<()> {
        self.record_held_addresses();

        let mut result = Ok(());
        // `unreleased` now has the addresses that the node holds, and those that it has lost.
        for (address, (instance, last_held_at)) in self.unreleased.clone() {
            // Look again, because the hook's call for an earlier address may have taken long.
            let is_held = self.held_addresses().get(&address) == Some(&instance);
            let is_first_acquire = !self.ips.acquired.borrow().contains_key(&address);
            let is_repeat_due =
                self.repeat_acquire_at.get(&address).is_some_and(|due| *due <= Instant::now());

            let called = if is_held && (is_first_acquire || is_repeat_due) {
                self.acquire(address, instance, is_first_acquire).await
            } else if !is_held && last_held_at.elapsed() >= RELEASE_DELAY {
                self.release(address, &instance).await
            } else {
                Ok(())
            };
            if called.is_err() {
                result = called;
            }
        }

        result
    }

    /// Notes which addresses this node holds now, and forgets the acquisitions of those that it no
    /// longer holds for the same instance.
    fn record_held_addresses(&mut self) {
        let held = self.held_addresses();
        self.ips
            .acquired
            .send_modify(|acquired| acquired.retain(|address, id| held.get(address) == Some(id)));
        self.repeat_acquire_at
            .retain(|address, _| self.ips.acquired.borrow().contains_key(address));

        for (address, id) in held {
            self.unreleased.insert(address, (id, Instant::now()));
        }
    }

    async fn acquire(&mut self, address: Ipv4Addr, id: InstanceId, is_first: bool) -> Result<()> {
        // The hook is called even if the addresses can't be saved.
        let saved = self.save();
        let called = self.call("acquire", address, &id).await;
        saved.and(called)?;

        self.ips.acquired.send_modify(|acquired| {
            acquired.insert(address, id);
        });
        if is_first {
            self.repeat_acquire_at.insert(address, Instant::now() + HOOK_TIMEOUT);
        } else {
            self.repeat_acquire_at.remove(&address);
        }
        Ok(())
    }

    async fn release(&mut self, address: Ipv4Addr, id: &InstanceId) -> Result<()> {
        self.call("release", address, id).await?;
        self.unreleased.remove(&address);
        self.save()
    }

    fn held_addresses(&self) -> BTreeMap<Ipv4Addr, InstanceId> {
        let assignment = self.ips.node.assignment();
        let leased = assignment.tasks.values().filter(|task| self.ips.has_lease(task));
        leased.filter_map(|task| Some((task.floating_ip?.address, task.instance()))).collect()
    }

    fn save(&self) -> Result<()> {
        let instances: BTreeMap<_, _> =
            self.unreleased.iter().map(|(address, (id, _))| (address, id)).collect();
        write_json(self.path, &instances)
    }

    /// Runs the hook once, with `acquire` or `release` as the `verb`.
    async fn call(&self, verb: &str, address: Ipv4Addr, id: &InstanceId) -> Result<()> {
        let command_line = format!("`{} {verb} {address}`", self.program.display());
        let mut command = Command::new(self.program);
        command.args([verb, &address.to_string()]).stdin(Stdio::null()).kill_on_drop(true);
        command
            .env("DRAY_NODE", self.ips.machine.config.name.as_str())
            .env("DRAY_TASK", id.task.to_string());

        let output = timeout(HOOK_TIMEOUT, command.output())
            .await
            .with_context(|| format!("{command_line} timed out"))?;
        let output = output.with_context(|| format!("failed to run {command_line}"))?;
        let stderr = String::from_utf8_lossy(&output.stderr);

        ensure!(
            output.status.success(),
            "{command_line} failed ({}): {}",
            output.status,
            stderr.lines().last().unwrap_or_default()
        );

        Ok(())
    }
}
