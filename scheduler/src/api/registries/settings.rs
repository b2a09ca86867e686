//! Converts container registry settings to and from the key-value entries of a secret of kind
//! `Registry`, validates them, and resolves mirrors. No I/O.

use dray_model::image::{DEFAULT_REGISTRY, is_host, registry_name};
use dray_model::secret::SecretEntries;
use dray_proto::convert::ValidationError;
use dray_proto::internal::Repository;
use dray_proto::v1::RegistrySettings;

/// Encodes container registry settings as a secret's key-value entries, omitting empty settings.
pub(super) fn entries(registry: &RegistrySettings) -> SecretEntries {
    let mirrors = registry.mirrors.join(" ");
    let all = [
        ("username", registry.username.as_str()),
        ("password", &registry.password),
        ("authorities.pem", &registry.authorities_pem),
        ("plain-http", if registry.plain_http { "true" } else { "" }),
        ("proxy", &registry.proxy),
        ("mirrors", &mirrors),
        ("keys.pem", &registry.keys_pem),
    ];

    all.into_iter()
        .filter(|(_, value)| !value.is_empty())
        .map(|(key, value)| (key.into(), value.into()))
        .collect()
}

/// Decodes container registry settings from a secret's key-value entries.
pub(super) fn from_entries(host: &str, entries: &SecretEntries) -> RegistrySettings {
    let text = |key| entry_text(entries, key);

    RegistrySettings {
        host: host.into(),
        username: text("username"),
        password: text("password"),
        authorities_pem: text("authorities.pem"),
        plain_http: text("plain-http") == "true",
        proxy: text("proxy"),
        mirrors: text("mirrors").split_whitespace().map(String::from).collect(),
        keys_pem: text("keys.pem"),
    }
}

fn entry_text(entries: &SecretEntries, key: &str) -> String {
    let value = entries.get(key).map(Vec::as_slice).unwrap_or_default();
    String::from_utf8_lossy(value).into_owned()
}

/// Returns `own` with every empty setting filled in from `other`.
pub(super) fn with_fallback(own: &RegistrySettings, other: &RegistrySettings) -> RegistrySettings {
    from_entries(&own.host, &entries(other).into_iter().chain(entries(own)).collect())
}

/// Returns those settings of the pseudo-registry `default` that apply to every container registry.
/// Excludes credentials, which must never be sent to another host.
pub(super) fn shared_defaults(default: RegistrySettings) -> RegistrySettings {
    let RegistrySettings { host, authorities_pem, proxy, keys_pem, .. } = default;
    RegistrySettings { host, authorities_pem, proxy, keys_pem, ..RegistrySettings::default() }
}

/// Validates container registry settings. Certificates and keys are validated later, by the node
/// that contacts the registry.
pub(super) fn validate(registry: &RegistrySettings) -> Result<(), ValidationError> {
    let reject = |field, problem| Err(ValidationError::field(field, problem));
    if registry.host == DEFAULT_REGISTRY {
        let has_only_shared_settings = shared_defaults(registry.clone()) == *registry;
        if has_only_shared_settings {
            return Ok(());
        }

        return reject(
            "host",
            "`default` supports only a proxy, CA certificates and keys; specify a registry for \
             other settings",
        );
    }

    if !is_host(&registry.host) {
        return reject(
            "host",
            "must be a registry host as in an image name: registry.example.com or HOST:PORT",
        );
    }

    for mirror in &registry.mirrors {
        let (host, _prefix) = split_mirror(mirror);
        if !is_host(&host) {
            return reject("mirror", "must be HOST, HOST:PORT or HOST/PREFIX, without https://");
        }
    }

    if registry.username.is_empty() != registry.password.is_empty() {
        return reject("password", "login requires both a username and a password");
    }

    Ok(())
}

/// Returns a registry mirror's host, and the name of repository `name` on that mirror.
pub(super) fn mirrored(mirror: &str, name: &str) -> (String, String) {
    match split_mirror(mirror) {
        (host, Some(prefix)) => (host, format!("{prefix}/{name}")),
        (host, None) => (host, name.into()),
    }
}

/// Splits a mirror, `HOST` or `HOST/PREFIX`, into its host and its prefix.
fn split_mirror(mirror: &str) -> (String, Option<&str>) {
    match mirror.trim_end_matches('/').split_once('/') {
        Some((host, prefix)) => (registry_name(host), Some(prefix)),
        None => (registry_name(mirror), None),
    }
}

/// Returns the host and repository name for each mirror of a repository's registry.
pub(in crate::api) fn mirrors(repository: &Repository) -> Vec<(String, String)> {
    let mirrors = repository.registry.iter().flat_map(|registry| &registry.mirrors);
    mirrors.map(|mirror| mirrored(mirror, &repository.name)).collect()
}

/// Removes the password and masks the credentials in the proxy URL, for display to users.
pub(super) fn redacted(registry: RegistrySettings) -> RegistrySettings {
    let proxy = registry
        .proxy
        .rsplit_once('@')
        .map_or(registry.proxy.clone(), |(_, host)| format!("***@{host}"));
    RegistrySettings { password: String::new(), proxy, ..registry }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_do_not_leak() {
        let full = RegistrySettings {
            host: "a.example".into(),
            username: "alice".into(),
            password: "hunter2".into(),
            authorities_pem: "authority".into(),
            plain_http: true,
            proxy: "http://bob:hunter3@proxy:3128".into(),
            mirrors: vec!["m.example/cache".into(), "n:5000".into()],
            keys_pem: "key".into(),
        };
        assert!(validate(&full).is_ok() && from_entries("a.example", &entries(&full)) == full);
        assert!(
            validate(&RegistrySettings { host: DEFAULT_REGISTRY.into(), ..full.clone() }).is_err()
        );
        assert!(
            validate(&RegistrySettings {
                mirrors: vec!["https://m.example".into()],
                ..full.clone()
            })
            .is_err()
        );

        let other = with_fallback(&RegistrySettings::default(), &shared_defaults(full.clone()));
        assert_eq!(
            entries(&other).into_keys().collect::<Vec<_>>(),
            ["authorities.pem", "keys.pem", "proxy"]
        );
        assert!(!format!("{full:?}").contains("hunter"));

        assert!(
            entries(&redacted(full))
                .values()
                .all(|value| !String::from_utf8_lossy(value).contains("hunter"))
        );

        assert_eq!(mirrored("m.example/cache", "a/b"), ("m.example".into(), "cache/a/b".into()));
    }
}
