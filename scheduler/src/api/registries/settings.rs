//! A registry's settings as the entries of its `Registry` object, and what follows from them for an image. No I/O.

use dray_model::image::{DEFAULT_REGISTRY, is_host, registry_name};
use dray_model::secret::Entries;
use dray_proto::convert::Invalid;
use dray_proto::v1::{Registry, Repository};

/// The entries that hold settings. An empty setting has none.
pub(super) fn entries(registry: &Registry) -> Entries {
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

/// The settings that entries hold.
pub(super) fn of_entries(host: &str, entries: &Entries) -> Registry {
    let text =
        |key| entries.get(key).map(|value| String::from_utf8_lossy(value).into_owned()).unwrap_or_default();
    Registry {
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

/// Settings in which everything that is empty is taken from `other`.
pub(super) fn filled(own: &Registry, other: &Registry) -> Registry {
    of_entries(&own.host, &entries(other).into_iter().chain(entries(own)).collect())
}

/// Those settings of `default` that count for every registry. A password must never go to another host than its own.
pub(super) fn general(default: Registry) -> Registry {
    let Registry { host, authorities_pem, proxy, keys_pem, .. } = default;
    Registry { host, authorities_pem, proxy, keys_pem, ..Registry::default() }
}

/// Refuses settings that make no sense. The node checks certificates and keys.
pub(super) fn check(registry: &Registry) -> Result<(), Invalid> {
    if registry.host == DEFAULT_REGISTRY {
        let why = "`default` takes only a proxy, authorities and keys: name a registry for the rest";
        return if general(registry.clone()) == *registry {
            Ok(())
        } else {
            Err(Invalid::field("host", why))
        };
    }
    if !is_host(&registry.host) {
        return Err(Invalid::field(
            "host",
            "write it as in an image's name: registry.example.com, or HOST:PORT",
        ));
    }
    if !registry.mirrors.iter().all(|mirror| is_host(&mirrored(mirror, "").0)) {
        return Err(Invalid::field("mirror", "write HOST, HOST:PORT or HOST/PREFIX, without https://"));
    }
    if registry.username.is_empty() != registry.password.is_empty() {
        return Err(Invalid::field("password", "a login needs a user's name and a password"));
    }
    Ok(())
}

/// The host of a mirror, and the name that a repository has there.
pub(super) fn mirrored(mirror: &str, name: &str) -> (String, String) {
    match mirror.trim_end_matches('/').split_once('/') {
        Some((host, prefix)) => (registry_name(host), format!("{prefix}/{name}")),
        None => (registry_name(mirror), name.into()),
    }
}

/// The mirrors of a repository's registry.
pub(super) fn mirrors(repository: &Repository) -> Vec<(String, String)> {
    let mirrors = repository.registry.iter().flat_map(|registry| &registry.mirrors);
    mirrors.map(|mirror| mirrored(mirror, &repository.name)).collect()
}

/// Settings as users see them: without the password, and without the login in the proxy's URL.
pub(super) fn shown(registry: Registry) -> Registry {
    let proxy =
        registry.proxy.rsplit_once('@').map_or(registry.proxy.clone(), |(_, host)| format!("***@{host}"));
    Registry { password: String::new(), proxy, ..registry }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_password_stays_with_its_registry() {
        let full = Registry {
            host: "a.example".into(),
            username: "alice".into(),
            password: "hunter2".into(),
            authorities_pem: "authority".into(),
            plain_http: true,
            proxy: "http://bob:hunter3@proxy:3128".into(),
            mirrors: vec!["m.example/cache".into(), "n:5000".into()],
            keys_pem: "key".into(),
        };
        assert!(check(&full).is_ok() && of_entries("a.example", &entries(&full)) == full);
        assert!(check(&Registry { host: DEFAULT_REGISTRY.into(), ..full.clone() }).is_err());
        assert!(check(&Registry { mirrors: vec!["https://m.example".into()], ..full.clone() }).is_err());
        let other = filled(&Registry::default(), &general(full.clone()));
        assert_eq!(entries(&other).into_keys().collect::<Vec<_>>(), ["authorities.pem", "keys.pem", "proxy"]);
        assert!(!format!("{full:?}").contains("hunter"));
        assert!(
            entries(&shown(full)).values().all(|value| !String::from_utf8_lossy(value).contains("hunter"))
        );
        assert_eq!(mirrored("m.example/cache", "a/b"), ("m.example".into(), "cache/a/b".into()));
    }
}
