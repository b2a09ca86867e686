//! Configures the ingress and watches its certificates while this scheduler is the Raft leader.
//!
//! ```text
//! routes --render, have Caddy validate--> the routes secret --agent--> Caddy, which reloads
//!                     each host's status <--what it has loaded and presents, and its log--'
//! ```
//!
//! The Caddyfile has one *section* for the global options and one for each host (a *site*). Caddy
//! validates every changed section, and one that it refuses keeps its last valid version. So the
//! stored Caddyfile always loads, and no tenant can keep the others' changes from it.

mod caddy;
mod certificates;
mod routes;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use caddy::{Caddy, VALIDATED_PEM, Verdict};
use dray_model::event::EventLevel;
use dray_model::ingress::{
    self, CADDYFILE_KEY, Certificate, HostStatus, ROUTES_DIR, TlsMode, covers,
};
use dray_model::object::{StatusEntry, StoredObject};
use dray_model::secret::{PutMode, SecretEntries, SecretId, SecretKind};
use dray_scheduler_core::command::{SecretWrite, StatusUpdate};
use dray_scheduler_core::hash::digest_of;
use dray_scheduler_core::ingress::caddyfile::{self, Caddyfile};
use dray_scheduler_core::ingress::{Site, TLS_KEYS, options_digest, options_id, options_status};
use dray_scheduler_core::{Op, State};
use routes::{Pem, Routes};
use tokio::time::{Instant, sleep};

use crate::cluster::Cluster;
use crate::nodes::agents::AgentChannels;

/// Balances how soon a route takes effect against the CPU usage of an idle leader.
const CHECK_INTERVAL: Duration = Duration::from_millis(300);
/// The longest time between two looks at the certificates. Balances how soon a renewal or a failure
/// shows against the calls to the ingress's nodes.
const REFRESH_INTERVAL: Duration = Duration::from_secs(10);
/// How long Caddy must refuse the options before that is recorded. They may name a file of their
/// config that the agent has yet to write, which normally takes a fraction of a second.
const OPTIONS_GRACE_PERIOD: Duration = Duration::from_secs(3);

/// What configuring the ingress needs.
#[derive(Debug, Clone)]
pub struct IngressController {
    pub cluster: Cluster,
    pub agents: AgentChannels,
}

/// Why each refused section was refused, by its name.
type Errors = BTreeMap<String, String>;

/// Why Caddy has refused sections, by the digest of each one's text.
type Refusals = BTreeMap<u64, String>;

/// One part of the Caddyfile: the global options, or the routes of one host.
struct Section {
    text: String,
    /// The file with the host's certificate, if that comes from a secret.
    pem: Option<Pem>,
}

/// What the last attempt to configure Caddy has found.
#[derive(Default)]
struct ConfigureAttempt {
    /// Whether Caddy was available throughout, and the inputs haven't changed since.
    is_up_to_date: bool,
    errors: Errors,
    /// Saves Caddy from validating the same invalid texts again.
    refusals: Refusals,
    /// The digest of the options that Caddy has refused last, and when it first did.
    refused_options: Option<(u64, Instant)>,
}

impl ConfigureAttempt {
    /// Notes that Caddy refuses the options with this digest. Returns whether it has done so for
    /// [`OPTIONS_GRACE_PERIOD`].
    fn confirm_refusal(&mut self, digest: u64, now: Instant) -> bool {
        let since = match self.refused_options {
            Some((refused, since)) if refused == digest => since,
            _ => now,
        };
        self.refused_options = Some((digest, since));
        now.duration_since(since) >= OPTIONS_GRACE_PERIOD
    }
}

impl IngressController {
    /// Runs until the Raft replica stops.
    pub async fn run(self) {
        self.cluster.while_leading(|| self.lead()).await;
    }

