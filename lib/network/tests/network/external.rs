//! Tests for connections between tasks and an external host, including across migrations.

use std::io::ErrorKind;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4, TcpListener, TcpStream, UdpSocket};
use std::time::{Duration, Instant};

use dray_network::{FirewallRules, PublishedPort, Service, Transport};

use crate::lab::{Container, Lab, OUTSIDE, assert_delivers, rules, underlay, v4};
use crate::sys::{dump_connection, restore_connection};

const TASK: Ipv4Addr = Ipv4Addr::new(10, 88, 1, 1);
const OTHER: Ipv4Addr = Ipv4Addr::new(10, 88, 1, 2);

fn published(tasks: &[Ipv4Addr], port: u16) -> PublishedPort {
    let backends = Service { tasks: tasks.to_vec(), sticky: false };
    PublishedPort { backends, port, ready: tasks.iter().copied().collect() }
}

fn accept(listener: &TcpListener) -> (TcpStream, SocketAddr) {
    let (stream, from) = listener.accept().unwrap();
    stream.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
    (stream, from)
}

/// Moves a task's connection to another node, as a migration does.
async fn migrate(
    lab: &Lab,
    stream: TcpStream,
    [from, to]: [usize; 2],
    epoch: u32,
) -> (Container, TcpStream) {
    let old = &lab.nodes[from];
    let new = &lab.nodes[to];
    old.block_ingress(&format!("t-0@{epoch}")).await.unwrap();

    let own = v4(stream.local_addr().unwrap());
    let flows: Vec<_> = old
        .list_flows_and_drop_handshakes(TASK, None)
        .unwrap()
        .into_iter()
        .filter(|flow| flow.task == own)
        .collect();
    assert_eq!(flows.len(), 1, "{flows:?}");

    let connection = dump_connection(stream);
    old.delete_veth(&format!("t-0@{epoch}")).await.unwrap();
    let container = lab.blocked_container(to, &format!("t-0@{}", epoch + 1), TASK).await;
    new.apply_firewall(&rules(lab, &[&container])).unwrap();
    new.route_via_gateways(&flows).await.unwrap();

    let stream = container.namespace.run(|| restore_connection(&connection)).unwrap();
    new.unblock_ingress(&container.instance, TASK).await.unwrap();
    lab.forward(&[(TASK, u8::try_from(to).unwrap())]).await;
    stream.set_read_timeout(Some(Duration::from_secs(10))).unwrap();

    (container, stream)
}

/// A socket in repair mode closes without a packet, as if the network were down.
#[tokio::test]
async fn connections_that_ended_unnoticed_are_not_counted() {
    let lab = Lab::new(2).await;
    let task = lab.container(0, "t-0@1", TASK).await;
    lab.forward(&[(TASK, 0)]).await;
    let (inside, address) = task.listen();
    let outside = lab.outside.run(|| TcpListener::bind((OUTSIDE, 0)).unwrap()).unwrap();
    for (node, tasks) in lab.nodes.iter().zip([&[&task][..], &[]]) {
        let published = [((Transport::Tcp, 8080), published(&[TASK], address.port()))].into();
        node.apply_firewall(&FirewallRules { published, ..rules(&lab, tasks) }).unwrap();
    }

    let mut pairs = Vec::new();
    for _ in 0..2 {
        for node in [0, 1] {
            let far = lab.outside.run(|| TcpStream::connect((underlay(node), 8080))).unwrap();
            pairs.push((far.unwrap(), accept(&inside).0));
        }
        pairs.push((task.connect(outside.local_addr().unwrap()).unwrap(), accept(&outside).0));
    }
    let counts =
        || Vec::from_iter(lab.nodes.iter().map(|node| node.count_nat_flows().unwrap()[&TASK]));
    assert_eq!(counts(), [4, 2]);

    for (one, other) in pairs.split_off(3) {
        dump_connection(one);
        dump_connection(other);
    }
    let deadline = Instant::now() + Duration::from_secs(30);
    while counts() != [2, 1] {
        assert!(Instant::now() < deadline, "{:?}", counts());
        tokio::time::sleep(Duration::from_millis(100)).await;
    }

    for (one, other) in &mut pairs {
        assert_delivers(one, other, b"still open");
    }
}

