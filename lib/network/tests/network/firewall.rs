//! Firewall tests: which packets an instance may send, and to whom.

use std::io::ErrorKind;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::process::Command;
use std::time::Duration;

use dray_network::{FirewallRules, Mac, NetNs};

use crate::lab::{Container, Lab, OUTSIDE, assert_delivers, rules, spec, underlay};
use crate::sys::{arrives, send_frame};

const VICTIM: Ipv4Addr = Ipv4Addr::new(10, 88, 1, 1);
const PEER: Ipv4Addr = Ipv4Addr::new(10, 88, 1, 2);
const ATTACKER: Ipv4Addr = Ipv4Addr::new(10, 88, 1, 3);
const MIGRATING: Ipv4Addr = Ipv4Addr::new(10, 88, 1, 4);

/// The IEEE 802 local experimental EtherType, used to recognize test frames.
const EXPERIMENTAL_ETHERTYPE: [u8; 2] = [0x88, 0xb5];

/// Builds a frame to the victim with a forged source MAC.
fn injected() -> Vec<u8> {
    [&Mac::of(VICTIM).0[..], &[2, 0, 0, 0, 0, 9], &EXPERIMENTAL_ETHERTYPE, &[7; 46]].concat()
}

/// The header of a VXLAN datagram for the lab's network (RFC 7348).
const VXLAN_HEADER: [u8; 8] = [0x08, 0, 0, 0, 0, 0, 88, 0];

fn connects(from: &Container, to: impl Into<SocketAddr>) -> Result<(), ErrorKind> {
    let to = to.into();
    let connect = move || TcpStream::connect_timeout(&to, Duration::from_millis(500)).map(drop);
    from.namespace.run(connect).unwrap().map_err(|error| error.kind())
}

/// Sets up two nodes: the victim and the attacker run on the first, and a legitimate peer of the
/// victim on the second.
async fn setup() -> (Lab, [Container; 3]) {
    let lab = Lab::new(2).await;
    let victim = lab.container(0, "v-0@1", VICTIM).await;
    let attacker = lab.container(0, "a-0@1", ATTACKER).await;
    let friend = lab.container(1, "f-0@1", PEER).await;
    lab.forward(&[(VICTIM, 0), (ATTACKER, 0), (PEER, 1)]).await;
    (lab, [victim, attacker, friend])
}

#[tokio::test]
async fn tunnel_accepts_only_nodes() {
    let (lab, [victim, attacker, friend]) = setup().await;
    let port = spec(0).port;

    // Inject from a task to each address of its own node, from a task to another node's overlay
    // address, and from an external host.
    let ways = [
        (&attacker.namespace, spec(0).overlay.addr()),
        (&attacker.namespace, spec(0).resolver),
        (&attacker.namespace, underlay(0)),
        (&friend.namespace, spec(0).overlay.addr()),
        (&lab.outside, underlay(0)),
    ];

    let injects = |(from, to): (&NetNs, Ipv4Addr)| {
        arrives(&victim.namespace, &injected(), || {
            let datagram = [&VXLAN_HEADER[..], &injected()].concat();
            from.run(|| {
                UdpSocket::bind("0.0.0.0:0").unwrap().send_to(&datagram, (to, port)).unwrap()
            })
            .unwrap();
        })
    };
    assert!(ways.into_iter().all(injects), "control: all frames must arrive without the firewall");

    for allow_node_access in [false, true] {
        lab.nodes[0]
            .apply_firewall(&FirewallRules {
                allow_node_access,
                ..rules(&lab, &[&victim, &attacker])
            })
            .unwrap();

        lab.nodes[1]
            .apply_firewall(&FirewallRules { allow_node_access, ..rules(&lab, &[&friend]) })
            .unwrap();

        assert!(!ways.into_iter().any(injects));
    }

    // Legitimate traffic between nodes still arrives.
    let (listener, address) = victim.listen();
    assert_delivers(
        &mut friend.connect(address).unwrap(),
        &mut listener.accept().unwrap().0,
        b"hello",
    );
}

