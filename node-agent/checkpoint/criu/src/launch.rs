//! Finds CRIU, and asks for its version and features.

use crate::rpc::{Kind, Request, feature_check};
use std::path::{Path, PathBuf};
use std::{env, fmt};

use thiserror::Error;

use crate::cache::{CacheError, KernelCache};
use crate::jail::{Jail, Shown};
use crate::session::{Place, Session, SessionError};

/// The environment variable with the path of CRIU. It comes before all other places.
pub const ENVIRONMENT: &str = "DRAY_CRIU";

/// The path at which `deploy/setup-host.sh` installs CRIU.
const INSTALLED: &str = "/opt/dray/criu/criu";

/// The oldest version that has the notifications and options which this crate uses.
const OLDEST: Version = Version { major: 4, minor: 0, sublevel: 0 };

/// The CRIU that is installed on this machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Criu {
    program: PathBuf,
    cache: KernelCache,
}

/// Why CRIU can't be used.
#[derive(Debug, Error)]
pub enum CriuError {
    /// CRIU isn't installed.
    #[error("no CRIU at {tried}: run deploy/setup-host.sh, or set {ENVIRONMENT}")]
    Missing {
        /// The paths at which it was looked for.
        tried: String,
    },
    /// CRIU doesn't answer.
    #[error("ask {program} for its version")]
    Ask {
        /// The program.
        program: PathBuf,
        /// The cause.
        #[source]
        cause: SessionError,
    },
    /// CRIU is too old.
    #[error("{program} is CRIU {version}; {OLDEST} or later is needed: run deploy/setup-host.sh")]
    Old {
        /// The program.
        program: PathBuf,
        /// Its version.
        version: Version,
    },
}

/// A version of CRIU.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Version {
    /// The first number.
    pub major: i32,
    /// The second number.
    pub minor: i32,
    /// The third number.
    pub sublevel: i32,
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.major, self.minor, self.sublevel)
    }
}

/// What CRIU can do with this kernel.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Description {
    /// CRIU's version.
    pub version: Version,
    /// Whether CRIU can track changed pages by soft-dirty bits.
    pub track_memory: bool,
    /// Whether CRIU can serve pages after a restore.
    pub lazy_pages: bool,
}

impl Criu {
    /// Looks for CRIU: at the path in `DRAY_CRIU`, at `/opt/dray/criu/criu`, then in `PATH`.
    ///
    /// # Errors
    /// When there is none. The error's text says how to install it.
    pub fn find() -> Result<Self, CriuError> {
        let mut tried = Vec::new();
        for program in candidates() {
            if program.is_file() {
                return Ok(Self::at(program));
            }
            tried.push(program.display().to_string());
        }
        Err(CriuError::Missing { tried: tried.join(", ") })
    }

    /// Uses the CRIU at `program`.
    #[must_use]
    pub fn at(program: PathBuf) -> Self {
        Self { program, cache: KernelCache::default() }
    }

    /// The path of the program.
    #[must_use]
    pub fn program(&self) -> &Path {
        &self.program
    }

    /// Makes sure that later starts find a cache of what CRIU knows of the kernel. That saves 30 to 45 ms each time. Call
    /// this when an agent starts, and before a restore.
    ///
    /// # Errors
    /// When CRIU can't be started, or the cache can't be kept. Everything works without the cache, only slower.
    pub fn warm(&mut self) -> Result<(), CacheError> {
        self.cache = KernelCache::warm(&self.program)?;
        Ok(())
    }

    /// Starts CRIU in `place`, where it waits for a request.
    ///
    /// # Errors
    /// When the place can't be opened, or the program can't be started.
    pub fn start(&self, place: Place) -> Result<Session, SessionError> {
        let mut setup = place.setup()?;
        setup.mounts.extend(self.cache.mount());
        Session::start(&self.program, setup)
    }

    /// Starts CRIU in `place`, with a root of its own. Of the node's data it sees only the paths in `shown`.
    pub fn start_jailed(&self, place: Place, shown: &[(&Path, Shown)]) -> Result<Session, SessionError> {
        let failed = |cause| SessionError::Start { program: self.program.clone(), cause };
        let mut jail = Jail::around(&self.program).map_err(failed)?;
        self.cache.show_in(&mut jail).map_err(failed)?;
        for &(path, how) in shown {
            jail.show(path, path, how)
                .map_err(|cause| SessionError::Place { path: path.to_owned(), cause })?;
        }
        let mut setup = place.setup()?;
        setup.jail = Some(jail);
        Session::start(&self.program, setup)
    }

    /// Asks CRIU for its version and features.
    ///
    /// # Errors
    /// When CRIU can't be started, or is too old.
    pub fn describe(&self) -> Result<Description, CriuError> {
        let ask = |cause: SessionError| CriuError::Ask { program: self.program.clone(), cause };
        let mut session = self.start(Place::default()).map_err(ask)?;
        let request = Request { keep_open: Some(true), ..Request::of(Kind::Version) };
        let numbers = session.call(&request).map_err(ask)?.version.unwrap_or_default();
        let version =
            Version { major: numbers.major, minor: numbers.minor, sublevel: numbers.sublevel.unwrap_or(0) };
        if version < OLDEST {
            return Err(CriuError::Old { program: self.program.clone(), version });
        }
        let features = session.call(&feature_check()).map_err(ask)?.features.unwrap_or_default();
        Ok(Description {
            version,
            track_memory: features.mem_track.unwrap_or(false),
            lazy_pages: features.lazy_pages.unwrap_or(false),
        })
    }
}

fn candidates() -> Vec<PathBuf> {
    if let Some(named) = env::var_os(ENVIRONMENT) {
        return vec![PathBuf::from(named)];
    }
    let path = env::var_os("PATH").unwrap_or_default();
    let searched = env::split_paths(&path).map(|dir| dir.join("criu"));
    [PathBuf::from(INSTALLED)].into_iter().chain(searched).collect()
}
