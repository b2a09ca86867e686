//! Provides secrets and configs to containers.
//!
//! A node's assignment from the scheduler names the secret versions to use, but never contains
//! their values. The node fetches the values from a scheduler when it creates a container; on a
//! migration target, that is long before the freeze. It keeps them on a tmpfs ([`store`]) until the
//! task's instance is removed, so a container can restart while no scheduler is running, and no
//! value reaches the node's disk.

mod store;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use dray_model::assignment::TaskAssignment;
use dray_model::ids::InstanceId;
use dray_model::secret::{OnChange, SecretRef};
use dray_model::spec::Container;
use dray_pki::connect::ExpectedPeer;
use dray_proto::internal::SecretContent;
use dray_proto::internal::node_secret_service_client::NodeSecretServiceClient;
use parking_lot::Mutex;
pub(crate) use store::SecretMounts;
use store::{SecretStore, SecretValues};
use tokio::time::timeout;
use tonic::transport::Channel;
use tonic::{Response, Status};

use crate::handle::NodeHandle;
use crate::machine::Machine;
use crate::storage::volumes::is_in_transfer;

/// Timeout for fetching a secret or config from one scheduler. Longer than an election, but a dead
/// scheduler delays a task's start by this much.
const FETCH_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum interval between checks for outdated secret and config files that have `onChange:
/// update`. Changes trigger a check anyway, so this mainly sets how soon a failed update is
/// retried.
const UPDATE_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Fetches and stores the secrets and configs of this node's containers. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Secrets {
    machine: Machine,
    node: NodeHandle,
    /// The secret files on the tmpfs. The lock prevents an update from recreating files that were
    /// just removed.
    store: Arc<Mutex<SecretStore>>,
}

/// The fetched secret and config values for one container.
pub(crate) struct FetchedSecrets {
    instance: InstanceId,
    container: Container,
    /// The host UID of the container's root user.
    root_id: u32,
    contents: SecretValues,
}

impl Secrets {
    pub(crate) fn new(machine: &Machine, node: &NodeHandle) -> Secrets {
        let store = SecretStore::new(machine.config.run_dir.join("secrets"));
        Secrets { machine: machine.clone(), node: node.clone(), store: Arc::new(Mutex::new(store)) }
    }

    /// Gets the secret and config values that a container uses, contacting a scheduler only for
    /// those not cached.
    pub(crate) async fn fetch(
        &self,
        id: &InstanceId,
        task: &TaskAssignment,
        container: &Container,
    ) -> Result<FetchedSecrets> {
        let mut contents = SecretValues::new();
        for source in container.sources() {
            let cached = self.store.lock().cached(id, container, source);
            let content = match cached {
                Some(content) => content,
                None => self.fetch_value(source).await?,
            };
            contents.insert(source.clone(), content);
        }

        let root_id = self.machine.root_id(task.ip)?;
        Ok(FetchedSecrets { instance: id.clone(), container: container.clone(), root_id, contents })
    }

    /// Writes the secret files and environment variables for a container that is being created.
    pub(crate) fn provide(&self, fetched: &FetchedSecrets) -> Result<SecretMounts> {
        if fetched.contents.is_empty() {
            return Ok(SecretMounts::default());
        }
        self.store.lock().write(fetched).context("failed to write the container's secrets")
    }

    /// Removes all of a task instance's secret and config values from this node.
    pub(crate) fn remove(&self, id: &InstanceId) -> Result<()> {
        self.store.lock().remove(id).context("failed to remove the container's secrets")
    }

    /// Keeps secret and config files that have `onChange: update` at the versions that the
    /// scheduler assigns. Runs for the lifetime of the agent.
    pub(crate) async fn run_updater(self) {
        let mut changes = self.node.watch_assignment();
        let mut failing = BTreeSet::new();
        loop {
            let assignment = self.node.assignment();
            let failed_before = std::mem::take(&mut failing);
            // Skip tasks being migrated or checkpointed, because CRIU checks the sizes of open
            // files on restore.
            for task in
                assignment.tasks.values().filter(|task| !is_in_transfer(&assignment, &task.task))
            {
                let Err(error) = self.update(task).await else { continue };

                // Only the first of a series of failures becomes an event.
                let message = format!("failed to update secret files, will retry: {error:#}");
                if failed_before.contains(&task.instance()) {
                    tracing::warn!(task = %task.task, "{message}");
                } else {
                    self.node.warn(Some(&task.task), "FileUpdateFailed", message);
                }
                failing.insert(task.instance());
            }

            if let Ok(Err(_closed)) = timeout(UPDATE_CHECK_INTERVAL, changes.changed()).await {
                return;
            }
        }
    }

    async fn update(&self, task: &TaskAssignment) -> Result<()> {
        let id = task.instance();
        for container in &task.template.containers {
            let changes = container.files.iter().any(|file| file.on_change == OnChange::Update);
            if !changes || !self.store.lock().is_outdated(&id, container) {
                continue;
            }

            let fetched = self.fetch(&id, task, container).await?;
            let store = self.store.lock();
            if store.is_outdated(&id, container) {
                store.write(&fetched)?;
                tracing::info!(instance = %id, "updated secret files");
            }
        }

        Ok(())
    }

    async fn fetch_value(&self, source: &SecretRef) -> Result<SecretContent> {
        let fetch = |channel| {
            let source = source.clone();
            async move { NodeSecretServiceClient::new(channel).fetch(source).await }
        };
        let content = ask_schedulers(&self.machine, &self.node, fetch).await;
        content
            .with_context(|| format!("failed to fetch {} {}", source.id.kind, source.reference()))
    }
}

/// Makes a call to all schedulers concurrently and takes the first success, so that an unreachable
/// scheduler doesn't delay a container's start.
pub(super) async fn ask_schedulers<T, F: Future<Output = Result<Response<T>, Status>>>(
    machine: &Machine,
    node: &NodeHandle,
    call: impl Fn(Channel) -> F,
) -> Result<T> {
    let mut requests = Vec::new();
    for scheduler in node.schedulers(&machine.config.schedulers) {
        let address = scheduler.to_string();
        let channel = machine.credentials.channel_to(&address, ExpectedPeer::AnyScheduler)?;
        requests.push(Box::pin(await_answer(scheduler, call(channel))));
    }
    Ok(futures::future::select_ok(requests).await?.0)
}

async fn await_answer<T>(
    scheduler: SocketAddr,
    call: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T> {
    let answer = timeout(FETCH_TIMEOUT, call).await;
    let answer = answer.with_context(|| format!("request to scheduler {scheduler} timed out"))?;
    Ok(answer.map_err(|status| anyhow!("{scheduler}: {}", status.message()))?.into_inner())
}
