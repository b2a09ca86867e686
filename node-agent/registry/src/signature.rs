//! Verifies image signatures created by `cosign sign --key`.
//!
//! A signature is a blob in the image's repository, in one of two formats (`specs/` in cosign's
//! repository):
//!
//! - *Simple signing* (cosign 1 and 2, skopeo, podman): the manifest tagged `sha256-<hex>.sig`
//!   lists payloads that contain the image's digest. Each signature is stored in an annotation.
//! - *Bundles* (cosign 3): a referrer of the image lists a signed DSSE envelope, whose statement
//!   contains the digest.
//!
//! No transparency log is consulted; verification relies on the key alone.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use dray_image::{Descriptor, Digest, ManifestOrIndex};
use ring::signature::{ECDSA_P256_SHA256_ASN1, UnparsedPublicKey};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{SubjectPublicKeyInfoDer, alg_id};
use serde_json::Value;

use crate::client::Repository;
use crate::error::RegistryError;

const SIGNATURE_ANNOTATION: &str = "dev.cosignproject.cosign/signature";
const BUNDLE_TYPE: &str = "application/vnd.dev.sigstore.bundle";
const STATEMENT_TYPE: &str = "application/vnd.in-toto+json";
/// The in-toto predicate type of a signature. Any other predicate is an attestation, such as a
/// vulnerability report, and doesn't approve the image.
const SIGNING_PREDICATE: &str = "https://sigstore.dev/cosign/sign/v1";
/// Maximum number of a container image's OCI referrers (attached artifacts) that are checked for
/// signatures. Far more than a real image has. Each costs a request.
const REFERRERS_MAX: usize = 100;

/// A set of trusted public keys. A container image must be signed by at least one of them.
#[derive(Debug)]
pub struct TrustedKeys(Vec<UnparsedPublicKey<Vec<u8>>>);

impl TrustedKeys {
    /// Parses one or more PEM public keys, as created by `cosign generate-key-pair`.
    ///
    /// # Errors
    /// `Settings` if `pem` contains no public key, or one that isn't ECDSA P-256.
    pub fn from_pem(pem: &str) -> Result<TrustedKeys, RegistryError> {
        // The DER bytes that precede the curve point in a P-256 SubjectPublicKeyInfo (RFC 5480).
        let prefix =
            [&[0x30, 0x59, 0x30, 0x13], alg_id::ECDSA_P256.as_ref(), &[0x03, 0x42, 0x00]].concat();
        let keys = SubjectPublicKeyInfoDer::pem_slice_iter(pem.as_bytes()).map(|key| {
            Some(UnparsedPublicKey::new(
                &ECDSA_P256_SHA256_ASN1,
                key.ok()?.strip_prefix(&prefix[..])?.to_vec(),
            ))
        });
        let keys = keys.collect::<Option<Vec<_>>>().filter(|keys| !keys.is_empty());
        let why = "invalid signature key: expected an ECDSA P-256 public key in PEM format, such \
                   as cosign.pub";
        keys.map(TrustedKeys).ok_or_else(|| RegistryError::Settings(why.into()))
    }

    fn verify_signature(&self, message: &[u8], signature_base64: &str) -> bool {
        let signature = BASE64_STANDARD.decode(signature_base64).unwrap_or_default();
        self.0.iter().any(|key| key.verify(message, &signature).is_ok())
    }

    fn verify_simple_signing(&self, image: &Digest, document: &[u8], signature: &str) -> bool {
        let critical = &json(document)["critical"];
        self.verify_signature(document, signature)
            && critical["type"] == "cosign container image signature"
            && critical["image"]["docker-manifest-digest"] == image.to_string().as_str()
    }

    fn verify_bundle(&self, image: &Digest, bundle: &[u8]) -> bool {
        let envelope = &json(bundle)["dsseEnvelope"];
        let payload = BASE64_STANDARD
            .decode(envelope["payload"].as_str().unwrap_or_default())
            .unwrap_or_default();
        let head = format!("DSSEv1 {} {STATEMENT_TYPE} {} ", STATEMENT_TYPE.len(), payload.len());
        let message = [head.as_bytes(), &payload].concat();
        let statement = json(&payload);

        let mut signatures =
            items(&envelope["signatures"]).filter_map(|signature| signature["sig"].as_str());
        signatures.any(|signature| self.verify_signature(&message, signature))
            && statement["predicateType"] == SIGNING_PREDICATE
            && items(&statement["subject"])
                .any(|subject| subject["digest"]["sha256"] == image.hex())
    }
}

