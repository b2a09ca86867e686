//! Talks to the running Caddy, through the agent of its node.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, Result};
use dray_model::event::shorten;
use dray_model::ingress::Certificate;
use dray_proto::internal::InspectIngressRequest;
use dray_proto::internal::peer_service_client::PeerServiceClient;
use dray_proto::v1::exec_request::Message as Input;
use dray_proto::v1::exec_response::Message as Output;
use dray_proto::v1::{ExecRequest, ExecStart, LogsRequest};
use dray_scheduler_core::State;
use serde::Deserialize;
use tokio::time::timeout;
use tokio_stream::StreamExt as _;
use tonic::transport::Channel;

use super::certificates::{self, ERROR_BYTES_MAX};
use crate::nodes::agents::AgentChannels;

/// Where a section's certificate is while the section is validated. `/tmp` is a tmpfs.
pub(super) const VALIDATED_PEM: &str = "/tmp/validated.pem";
/// Generous for starting Caddy's binary on a busy node, and only meant to end a call that hangs.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);
/// How much of Caddy's log is searched for errors. More would find older ones, but is fetched at
/// each look.
const LOG_LINES: u64 = 500;
/// How much of a node's response is read. It allows 2 KiB for each of [`LOG_LINES`] lines.
const RESPONSE_BYTES_MAX: usize = 1 << 20;

/// The exit code with which Caddy refuses a configuration. A panic gives 2.
const REFUSED: i32 = 1;

/// Whether Caddy can load a Caddyfile.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Accepted,
    /// With Caddy's explanation.
    Refused(String),
    /// The command has failed without an explanation, which may not be the Caddyfile's fault.
    Crashed(String),
}

/// The ingress's ready task.
pub(super) struct Caddy {
    agent: PeerServiceClient<Channel>,
    task: String,
}

impl Caddy {
    pub(super) fn find(state: &State, agents: &AgentChannels) -> Option<Caddy> {
        let task = dray_scheduler_core::ingress::task(state)?;
        let node = state.node_of(task)?;
        Some(Caddy {
            agent: agents.peer_client(&node.name, node.info.peer_address).ok()?,
            task: task.id.to_string(),
        })
    }

    /// Runs `caddy validate` on `caddyfile` in Caddy's container. While it runs, the certificate
    /// `pem` is stored at [`VALIDATED_PEM`], where the Caddyfile can refer to it. An error means
    /// that the check couldn't be made, not that the Caddyfile is invalid.
    pub(super) async fn validate(&self, caddyfile: &str, pem: &[u8]) -> Result<Verdict> {
        // The script gets `pem` on its standard input, and the Caddyfile as `$0`.
        let script = format!(
            "umask 077; cat >{VALIDATED_PEM}; printf %s \"$0\" | caddy validate --adapter \
             caddyfile --config -; code=$?; rm {VALIDATED_PEM}; exit $code"
        );
        let command = ["sh", "-c", &script, caddyfile].map(String::from).into();
        let start =
            ExecStart { task: self.task.clone(), command, stdin: true, ..Default::default() };
        let inputs =
            [Input::Start(start), Input::Stdin(pem.to_vec().into()), Input::StdinClosed(true)];

        // The request stream must stay open, because its end would kill the command.
        let requests = tokio_stream::iter(inputs.map(|input| ExecRequest { message: Some(input) }))
            .chain(tokio_stream::pending());
        let run = async {
            let mut outputs = self.agent.clone().exec(requests).await?.into_inner();
            let mut stderr = Vec::new();
            let mut exit_code = None;
            while exit_code.is_none() && stderr.len() < RESPONSE_BYTES_MAX {
                match outputs.message().await?.context("the command has no exit code")?.message {
                    Some(Output::ExitCode(0)) => return Ok(Verdict::Accepted),
                    Some(Output::ExitCode(code)) => exit_code = Some(code),
                    Some(Output::Stderr(bytes)) => stderr.extend(bytes),
                    Some(Output::Stdout(_)) | None => {}
                }
            }

            Ok(parse_failure(exit_code, &String::from_utf8_lossy(&stderr)))
        };

        timeout(CALL_TIMEOUT, run).await?
    }

