//! A test node with its own directories, cgroup root and busybox image, all removed on drop.
#![allow(dead_code, reason = "each test file uses a different subset")]

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use dray_runtime::{
    Bundle, CgroupRoot, Container, ContainerExit, IdMap, InstanceId, LogLimits, Runtime, ShimEvent,
    SpecOverrides, build_spec, log_files,
};
use oci_spec::image::ImageConfiguration;

/// The first host ID of the test containers' user namespace mapping.
pub(crate) const HOST_ID_BASE: u32 = 700 * 65536;

/// Timeout for any wait in the tests. Exceeding it indicates a hang.
pub(crate) const TEST_TIMEOUT: Duration = Duration::from_secs(20);

static NODES: AtomicU32 = AtomicU32::new(0);

pub(crate) struct Node {
    pub(crate) runtime: Runtime,
    pub(crate) cgroups: CgroupRoot,
    pub(crate) dir: tempfile::TempDir,
}

impl Node {
    pub(crate) fn new() -> Self {
        let dir = tempfile::tempdir().expect("a directory");
        fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o711)).expect("chmod");
        let number = NODES.fetch_add(1, Ordering::Relaxed);
        let name = format!("dray-test-{}-{number}", std::process::id());
        let cgroups = CgroupRoot::discover(Path::new(&name)).expect("cgroup layout");
        cgroups.ensure().expect("cgroup root");
        cgroups.cgroup().confine_devices().expect("confine devices");
        create_image(&dir.path().join("image"));
        let runtime = open_runtime(dir.path());
        Self { runtime, cgroups, dir }
    }

    pub(crate) fn image(&self) -> PathBuf {
        self.dir.path().join("image")
    }

    /// Opens a second runtime on the same directories, like a restarted agent.
    pub(crate) fn other_agent(&self) -> Runtime {
        open_runtime(self.dir.path())
    }

    pub(crate) fn bundle(&self, name: &str, overrides: &SpecOverrides) -> Bundle {
        let instance = InstanceId::new(name).expect("an id");
        Bundle {
            spec: build_spec(&ImageConfiguration::default(), overrides).expect("a specification"),
            user: None,
            idmap: Some(IdMap::at(HOST_ID_BASE)),
            layers: vec![self.image()],
            writable_dir: self.runtime.instance_dir(&instance),
            writable_bytes: 1 << 30,
            device_minors: Vec::new(),
            cgroup: self.cgroups.instance(&instance),
            link: None,
            secret_env: None,
            role: dray_runtime::ContainerRole::Standalone,
            logs: LogLimits::default(),
            journal: None,
            files: Vec::new(),
            instance,
        }
    }

    /// A bundle that runs a shell script.
    pub(crate) fn script(&self, name: &str, script: &str) -> Bundle {
        self.bundle(name, &sh(script))
    }

    pub(crate) fn start(&self, bundle: &Bundle) -> Container {
        let container = self.runtime.create(bundle).expect("create");
        container.start().expect("start");
        container
    }

    /// Runs a container to completion and returns its exit status and log lines.
    pub(crate) fn run(&self, bundle: &Bundle) -> (ContainerExit, Vec<String>) {
        let container = self.start(bundle);
        let exit = wait_exit(&container);
        (exit, self.log(bundle))
    }

    /// The messages in the log, oldest first.
    pub(crate) fn log(&self, bundle: &Bundle) -> Vec<String> {
        let files =
            log_files(&self.runtime.instance_dir(&bundle.instance).join("logs")).expect("a log");
        let text: String =
            files.values().map(|path| fs::read_to_string(path).expect("a log file")).collect();
        let message = |line: &str| {
            let value: serde_json::Value = serde_json::from_str(line).expect("a log line");
            value["m"].as_str().expect("a message").to_owned()
        };
        text.lines().map(message).collect()
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        for instance in self.runtime.list().unwrap_or_default() {
            if let Err(error) = self.runtime.delete(&instance) {
                eprintln!("failed to delete {instance}: {error}");
            }
        }

        if let Err(error) = self.cgroups.cgroup().remove() {
            eprintln!("failed to remove the cgroup root: {error}");
        }
    }
}

fn open_runtime(dir: &Path) -> Runtime {
    let program = Path::new(env!("CARGO_BIN_EXE_dray-container"));
    Runtime::with_shim_binary(dir.join("containers"), dir.join("run"), program).expect("a runtime")
}

fn create_image(image: &Path) {
    for dir in ["bin", "etc", "tmp", "root"] {
        fs::create_dir_all(image.join(dir)).expect("mkdir");
    }

    fs::copy("/bin/busybox", image.join("bin/busybox")).expect("busybox-static must be installed");
    for name in [
        "sh", "cat", "id", "sleep", "true", "false", "ls", "grep", "mount", "hostname", "stty",
        "tty", "dd",
    ] {
        symlink("busybox", image.join("bin").join(name)).expect("link");
    }

    fs::write(image.join("etc/passwd"), "root:x:0:0::/root:/bin/sh\nweb:x:101:102::/srv:/bin/sh\n")
        .expect("write");
    fs::write(image.join("etc/group"), "root:x:0:\nweb:x:102:\nlogs:x:200:web\n").expect("write");
}

pub(crate) fn sh(script: &str) -> SpecOverrides {
    SpecOverrides {
        args: Some(vec!["sh".into(), "-c".into(), script.into()]),
        ..SpecOverrides::default()
    }
}

pub(crate) fn wait_exit(container: &Container) -> ContainerExit {
    let mut events = container.events().expect("events");
    loop {
        match events
            .next_within(TEST_TIMEOUT)
            .expect("an event in time")
            .expect("the shim is running")
        {
            ShimEvent::Exited { exit } => return exit,
            ShimEvent::State { state } => match state.exit {
                Some(exit) => return exit,
                None => continue,
            },
            _other => continue,
        }
    }
}

/// Polls `condition` until it holds. Panics after [`TEST_TIMEOUT`].
pub(crate) fn eventually(what: &str, mut condition: impl FnMut() -> bool) {
    let deadline = std::time::Instant::now() + TEST_TIMEOUT;
    while !condition() {
        assert!(std::time::Instant::now() < deadline, "timed out waiting until: {what}");
        std::thread::sleep(Duration::from_millis(2));
    }
}
