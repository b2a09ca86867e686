//! Tests local clusters on the real kernel, with placeholder daemons. Requires root.

use std::fs;
use std::io::Read;
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::Path;

use super::down::{Retain, tear_down};
use super::layout::{Layout, Member};
use super::namespaces;
use super::process::{self, Process};
use super::state::ClusterRecord;
use super::up::{UpOptions, bring_up, create_and_lock_dir, plan_cluster, start_member};
use crate::binaries::Binaries;

/// A test cluster in a temporary directory, torn down on drop.
struct Cluster {
    record: ClusterRecord,
    binaries: Binaries,
    dir: tempfile::TempDir,
}

impl Cluster {
    async fn up() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let program = dir.path().join("placeholder");
        fs::write(&program, "#!/bin/sh\nexec sleep 600\n").unwrap();
        fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();

        let binaries = Binaries {
            scheduler: program.clone(),
            hollow: program.clone(),
            clusterctl: program.clone(),
            agent: program,
        };

        let home = dir.path().join("cluster");
        let options = UpOptions { schedulers: Some(1), nodes: Some(2), ..UpOptions::default() };
        let record = plan_cluster(&home, None, &options).unwrap();
        let cluster = Self { record, binaries, dir };
        cluster.up_again().await;

        cluster
    }

    async fn up_again(&self) {
        let _held = create_and_lock_dir(&self.layout().dir).unwrap();
        bring_up(&self.record, &self.binaries, &mut |_| ()).await.unwrap();
    }

    fn down(&self, leave: Retain) {
        tear_down(&self.layout().dir, leave, &mut |_| ()).unwrap();
    }

    fn layout(&self) -> &Layout {
        &self.record.layout
    }

    fn process(&self, member: Member) -> Process {
        Process::load(&self.layout().process_record(member)).unwrap()
    }

    /// Lists the mounts, namespaces and cgroups that the cluster has on the host.
    fn leftovers(&self) -> Vec<String> {
        let home = self.layout().dir.to_str().unwrap();
        let mounts = fs::read_to_string("/proc/self/mountinfo").unwrap();
        let mut traces: Vec<String> =
            mounts.lines().filter(|line| line.contains(home)).map(str::to_owned).collect();
        let netns = namespaces::find_netns(self.layout()).unwrap();
        traces.extend(netns.iter().map(|pin| pin.display().to_string()));

        traces.extend(
            self.record
                .cgroups
                .iter()
                .filter(|dir| dir.exists())
                .map(|dir| dir.display().to_string()),
        );

        traces
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        let _ = tear_down(&self.layout().dir, Retain::Nothing, &mut |_| ());
    }
}

#[tokio::test]
async fn up_and_down_leave_nothing_behind() {
    let cluster = Cluster::up().await;
    let members = cluster.layout().members();
    let processes: Vec<Process> = members
        .iter()
        .filter(|member| member.has_process())
        .map(|&member| cluster.process(member))
        .collect();
    assert!(processes.len() == 3 && processes.iter().all(|process| process.is_alive()));

    cluster.up_again().await;
    assert_eq!(
        cluster.process(Member::node(1)),
        processes[1],
        "a second up must not restart running daemons"
    );

    cluster.down(Retain::Nothing);
    assert!(!processes.iter().any(|process| process.is_alive()));
    assert_eq!(cluster.leftovers(), [""; 0]);
    assert!(!cluster.layout().dir.exists());
    cluster.down(Retain::Nothing);
}

#[tokio::test]
async fn members_share_network_and_nodes_have_private_run() {
    let cluster = Cluster::up().await;
    let layout = cluster.layout();
    let node = Member::node(1);
    let scheduler = Member::scheduler(1);
    let listener =
        namespaces::inside(layout, scheduler, || Ok(TcpListener::bind(scheduler.listen())?))
            .unwrap();

    let near = namespaces::inside(layout, node, || {
        fs::write("/run/mark", "node-1")?;
        Ok(TcpStream::connect(scheduler.listen())?)
    })
    .unwrap();

    let (mut far, from) = listener.accept().unwrap();
    assert_eq!(from.ip(), node.underlay());
    drop(near);
    assert_eq!(far.read(&mut [0]).unwrap(), 0);

    let seen_by = |member| {
        namespaces::inside(layout, member, || Ok(Path::new("/run/mark").exists())).unwrap()
    };
    assert!(seen_by(node) && !seen_by(Member::node(2)) && !seen_by(scheduler));

    // A node's /run survives an agent restart.
    process::kill(&[cluster.process(node)]).unwrap();
    assert!(start_member(layout, node, &cluster.binaries).unwrap().is_some());
    assert!(start_member(layout, node, &cluster.binaries).unwrap().is_none());
    let root = format!("/proc/{}/root/run/mark", cluster.process(node).pid);
    assert_eq!(fs::read_to_string(root).unwrap(), "node-1");
}

