//! Checks signatures that were made by `cosign sign --key`.
//!
//! A signature is a blob in the image's repository, in one of two formats (`specs/` in cosign's repository):
//!
//! - *Simple signing* (cosign 1 and 2, skopeo, podman): the manifest with the tag `sha256-<hex>.sig` lists documents that
//!   name the image's digest. Each signature is an annotation.
//! - *Bundles* (cosign 3): a manifest that refers to the image lists a signed envelope, whose statement names the digest.
//!
//! No transparency log is asked: the key alone decides.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use container_image::{Descriptor, Digest, Manifest};
use ring::signature::{ECDSA_P256_SHA256_ASN1, UnparsedPublicKey};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{SubjectPublicKeyInfoDer, alg_id};
use serde_json::Value;

use crate::client::Repository;
use crate::error::RegistryError;

const SIGNATURE_ANNOTATION: &str = "dev.cosignproject.cosign/signature";
const BUNDLE_TYPE: &str = "application/vnd.dev.sigstore.bundle";
const STATEMENT_TYPE: &str = "application/vnd.in-toto+json";
/// A statement with another predicate is an attestation, such as a list of vulnerabilities, and approves nothing.
const SIGNING_PREDICATE: &str = "https://sigstore.dev/cosign/sign/v1";
/// How many of the manifests that refer to an image are looked at.
const REFERRERS_MAX: usize = 100;

/// Public keys, of which one must have signed an image.
#[derive(Debug)]
pub struct Keys(Vec<UnparsedPublicKey<Vec<u8>>>);

impl Keys {
    /// Reads one or more keys as `cosign generate-key-pair` makes them.
    pub fn from_pem(pem: &str) -> Result<Keys, RegistryError> {
        // What stands before the point in the SubjectPublicKeyInfo of a P-256 key (RFC 5480).
        let prefix = [&[0x30, 0x59, 0x30, 0x13], alg_id::ECDSA_P256.as_ref(), &[0x03, 0x42, 0x00]].concat();
        let keys = SubjectPublicKeyInfoDer::pem_slice_iter(pem.as_bytes()).map(|key| {
            Some(UnparsedPublicKey::new(
                &ECDSA_P256_SHA256_ASN1,
                key.ok()?.strip_prefix(&prefix[..])?.to_vec(),
            ))
        });
        let keys = keys.collect::<Option<Vec<_>>>().filter(|keys| !keys.is_empty());
        let why = "a key for signatures must be a public key of ECDSA P-256 in PEM, such as cosign.pub";
        keys.map(Keys).ok_or_else(|| RegistryError::Settings(why.into()))
    }

    fn have_signed(&self, message: &[u8], signature_base64: &str) -> bool {
        let signature = BASE64_STANDARD.decode(signature_base64).unwrap_or_default();
        self.0.iter().any(|key| key.verify(message, &signature).is_ok())
    }

    fn approve_by_document(&self, image: &Digest, document: &[u8], signature: &str) -> bool {
        let critical = &json(document)["critical"];
        self.have_signed(document, signature)
            && critical["type"] == "cosign container image signature"
            && critical["image"]["docker-manifest-digest"] == image.to_string().as_str()
    }

    fn approve_by_bundle(&self, image: &Digest, bundle: &[u8]) -> bool {
        let envelope = &json(bundle)["dsseEnvelope"];
        let payload =
            BASE64_STANDARD.decode(envelope["payload"].as_str().unwrap_or_default()).unwrap_or_default();
        let head = format!("DSSEv1 {} {STATEMENT_TYPE} {} ", STATEMENT_TYPE.len(), payload.len());
        let (message, statement) = ([head.as_bytes(), &payload].concat(), json(&payload));
        let mut signatures = items(&envelope["signatures"]).filter_map(|signature| signature["sig"].as_str());
        signatures.any(|signature| self.have_signed(&message, signature))
            && statement["predicateType"] == SIGNING_PREDICATE
            && items(&statement["subject"]).any(|subject| subject["digest"]["sha256"] == image.hex())
    }
}

