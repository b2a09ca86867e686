//! Compose files passed with `-f`. `dray_compose` converts them to manifests, which are then
//! validated like any other. To apply them, `clusterctl` sends the files themselves.

use std::path::PathBuf;
use std::sync::Arc;

use dray_compose::{ComposeOptions, Project};

use super::file::ManifestFile;
use super::{ManifestProblem, Manifests};

/// Flags shared by all commands that accept Compose files.
#[derive(Debug, Default, PartialEq, clap::Args)]
pub(crate) struct ComposeArgs {
    /// Name of the project and its namespace [default: --namespace, the file's `name`, or its
    /// directory name]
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
    /// Merges Compose files into one project, adds the manifests generated from it, and returns any
    /// errors. `namespace` is the value of `--namespace`.
    pub(super) fn add_project(
        &mut self,
        files: Vec<ManifestFile>,
        args: &ComposeArgs,
        namespace: Option<&str>,
    ) -> Vec<ManifestProblem> {
        if files.is_empty() {
            let has_compose_flags = *args != ComposeArgs::default();
            if !has_compose_flags {
                return Vec::new();
            }

            let problem = "no Compose file given; --project-name, --profile and --env-file apply \
                           only to Compose files";
            return vec![ManifestProblem::in_file("-f", problem)];
        }

        let files: Vec<_> = files.into_iter().map(|file| (file.name.into(), file.text)).collect();
        match dray_compose::convert(&files, &args.options(namespace)) {
            // The project is named after `--namespace` unless `--project-name` is given, so only
            // that flag can make the two differ.
            Ok((project, _)) if namespace.is_some_and(|namespace| namespace != project.name) => {
                let problem = "differs from --namespace, but a Compose project is a namespace; \
                               use only one of them";
                vec![ManifestProblem::in_file("--project-name", problem)]
            }
            Ok((project, bundle)) => {
                self.bundle = bundle;
                self.add_converted(project)
            }
            Err(problems) => problems
                .iter()
                .map(|problem| ManifestProblem::in_compose(&problem.location, &problem.text))
                .collect(),
        }
    }

    fn add_converted(&mut self, project: Project) -> Vec<ManifestProblem> {
        if !self.add_generated(&project.namespace).is_empty() {
            let problem = format!(
                "the project name {:?} is reserved or invalid as the name of a namespace; choose \
                 another with -p NAME",
                project.name
            );
            return vec![ManifestProblem::in_compose(project.namespace.origin(""), &problem)];
        }

        // `delete` must not take the namespace for one of the objects to delete.
        self.all.pop();
        let manifests = project.secrets.iter().chain(project.public_manifests());
        let problems = manifests.flat_map(|manifest| self.add_generated(manifest)).collect();
        self.project = Some(project);

        problems
    }

    fn add_generated(&mut self, manifest: &dray_compose::Manifest) -> Vec<ManifestProblem> {
        let name = manifest.origin("").file.name.clone();
        match serde_json::to_string_pretty(manifest) {
            Ok(text) => self.add(&Arc::new(ManifestFile {
                name,
                text,
                compose_origin: Some(manifest.clone()),
            })),
            Err(error) => vec![ManifestProblem::in_file(&name, &error.to_string())],
        }
    }
}

impl ComposeArgs {
    fn options(&self, namespace: Option<&str>) -> ComposeOptions {
        let texts = std::env::vars_os()
            .filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
        ComposeOptions {
            name: self.project_name.as_deref().or(namespace).map(Into::into),
            profiles: self.profile.clone(),
            env_files: self.env_file.clone(),
            environment: texts.collect(),
        }
    }
}
