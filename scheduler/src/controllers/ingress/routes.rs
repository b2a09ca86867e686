//! The content of the secret that configures the ingress, and the limits on its size.
//!
//! The secret has a Caddyfile and certificate files. The Caddyfile consists of named *sections*. A
//! host's routes are in the section `NAMESPACE/HOST`.

use anyhow::{Result, bail, ensure};
use dray_model::ingress::overlap;
use dray_model::namespace;
use dray_model::secret::SecretEntries;
use dray_model::validate::SECRET_BYTES_MAX;
use dray_scheduler_core::State;
use dray_scheduler_core::ingress::caddyfile::{self, Caddyfile};

use super::certificates;

/// What the sections and certificates may take of the routes secret. The rest is a margin for what
/// surrounds them.
const BYTES_MAX: usize = SECRET_BYTES_MAX - (16 << 10);
/// What one namespace other than `default` may take. Well under half of [`BYTES_MAX`], so that two
/// namespaces can't fill the ingress.
const NAMESPACE_BYTES_MAX: usize = 192 << 10;
/// What one host may take. Its section is validated as one argument of a command. Linux allows
/// 128 KiB for that (`MAX_ARG_STRLEN`).
const SECTION_BYTES_MAX: usize = 64 << 10;
/// What a certificate's file counts for besides its content. An estimate of its name, so that empty
/// files aren't free.
const PEM_OVERHEAD_BYTES: usize = 64;

/// The name and the content of a file with a certificate chain and its key.
pub(super) type Pem = (String, Vec<u8>);

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Routes {
    pub(super) file: Caddyfile,
    /// The certificates and keys from users' secrets, by file name.
    pub(super) pems: SecretEntries,
}

impl Routes {
    /// Copies a section from `old`, if it has a usable one.
    pub(super) fn copy_section(&mut self, state: &State, old: &Routes, name: &str) {
        let Some(text) =
            old.file.0.get(name).filter(|text| caddyfile::has_its_backends(state, text))
        else {
            return;
        };
        self.pems.extend(old.pem_of(text).map(|(file, content)| (file.clone(), content.clone())));
        self.file.0.insert(name.into(), text.clone());
    }

    /// Returns the routes with a section added or replaced, or `None` if they have it already.
    ///
    /// A host's section is named `NAMESPACE/HOST`. Fails if a size limit would be exceeded, or if a
    /// certificate of one namespace would be presented for a host of another.
    pub(super) fn with_section(
        &self,
        name: &str,
        text: &str,
        pem: Option<&Pem>,
    ) -> Result<Option<Routes>> {
        if self.file.0.get(name).is_some_and(|old| old == text) {
            return Ok(None);
        }

        let bytes = text.len() + pem.map_or(0, |(_, content)| content.len());
        ensure!(
            bytes <= SECTION_BYTES_MAX,
            "a host's routes and certificate may take {} KiB",
            SECTION_BYTES_MAX >> 10
        );

        let mut next = self.clone();
        next.file.0.insert(name.into(), text.into());
        next.pems.extend(pem.cloned());
        // Drop the certificates that no section refers to anymore.
        next.pems.retain(|file, _| next.file.0.values().any(|text| text.contains(file)));

        next.check_size_limits(name)?;
        next.check_no_foreign_certificate(name)?;
        Ok(Some(next))
    }

    /// Checks the size of all routes, and of those in the namespace of the section `name`.
    fn check_size_limits(&self, name: &str) -> Result<()> {
        let bytes = self.file.render().len()
            + self.pems.values().map(|content| content.len() + PEM_OVERHEAD_BYTES).sum::<usize>();
        ensure!(
            bytes <= BYTES_MAX,
            "the ingress is full: its routes and certificates may take {} KiB",
            BYTES_MAX >> 10
        );

        // Each namespace other than `default` also has a limit of its own, so that it can't take
        // all of the space.
        if let Some((owner, _)) = name.split_once('/')
            && owner != namespace::DEFAULT
        {
            ensure!(
                self.bytes_of(owner) <= NAMESPACE_BYTES_MAX,
                "a namespace's routes and certificates may take {} KiB",
                NAMESPACE_BYTES_MAX >> 10
            );
        }

        Ok(())
    }

    /// Checks that the certificate of the section `name` covers no other namespace's host, and the
    /// other way round.
    fn check_no_foreign_certificate(&self, name: &str) -> Result<()> {
        for other in self.file.0.keys() {
            if let Some(host) = self.shadowed(name, other) {
                bail!("the certificate is also for {host}, which belongs to another namespace");
            }
            if self.shadowed(other, name).is_some() {
                bail!("another namespace's certificate is also for this host; use `tlsSecret`");
            }
        }

        Ok(())
    }

    /// Returns the host of the section `victim` if Caddy would present another namespace's
    /// certificate for it, that of the section `owner`, instead of obtaining its own.
    fn shadowed<'a>(&self, owner: &str, victim: &'a str) -> Option<&'a str> {
        let (namespace, _) = owner.split_once('/')?;
        let (other, host) = victim.split_once('/')?;
        let text = self
            .file
            .0
            .get(victim)
            .filter(|text| namespace != other && text.starts_with("https://"))?;
        if self.pem_of(text).is_some() {
            return None;
        }

        let (_, content) = self.pem_of(self.file.0.get(owner)?)?;
        certificates::names(content)?.iter().any(|name| overlap(name, host)).then_some(host)
    }

    fn bytes_of(&self, namespace: &str) -> usize {
        let own = self.file.0.iter().filter(|(name, _)| name.split('/').next() == Some(namespace));
        own.map(|(_, text)| text.len() + self.pem_of(text).map_or(0, |(_, content)| content.len()))
            .sum()
    }

    fn pem_of(&self, section: &str) -> Option<(&String, &Vec<u8>)> {
        self.pems.iter().find(|(file, _)| section.contains(*file))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pem(names: &[&str]) -> Vec<u8> {
        let made = rcgen::generate_simple_self_signed(
            names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>(),
        )
        .unwrap();

        certificates::bundle(
            made.cert.pem().as_bytes(),
            made.signing_key.serialize_pem().as_bytes(),
        )
        .unwrap()
    }

    #[test]
    fn no_host_gets_a_foreign_certificate_whichever_comes_first() {
        let evil = (
            "evil/evil.test",
            "https://evil.test 0-1.pem",
            Some(("0-1.pem".to_owned(), pem(&["evil.test", "*.shop.test"]))),
        );

        let shop = ("shop/www.shop.test", "https://www.shop.test", None);
        for (first, second) in [(&evil, &shop), (&shop, &evil)] {
            let routes = Routes::default()
                .with_section(first.0, first.1, first.2.as_ref())
                .unwrap()
                .unwrap();
            let refusal =
                routes.with_section(second.0, second.1, second.2.as_ref()).unwrap_err().to_string();
            assert!(refusal.contains("another namespace"), "{refusal}");
        }

        assert_eq!(certificates::names(&pem(&["evil.test", "*.*.test"])), None);
        assert!(
            Routes::default()
                .with_section("evil/evil.test", &"x".repeat(SECTION_BYTES_MAX + 1), None)
                .is_err()
        );
    }

    /// Go skips a block whose end has another label.
    #[test]
    fn caddy_reads_the_certificate_that_was_checked() {
        let decoy =
            String::from_utf8(pem(&["evil.test"])).unwrap().replace("END CERTIFICATE", "END FOO");
        let both = [decoy.into_bytes(), pem(&["shop.test"])].concat();
        assert_eq!(certificates::bundle(&both, &both), None);
    }
}
