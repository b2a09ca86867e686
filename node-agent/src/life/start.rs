//! Creates containers, either to start them from their image or to restore processes into them.

use super::bundle::bundle;
use super::companions::{self, kill_companions, watch_companions};
use super::lease::lease;
use super::network::{connect, init_of, let_ping};
use super::remove::{Rest, clear};
use super::restart::{restart_main, surviving_sidecar};
use super::{Life, watch_when};
use crate::instance::{Contents, Member, criu_logs, dump_dir, fresh_dir, note_members, runtime_id};
use crate::machine::{Machine, searchable_dir};
use crate::{failpoint, images};
use anyhow::{Context as _, Result, ensure};
use container_checkpoint::restore::Connections;
use container_checkpoint::verify::Verify;
use container_runtime::{Bundle, Container, RestoreOrder};
use dray_model::assignment::TaskAssignment;
use dray_model::ids::InstanceId;
use dray_model::sandbox::IoLimits;
use tokio::sync::oneshot;

/// Creates and starts a task's containers from their images. Leftovers of an earlier run, except running
/// sidecars, are removed first. The task's exit is not reported until `told` fires.
pub(crate) async fn start(
    life: &Life,
    id: &InstanceId,
    task: &TaskAssignment,
    told: oneshot::Receiver<()>,
) -> Result<()> {
    if let Some(sidecar) = surviving_sidecar(life, id).await? {
        return restart_main(life, &sidecar, task, told).await;
    }
    clear(life, id, Rest::Keep).await?;
    let mut others = plans(life, id, task, Contents::Here).await?;
    let main = others.remove(0);
    let container = life.make(id, move |machine| main.create(machine)).await?;
    let init = init_of(&life.machine, &container).await?;
    connect(&life.machine, id, task.ip, &init).await?;
    let_ping(&life.machine, init).await;
    life.reach.guarded(id, task).await?;
    let network = life.machine.network()?;
    network.lower_shield(&id.to_string(), task.ip).await.context("failed to unblock the container's network")?;
    let has_companions = !others.is_empty();
    let run = async {
        if has_companions {
            announce(life, id, task)?;
            companions::start(life, task, others).await?;
        }
        // Start the main container last, so that a restarted agent that finds it running knows the start
        // completed.
        let lease = lease(life, task).await?;
        watch_when(told, life.clone(), id.clone(), &container)?;
        life.machine
            .blocking(move |_| {
                container.lease(lease)?;
                Ok(container.start()?)
            })
            .await?;
        watch_companions(life, id)
    };
    run.await.inspect_err(|_| kill_companions(&life.machine, id))?;
    announce(life, id, task)
}

/// Everything needed to create one container.
pub(super) struct Plan {
    pub(super) member: Member,
    pub(super) is_init: bool,
    pub(super) bundle: Bundle,
    io: IoLimits,
}

impl Plan {
    /// Creates the container without starting it.
    pub(super) fn create(&self, machine: &Machine) -> Result<Container> {
        let container = machine.runtime.create(&self.bundle)?;
        self.member.note_io_limits(machine, self.io)?;
        self.member.ensure_io_limits(machine)?;
        Ok(container)
    }
}

/// Fetches the images of a task's containers and builds their bundles, main container first.
pub(super) async fn plans(
    life: &Life,
    id: &InstanceId,
    task: &TaskAssignment,
    contents: Contents,
) -> Result<Vec<Plan>> {
    let mut plans = Vec::new();
    for (member, own) in Member::all_of(id, task) {
        let made = async {
            let layers =
                images::layers(&life.images, own.image.as_ref(), &own.template.container().image).await?;
            bundle(life, &member, &own, layers, contents).await
        };
        let bundle = made.await.map_err(|error| member.blame(error))?;
        let container = own.template.container();
        plans.push(Plan { member, is_init: container.is_init, bundle, io: container.io_limits });
    }
    if plans.len() == 1 {
        return Ok(plans);
    }
    let (name, task) = (id.clone(), task.clone());
    let join = move |machine: &Machine| {
        companions::join(&mut plans, &task.template)?;
        note_members(machine, &name, &task)?;
        Ok(plans)
    };
    life.make(id, join).await
}

fn announce(life: &Life, id: &InstanceId, task: &TaskAssignment) -> Result<()> {
    if let Err(error) = life.machine.network()?.announce(task.ip) {
        tracing::warn!(instance = %id, "failed to announce the task's IP address: {:#}", anyhow::Error::from(error));
    }
    Ok(())
}

/// Prepares a task's containers for a restore: creates everything except the processes, and leaves the shims
/// waiting.
pub(crate) async fn prepare(
    life: &Life,
    id: &InstanceId,
    task: &TaskAssignment,
    connections: Connections,
) -> Result<()> {
    let criu =
        life.machine.criu.as_ref().context("CRIU is not available on this node; run deploy/setup-host.sh")?;

    clear(life, id, Rest::Discard).await?;
    life.reach.guarded(id, task).await?;
    let verify = verification(life).await;
    // Init containers have already finished, so only their logs are transferred.
    for Plan { member, bundle: made, io, .. } in
        plans(life, id, task, Contents::Arriving).await?.into_iter().filter(|plan| !plan.is_init)
    {
        let (log_dir, log_level) = criu_logs(&life.machine, &member)?;
        let images_dir = dump_dir(&life.machine, &member);
        let order =
            RestoreOrder { criu: criu.program().into(), images_dir, log_dir, log_level, connections, verify };
        let own = member.clone();
        let container = life
            .make(id, move |machine| {
                searchable_dir(&machine.config.run_dir.join("checkpoints"))?;
                fresh_dir(&order.images_dir)?;
                let container = machine.runtime.prepare_restore(&made, &order)?;
                own.note_io_limits(machine, io)?;
                Ok(container)
            })
            .await?;
        ensure!(container.instance() == &runtime_id(&member), "shim reported an unexpected instance ID");
    }
    failpoint::reach(&life.machine.config.name, "target-prepared").await
}

/// The verification level for a restore, which is the same for migrations and checkpoints.
async fn verification(life: &Life) -> Verify {
    let carrying = failpoint::reach(&life.machine.config.name, "target-carrying").await;
    carrying.map_or(Verify::WithoutCarrying, |()| life.machine.config.migration.verify)
}