    /// Keeps Caddy's configuration and the hosts' status up to date. Both are updated as soon as
    /// their inputs change. The status is also refreshed at growing intervals, and so is a
    /// configuration that Caddy couldn't validate yet.
    async fn lead(&self) {
        let mut last_applied = 0;
        let mut last_digest = None;
        let mut inputs_changed_at = Instant::now();
        let mut next_update_at = Instant::now();
        let mut last_attempt = ConfigureAttempt::default();

        loop {
            sleep(CHECK_INTERVAL).await;
            let state = self.cluster.handle().view(State::clone);
            // The inputs can change only with a new log entry.
            if state.applied() == last_applied && Instant::now() < next_update_at {
                continue;
            }
            last_applied = state.applied();

            // There is nothing to do without an ingress, or while the cluster is on hold.
            let Some(digest) = digest_of_inputs(&state) else { continue };

            let caddy_task = dray_scheduler_core::ingress::task(&state);
            if caddy_task.is_none() {
                // The next Caddy may be another version, which accepts what this one has refused.
                last_attempt.refusals.clear();
            }
            if last_digest != Some(digest) {
                last_digest = Some(digest);
                last_attempt.is_up_to_date = false;
                inputs_changed_at = Instant::now();
                next_update_at = Instant::now();
            }

            if Instant::now() >= next_update_at {
                if let Err(error) = self.update(&state, &mut last_attempt).await {
                    tracing::info!("failed to update the ingress: {error:#}");
                }

                // A certificate is most likely to arrive soon after a change, so the interval grows
                // with the time since.
                next_update_at =
                    Instant::now() + (inputs_changed_at.elapsed() / 4).min(REFRESH_INTERVAL);
            }
        }
    }

    #[tracing::instrument(name = "ingress", level = "debug", skip_all)]
    async fn update(&self, state: &State, last_attempt: &mut ConfigureAttempt) -> Result<()> {
        if !last_attempt.is_up_to_date {
            self.configure(state, last_attempt).await?;
        }
        self.record_status(&last_attempt.errors).await
    }

    /// Renders the Caddyfile's sections, and stores each changed one that Caddy accepts.
    ///
    /// `attempt` comes with the previous call's refusals, which spare Caddy from validating the
    /// same invalid text again. It is updated with this call's refusals and errors.
    async fn configure(&self, state: &State, attempt: &mut ConfigureAttempt) -> Result<()> {
        let stored = self.stored_routes(state)?;
        let mut validator = Validator {
            caddy: Caddy::find(state, &self.agents),
            earlier_refusals: std::mem::take(&mut attempt.refusals),
            refusals: Refusals::new(),
            postponed: BTreeSet::new(),
        };
        let is_caddy_running = validator.caddy.is_some();
        let sections = self.render_sections(state)?;

        // Start with the default options and each section's stored version, which remain if the
        // current version is refused.
        let mut routes = Routes::default();
        routes.file.0.insert(caddyfile::OPTIONS.into(), caddyfile::options(""));
        for (name, _) in &sections {
            routes.copy_section(state, &stored, name);
        }

        let mut errors = Errors::new();
        for (name, rendered) in sections {
            let updated = update_section(&mut routes, &name, rendered, &mut validator).await;
            if let Err(error) = updated {
                errors.insert(name, format!("{error:#}"));
            }
        }
        attempt.refusals = validator.refusals;

        if routes != stored {
            self.store_routes(state, routes).await?;
        }

        if is_caddy_running && !validator.postponed.contains(caddyfile::OPTIONS) {
            let error = errors.get(caddyfile::OPTIONS);
            if error.is_none() || attempt.confirm_refusal(options_digest(state), Instant::now()) {
                self.record_options_status(state, error).await?;
            }
        }

        // Unless Caddy has judged all changes, the attempt must be repeated later. So must one with
        // refused options, which may name a file that the agent hasn't written yet.
        attempt.is_up_to_date = is_caddy_running
            && validator.postponed.is_empty()
            && !errors.contains_key(caddyfile::OPTIONS);
        attempt.errors = errors;
        Ok(())
    }

    /// Records Caddy's verdict on the global options in `state`. `error` is why it refuses them.
    async fn record_options_status(&self, state: &State, error: Option<&String>) -> Result<()> {
        let Some(ingress_namespace) = state.namespace(ingress::NAMESPACE) else { return Ok(()) };
        let status = HostStatus {
            inputs: options_digest(state),
            error: error.cloned(),
            ..HostStatus::default()
        };
        if options_status(state) == Some(&status) {
            return Ok(());
        }

        let entries = [(caddyfile::OPTIONS.to_owned(), Some(StatusEntry::Host(status)))].into();
        let warning = error.map(|error| format!("the ingress's options: {error}"));
        self.store_status(ingress_namespace, entries, warning).await
    }

