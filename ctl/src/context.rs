//! Named connections to clusters, saved in `~/.config/dray/config.yaml`.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use dray_host::file::replace_file;
use serde::{Deserialize, Serialize};

use crate::connection::{Connection, Token, parse_namespace, variable};
use crate::output::yaml;

/// Name of the built-in connection context, which selects whichever cluster runs on this machine.
pub(crate) const DEFAULT: &str = "default";

/// The configuration file of `clusterctl`.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub(crate) struct ClientConfig {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) current_context: Option<String>,
    pub(crate) contexts: BTreeMap<String, ClusterContext>,
}

/// How to reach one cluster: by addresses with certificates or with a token, or by a Unix socket.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub(crate) struct ClusterContext {
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) servers: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) cert_dir: Option<PathBuf>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) socket: Option<PathBuf>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) namespace: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) token: Option<Token>,
    /// The certificate of the cluster's CA, as PEM.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) ca: Option<String>,
}

/// Fills in unset connection flags from the environment or the selected context.
pub(crate) fn resolve(flags: Connection) -> Result<Connection> {
    resolve_with(flags, &variable, ClientConfig::load)
}

/// Fills in each connection setting that no flag gives.
///
/// The environment overrides the current context, so a script that specifies a cluster never
/// reaches the one that the user last switched to. But a context that `--context` names overrides
/// the environment.
pub(crate) fn resolve_with(
    mut connection: Connection,
    env_var: &dyn Fn(&str) -> Option<String>,
    load_config: impl FnOnce() -> Result<ClientConfig>,
) -> Result<Connection> {
    // An address from the environment comes first, because it decides which context applies.
    if connection.context.is_none() && !connection.has_address() {
        if let Some(socket) = env_var("DRAY_SOCKET") {
            connection.socket = Some(socket.into());
        } else if let Some(servers) = env_var("DRAY_SERVER") {
            connection.server = servers.split(',').map(|server| server.trim().into()).collect();
        }
    }

    let context = selected_context(&connection, env_var, load_config)?;

    // Choose the token first: `choose_token` must see whether the user gave `--cert-dir`, and the
    // next line overwrites that field.
    connection.token = choose_token(&connection, &context, env_var);
    connection.cert_dir = choose_cert_dir(&connection, &context, env_var);
    connection.saved_ca = context.ca;

    if !connection.has_address() {
        connection.server = context.servers;
        connection.socket = context.socket;
    }

    let namespace = by_precedence(&connection, context.namespace, env_var("DRAY_NAMESPACE"));
    connection.default_namespace = namespace.as_deref().map(parse_namespace).transpose()?;

    Ok(connection)
}

/// Chooses the bearer token. Certificates on the command line may be for another cluster than the
/// context's token, which is then not sent.
fn choose_token(
    flags: &Connection,
    context: &ClusterContext,
    env_var: &dyn Fn(&str) -> Option<String>,
) -> Option<Token> {
    if flags.cert.is_some() {
        return None;
    }

    let from_context = if flags.cert_dir.is_none() { context.token.clone() } else { None };
    if flags.context.is_some() {
        return from_context;
    }

    // Unlike `--cert`, `--cert-dir` allows this token: the directory may have only `ca.pem`.
    env_var("DRAY_TOKEN").map(Token).or(from_context)
}

/// Chooses the certificate directory: that of `--cert-dir`, of the context or of `DRAY_CERT_DIR`.
fn choose_cert_dir(
    flags: &Connection,
    context: &ClusterContext,
    env_var: &dyn Fn(&str) -> Option<String>,
) -> Option<PathBuf> {
    // A Unix socket uses no certificates.
    let from_context = if flags.socket.is_none() { context.cert_dir.clone() } else { None };

    // `DRAY_CERT_DIR` applies only to TLS connections whose CA isn't in the context. A connection
    // uses TLS if it goes to servers instead of a socket, and the flags' address overrides the
    // context's.
    let uses_tls = if flags.has_address() {
        flags.socket.is_none()
    } else {
        context.socket.is_none() && !context.servers.is_empty()
    };
    let from_env = if uses_tls && context.ca.is_none() {
        env_var("DRAY_CERT_DIR").map(PathBuf::from)
    } else {
        None
    };

    flags.cert_dir.clone().or(by_precedence(flags, from_context, from_env))
}

