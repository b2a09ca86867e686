//! Tests of joining, of nodes' claims and certificates, and of rotating the cluster key.

use std::time::Duration;

use dray_api::Object as _;
use dray_client::{Channel, Client};
use dray_pki::authority::{CertificateSubject, ClusterKey, PrivateKey};
use dray_pki::connect::ExpectedPeer;
use dray_pki::join::JoinToken;
use dray_pki::tls::{Credentials, Peer};
use dray_proto::internal::join_service_client::JoinServiceClient;
use dray_proto::messages::{AgentMessage, Heartbeat, Hello, SchedulerMessage};
use dray_proto::status::Reason;
use dray_proto::{internal, v1 as wire};
use tonic::{Response, Status};
use wire::secret_service_client::SecretServiceClient;
use wire::trust_service_client::TrustServiceClient;

use crate::agent::{FakeAgent, hello, underlay};
use crate::lab::{TestCluster, assert_refused, get, until};
use crate::secrets::password;

async fn trust(lab: &TestCluster) -> TrustServiceClient<Channel> {
    TrustServiceClient::new(lab.admin(lab.leader().await))
}

async fn new_token(lab: &TestCluster, kind: wire::JoinTokenKind) -> (String, JoinToken) {
    let labels = [("zone".into(), "a".into())].into();
    let request = wire::CreateJoinTokenRequest { kind: kind.into(), labels, ..Default::default() };
    let created = trust(lab).await.create_join_token(request).await.unwrap().into_inner();
    (created.token.unwrap().id, created.text.parse().unwrap())
}

fn channel(lab: &TestCluster, id: u64, credentials: &Credentials) -> Channel {
    credentials
        .channel_to(&lab.addresses[&id].to_string(), ExpectedPeer::AnyScheduler)
        .unwrap()
        .into()
}

async fn join(
    over: Channel,
    token: &JoinToken,
    name: &str,
    key: &PrivateKey,
) -> Result<internal::JoinResponse, Status> {
    let secret = token.secret().clone();
    let request = key.request().unwrap();
    let request =
        internal::JoinRequest { secret, name: name.into(), request, ..Default::default() };
    JoinServiceClient::new(over).join(request).await.map(Response::into_inner)
}

async fn attach(
    lab: &TestCluster,
    credentials: &Credentials,
    hello: Hello,
) -> Result<FakeAgent, Status> {
    FakeAgent::attach_over(channel(lab, lab.leader().await, credentials), hello).await
}

/// Sends heartbeats until the leader sends a renewal.
async fn next_renewal(agent: &mut FakeAgent) -> internal::Renewal {
    for sequence in 1..1000 {
        agent
            .send(AgentMessage::Heartbeat(Heartbeat {
                sequence,
                generation: agent.assignment.generation,
                is_unanswered: false,
            }))
            .await;

        if let SchedulerMessage::Renewal(renewal) = agent.next().await.unwrap() {
            return renewal;
        }

        tokio::time::sleep(Duration::from_millis(20)).await;
    }

    panic!("no renewal");
}