    /// Renders the global options, and then each host's section. Returns each with its name.
    fn render_sections(&self, state: &State) -> Result<Vec<(String, Result<Section>)>> {
        let user_options = self
            .open_secret(state, &options_id())?
            .remove(ingress::OPTIONS_KEY)
            .unwrap_or_default();
        let text = caddyfile::options(&String::from_utf8_lossy(&user_options));

        let mut sections = vec![(caddyfile::OPTIONS.to_owned(), Ok(Section { text, pem: None }))];
        for site in Site::all(state) {
            sections.push((site.section(), self.render_host(state, &site)));
        }
        Ok(sections)
    }

    /// Renders a host's section. Fails if its certificate comes from a secret, and is unusable.
    fn render_host(&self, state: &State, site: &Site<'_>) -> Result<Section> {
        let Some(id) = site.tls_secret() else {
            return Ok(Section { text: site.render(""), pem: None });
        };

        let values = self.open_secret(state, &id)?;
        let [chain, private_key] =
            TLS_KEYS.map(|key| values.get(key).with_context(|| format!("{id} has no key {key}")));
        let content = certificates::bundle(chain?, private_key?)
            .with_context(|| format!("{id} has no PEM certificate and key"))?;
        let names = certificates::names(&content)
            .with_context(|| format!("{id} has an invalid certificate"))?;

        ensure!(
            names.iter().any(|name| covers(name, site.host)),
            "the certificate in {id} is for {}",
            names.join(", ")
        );

        if let Some(foreign) = site.foreign_name(&names) {
            bail!(
                "the certificate in {id} is also for {foreign}, which is outside the namespace's \
                 `policy.domains`"
            );
        }

        // The digest covers the secret, so a new certificate changes the file's name and with it
        // the section. The `0-` sorts the name before the Caddyfile's, so that the agent writes the
        // certificate before the Caddyfile that refers to it.
        let name = format!("0-{:016x}.pem", site.inputs_digest());
        let text = site.render(&format!("{ROUTES_DIR}/{name}"));
        Ok(Section { text, pem: Some((name, content)) })
    }

    /// Records the status of each host whose section Caddy has loaded or refused.
    ///
    /// The status is stored with the ingress's namespace. `errors` has the refused sections.
    async fn record_status(&self, errors: &Errors) -> Result<()> {
        let state = &self.cluster.handle().view(State::clone);
        let Some(caddy) = Caddy::find(state, &self.agents) else { return Ok(()) };
        let Some(ingress_namespace) = state.namespace(ingress::NAMESPACE) else { return Ok(()) };

        let stored = self.stored_routes(state)?;
        let sites = Site::all(state).collect::<Vec<_>>();
        let hosts = sites.iter().filter(|site| site.tls() != TlsMode::None).map(|site| site.host);
        let Some(mut served_certificates) =
            caddy.served_certificates(&stored.file.status_path(), hosts).await?
        else {
            // Caddy hasn't loaded the stored Caddyfile yet.
            return Ok(());
        };

        // Caddy's log tells how its orders of certificates have gone, and so why one is missing.
        let orders = certificates::orders(&caddy.log().await?);

        // `None` removes the status of a host that no longer exists.
        let mut status_changes: BTreeMap<_, _> =
            ingress_namespace.status.keys().map(|host| (host.clone(), None)).collect();
        status_changes.remove(caddyfile::OPTIONS);
        for site in &sites {
            status_changes.remove(site.host);
        }

        let mut warning = None;
        for site in &sites {
            let old = site.status().cloned().unwrap_or_default();
            let certificate = served_certificates.remove(site.host);
            let new = HostStatus {
                inputs: site.inputs_digest(),
                error: errors.get(&site.section()).cloned(),
                certificate_error: certificate_error(site, &old, certificate.as_ref(), &orders),
                certificate,
            };
            // A host whose current section is neither stored nor refused yet keeps its old status.
            let is_loaded_or_refused =
                new.error.is_some() || self.has_current_section(state, site, &stored);
            if !is_loaded_or_refused || new == old {
                continue;
            }

            // An update has only one event, so the last host with a new problem wins.
            if let Some(message) = new_problem(site, &old, &new) {
                warning = Some(message);
            }
            status_changes.insert(site.host.into(), Some(StatusEntry::Host(new)));
        }

        if status_changes.is_empty() {
            return Ok(());
        }

        self.store_status(ingress_namespace, status_changes, warning).await
    }

