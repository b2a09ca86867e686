//! Firewall tests: which packets an instance may send, and to whom.

use std::io::ErrorKind;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::process::Command;
use std::time::Duration;

use container_network::{Mac, NetNs, Rules};

use crate::lab::{Container, Lab, OUTSIDE, rules, spec, tell, underlay};
use crate::sys::{arrives, send_frame};

const VICTIM: Ipv4Addr = Ipv4Addr::new(10, 88, 1, 1);
const FRIEND: Ipv4Addr = Ipv4Addr::new(10, 88, 1, 2);
const ATTACKER: Ipv4Addr = Ipv4Addr::new(10, 88, 1, 3);
const MOVER: Ipv4Addr = Ipv4Addr::new(10, 88, 1, 4);

/// The IEEE 802 local experimental EtherType, used to recognize test frames.
const EXPERIMENT: [u8; 2] = [0x88, 0xb5];

/// Builds a frame to the victim with a forged source MAC.
fn injected() -> Vec<u8> {
    [&Mac::of(VICTIM).0[..], &[2, 0, 0, 0, 0, 9], &EXPERIMENT, &[7; 46]].concat()
}

/// The header of a VXLAN datagram for the lab's network (RFC 7348).
const TUNNELLED: [u8; 8] = [0x08, 0, 0, 0, 0, 0, 88, 0];

fn connects(from: &Container, to: impl Into<SocketAddr>) -> Result<(), ErrorKind> {
    let to = to.into();
    let connect = move || TcpStream::connect_timeout(&to, Duration::from_millis(500)).map(drop);
    from.namespace.run(connect).unwrap().map_err(|error| error.kind())
}

/// Sets up two nodes: the victim and the attacker run on the first, and a legitimate peer of the victim on
/// the second.
async fn scene() -> (Lab, [Container; 3]) {
    let lab = Lab::new(2).await;
    let victim = lab.container(0, "v-0@1", VICTIM).await;
    let attacker = lab.container(0, "a-0@1", ATTACKER).await;
    let friend = lab.container(1, "f-0@1", FRIEND).await;
    lab.forward(&[(VICTIM, 0), (ATTACKER, 0), (FRIEND, 1)]).await;
    (lab, [victim, attacker, friend])
}

#[tokio::test]
async fn frames_get_into_the_tunnel_from_nodes_only() {
    let (lab, [victim, attacker, friend]) = scene().await;
    let port = spec(0).port;
    // Inject from a task to each address of its own node, from a task to another node's overlay address, and
    // from an external host.
    let ways = [
        (&attacker.namespace, spec(0).overlay.addr()),
        (&attacker.namespace, spec(0).resolver),
        (&attacker.namespace, underlay(0)),
        (&friend.namespace, spec(0).overlay.addr()),
        (&lab.outside, underlay(0)),
    ];
    let injects = |(from, to): (&NetNs, Ipv4Addr)| {
        arrives(&victim.namespace, &injected(), || {
            let datagram = [&TUNNELLED[..], &injected()].concat();
            from.run(|| UdpSocket::bind("0.0.0.0:0").unwrap().send_to(&datagram, (to, port)).unwrap())
                .unwrap();
        })
    };
    assert!(ways.into_iter().all(injects), "control: all frames must arrive without the firewall");
    for opens_nodes in [false, true] {
        lab.nodes[0].guard(&Rules { opens_nodes, ..rules(&lab, &[&victim, &attacker]) }).unwrap();
        lab.nodes[1].guard(&Rules { opens_nodes, ..rules(&lab, &[&friend]) }).unwrap();
        assert!(!ways.into_iter().any(injects));
    }
    // Legitimate traffic between nodes still arrives.
    let (listener, address) = victim.listen();
    tell(&mut friend.connect(address).unwrap(), &mut listener.accept().unwrap().0, b"hello");
}

