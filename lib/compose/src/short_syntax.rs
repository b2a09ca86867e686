//! Parses the one-line forms of ports, mounts, restart policies and sizes, which Compose files
//! share with the flags of `docker run`. The callers decide what of it Dray supports.

use crate::node::suggestion;

/// The disk space that a volume without a size reserves on its node. Docker reserves none.
pub const VOLUME_RESERVE: &str = "256Mi";

const RESTART_MODES: [(&str, RestartMode); 5] = [
    ("no", RestartMode::Never),
    ("false", RestartMode::Never),
    ("always", RestartMode::Always),
    ("unless-stopped", RestartMode::Always),
    ("on-failure", RestartMode::OnFailure),
];

/// The parts of `[[ADDRESS:]PUBLISHED:]TARGET[/PROTOCOL]`. An omitted part is empty.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ShortPort<'a> {
    /// The address that the port is published on.
    pub host_ip: &'a str,
    /// The host's port, or a range.
    pub published: &'a str,
    /// The container's port, or a range.
    pub target: &'a str,
    /// Defaults to `tcp`.
    pub protocol: &'a str,
}

impl<'a> ShortPort<'a> {
    /// Splits a port into its parts, without checking them.
    pub fn split(text: &'a str) -> Self {
        let (numbers, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
        let (host, target) = numbers.rsplit_once(':').unwrap_or(("", numbers));
        let (host_ip, published) = host.rsplit_once(':').unwrap_or(("", host));
        ShortPort { host_ip, published, target, protocol }
    }
}

/// The parts of `[SOURCE:]TARGET[:OPTIONS]`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ShortMount<'a> {
    /// A volume's name or a path. Empty for an anonymous volume.
    pub source: &'a str,
    /// The path in the container.
    pub target: &'a str,
    /// The option `ro`.
    pub read_only: bool,
    /// The option `nocopy`: an empty volume isn't filled from the image.
    pub no_copy: bool,
    /// The mount propagation, unless it is private.
    pub propagation: Option<&'a str>,
}

impl<'a> ShortMount<'a> {
    /// Parses a mount. Options for SELinux and for Docker Desktop's caches are ignored.
    ///
    /// # Errors
    /// Fails for too many parts, an empty source, or an unknown option.
    pub fn parse(text: &'a str) -> Result<Self, String> {
        let (source, target, options) = match text.splitn(4, ':').collect::<Vec<_>>()[..] {
            [target] => ("", target, "rw"),
            [source, target] if !source.is_empty() => (source, target, "rw"),
            [source, target, options] if !source.is_empty() => (source, target, options),
            _ => return Err("expected SOURCE:TARGET or SOURCE:TARGET:ro".into()),
        };

        let mut mount = ShortMount { source, target, ..ShortMount::default() };
        for option in options.split(',') {
            match option {
                "ro" => mount.read_only = true,
                "nocopy" => mount.no_copy = true,
                "shared" | "rshared" | "slave" | "rslave" => mount.propagation = Some(option),
                "rw" | "z" | "Z" | "cached" | "delegated" | "consistent" | "private"
                | "rprivate" => {}
                _ => return Err(format!("invalid volume option {option:?}; use ro or rw")),
            }
        }

        Ok(mount)
    }

    /// Whether the source is a path, and not a volume's name.
    pub fn is_bind(&self) -> bool {
        self.source.starts_with(['.', '/', '~'])
    }
}

/// After which exits a container is restarted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RestartMode {
    /// After none.
    Never,
    /// After every exit.
    Always,
    /// After a nonzero exit code.
    OnFailure,
}

/// Parses `MODE[:RETRIES]`, such as `on-failure:3`. As in Docker, zero retries set no limit.
///
/// # Errors
/// Fails for an unknown mode, or if the retries aren't a number.
pub fn parse_restart(text: &str) -> Result<(RestartMode, Option<u32>), String> {
    let (word, retries) = text.split_once(':').unwrap_or((text, "0"));
    let Some((_, mode)) = RESTART_MODES.into_iter().find(|(known, _)| *known == word) else {
        let hint = suggestion(word, RESTART_MODES.map(|(known, _)| known));
        return Err(format!("unknown value {word:?}{hint}"));
    };

    match retries.parse() {
        Ok(0) => Ok((mode, None)),
        Ok(retries) => Ok((mode, Some(retries))),
        Err(_) => Err(format!("expected a number of retries, not {retries:?}")),
    }
}

/// Parses a size such as `1.5g` or `512MB` into bytes. All of Docker's units are powers of 1024.
pub fn parse_size(text: &str) -> Option<u64> {
    let text = text.to_lowercase();
    let (amount, unit) = text.split_at(text.find(char::is_alphabetic).unwrap_or(text.len()));
    let unit = unit.trim_end_matches(['b', 'i']);

    let mut powers = ["", "k", "m", "g", "t"].into_iter().zip(0..);
    let (_, power) = powers.find(|(known, _)| *known == unit)?;
    scaled(amount.trim(), 1024f64.powi(power))
}

/// Multiplies a decimal number, and rounds the product. `None` if that is negative or too large.
pub(crate) fn scaled(number: &str, factor: f64) -> Option<u64> {
    format!("{:.0}", number.parse::<f64>().ok()? * factor).parse().ok()
}
