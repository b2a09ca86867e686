//! Configures the ingress and watches its certificates while this scheduler is the Raft leader.
//!
//! ```text
//! routes --render, have Caddy validate--> the routes secret --agent--> Caddy, which reloads
//!                     each host's status <--what it has loaded and presents, and its log--'
//! ```
//!
//! A section that Caddy refuses keeps its last valid version, so the stored Caddyfile always loads.

mod caddy;
mod certificates;

use crate::agents::AgentChannels;
use crate::cluster::Cluster;
use anyhow::{Context as _, Result, anyhow, bail, ensure};
use caddy::{Caddy, VALIDATED_PEM};
use dray_model::event::EventLevel;
use dray_model::ingress::{self, CADDYFILE_KEY, HostStatus, ROUTES_DIR, TlsMode, covers};
use dray_model::object::StatusEntry;
use dray_model::secret::{PutMode, SecretEntries, SecretId, SecretKind};
use dray_model::validate::SECRET_BYTES_MAX;
use scheduler_core::command::{SecretWrite, StatusUpdate};
use scheduler_core::hash::digest_of;
use scheduler_core::ingress::caddyfile::{self, Caddyfile};
use scheduler_core::ingress::{Site, TLS_KEYS};
use scheduler_core::{Op, State};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const CHECK_INTERVAL: Duration = Duration::from_millis(300);
/// The longest time between two looks at the certificates, and between two validations of a refused section.
const REFRESH_INTERVAL: Duration = Duration::from_secs(10);
/// What the sections and certificates may take of the routes secret.
const BYTES_MAX: usize = SECRET_BYTES_MAX - (16 << 10);

/// What configuring the ingress needs.
#[derive(Debug, Clone)]
pub struct IngressController {
    pub cluster: Cluster,
    pub agents: AgentChannels,
}

/// The content of the routes secret.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Routes {
    file: Caddyfile,
    /// The certificates and keys from users' secrets, by file name.
    pems: SecretEntries,
}

/// Why each refused section was refused, by its name.
type Errors = BTreeMap<String, String>;

impl IngressController {
    /// Runs until the Raft replica stops.
    pub async fn run(self) {
        self.cluster.while_leading(|| self.lead()).await;
    }

    async fn lead(&self) {
        let (mut inputs, mut changed, mut due, mut errors) =
            (0, Instant::now(), Instant::now(), Errors::new());
        let mut configured = None;
        loop {
            sleep(CHECK_INTERVAL).await;
            let state = self.cluster.handle().view(State::clone);
            let Some(now) = inputs_of(&state) else { continue };
            if std::mem::replace(&mut inputs, now) != now {
                (changed, due, configured) = (Instant::now(), Instant::now(), None);
            }
            if Instant::now() < due {
                continue;
            }
            let synced = async {
                if configured.is_none_or(|at: Instant| !errors.is_empty() && at.elapsed() >= REFRESH_INTERVAL)
                {
                    errors = self.configure(&state).await?;
                    configured = Some(Instant::now());
                }
                self.observe(&errors).await
            };
            if let Err(error) = synced.await {
                tracing::info!("failed to update the ingress: {error:#}");
            }
            // A certificate is most likely to arrive soon after a change.
            due = Instant::now() + (changed.elapsed() / 4).min(REFRESH_INTERVAL);
        }
    }

    /// Stores the current version of each section that is valid.
    async fn configure(&self, state: &State) -> Result<Errors> {
        let (old, caddy) = (self.stored(state)?, Caddy::find(state, &self.agents));
        let (mut new, mut errors) = (Routes::default(), Errors::new());
        let own = self.open(state, &config_id())?.remove(ingress::OPTIONS_KEY).unwrap_or_default();
        let options = caddyfile::options(&String::from_utf8_lossy(&own));
        new.file.0.insert(caddyfile::OPTIONS.into(), caddyfile::options(""));
        new.keep(&old, caddyfile::OPTIONS);
        let mut sections = vec![(caddyfile::OPTIONS.to_owned(), Ok((options, None)), true)];
        for site in Site::all(state) {
            new.keep(&old, &site.section());
            let is_trusted = !site.has_directives() && site.tls_secret().is_none();
            sections.push((site.section(), self.render(state, &site), !is_trusted));
        }
        for (name, rendered, needs_validation) in sections {
            let refusal = match rendered {
                Ok((text, _)) if old.file.0.get(&name) == Some(&text) => None,
                Ok((text, pem)) => {
                    let refusal = match needs_validation {
                        true => validate(caddy.as_ref(), &text, pem.as_ref()).await?,
                        false => None,
                    };
                    refusal.or_else(|| new.put(&name, text, pem).err().map(|error| error.to_string()))
                }
                Err(error) => Some(format!("{error:#}")),
            };
            errors.extend(refusal.map(|refusal| (name, refusal)));
        }
        if new != old {
            self.store(state, new).await?;
        }
        Ok(errors)
    }