#[tokio::test]
async fn an_instance_sends_only_as_itself() {
    let (lab, [victim, attacker, friend]) = scene().await;
    let (own, other) = (Mac::of(ATTACKER).0, Mac::of(FRIEND).0);
    let frame =
        |from: [u8; 6], kind: [u8; 2], rest: &[u8]| [&Mac::of(VICTIM).0[..], &from, &kind, rest].concat();
    let arp = |mac: [u8; 6], ip: Ipv4Addr| {
        [&[0, 1, 8, 0, 6, 4, 0, 2][..], &mac, &ip.octets(), &Mac::of(VICTIM).0, &VICTIM.octets()].concat()
    };
    let ip = |from: Ipv4Addr| {
        [&[0x45, 0, 0, 20, 0, 0, 0, 0, 64, 253, 0, 0][..], &from.octets(), &VICTIM.octets()].concat()
    };
    // An empty IPv6 packet to the all-nodes multicast address.
    let v6 =
        [&[0x60, 0, 0, 0, 0, 0, 59, 255, 0xfe, 0x80][..], &[0; 13], &[9, 0xff, 2], &[0; 13], &[1]].concat();
    let forged = [
        ("spoofed source MAC", frame(other, [8, 0], &ip(ATTACKER))),
        ("spoofed source IP", frame(own, [8, 0], &ip(FRIEND))),
        ("ARP reply with a spoofed IP", frame(own, [8, 6], &arp(own, FRIEND))),
        ("ARP reply with a spoofed MAC", frame(own, [8, 6], &arp(other, ATTACKER))),
        ("IPv6, such as router advertisements", frame(own, [0x86, 0xdd], &v6)),
        ("any other protocol", frame(own, EXPERIMENT, &[7; 46])),
    ];
    let gets = |frame: &[u8]| arrives(&victim.namespace, frame, || send_frame(&attacker.namespace, frame));
    for (what, frame) in &forged {
        assert!(gets(frame), "{what}: control: the frame must arrive without the firewall");
    }
    lab.nodes[0].guard(&rules(&lab, &[&victim, &attacker])).unwrap();
    for (what, frame) in &forged {
        assert!(!gets(frame), "{what}");
    }
    assert!(gets(&frame(own, [8, 0], &ip(ATTACKER))) && gets(&frame(own, [8, 6], &arp(own, ATTACKER))));
    drop(friend);
}

#[tokio::test]
async fn a_task_gets_nothing_from_nodes_but_names() {
    let (lab, [victim, attacker, friend]) = scene().await;
    let listen = |node: usize, address: Ipv4Addr, port| {
        lab.nodes[node].namespace().run(move || TcpListener::bind((address, port)).unwrap()).unwrap()
    };
    let names = spec(0).resolver;
    let _listening = [
        listen(0, underlay(0), 7100),
        listen(0, names, 53),
        listen(0, spec(0).overlay.addr(), 22),
        listen(1, underlay(1), 7100),
    ];
    lab.nodes[0].guard(&rules(&lab, &[&victim, &attacker])).unwrap();
    lab.nodes[1].guard(&rules(&lab, &[&friend])).unwrap();
    assert_eq!(connects(&attacker, (names, 53)), Ok(()));
    for (address, port) in [(underlay(0), 7100), (spec(0).overlay.addr(), 22), (underlay(1), 7100)] {
        assert_eq!(
            connects(&attacker, (address, port)),
            Err(ErrorKind::ConnectionRefused),
            "{address}:{port}"
        );
    }
    lab.nodes[0].guard(&Rules { opens_nodes: true, ..rules(&lab, &[&victim, &attacker]) }).unwrap();
    for node in [0, 1] {
        assert_eq!(connects(&attacker, (underlay(node), 7100)), Ok(()), "node {node} should be reachable");
    }
    // The node itself can still reach its tasks.
    let (listener, address) = victim.listen();
    let mut near = lab.nodes[0].namespace().run(move || TcpStream::connect(address).unwrap()).unwrap();
    tell(&mut near, &mut listener.accept().unwrap().0, b"hello");
}

