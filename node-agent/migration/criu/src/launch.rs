//! Locates and starts CRIU, and queries its version and features.

use std::path::{Path, PathBuf};
use std::{env, fmt};

use dray_linux::error::OsContext;
use thiserror::Error;

use crate::cache::{KernelCache, KernelCacheError};
use crate::jail::{BindMode, Jail};
use crate::rpc::{CriuRequest, Kind, VersionNumbers, feature_check};
use crate::session::{CriuEnvironment, CriuSession, CriuSessionError};

/// Environment variable with the path of the CRIU binary. It overrides all other search locations.
pub const CRIU_PATH_ENV: &str = "DRAY_CRIU";

/// Where the package, the tarball and `deploy/setup-host.sh` install CRIU.
const CRIU_INSTALL_PATHS: [&str; 3] =
    ["/usr/lib/dray/criu/criu", "/usr/local/lib/dray/criu/criu", "/opt/dray/criu/criu"];

/// The oldest CRIU version that reads images as their validation does.
const CRIU_VERSION_MIN: CriuVersion = CriuVersion { major: 4, minor: 2, sublevel: 0 };

/// The CRIU that is installed on this machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Criu {
    program: PathBuf,
    cache: KernelCache,
}

/// An error locating or querying the CRIU binary.
#[derive(Debug, Error)]
pub enum CriuError {
    #[error("CRIU not found (tried {tried}): run deploy/setup-host.sh or set {CRIU_PATH_ENV}")]
    NotFound {
        /// Comma-separated list of the paths searched for CRIU.
        tried: String,
    },
    #[error("failed to query the version and features of {program}")]
    Query {
        program: PathBuf,
        #[source]
        cause: CriuSessionError,
    },
    #[error(
        "{program} is CRIU {version}, but {CRIU_VERSION_MIN} or later is required: run \
         deploy/setup-host.sh"
    )]
    TooOld { program: PathBuf, version: CriuVersion },
}

/// A CRIU release number, `major.minor.sublevel`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct CriuVersion {
    pub major: i32,
    pub minor: i32,
    pub sublevel: i32,
}

impl fmt::Display for CriuVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.major, self.minor, self.sublevel)
    }
}

impl Criu {
    /// Locates the CRIU binary: the path in `DRAY_CRIU` if set, otherwise the one that Dray has
    /// installed, then `PATH`.
    ///
    /// # Errors
    /// Returns `CriuError::NotFound` if none of these paths is a file. If `DRAY_CRIU` is set, no
    /// other path is tried.
    pub fn find() -> Result<Self, CriuError> {
        let mut tried = Vec::new();
        for program in candidates() {
            if program.is_file() {
                return Ok(Self::at(program));
            }
            tried.push(program.display().to_string());
        }
        Err(CriuError::NotFound { tried: tried.join(", ") })
    }

    /// Uses the CRIU at `program`.
    #[must_use]
    pub fn at(program: PathBuf) -> Self {
        Self { program, cache: KernelCache::default() }
    }

    /// Returns the path of the CRIU binary.
    #[must_use]
    pub fn program(&self) -> &Path {
        &self.program
    }

    /// Populates CRIU's kernel feature cache, which saves 30 to 45 ms on every later CRIU start.
    /// Call this at agent startup and before a restore.
    ///
    /// # Errors
    /// Fails if CRIU cannot be started or the cache cannot be stored. CRIU still works without the
    /// cache, only slower.
    pub fn warm_cache(&mut self) -> Result<(), KernelCacheError> {
        self.cache = KernelCache::warm(&self.program)?;
        Ok(())
    }

    /// Starts a CRIU process with the given namespaces, cgroups and mounts. The process then waits
    /// for a request.
    ///
    /// # Errors
    /// Returns `CriuSessionError::Os` if the network namespace or a cgroup can't be opened or
    /// entered, a mount fails, or the binary can't be executed.
    pub fn start(&self, environment: CriuEnvironment) -> Result<CriuSession, CriuSessionError> {
        let mut setup = environment.setup()?;
        setup.kernel_cache = self.cache.prepare_mount();
        CriuSession::start(&self.program, setup)
    }

    /// Starts a CRIU process in `environment`, confined to a minimal root filesystem. The only host
    /// data that it can see are the paths in `binds`.
    ///
    /// # Errors
    /// Returns `CriuSessionError::Os` if a path in `binds` doesn't exist, the jail or `environment`
    /// can't be set up, or the binary can't be executed in the jail.
    pub fn start_jailed(
        &self,
        environment: CriuEnvironment,
        binds: &[(&Path, BindMode)],
    ) -> Result<CriuSession, CriuSessionError> {
        let mut jail = Jail::for_program(&self.program).path_context("start", &self.program)?;
        self.cache.bind_into(&mut jail).path_context("start", &self.program)?;
        for &(path, how) in binds {
            jail.bind(path, path, how).path_context("give CRIU access to", path)?;
        }

        let mut setup = environment.setup()?;
        setup.jail = Some(jail);
        CriuSession::start(&self.program, setup)
    }

    /// Returns CRIU's version, after checking that CRIU can probe this kernel.
    ///
    /// # Errors
    /// Fails if CRIU cannot be started or is too old.
    pub fn version(&self) -> Result<CriuVersion, CriuError> {
        let query_error =
            |cause: CriuSessionError| CriuError::Query { program: self.program.clone(), cause };
        let mut session = self.start(CriuEnvironment::default()).map_err(query_error)?;
        let request = CriuRequest { keep_open: Some(true), ..CriuRequest::of(Kind::Version) };
        let numbers = session.call(&request).map_err(query_error)?.version.unwrap_or_default();
        let VersionNumbers { major, minor, sublevel } = numbers;
        let version = CriuVersion { major, minor, sublevel: sublevel.unwrap_or(0) };
        if version < CRIU_VERSION_MIN {
            return Err(CriuError::TooOld { program: self.program.clone(), version });
        }

        session.call(&feature_check()).map_err(query_error)?;
        Ok(version)
    }
}

fn candidates() -> Vec<PathBuf> {
    if let Some(named) = env::var_os(CRIU_PATH_ENV) {
        return vec![PathBuf::from(named)];
    }
    let path = env::var_os("PATH").unwrap_or_default();
    let searched = env::split_paths(&path).map(|dir| dir.join("criu"));
    CRIU_INSTALL_PATHS.into_iter().map(PathBuf::from).chain(searched).collect()
}
