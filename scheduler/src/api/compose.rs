//! `ComposeService`: deploys a Compose project in steps, because its workloads wait for each other.
//! The module `deletion` deletes one.
//!
//! ```text
//! convert -> check the whole project, and pull its images -> namespace, secrets and configs
//!   -> reassign services and volumes -> each workload, once its dependencies are met
//! ```
//!
//! Nothing about a deployment is stored. Every step follows from the cluster state, so the next
//! call completes an interrupted one.

mod deletion;
mod dependencies;
mod project;
mod regrouping;
mod request;
mod volumes;

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use dray_api::Object as _;
use dray_model::Node;
use dray_model::object::key;
use dray_proto::status::Reason;
use dray_proto::v1 as wire;
use dray_scheduler_core::Op;
use project::CheckedProject;
use regrouping::{RetargetedNames, retargeted_names};
use tonic::{Request, Status};
use volumes::VolumePlan;
use wire::apply_response::Message;
use wire::apply_result::Result as Applied;
use wire::compose_service_server::ComposeService;

use super::apply::{ApplyOptions, Origin};
use super::stream::{ResponseStream, Sender, produce};
use super::{Api, WriteOptions};
use crate::cluster::RpcResult;

/// An authorized call, and the stream of its responses.
struct Deployment {
    api: Api,
    project: Arc<CheckedProject>,
    /// The reassignments that were authorized. Some may be obsolete by the time they are due.
    volumes: VolumePlan,
    retargeted: Vec<RetargetedNames>,
    /// The limit of each pull and each wait.
    timeout: Duration,
    out: Sender<wire::ApplyResponse>,
}

impl ComposeService for Api {
    type ApplyComposeStream = ResponseStream<wire::ApplyResponse>;
    type DeleteComposeStream = ResponseStream<wire::ApplyResponse>;

    async fn apply_compose(
        &self,
        request: Request<wire::ApplyComposeRequest>,
    ) -> RpcResult<Self::ApplyComposeStream> {
        let mut request = request.into_inner();
        let is_dry_run = request.validate_only;
        let documents = std::mem::take(&mut request.documents);
        let timeout = request::timeout(&request);

        let converted = self.compute_on_thread(move || request::convert(request)).await??;

        // Check the caller's access to the namespace first, because the errors of the later checks
        // reveal what is in it.
        let state = self.snapshot().await?;
        self.require_access_to(&key("namespace", &converted.name))?;

        let planning = self.compute_on_thread(move || {
            let project = CheckedProject::new(converted, documents, &state, is_dry_run)?;
            let volumes = VolumePlan::new(&project, &state)?;
            let retargeted = retargeted_names(&project, &state);
            Ok::<_, Status>((Arc::new(project), volumes, retargeted))
        });
        let (project, volumes, retargeted) = planning.await??;

        // Authorization takes two steps. Only the first one of an API call writes an audit entry,
        // so it names every object: those that reassigning the volumes touches, and the project's
        // own. The second step checks the specific rights that each of the project's items needs.
        let write = WriteOptions::without_request_id(is_dry_run);
        let mut objects = volumes.objects();
        objects.extend(project.items.iter().map(|item| item.change().to_string()));
        self.authorize(&objects, write.audit_detail()).await?;
        self.authorize_items(&project.items, &ApplyOptions { write, ..Default::default() }).await?;

        let api = self.clone();
        Ok(produce(move |out| async move {
            let deployment = Deployment { api, project, volumes, retargeted, timeout, out };
            deployment.announce().await?;
            if is_dry_run { deployment.dry_run().await } else { deployment.run().await }
        }))
    }

    async fn delete_compose(
        &self,
        request: Request<wire::DeleteComposeRequest>,
    ) -> RpcResult<Self::DeleteComposeStream> {
        deletion::start(self, request.into_inner()).await
    }
}

impl Deployment {
    /// Sends what is known before any check on the nodes.
    async fn announce(&self) -> Result<(), Status> {
        for warning in &self.project.converted.warnings {
            self.out.report(Message::Warning(warning.to_string())).await?;
        }
        for orphan in self.project.orphans.iter().filter(|name| !self.volumes.deletes(name)) {
            self.out.report(Message::Orphan(orphan.to_string())).await?;
        }
        for note in &self.volumes.notes {
            self.out.report(Message::Note(note.clone())).await?;
        }

        // A client waits only briefly for the first message.
        self.out.report(Message::Waiting("checking the project".into())).await
    }

    async fn dry_run(&self) -> Result<(), Status> {
        let results = self.apply(0..self.project.items.len(), self.dry_run_options()).await?;
        self.out.report_results(results).await
    }

