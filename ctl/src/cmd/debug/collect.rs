//! Collects the parts of a support bundle, one at a time.
//!
//! A part that can't be collected is recorded in `errors.txt` and skipped. Only a failure to write the
//! archive is fatal.

use super::archive::Archive;
use super::choose::{DESCRIBED, LOGS, described, logged};
use super::redact::Secrets;
use super::report::Parts;
use super::tail;
use crate::client::Client;
use crate::cmd::cluster::status;
use crate::cmd::describe::latest_parts;
use crate::cmd::version::VersionView;
use crate::connection::Connection;
use crate::error::CallError;
use crate::object::{self, Kind, Object};
use crate::output::Out;
use crate::output::progress::Waiting;
use crate::render;
use crate::render::status::StatusView;
use crate::render::view::ListView;
use anyhow::{Context, Result};
use dray_linux::clock::unix_ms;
use dray_local::Cluster;
use dray_proto::v1::StatusResponse;
use serde::Serialize;
use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tonic::Code;

/// Per-request timeout when `--timeout` isn't set.
const PATIENCE: Duration = Duration::from_secs(10);
/// Shorter timeout for the remaining requests once one has timed out.
const HURRY: Duration = Duration::from_secs(2);
/// Maximum number of bytes collected from the end of each daemon log.
const DAEMON_LOG_BYTES: u64 = 8 << 20;

/// Collects diagnostic data into a support bundle.
pub(super) struct Collector<'a> {
    pub(super) archive: Archive,
    pub(super) parts: Parts,
    pub(super) secrets: Secrets,
    lists: Vec<(Kind, Vec<Object>)>,
    missing: Vec<String>,
    found: usize,
    out: &'a mut Out,
    waiting: Waiting,
}

/// The result of collecting a support bundle.
pub(super) struct Collected {
    /// The archive, which the caller must still finish.
    pub(super) archive: Archive,
    pub(super) parts: Parts,
    /// One message for each part that couldn't be collected, with the reason.
    pub(super) missing: Vec<String>,
    /// Number of files collected from the cluster.
    pub(super) found: usize,
    /// Whether the archive contains task logs.
    pub(super) logs: bool,
}

/// Two clients for the same cluster: one with the normal timeout, one with a short timeout.
struct Clients {
    patient: Client,
    hurried: Client,
}

fn clients(connection: &Connection) -> Result<Clients> {
    let patience = connection.timeout.unwrap_or(PATIENCE);
    let with = |timeout| Client::new(&Connection { timeout: Some(timeout), ..connection.clone() });
    Ok(Clients { patient: with(patience)?, hurried: with(patience.min(HURRY))? })
}

/// Whether the error means that the server is unreachable or timed out, so another long wait is pointless.
pub(super) fn is_silence(error: &CallError) -> bool {
    matches!(error.code(), None | Some(Code::Unavailable | Code::DeadlineExceeded))
}