#[tokio::test]
async fn outbound_connection_survives_migration() {
    let lab = Lab::new(3).await;
    let task = lab.container(0, "t-0@1", TASK).await;
    lab.forward(&[(TASK, 0)]).await;
    lab.nodes[0].apply_firewall(&rules(&lab, &[&task])).unwrap();

    let listener = lab.outside.run(|| TcpListener::bind((OUTSIDE, 0)).unwrap()).unwrap();
    let mut near = task.connect(listener.local_addr().unwrap()).unwrap();
    let (mut far, from) = accept(&listener);
    assert_eq!(from.ip(), underlay(0), "the task should be masqueraded as its node");
    assert_delivers(&mut near, &mut far, b"before");

    let mut container;
    for (epoch, way) in (1..).zip([[0, 1], [1, 2], [2, 0], [0, 2]]) {
        (container, near) = migrate(&lab, near, way, epoch).await;
        for _ in 0..3 {
            assert_delivers(&mut near, &mut far, b"after");
            assert_delivers(&mut far, &mut near, b"and back");
        }

        // New connections use the task's current node.
        let others = container.connect(listener.local_addr().unwrap()).unwrap();
        assert_eq!(listener.accept().unwrap().1.ip(), underlay(u8::try_from(way[1]).unwrap()));
        drop(others);
    }
}

#[tokio::test]
async fn published_port_works_on_every_node() {
    let lab = Lab::new(3).await;
    let task = lab.container(0, "t-0@1", TASK).await;
    lab.forward(&[(TASK, 0)]).await;

    let (listener, address) = task.listen();
    let published = [((Transport::Tcp, 80), published(&[TASK], address.port()))];
    for (node, containers) in lab.nodes.iter().zip([&[&task][..], &[], &[]]) {
        node.apply_firewall(&FirewallRules {
            published: published.clone().into(),
            ..rules(&lab, containers)
        })
        .unwrap();
    }

    let dial = |node: u8| {
        let to: SocketAddr = (underlay(node), 80).into();
        lab.outside.run(move || TcpStream::connect(to).unwrap()).unwrap()
    };
    let mut passed_on = dial(1);
    let mut direct = None;
    let (mut far, from) = accept(&listener);
    assert_eq!(from.ip(), lab.nodes[1].spec().overlay.addr());
    assert_delivers(&mut passed_on, &mut far, b"passed on");

    let near = direct.insert(dial(0));
    let (mut far, from) = accept(&listener);
    assert_eq!(from.ip(), OUTSIDE, "the task should see the client's real address");
    assert_delivers(near, &mut far, b"direct");
    drop(passed_on);

    // The task migrates away from the node that the client connected to, and the connection
    // continues through that node.
    std::thread::sleep(Duration::from_millis(20));
    let mut far = migrate(&lab, far, [0, 1], 1).await;
    assert_delivers(near, &mut far.1, b"after");

    assert_delivers(&mut far.1, near, b"and back");
}

#[tokio::test]
async fn refusal_affects_only_new_connections_from_other_machines() {
    let lab = Lab::new(1).await;
    let task = lab.container(0, "t-0@1", TASK).await;
    let neighbor = lab.container(0, "t-1@1", OTHER).await;
    let (listener, address) = task.listen();

    let apply_rules = |refuses_connections: bool| {
        let published = [((Transport::Tcp, 80), published(&[TASK], address.port()))].into();
        let others = rules(&lab, &[&task, &neighbor]);
        let wanted = FirewallRules { published, refuses_connections, ..others };
        lab.nodes[0].apply_firewall(&wanted).unwrap();
    };
    let to = SocketAddr::from((underlay(0), 80));
    let dial = || lab.outside.run(move || TcpStream::connect(to)).unwrap();

    apply_rules(false);
    let mut near = dial().unwrap();
    let (mut far, _) = accept(&listener);

    apply_rules(true);
    assert_eq!(dial().unwrap_err().kind(), ErrorKind::ConnectionRefused);
    assert_delivers(&mut near, &mut far, b"still open");
    assert_delivers(&mut far, &mut near, b"and back");
    neighbor.connect(to).unwrap();

    apply_rules(false);
    dial().unwrap();
}