/// Chooses between two sources of a setting. The context wins only if `--context` has named it.
fn by_precedence<T>(flags: &Connection, from_context: Option<T>, from_env: Option<T>) -> Option<T> {
    if flags.context.is_some() { from_context.or(from_env) } else { from_env.or(from_context) }
}

/// Returns the context that applies, or an empty one if an address or `DRAY_LOCAL_DIR` selects the
/// cluster instead. Flags take precedence over the environment, and both over the current context.
fn selected_context(
    flags: &Connection,
    env_var: &dyn Fn(&str) -> Option<String>,
    load: impl FnOnce() -> Result<ClientConfig>,
) -> Result<ClusterContext> {
    if let Some(name) = &flags.context {
        return load()?.get(name);
    }
    if flags.has_address() {
        return Ok(ClusterContext::default());
    }

    if let Some(name) = env_var("DRAY_CONTEXT") {
        return load()?.get(&name);
    }
    // This variable selects a local cluster, which needs no context.
    if env_var("DRAY_LOCAL_DIR").is_some() {
        return Ok(ClusterContext::default());
    }

    let config = load()?;
    config.get(config.current())
}

impl ClusterContext {
    /// Whether `new` is for the same cluster. A rotation changes the CA, but not the addresses.
    pub(crate) fn is_renewed_by(&self, new: &ClusterContext) -> bool {
        let has_servers =
            !new.servers.is_empty() && new.servers.iter().all(|one| self.servers.contains(one));
        self.ca.is_some() && (self.ca == new.ca || has_servers)
    }
}

impl ClientConfig {
    /// Returns a file with one user's context, for `context import`.
    pub(crate) fn of(user: &str, context: ClusterContext) -> ClientConfig {
        let name = format!("{user}@dray");
        ClientConfig { current_context: Some(name.clone()), contexts: [(name, context)].into() }
    }

    /// Reads the `clusterctl` configuration file. A missing file is an empty configuration.
    pub(crate) fn load() -> Result<ClientConfig> {
        let Some(path) = path() else { return Ok(ClientConfig::default()) };
        let config = match std::fs::read_to_string(&path) {
            Ok(text) => ClientConfig::parse(&text),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(ClientConfig::default()),
            Err(error) => Err(error.into()),
        };
        config.with_context(|| format!("failed to read {}", path.display()))
    }

    /// An error doesn't quote the text, which has tokens.
    pub(crate) fn parse(text: &str) -> Result<ClientConfig> {
        serde_saphyr::from_str(text).map_err(|error| anyhow::anyhow!("{}", error.without_snippet()))
    }

    /// Writes the `clusterctl` configuration file atomically, for its owner only.
    pub(crate) fn save(&self) -> Result<()> {
        let path =
            path().context("cannot locate the configuration file; set HOME or DRAY_CONFIG")?;
        let path = std::path::absolute(path)?;
        self.write(&path).with_context(|| format!("failed to write {}", path.display()))
    }

    fn write(&self, path: &Path) -> Result<()> {
        std::fs::create_dir_all(path.parent().context("not a file")?)?;
        replace_file(path, yaml(self)?.as_bytes())?;
        Ok(())
    }

    pub(crate) fn current(&self) -> &str {
        self.current_context.as_deref().unwrap_or(DEFAULT)
    }

    pub(crate) fn get(&self, name: &str) -> Result<ClusterContext> {
        let found = if name == DEFAULT {
            Some(ClusterContext::default())
        } else {
            self.contexts.get(name).cloned()
        };
        found.with_context(|| {
            format!("context {name:?} not found; `clusterctl context list` shows the contexts")
        })
    }
}

/// Returns where the copy of a cluster's key is kept: next to the configuration file.
pub(crate) fn key_path(cluster_id: &str) -> Result<PathBuf> {
    let config = path().context("cannot locate the configuration file; set HOME or DRAY_CONFIG")?;
    Ok(config.with_file_name(format!("cluster-{cluster_id}.key")))
}

