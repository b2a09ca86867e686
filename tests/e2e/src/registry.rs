//! Debian's `docker-registry` beside a cluster, in the network namespace of its member `client`, and images for it.

pub mod front;

use crate::client::{connected, enter};
use crate::cluster::Cluster;
use anyhow::{Context, Result, anyhow, ensure};
use container_image::{Digest, OCI_MANIFEST, Platform};
use serde_json::{Value, json};
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

/// The user of a registry that wants a login.
pub const USER: &str = "alice";
/// That user's password.
pub const PASSWORD: &str = "open-sesame-7391";

/// A running registry. It ends when this is dropped.
#[derive(Debug)]
pub struct Registry {
    /// Where the registry listens.
    pub address: SocketAddr,
    netns: PathBuf,
    process: Child,
}

/// A layer of an image.
#[derive(Debug)]
pub struct Layer {
    /// The compressed archive.
    pub blob: Vec<u8>,
    diff_id: Digest,
}

impl Registry {
    /// Starts a registry without TLS and login. Registries with the same directory have the same images.
    ///
    /// # Errors
    /// When it doesn't start.
    pub fn plain(cluster: &Cluster, dir: &Path) -> Result<Registry> {
        Registry::start(cluster, dir, 5000, json!({}))
    }

    /// Starts a registry with TLS and a login. Its certificate, `registry.pem` in the directory, is its own authority.
    ///
    /// # Errors
    /// When it doesn't start.
    pub fn private(cluster: &Cluster, dir: &Path) -> Result<Registry> {
        let ip = cluster.member("client")?.underlay();
        let key = "-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout registry.key";
        sh(
            dir,
            &format!(
                "openssl req -x509 {key} -subj /CN=registry -addext subjectAltName=IP:{ip} -out registry.pem"
            ),
        )?;
        sh(dir, &format!("htpasswd -Bbc users {USER} {PASSWORD}"))?;
        let config = json!({
            "http": { "tls": { "certificate": "registry.pem", "key": "registry.key" } },
            "auth": { "htpasswd": { "realm": "test", "path": "users" } },
        });
        Registry::start(cluster, dir, 5443, config)
    }

    fn start(cluster: &Cluster, dir: &Path, port: u16, mut config: Value) -> Result<Registry> {
        let (netns, address) =
            (cluster.netns("client")?, (cluster.member("client")?.underlay(), port).into());
        config["version"] = json!(0.1);
        config["storage"] = json!({ "filesystem": { "rootdirectory": dir.join("storage") } });
        config["http"]["addr"] = json!(address);
        let file = dir.join(format!("{port}.yaml"));
        std::fs::write(&file, serde_json::to_string_pretty(&config)?)?;
        let mut command = Command::new("nsenter");
        command.arg(format!("--net={}", netns.display())).args(["docker-registry", "serve"]).arg(file);
        let process = command.current_dir(dir).stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;
        let registry = Registry { address, netns, process };
        registry.connect().context("docker-registry must be installed")?;
        Ok(registry)
    }

    /// How many bytes the registries' machine has sent to the cluster.
    ///
    /// # Errors
    /// When the registry has ended.
    pub fn sent_bytes(&self) -> Result<usize> {
        let links = std::fs::read_to_string(format!("/proc/{}/net/dev", self.process.id()))?;
        let sent = links.split_once("eth0:").and_then(|(_, counts)| counts.split_whitespace().nth(8));
        Ok(sent.context("no link")?.parse()?)
    }

    /// Puts an image for this processor into a plain registry, as `name:tag`. Returns its manifest's descriptor.
    ///
    /// # Errors
    /// When the registry refuses.
    pub fn put_image(&self, reference: &str, layers: &[&Layer]) -> Result<Value> {
        let diff_ids: Vec<_> = layers.iter().map(|layer| &layer.diff_id).collect();
        let config = json!({
            "os": "linux",
            "architecture": Platform::host().architecture,
            "config": { "Env": ["PATH=/bin"] },
            "rootfs": { "type": "layers", "diff_ids": diff_ids },
            "history": vec![json!({ "created_by": "a test", "created": "2026-01-01T00:00:00Z" }); layers.len()],
        });
        let put = |layer: &&Layer| {
            self.put_blob(reference, "application/vnd.oci.image.layer.v1.tar+gzip", &layer.blob)
        };
        self.put_artifact(reference, &config, &layers.iter().map(put).collect::<Result<Vec<_>>>()?)
    }