#[tokio::test]
async fn kept_data_survives_restart() {
    let cluster = Cluster::up().await;
    let layout = cluster.layout();
    let data = layout.data_dir(Member::scheduler(1)).join("log");
    fs::write(&data, "entries").unwrap();
    let certificate = layout.member_dir(Member::node(1)).join("tls/cert.pem");
    let before = fs::read(&certificate).unwrap();

    cluster.down(Retain::Data);
    assert_eq!(cluster.leftovers(), [""; 0]);
    let kept =
        plan_cluster(&layout.dir, ClusterRecord::load(&layout.dir).unwrap(), &UpOptions::default())
            .unwrap();
    assert_eq!(kept, cluster.record);
    cluster.up_again().await;
    assert_eq!(fs::read_to_string(&data).unwrap(), "entries");
    assert_eq!(fs::read(&certificate).unwrap(), before);
}

#[tokio::test]
async fn down_removes_untracked_resources() {
    let cluster = Cluster::up().await;
    let layout = cluster.layout();
    let node = Member::node(1);
    // A daemon without a record, a shell in a namespace, a stray mount and a container's frozen
    // cgroup.
    let daemon = cluster.process(node);
    fs::remove_file(layout.process_record(node)).unwrap();

    let mut shell = namespaces::inside(layout, Member::scheduler(1), || {
        Ok(std::process::Command::new("sleep").arg("600").spawn()?)
    })
    .unwrap();
    let stray = layout.data_dir(node).join("mnt");
    fs::create_dir(&stray).unwrap();

    let flags = nix::mount::MsFlags::empty();
    nix::mount::mount(Some("tmpfs"), &stray, Some("tmpfs"), flags, None::<&str>).unwrap();
    let cgroup = cluster.record.cgroups[0].join("node-1/redis-0@1");
    fs::create_dir_all(&cgroup).unwrap();

    cluster.down(Retain::Nothing);
    assert!(!daemon.is_alive() && !shell.wait().unwrap().success());
    assert_eq!(cluster.leftovers(), [""; 0]);

    assert!(!layout.dir.exists());
}

#[tokio::test]
async fn down_removes_partially_created_cluster() {
    let cluster = Cluster::up().await;
    cluster.down(Retain::Nothing);
    // Simulate a crash during `up`: a record, a namespace, and a pin file that was never mounted.
    fs::create_dir_all(cluster.layout().pins()).unwrap();
    cluster.record.store().unwrap();
    namespaces::ensure_netns(&cluster.layout().netns(Member::node(2))).unwrap();
    fs::write(cluster.layout().netns(Member::node(1)), "").unwrap();
    cluster.down(Retain::Nothing);
    assert_eq!(cluster.leftovers(), [""; 0]);

    // Simulate a directory that was deleted by hand, leaving only namespaces.
    namespaces::ensure_netns(&cluster.layout().netns(Member::node(2))).unwrap();
    cluster.down(Retain::Nothing);
    assert_eq!(cluster.leftovers(), [""; 0]);
}

#[tokio::test]
async fn host_network_is_unchanged() {
    let links = || {
        let mut names: Vec<_> =
            fs::read_dir("/sys/class/net").unwrap().map(|e| e.unwrap().file_name()).collect();
        names.sort();
        (names, fs::read_to_string("/proc/net/route").unwrap())
    };
    let before = links();
    let cluster = Cluster::up().await;
    assert_eq!(links(), before);
    assert!(cluster.dir.path().exists());
}

#[tokio::test]
async fn concurrent_clusters_are_independent() {
    let one = Cluster::up().await;
    let other = Cluster::up().await;
    let kept = other.process(Member::node(1));
    one.down(Retain::Nothing);
    assert!(kept.is_alive());
    assert_eq!(namespaces::find_netns(other.layout()).unwrap().len(), 5);
    other.down(Retain::Nothing);
    assert_eq!(other.leftovers(), [""; 0]);
}

