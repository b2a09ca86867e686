//! Runs Debian's `docker-registry` in the network namespace of a cluster's `client` member, and
//! builds test images for it.

pub mod proxy;

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result, anyhow, ensure};
use dray_image::{Digest, OCI_MANIFEST, Platform};
use serde_json::{Value, json};

use crate::client::{connect_from, enter_netns};
use crate::cluster::Cluster;

/// Username for the private registry.
pub const USER: &str = "alice";
/// Password for the private registry.
pub const PASSWORD: &str = "open-sesame-7391";

/// A running image registry, killed on drop.
#[derive(Debug)]
pub struct Registry {
    /// The registry's listen address.
    pub address: SocketAddr,
    netns: PathBuf,
    process: Child,
}

/// A layer of an image.
#[derive(Debug)]
pub struct Layer {
    /// The gzip-compressed layer archive.
    pub blob: Vec<u8>,
    diff_id: Digest,
}

impl Registry {
    /// Starts a registry without TLS or authentication. Registries that share `dir` serve the same
    /// images.
    pub fn plain(cluster: &Cluster, dir: &Path) -> Result<Registry> {
        Registry::start(cluster, dir, 5000, json!({}))
    }

    /// Starts a registry with TLS and basic authentication. Its self-signed certificate is
    /// `registry.pem` in `dir`.
    pub fn private(cluster: &Cluster, dir: &Path) -> Result<Registry> {
        let ip = cluster.member("client")?.underlay();
        let key = "-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout registry.key";
        sh(
            dir,
            &format!(
                "openssl req -x509 {key} -subj /CN=registry -addext subjectAltName=IP:{ip} -out \
                 registry.pem"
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
        let netns = cluster.netns("client")?;
        let address = (cluster.member("client")?.underlay(), port).into();
        config["version"] = json!(0.1);
        config["storage"] = json!({ "filesystem": { "rootdirectory": dir.join("storage") } });
        config["http"]["addr"] = json!(address);

        let file = dir.join(format!("{port}.yaml"));
        std::fs::write(&file, serde_json::to_string_pretty(&config)?)?;
        let mut command = Command::new("nsenter");
        command
            .arg(format!("--net={}", netns.display()))
            .args(["docker-registry", "serve"])
            .arg(file);

        let process =
            command.current_dir(dir).stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;
        let registry = Registry { address, netns, process };
        registry
            .connect()
            .context("failed to connect to the test registry; is docker-registry installed?")?;

        Ok(registry)
    }

    /// Returns the number of bytes sent to the cluster from the registries' network namespace.
    pub fn sent_bytes(&self) -> Result<usize> {
        let links = std::fs::read_to_string(format!("/proc/{}/net/dev", self.process.id()))?;
        let sent =
            links.split_once("eth0:").and_then(|(_, counts)| counts.split_whitespace().nth(8));
        Ok(sent.context("eth0 not found in the registry's network namespace")?.parse()?)
    }

    /// Pushes an image for the host's architecture to a plain registry as `name:tag`. Returns the
    /// manifest's descriptor.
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

    /// Pushes a config blob, and a manifest that references it and the already pushed `layers`.
    /// Returns the manifest's descriptor.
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

    /// Pushes a manifest or an index, and returns its descriptor.
    pub fn put_manifest(&self, reference: &str, manifest: &Value) -> Result<Value> {
        let format = manifest["mediaType"].as_str().context("manifest has no mediaType")?;
        let bytes = manifest.to_string();
        self.send_request(
            &format!("PUT /v2/{}", reference.replace(':', "/manifests/")),
            format,
            bytes.as_bytes(),
        )?;
        Ok(descriptor(format, bytes.as_bytes()))
    }

    /// Pushes a blob to the repository of `name:tag`, and returns its descriptor.
    pub fn put_blob(&self, reference: &str, format: &str, bytes: &[u8]) -> Result<Value> {
        let name = reference.split(':').next().unwrap_or_default();
        let digest = Digest::of(bytes);
        if self.send_request(&format!("HEAD /v2/{name}/blobs/{digest}"), format, b"").is_err() {
            let response =
                self.send_request(&format!("POST /v2/{name}/blobs/uploads/"), format, b"")?;
            let location = response
                .lines()
                .find_map(|line| line.strip_prefix("Location: "))
                .context("upload response has no Location header")?;

            self.send_request(
                &format!("PUT {location}&digest={digest}"),
                "application/octet-stream",
                bytes,
            )?;
        }

        Ok(descriptor(format, bytes))
    }

    fn send_request(&self, request: &str, format: &str, body: &[u8]) -> Result<String> {
        let mut stream = self.connect()?;
        let host = self.address;
        let length = body.len();
        let mut response = String::new();
        write!(
            stream,
            "{request} HTTP/1.0\r\nHost: {host}\r\nContent-Type: {format}\r\nContent-Length: {length}\r\n\r\n"
        )?;
        stream.write_all(body)?;
        stream.read_to_string(&mut response)?;
        ensure!(response.starts_with("HTTP/1.0 2"), "{request} failed: {response}");

        Ok(response)
    }

    fn connect(&self) -> Result<TcpStream> {
        in_netns(&self.netns, || connect_from(None, self.address))
    }
}

impl Drop for Registry {
    fn drop(&mut self) {
        // The process may already have exited.
        let _ = self.process.kill().and_then(|()| self.process.wait());
    }
}

impl Layer {
    /// Builds a layer with a shell and a few commands. Requires busybox-static on the host.
    pub fn shell() -> Result<Layer> {
        Layer::from_script(
            "mkdir bin; cp /bin/busybox bin; for name in sh cat sleep true; do ln -s busybox \
             bin/$name; done",
        )
    }

    /// Builds a layer from the files that `script` creates in an empty directory.
    pub fn from_script(script: &str) -> Result<Layer> {
        let dir = tempfile::tempdir()?;
        sh(
            dir.path(),
            &format!(
                "mkdir root; cd root; {script}; tar -cf ../layer .; gzip --fast --keep ../layer"
            ),
        )?;
        let read = |name| std::fs::read(dir.path().join(name));
        Ok(Layer { blob: read("layer.gz")?, diff_id: Digest::of(&read("layer")?) })
    }
}

/// Runs a shell script in `dir` and returns its stdout.
pub fn sh(dir: &Path, script: &str) -> Result<String> {
    let output = Command::new("sh").args(["-ec", script]).current_dir(dir).output()?;
    ensure!(output.status.success(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Runs `work` on a thread in a network namespace. Threads and processes that it starts inherit the
/// namespace.
pub fn in_netns<T: Send>(netns: &Path, work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
    let ended =
        std::thread::scope(|scope| scope.spawn(|| enter_netns(netns).and_then(|()| work())).join());
    ended.map_err(|_| anyhow!("network namespace thread panicked"))?
}

fn descriptor(format: &str, bytes: &[u8]) -> Value {
    json!({ "mediaType": format, "digest": Digest::of(bytes), "size": bytes.len() })
}