impl Repository {
    /// Fails unless one of the keys has signed one of the digests: that of an image's index, or of its manifest.
    pub async fn verify(&self, digests: &[Digest], keys: &Keys) -> Result<(), RegistryError> {
        let mut others = 0;
        for digest in digests {
            for signature in self.signatures(digest).await? {
                let content = self.document(&signature.digest).await?;
                let approved = match annotated(&signature) {
                    Some(signature) => keys.approve_by_document(digest, &content, signature),
                    None => keys.approve_by_bundle(digest, &content),
                };
                if approved {
                    return Ok(());
                }
                others += 1;
            }
        }
        Err(RegistryError::Unsigned(others))
    }

    /// The blobs that may be signatures of a manifest, the smallest first: attestations are large.
    async fn signatures(&self, digest: &Digest) -> Result<Vec<Descriptor>, RegistryError> {
        let mut names = vec![format!("sha256-{}.sig", digest.hex())];
        let referrers = self.referrers(digest).await?.and_then(|index| index.manifests).unwrap_or_default();
        names.extend(referrers.iter().take(REFERRERS_MAX).map(|referrer| referrer.digest.to_string()));
        let mut blobs = Vec::new();
        for name in names {
            blobs.extend(self.find(&name).await?.and_then(|manifest| manifest.layers).unwrap_or_default());
        }
        blobs.retain(|blob| annotated(blob).is_some() || blob.media_type.starts_with(BUNDLE_TYPE));
        blobs.sort_by_key(|blob| blob.size);
        Ok(blobs)
    }

    /// The index of the manifests that refer to one. A registry that doesn't know this request has the index under a tag.
    async fn referrers(&self, digest: &Digest) -> Result<Option<Manifest>, RegistryError> {
        match self.registry.read(self.url(&format!("referrers/{digest}"))?).await {
            Ok(index) => Ok(serde_json::from_slice(&index).ok()),
            Err(_) => self.find(&format!("sha256-{}", digest.hex())).await,
        }
    }

    async fn find(&self, tag_or_digest: &str) -> Result<Option<Manifest>, RegistryError> {
        match self.manifest(tag_or_digest).await {
            Err(RegistryError::NotFound(_)) => Ok(None),
            fetched => Ok(Some(fetched?.manifest)),
        }
    }
}

fn annotated(blob: &Descriptor) -> Option<&String> {
    blob.annotations.as_ref()?.get(SIGNATURE_ANNOTATION)
}

fn json(bytes: &[u8]) -> Value {
    serde_json::from_slice(bytes).unwrap_or_default()
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

#[cfg(test)]
mod tests {
    use super::*;

    // cosign 3.0.4 has made these keys and signatures.
    const KEY: &str = include_str!("../testdata/cosign.pub");
    const OTHER_KEY: &str = include_str!("../testdata/other.pub");
    const BUNDLE: &[u8] = include_bytes!("../testdata/bundle.json");
    const DOCUMENT: &[u8] = include_bytes!("../testdata/simple.json");
    const SIGNATURE: &str =
        "MEUCIA/oD4mOu69+r4Eun5JaPk51ngNFA/zKQwsfMetv2BiXAiEAyughJjon3J+dxevYkvo8/wI3o8A3q5VAh3O1ZTh3cYI=";
    const IMAGE: &str = "sha256:b72966823904cd17daa7d0eeccaa548dca089a27d46dae0b7a62f7aea02258bf";

    #[test]
    fn a_signature_counts_only_for_its_key_and_its_image() {
        let (image, other_image) = (IMAGE.parse().unwrap(), Digest::of(b"other"));
        let both = [OTHER_KEY, KEY].concat();
        for (pem, image, approved) in [
            (KEY, &image, true),
            (&both, &image, true),
            (OTHER_KEY, &image, false),
            (KEY, &other_image, false),
        ] {
            let keys = Keys::from_pem(pem).unwrap();
            assert_eq!(keys.approve_by_document(image, DOCUMENT, SIGNATURE), approved);
            assert_eq!(keys.approve_by_bundle(image, BUNDLE), approved);
        }
        assert!(Keys::from_pem("no key").is_err());
    }
}
