//! Configures the ingress and watches its certificates while this scheduler is the Raft leader.
//!
//! ```text
//! routes --render, have Caddy validate--> the routes secret --agent--> Caddy, which reloads
//!                     each host's status <--what it has loaded and presents, and its log--'
//! ```
//!
//! Caddy validates every changed section, and one that it refuses keeps its last valid version. So
//! the stored Caddyfile always loads, and no tenant can keep the others' changes from it.

mod caddy;
mod certificates;
mod routes;

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use caddy::{Caddy, VALIDATED_PEM};
use dray_model::event::EventLevel;
use dray_model::ingress::{self, CADDYFILE_KEY, HostStatus, ROUTES_DIR, TlsMode, covers};
use dray_model::namespace::NamespaceSpec;
use dray_model::object::StatusEntry;
use dray_model::secret::{PutMode, SecretEntries, SecretId, SecretKind};
use dray_scheduler_core::command::{SecretWrite, StatusUpdate};
use dray_scheduler_core::hash::digest_of;
use dray_scheduler_core::ingress::caddyfile::{self, Caddyfile};
use dray_scheduler_core::ingress::{Site, TLS_KEYS};
use dray_scheduler_core::{Op, State};
use routes::{Pem, Routes};
use tokio::time::{Instant, sleep};

use crate::cluster::Cluster;
use crate::nodes::agents::AgentChannels;

const CHECK_INTERVAL: Duration = Duration::from_millis(300);
/// The longest time between two looks at the certificates.
const REFRESH_INTERVAL: Duration = Duration::from_secs(10);

/// Every namespace sees this, and Caddy's own message may quote a key.
const INVALID_OPTIONS: &str =
    "the ingress's options are invalid; see `clusterctl get events -n dray-system`";

/// What configuring the ingress needs.
#[derive(Debug, Clone)]
pub struct IngressController {
    pub cluster: Cluster,
    pub agents: AgentChannels,
}

/// Why each refused section was refused, by its name.
type Errors = BTreeMap<String, String>;

/// Why Caddy has refused sections, by the digest of each one's text.
type Verdicts = BTreeMap<u64, String>;

impl IngressController {
    /// Runs until the Raft replica stops.
    pub async fn run(self) {
        self.cluster.while_leading(|| self.lead()).await;
    }

    /// Keeps Caddy's configuration and the hosts' status up to date. Both are updated as soon as
    /// their inputs change. The status is also refreshed at growing intervals, and so is a
    /// configuration that Caddy couldn't validate yet.
    async fn lead(&self) {
        let mut last_inputs = 0;
        let mut changed_at = Instant::now();
        let mut due_at = Instant::now();
        let mut errors = Errors::new();
        let mut is_configured = false;
        let mut verdicts = Verdicts::new();
        let mut last_applied = 0;

        loop {
            sleep(CHECK_INTERVAL).await;
            let state = self.cluster.handle().view(State::clone);
            // The inputs can change only with a new log entry.
            if std::mem::replace(&mut last_applied, state.applied()) == state.applied()
                && Instant::now() < due_at
            {
                continue;
            }

            // There is nothing to do without an ingress, or while the cluster is on hold.
            let Some(inputs) = inputs_of(&state) else { continue };
            // Forget Caddy's refusals while it has no task, because the next Caddy may be another
            // version.
            verdicts.retain(|_, _| dray_scheduler_core::ingress::task(&state).is_some());
            if std::mem::replace(&mut last_inputs, inputs) != inputs {
                changed_at = Instant::now();
                due_at = Instant::now();
                is_configured = false;
            }

            if Instant::now() < due_at {
                continue;
            }

            let sync = async {
                if !is_configured {
                    (errors, is_configured) = self.configure(&state, &mut verdicts).await?;
                }
                self.observe(&errors).await
            };
            if let Err(error) = sync.await {
                tracing::info!("failed to update the ingress: {error:#}");
            }

            // A certificate is most likely to arrive soon after a change, so the interval grows
            // with the time since.
            due_at = Instant::now() + (changed_at.elapsed() / 4).min(REFRESH_INTERVAL);
        }
    }

