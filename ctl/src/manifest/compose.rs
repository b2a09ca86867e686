//! Compose files passed with `-f`. `dray_compose` converts them to manifests, which are then validated like
//! any other.

use super::source::ManifestFile;
use super::{ManifestProblem, Manifests};
use dray_compose::{ComposeOptions, Project};
use std::path::PathBuf;
use std::sync::Arc;

/// Flags shared by all commands that accept Compose files.
#[derive(Debug, Default, PartialEq, clap::Args)]
pub(crate) struct ComposeArgs {
    /// Project name, used as the prefix of workload names [default: the file's `name`, or its directory name]
    #[arg(short, long, value_name = "NAME", help_heading = "Compose files")]
    project_name: Option<String>,
    /// Enable the services of this profile; '*' enables all profiles
    #[arg(long, value_name = "NAME", help_heading = "Compose files")]
    profile: Vec<String>,
    /// Read environment variables from this file instead of .env
    #[arg(long, value_name = "FILE", help_heading = "Compose files")]
    env_file: Vec<PathBuf>,
}

impl Manifests {
    /// Merges Compose files into one project, adds the manifests generated from it, and returns any errors.
    pub(super) fn add_project(
        &mut self,
        files: Vec<ManifestFile>,
        args: &ComposeArgs,
    ) -> Vec<ManifestProblem> {
        if files.is_empty() {
            let unused = ManifestProblem::in_file(
                "-f",
                "no Compose file given; --project-name, --profile and --env-file apply only to Compose files",
            );
            return if *args == ComposeArgs::default() { Vec::new() } else { vec![unused] };
        }
        let files: Vec<_> = files.into_iter().map(|file| (file.name.into(), file.text)).collect();
        match dray_compose::convert(&files, &args.options()) {
            Ok(project) => self.add_converted(project),
            Err(found) => found
                .iter()
                .map(|problem| ManifestProblem::in_compose(&problem.location, &problem.text))
                .collect(),
        }
    }

    fn add_converted(&mut self, project: Project) -> Vec<ManifestProblem> {
        let mut problems = Vec::new();
        for manifest in project.secrets.iter().chain(project.public_manifests()) {
            let name = manifest.origin("").file.name.clone();
            let compose_origin = Some(manifest.clone());
            match serde_json::to_string_pretty(manifest) {
                Ok(text) => problems.extend(self.add(&Arc::new(ManifestFile { name, text, compose_origin }))),
                Err(error) => problems.push(ManifestProblem::in_file(&name, &error.to_string())),
            }
        }
        self.project = Some(project);
        problems
    }
}

impl ComposeArgs {
    fn options(&self) -> ComposeOptions {
        let texts = std::env::vars_os()
            .filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
        ComposeOptions {
            name: self.project_name.clone(),
            profiles: self.profile.clone(),
            env_files: self.env_file.clone(),
            environment: texts.collect(),
        }
    }
}
