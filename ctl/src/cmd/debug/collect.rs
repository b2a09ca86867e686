//! Collects the parts of a support bundle, one at a time.
//!
//! A part that can't be collected is recorded in `errors.txt` and skipped. Only a failure to write
//! the archive is fatal.

mod logs;

use std::fmt::Display;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use dray_api::Object as _;
use dray_client::{CallError, Client};
use dray_host::clock::unix_ms;
use dray_model::ingress::ROUTES_SECRET;
use dray_proto::v1 as wire;
use dray_proto::v1::secret_service_client::SecretServiceClient;
use serde::Serialize;
use tonic::Code;

use super::archive::BundleArchive;
use super::redact::{Redactor, remove_quoted_logs};
use super::report::BundleSummary;
use super::secrets::KnownSecrets;
use super::select::{MAX_DESCRIBED_PER_KIND, MAX_TASK_LOGS, objects_to_describe, tasks_to_log};
use super::tail;
use crate::cluster_status::status;
use crate::connection::Connection;
use crate::local_cluster::daemon_logs;
use crate::object::{self, Object, ObjectKind, latest_related};
use crate::output::Printer;
use crate::output::progress::Spinner;
use crate::render;
use crate::render::status::StatusView;
use crate::render::view::versions;

/// Per-request timeout when `--timeout` isn't set. Longer than the eight seconds for which a
/// scheduler waits for a leader, so that its error gets into the bundle.
const DEFAULT_REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Shorter timeout for a support bundle's remaining API requests once one has timed out. Enough for
/// a working scheduler, while a broken cluster's many timeouts don't add up to minutes.
const SHORT_REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of bytes that a support bundle includes from the end of each scheduler or node
/// agent log. Balances how far back the log reaches against a bundle that can still be attached to
/// an issue.
const DAEMON_LOG_BYTES: u64 = 8 << 20;

/// Collects diagnostic data into a support bundle.
pub(super) struct BundleCollector<'a> {
    pub(super) archive: BundleArchive,
    pub(super) parts: BundleSummary,
    pub(super) secrets: Redactor,
    lists: Vec<(ObjectKind, Vec<Object>)>,
    missing: Vec<String>,
    files_collected: usize,
    out: &'a mut Printer,
    waiting: Spinner,
}

/// The result of collecting a support bundle.
pub(super) struct CollectedBundle {
    /// The support bundle's `tar.gz` archive. The caller must still call `finish` to flush it and
    /// give it its final name.
    pub(super) archive: BundleArchive,
    pub(super) parts: BundleSummary,
    /// One message for each part of the support bundle that couldn't be collected, with the reason.
    pub(super) missing: Vec<String>,
    /// Number of files collected from the cluster.
    pub(super) files_collected: usize,
}

/// Two API clients for the same cluster: one with the normal timeout, and one with a short timeout
/// for use after a request has timed out.
struct Clients {
    normal: Client,
    short_timeout: Client,
}

fn clients(connection: &Connection) -> Result<Clients> {
    let request_timeout = connection.timeout.unwrap_or(DEFAULT_REQUEST_TIMEOUT);
    let with = |timeout| Connection { timeout: Some(timeout), ..connection.clone() }.client();
    Ok(Clients {
        normal: with(request_timeout)?,
        short_timeout: with(request_timeout.min(SHORT_REQUEST_TIMEOUT))?,
    })
}

/// Whether the error means that the server is unreachable or timed out, so another long wait is
/// pointless.
pub(super) fn is_unresponsive(error: &CallError) -> bool {
    matches!(error.code(), None | Some(Code::Unavailable | Code::DeadlineExceeded))
}