    /// Renders the Caddyfile's sections (the global options, and one per host), and stores each
    /// changed one that Caddy accepts. `verdicts` remembers Caddy's refusals between calls.
    ///
    /// Returns why sections were refused, and whether Caddy was available to validate all of them.
    async fn configure(&self, state: &State, verdicts: &mut Verdicts) -> Result<(Errors, bool)> {
        let old = self.stored(state)?;
        let mut caddy = Caddy::find(state, &self.agents);
        // `verdicts` is refilled below, so it forgets the texts that no section has anymore.
        let (mut new, mut errors, mut earlier_refusals) =
            (Routes::default(), Errors::new(), std::mem::take(verdicts));
        let user_options =
            self.open(state, &config_id())?.remove(ingress::OPTIONS_KEY).unwrap_or_default();
        let options = caddyfile::options(&String::from_utf8_lossy(&user_options));
        // Start with the default options and each section's stored version, which remain if the
        // current version is refused.
        new.file.0.insert(caddyfile::OPTIONS.into(), caddyfile::options(""));

        let sites = Site::all(state).map(|site| (site.section(), self.render(state, &site)));
        let sections: Vec<_> = [(caddyfile::OPTIONS.to_owned(), Ok((options, None)))]
            .into_iter()
            .chain(sites)
            .collect();
        for (name, _) in sections.iter() {
            new.keep(state, &old, name);
        }

        // Replace one section at a time, if it has changed, is within the limits, and is valid.
        for (name, rendered) in sections {
            let fitted = rendered.and_then(|(text, pem)| {
                Ok(new
                    .with(&name, &text, pem.as_ref())?
                    .map(|with_section| (with_section, text, pem)))
            });
            let (with_section, text, pem) = match fitted {
                Ok(Some(changed)) => changed,
                Ok(None) => continue,
                Err(error) => {
                    errors.insert(name, format!("{error:#}"));
                    continue;
                }
            };

            // `Ok(None)` accepts the section, `Ok(Some(_))` refuses it, and an error means that
            // Caddy couldn't be asked. The remaining sections then wait for the next call.
            let verdict = match (earlier_refusals.remove(&digest_of(&text)), &caddy) {
                (Some(refusal), _) => Ok(Some(refusal)),
                (None, Some(caddy)) => validate(caddy, &text, pem.as_ref()).await,
                (None, None) => continue,
            };

            match verdict {
                Ok(None) => new = with_section,
                Ok(Some(refusal)) => {
                    verdicts.insert(digest_of(&text), refusal.clone());
                    errors.insert(name, refusal);
                }
                Err(error) => {
                    tracing::info!("failed to validate {name}: {error:#}");
                    caddy = None;
                }
            }
        }

        if new != old {
            self.store(state, new).await?;
        }

        Ok((errors, caddy.is_some()))
    }

    /// Renders a host's section, and the file with its certificate if that comes from a secret.
    fn render(&self, state: &State, site: &Site<'_>) -> Result<(String, Option<Pem>)> {
        let Some(id) = site.tls_secret() else { return Ok((site.render(""), None)) };
        let values = self.open(state, &id)?;
        let [chain, key] =
            TLS_KEYS.map(|key| values.get(key).with_context(|| format!("{id} has no key {key}")));
        let content = certificates::bundle(chain?, key?)
            .with_context(|| format!("{id} has no PEM certificate and key"))?;
        let names = certificates::names(&content)
            .with_context(|| format!("{id} has an invalid certificate"))?;

        ensure!(
            names.iter().any(|name| covers(name, site.host)),
            "the certificate in {id} is for {}",
            names.join(", ")
        );

        // A certificate for names outside the namespace's domains would keep other namespaces from
        // obtaining their own.
        if let Some(NamespaceSpec { policy, .. }) = state.namespace_spec(site.namespace)
            && policy.allows_host(site.host)
            && let Some(foreign) =
                names.iter().find(|name| name.contains('.') && !policy.allows_host(name))
        {
            bail!(
                "the certificate in {id} is also for {foreign}, which is outside the namespace's \
                 `policy.domains`"
            );
        }

        // The name sorts before the Caddyfile's, so that the agent writes the file first.
        let name = format!("0-{:016x}.pem", site.inputs());
        Ok((site.render(&format!("{ROUTES_DIR}/{name}")), Some((name, content))))
    }