#[tokio::test]
async fn spoofed_frames_are_dropped() {
    let (lab, [victim, attacker, friend]) = setup().await;
    let own = Mac::of(ATTACKER).0;
    let other = Mac::of(PEER).0;
    let frame = |from: [u8; 6], kind: [u8; 2], rest: &[u8]| {
        [&Mac::of(VICTIM).0[..], &from, &kind, rest].concat()
    };
    let arp = |mac: [u8; 6], ip: Ipv4Addr| {
        [&[0, 1, 8, 0, 6, 4, 0, 2][..], &mac, &ip.octets(), &Mac::of(VICTIM).0, &VICTIM.octets()]
            .concat()
    };

    let ip = |from: Ipv4Addr| {
        [&[0x45, 0, 0, 20, 0, 0, 0, 0, 64, 253, 0, 0][..], &from.octets(), &VICTIM.octets()]
            .concat()
    };

    // An empty IPv6 packet to the all-nodes multicast address.
    let v6 =
        [&[0x60, 0, 0, 0, 0, 0, 59, 255, 0xfe, 0x80][..], &[0; 13], &[9, 0xff, 2], &[0; 13], &[1]]
            .concat();
    let forged = [
        ("spoofed source MAC", frame(other, [8, 0], &ip(ATTACKER))),
        ("spoofed source IP", frame(own, [8, 0], &ip(PEER))),
        ("ARP reply with a spoofed IP", frame(own, [8, 6], &arp(own, PEER))),
        ("ARP reply with a spoofed MAC", frame(own, [8, 6], &arp(other, ATTACKER))),
        ("IPv6, such as router advertisements", frame(own, [0x86, 0xdd], &v6)),
        ("any other protocol", frame(own, EXPERIMENTAL_ETHERTYPE, &[7; 46])),
    ];

    let gets =
        |frame: &[u8]| arrives(&victim.namespace, frame, || send_frame(&attacker.namespace, frame));
    for (what, frame) in &forged {
        assert!(gets(frame), "{what}: control: the frame must arrive without the firewall");
    }

    lab.nodes[0].apply_firewall(&rules(&lab, &[&victim, &attacker])).unwrap();
    for (what, frame) in &forged {
        assert!(!gets(frame), "{what}");
    }

    assert!(
        gets(&frame(own, [8, 0], &ip(ATTACKER))) && gets(&frame(own, [8, 6], &arp(own, ATTACKER)))
    );

    drop(friend);
}

#[tokio::test]
async fn tasks_reach_only_dns_on_nodes() {
    let (lab, [victim, attacker, friend]) = setup().await;
    let listen = |node: usize, address: Ipv4Addr, port| {
        lab.nodes[node]
            .namespace()
            .run(move || TcpListener::bind((address, port)).unwrap())
            .unwrap()
    };

    let resolver = spec(0).resolver;
    let _listening = [
        listen(0, underlay(0), 7100),
        listen(0, resolver, 53),
        listen(0, spec(0).overlay.addr(), 22),
        listen(1, underlay(1), 7100),
    ];

    lab.nodes[0].apply_firewall(&rules(&lab, &[&victim, &attacker])).unwrap();
    lab.nodes[1].apply_firewall(&rules(&lab, &[&friend])).unwrap();
    assert_eq!(connects(&attacker, (resolver, 53)), Ok(()));

    for (address, port) in [(underlay(0), 7100), (spec(0).overlay.addr(), 22), (underlay(1), 7100)]
    {
        assert_eq!(
            connects(&attacker, (address, port)),
            Err(ErrorKind::ConnectionRefused),
            "{address}:{port}"
        );
    }

    lab.nodes[0]
        .apply_firewall(&FirewallRules {
            allow_node_access: true,
            ..rules(&lab, &[&victim, &attacker])
        })
        .unwrap();

    for node in [0, 1] {
        assert_eq!(
            connects(&attacker, (underlay(node), 7100)),
            Ok(()),
            "node {node} should be reachable"
        );
    }

    // The node itself can still reach its tasks.
    let (listener, address) = victim.listen();
    let mut near =
        lab.nodes[0].namespace().run(move || TcpStream::connect(address).unwrap()).unwrap();
    assert_delivers(&mut near, &mut listener.accept().unwrap().0, b"hello");
}