    /// Deploys the project, and reports each step's results to the client.
    async fn run(&self) -> Result<(), Status> {
        let items = &self.project.items;
        // A dry run of the whole project finds errors and pulls the images before any object
        // changes.
        let precheck = ApplyOptions { is_precheck: true, ..self.dry_run_options() };
        self.apply(0..items.len(), precheck).await?;

        // Everything but the workloads is applied at once. The project's workloads are deferred:
        // they pick up changed secrets when they are applied below, so that each restarts only
        // once.
        let first_workload = items.partition_point(|item| item.workload().is_none());
        if first_workload > 0 {
            let deferred = self.project.workloads().map(|workload| workload.name.clone()).collect();
            let options = ApplyOptions { deferred, ..Default::default() };
            let results = self.apply(0..first_workload, options).await?;
            self.out.report_results(results).await?;
        }

        self.reassign_volumes().await?;

        // Workloads are applied one by one, because each may have to wait for earlier ones.
        let mut applied = Vec::new();
        for position in first_workload..items.len() {
            self.wait_for_dependencies(position, &applied).await?;

            let mut results = self.apply(position..position + 1, ApplyOptions::default()).await?;
            if let Some(Applied::Workload(response)) = results.last_mut()
                && let Some(workload) = &mut response.workload
            {
                let is_compose_service = self.project.service(position).is_some();
                if is_compose_service {
                    self.rerun_if_failed(workload).await?;
                    self.start_exited(workload.name()).await?;
                }
                applied.push(workload.clone());
            }
            self.out.report_results(results).await?;
        }

        Ok(())
    }

    fn dry_run_options(&self) -> ApplyOptions {
        ApplyOptions {
            write: WriteOptions::without_request_id(true),
            reassigned: self.volumes.reassigned(),
            deleted: self.volumes.deleted(),
            ..Default::default()
        }
    }

    /// Applies some of the project's items as one change.
    async fn apply(
        &self,
        positions: Range<usize>,
        options: ApplyOptions,
    ) -> Result<Vec<Applied>, Status> {
        let first = positions.start;
        let items = &self.project.items[positions];
        let applying = self.api.apply_all(items, &Origin::Messages, options, Some(&self.out));

        match tokio::time::timeout(self.timeout, applying).await {
            Ok(Ok((_, results))) => Ok(self.with_name_warnings(results)),
            Ok(Err(status)) => Err(self.project.locate_error(status, first)),
            Err(_) => Err(Reason::WaitTimeout.status("timed out pulling and checking the images")),
        }
    }

    /// Adds a warning to each workload whose tasks may go on using a name's former address.
    fn with_name_warnings(&self, mut results: Vec<Applied>) -> Vec<Applied> {
        for result in &mut results {
            if let Applied::Workload(response) = result {
                let warning = self.retargeted.iter().find_map(|names| names.warning(response));
                response.warnings.extend(warning);
            }
        }
        results
    }

    /// Starts the tasks of a service that have exited for good, as `docker compose up` does.
    async fn start_exited(&self, name: &str) -> Result<(), Status> {
        let state = self.api.stale_snapshot();
        let workload = name.parse().ok().and_then(|name| state.workload(&name));
        let Some(service) = workload.filter(|one| !one.spec.kind.is_job()) else { return Ok(()) };

        for task in state.tasks_of(&service.name) {
            let is_reachable = state.node_of(task).is_some_and(Node::is_ready);
            if state.is_done(task) && service.wants(task.id.slot) && is_reachable {
                let restart = Op::RestartTask { task: task.id.clone() };
                self.api.write(restart, WriteOptions::default()).await?;

                let note = format!("starting task/{} again because it has exited", task.id);
                self.out.report(Message::Note(note)).await?;
            }
        }

        Ok(())
    }

    /// Reruns a job whose last run has failed. Otherwise the services that depend on it could never
    /// start.
    async fn rerun_if_failed(&self, job: &mut wire::Workload) -> Result<(), Status> {
        let Some(status) = &job.status else { return Ok(()) };
        if !status.runs.iter().any(|run| run.number == status.revision && run.failure.is_some()) {
            return Ok(());
        }

        let name = job.name().to_owned();
        let restart = |name| Op::RestartWorkload { name };
        let restarted =
            self.api.update::<wire::Workload>(&name, "", WriteOptions::default(), restart);
        *job = restarted.await?.into_inner();

        let note = format!("rerunning workload/{name} because its last run failed");
        self.out.report(Message::Note(note)).await
    }
}