    /// Puts a configuration, and a manifest of it and of blobs that the registry has. Returns the manifest's descriptor.
    ///
    /// # Errors
    /// When the registry refuses.
    pub fn put_artifact(&self, reference: &str, config: &Value, layers: &[Value]) -> Result<Value> {
        let config = self.put_blob(
            reference,
            "application/vnd.oci.image.config.v1+json",
            config.to_string().as_bytes(),
        )?;
        self.put_manifest(
            reference,
            &json!({ "schemaVersion": 2, "mediaType": OCI_MANIFEST, "config": config, "layers": layers }),
        )
    }

    /// Puts a manifest or an index. Returns its descriptor.
    ///
    /// # Errors
    /// When the registry refuses.
    pub fn put_manifest(&self, reference: &str, manifest: &Value) -> Result<Value> {
        let (format, bytes) =
            (manifest["mediaType"].as_str().context("no media type")?, manifest.to_string());
        self.ask(&format!("PUT /v2/{}", reference.replace(':', "/manifests/")), format, bytes.as_bytes())?;
        Ok(descriptor(format, bytes.as_bytes()))
    }

    /// Puts a blob into the repository of `name:tag`. Returns its descriptor.
    ///
    /// # Errors
    /// When the registry refuses.
    pub fn put_blob(&self, reference: &str, format: &str, bytes: &[u8]) -> Result<Value> {
        let (name, digest) = (reference.split(':').next().unwrap_or_default(), Digest::of(bytes));
        if self.ask(&format!("HEAD /v2/{name}/blobs/{digest}"), format, b"").is_err() {
            let answer = self.ask(&format!("POST /v2/{name}/blobs/uploads/"), format, b"")?;
            let place =
                answer.lines().find_map(|line| line.strip_prefix("Location: ")).context("no place")?;
            self.ask(&format!("PUT {place}&digest={digest}"), "application/octet-stream", bytes)?;
        }
        Ok(descriptor(format, bytes))
    }

    fn ask(&self, request: &str, format: &str, body: &[u8]) -> Result<String> {
        let (mut stream, host, length, mut answer) =
            (self.connect()?, self.address, body.len(), String::new());
        write!(
            stream,
            "{request} HTTP/1.0\r\nHost: {host}\r\nContent-Type: {format}\r\nContent-Length: {length}\r\n\r\n"
        )?;
        stream.write_all(body)?;
        stream.read_to_string(&mut answer)?;
        ensure!(answer.starts_with("HTTP/1.0 2"), "{request}: {answer}");
        Ok(answer)
    }

    fn connect(&self) -> Result<TcpStream> {
        inside(&self.netns, || connected(None, self.address))
    }
}

impl Drop for Registry {
    fn drop(&mut self) {
        // The process may have ended by itself.
        let _ = self.process.kill().and_then(|()| self.process.wait());
    }
}

impl Layer {
    /// A layer with a shell and a few commands.
    ///
    /// # Errors
    /// When busybox-static isn't installed.
    pub fn shell() -> Result<Layer> {
        Layer::made_by(
            "mkdir bin; cp /bin/busybox bin; for name in sh cat sleep true; do ln -s busybox bin/$name; done",
        )
    }

    /// A layer of the files that a script makes in an empty directory.
    ///
    /// # Errors
    /// When the script fails.
    pub fn made_by(script: &str) -> Result<Layer> {
        let dir = tempfile::tempdir()?;
        sh(
            dir.path(),
            &format!("mkdir root; cd root; {script}; tar -cf ../layer .; gzip --fast --keep ../layer"),
        )?;
        let read = |name| std::fs::read(dir.path().join(name));
        Ok(Layer { blob: read("layer.gz")?, diff_id: Digest::of(&read("layer")?) })
    }
}

/// Runs a script in a directory, and returns what it has printed.
///
/// # Errors
/// When the script fails.
pub fn sh(dir: &Path, script: &str) -> Result<String> {
    let output = Command::new("sh").args(["-ec", script]).current_dir(dir).output()?;
    ensure!(output.status.success(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Does something on a thread in a network namespace. Threads and processes that it starts are in that namespace, too.
///
/// # Errors
/// Those of the work.
pub fn inside<T: Send>(netns: &Path, work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
    let ended = std::thread::scope(|scope| scope.spawn(|| enter(netns).and_then(|()| work())).join());
    ended.map_err(|_| anyhow!("a thread has panicked"))?
}

fn descriptor(format: &str, bytes: &[u8]) -> Value {
    json!({ "mediaType": format, "digest": Digest::of(bytes), "size": bytes.len() })
}