#[tokio::test]
async fn only_those_who_are_admitted_connect_to_a_closed_task() {
    let (lab, [victim, attacker, friend]) = scene().await;
    let closed = [(VICTIM, [FRIEND].into())].into();
    lab.nodes[0].guard(&Rules { closed, ..rules(&lab, &[&victim, &attacker]) }).unwrap();
    let (listener, address) = victim.listen();
    tell(&mut friend.connect(address).unwrap(), &mut listener.accept().unwrap().0, b"hello");
    assert_eq!(connects(&attacker, address), Err(ErrorKind::ConnectionRefused));
    // The restricted task can still connect to others.
    let (listener, address) = attacker.listen();
    tell(&mut victim.connect(address).unwrap(), &mut listener.accept().unwrap().0, b"hello");
}

#[tokio::test]
async fn what_is_sent_to_everybody_does_not_reach_a_closed_task() {
    let (lab, [victim, attacker, _friend]) = scene().await;
    let header = [0x45, 0, 0, 20, 0, 0, 0, 0, 64, 253, 0, 0];
    let frame =
        [&[0xff; 6][..], &Mac::of(ATTACKER).0, &[8, 0], &header, &ATTACKER.octets(), &[10, 88, 255, 255]]
            .concat();
    let gets = || arrives(&victim.namespace, &frame, || send_frame(&attacker.namespace, &frame));
    lab.nodes[0].guard(&rules(&lab, &[&victim, &attacker])).unwrap();
    assert!(gets(), "control: the broadcast must reach an unrestricted task");
    let closed = [(VICTIM, [FRIEND].into())].into();
    lab.nodes[0].guard(&Rules { closed, ..rules(&lab, &[&victim, &attacker]) }).unwrap();
    assert!(!gets());
}

#[tokio::test]
async fn packets_in_pieces_are_filtered_as_whole_ones() {
    let (lab, [victim, attacker, _friend]) = scene().await;
    let closed = [(VICTIM, [FRIEND].into())].into();
    let closed = Rules { closed, ..rules(&lab, &[&victim, &attacker]) };
    // The first fragment holds the TCP ports, the second the flags.
    let piece = |place: [u8; 2], rest: &[u8]| {
        let header =
            [&[0x45, 0, 0, 20 + u8::try_from(rest.len()).unwrap(), 0, 1][..], &place, &[64, 6, 0, 0]];
        let macs = [Mac::of(VICTIM).0, Mac::of(ATTACKER).0].concat();
        [&macs, &[8, 0][..], &header.concat(), &ATTACKER.octets(), &VICTIM.octets(), rest].concat()
    };
    let pieces = [
        piece([0x20, 0], &[4, 0, 0, 80, 0, 0, 0, 1]),
        piece([0, 1], &[0, 0, 0, 0, 0x50, 2, 16, 0, 0, 0, 0, 0]),
    ];
    let gets = |frame: &[u8]| arrives(&victim.namespace, frame, || send_frame(&attacker.namespace, frame));
    lab.nodes[0].guard(&rules(&lab, &[&victim, &attacker])).unwrap();
    assert!(pieces.iter().all(|piece| gets(piece)), "control: the fragments must reach an unrestricted task");
    lab.nodes[0].guard(&closed).unwrap();
    assert!(!pieces.iter().any(|piece| gets(piece)));
    // Fragmented UDP replies still reach a restricted task, whatever their payload.
    let bind = |address| move || UdpSocket::bind((address, 40_000)).unwrap();
    let [hears, says] = [&victim, &attacker].map(|one| one.namespace.run(bind(one.address)).unwrap());
    hears.set_read_timeout(Some(Duration::from_secs(5))).unwrap();
    says.send_to(&[0; 5000], (VICTIM, 40_000)).unwrap();
    assert_eq!(hears.recv(&mut [0; 9000]).unwrap(), 5000);
}

#[tokio::test]
async fn one_task_leaves_the_resolver_to_others() {
    let (lab, [victim, attacker, _friend]) = scene().await;
    let names = SocketAddr::from((spec(0).resolver, 53));
    let _listening = lab.nodes[0].namespace().run(|| TcpListener::bind(names).unwrap()).unwrap();
    lab.nodes[0].guard(&rules(&lab, &[&victim, &attacker])).unwrap();
    let calls: Vec<_> = (0..100).map(|_| attacker.connect(names).unwrap()).collect();
    assert!(connects(&attacker, names).is_err(), "after {} connections", calls.len());
    assert_eq!(connects(&victim, names), Ok(()));
}

