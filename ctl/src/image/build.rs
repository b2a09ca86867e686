//! Builds an image locally with buildah and imports it directly into the cluster.
//!
//! Intermediate archives are unlinked temporary files, so Ctrl-C leaves nothing behind.

use std::collections::BTreeSet;
use std::fs::File;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::{Context, ensure};
use dray_api::Object as _;
use dray_client::{Client, Selection};
use dray_model::image::normalized;
use dray_proto::v1::Image;
use tokio::process::Command;

use super::details::ImageDetails;
use crate::output::Printer;

/// The inputs of a container image build.
#[derive(Debug, Clone, Default)]
pub(crate) struct BuildOptions {
    /// The build context directory.
    pub(crate) context: PathBuf,
    /// Path of the Dockerfile, relative to the working directory. Defaults to the Containerfile or
    /// Dockerfile in the context.
    pub(crate) dockerfile: Option<PathBuf>,
    /// Build arguments, each as `NAME=VALUE` or `NAME`.
    pub(crate) args: Vec<String>,
    /// The stage of a multi-stage Dockerfile to stop at.
    pub(crate) target: Option<String>,
    /// The name that the built container image gets in the cluster.
    pub(crate) name: String,
    /// Extra options for `buildah build`.
    pub(crate) options: Vec<String>,
}

/// A Dockerfile's base image (`FROM`), downloaded from the cluster so that buildah can use it.
struct BaseImage {
    /// The base image's name as written in the Dockerfile.
    name: String,
    archive: AnonymousFile,
    has_full_history: bool,
}

/// Builds an image and imports it into the cluster. buildah's output goes to stderr.
pub(crate) async fn build(
    client: &Client,
    build: &BuildOptions,
    out: &mut Printer,
) -> anyhow::Result<Image> {
    require_linux_host(&build.name)?;
    let dockerfile = build.find_dockerfile()?;
    let bases = export_base_images(client, &dockerfile, out).await?;

    // Track the image by ID: its name may resolve to a different image, for example during
    // concurrent builds.
    let id_file = AnonymousFile::new()?;
    let mut buildah = buildah_command(build, &dockerfile, &bases, &id_file.path())?;
    let status = buildah.stdin(Stdio::null()).stdout(std::io::stderr()).status().await;
    let status = status.context(
        "failed to run buildah, which is required to build images (on Debian: apt-get install \
         buildah)",
    )?;
    ensure!(status.success(), "failed to build image {}; see the buildah output above", build.name);

    let id = std::fs::read_to_string(id_file.path())
        .context("failed to read the ID of the built image")?;
    let archive = save_with_buildah(id.trim().trim_start_matches("sha256:")).await?;
    import_archive(client, &archive, &build.name, out).await
}

/// Returns the command that builds the image, and writes its ID to `id_file`.
fn buildah_command(
    build: &BuildOptions,
    dockerfile: &Path,
    bases: &[BaseImage],
    id_file: &Path,
) -> std::io::Result<Command> {
    let mut buildah = Command::new("buildah");
    // The OCI format would drop HEALTHCHECK and SHELL.
    buildah.args(["build", "--format", "docker", "--tag", &build.name]);
    // buildah keeps its working container if a step fails, or if the Dockerfile has only a FROM.
    buildah.arg("--force-rm");
    buildah.arg("--file").arg(dockerfile).arg("--iidfile").arg(id_file);
    buildah.args(build.args.iter().map(|arg| format!("--build-arg={arg}")));
    if let Some(target) = &build.target {
        buildah.arg(format!("--target={target}"));
    }

    // A base image that the cluster has comes from its exported archive, and not from a registry.
    for base in bases {
        let source = format!("container-image://docker-archive:{}", base.archive.path().display());
        buildah.arg(format!("--build-context={}={source}", base.name));
    }

    // Disable the layer cache where it is unsafe: buildah fails if a base image has an incomplete
    // history, and buildah 1.28 returns a stale image if a changed ARG is used only by an ENV.
    let reuses_layers = build.args.is_empty() && bases.iter().all(|base| base.has_full_history);
    buildah.arg(format!("--layers={reuses_layers}"));
    buildah.args(&build.options).arg(std::path::absolute(&build.context)?);
    Ok(buildah)
}

/// Imports the local image `source` into the cluster as `name`, from the first of buildah, podman
/// and Docker that has it.
pub(crate) async fn import_local(
    client: &Client,
    source: &str,
    name: &str,
    out: &Printer,
) -> anyhow::Result<Image> {
    require_linux_host(name)?;

    let mut failures = String::new();
    for program in ["buildah", "podman", "docker"] {
        let saved = match program {
            "buildah" => save_with_buildah(source).await,
            _ => save_with(program, &["save", source]).await,
        };
        match saved {
            Ok(archive) => return import_archive(client, &archive, name, out).await,
            Err(error) => failures.push_str(&format!("\n  {error:#}")),
        }
    }

    anyhow::bail!("image {source} not found on this machine{failures}")
}

