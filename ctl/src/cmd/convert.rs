//! `convert`: prints the manifests that `apply` would generate from Compose files. Needs no
//! cluster.

use std::process::ExitCode;

use anyhow::Context;
use dray_compose::Project;

use crate::connection::Connection;
use crate::manifest::{self, ComposeArgs};
use crate::output::Printer;

const EXAMPLES: &str = "\
Examples:
  # Convert the Compose file in the current directory
  clusterctl convert

  # Merge two Compose files and save the manifests
  clusterctl convert -f compose.yaml -f production.yaml --profile backup > shop.yaml

`clusterctl apply` also accepts Compose files directly. See docs/compose.md for how each key is
converted.";

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    /// Compose file, or directory containing one (- for stdin). Later files override earlier ones
    #[arg(short = 'f', long = "filename", default_value = ".", value_name = "FILE")]
    files: Vec<String>,
    /// Also print secrets, including their values
    #[arg(long)]
    show_secrets: bool,
    /// Output format
    #[arg(short, long, default_value = "yaml", value_parser = ["yaml", "json"])]
    output: String,
    #[command(flatten)]
    compose: ComposeArgs,
}

/// Runs `clusterctl convert`.
pub(crate) fn run(
    args: &Args,
    connection: &Connection,
    out: &mut Printer,
) -> anyhow::Result<ExitCode> {
    let project = manifest::load(&args.files, &args.compose, connection)?.project;
    let project = project.with_context(|| {
        format!("no Compose file found in {}, only manifests", args.files.join(", "))
    })?;

    let mut manifests = vec![&project.namespace];
    if args.show_secrets {
        manifests.extend(project.secrets.iter());
    }
    manifests.extend(project.public_manifests());

    if args.output == "json" {
        out.json(&serde_json::json!({ "items": manifests }))?;
    } else {
        for manifest in manifests {
            out.line("---")?;
            out.yaml(manifest)?;
        }
    }

    warn_about_omissions(args, &project, out);
    Ok(ExitCode::SUCCESS)
}

/// Warns about the parts of the Compose project that the printed manifests omit.
fn warn_about_omissions(args: &Args, project: &Project, out: &mut Printer) {
    for note in project.warnings.iter() {
        out.warning(note);
    }

    if !args.show_secrets {
        for secret in project.secrets.iter() {
            let name = secret.name();
            out.warning(format_args!("secret/{name} omitted; use --show-secrets to print it"));
        }
    }

    for build in &project.builds {
        out.warning(format_args!(
            "{}: manifests do not support `build`; build {} with `clusterctl image build`",
            build.location, build.image
        ));
    }

    if project.workloads.iter().any(|workload| !workload.depends_on.is_empty()) {
        out.warning(
            "manifests do not support `depends_on` between workloads; all workloads will start at \
             once",
        );
    }
}
