//! Parses the `NAME[=VALUE]` argument of `--env`.

use anyhow::Context;
use dray_proto::v1 as wire;

pub(crate) fn parse_env_var(text: &str) -> anyhow::Result<wire::EnvVar> {
    let (name, value) = match text.split_once('=') {
        Some((name, value)) => (name, value.to_owned()),
        None => (
            text,
            std::env::var(text)
                .with_context(|| format!("environment variable {text} is not set"))?,
        ),
    };
    Ok(wire::EnvVar { name: name.into(), value, ..Default::default() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn env_var_falls_back_to_local_environment() {
        assert_eq!(
            parse_env_var("A=b=c").unwrap(),
            wire::EnvVar { name: "A".into(), value: "b=c".into(), ..Default::default() }
        );
        assert_eq!(parse_env_var("PATH").unwrap().value, std::env::var("PATH").unwrap());
        assert!(
            parse_env_var("NO_SUCH_VARIABLE").unwrap_err().to_string().contains("NO_SUCH_VARIABLE")
        );
    }
}