    /// Renders a host's section, and the file with its certificate if that comes from a secret.
    fn render(&self, state: &State, site: &Site<'_>) -> Result<(String, Option<Pem>)> {
        let Some(id) = site.tls_secret() else { return Ok((site.render(""), None)) };
        let values = self.open(state, &id)?;
        let [chain, key] =
            TLS_KEYS.map(|key| values.get(key).with_context(|| format!("{id} has no key {key}")));
        let (chain, key) = (chain?, key?);
        let names =
            certificates::names(chain).with_context(|| format!("tls.crt of {id} is no PEM certificate"))?;
        ensure!(
            names.iter().any(|name| covers(name, site.host)),
            "the certificate in {id} is for {}",
            names.join(", ")
        );
        if let Some(host) = site.foreign_host(&names) {
            bail!("the certificate in {id} is also for {host}, which belongs to another namespace");
        }
        // The name sorts before the Caddyfile's, so that the agent writes the file first.
        let name = format!("0-{:016x}.pem", site.inputs());
        Ok((site.render(&format!("{ROUTES_DIR}/{name}")), Some((name, [chain, &b"\n"[..], key].concat()))))
    }

    /// Records the status of each host whose section Caddy has loaded or refused.
    async fn observe(&self, errors: &Errors) -> Result<()> {
        let state = &self.cluster.handle().view(State::clone);
        let (Some(caddy), Some(record)) =
            (Caddy::find(state, &self.agents), state.namespace(ingress::NAMESPACE))
        else {
            return Ok(());
        };
        let (stored, sites) = (self.stored(state)?, Site::all(state).collect::<Vec<_>>());
        let hosts = sites.iter().filter(|site| site.tls() != TlsMode::None).map(|site| site.host);
        let Some(mut served) = caddy.inspect(&stored.file.status_path(), hosts).await? else { return Ok(()) };
        let orders = certificates::orders(&caddy.log().await?);
        let mut entries: BTreeMap<_, _> = record.status.keys().map(|host| (host.clone(), None)).collect();
        let mut warning = None;
        for site in &sites {
            let (old, certificate) = (site.status().cloned().unwrap_or_default(), served.remove(site.host));
            let error = errors.get(&site.section()).cloned();
            let error =
                error.or_else(|| Some(format!("the ingress's options: {}", errors.get(caddyfile::OPTIONS)?)));
            let is_current = error.is_some()
                || self
                    .render(state, site)
                    .is_ok_and(|(text, _)| stored.file.0.get(&site.section()) == Some(&text));
            // The log has only the latest lines.
            let remembered = old.certificate_error.clone().filter(|_| certificate == old.certificate);
            let is_ordered = site.tls_secret().is_none() && site.tls() != TlsMode::None;
            let certificate_error =
                orders.get(site.host).cloned().unwrap_or(remembered).filter(|_| is_ordered);
            let new = HostStatus { inputs: site.inputs(), error, certificate, certificate_error };
            entries.remove(site.host);
            if is_current && new != old {
                let problem = |status: &HostStatus| status.error.clone().or(status.certificate_error.clone());
                warning = problem(&new)
                    .filter(|_| problem(&old).is_none())
                    .map(|why| format!("{}: {why}", site.host))
                    .or(warning);
                entries.insert(site.host.into(), Some(StatusEntry::Host(new)));
            }
        }
        if entries.is_empty() {
            return Ok(());
        }
        let event = warning.map(|message| (EventLevel::Warning, "IngressFailed".into(), message));
        let update =
            StatusUpdate { key: record.definition.key(), created_ms: record.created_ms, entries, event };
        Ok(self.cluster.propose_as_leader(Op::RecordStatus(update.into())).await.map(drop)?)
    }

