//! `image build`: buildah builds an image on this machine, and the result goes straight to the cluster.
//!
//! Archives on their way are files without a name, so nothing is left of them after Ctrl-C.

use crate::client::Client;
use crate::output::{Format, Out};
use anyhow::{Context, ensure};
use dray_proto::v1::Image;
use std::fs::File;
use std::os::fd::AsRawFd;
use std::path::PathBuf;
use std::process::Stdio;
use tokio::process::Command;

const EXAMPLES: &str = "\
Examples:
  clusterctl image build -t shop:2 .
  clusterctl image build -t shop:2 -f deploy/Dockerfile --target release --build-arg VERSION=2 .

buildah must be installed on this machine. No registry is needed: the image goes straight to the cluster.";

/// The arguments of `image build`.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(super) struct Args {
    /// The directory with the files that the build may copy
    #[arg(value_name = "DIRECTORY")]
    context: PathBuf,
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
    #[arg(short, long, value_enum, default_value_t)]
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

/// Runs `image build`.
pub(super) async fn run(args: &Args, client: &Client, out: &mut Out) -> anyhow::Result<()> {
    let context = args.context.canonicalize().with_context(|| format!("open {}", args.context.display()))?;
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
    let mut buildah = Command::new("buildah");
    // The OCI format would drop HEALTHCHECK and SHELL.
    buildah.args(["build", "--format", "docker", "--tag", &build.name]);
    buildah.arg("--file").arg(dockerfile);
    buildah.args(build.args.iter().map(|arg| format!("--build-arg={arg}")));
    buildah.args(build.target.iter().map(|target| format!("--target={target}")));
    buildah.args(&build.options).arg(std::path::absolute(&build.context)?);
    let status = buildah.stdin(Stdio::null()).stdout(std::io::stderr()).status().await;
    let status = status.context("run buildah, which builds images (on Debian: apt-get install buildah)")?;
    ensure!(status.success(), "build image {}: buildah has failed, and says why above", build.name);
    let archive = saved_by_buildah(&build.name).await?;
    send(client, &archive, &build.name, out).await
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