impl<'a> Collector<'a> {
    /// Creates a collector that writes to `archive` and shows progress on `out`.
    pub(super) fn new(archive: Archive, out: &'a mut Out) -> Collector<'a> {
        let (parts, secrets, waiting) = (Parts::default(), Secrets::default(), Waiting::new(out));
        let (lists, missing, found) = (Vec::new(), Vec::new(), 0);
        Collector { archive, parts, secrets, lists, missing, found, out, waiting }
    }

    /// Collects the cluster state, task logs if `logs` is set, and the daemon logs of a local cluster.
    pub(super) async fn collect(mut self, connection: &Connection, logs: bool) -> Result<Collected> {
        match clients(connection) {
            Ok(clients) => self.cluster(&clients, logs).await?,
            Err(error) => {
                self.miss("cluster state", format_args!("{error:#}"));
                self.version(None)?;
            }
        }
        if let Some(dir) = connection.local_dir() {
            self.daemons(&dir)?;
        }
        self.finish()
    }

    fn finish(mut self) -> Result<Collected> {
        self.parts.missing = self.missing.len();
        if !self.missing.is_empty() {
            let errors = self.secrets.clean_text(&self.missing.join("\n"));
            self.archive.add("errors.txt", format!("{errors}\n").as_bytes())?;
        }
        let Collector { archive, parts, missing, found, .. } = self;
        Ok(Collected { archive, parts, missing, found, logs: parts.logs > 0 })
    }

    /// Collects the status, objects, descriptions and task logs through the scheduler API.
    async fn cluster(&mut self, clients: &Clients, logs: bool) -> Result<()> {
        self.say("fetching the scheduler status");
        let status = match status(&clients.patient).await {
            Ok(status) => Some(status),
            Err(error @ CallError::NoAnswer { .. }) => {
                // The other requests would fail, too: one message is enough.
                self.miss("cluster state", error);
                return self.version(None);
            }
            Err(error) => {
                self.miss("status.json", error);
                None
            }
        };
        self.version(status.as_ref().map(|status| status.version.clone()))?;
        self.fetch_lists(clients).await;
        self.clean_lists();
        self.add_status(status.as_ref())?;
        self.add_lists()?;
        self.describe()?;
        if logs { self.task_logs(&clients.patient).await } else { Ok(()) }
    }

    /// Adds the client and server versions. The file doesn't count as collected from the cluster.
    fn version(&mut self, server: Option<String>) -> Result<()> {
        self.archive.add("version.json", &json(&VersionView::of(server))?)
    }

    async fn fetch_lists(&mut self, clients: &Clients) {
        let mut client = &clients.patient;
        for &kind in Kind::ALL {
            let plural = kind.plural();
            self.say(format_args!("fetching {plural}"));
            match object::list(client, kind, "").await {
                Ok(objects) => self.lists.push((kind, objects)),
                Err(error) => {
                    if is_silence(&error) {
                        client = &clients.hurried;
                    }
                    self.miss(format_args!("{plural}.json"), error);
                }
            }
        }
    }

    /// Redacts environment variable values from all fetched objects.
    fn clean_lists(&mut self) {
        self.secrets = Secrets::of(self.lists.iter().flat_map(|(_, objects)| objects));
        let objects = self.lists.iter_mut().flat_map(|(_, objects)| objects);
        objects.for_each(|object| self.secrets.clean_object(object));
    }

    fn add_status(&mut self, status: Option<&StatusResponse>) -> Result<()> {
        let Some(status) = status else { return Ok(()) };
        let view = json(&StatusView::of(status, self.list(Kind::Node), self.list(Kind::Task)))?;
        self.add("status.json", &view)
    }

    fn add_lists(&mut self) -> Result<()> {
        for (kind, objects) in std::mem::take(&mut self.lists) {
            self.parts.objects += objects.len();
            self.add(&format!("{}.json", kind.plural()), &json(&ListView::of(&objects))?)?;
            self.lists.push((kind, objects));
        }
        Ok(())
    }

    fn describe(&mut self) -> Result<()> {
        let (mut texts, mut too_many) = (Vec::new(), 0);
        for (kind, objects) in &self.lists {
            let (chosen, left_out) = described(objects);
            too_many += left_out;
            for object in chosen {
                let name = format!("describe/{}-{}.txt", kind.word(), file_name(&object.name()));
                texts.push((name, render::describe(object, &self.parts_of(object), unix_ms())?));
            }
        }
        self.parts.described = texts.len();
        for (name, text) in texts {
            self.add(&name, text.as_bytes())?;
        }
        if too_many > 0 {
            self.miss("describe/", format_args!("skipped {too_many} objects (limit: {DESCRIBED} per kind)"));
        }
        Ok(())
    }

    fn parts_of(&self, whole: &Object) -> Vec<(Kind, Vec<Object>)> {
        let latest = |kind| latest_parts(whole, kind, self.list(kind).unwrap_or_default());
        whole.kind().facts().parts.iter().map(|&kind| (kind, latest(kind))).collect()
    }

    async fn task_logs(&mut self, client: &Client) -> Result<()> {
        // Without the workloads, the values to redact are unknown.
        if self.list(Kind::Workload).is_none() {
            self.miss(
                "logs/",
                "skipped because the `env:` values to redact could not be fetched",
            );
            return Ok(());
        }
        let tasks = self.list(Kind::Task).unwrap_or_default().to_vec();
        let (chosen, left_out) = logged(&tasks);
        if left_out > 0 {
            self.miss("logs/", format_args!("skipped the logs of {left_out} tasks (limit: {LOGS} tasks)"));
        }
        super::logs::collect(self, client, &chosen).await
    }

    /// Collects the logs of a local cluster's schedulers and agents.
    fn daemons(&mut self, dir: &Path) -> Result<()> {
        let logs = match daemon_logs(dir) {
            Ok(logs) => logs,
            Err(error) => {
                self.miss("daemons/", format_args!("{error:#}"));
                return Ok(());
            }
        };
        if !logs.is_empty() && self.list(Kind::Workload).is_none() {
            self.miss(
                "daemons/",
                "not redacted because the `env:` values could not be fetched; these logs usually contain none",
            );
        }
        for (name, path) in logs {
            self.say(format_args!("reading the log of {name}"));
            match tail::of_file(&path, DAEMON_LOG_BYTES).with_context(|| path.display().to_string()) {
                Ok(text) => {
                    let clean = self.secrets.clean(&text);
                    self.add(&format!("daemons/{name}.log"), &clean)?;
                    self.parts.daemons += 1;
                }
                Err(error) => self.miss(format_args!("daemons/{name}.log"), format_args!("{error:#}")),
            }
        }
        Ok(())
    }

    /// Returns the objects of a kind, or `None` if listing them failed.
    fn list(&self, kind: Kind) -> Option<&[Object]> {
        self.lists.iter().find(|(known, _)| *known == kind).map(|(_, objects)| objects.as_slice())
    }

    /// Adds a file to the archive and counts it as collected from the cluster.
    pub(super) fn add(&mut self, name: &str, content: &[u8]) -> Result<()> {
        self.found += 1;
        self.archive.add(name, content)
    }

    /// Records a part that couldn't be collected, and the reason.
    pub(super) fn miss(&mut self, what: impl Display, why: impl Display) {
        self.missing.push(format!("{what}: {why}"));
    }

    /// Shows a progress message if the output is a terminal.
    pub(super) fn say(&mut self, text: impl Display) {
        if self.out.is_live() {
            self.waiting.say(self.out, text.to_string());
        }
    }
}

/// Returns the name and log path of each daemon of the local cluster in `dir`. Empty if there is no cluster.
fn daemon_logs(dir: &Path) -> Result<Vec<(String, PathBuf)>> {
    let Some(cluster) = Cluster::open(dir)? else { return Ok(Vec::new()) };
    let layout = cluster.layout();
    let daemons = layout.members().into_iter().filter(|member| member.has_process());
    Ok(daemons.map(|member| (member.to_string(), layout.log(member))).collect())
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