    fn open(&self, state: &State, id: &SecretId) -> Result<SecretEntries> {
        let secret = state.secret(id).with_context(|| format!("{id} not found"))?;
        Ok(self.cluster.vault().open(id, &secret.values)?)
    }

    fn stored(&self, state: &State) -> Result<Routes> {
        let mut pems = self.open(state, &routes_id())?;
        let file =
            Caddyfile::parse(&String::from_utf8_lossy(&pems.remove(CADDYFILE_KEY).unwrap_or_default()));
        Ok(Routes { file, pems })
    }

    async fn store(&self, state: &State, Routes { file, pems: mut entries }: Routes) -> Result<()> {
        entries.insert(CADDYFILE_KEY.into(), file.render().into());
        let values = self.cluster.vault().seal(state, &routes_id(), &entries)?;
        let (deferred, project) = Default::default();
        let write = SecretWrite { id: routes_id(), values, mode: PutMode::Replace, deferred, project };
        Ok(self.cluster.propose_as_leader(Op::PutSecret(write)).await.map(drop)?)
    }
}

/// The name and the content of a file with a certificate chain and its key.
type Pem = (String, Vec<u8>);

impl Routes {
    /// Copies a section from `old`, if it has one.
    fn keep(&mut self, old: &Routes, name: &str) {
        let Some(text) = old.file.0.get(name) else { return };
        self.pems.extend(old.pems.clone().into_iter().filter(|(file, _)| text.contains(file)));
        self.file.0.insert(name.into(), text.clone());
    }

    fn put(&mut self, name: &str, text: String, pem: Option<Pem>) -> Result<()> {
        let others = self
            .file
            .0
            .iter()
            .filter(|(other, _)| *other != name)
            .map(|(name, text)| name.len() + text.len() + 16);
        let pems = self
            .pems
            .values()
            .chain(pem.iter().map(|(_, content)| content))
            .map(|content| content.len() + 64);
        let bytes = others.chain(pems).sum::<usize>() + text.len();
        ensure!(
            bytes <= BYTES_MAX,
            "the ingress is full: its routes and certificates may take {} KiB",
            BYTES_MAX >> 10
        );
        self.file.0.insert(name.into(), text);
        self.pems.extend(pem);
        self.pems.retain(|file, _| self.file.0.values().any(|text| text.contains(file)));
        Ok(())
    }
}

/// Returns why Caddy refuses a section, if it does.
async fn validate(caddy: Option<&Caddy>, text: &str, pem: Option<&Pem>) -> Result<Option<String>> {
    let caddy = caddy.ok_or_else(|| anyhow!("the ingress isn't ready to validate a change"))?;
    match pem {
        Some((name, content)) => {
            caddy.validate(&text.replace(&format!("{ROUTES_DIR}/{name}"), VALIDATED_PEM), content).await
        }
        None => caddy.validate(text, &[]).await,
    }
}

/// A digest of what the configuration and the status depend on. `None` if there is nothing to do.
fn inputs_of(state: &State) -> Option<u64> {
    scheduler_core::ingress::workload(state).filter(|_| !state.identity().is_on_hold())?;
    let task = scheduler_core::ingress::task(state).map(|task| (task.epoch, task.observed.restarts));
    let values = [config_id(), routes_id()]
        .map(|id| state.secret(&id).into_iter().flat_map(|secret| secret.values.values()));
    let fingerprints: Vec<u64> = values.into_iter().flatten().map(|value| value.fingerprint).collect();
    Some(digest_of(&(task, fingerprints, Site::all(state).map(|site| site.inputs()).collect::<Vec<_>>())))
}

fn routes_id() -> SecretId {
    SecretId { kind: SecretKind::Secret, name: ingress::ROUTES_SECRET.into() }
}

fn config_id() -> SecretId {
    SecretId { kind: SecretKind::Config, name: ingress::OPTIONS_CONFIG.into() }
}
