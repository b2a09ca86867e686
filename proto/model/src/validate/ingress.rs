//! Validates ingress routes. Everything but `directives` is pasted into a Caddyfile unquoted, so it
//! must be free of the Caddyfile's syntax.

use super::Violations;
use crate::ids::is_label;
use crate::ingress::{IngressRoute, TlsMode};
use crate::spec::WorkloadSpec;

/// All routes share one secret of limited size. An ordinary workload has far fewer.
const ROUTES_MAX: usize = 32;
/// The longest DNS name (RFC 1035).
const TEXT_BYTES_MAX: usize = 253;
/// An eighth of what one host's section may take (`SECTION_BYTES_MAX`), so that several routes fit.
const DIRECTIVES_BYTES_MAX: usize = 8 << 10;

pub(super) fn check_ingress(found: &mut Violations<'_>, spec: &WorkloadSpec) {
    found.check(
        spec.ingress.len() <= ROUTES_MAX,
        "ingress",
        format_args!("has more than {ROUTES_MAX} routes"),
    );

    found.check(
        spec.ingress.is_empty() || !spec.kind.is_job(),
        "ingress",
        "is only for services and daemons",
    );
    for (i, route) in spec.ingress.iter().enumerate().take(ROUTES_MAX) {
        check_route(&mut found.within(format_args!("ingress[{i}]")), route);
    }
}

fn check_route(found: &mut Violations<'_>, route: &IngressRoute) {
    let IngressRoute { path, tls, tls_secret, directives, .. } = route;
    check_host(found, route);

    let is_path = path.starts_with('/')
        && is_safe_unquoted(path, "")
        && !path.contains("//")
        && !path.contains("/..");
    found.check(
        is_path,
        "path",
        format_args!("invalid path {path:?}: write a prefix such as /api, without wildcards"),
    );

    check_destination(found, route);

    if let Some(secret) = tls_secret {
        found.check(
            is_label(secret),
            "tlsSecret",
            "must be the name of a secret in the same namespace, without a dot",
        );
        found.check(*tls == TlsMode::Auto, "tlsSecret", "can't be combined with `tls`");
    }

    let is_text = directives.len() <= DIRECTIVES_BYTES_MAX && !directives.contains('\0');
    found.check(
        is_text,
        "directives",
        format_args!("must be text of at most {} KiB", DIRECTIVES_BYTES_MAX >> 10),
    );
}

/// Checks that a route's host is a DNS name, or a wildcard for which it can get a certificate.
fn check_host(found: &mut Violations<'_>, route: &IngressRoute) {
    let IngressRoute { host, tls, tls_secret, .. } = route;
    let domain = host.strip_prefix("*.").unwrap_or(host);
    let is_wildcard = domain != host;
    // A wildcard needs at least two labels after it, so `*.com` is refused.
    let is_name = domain.split('.').all(is_label) && (domain.contains('.') || !is_wildcard);
    let is_address = domain.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.');
    let problem = format_args!(
        "invalid host {host:?}: write a name such as shop.example.com or *.example.com, in lower \
         case, without scheme or port"
    );
    found.check(is_name && !is_address && host.len() <= TEXT_BYTES_MAX, "host", problem);

    // A public certificate for a wildcard would need ACME's DNS challenge.
    let needs_dns = is_wildcard
        && *tls == TlsMode::Auto
        && tls_secret.is_none()
        && !host.ends_with(".localhost");
    found.check(
        !needs_dns,
        "host",
        "ACME can't prove a wildcard over HTTP; set `tlsSecret`, or `tls: internal`",
    );
}

/// Checks that a route either forwards to a port or redirects to a URL.
fn check_destination(found: &mut Violations<'_>, route: &IngressRoute) {
    let IngressRoute { port, redirect, .. } = route;
    match (port, redirect) {
        (Some(port), None) => found.check(*port > 0, "port", "must be between 1 and 65535"),
        (None, Some(url)) => {
            let is_url = ["https://", "http://"].iter().any(|scheme| url.starts_with(scheme))
                && is_safe_unquoted(url, ":%");
            found.check(
                is_url,
                "redirect",
                format_args!(
                    "invalid URL {url:?}: write one such as https://example.com, without a query"
                ),
            );
        }
        (None, None) => found.add("port", "is required, unless the route has `redirect`"),
        (Some(_), Some(_)) => found.add("redirect", "can't be combined with `port`"),
    }
}

/// Returns whether `text` is short enough, and free of the Caddyfile's syntax: it has only letters,
/// digits, `/._~-` and `extra_chars`.
fn is_safe_unquoted(text: &str, extra_chars: &str) -> bool {
    text.len() <= TEXT_BYTES_MAX
        && text
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "/._~-".contains(c) || extra_chars.contains(c))
}