#[tokio::test(flavor = "multi_thread")]
async fn join_token_admits_one_machine() {
    let lab = TestCluster::start();
    let (foreign, _) = TestCluster::start_single().await;
    let key = PrivateKey::generate().unwrap();
    let other_key = PrivateKey::generate().unwrap();
    let (id, token) = new_token(&lab, wire::JoinTokenKind::Node).await;
    let (_, foreign_token) = new_token(&foreign, wire::JoinTokenKind::Scheduler).await;
    let follower = channel(&lab, lab.follower().await, &token.credentials().unwrap());
    let over = || follower.clone();

    let pinned = channel(&lab, 1, &foreign_token.credentials().unwrap());
    assert_eq!(Reason::of(&join(pinned, &token, "node-1", &key).await.unwrap_err()), None);
    assert_refused(
        join(over(), &foreign_token, "node-1", &key).await,
        Reason::JoinRefused,
        "another cluster",
    );
    let joined = join(over(), &token, "node-1", &key).await.unwrap();
    assert!(joined.scheduler.is_none() && joined.labels["zone"] == "a");
    assert_refused(
        join(over(), &token, "node-1", &other_key).await,
        Reason::JoinRefused,
        "already used",
    );
    let issued = joined.credentials.unwrap();
    let credentials = Credentials::new(&issued.roots, &issued.certificate, &key.text()).unwrap();
    attach(&lab, &credentials, hello("node-1")).await.unwrap();
    assert_refused(
        attach(&lab, &credentials, hello("node-2")).await.map(drop),
        Reason::PermissionDenied,
        "node-2",
    );

    let listed = trust(&lab)
        .await
        .list_join_tokens(wire::ListJoinTokensRequest {})
        .await
        .unwrap()
        .into_inner();
    assert_eq!(
        listed.items.iter().map(|one| (&*one.id, &*one.used_by)).collect::<Vec<_>>(),
        [(&*id, "node-1")]
    );
    trust(&lab)
        .await
        .delete_join_token(wire::DeleteJoinTokenRequest { id, ..Default::default() })
        .await
        .unwrap();
    assert_refused(join(over(), &token, "node-1", &key).await, Reason::JoinRefused, "was deleted");

    let (_, token) = new_token(&lab, wire::JoinTokenKind::Scheduler).await;
    let setup = join(over(), &token, "node-2", &other_key).await.unwrap().scheduler.unwrap();
    assert_eq!((setup.id, setup.cluster_key), (4, lab.key.text()));
    assert!(lab.ids().into_iter().all(|id| !lab.log(id).contains("drayjoin_")));
}