    /// Changes entries of the status of the ingress's namespace, with an event for the `warning`.
    async fn store_status(
        &self,
        ingress_namespace: &StoredObject,
        entries: BTreeMap<String, Option<StatusEntry>>,
        warning: Option<String>,
    ) -> Result<()> {
        let event = warning.map(|message| (EventLevel::Warning, "IngressFailed".into(), message));
        let update = StatusUpdate {
            key: ingress_namespace.definition.key(),
            created_ms: ingress_namespace.created_ms,
            entries,
            event,
        };
        Ok(self.cluster.propose_as_leader(Op::RecordStatus(update.into())).await.map(drop)?)
    }

    /// Whether `routes` has the current version of a host's section.
    fn has_current_section(&self, state: &State, site: &Site<'_>, routes: &Routes) -> bool {
        self.render_host(state, site)
            .is_ok_and(|section| routes.file.0.get(&site.section()) == Some(&section.text))
    }

    fn open_secret(&self, state: &State, id: &SecretId) -> Result<SecretEntries> {
        let secret = state.secret(id).with_context(|| format!("{id} not found"))?;
        Ok(self.cluster.vault().open(id, &secret.values)?)
    }

    fn stored_routes(&self, state: &State) -> Result<Routes> {
        let mut pems = self.open_secret(state, &routes_id())?;
        let file = Caddyfile::parse(&String::from_utf8_lossy(
            &pems.remove(CADDYFILE_KEY).unwrap_or_default(),
        ));
        Ok(Routes { file, pems })
    }

    async fn store_routes(
        &self,
        state: &State,
        Routes { file, pems: mut entries }: Routes,
    ) -> Result<()> {
        entries.insert(CADDYFILE_KEY.into(), file.render().into());
        let values = self.cluster.vault().seal(state, &routes_id(), &entries)?;
        let (deferred, project) = Default::default();
        let write =
            SecretWrite { id: routes_id(), values, mode: PutMode::Replace, deferred, project };
        Ok(self.cluster.propose_as_leader(Op::PutSecret(write)).await.map(drop)?)
    }
}

/// Replaces one section of `routes`, if it has changed and Caddy accepts it. An error says why the
/// section is refused: it can't be rendered, doesn't fit in with the others, or is invalid.
async fn update_section(
    routes: &mut Routes,
    name: &str,
    rendered: Result<Section>,
    validator: &mut Validator,
) -> Result<()> {
    let section = rendered?;
    let Some(updated) = routes.with_section(name, &section.text, section.pem.as_ref())? else {
        return Ok(());
    };

    match validator.verdict(name, &section).await {
        Some(Verdict::Accepted) => *routes = updated,
        Some(Verdict::Refused(reason)) => bail!("{reason}"),
        // A crash may be transient, so it counts only for the options, which have a grace period.
        Some(Verdict::Crashed(reason)) if name == caddyfile::OPTIONS => bail!("{reason}"),
        Some(Verdict::Crashed(reason)) => {
            tracing::info!("failed to validate {name}: {reason}");
            validator.postponed.insert(name.to_owned());
        }
        None => {
            validator.postponed.insert(name.to_owned());
        }
    }
    Ok(())
}

/// Obtains Caddy's verdicts during one attempt to configure it.
struct Validator {
    /// `None` if Caddy isn't running, or a call to it has failed during this attempt.
    caddy: Option<Caddy>,
    /// The refusals of the previous attempt. Those that don't recur are forgotten.
    earlier_refusals: Refusals,
    refusals: Refusals,
    /// The names of the changed sections that wait for the next attempt, for lack of a verdict.
    postponed: BTreeSet<String>,
}