/// No two directories are known to yield the same names, so this test fakes a collision by
/// reassigning the ownership marker.
#[tokio::test]
async fn name_collision_is_rejected_and_owner_untouched() {
    let cluster = Cluster::up().await;
    let home = &cluster.layout().dir;
    let mark = cluster.layout().owner_mark();
    let other = cluster.dir.path().join("other");
    let give = |from: &Path, to: &Path| {
        fs::rename(from, to).unwrap();
        fs::remove_file(&mark).unwrap();
        symlink(to, &mark).unwrap();
    };
    let processes = [Member::scheduler(1), Member::node(1)].map(|member| cluster.process(member));
    give(home, &other);

    let held = create_and_lock_dir(home).unwrap();
    let refused = bring_up(&cluster.record, &cluster.binaries, &mut |_| ()).await.unwrap_err();
    drop(held);
    assert!(
        refused.to_string().contains(&format!("the local cluster in {}", other.display())),
        "{refused}"
    );
    cluster.down(Retain::Nothing);
    assert!(!home.exists());
    assert!(processes.iter().all(|process| process.is_alive()));
    assert_eq!(namespaces::find_netns(cluster.layout()).unwrap().len(), 5);

    give(&other, home);
    cluster.down(Retain::Nothing);
    assert!(!processes.iter().any(|process| process.is_alive()));
    assert_eq!(cluster.leftovers(), [""; 0]);
}

#[tokio::test]
async fn copied_directory_is_independent_of_original() {
    let cluster = Cluster::up().await;
    let home = &cluster.layout().dir;
    let copy = cluster.dir.path().join("copy");
    for file in ["cluster.json", "scheduler-1/process.json", "node-1/process.json"] {
        fs::create_dir_all(copy.join(file).parent().unwrap()).unwrap();
        fs::copy(home.join(file), copy.join(file)).unwrap();
    }
    let copied = ClusterRecord::open(&copy).unwrap().unwrap();
    assert_eq!(copied.layout.dir, copy);
    assert!(copied.cgroups.iter().all(|dir| !cluster.record.cgroups.contains(dir)));

    tear_down(&copy, Retain::Nothing, &mut |_| ()).unwrap();
    assert!(!copy.exists());
    assert!(
        cluster.process(Member::scheduler(1)).is_alive()
            && cluster.process(Member::node(1)).is_alive()
    );
    assert_eq!(namespaces::find_netns(cluster.layout()).unwrap().len(), 5);
}

#[tokio::test]
async fn moved_directory_keeps_its_cluster() {
    let mut cluster = Cluster::up().await;
    let process = cluster.process(Member::scheduler(1));
    // The helper processes are outside the cluster's namespaces, so they can be found only through
    // their records.
    let outside = super::external::HELPER_DIRS
        .map(|dir| Process::load(&cluster.layout().dir.join(dir).join("process.json")));
    let moved = cluster.dir.path().join("moved");
    fs::rename(&cluster.layout().dir, &moved).unwrap();
    let refused = ClusterRecord::open(&moved).unwrap_err();
    assert!(refused.to_string().contains("was moved"), "{refused}");
    tear_down(&moved, Retain::Data, &mut |_| ()).unwrap();
    assert!(outside.iter().all(|process| !process.unwrap().is_alive()));
    assert!(!process.is_alive());
    assert_eq!(cluster.leftovers(), [""; 0]);

    cluster.record = ClusterRecord::open(&moved).unwrap().unwrap();
    cluster.up_again().await;
    assert_eq!(namespaces::find_netns(cluster.layout()).unwrap().len(), 5);
}

#[test]
fn down_ignores_directory_without_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let files = ["logs/mine", "admin/mine", "node-1/mine", "ns/mine", "lock"]
        .map(|name| dir.path().join(name));
    for file in &files {
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        fs::write(file, "").unwrap();
    }

    for leave in [Retain::Data, Retain::Nothing] {
        tear_down(dir.path(), leave, &mut |_| ()).unwrap();
        assert!(files.iter().all(|file| file.exists()), "{leave:?}");
    }
}

#[test]
fn down_fails_while_locked() {
    let dir = tempfile::tempdir().unwrap();
    let _held = create_and_lock_dir(dir.path()).unwrap();
    let refused = tear_down(dir.path(), Retain::Nothing, &mut |_| ()).unwrap_err();
    assert!(refused.to_string().contains("another `clusterctl local`"), "{refused}");
}
