//! Tests for aborting connections and changing the MTU in running containers.

use std::io::{ErrorKind, Read};
use std::net::{Ipv4Addr, UdpSocket};

use dray_network::{Netlink, Transport};

use crate::lab::{Container, Lab, assert_delivers};

const TASK: Ipv4Addr = Ipv4Addr::new(10, 88, 1, 1);
const NEAR: Ipv4Addr = Ipv4Addr::new(10, 88, 1, 2);
const GONE: Ipv4Addr = Ipv4Addr::new(10, 88, 1, 3);

#[tokio::test]
async fn connections_to_removed_task_are_aborted() {
    let lab = Lab::new(1).await;
    let task = lab.container(0, "t-0@1", TASK).await;
    let near = lab.container(0, "n-0@1", NEAR).await;
    let gone = lab.container(0, "g-0@1", GONE).await;
    let connect = |to: &Container| {
        let (listener, address) = to.listen();
        (task.connect(address).unwrap(), listener.accept().unwrap().0)
    };
    let (mut waits, _far) = connect(&gone);

    let (mut works, mut answers) = connect(&near);
    let asks = task.namespace.run(|| UdpSocket::bind((TASK, 0)).unwrap()).unwrap();
    asks.connect((GONE, 53)).unwrap();
    lab.nodes[0].delete_veth("g-0@1").await.unwrap();

    for transport in [Transport::Tcp, Transport::Udp] {
        let list = || dray_network::connected_peers(nix::unistd::gettid().as_raw(), transport);
        assert!(task.namespace.run(list).unwrap().unwrap().contains(&GONE), "{transport:?}");
        task.namespace.abort_connections(transport, &[GONE].into()).unwrap();
    }

    assert_eq!(waits.read(&mut [0]).unwrap_err().kind(), ErrorKind::ConnectionAborted);
    assert!(asks.send(b"who?").is_err(), "the UDP socket should be disconnected");
    assert_delivers(&mut works, &mut answers, b"others stay");
}

#[tokio::test]
async fn mtu_change_applies_to_all_containers() {
    let lab = Lab::new(2).await;
    let task = lab.container(0, "t-0@1", TASK).await;
    let far = lab.container(1, "n-0@1", NEAR).await;
    lab.forward(&[(TASK, 0), (NEAR, 1)]).await;

    let (listener, address) = far.listen();
    let mut near = task.connect(address).unwrap();
    let mut answers = listener.accept().unwrap().0;
    assert_delivers(&mut near, &mut answers, &[1; 50_000]);

    let node = &lab.nodes[0];
    let largest = lab.nodes[0].mtu();
    for (wanted, mtu) in [(1300, 1300), (9000, largest), (1200, 1200)] {
        node.set_overlay_mtu(wanted, &[task.namespace.try_clone().unwrap()]).await.unwrap();
        let inside = Netlink::open_in(&task.namespace).unwrap();
        assert_eq!((node.mtu(), inside.get("eth0").await.unwrap().mtu), (mtu, mtu));
        assert_delivers(&mut near, &mut answers, &[2; 50_000]);
    }

    let later = lab.container(0, "l-0@1", GONE).await;
    let inside = Netlink::open_in(&later.namespace).unwrap();
    assert_eq!(inside.get("eth0").await.unwrap().mtu, 1200);
}
