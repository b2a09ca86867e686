//! `image build`: buildah builds an image on this machine, and the result goes straight to the cluster.
//!
//! Archives on their way are files without a name, so nothing is left of them after Ctrl-C.

use super::inspect::Documents;
use crate::client::Client;
use crate::object::{self, Kind};
use crate::output::{Format, Out};
use anyhow::{Context, ensure};
use dray_model::image::normalised;
use dray_proto::v1::Image;
use std::collections::BTreeSet;
use std::fs::File;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use tokio::process::Command;

const EXAMPLES: &str = "\
Examples:
  clusterctl image build -t shop:2 .
  clusterctl image build -t shop:2 -f deploy/Dockerfile --target release --build-arg VERSION=2 .

buildah must be installed on this machine. No registry is needed: the image goes straight to the
cluster. FROM takes an image from the cluster if it is there; buildah pulls the others.";

/// The arguments of `image build`.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(super) struct Args {
    /// The directory with the files that the build may copy
    directory: PathBuf,
    /// Name of the image; the directory's name if it is left out
    #[arg(short, long, value_name = "REFERENCE")]
    tag: Option<String>,
    /// The Dockerfile, if it isn't the Containerfile or Dockerfile in the directory
    #[arg(short, long, value_name = "FILE")]
    file: Option<PathBuf>,
    /// A value for an ARG; without a value it is taken from the environment
    #[arg(long, value_name = "NAME[=VALUE]")]
    build_arg: Vec<String>,
    /// The stage of the Dockerfile at which the build ends
    #[arg(long, value_name = "STAGE")]
    target: Option<String>,
    /// Output format
    #[arg(short, long, default_value = "table")]
    output: Format,
    /// Further options for `buildah build`, such as --no-cache
    #[arg(last = true, value_name = "OPTION")]
    options: Vec<String>,
}

/// What to build.
#[derive(Debug, Clone, Default)]
pub(crate) struct Build {
    /// The directory with the files that the build may copy.
    pub(crate) context: PathBuf,
    /// The Dockerfile's path, from the working directory. `None`: the Containerfile or Dockerfile in the context.
    pub(crate) dockerfile: Option<PathBuf>,
    /// Values for ARG, each as `NAME=VALUE` or `NAME`.
    pub(crate) args: Vec<String>,
    /// The stage at which the build ends.
    pub(crate) target: Option<String>,
    /// The image's name in the cluster.
    pub(crate) name: String,
    /// Further options for `buildah build`.
    pub(crate) options: Vec<String>,
}

/// An image of the cluster on which a Dockerfile builds.
struct Base {
    /// The name as the Dockerfile writes it.
    name: String,
    archive: Nameless,
    has_full_history: bool,
}

/// Runs `image build`.
pub(super) async fn run(args: &Args, client: &Client, out: &mut Out) -> anyhow::Result<()> {
    let context =
        args.directory.canonicalize().with_context(|| format!("open {}", args.directory.display()))?;
    let directory = context.file_name().unwrap_or_default().to_string_lossy().to_lowercase();
    let wanted = Build {
        context,
        dockerfile: args.file.clone(),
        args: args.build_arg.clone(),
        target: args.target.clone(),
        name: args.tag.clone().unwrap_or(directory),
        options: args.options.clone(),
    };
    let image = build(client, &wanted, out).await?;
    super::report(out, vec![image], "built", args.output)
}

/// Builds an image and gives it to the cluster. What buildah prints goes to standard error.
pub(crate) async fn build(client: &Client, build: &Build, out: &mut Out) -> anyhow::Result<Image> {
    let dockerfile = build.find_dockerfile()?;
    let bases = bases(client, &dockerfile, out).await?;
    // The name may mean another image to buildah, for instance if two builds run at once.
    let id = Nameless::new()?;
    let mut buildah = Command::new("buildah");
    // The OCI format would drop HEALTHCHECK and SHELL.
    buildah.args(["build", "--format", "docker", "--tag", &build.name]);
    buildah.arg("--file").arg(dockerfile).arg("--iidfile").arg(id.path());
    buildah.args(build.args.iter().map(|arg| format!("--build-arg={arg}")));
    buildah.args(build.target.iter().map(|target| format!("--target={target}")));
    buildah.args(bases.iter().map(|Base { name, archive, .. }| {
        format!("--build-context={name}=container-image://docker-archive:{}", archive.path().display())
    }));
    // Layers of earlier builds are used again. buildah fails at that if a base lacks a part of its history.
    // buildah 1.28 also overlooks a changed ARG that only an ENV uses, and would return the old image.
    let reuses_layers = build.args.is_empty() && bases.iter().all(|base| base.has_full_history);
    buildah.arg(format!("--layers={reuses_layers}"));
    buildah.args(&build.options).arg(std::path::absolute(&build.context)?);
    let status = buildah.stdin(Stdio::null()).stdout(std::io::stderr()).status().await;
    let status = status.context("run buildah, which builds images (on Debian: apt-get install buildah)")?;
    ensure!(status.success(), "build image {}: buildah has failed, and says why above", build.name);
    let id = std::fs::read_to_string(id.path()).context("read the id of the built image")?;
    let archive = saved_by_buildah(id.trim().trim_start_matches("sha256:")).await?;
    send(client, &archive, &build.name, out).await
}

