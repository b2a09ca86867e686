//! Tests of access control for secret values, and of encryption at rest.

use std::fs;

use dray_api::Object;
use dray_model::secret::{SecretKind, SecretRef};
use dray_proto::{internal, v1 as wire};
use internal::node_secret_service_client::NodeSecretServiceClient;
use tonic::{Code, Status};
use wire::secret_service_client::SecretServiceClient;

use crate::lab::TestCluster;

/// Builds a request that sets the key `password` of the secret `db`.
pub(crate) fn password(value: &str) -> wire::PutSecretRequest {
    let secret = wire::Secret {
        data: [("password".into(), value.into())].into(),
        ..wire::Secret::named("db")
    };
    wire::PutSecretRequest { secret: Some(secret), ..Default::default() }
}

async fn put(lab: &TestCluster, value: &str) -> Result<(), Status> {
    SecretServiceClient::new(lab.admin(lab.leader().await))
        .put_secret(password(value))
        .await
        .map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn values_are_encrypted_at_rest_and_denied_to_idle_nodes() {
    let mut lab = TestCluster::prepare(3, 100).started();
    for number in 0..150 {
        put(&lab, &format!("hunter2-{number}")).await.unwrap();
    }

    let reveal = || wire::RevealSecretRequest { name: "db".into(), key: "password".into() };
    let source = || SecretRef::new(SecretKind::Secret, "db/password");

    for id in lab.ids() {
        let shown = SecretServiceClient::new(lab.admin(id))
            .reveal_secret(reveal())
            .await
            .unwrap()
            .into_inner();
        assert_eq!(shown.values["password"], "hunter2-149");

        let node = lab.channel_as("dray://node/node-1", id);
        let refused = [
            SecretServiceClient::new(node.clone()).reveal_secret(reveal()).await.map(drop),
            NodeSecretServiceClient::new(node).fetch(source()).await.map(drop),
        ];
        assert_eq!(refused.map(|answer| answer.unwrap_err().code()), [Code::PermissionDenied; 2]);
    }

    lab.kill(3);
    let disk = text_below(&lab.data_dir(3));
    assert!(
        disk.contains("PutSecret") && disk.contains("\"previous\""),
        "the search should cover both the log and a snapshot"
    );

    for form in ["hunter2", "aHVudGVy", "104,117,110,116"] {
        assert!(!disk.contains(form), "found the plaintext {form} on disk");
    }
}

/// Returns the contents of all files under `path` as text, including decompressed zstd data.
pub(crate) fn text_below(path: &std::path::Path) -> String {
    const ZSTD_MAGIC: [u8; 4] = [0x28, 0xb5, 0x2f, 0xfd];

    if path.is_dir() {
        return fs::read_dir(path)
            .unwrap()
            .map(|entry| text_below(&entry.unwrap().path()))
            .collect();
    }

    let bytes = fs::read(path).unwrap();
    let mut unpacked = Vec::new();
    if let Some(start) = bytes.windows(4).position(|four| four == ZSTD_MAGIC) {
        // Ignore errors: the decoder fails on the bytes after the frame.
        let _ = zstd::stream::copy_decode(&bytes[start..], &mut unpacked);
    }

    String::from_utf8_lossy(&[bytes, unpacked].concat()).into()
}