    /// Returns the certificate of each host that has one, or `None` if Caddy doesn't answer
    /// `status_path` yet.
    pub(super) async fn served_certificates(
        &self,
        status_path: &str,
        hosts: impl Iterator<Item = &str>,
    ) -> Result<Option<BTreeMap<String, Certificate>>> {
        let request = InspectIngressRequest {
            task: self.task.clone(),
            status_path: status_path.into(),
            hosts: hosts.map(Into::into).collect(),
        };
        let found =
            timeout(CALL_TIMEOUT, self.agent.clone().inspect_ingress(request)).await??.into_inner();
        let parsed = found
            .certificates
            .into_iter()
            .filter_map(|(host, der)| Some((host, certificates::describe(&der)?)));

        Ok(found.loaded.then(|| parsed.collect()))
    }

    /// Returns the latest lines of Caddy's log.
    pub(super) async fn log(&self) -> Result<String> {
        let request = LogsRequest {
            task: self.task.clone(),
            tail_lines: Some(LOG_LINES),
            ..Default::default()
        };

        let read = async {
            let mut responses = self.agent.clone().logs(request).await?.into_inner();
            let mut log = String::new();
            while let Some(response) = responses.message().await?
                && log.len() < RESPONSE_BYTES_MAX
            {
                log.extend(response.lines.iter().map(|line| String::from_utf8_lossy(&line.text)));
            }
            Ok(log)
        };

        timeout(CALL_TIMEOUT, read).await?
    }
}

/// Interprets a failed validation. The exit code decides whether Caddy has refused the Caddyfile,
/// so that the verdict doesn't depend on how a release formats its errors.
fn parse_failure(exit_code: Option<i32>, stderr: &str) -> Verdict {
    if exit_code == Some(REFUSED) {
        let error = stderr.lines().rev().find_map(error_in);
        let error = error.as_deref().or_else(|| stderr.lines().last());
        return Verdict::Refused(explain(error.unwrap_or("Caddy has refused it without a reason")));
    }

    // The last lines of a panic are only its stack trace.
    let panic = stderr.lines().find(|line| line.starts_with("panic: "));
    let line = panic.or_else(|| stderr.lines().last()).unwrap_or("no output");
    Verdict::Crashed(format!("`caddy validate` crashed: {}", explain(line)))
}

/// Returns the command's own error, if a line of its output has that. Caddy prints it as text
/// before 2.11.5, and logs it since.
fn error_in(line: &str) -> Option<String> {
    #[derive(Deserialize)]
    struct Entry {
        level: String,
        /// Only modules have one.
        logger: Option<String>,
        msg: String,
    }

    if let Some(error) = line.strip_prefix("Error: ") {
        return Some(error.into());
    }
    let entry: Entry = serde_json::from_str(line).ok()?;
    (entry.level == "error" && entry.logger.is_none()).then_some(entry.msg)
}

/// Drops the parts of Caddy's error that are about the generated file.
fn explain(error: &str) -> String {
    let error = error.trim_start_matches("adapting config using caddyfile: ");
    let error = error.trim_start_matches("parsing caddyfile tokens for 'handle': ");
    let mut text = error.rsplit_once(", at -:").map_or(error, |(text, _)| text).to_owned();
    shorten(&mut text, ERROR_BYTES_MAX);
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusal_is_recognized_in_any_format() {
        let logged = r#"{"level":"info","ts":1.5,"msg":"using config from stdin"}
{"level":"error","ts":1.5,"msg":"adapting config using caddyfile: bogus, at -:3"}
{"level":"error","ts":1.5,"logger":"tls","msg":"stopped"}"#;

        for stderr in ["info\nError: bogus\n", logged, "info\nbogus\n"] {
            assert_eq!(
                parse_failure(Some(1), stderr),
                Verdict::Refused("bogus".into()),
                "{stderr}"
            );
        }
    }

    #[test]
    fn failure_without_an_error_is_a_crash() {
        assert_eq!(
            parse_failure(Some(2), "panic: nil map\n\nmain.main()\n"),
            Verdict::Crashed("`caddy validate` crashed: panic: nil map".into())
        );
    }
}