/// Fails on other systems, which have neither buildah nor the `/proc` of [`AnonymousFile`].
fn require_linux_host(image: &str) -> anyhow::Result<()> {
    ensure!(
        cfg!(target_os = "linux"),
        "only on Linux can clusterctl build or read a local image; use Docker or podman:\n  \
         docker build --platform linux/amd64 -t {image} DIRECTORY\n  \
         docker save {image} -o image.tar\n  \
         clusterctl image import image.tar"
    );
    Ok(())
}

/// Exports the Dockerfile's base images from the cluster, skipping those that the cluster doesn't
/// have.
async fn export_base_images(
    client: &Client,
    dockerfile: &Path,
    out: &Printer,
) -> anyhow::Result<Vec<BaseImage>> {
    let text = std::fs::read(dockerfile)
        .with_context(|| format!("failed to read {}", dockerfile.display()))?;
    let known = client.list::<Image>(&Selection::default()).await?;
    let mut bases = Vec::new();
    for name in base_names(&String::from_utf8_lossy(&text)) {
        if known.iter().any(|image| image.name() == normalized(name)) {
            let archive = AnonymousFile::new()?;
            super::export(client, name, &archive.0, out).await?;
            let has_full_history = ImageDetails::get(client, name).await?.has_full_history();
            bases.push(BaseImage { name: name.into(), archive, has_full_history });
        }
    }

    Ok(bases)
}

/// Returns the base images named in a Dockerfile's FROM lines. Names of build stages are excluded,
/// because passing one to buildah as `--build-context` would replace that stage.
fn base_names(dockerfile: &str) -> BTreeSet<&str> {
    let mut names = BTreeSet::new();
    let mut stages = BTreeSet::from(["scratch"]);
    for line in dockerfile.lines() {
        let mut words = line.split_whitespace().filter(|word| !word.starts_with("--"));
        if words.next().is_some_and(|first| first.eq_ignore_ascii_case("from")) {
            names.extend(words.next());
            stages.extend(words.nth(1));
        }
    }
    &names - &stages
}

impl BuildOptions {
    fn find_dockerfile(&self) -> anyhow::Result<PathBuf> {
        let usual = ["Containerfile", "Dockerfile"].map(|name| self.context.join(name));
        let found = self.dockerfile.as_ref().or_else(|| usual.iter().find(|path| path.is_file()));
        let found = found.with_context(|| {
            format!("no Containerfile or Dockerfile found in {}", self.context.display())
        })?;
        Ok(std::path::absolute(found)?)
    }
}

async fn save_with_buildah(image: &str) -> anyhow::Result<AnonymousFile> {
    save_with("buildah", &["push", "--quiet", image, "docker-archive:/dev/stdout"]).await
}

/// Runs a command that writes an image archive to stdout, and captures the archive in a temporary
/// file.
async fn save_with(program: &str, arguments: &[&str]) -> anyhow::Result<AnonymousFile> {
    let archive = AnonymousFile::new()?;
    let mut command = Command::new(program);
    command
        .args(arguments)
        .stdin(Stdio::null())
        .stdout(archive.0.try_clone()?)
        .stderr(Stdio::piped());

    let output = command
        .spawn()
        .with_context(|| format!("failed to run {program}"))?
        .wait_with_output()
        .await?;

    ensure!(
        output.status.success(),
        "{program} failed: {}",
        String::from_utf8_lossy(&output.stderr).trim()
    );

    Ok(archive)
}

async fn import_archive(
    client: &Client,
    archive: &AnonymousFile,
    name: &str,
    out: &Printer,
) -> anyhow::Result<Image> {
    let images = super::import(client, &archive.path(), name, out).await;
    images
        .with_context(|| format!("failed to upload image {name}"))?
        .pop()
        .context("the cluster found no image in the uploaded archive")
}

/// An unlinked temporary file, which disappears when this process exits.
struct AnonymousFile(File);

impl AnonymousFile {
    fn new() -> anyhow::Result<AnonymousFile> {
        // Images are large, and /tmp is often in memory.
        let dir = std::env::var_os("TMPDIR").map_or_else(|| "/var/tmp".into(), PathBuf::from);
        let file = tempfile::tempfile_in(&dir)
            .with_context(|| format!("failed to create a temporary file in {}", dir.display()))?;
        // Let children inherit the descriptor: rootless buildah isn't allowed to open its parent's
        // descriptors.
        rustix::io::fcntl_setfd(&file, rustix::io::FdFlags::empty())?;
        Ok(AnonymousFile(file))
    }

    /// Returns the `/proc/self/fd` path through which this process and its children can open the
    /// file.
    fn path(&self) -> PathBuf {
        format!("/proc/self/fd/{}", self.0.as_raw_fd()).into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn build_removes_working_containers() {
        let build = BuildOptions { context: "/app".into(), ..BuildOptions::default() };
        let buildah = buildah_command(&build, Path::new("Dockerfile"), &[], Path::new("id"));
        assert!(buildah.unwrap().as_std().get_args().any(|arg| arg == "--force-rm"));
    }

    #[test]
    fn base_names_exclude_stages() {
        let text = "from --platform=linux/amd64 rust:1 AS app\nRUN make\nFROM app\nFROM scratch\n  FROM busybox:1\n";
        assert_eq!(base_names(text), ["busybox:1", "rust:1"].into());
    }
}
