//! Looks up Docker's credentials for a registry, from a credential helper or `config.json`.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use dray_model::image::{DOCKER_HUB, registry_name};
use serde_json::Value;

/// The key under which Docker stores the credentials for Docker Hub.
const DOCKER_HUB_KEY: &str = "https://index.docker.io/v1/";

/// Returns the username and password that Docker would use for a registry.
pub(super) fn credentials(host: &str) -> Result<(String, String)> {
    let dir = match std::env::var_os("DOCKER_CONFIG") {
        Some(dir) => PathBuf::from(dir),
        None => std::env::home_dir()
            .context("failed to determine the home directory; set DOCKER_CONFIG")?
            .join(".docker"),
    };
    let file = dir.join("config.json");

    find_in_file(&file, host).with_context(|| {
        format!("failed to get the credentials for {host} from {}", file.display())
    })
}

fn find_in_file(file: &Path, host: &str) -> Result<(String, String)> {
    let config = serde_json::from_str(&dray_host::text::read(file)?)?;
    find(&config, host, run_credential_helper)
}

/// Returns the username and password for `host` from Docker's `config.json`. As in Docker, the
/// registry's own credential helper comes first, then the default helper, then the `auths` entry.
/// `run_helper` takes a helper's name and the registry's key.
fn find(
    config: &Value,
    host: &str,
    run_helper: impl Fn(&str, &str) -> Result<Value>,
) -> Result<(String, String)> {
    let key = key_in(&config["auths"], host);
    let own_helper = &config["credHelpers"][key_in(&config["credHelpers"], host)];
    let helper = own_helper.as_str().or(config["credsStore"].as_str());
    if let Some(helper) = helper.filter(|name| !name.is_empty()) {
        let response = run_helper(helper, key)?;
        let username = response_field(&response, "Username")?;
        // A helper returns this username if the secret is an identity token.
        ensure!(username != "<token>", "identity tokens are not supported; log in with --username");

        return Ok((username.into(), response_field(&response, "Secret")?.into()));
    }

    let stored = config["auths"][key]["auth"]
        .as_str()
        .context("no credentials found; run `docker login` first")?;
    let stored = String::from_utf8(BASE64_STANDARD.decode(stored)?)?;
    let (username, password) =
        stored.split_once(':').context("invalid `auth` entry: expected USER:PASSWORD")?;
    ensure!(
        !password.is_empty(),
        "the stored credentials have no password; log in with --username"
    );

    Ok((username.into(), password.into()))
}

/// Returns the key under which a section of `config.json` has `host`, or else its usual key. Other
/// tools and older versions of Docker write URLs, such as `https://ghcr.io/v2/`.
fn key_in<'k>(section: &'k Value, host: &'k str) -> &'k str {
    let usual = if host == DOCKER_HUB { DOCKER_HUB_KEY } else { host };
    let Some(entries) = section.as_object().filter(|entries| !entries.contains_key(usual)) else {
        return usual;
    };

    let names_host = |key: &&String| {
        let address = key.split_once("://").map_or(key.as_str(), |(_, address)| address);
        registry_name(address.split('/').next().unwrap_or_default()) == host
    };
    entries.keys().find(names_host).map_or(usual, String::as_str)
}

fn response_field<'r>(response: &'r Value, name: &str) -> Result<&'r str> {
    response[name]
        .as_str()
        .with_context(|| format!("the credential helper's response has no {name} field"))
}

/// Runs `docker-credential-HELPER get`, which reads the registry name from stdin and prints JSON.
fn run_credential_helper(helper: &str, key: &str) -> Result<Value> {
    let program = format!("docker-credential-{helper}");
    let mut command = Command::new(&program);
    let child = command.arg("get").stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
    let mut child = child.with_context(|| format!("failed to run {program}"))?;

    // Ignore write errors: if the helper exits early, its output is reported below.
    let _ = child.stdin.take().map(|mut input| input.write_all(key.as_bytes()));
    let output = child.wait_with_output()?;
    ensure!(
        output.status.success(),
        "{program} failed: {}",
        String::from_utf8_lossy(&output.stdout).trim()
    );
    serde_json::from_slice(&output.stdout)
        .with_context(|| format!("{program} returned invalid JSON"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn prefers_cred_helpers_then_creds_store_then_auths() {
        let login = |config: &Value, host| {
            let ask = |helper: &str, key: &str| Ok(json!({"Username": helper, "Secret": key}));
            find(config, host, ask)
                .map(|(username, password)| format!("{username} {password}"))
                .ok()
        };

        let mut config = json!({"credHelpers": {"ecr.example": "ecr"}, "auths": {DOCKER_HUB_KEY: {"auth": "YW5uOmE6Yg=="}}});
        assert_eq!(login(&config, "ecr.example").unwrap(), "ecr ecr.example");
        assert_eq!(login(&config, "docker.io").unwrap(), "ann a:b");
        assert_eq!(login(&config, "other.example"), None);
        config["credsStore"] = "pass".into();

        assert_eq!(login(&config, "docker.io").unwrap(), format!("pass {DOCKER_HUB_KEY}"));
    }

    #[test]
    fn keys_may_be_urls() {
        for (key, host, is_found) in [
            ("https://ghcr.io", "ghcr.io", true),
            ("http://host:5000/v2/", "host:5000", true),
            ("docker.io", "docker.io", true),
            ("https://ghcr.io.example", "ghcr.io", false),
            ("https://host:5000", "host", false),
        ] {
            let ask = |helper: &str, key: &str| Ok(json!({"Username": helper, "Secret": key}));
            let mut config = json!({"auths": {key: {"auth": "YW5uOmE6Yg=="}}});
            assert_eq!(find(&config, host, ask).is_ok(), is_found, "{key}");

            config["credsStore"] = "pass".into();
            assert_eq!(find(&config, host, ask).unwrap().1 == key, is_found, "{key}");
        }
    }
}