#[tokio::test]
async fn handshake_during_migration_succeeds() {
    let lab = Lab::new(2).await;
    let old = lab.container(0, "t-0@1", TASK).await;
    lab.forward(&[(TASK, 0)]).await;

    let to = SocketAddrV4::new(TASK, 80);
    let apply_rules = |node: usize, containers: &[&Container]| {
        let published = [((Transport::Tcp, 80), published(&[TASK], 80))].into();
        lab.nodes[node]
            .apply_firewall(&FirewallRules { published, ..rules(&lab, containers) })
            .unwrap();
    };
    apply_rules(0, &[&old]);
    apply_rules(1, &[]);

    // A frozen task doesn't respond, and the client retransmits its SYN after a second.
    lab.nodes[0].block_ingress("t-0@1").await.unwrap();
    let dialled = SocketAddr::from((underlay(0), 80));
    let dial = move || TcpStream::connect_timeout(&dialled, Duration::from_secs(8)).map(drop);
    let outside = lab.outside.try_clone().unwrap();
    let client = std::thread::spawn(move || outside.run(dial).unwrap());
    std::thread::sleep(Duration::from_millis(200));

    assert_eq!(
        lab.nodes[0].list_flows_and_drop_handshakes(TASK, None).unwrap(),
        [],
        "a connection in the handshake should not be listed"
    );

    lab.nodes[0].delete_veth("t-0@1").await.unwrap();
    apply_rules(0, &[]);
    let new = lab.container(1, "t-0@2", TASK).await;
    apply_rules(1, &[&new]);
    lab.forward(&[(TASK, 1)]).await;
    let _listener = new.namespace.run(|| TcpListener::bind(to).unwrap()).unwrap();

    client.join().unwrap().unwrap();
}

#[tokio::test]
async fn udp_flow_switches_to_ready_task() {
    let lab = Lab::new(1).await;
    let tasks = [lab.container(0, "t-0@1", TASK).await, lab.container(0, "t-1@1", OTHER).await];
    let server = |task: &Container| {
        let address = (task.address, 53);
        let socket = task.namespace.run(move || UdpSocket::bind(address).unwrap()).unwrap();
        socket.set_read_timeout(Some(Duration::from_millis(200))).unwrap();
        socket
    };
    let servers = tasks.each_ref().map(server);

    let lead = |to: &[Ipv4Addr]| {
        let published = [((Transport::Udp, 53), published(to, 53))].into();
        lab.nodes[0]
            .apply_firewall(&FirewallRules { published, ..rules(&lab, &[&tasks[0], &tasks[1]]) })
            .unwrap();
    };

    let client = lab.outside.run(|| UdpSocket::bind((OUTSIDE, 0)).unwrap()).unwrap();
    client.connect((underlay(0), 53)).unwrap();
    let gets = |server: &UdpSocket| {
        // The ICMP error for an undelivered datagram is reported by the next send.
        let _ = client.send(b"who?").or_else(|_| client.send(b"who?"));
        server.recv(&mut [0; 8]).is_ok()
    };

    lead(&[]);
    assert!(!gets(&servers[0]), "no task is ready yet");
    lead(&[TASK]);
    assert!(gets(&servers[0]));
    lead(&[OTHER]);

    assert!(gets(&servers[1]), "the flow should switch to the second task");
}