#[tokio::test(flavor = "multi_thread")]
async fn node_is_limited_approved_and_revoked() {
    let (lab, admin) = TestCluster::start_single().await;
    let credentials = Credentials::load(&lab.certificate("dray://node/node-1")).unwrap();
    let mut witness = FakeAgent::attach(&lab, "node-2").await;
    attach(&lab, &credentials, hello("node-1")).await.unwrap();

    let mut greedy = hello("node-1");
    greedy.info.labels = [("pci".into(), "yes".into())].into();
    attach(&lab, &credentials, greedy.clone()).await.unwrap();

    let labels = async || {
        get::<wire::Node>(admin.clone(), "node-1").await.unwrap().metadata_mut().labels.len()
    };
    assert_eq!(labels().await, 0);

    let unapproved = lab.status(1).await.unapproved_nodes.remove(0);
    assert_eq!((unapproved.name.as_str(), unapproved.peer_address.as_str()), ("node-1", ""));
    assert!(unapproved.labels_or_capacity);
    let claims = unapproved.claims;

    let mut moved = greedy;
    moved.info.underlay_ip = underlay(9);
    assert_refused(
        attach(&lab, &credentials, moved.clone()).await.map(drop),
        Reason::NodeNotApproved,
        "10.77.0.9",
    );
    assert_eq!(lab.status(1).await.unapproved_nodes[0].underlay_ip, "10.77.0.9");

    let approve =
        |claims| wire::ApproveNodeRequest { name: "node-1".into(), claims, validate_only: false };
    assert_refused(
        trust(&lab).await.approve_node(approve(claims)).await,
        Reason::EtagMismatch,
        "has changed",
    );

    trust(&lab).await.approve_node(approve(String::new())).await.unwrap();
    let mut agent = attach(&lab, &credentials, moved.clone()).await.unwrap();
    assert_eq!(labels().await, 1);

    let revoke = wire::RevokeNodeRequest { name: "node-1".into(), ..Default::default() };
    trust(&lab).await.revoke_node(revoke).await.unwrap();
    for sequence in 1.. {
        let Ok(()) = agent.heartbeat(sequence).await else { break };
        witness.heartbeat(sequence).await.unwrap();
        assert!(sequence < 10_000, "the session has outlived its key");
    }

    assert!(attach(&lab, &credentials, moved).await.is_err());
    let mut witness = FakeAgent::attach(&lab, "node-2").await;
    assert_eq!(
        next_renewal(&mut witness).await.revoked_keys,
        [credentials.certificate().unwrap().key.id()]
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn expired_certificate_is_renewed_only_for_an_enrolled_key() {
    let (lab, _) = TestCluster::start_single().await;
    let key = PrivateKey::generate().unwrap();
    let node = Peer::Node("node-1".parse().unwrap());
    let mut subject = CertificateSubject::new(node, Duration::ZERO);
    subject.expires_ms -= 60 * 24 * 3_600_000;

    let expired = Credentials::new(
        lab.key.root(),
        &lab.key.issue(&subject, &key.public()).unwrap(),
        &key.text(),
    )
    .unwrap();
    assert!(attach(&lab, &expired, hello("node-1")).await.is_err());

    let (_, token) = new_token(&lab, wire::JoinTokenKind::Reusable).await;
    let issued = join(lab.anonymous(1), &token, "node-1", &key).await.unwrap().credentials.unwrap();
    assert!(attach(&lab, &expired, hello("node-1")).await.is_err());

    let current = Credentials::new(&issued.roots, &issued.certificate, &key.text()).unwrap();
    attach(&lab, &current, hello("node-1")).await.unwrap();
    let renewal = next_renewal(&mut attach(&lab, &expired, hello("node-1")).await.unwrap()).await;
    expired.renew(&renewal).unwrap();

    assert!(expired.certificate().unwrap().expires_ms > renewal.time_ms);
}

#[tokio::test(flavor = "multi_thread")]
async fn rotation_shuts_out_the_old_key_and_keeps_secrets() {
    let mut lab = TestCluster::start();
    let node = Credentials::load(&lab.certificate("dray://node/node-1")).unwrap();
    attach(&lab, &node, hello("node-1")).await.unwrap();

    let token = lab.put_user("alice", &["admin"]).await;
    let servers: Vec<String> = lab.addresses.values().map(ToString::to_string).collect();
    let alice =
        Client::with_servers(&servers, &Credentials::anonymous(&token.ca_certificate).unwrap())
            .unwrap();
    let alice = alice.with_token(&token.text).unwrap();

    let put = async || {
        alice
            .call(async |to| SecretServiceClient::new(to).put_secret(password("hunter2")).await)
            .await
    };
    put().await.unwrap();

    let request = wire::RotateClusterKeyRequest::default();
    assert_refused(
        trust(&lab).await.rotate_cluster_key(request).await,
        Reason::ClusterKey,
        "use a token",
    );

    let absent = lab.follower().await;
    lab.kill(absent);
    for _ in 0..2 {
        let started = alice
            .call(async |to| TrustServiceClient::new(to).rotate_cluster_key(request).await)
            .await;
        assert_eq!(started.unwrap().number, 2);
    }

    assert_eq!(lab.status(lab.leader().await).await.key_number, 1);
    lab.run(absent);
    let file = alice.call(async |to| {
        TrustServiceClient::new(to).get_cluster_key(wire::GetClusterKeyRequest {}).await
    });
    let stolen =
        std::mem::replace(&mut lab.key, ClusterKey::parse(&file.await.unwrap().text).unwrap());

    for id in lab.ids() {
        until("the rotation", || async { (lab.status(id).await.key_number == 2).then_some(()) })
            .await;
        assert_eq!(ClusterKey::load(&lab.key_file(id)).unwrap().text(), lab.key.text());
    }

    let forged = stolen
        .credentials(&CertificateSubject::new(Peer::User("admin".into()), Duration::from_secs(99)));
    let forged = forged.unwrap();
    until("the refusal", || async {
        get::<wire::Secret>(channel(&lab, 1, &forged), "db").await.err()
    })
    .await;

    let refused = Client::with_servers(&servers[..1], &forged)
        .unwrap()
        .get::<wire::Secret>("db")
        .await
        .unwrap_err();
    assert!(refused.to_string().contains("doesn't accept"), "{refused}");

    // The node was offline throughout.
    let renewal = next_renewal(&mut attach(&lab, &node, hello("node-1")).await.unwrap()).await;
    assert!(renewal.roots == lab.key.root() && !renewal.certificate.is_empty());

    let is_reencrypted =
        || crate::secrets::text_below(&lab.data_dir(1)).contains("Reencrypt").then_some(());
    until("the new ciphertext", || std::future::ready(is_reencrypted())).await;
    assert_eq!(put().await.unwrap().change(), wire::Change::Unchanged);

    let reveal = wire::RevealSecretRequest { name: "db".into(), key: "password".into() };
    let shown = SecretServiceClient::new(lab.admin(absent))
        .reveal_secret(reveal)
        .await
        .unwrap()
        .into_inner();
    assert_eq!(shown.values["password"], "hunter2");
}
