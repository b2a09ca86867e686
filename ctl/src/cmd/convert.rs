//! `convert`: prints the manifests that `apply` makes of Compose files. It needs no cluster.

use crate::manifest::{self, ComposeArgs};
use crate::output::Out;
use anyhow::Context;
use dray_compose::Project;
use std::process::ExitCode;

const EXAMPLES: &str = "\
Examples:
  clusterctl convert                                     the Compose file of this directory
  clusterctl convert -f compose.yaml -f production.yaml --profile backup > shop.yaml

`clusterctl apply` takes Compose files as they are. docs/compose.md says what becomes of each key.";

/// The arguments of `convert`.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    /// A Compose file, a directory that has one, or - for standard input; later files change earlier ones
    #[arg(short = 'f', long = "filename", default_value = ".", value_name = "FILE")]
    files: Vec<String>,
    /// Print the Secrets, too, with their values
    #[arg(long)]
    show_secrets: bool,
    /// Output format
    #[arg(short, long, default_value = "yaml", value_parser = ["yaml", "json"])]
    output: String,
    #[command(flatten)]
    compose: ComposeArgs,
}

/// Runs `convert`.
pub(crate) fn run(args: &Args, out: &mut Out) -> anyhow::Result<ExitCode> {
    let project = manifest::load(&args.files, &args.compose)?.project;
    let project = project
        .with_context(|| format!("{}: there is no Compose file, only manifests", args.files.join(", ")))?;
    let secrets = project.secrets.iter().filter(|_| args.show_secrets);
    let manifests: Vec<_> = secrets.chain(project.public_manifests()).collect();
    if args.output == "json" {
        out.json(&serde_json::json!({ "items": manifests }))?;
    } else {
        for manifest in manifests {
            out.line("---")?;
            out.yaml(manifest)?;
        }
    }
    warn_of_losses(args, &project, out);
    Ok(ExitCode::SUCCESS)
}

/// Says what the printed manifests lack.
fn warn_of_losses(args: &Args, project: &Project, out: &mut Out) {
    project.notes.iter().for_each(|note| out.warning(note));
    for secret in project.secrets.iter().filter(|_| !args.show_secrets) {
        out.warning(format_args!("secret/{} is printed only with --show-secrets", secret.name()));
    }
    for build in &project.builds {
        out.warning(format_args!(
            "{}: a manifest builds nothing; make {} with `clusterctl image build`",
            build.place, build.image
        ));
    }
    if project.workloads.iter().any(|workload| !workload.needs.is_empty()) {
        out.warning("manifests have no `depends_on`: their workloads start together");
    }
}