impl<'a> BundleCollector<'a> {
    /// Creates a collector that writes a support bundle to `archive` and shows progress on `out`.
    pub(super) fn new(archive: BundleArchive, out: &'a mut Printer) -> BundleCollector<'a> {
        let parts = BundleSummary::default();
        let secrets = Redactor::default();
        let waiting = Spinner::new(out);
        let lists = Vec::new();
        let missing = Vec::new();
        let files_collected = 0;
        BundleCollector { archive, parts, secrets, lists, missing, files_collected, out, waiting }
    }

    /// Collects the cluster state, task logs if `logs` is set, and the daemon logs of a local
    /// cluster.
    pub(super) async fn collect(
        mut self,
        connection: &Connection,
        logs: bool,
    ) -> Result<CollectedBundle> {
        match clients(connection) {
            Ok(clients) => self.add_cluster_state(&clients, logs).await?,
            Err(error) => {
                self.record_missing("cluster state", format_args!("{error:#}"));
                self.add_versions(None)?;
            }
        }

        if let Some(dir) = connection.local_dir() {
            self.add_daemon_logs(&dir)?;
        }

        self.finish()
    }

    fn finish(mut self) -> Result<CollectedBundle> {
        self.parts.missing = self.missing.len();
        if !self.missing.is_empty() {
            let errors = self.secrets.redact_text(&self.missing.join("\n"));
            self.archive.add("errors.txt", format!("{errors}\n").as_bytes())?;
        }
        let BundleCollector { archive, parts, missing, files_collected, .. } = self;
        Ok(CollectedBundle { archive, parts, missing, files_collected })
    }

    /// Adds the cluster status, the object lists, `describe` output and task logs to the support
    /// bundle, using the scheduler API.
    async fn add_cluster_state(&mut self, clients: &Clients, with_task_logs: bool) -> Result<()> {
        self.show_progress("fetching the scheduler status");
        let status = match status(&clients.normal).await {
            Ok(status) => Some(status),
            Err(error @ CallError::Unreachable { .. }) => {
                // The other requests would fail, too: one message is enough.
                self.record_missing("cluster state", error);
                return self.add_versions(None);
            }
            Err(error) => {
                self.record_missing("status.json", error);
                None
            }
        };
        self.add_versions(status.as_ref().map(|status| status.version.as_str()))?;

        // Everything below is rendered from these lists, so they are redacted first.
        self.fetch_lists(clients).await;
        let known = self.read_secrets(&clients.normal).await;
        self.redact_lists(known, with_task_logs)?;
        self.add_status(status.as_ref())?;
        self.add_lists()?;
        self.add_descriptions()?;

        if with_task_logs { self.add_task_logs(&clients.normal).await } else { Ok(()) }
    }

    /// Adds the client and server versions to the support bundle. This file doesn't count toward
    /// `files_collected`, because it is written even if the cluster is unreachable.
    fn add_versions(&mut self, server: Option<&str>) -> Result<()> {
        self.archive.add("version.json", &json(&versions(server))?)
    }

    async fn fetch_lists(&mut self, clients: &Clients) {
        let mut client = &clients.normal;
        for &kind in ObjectKind::ALL {
            let plural = kind.plural();
            self.show_progress(format_args!("fetching {plural}"));
            match object::list(client, kind, "").await {
                Ok(objects) => self.lists.push((kind, objects)),
                Err(error) => {
                    if is_unresponsive(&error) {
                        client = &clients.short_timeout;
                    }
                    self.record_missing(format_args!("{plural}.json"), error);
                }
            }
        }
    }

    /// Reads the values of all Secrets, so that they can be searched for.
    async fn read_secrets(&mut self, client: &Client) -> KnownSecrets {
        let Some(objects) = self.fetched(ObjectKind::Secret).map(<[Object]>::to_vec) else {
            return KnownSecrets::default();
        };

        let mut known = KnownSecrets::listed();
        let mut is_responsive = true;
        for object in &objects {
            let Object::Secret(secret) = object else { continue };
            // The leader generates this one from specs and other Secrets, at each change of a
            // route.
            if secret.name() == ROUTES_SECRET {
                continue;
            }

            let mut values = None;
            if is_responsive && known.covers(object.namespace()) {
                self.show_progress(format_args!("reading secret/{}", secret.name()));
                match reveal(client, secret.name()).await {
                    Ok(revealed) => values = Some(revealed),
                    Err(error) => {
                        is_responsive = !is_unresponsive(&error);
                        let what = format_args!("logs and arguments in {}", object.namespace());
                        let why = format_args!("failed to read the values to redact: {error}");
                        self.record_missing(what, why);
                    }
                }
            }
            known.add(secret, values);
        }

        known
    }

    /// Redacts all fetched objects.
    fn redact_lists(&mut self, known: KnownSecrets, with_task_logs: bool) -> Result<()> {
        self.secrets = Redactor::new(self.lists.iter().flat_map(|(_, objects)| objects), known)?;
        for object in self.lists.iter_mut().flat_map(|(_, objects)| objects) {
            if !with_task_logs {
                remove_quoted_logs(object);
            }
            self.secrets.redact_object(object);
        }
        Ok(())
    }

    fn add_status(&mut self, status: Option<&wire::Cluster>) -> Result<()> {
        let Some(status) = status else { return Ok(()) };
        let view = json(&StatusView::of(
            status,
            self.fetched(ObjectKind::Node),
            self.fetched(ObjectKind::Task),
        ))?;
        self.add("status.json", &view)
    }

    fn add_lists(&mut self) -> Result<()> {
        for (kind, objects) in std::mem::take(&mut self.lists) {
            self.parts.objects += objects.len();
            self.add(&format!("{}.json", kind.plural()), &json(&render::view::list(&objects))?)?;
            self.lists.push((kind, objects));
        }
        Ok(())
    }

    /// Adds the `describe` output of the failed and unfinished objects, up to a limit per kind.
    fn add_descriptions(&mut self) -> Result<()> {
        let mut texts = Vec::new();
        let mut skipped = 0;
        for (kind, objects) in &self.lists {
            let (chosen, left_out) = objects_to_describe(objects);
            skipped += left_out;
            for object in chosen {
                let name =
                    format!("describe/{}-{}.txt", kind.singular(), file_name(&object.name()));
                texts.push((
                    name,
                    render::describe(object, &self.related_objects(object), unix_ms())?,
                ));
            }
        }

        self.parts.descriptions = texts.len();
        for (name, text) in texts {
            self.add(&name, text.as_bytes())?;
        }

        if skipped > 0 {
            self.record_missing(
                "describe/",
                format_args!(
                    "skipped {skipped} objects (limit: {MAX_DESCRIBED_PER_KIND} per kind)"
                ),
            );
        }

        Ok(())
    }

    fn related_objects(&self, whole: &Object) -> Vec<(ObjectKind, Vec<Object>)> {
        let latest = |kind| latest_related(whole, kind, self.fetched(kind).unwrap_or_default());
        whole.kind().info().related.iter().map(|&kind| (kind, latest(kind))).collect()
    }

    /// Adds the logs of at most `MAX_TASK_LOGS` tasks, or none if they can't be redacted.
    async fn add_task_logs(&mut self, client: &Client) -> Result<()> {
        // Without the workloads, the values to redact are unknown.
        if self.fetched(ObjectKind::Workload).is_none() {
            self.record_missing(
                "logs/",
                "skipped because the values to redact could not be fetched",
            );
            return Ok(());
        }

        let mut tasks = self.fetched(ObjectKind::Task).unwrap_or_default().to_vec();
        let count = tasks.len();
        tasks.retain(|task| self.can_redact_log(task));
        if tasks.len() < count {
            let why = format_args!(
                "skipped the logs of {} tasks that may have a Secret's former or unreadable value, \
                 which can't be redacted; review them with `clusterctl logs`",
                count - tasks.len()
            );
            self.record_missing("logs/", why);
        }

        let (chosen, left_out) = tasks_to_log(&tasks);
        if left_out > 0 {
            self.record_missing(
                "logs/",
                format_args!("skipped the logs of {left_out} tasks (limit: {MAX_TASK_LOGS} tasks)"),
            );
        }

        logs::collect(self, client, &chosen).await
    }

    fn can_redact_log(&self, task: &Object) -> bool {
        let Object::Task(wire::Task { workload: name, revision, .. }) = task else { return false };
        let workloads = self.fetched(ObjectKind::Workload).unwrap_or_default();
        workloads.iter().any(|object| {
            matches!(object, Object::Workload(workload)
                if workload.name() == name && self.secrets.known.covers_revision(workload, *revision))
        })
    }

    /// Collects the logs of a local cluster's schedulers and agents.
    fn add_daemon_logs(&mut self, dir: &Path) -> Result<()> {
        let logs = match daemon_logs(dir) {
            Ok(logs) => logs,
            Err(error) => {
                self.record_missing("daemons/", format_args!("{error:#}"));
                return Ok(());
            }
        };

        // The values to redact come from the workloads. Unlike task logs, these logs are included
        // even if that list is missing.
        if !logs.is_empty() && self.fetched(ObjectKind::Workload).is_none() {
            self.record_missing(
                "daemons/",
                "not redacted because the values could not be fetched; these logs usually contain \
                 none",
            );
        }

        for (name, path) in logs {
            self.show_progress(format_args!("reading the log of {name}"));
            let file = format!("daemons/{name}.log");
            let tail = tail::read_tail(&path, DAEMON_LOG_BYTES);
            match tail.with_context(|| path.display().to_string()) {
                Ok(text) => {
                    let redacted = self.secrets.redact(&text);
                    self.add(&file, &redacted)?;
                    self.parts.daemon_logs += 1;
                }
                Err(error) => self.record_missing(&file, format_args!("{error:#}")),
            }
        }

        Ok(())
    }

    /// Returns the already fetched cluster objects of one kind, or `None` if listing them failed.
    fn fetched(&self, kind: ObjectKind) -> Option<&[Object]> {
        self.lists.iter().find(|(known, _)| *known == kind).map(|(_, objects)| objects.as_slice())
    }

    /// Adds a file to the support bundle and counts it in `files_collected`.
    pub(super) fn add(&mut self, name: &str, content: &[u8]) -> Result<()> {
        self.files_collected += 1;
        self.archive.add(name, &self.secrets.redact_file(content))
    }

    /// Records that a part of the support bundle couldn't be collected, and why, for `errors.txt`.
    pub(super) fn record_missing(&mut self, what: impl Display, why: impl Display) {
        self.missing.push(format!("{what}: {why}"));
    }

    /// Shows a progress message if the output is a terminal.
    pub(super) fn show_progress(&mut self, text: impl Display) {
        if self.out.is_live() {
            self.waiting.set_message(self.out, text.to_string());
        }
    }
}

async fn reveal(client: &Client, name: &str) -> Result<wire::SecretValues, CallError> {
    let request = wire::RevealSecretRequest { name: name.into(), key: String::new() };
    let call =
        async |channel| SecretServiceClient::new(channel).reveal_secret(request.clone()).await;
    client.call(call).await
}

/// Converts an object name to a safe file name.
pub(super) fn file_name(name: &str) -> String {
    name.replace(|c: char| !c.is_ascii_alphanumeric() && !"-_.".contains(c), "_")
}

fn json(value: &impl Serialize) -> Result<Vec<u8>> {
    let mut text = serde_json::to_vec_pretty(value)?;
    text.push(b'\n');
    Ok(text)
}
