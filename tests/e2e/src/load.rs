//! Packages the self-checking `dray-load` workload as an image, and provides a client for its
//! control protocol.

use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpStream, UdpSocket};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use crate::churn::ConnectionChurn;
use crate::client::{connect_from, enter_netns};
use crate::cluster::{Cluster, built_binary, repository};

/// The port on which `dray-load` serves control commands and `INCR`.
pub const CONTROL_PORT: u16 = 6379;
/// The `dray-load` port whose connections stay in the listen backlog until an `accept` command.
pub const BACKLOG_PORT: u16 = 7002;
/// The port of `dray-load`'s TCP echo server.
pub const TCP_ECHO_PORT: u16 = 7003;
/// The port of `dray-load`'s UDP echo server.
pub const UDP_ECHO_PORT: u16 = 7001;

/// Name of the `dray-load` image.
pub const IMAGE: &str = "load:1";

/// A control connection to `dray-load`. It never reconnects.
#[derive(Debug)]
pub struct LoadClient {
    stream: TcpStream,
    responses: BufReader<TcpStream>,
}

impl LoadClient {
    /// Sends a command and returns the response. Times out after a minute.
    pub fn request(&mut self, command: &str) -> Result<String> {
        writeln!(self.stream, "{command}")
            .with_context(|| format!("failed to send command {command}"))?;
        let mut line = String::new();
        let read = self
            .responses
            .read_line(&mut line)
            .with_context(|| format!("failed to read the response to {command}"))?;
        ensure!(read > 0, "connection closed before the response to {command}");
        Ok(line.trim_end().to_owned())
    }

    /// Has `dray-load` verify that its memory, files and sockets are intact.
    pub fn check(&mut self) -> Result<()> {
        let response = self.request("check")?;
        ensure!(response == "ok", "{response}");
        Ok(())
    }

    /// Returns the number of pages that `dray-load` has written since it started.
    pub fn writes(&mut self) -> Result<u64> {
        let response = self.request("writes")?;
        response.parse().with_context(|| response)
    }
}

impl Cluster {
    /// Builds and imports the `dray-load` image.
    pub fn import_load(&self) -> Result<()> {
        self.import_binary("dray-load", IMAGE)
    }

    /// Packages the workspace binary `name` as `image` and imports it.
    pub fn import_binary(&self, name: &str, image: &str) -> Result<()> {
        let dir = tempfile::tempdir()?;
        build_rootfs(name, &dir.path().join("root"))?;
        let archive = dir.path().join("image.tar");
        let mut tar = Command::new("tar");
        tar.arg("-cf").arg(&archive).arg("-C").arg(dir.path().join("root")).arg(".");

        let status = tar.status().context("failed to run tar")?;
        ensure!(status.success(), "tar failed: {status}");
        self.ctl(&["image", "import", &archive.to_string_lossy(), "--name", image]).map(drop)
    }

    /// Connects to a task's `dray-load` from the network namespace of node `from`, and waits until
    /// it has filled its memory.
    pub fn load_client(&self, task: &str, from: &str) -> Result<LoadClient> {
        let stream = self.connect_tcp(task, CONTROL_PORT, from)?;
        let mut load = LoadClient { responses: BufReader::new(stream.try_clone()?), stream };
        load.check().context("initial self-check of dray-load failed")?;
        Ok(load)
    }

    /// Opens a TCP connection to a task from the network namespace of node `from`, retrying for up
    /// to 20 s.
    pub fn connect_tcp(&self, task: &str, port: u16, from: &str) -> Result<TcpStream> {
        let address = SocketAddr::new(self.task(task)?.ip.into(), port);
        let netns = self.netns(from)?;
        let thread = std::thread::spawn(move || connect_from(Some(&netns), address));
        thread.join().map_err(|_| anyhow::anyhow!("connect thread panicked"))?
    }

    /// Waits until a task's `dray-load` listens, then starts `clients` clients that keep connecting
    /// to it from node `from`.
    pub fn start_churn(&self, task: &str, from: &str, clients: usize) -> Result<ConnectionChurn> {
        drop(self.connect_tcp(task, TCP_ECHO_PORT, from)?);
        let address = SocketAddr::new(self.task(task)?.ip.into(), TCP_ECHO_PORT);
        ConnectionChurn::start(&self.netns(from)?, address, clients)
    }

    /// Creates a UDP socket in the network namespace of node `from`, connected to `to`, with a 500
    /// ms read timeout.
    pub fn connect_udp(&self, to: SocketAddr, from: &str) -> Result<UdpSocket> {
        let netns = self.netns(from)?;
        let thread = std::thread::spawn(move || -> Result<UdpSocket> {
            enter_netns(&netns)?;
            let socket = UdpSocket::bind(("0.0.0.0", 0))?;
            socket.connect(to)?;
            socket.set_read_timeout(Some(Duration::from_millis(500)))?;
            Ok(socket)
        });
        thread.join().map_err(|_| anyhow::anyhow!("UDP bind thread panicked"))?
    }
}

/// Builds a root filesystem at `root` with the workspace binary `name` (without debug info) and its
/// shared libraries.
pub fn build_rootfs(name: &str, root: &Path) -> Result<()> {
    for dir in ["bin", "dev", "etc", "proc", "root", "sys", "tmp", "var/tmp"] {
        std::fs::create_dir_all(root.join(dir)).with_context(|| dir.to_owned())?;
    }

    let path = built_binary(name)?;
    copy_without_debug_information(&path, &root.join("bin").join(name))?;
    let output = Command::new("ldd")
        .arg(&path)
        .current_dir(repository())
        .output()
        .context("failed to run ldd")?;
    let text = String::from_utf8_lossy(&output.stdout);

    // `libc.so.6 => /lib/x86_64-linux-gnu/libc.so.6 (0x...)`, `/lib64/ld-linux-x86-64.so.2 (0x...)`
    for library in text.split_whitespace().filter(|word| word.starts_with('/')) {
        let copy = root.join(library.trim_start_matches('/'));
        let dir = copy.parent().context("library path has no parent directory")?;
        std::fs::create_dir_all(dir).with_context(|| dir.display().to_string())?;
        std::fs::copy(library, &copy).with_context(|| library.to_owned())?;
    }

    Ok(())
}

/// Copies a binary without its debug info. Machines without build tools lack `strip`, but their
/// binaries are already stripped.
fn copy_without_debug_information(from: &Path, to: &Path) -> Result<()> {
    match Command::new("strip").arg("--strip-debug").arg("-o").arg(to).arg(from).status() {
        Ok(status) => ensure!(status.success(), "strip failed: {status}"),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            std::fs::copy(from, to).with_context(|| from.display().to_string())?;
        }
        Err(error) => return Err(error).context("failed to run strip"),
    }
    Ok(())
}