fn path() -> Option<PathBuf> {
    if let Some(path) = variable("DRAY_CONFIG") {
        return Some(path.into());
    }

    let config_home = match variable("XDG_CONFIG_HOME") {
        Some(dir) => dir,
        None => variable("HOME")? + "/.config",
    };
    Some(PathBuf::from(config_home + "/dray/config.yaml"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_win_over_variables_and_variables_over_the_current_context() {
        let file = "{currentContext: prod, contexts: {prod: {servers: [p], certDir: /p}, test: \
                    {servers: [t]}}}";
        let named = |name: &str| Connection { context: Some(name.into()), ..Default::default() };
        let server = Connection { server: vec!["flag".into()], ..Default::default() };
        for (flags, (name, value), expected) in [
            (Connection::default(), ("", ""), Some("p")),
            (Connection::default(), ("DRAY_CONTEXT", "test"), Some("t")),
            (Connection::default(), ("DRAY_LOCAL_DIR", "/l"), Some("")),
            (Connection::default(), ("DRAY_SERVER", "s"), Some("s")),
            (named("test"), ("DRAY_SERVER", "s"), Some("t")),
            (named(DEFAULT), ("", ""), Some("")),
            (named("typo"), ("", ""), None),
            (server, ("DRAY_CONTEXT", "test"), Some("flag")),
        ] {
            let variable = |asked: &str| (asked == name).then(|| value.to_owned());
            let resolved = resolve_with(flags, &variable, || Ok(serde_saphyr::from_str(file)?));
            assert_eq!(
                resolved.ok().map(|flags| flags.server.concat()).as_deref(),
                expected,
                "{name}"
            );
        }
    }

    #[test]
    fn namespace_comes_from_the_flag_the_variable_or_the_context() {
        let file = "{currentContext: prod, contexts: {prod: {socket: /p, namespace: saved}}}";
        for (flag, context, env, expected) in [
            (None, None, None, Some("saved")),
            (None, None, Some("env"), Some("env")),
            (None, Some("prod"), Some("env"), Some("saved")),
            (None, Some(DEFAULT), None, Some("default")),
            (Some("flag"), Some("prod"), Some("env"), Some("flag")),
            (None, None, Some("a,b"), None),
        ] {
            let namespace = flag.map(String::from);
            let context = context.map(String::from);
            let flags = Connection { namespace, context, ..Default::default() };
            let variable =
                |name: &str| if name == "DRAY_NAMESPACE" { env.map(String::from) } else { None };
            let resolved =
                resolve_with(flags, &variable, || Ok(serde_saphyr::from_str(file)?)).ok();
            assert_eq!(resolved.as_ref().map(Connection::namespace), expected);
        }
    }

    #[test]
    fn token_variable_is_never_sent_to_a_named_context() {
        let file = "{currentContext: prod, contexts: {prod: {servers: [p], token: saved}, test: \
                    {servers: [t]}}}";
        for (context, env, expected) in [
            (None, None, Some("saved")),
            (None, Some("env"), Some("env")),
            (Some("prod"), Some("env"), Some("saved")),
            (Some("test"), Some("env"), None),
        ] {
            let flags = Connection { context: context.map(String::from), ..Default::default() };
            let variable =
                |name: &str| if name == "DRAY_TOKEN" { env.map(String::from) } else { None };
            let resolved =
                resolve_with(flags, &variable, || Ok(serde_saphyr::from_str(file)?)).unwrap();
            assert_eq!(resolved.token.map(|token| token.0).as_deref(), expected);
        }
    }

    #[test]
    fn token_is_not_combined_with_certificates_of_another_origin() {
        let file =
            "{currentContext: prod, contexts: {prod: {servers: [p], token: saved, ca: pem}}}";
        let variable =
            |name: &str| ["DRAY_TOKEN", "DRAY_CERT_DIR"].contains(&name).then(|| "env".to_owned());
        let resolve =
            |flags| resolve_with(flags, &variable, || Ok(serde_saphyr::from_str(file)?)).unwrap();
        assert_eq!(
            resolve(Connection { cert: Some("/c".into()), ..Default::default() }).token,
            None
        );
        assert_eq!(resolve(Connection::default()).cert_dir, None);
    }

    #[test]
    fn cert_dir_variable_wins_over_the_current_context_but_not_over_a_named_one() {
        let file = "{currentContext: prod, contexts: {prod: {servers: [p], certDir: /p}, test: \
                    {servers: [t]}}}";
        let variable = |name: &str| (name == "DRAY_CERT_DIR").then(|| "/e".to_owned());
        for (context, expected) in [
            (None, Some("/e")),
            (Some("prod"), Some("/p")),
            (Some("test"), Some("/e")),
            (Some(DEFAULT), None),
        ] {
            let flags = Connection { context: context.map(String::from), ..Default::default() };
            let resolved =
                resolve_with(flags, &variable, || Ok(serde_saphyr::from_str(file)?)).unwrap();
            assert_eq!(resolved.cert_dir, expected.map(PathBuf::from), "{context:?}");
        }
    }
}