#[tokio::test]
async fn ingress_policy_admits_only_listed_clients() {
    let (lab, [victim, attacker, friend]) = setup().await;
    let ingress_restricted = [(VICTIM, [PEER].into())].into();
    lab.nodes[0]
        .apply_firewall(&FirewallRules { ingress_restricted, ..rules(&lab, &[&victim, &attacker]) })
        .unwrap();

    let (listener, address) = victim.listen();
    assert_delivers(
        &mut friend.connect(address).unwrap(),
        &mut listener.accept().unwrap().0,
        b"hello",
    );

    assert_eq!(connects(&attacker, address), Err(ErrorKind::ConnectionRefused));
    // The restricted task can still connect to others.
    let (listener, address) = attacker.listen();
    assert_delivers(
        &mut victim.connect(address).unwrap(),
        &mut listener.accept().unwrap().0,
        b"hello",
    );
}

#[tokio::test]
async fn ingress_policy_is_the_same_with_bridge_netfilter() {
    let (lab, [closed, stranger, friend]) = setup().await;
    let ingress_restricted = [(VICTIM, [PEER].into())].into();
    let rules = FirewallRules { ingress_restricted, ..rules(&lab, &[&closed, &stranger]) };
    lab.nodes[0].apply_firewall(&rules).unwrap();

    // The option of the bridge exists even if the module isn't loaded.
    let enable = "link set dray0 type bridge nf_call_iptables 1".split(' ');
    let enabled = lab.nodes[0].namespace().run(|| Command::new("ip").args(enable).status());
    assert!(enabled.unwrap().unwrap().success());

    let (_listener, address) = closed.listen();
    assert_eq!(connects(&friend, address), Ok(()));
    assert_eq!(connects(&stranger, address), Err(ErrorKind::ConnectionRefused));
}

fn bind_udp(container: &Container, port: u16) -> UdpSocket {
    let address = container.address;
    let socket = container.namespace.run(|| UdpSocket::bind((address, port)).unwrap()).unwrap();
    socket.set_read_timeout(Some(Duration::from_millis(500))).unwrap();
    socket
}

fn delivers(from: &UdpSocket, to: &UdpSocket) -> bool {
    from.send_to(b"?", to.local_addr().unwrap()).unwrap();
    to.recv(&mut [0]).is_ok()
}

#[tokio::test]
async fn ingress_policy_admits_only_udp_replies_from_others() {
    let (lab, [closed, stranger, friend]) = setup().await;
    let ingress_restricted = [(VICTIM, [PEER].into())].into();
    let rules = FirewallRules { ingress_restricted, ..rules(&lab, &[&closed, &stranger]) };
    lab.nodes[0].apply_firewall(&rules).unwrap();

    let [own, other, admitted] = [&closed, &stranger, &friend].map(|one| bind_udp(one, 51_820));
    assert!(!delivers(&other, &own));
    assert!(delivers(&admitted, &own) && delivers(&own, &admitted));
    assert_eq!(lab.nodes[0].list_udp_requests(VICTIM).unwrap(), []);

    assert!(delivers(&own, &other));
    lab.nodes[0].apply_firewall(&rules).unwrap();
    assert!(delivers(&other, &own), "a reload must keep the request");
    assert!(!delivers(&bind_udp(&stranger, 51_821), &own), "only the requested port may reply");
}

#[tokio::test]
async fn udp_requests_migrate_with_their_task() {
    let (lab, [source, near, far]) = setup().await;
    let target = lab.blocked_container(1, "v-0@2", VICTIM).await;
    for (node, containers) in lab.nodes.iter().zip([[&source, &near], [&target, &far]]) {
        let ingress_restricted = [(VICTIM, [].into())].into();
        node.apply_firewall(&FirewallRules { ingress_restricted, ..rules(&lab, &containers) })
            .unwrap();
    }

    let [before, near, far] = [&source, &near, &far].map(|one| bind_udp(one, 40_000));
    assert!(delivers(&before, &near));
    assert!(delivers(&before, &far) && delivers(&far, &before));

    let requests = lab.nodes[0].list_udp_requests(VICTIM).unwrap();
    lab.nodes[0].block_ingress(&source.instance).await.unwrap();
    lab.forward(&[(VICTIM, 1), (ATTACKER, 0), (PEER, 1)]).await;
    lab.nodes[1].unblock_ingress(&target.instance, VICTIM).await.unwrap();

    let after = bind_udp(&target, 40_000);
    assert!(!delivers(&near, &after), "control: the target hasn't seen the request");
    lab.nodes[1].route_via_gateways(&requests).await.unwrap();
    assert!(delivers(&near, &after));
}