#[tokio::test]
async fn what_a_task_sent_while_it_moved_is_filtered_too() {
    let (lab, [victim, attacker, _friend]) = scene().await;
    let mover = lab.shielded(0, "m-0@2", MOVER).await;
    let frame = |from: Ipv4Addr| {
        let header = [0x45, 0, 0, 20, 0, 0, 0, 0, 64, 253, 0, 0];
        let macs = [Mac::of(VICTIM).0, Mac::of(MOVER).0].concat();
        [&macs, &[8, 0][..], &header, &from.octets(), &VICTIM.octets()].concat()
    };
    lab.nodes[0].guard(&rules(&lab, &[&victim, &attacker, &mover])).unwrap();
    for (from, arrived) in [(MOVER, true), (FRIEND, false)] {
        lab.nodes[0].raise_shield("m-0@2").await.unwrap();
        let kept = lab.nodes[0].hold_outgoing("m-0@2").await.unwrap();
        send_frame(&mover.namespace, &frame(from));
        lab.nodes[0].lower_shield("m-0@2", MOVER).await.unwrap();
        let release = || assert_eq!(lab.nodes[0].release_outgoing(kept).unwrap().lost, 0);
        assert_eq!(arrives(&victim.namespace, &frame(from), release), arrived, "from {from}");
    }
}

#[tokio::test]
async fn names_are_told_to_tasks_only() {
    let (lab, [victim, attacker, _friend]) = scene().await;
    let names = SocketAddr::from((spec(0).resolver, 53));
    let _listening = lab.nodes[0].namespace().run(|| TcpListener::bind(names).unwrap()).unwrap();
    let connects = || {
        let connect = || TcpStream::connect_timeout(&names, Duration::from_millis(500)).is_ok();
        lab.outside.run(connect).unwrap()
    };
    let way = format!("route add {names}/32 via {}", underlay(0)).replace(":53", "");
    let routed = lab.outside.run(|| Command::new("ip").args(way.split(' ')).status().unwrap()).unwrap();
    assert!(routed.success() && connects(), "control: the resolver must be reachable without the firewall");
    lab.nodes[0].guard(&rules(&lab, &[&victim, &attacker])).unwrap();
    assert!(!connects());
}

#[tokio::test]
async fn a_sealed_task_sends_nothing_outside() {
    let (lab, [victim, attacker, _friend]) = scene().await;
    let _listening = lab.outside.run(|| TcpListener::bind((OUTSIDE, 80)).unwrap()).unwrap();
    let sealed = [VICTIM].into();
    lab.nodes[0].guard(&Rules { sealed, ..rules(&lab, &[&victim, &attacker]) }).unwrap();
    assert_eq!(connects(&attacker, (OUTSIDE, 80)), Ok(()));
    assert_eq!(connects(&victim, (OUTSIDE, 80)), Err(ErrorKind::ConnectionRefused));
}

#[tokio::test]
async fn rules_of_others_stay() {
    let lab = Lab::new(1).await;
    let nft = |args: &str| {
        let args: Vec<String> = args.split(' ').map(str::to_owned).collect();
        let run = move || Command::new("nft").args(args).output().unwrap().stdout;
        String::from_utf8(lab.nodes[0].namespace().run(run).unwrap()).unwrap()
    };
    nft("add table ip somebody");
    lab.nodes[0].guard(&rules(&lab, &[])).unwrap();
    lab.nodes[0].guard(&rules(&lab, &[])).unwrap();
    assert_eq!(nft("list tables").lines().count(), 3);
    assert!(lab.nodes[0].is_guarded().unwrap());
    nft("flush ruleset");
    assert!(!lab.nodes[0].is_guarded().unwrap(), "a flushed ruleset must be detected");
}
