//! Collects everything for an archive, one part after the other.
//!
//! If a part can't be collected, that is noted, and the next one follows. Only an archive that can't be written is an
//! error.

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

/// How long each request may take without `--timeout`.
const PATIENCE: Duration = Duration::from_secs(10);
/// How long each further request may take after one wasn't answered in time.
const HURRY: Duration = Duration::from_secs(2);
/// How much of a daemon's log is collected.
const DAEMON_LOG_BYTES: u64 = 8 << 20;

/// Collects the parts of an archive.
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

/// What was collected.
pub(super) struct Collected {
    /// The archive, which still has to be finished.
    pub(super) archive: Archive,
    /// How many parts of each kind the archive contains.
    pub(super) parts: Parts,
    /// The parts that are missing in the archive, and why.
    pub(super) missing: Vec<String>,
    /// How many files were collected from the cluster.
    pub(super) found: usize,
    /// Whether the archive contains logs of tasks.
    pub(super) logs: bool,
}

/// Two clients of the same cluster, with a long and with a short time limit.
struct Clients {
    patient: Client,
    hurried: Client,
}

fn clients(connection: &Connection) -> Result<Clients> {
    let patience = connection.timeout.unwrap_or(PATIENCE);
    let with = |timeout| Client::new(&Connection { timeout: Some(timeout), ..connection.clone() });
    Ok(Clients { patient: with(patience)?, hurried: with(patience.min(HURRY))? })
}

/// Whether nobody has answered in time, so that waiting as long again makes no sense.
pub(super) fn is_silence(error: &CallError) -> bool {
    matches!(error.code(), None | Some(Code::Unavailable | Code::DeadlineExceeded))
}

impl<'a> Collector<'a> {
    /// Makes a collector that writes into this archive, and shows its progress on `out`.
    pub(super) fn new(archive: Archive, out: &'a mut Out) -> Collector<'a> {
        let (parts, secrets, waiting) = (Parts::default(), Secrets::default(), Waiting::new(out));
        let (lists, missing, found) = (Vec::new(), Vec::new(), 0);
        Collector { archive, parts, secrets, lists, missing, found, out, waiting }
    }

    /// Collects everything.
    pub(super) async fn collect(mut self, connection: &Connection, logs: bool) -> Result<Collected> {
        match clients(connection) {
            Ok(clients) => self.cluster(&clients, logs).await?,
            Err(error) => {
                self.miss("the cluster", format_args!("{error:#}"));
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

    /// Collects what the schedulers know.
    async fn cluster(&mut self, clients: &Clients, logs: bool) -> Result<()> {
        self.say("asking for the schedulers' status");
        let status = match status(&clients.patient).await {
            Ok(status) => Some(status),
            Err(error @ CallError::NoAnswer { .. }) => {
                // The other requests would fail, too: one message is enough.
                self.miss("the cluster", error);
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

    /// Adds the versions of `clusterctl` and of the scheduler. This doesn't count as a file from the cluster.
    fn version(&mut self, server: Option<String>) -> Result<()> {
        self.archive.add("version.json", &json(&VersionView::of(server))?)
    }

    async fn fetch_lists(&mut self, clients: &Clients) {
        let mut client = &clients.patient;
        for &kind in Kind::ALL {
            let plural = kind.plural();
            self.say(format_args!("asking for {plural}"));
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

    /// Removes the values of environment variables from all objects.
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
            self.miss("describe/", format_args!("left out {too_many}, more than {DESCRIBED} of a kind"));
        }
        Ok(())
    }

    fn parts_of(&self, whole: &Object) -> Vec<(Kind, Vec<Object>)> {
        let latest = |kind| latest_parts(whole, kind, self.list(kind).unwrap_or_default());
        whole.kind().facts().parts.iter().map(|&kind| (kind, latest(kind))).collect()
    }

    async fn task_logs(&mut self, client: &Client) -> Result<()> {
        // Without the workloads it isn't known what to look for.
        if self.list(Kind::Workload).is_none() {
            self.miss(
                "logs/",
                "left out, because the values of `env:` that must not be in them are not known",
            );
            return Ok(());
        }
        let tasks = self.list(Kind::Task).unwrap_or_default().to_vec();
        let (chosen, left_out) = logged(&tasks);
        if left_out > 0 {
            self.miss("logs/", format_args!("left out those of {left_out} more than {LOGS} tasks"));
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
                "not searched for values of `env:`, which are not known; usually these logs contain none",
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

    /// The objects of a kind, if they could be collected.
    fn list(&self, kind: Kind) -> Option<&[Object]> {
        self.lists.iter().find(|(known, _)| *known == kind).map(|(_, objects)| objects.as_slice())
    }

    /// Adds a file from the cluster.
    pub(super) fn add(&mut self, name: &str, content: &[u8]) -> Result<()> {
        self.found += 1;
        self.archive.add(name, content)
    }

    /// Notes that something is missing.
    pub(super) fn miss(&mut self, what: impl Display, why: impl Display) {
        self.missing.push(format!("{what}: {why}"));
    }

    /// Shows on a terminal what is being collected.
    pub(super) fn say(&mut self, text: impl Display) {
        if self.out.is_live() {
            self.waiting.say(self.out, text.to_string());
        }
    }
}

/// The daemons of the local cluster in a directory, and the files of their logs; none if there is no cluster.
fn daemon_logs(dir: &Path) -> Result<Vec<(String, PathBuf)>> {
    let Some(cluster) = Cluster::open(dir)? else { return Ok(Vec::new()) };
    let layout = cluster.layout();
    let daemons = layout.members().into_iter().filter(|member| member.has_process());
    Ok(daemons.map(|member| (member.to_string(), layout.log(member))).collect())
}

/// Makes a file's name of an object's name.
pub(super) fn file_name(name: &str) -> String {
    name.replace(|c: char| !c.is_ascii_alphanumeric() && !"-_.".contains(c), "_")
}

fn json(value: &impl Serialize) -> Result<Vec<u8>> {
    let mut text = serde_json::to_vec_pretty(value)?;
    text.push(b'\n');
    Ok(text)
}
