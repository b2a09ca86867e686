//! Tests for service IPs on the real kernel, with a dedicated cgroup and real sockets.

#![expect(clippy::unwrap_used, reason = "tests panic on unexpected errors")]

use std::fs;
use std::io::{ErrorKind, Read};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::path::PathBuf;
use std::thread;

use dray_network::Service;
use dray_services::ServiceTable;
use ipnet::Ipv4Net;

const SHOP: Ipv4Addr = Ipv4Addr::new(10, 89, 0, 5);
const TASKS: [Ipv4Addr; 3] =
    [Ipv4Addr::new(127, 1, 0, 1), Ipv4Addr::new(127, 1, 0, 2), Ipv4Addr::new(127, 1, 0, 3)];

/// A threaded cgroup that individual test threads can enter, removed on drop. It has to be a child
/// of the process's own cgroup.
struct TestCgroup(PathBuf);

impl TestCgroup {
    fn new(name: &str) -> TestCgroup {
        let mounts = fs::read_to_string("/proc/self/mounts").unwrap();
        let mut mounts = mounts.lines().map(|line| line.split(' ').collect::<Vec<_>>());
        let mount = mounts.find(|mount| mount[2] == "cgroup2").expect("a cgroup2 mount");
        let own = fs::read_to_string("/proc/self/cgroup").unwrap();
        let own =
            own.lines().find_map(|line| line.strip_prefix("0::/")).expect("a cgroup v2 entry");
        let name = format!("dray-test-{name}-{}", std::process::id());
        let dir = PathBuf::from(mount[1]).join(own).join(name);
        fs::create_dir(&dir).unwrap();
        fs::write(dir.join("cgroup.type"), "threaded").unwrap();
        TestCgroup(dir)
    }

    /// Runs `work` on a thread inside the cgroup.
    fn run<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        let work = || {
            fs::write(self.0.join("cgroup.threads"), nix::unistd::gettid().to_string()).unwrap();
            work()
        };
        thread::scope(|scope| scope.spawn(work).join().unwrap())
    }
}

impl Drop for TestCgroup {
    fn drop(&mut self) {
        let _ = fs::remove_dir(&self.0);
    }
}

const RESOLVER: Ipv4Addr = Ipv4Addr::new(127, 88, 0, 53);

fn range() -> Ipv4Net {
    "10.89.0.0/16".parse().unwrap()
}

fn service(tasks: &[Ipv4Addr], sticky: bool) -> Service {
    Service { tasks: tasks.to_vec(), sticky }
}

#[test]
fn connections_are_balanced_across_tasks() {
    let group = TestCgroup::new("tcp");
    let listeners = TASKS.map(|task| TcpListener::bind((task, 0)).unwrap());
    let port = listeners[0].local_addr().unwrap().port();
    let listeners =
        [listeners[0].try_clone().unwrap(), TcpListener::bind((TASKS[1], port)).unwrap()];
    let mut services = ServiceTable::new(range(), RESOLVER).unwrap();
    services.replace(&[(SHOP, service(&TASKS[..2], false))].into()).unwrap();
    services.attach(&group.0).unwrap();

    let connect = |to: SocketAddr| {
        group.run(move || TcpStream::connect(to).map(|stream| stream.peer_addr().unwrap()))
    };
    let reached = |count: usize, to: SocketAddr| {
        let peers: Vec<SocketAddr> = (0..count).map(|_| connect(to).unwrap()).collect();
        TASKS.map(|task| peers.iter().filter(|peer| peer.ip().to_canonical() == task).count())
    };
    let [first, second, _] = reached(64, (SHOP, port).into());
    assert!(first > 10 && second > 10 && first + second == 64, "{first} and {second}");

    // Connect with an IPv4-mapped address, as Java does.
    assert_eq!(reached(8, (SHOP.to_ipv6_mapped(), port).into()).iter().sum::<usize>(), 8);
    // One task is removed, and a new agent replaces the programs.
    let mut services = ServiceTable::new(range(), RESOLVER).unwrap();
    services.replace(&[(SHOP, service(&TASKS[1..2], true))].into()).unwrap();
    services.attach(&group.0).unwrap();
    assert_eq!(reached(8, (SHOP, port).into()), [0, 8, 0]);

    drop(listeners);
}

#[test]
fn session_affinity_keeps_same_task() {
    let group = TestCgroup::new("sticky");
    let port = TcpListener::bind((TASKS[0], 0)).unwrap().local_addr().unwrap().port();
    let _listeners = TASKS.map(|task| TcpListener::bind((task, port)).unwrap());
    let mut services = ServiceTable::new(range(), RESOLVER).unwrap();
    services.replace(&[(SHOP, service(&TASKS, true))].into()).unwrap();
    services.attach(&group.0).unwrap();

    let peer = || group.run(move || TcpStream::connect((SHOP, port)).unwrap().peer_addr().unwrap());
    let first = peer();
    assert!((0..20).all(|_| peer() == first));
}