    /// Records the status of each host whose section Caddy has loaded or refused.
    ///
    /// The status is stored with the ingress's namespace. `errors` has the refused sections.
    async fn observe(&self, errors: &Errors) -> Result<()> {
        let state = &self.cluster.handle().view(State::clone);
        let (Some(caddy), Some(ingress_namespace)) =
            (Caddy::find(state, &self.agents), state.namespace(ingress::NAMESPACE))
        else {
            return Ok(());
        };

        let stored = self.stored(state)?;
        let sites = Site::all(state).collect::<Vec<_>>();
        let hosts = sites.iter().filter(|site| site.tls() != TlsMode::None).map(|site| site.host);
        // Nothing is recorded until Caddy has loaded the stored Caddyfile.
        let Some(mut served_certificates) =
            caddy.inspect(&stored.file.status_path(), hosts).await?
        else {
            return Ok(());
        };

        let orders = certificates::orders(&caddy.log().await?);
        // `None` removes a host's status. Every recorded host starts out that way, and the loop
        // takes out those that still exist.
        let mut status_changes: BTreeMap<_, _> =
            ingress_namespace.status.keys().map(|host| (host.clone(), None)).collect();
        let mut warning = None;
        for site in &sites {
            let old = site.status().cloned().unwrap_or_default();
            let certificate = served_certificates.remove(site.host);
            let error = errors.get(&site.section()).cloned();
            let error =
                error.or_else(|| errors.get(caddyfile::OPTIONS).map(|_| INVALID_OPTIONS.into()));
            let is_loaded_or_refused = error.is_some()
                || self
                    .render(state, site)
                    .is_ok_and(|(text, _)| stored.file.0.get(&site.section()) == Some(&text));

            // Caddy's log has only the latest lines. If they have no order for the host, its
            // previous error stands as long as its certificate is the same.
            let previous_error =
                old.certificate_error.clone().filter(|_| certificate == old.certificate);
            let caddy_orders_certificate =
                site.tls_secret().is_none() && site.tls() != TlsMode::None;
            let certificate_error = orders
                .get(site.host)
                .cloned()
                .unwrap_or(previous_error)
                .filter(|_| caddy_orders_certificate);
            let new = HostStatus { inputs: site.inputs(), error, certificate, certificate_error };
            status_changes.remove(site.host);

            if is_loaded_or_refused && new != old {
                let problem =
                    |status: &HostStatus| status.error.clone().or(status.certificate_error.clone());
                // One event per update reports a host that has a problem now and had none before.
                warning = problem(&new)
                    .filter(|_| problem(&old).is_none())
                    .map(|why| match errors.get(caddyfile::OPTIONS) {
                        Some(cause) => format!("the ingress's options: {cause}"),
                        None => format!("{}: {why}", site.host),
                    })
                    .or(warning);
                status_changes.insert(site.host.into(), Some(StatusEntry::Host(new)));
            }
        }

        if status_changes.is_empty() {
            return Ok(());
        }

        let event = warning.map(|message| (EventLevel::Warning, "IngressFailed".into(), message));
        let update = StatusUpdate {
            key: ingress_namespace.definition.key(),
            created_ms: ingress_namespace.created_ms,
            entries: status_changes,
            event,
        };
        Ok(self.cluster.propose_as_leader(Op::RecordStatus(update.into())).await.map(drop)?)
    }

    fn open(&self, state: &State, id: &SecretId) -> Result<SecretEntries> {
        let secret = state.secret(id).with_context(|| format!("{id} not found"))?;
        Ok(self.cluster.vault().open(id, &secret.values)?)
    }

    fn stored(&self, state: &State) -> Result<Routes> {
        let mut pems = self.open(state, &routes_id())?;
        let file = Caddyfile::parse(&String::from_utf8_lossy(
            &pems.remove(CADDYFILE_KEY).unwrap_or_default(),
        ));
        Ok(Routes { file, pems })
    }

    async fn store(&self, state: &State, Routes { file, pems: mut entries }: Routes) -> Result<()> {
        entries.insert(CADDYFILE_KEY.into(), file.render().into());
        let values = self.cluster.vault().seal(state, &routes_id(), &entries)?;
        let (deferred, project) = Default::default();
        let write =
            SecretWrite { id: routes_id(), values, mode: PutMode::Replace, deferred, project };
        Ok(self.cluster.propose_as_leader(Op::PutSecret(write)).await.map(drop)?)
    }
}

/// Returns why Caddy refuses a section, if it does.
async fn validate(caddy: &Caddy, text: &str, pem: Option<&Pem>) -> Result<Option<String>> {
    match pem {
        Some((name, content)) => {
            caddy
                .validate(&text.replace(&format!("{ROUTES_DIR}/{name}"), VALIDATED_PEM), content)
                .await
        }
        None => caddy.validate(text, &[]).await,
    }
}

/// A digest of what the configuration and the status depend on. `None` if there is nothing to do.
fn inputs_of(state: &State) -> Option<u64> {
    dray_scheduler_core::ingress::workload(state).filter(|_| !state.identity().is_on_hold())?;
    let task =
        dray_scheduler_core::ingress::task(state).map(|task| (task.epoch, task.observed.restarts));
    let values = [config_id(), routes_id()]
        .map(|id| state.secret(&id).into_iter().flat_map(|secret| secret.values.values()));
    let fingerprints: Vec<u64> =
        values.into_iter().flatten().map(|value| value.fingerprint).collect();

    Some(digest_of(&(
        task,
        fingerprints,
        Site::all(state).map(|site| site.inputs()).collect::<Vec<_>>(),
    )))
}

fn routes_id() -> SecretId {
    SecretId { kind: SecretKind::Secret, name: ingress::ROUTES_SECRET.into() }
}

fn config_id() -> SecretId {
    SecretId { kind: SecretKind::Config, name: ingress::OPTIONS_CONFIG.into() }
}