#[tokio::test]
async fn ingress_policy_drops_broadcasts() {
    let (lab, [victim, attacker, _friend]) = setup().await;
    let header = [0x45, 0, 0, 20, 0, 0, 0, 0, 64, 253, 0, 0];
    let packet = [&header[..], &ATTACKER.octets(), &[10, 88, 255, 255]].concat();
    let gets = || {
        [[0xff; 6], Mac::of(VICTIM).0].map(|to| {
            let frame = [&to[..], &Mac::of(ATTACKER).0, &[8, 0], &packet].concat();
            arrives(&victim.namespace, &frame, || send_frame(&attacker.namespace, &frame))
        })
    };
    lab.nodes[0].apply_firewall(&rules(&lab, &[&victim, &attacker])).unwrap();
    assert_eq!(gets(), [true; 2], "control: the broadcast must reach an unrestricted task");

    let ingress_restricted = [(VICTIM, [PEER].into())].into();
    lab.nodes[0]
        .apply_firewall(&FirewallRules { ingress_restricted, ..rules(&lab, &[&victim, &attacker]) })
        .unwrap();

    assert_eq!(gets(), [false; 2]);
}

#[tokio::test]
async fn fragments_cannot_bypass_ingress_policy() {
    let (lab, [victim, attacker, _friend]) = setup().await;
    let ingress_restricted = [(VICTIM, [PEER].into())].into();
    let ingress_restricted =
        FirewallRules { ingress_restricted, ..rules(&lab, &[&victim, &attacker]) };

    // The first fragment holds the TCP ports, the second the flags.
    let piece = |place: [u8; 2], rest: &[u8]| {
        let header = [
            &[0x45, 0, 0, 20 + u8::try_from(rest.len()).unwrap(), 0, 1][..],
            &place,
            &[64, 6, 0, 0],
        ];
        let macs = [Mac::of(VICTIM).0, Mac::of(ATTACKER).0].concat();
        [&macs, &[8, 0][..], &header.concat(), &ATTACKER.octets(), &VICTIM.octets(), rest].concat()
    };

    let pieces = [
        piece([0x20, 0], &[4, 0, 0, 80, 0, 0, 0, 1]),
        piece([0, 1], &[0, 0, 0, 0, 0x50, 2, 16, 0, 0, 0, 0, 0]),
    ];
    let gets =
        |frame: &[u8]| arrives(&victim.namespace, frame, || send_frame(&attacker.namespace, frame));
    lab.nodes[0].apply_firewall(&rules(&lab, &[&victim, &attacker])).unwrap();
    assert!(
        pieces.iter().all(|piece| gets(piece)),
        "control: the fragments must reach an unrestricted task"
    );
    lab.nodes[0].apply_firewall(&ingress_restricted).unwrap();
    assert!(!pieces.iter().any(|piece| gets(piece)));

    // Fragmented UDP replies still reach a restricted task, whatever their payload.
    let bind = |address| move || UdpSocket::bind((address, 40_000)).unwrap();
    let [receiver, sender] =
        [&victim, &attacker].map(|one| one.namespace.run(bind(one.address)).unwrap());
    receiver.set_read_timeout(Some(Duration::from_secs(5))).unwrap();
    receiver.send_to(b"request", (ATTACKER, 40_000)).unwrap();
    sender.recv(&mut [0; 9]).unwrap();
    sender.send_to(&[0; 5000], (VICTIM, 40_000)).unwrap();

    assert_eq!(receiver.recv(&mut [0; 9000]).unwrap(), 5000);
}