#[test]
fn udp_replies_come_from_service_ip() {
    let group = TestCgroup::new("udp");
    let server = UdpSocket::bind((TASKS[0], 0)).unwrap();
    let port = server.local_addr().unwrap().port();
    let mut services = ServiceTable::new(range(), RESOLVER).unwrap();
    services.replace(&[(SHOP, service(&TASKS[..1], false))].into()).unwrap();
    services.attach(&group.0).unwrap();

    for own in ["0.0.0.0:0", "[::]:0"] {
        let mapped = own.starts_with('[');
        let client = group.run(|| UdpSocket::bind(own).unwrap());
        let to: SocketAddr =
            if mapped { (SHOP.to_ipv6_mapped(), port).into() } else { (SHOP, port).into() };
        let mut heard = [0; 5];

        let from = group.run(|| {
            client.send_to(b"hello", to).unwrap();
            let (_, from) = server.recv_from(&mut heard).unwrap();
            server.send_to(b"there", from).unwrap();
            client.recv_from(&mut heard).unwrap().1
        });
        assert_eq!((&heard, from), (b"there", to));
    }
}

#[test]
fn docker_dns_address_redirects_to_resolver() {
    let group = TestCgroup::new("dns");
    let udp = UdpSocket::bind((RESOLVER, 53)).unwrap();
    let _tcp = TcpListener::bind((RESOLVER, 53)).unwrap();
    udp.set_read_timeout(Some(std::time::Duration::from_secs(20))).unwrap();

    let services = ServiceTable::new(range(), RESOLVER).unwrap();
    services.attach(&group.0).unwrap();
    let docker = SocketAddr::from(([127, 0, 0, 11], 53));
    group.run(|| {
        assert_eq!(TcpStream::connect(docker).unwrap().peer_addr().unwrap().ip(), RESOLVER);
        let other_port = UdpSocket::bind("0.0.0.0:0").unwrap();
        other_port.connect((docker.ip(), 54)).unwrap();
        assert_eq!(other_port.peer_addr().unwrap().ip(), docker.ip());

        for is_connected in [false, true] {
            let client = UdpSocket::bind("0.0.0.0:0").unwrap();
            if is_connected {
                client.connect(docker).and_then(|()| client.send(b"?")).unwrap()
            } else {
                client.send_to(b"?", docker).unwrap()
            };

            udp.send_to(b"!", udp.recv_from(&mut [0]).unwrap().1).unwrap();
            assert_eq!(client.recv_from(&mut [0]).unwrap().1, docker);
        }
    });
}

#[test]
fn handles_many_services() {
    let mut services = ServiceTable::new(range(), RESOLVER).unwrap();
    let address =
        |number: u16| Ipv4Addr::from(u32::from(Ipv4Addr::new(10, 89, 0, 0)) + u32::from(number));
    let mut wanted: std::collections::BTreeMap<_, _> =
        (1..=1000).map(|n| (address(n), service(&[SHOP; 10], false))).collect();
    let started = std::time::Instant::now();
    services.replace(&wanted).unwrap();

    let all = started.elapsed();
    wanted.insert(address(7), service(&TASKS, false));
    let started = std::time::Instant::now();
    services.replace(&wanted).unwrap();
    eprintln!("1,000 services with 10 tasks each: {all:?}; one change: {:?}", started.elapsed());

    services.replace(&[].into()).unwrap();
}

#[test]
fn non_service_addresses_are_unchanged() {
    let group = TestCgroup::new("none");
    let services = ServiceTable::new(range(), RESOLVER).unwrap();
    services.attach(&group.0).unwrap();

    let mut near = None;
    let listener = TcpListener::bind((TASKS[0], 0)).unwrap();
    let to = listener.local_addr().unwrap();
    near.replace(group.run(move || TcpStream::connect(to).unwrap()));
    drop(listener.accept().unwrap());

    assert_eq!(
        near.unwrap().read(&mut [0]).map_err(|error| error.kind()),
        Ok::<_, ErrorKind>(0),
        "addresses that are not service IPs should be unchanged"
    );
}

#[test]
fn consecutive_udp_sockets_choose_different_tasks() {
    let group = TestCgroup::new("cookies");
    let server = UdpSocket::bind((TASKS[0], 0)).unwrap();
    server.set_read_timeout(Some(std::time::Duration::from_millis(200))).unwrap();
    let port = server.local_addr().unwrap().port();
    let mut services = ServiceTable::new(range(), RESOLVER).unwrap();
    services.replace(&[(SHOP, service(&TASKS[..2], false))].into()).unwrap();
    services.attach(&group.0).unwrap();

    group.run(|| {
        for _ in 0..40 {
            UdpSocket::bind("0.0.0.0:0").unwrap().send_to(b"?", (SHOP, port)).unwrap();
        }
    });

    let received = std::iter::from_fn(|| server.recv(&mut [0]).ok()).count();
    assert!((1..40).contains(&received), "one of two tasks got {received} of 40");
}