/// Gives the cluster an image that buildah, podman or Docker has on this machine.
pub(super) async fn send_local(
    client: &Client,
    source: &str,
    name: &str,
    out: &Out,
) -> anyhow::Result<Image> {
    let mut failures = String::new();
    for program in ["buildah", "podman", "docker"] {
        let saved = match program {
            "buildah" => saved_by_buildah(source).await,
            _ => saved_by(program, &["save", source]).await,
        };
        match saved {
            Ok(archive) => return send(client, &archive, name, out).await,
            Err(error) => failures.push_str(&format!("\n  {error:#}")),
        }
    }
    anyhow::bail!(
        "this machine has no image {source}; to push to Docker Hub, name the target docker.io/USER/NAME{failures}"
    )
}

/// Fetches those images after a Dockerfile's FROM that the cluster has.
async fn bases(client: &Client, dockerfile: &Path, out: &Out) -> anyhow::Result<Vec<Base>> {
    let text = std::fs::read(dockerfile).with_context(|| format!("read {}", dockerfile.display()))?;
    let known = object::list(client, Kind::Image, "").await?;
    let mut bases = Vec::new();
    for name in base_names(&String::from_utf8_lossy(&text)) {
        if known.iter().any(|image| image.name() == normalised(name)) {
            let archive = Nameless::new()?;
            super::export::write(client, name, &archive.0, out).await?;
            let has_full_history = Documents::get(client, name).await?.has_full_history();
            bases.push(Base { name: name.into(), archive, has_full_history });
        }
    }
    Ok(bases)
}

/// The words after FROM that name no stage. A build context with a stage's name would replace that stage.
fn base_names(dockerfile: &str) -> BTreeSet<&str> {
    let (mut names, mut stages) = (BTreeSet::new(), BTreeSet::from(["scratch"]));
    for line in dockerfile.lines() {
        let mut words = line.split_whitespace().filter(|word| !word.starts_with("--"));
        if words.next().is_some_and(|first| first.eq_ignore_ascii_case("from")) {
            names.extend(words.next());
            stages.extend(words.nth(1));
        }
    }
    &names - &stages
}

impl Build {
    fn find_dockerfile(&self) -> anyhow::Result<PathBuf> {
        let usual = ["Containerfile", "Dockerfile"].map(|name| self.context.join(name));
        let found = self.dockerfile.as_ref().or_else(|| usual.iter().find(|path| path.is_file()));
        let found = found.with_context(|| format!("{} has no Dockerfile", self.context.display()))?;
        Ok(std::path::absolute(found)?)
    }
}

async fn saved_by_buildah(image: &str) -> anyhow::Result<Nameless> {
    saved_by("buildah", &["push", "--quiet", image, "docker-archive:/dev/stdout"]).await
}

/// Runs a program that prints an image's archive.
async fn saved_by(program: &str, arguments: &[&str]) -> anyhow::Result<Nameless> {
    let archive = Nameless::new()?;
    let mut command = Command::new(program);
    command.args(arguments).stdin(Stdio::null()).stdout(archive.0.try_clone()?).stderr(Stdio::piped());
    let output = command.spawn().with_context(|| format!("run {program}"))?.wait_with_output().await?;
    ensure!(output.status.success(), "{program}: {}", String::from_utf8_lossy(&output.stderr).trim());
    Ok(archive)
}

async fn send(client: &Client, archive: &Nameless, name: &str, out: &Out) -> anyhow::Result<Image> {
    let images = super::import(client, &archive.path(), name, out).await;
    images.with_context(|| format!("send image {name}"))?.pop().context("the cluster has taken no image")
}

/// A temporary file that ends with this process.
struct Nameless(File);

impl Nameless {
    fn new() -> anyhow::Result<Nameless> {
        // Images are large, and /tmp is often in memory.
        let dir = std::env::var_os("TMPDIR").map_or_else(|| "/var/tmp".into(), PathBuf::from);
        let file =
            tempfile::tempfile_in(&dir).with_context(|| format!("make a file in {}", dir.display()))?;
        // Children inherit the descriptor: without root, buildah may not open the files of its parent.
        rustix::io::fcntl_setfd(&file, rustix::io::FdFlags::empty())?;
        Ok(Nameless(file))
    }

    /// The path by which this process and its children open the file.
    fn path(&self) -> PathBuf {
        format!("/proc/self/fd/{}", self.0.as_raw_fd()).into()
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn stages_are_no_bases() {
        let text =
            "from --platform=linux/amd64 rust:1 AS app\nRUN make\nFROM app\nFROM scratch\n  FROM busybox:1\n";
        assert_eq!(super::base_names(text), ["busybox:1", "rust:1"].into());
    }
}
