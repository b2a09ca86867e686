//! Gives containers their secrets and configurations.
//!
//! The assignment names only pinned sources, never values. A node fetches the values from a scheduler when it makes a container,
//! also as the target of a move, long before the freeze. It keeps them in memory ([`store`]) until the instance is removed. So a
//! container can be started again while no scheduler runs, and no value reaches the node's disk.

mod store;

pub(crate) use store::Provided;

use crate::handle::NodeHandle;
use crate::machine::Machine;
use crate::volumes::is_carried;
use anyhow::{Context as _, Result, anyhow};
use dray_model::assignment::TaskAssignment;
use dray_model::ids::InstanceId;
use dray_model::secret::{OnChange, Source};
use dray_model::spec::Container;
use dray_proto::connect::Whom;
use dray_proto::v1::node_secrets_client::NodeSecretsClient;
use dray_proto::v1::{SecretContent, SecretSource};
use parking_lot::Mutex;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use store::{Contents, Store};
use tokio::time::timeout;

/// How long one scheduler may take to send a value.
const FETCH_TIMEOUT: Duration = Duration::from_secs(5);
/// The longest pause between two looks at the files that change in place.
const UPDATE_PAUSE: Duration = Duration::from_secs(5);

/// The secrets of this node's containers. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Secrets {
    machine: Machine,
    /// The lock keeps an update from writing files again that were just removed.
    store: Arc<Mutex<Store>>,
}

/// What one container is to get.
pub(crate) struct Fetched {
    instance: InstanceId,
    container: Container,
    /// The id on the node that the container's root has.
    root_id: u32,
    contents: Contents,
}

impl Secrets {
    pub(crate) fn new(machine: &Machine) -> Secrets {
        let store = Store::new(machine.config.run_dir.join("secrets"));
        Secrets { machine: machine.clone(), store: Arc::new(Mutex::new(store)) }
    }

    /// Gets the values that a container uses. Asks a scheduler only for those that the container didn't have before.
    pub(crate) async fn fetch(
        &self,
        id: &InstanceId,
        task: &TaskAssignment,
        container: &Container,
    ) -> Result<Fetched> {
        let mut contents = Contents::new();
        for source in container.sources() {
            let cached = self.store.lock().cached(id, container, source);
            let content = match cached {
                Some(content) => content,
                None => self.ask_any(source).await?,
            };
            contents.insert(source.clone(), content);
        }
        Ok(Fetched {
            instance: id.clone(),
            container: container.clone(),
            root_id: self.machine.root_id(task.ip)?,
            contents,
        })
    }

    /// Writes the files and variables of a container that is being made.
    pub(crate) fn provide(&self, fetched: &Fetched) -> Result<Provided> {
        if fetched.contents.is_empty() {
            return Ok(Provided::default());
        }
        self.store.lock().write(fetched).context("write the container's secrets")
    }

    /// Removes all values of an instance.
    pub(crate) fn forget(&self, id: &InstanceId) -> Result<()> {
        self.store.lock().remove(id).context("remove the container's secrets")
    }

    /// Keeps the files with `onChange: update` as the assignment says, for as long as the agent runs.
    pub(crate) async fn keep(self, node: NodeHandle) {
        let mut changes = node.watch_assignment();
        loop {
            let assignment = node.assignment();
            // CRIU compares the sizes of open files, so the files of a task that moves stay as they are.
            for task in assignment.tasks.values().filter(|task| !is_carried(&assignment, &task.task)) {
                if let Err(error) = self.update(task).await {
                    tracing::warn!(task = %task.task, "update the files of secrets: {error:#}");
                }
            }
            if let Ok(Err(_closed)) = timeout(UPDATE_PAUSE, changes.changed()).await {
                return;
            }
        }
    }

    async fn update(&self, task: &TaskAssignment) -> Result<()> {
        let id = InstanceId { task: task.task.clone(), epoch: task.epoch };
        for container in &task.template.containers {
            let changes = container.files.iter().any(|file| file.on_change == OnChange::Update);
            if !changes || !self.store.lock().is_outdated(&id, container) {
                continue;
            }
            let fetched = self.fetch(&id, task, container).await?;
            let store = self.store.lock();
            if store.is_outdated(&id, container) {
                store.write(&fetched)?;
                tracing::info!(instance = %id, "update the files of secrets");
            }
        }
        Ok(())
    }

    /// Asks all schedulers at once, so that one that is away holds up no start.
    async fn ask_any(&self, source: &Source) -> Result<SecretContent> {
        let questions =
            self.machine.config.schedulers.iter().map(|scheduler| Box::pin(self.ask(*scheduler, source)));
        let answer = futures::future::select_ok(questions).await;
        Ok(answer.with_context(|| format!("fetch {} {}", source.id.kind, source.reference()))?.0)
    }

    async fn ask(&self, scheduler: SocketAddr, source: &Source) -> Result<SecretContent> {
        let channel = self.machine.credentials.channel_to(&scheduler.to_string(), Whom::AnyScheduler)?;
        let mut client = NodeSecretsClient::new(channel);
        let answer = timeout(FETCH_TIMEOUT, client.fetch(SecretSource::from(source.clone()))).await;
        let answer = answer.with_context(|| format!("{scheduler} doesn't answer"))?;
        Ok(answer.map_err(|status| anyhow!("{scheduler}: {}", status.message()))?.into_inner())
    }
}