#[tokio::test]
async fn dns_connections_are_limited_per_task() {
    let (lab, [victim, attacker, _friend]) = setup().await;
    let resolver = SocketAddr::from((spec(0).resolver, 53));
    let _listening = lab.nodes[0].namespace().run(|| TcpListener::bind(resolver).unwrap()).unwrap();
    lab.nodes[0].apply_firewall(&rules(&lab, &[&victim, &attacker])).unwrap();
    let calls: Vec<_> = (0..100).map(|_| attacker.connect(resolver).unwrap()).collect();
    assert!(connects(&attacker, resolver).is_err(), "after {} connections", calls.len());
    assert_eq!(connects(&victim, resolver), Ok(()));
}

#[tokio::test]
async fn buffered_outgoing_frames_are_filtered() {
    let (lab, [victim, attacker, _friend]) = setup().await;
    let mover = lab.blocked_container(0, "m-0@2", MIGRATING).await;
    let frame = |from: Ipv4Addr| {
        let header = [0x45, 0, 0, 20, 0, 0, 0, 0, 64, 253, 0, 0];
        let macs = [Mac::of(VICTIM).0, Mac::of(MIGRATING).0].concat();
        [&macs, &[8, 0][..], &header, &from.octets(), &VICTIM.octets()].concat()
    };

    lab.nodes[0].apply_firewall(&rules(&lab, &[&victim, &attacker, &mover])).unwrap();
    for (from, arrived) in [(MIGRATING, true), (PEER, false)] {
        lab.nodes[0].block_ingress("m-0@2").await.unwrap();
        let kept = lab.nodes[0].buffer_outgoing("m-0@2").await.unwrap();
        send_frame(&mover.namespace, &frame(from));
        lab.nodes[0].unblock_ingress("m-0@2", MIGRATING).await.unwrap();
        let release = || assert_eq!(lab.nodes[0].release_outgoing(kept).unwrap().lost, 0);
        assert_eq!(arrives(&victim.namespace, &frame(from), release), arrived, "from {from}");
    }
}

#[tokio::test]
async fn dns_is_unreachable_from_outside() {
    let (lab, [victim, attacker, _friend]) = setup().await;
    let resolver = SocketAddr::from((spec(0).resolver, 53));
    let _listening = lab.nodes[0].namespace().run(|| TcpListener::bind(resolver).unwrap()).unwrap();
    let connects = || {
        let connect = || TcpStream::connect_timeout(&resolver, Duration::from_millis(500)).is_ok();
        lab.outside.run(connect).unwrap()
    };

    let way = format!("route add {resolver}/32 via {}", underlay(0)).replace(":53", "");
    let routed =
        lab.outside.run(|| Command::new("ip").args(way.split(' ')).status().unwrap()).unwrap();
    assert!(
        routed.success() && connects(),
        "control: the resolver must be reachable without the firewall"
    );
    lab.nodes[0].apply_firewall(&rules(&lab, &[&victim, &attacker])).unwrap();

    assert!(!connects());
}

#[tokio::test]
async fn egress_policy_blocks_external_connections() {
    let (lab, [victim, attacker, _friend]) = setup().await;
    let _listening = lab.outside.run(|| TcpListener::bind((OUTSIDE, 80)).unwrap()).unwrap();
    let egress_denied = [VICTIM].into();
    lab.nodes[0]
        .apply_firewall(&FirewallRules { egress_denied, ..rules(&lab, &[&victim, &attacker]) })
        .unwrap();
    assert_eq!(connects(&attacker, (OUTSIDE, 80)), Ok(()));
    assert_eq!(connects(&victim, (OUTSIDE, 80)), Err(ErrorKind::ConnectionRefused));
}

/// The lab's nodes have no default route.
#[tokio::test]
async fn service_ip_without_a_backend_refuses_at_once() {
    let (lab, [victim, ..]) = setup().await;
    lab.nodes[0].apply_firewall(&rules(&lab, &[&victim])).unwrap();
    assert_eq!(
        connects(&victim, (Ipv4Addr::new(10, 89, 0, 5), 80)),
        Err(ErrorKind::ConnectionRefused)
    );
}