impl Repository {
    /// Verifies that a trusted key has signed at least one of `digests`, which are those of an
    /// image's index and manifest.
    ///
    /// # Errors
    /// `Unsigned` if no signature is from a trusted key. Any other error means that the signatures
    /// couldn't be fetched, so the image isn't verified either.
    pub async fn verify_signed(
        &self,
        digests: &[Digest],
        keys: &TrustedKeys,
    ) -> Result<(), RegistryError> {
        let mut rejected_count = 0;
        for digest in digests {
            for blob in self.signatures(digest).await? {
                let content = self.document(&blob.digest).await?;
                let is_trusted = match signature_annotation(&blob) {
                    Some(signature) => keys.verify_simple_signing(digest, &content, signature),
                    None => keys.verify_bundle(digest, &content),
                };
                if is_trusted {
                    return Ok(());
                }
                rejected_count += 1;
            }
        }

        Err(RegistryError::Unsigned(rejected_count))
    }

    /// Returns the blobs that may be cosign signatures of an image manifest. Sorted smallest first,
    /// so that signatures are checked before attestations, which are large.
    async fn signatures(&self, digest: &Digest) -> Result<Vec<Descriptor>, RegistryError> {
        // Simple signing uses a manifest with this tag, and bundles use the image's referrers.
        let mut names = vec![format!("sha256-{}.sig", digest.hex())];
        let referrers =
            self.referrers(digest).await?.and_then(|index| index.manifests).unwrap_or_default();
        names.extend(
            referrers.iter().take(REFERRERS_MAX).map(|referrer| referrer.digest.to_string()),
        );

        let mut blobs = Vec::new();
        for name in names {
            if let Some(manifest) = self.find_manifest(&name).await? {
                blobs.extend(manifest.layers.unwrap_or_default());
            }
        }

        blobs.retain(|blob| {
            signature_annotation(blob).is_some() || blob.media_type.starts_with(BUNDLE_TYPE)
        });
        blobs.sort_by_key(|blob| blob.size);

        Ok(blobs)
    }

    /// Fetches the index of an image manifest's OCI referrers (attached artifacts). Falls back to
    /// the tag `sha256-<hex>` for a registry without the referrers API.
    async fn referrers(&self, digest: &Digest) -> Result<Option<ManifestOrIndex>, RegistryError> {
        match self.registry.read(self.url(&format!("referrers/{digest}"))?).await {
            Ok(index) => Ok(serde_json::from_slice(&index).ok()),
            Err(_) => self.find_manifest(&format!("sha256-{}", digest.hex())).await,
        }
    }

    async fn find_manifest(
        &self,
        tag_or_digest: &str,
    ) -> Result<Option<ManifestOrIndex>, RegistryError> {
        match self.manifest(tag_or_digest).await {
            Err(RegistryError::NotFound(_)) => Ok(None),
            fetched => Ok(Some(fetched?.manifest)),
        }
    }
}

fn signature_annotation(blob: &Descriptor) -> Option<&String> {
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

    // These keys and signatures were generated with cosign 3.0.4.
    const KEY: &str = include_str!("../testdata/cosign.pub");
    const OTHER_KEY: &str = include_str!("../testdata/other.pub");
    const BUNDLE: &[u8] = include_bytes!("../testdata/bundle.json");
    const DOCUMENT: &[u8] = include_bytes!("../testdata/simple.json");
    const SIGNATURE: &str = "MEUCIA/oD4mOu69+r4Eun5JaPk51ngNFA/zKQwsfMetv2BiXAiEAyughJjon\
        3J+dxevYkvo8/wI3o8A3q5VAh3O1ZTh3cYI=";
    const IMAGE: &str = "sha256:b72966823904cd17daa7d0eeccaa548dca089a27d46dae0b7a62f7aea02258bf";

    #[test]
    fn signature_is_bound_to_key_and_image() {
        let image = IMAGE.parse().unwrap();
        let other_image = Digest::of(b"other");
        let both = [OTHER_KEY, KEY].concat();
        for (pem, image, approved) in [
            (KEY, &image, true),
            (&both, &image, true),
            (OTHER_KEY, &image, false),
            (KEY, &other_image, false),
        ] {
            let keys = TrustedKeys::from_pem(pem).unwrap();
            assert_eq!(keys.verify_simple_signing(image, DOCUMENT, SIGNATURE), approved);
            assert_eq!(keys.verify_bundle(image, BUNDLE), approved);
        }

        assert!(TrustedKeys::from_pem("no key").is_err());
    }
}
