//! Parsers for the `run` flags that accept `docker run` syntax.

use std::path::PathBuf;

use anyhow::Context;
use dray_model::resources::{MemoryBytes, QuantityError};
use dray_proto::v1::EnvVar;

use crate::env_var::parse_env_var;

/// Parses a memory size in manifest units (`64Mi`, `64M`) or Docker's binary units (`64m`, `2g`,
/// `512mb`).
pub(super) fn parse_memory(text: &str) -> Result<MemoryBytes, QuantityError> {
    text.parse().or_else(|error| {
        let lower = text.to_ascii_lowercase();
        let amount = lower.strip_suffix('b').unwrap_or(&lower).to_ascii_uppercase();
        let unit = if amount.ends_with(char::is_alphabetic) { "i" } else { "" };
        format!("{amount}{unit}").parse().map_err(|_| error)
    })
}

/// Merges the variables from `--env-file` and then `--env`. The last definition of a name wins.
pub(super) fn environment(files: &[PathBuf], flags: &[String]) -> anyhow::Result<Vec<EnvVar>> {
    let mut all = Vec::new();
    for file in files {
        let text = std::fs::read_to_string(file)
            .with_context(|| format!("failed to read {}", file.display()))?;
        let lines = text
            .lines()
            .map(str::trim_start)
            .filter(|line| !line.is_empty() && !line.starts_with('#'));

        // As in Docker, quotes are part of the value, and a bare name that isn't set locally is
        // skipped.
        all.extend(lines.filter_map(|line| parse_env_var(line).ok()));
    }

    for flag in flags {
        all.push(parse_env_var(flag)?);
    }

    let mut unique: Vec<EnvVar> = Vec::new();
    for variable in all {
        unique.retain(|earlier| earlier.name != variable.name);
        unique.push(variable);
    }

    Ok(unique)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_docker_size_units() {
        for (text, bytes) in [
            ("64m", 64 << 20),
            ("1.5g", 3 << 29),
            ("512MB", 512 << 20),
            ("64Mi", 64 << 20),
            ("9b", 9),
        ] {
            assert_eq!(parse_memory(text).unwrap(), MemoryBytes(bytes), "{text}");
        }
        assert!(parse_memory("64x").is_err());
    }

    #[test]
    fn flags_override_the_file() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "# comment\n\nA=1\n  B=\"two\" #2\nNO_SUCH_VARIABLE\n").unwrap();
        let all = environment(&[file.path().to_owned()], &["A=3".into()]).unwrap();
        let all: Vec<_> = all.iter().map(|one| format!("{}={}", one.name, one.value)).collect();
        assert_eq!(all, ["B=\"two\" #2", "A=3"]);
    }
}