impl Validator {
    /// Returns Caddy's verdict on a section, or `None` if Caddy can't be asked.
    async fn verdict(&mut self, name: &str, section: &Section) -> Option<Verdict> {
        let digest = digest_of(&section.text);
        let verdict = match self.earlier_refusals.remove(&digest) {
            Some(reason) => Verdict::Refused(reason),
            None => self.ask_caddy(name, section).await?,
        };

        // The options may name a file of their config, which can change while their text doesn't.
        if let Verdict::Refused(reason) = &verdict
            && name != caddyfile::OPTIONS
        {
            self.refusals.insert(digest, reason.clone());
        }
        Some(verdict)
    }

    async fn ask_caddy(&mut self, name: &str, section: &Section) -> Option<Verdict> {
        let caddy = self.caddy.as_ref()?;
        let verdict = match &section.pem {
            Some((file, content)) => {
                let text = section.text.replace(&format!("{ROUTES_DIR}/{file}"), VALIDATED_PEM);
                caddy.validate(&text, content).await
            }
            None => caddy.validate(&section.text, &[]).await,
        };

        if let Err(error) = &verdict {
            tracing::info!("failed to validate {name}: {error:#}");
            self.caddy = None;
        }
        verdict.ok()
    }
}

/// Returns why Caddy has failed to obtain a host's certificate. `served` is the one that it
/// presents now, and `orders` has the error of each host's latest order in its log.
fn certificate_error(
    site: &Site<'_>,
    old: &HostStatus,
    served: Option<&Certificate>,
    orders: &BTreeMap<String, Option<String>>,
) -> Option<String> {
    let caddy_orders_certificate = site.tls_secret().is_none() && site.tls() != TlsMode::None;
    if !caddy_orders_certificate {
        return None;
    }

    match orders.get(site.host) {
        Some(error) => error.clone(),
        // Caddy's log has only the latest lines, so the previous error stands as long as the
        // certificate is the same.
        None if served == old.certificate.as_ref() => old.certificate_error.clone(),
        None => None,
    }
}

/// Describes a host's problem for an event, if the host had none before.
fn new_problem(site: &Site<'_>, old: &HostStatus, new: &HostStatus) -> Option<String> {
    if old.error.is_some() || old.certificate_error.is_some() {
        return None;
    }

    let problem = new.error.as_ref().or(new.certificate_error.as_ref())?;
    Some(format!("{}: {problem}", site.host))
}

/// A digest of what the configuration and the status depend on. `None` if there is nothing to do.
fn digest_of_inputs(state: &State) -> Option<u64> {
    if dray_scheduler_core::ingress::workload(state).is_none() || state.identity().is_on_hold() {
        return None;
    }

    let values = state.secret(&routes_id()).map(|secret| &secret.values);
    let fingerprints: Vec<u64> =
        values.into_iter().flatten().map(|(_, value)| value.fingerprint).collect();

    // A namespace's domains decide which certificates its hosts may present.
    let mut hosts = Vec::new();
    for site in Site::all(state) {
        let domains = state.namespace_spec(site.namespace).map(|spec| &spec.policy.domains);
        hosts.push((site.inputs_digest(), domains));
    }

    Some(digest_of(&(options_digest(state), fingerprints, hosts)))
}

fn routes_id() -> SecretId {
    SecretId { kind: SecretKind::Secret, name: ingress::ROUTES_SECRET.into() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusal_of_options_counts_only_once_it_has_lasted() {
        let mut attempt = ConfigureAttempt::default();
        let start = Instant::now();
        let later = start + OPTIONS_GRACE_PERIOD;

        assert!(!attempt.confirm_refusal(1, start));
        assert!(attempt.confirm_refusal(1, later));
        assert!(!attempt.confirm_refusal(2, later), "the options have changed");
    }

    #[tokio::test]
    async fn only_a_changed_section_waits_for_a_verdict() {
        let mut validator = Validator {
            caddy: None,
            earlier_refusals: Refusals::new(),
            refusals: Refusals::new(),
            postponed: BTreeSet::new(),
        };
        let mut routes = Routes::default();
        routes.file.0.insert(caddyfile::OPTIONS.into(), "text".into());

        for name in [caddyfile::OPTIONS, "shop/shop.test"] {
            let section = Section { text: "text".into(), pem: None };
            update_section(&mut routes, name, Ok(section), &mut validator).await.unwrap();
        }

        assert_eq!(Vec::from_iter(validator.postponed), ["shop/shop.test"]);
    }
}