#[tokio::test]
async fn schedulers_are_closed_unless_nodes_are_open() {
    let (lab, [victim, attacker, _friend]) = setup().await;
    let _listening = [80, 7000]
        .map(|port| lab.outside.run(|| TcpListener::bind((OUTSIDE, port)).unwrap()).unwrap());

    for (allow_node_access, expected) in
        [(false, Err(ErrorKind::ConnectionRefused)), (true, Ok(()))]
    {
        let schedulers = [(OUTSIDE, 7000).into()].into();
        let rules =
            FirewallRules { schedulers, allow_node_access, ..rules(&lab, &[&victim, &attacker]) };
        lab.nodes[0].apply_firewall(&rules).unwrap();
        assert_eq!([80, 7000].map(|port| connects(&attacker, (OUTSIDE, port))), [Ok(()), expected]);
    }
}

#[tokio::test]
async fn metadata_service_is_closed_unless_allowed() {
    const METADATA: Ipv4Addr = Ipv4Addr::new(169, 254, 169, 254);

    let (lab, [task, ..]) = setup().await;
    let ip = |netns: &NetNs, args: String| {
        assert!(
            netns
                .run(|| Command::new("ip").args(args.split(' ')).status())
                .unwrap()
                .unwrap()
                .success()
        );
    };
    ip(&lab.outside, format!("address add {METADATA} dev lo"));
    ip(lab.nodes[0].namespace(), format!("route add {METADATA} via {OUTSIDE}"));
    let _listening = lab.outside.run(|| TcpListener::bind((METADATA, 80)).unwrap()).unwrap();

    for (allow_metadata, expected) in [(false, Err(ErrorKind::ConnectionRefused)), (true, Ok(()))] {
        lab.nodes[0]
            .apply_firewall(&FirewallRules { allow_metadata, ..rules(&lab, &[&task]) })
            .unwrap();
        assert_eq!(connects(&task, (METADATA, 80)), expected);
    }
}

#[tokio::test]
async fn foreign_tables_are_kept() {
    let lab = Lab::new(1).await;
    let nft = |args: &str| {
        let args: Vec<String> = args.split(' ').map(str::to_owned).collect();
        let run = move || Command::new("nft").args(args).output().unwrap().stdout;
        String::from_utf8(lab.nodes[0].namespace().run(run).unwrap()).unwrap()
    };
    nft("add table ip somebody");
    lab.nodes[0].apply_firewall(&rules(&lab, &[])).unwrap();
    lab.nodes[0].apply_firewall(&rules(&lab, &[])).unwrap();
    assert_eq!(nft("list tables").lines().count(), 4);
    assert!(lab.nodes[0].check_firewall().unwrap());
    nft("flush ruleset");

    assert!(!lab.nodes[0].check_firewall().unwrap(), "a flushed ruleset must be detected");
}

#[tokio::test]
async fn new_instance_needs_no_reload() {
    let (lab, [old, new, _]) = setup().await;
    let node = &lab.nodes[0];
    let nft = |command: &str| {
        let output =
            node.namespace().run(|| Command::new("nft").arg(command).output().unwrap()).unwrap();
        String::from_utf8(output.stdout).unwrap()
    };
    let _listening = lab.outside.run(|| TcpListener::bind((OUTSIDE, 80)).unwrap()).unwrap();
    let before = rules(&lab, &[&old]);
    let after = FirewallRules { instances: rules(&lab, &[&old, &new]).instances, ..before.clone() };

    node.apply_firewall(&before).unwrap();
    nft("add chain ip dray witness");
    node.update_firewall(Some(&before), &after).unwrap();
    assert_eq!(connects(&new, (OUTSIDE, 80)), Ok(()));
    assert!(nft("list chains").contains("witness"));

    let extended = nft("list table bridge dray");
    node.apply_firewall(&after).unwrap();
    assert_eq!(nft("list table bridge dray"), extended);
    nft("add chain ip dray witness");

    node.update_firewall(Some(&after), &before).unwrap();
    assert!(!nft("list chains").contains("witness"), "a removal must reload");

    nft("flush ruleset");
    node.update_firewall(Some(&before), &after).unwrap();
    assert!(node.check_firewall().unwrap());
}
