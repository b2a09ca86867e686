//! Restarts single tasks, for `restart TASK` and `delete task`.

use std::process::ExitCode;

use anyhow::{Context, Result, bail};
use dray_api::Object as _;
use dray_client::{CallError, Client, request_id};
use dray_proto::status::Reason;
use dray_proto::v1::task_service_client::TaskServiceClient;
use dray_proto::v1::{DesiredState, RestartTaskRequest, Task, TaskPhase};

use crate::output::Printer;
use crate::output::text::dry_suffix;
use crate::wait::{WaitFlags, wait_for_tasks, with_timeout};

/// How `restart` and `delete` restart tasks.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RestartOptions {
    pub(crate) wait: WaitFlags,
    pub(crate) dry_run: bool,
    pub(crate) ignore_not_found: bool,
}

/// Restarts tasks, all at once, and waits until they are ready again.
pub(crate) async fn restart_tasks(
    client: &Client,
    names: &[String],
    options: RestartOptions,
    out: &mut Printer,
) -> Result<ExitCode> {
    let mut code = ExitCode::SUCCESS;
    let mut restarting = Vec::new();
    for name in names {
        let request = RestartTaskRequest {
            name: name.clone(),
            etag: String::new(),
            request_id: request_id(),
            validate_only: options.dry_run,
        };
        let call =
            async |channel| TaskServiceClient::new(channel).restart_task(request.clone()).await;

        match client.call(call).await {
            Ok(task) => {
                out.line(format_args!("task/{name} restarting{}", dry_suffix(options.dry_run)))?;
                restarting.push(task);
            }
            Err(error) if options.ignore_not_found && error.has_reason(Reason::NotFound) => {}
            Err(error @ CallError::Refused(_)) => code = out.failure(&error.into()),
            // No scheduler responded, so the remaining requests would time out too.
            Err(error @ CallError::Unreachable { .. }) => return Err(error.into()),
        }
    }

    if options.wait.is_enabled() && !options.dry_run {
        let waiting =
            async |out: &mut Printer| wait_for_tasks(client, &restarting, judge_restart, out).await;
        for message in with_timeout(client, "waiting for the restart", out, waiting).await? {
            out.note(message);
        }
    }

    Ok(code)
}

/// Returns what to tell the user once a task has restarted, or `None` to keep waiting.
fn judge_restart(first: &Task, now: Option<&Task>) -> Result<Option<String>> {
    let name = first.name();
    let now = now.with_context(|| format!("task/{name} was removed while it restarted"))?;

    // The status is that of the old processes until the task is placed again.
    if now.desired() == DesiredState::Stop {
        return Ok(None);
    }

    let has_succeeded = now.last_exit.is_some_and(|exit| exit.code == 0);
    match now.phase() {
        _ if now.ready => Ok(Some(format!("task/{name} is ready on {}", now.node))),
        TaskPhase::Exited if has_succeeded => Ok(Some(format!("task/{name} has succeeded"))),
        TaskPhase::Exited | TaskPhase::BackOff | TaskPhase::Failed => {
            bail!("task/{name} has failed after its restart: {}", now.message)
        }
        _ => Ok(None),
    }
}

#[cfg(test)]
mod tests {
    use dray_proto::v1::Exit;

    use super::*;

    #[test]
    fn restart_is_judged_by_the_new_processes() {
        use DesiredState::{Run, Stop};
        use TaskPhase::{BackOff, Exited, Preparing, Running};

        for (desired, phase, code, expected) in [
            (Stop, Running, None, Some(false)),
            (Stop, BackOff, Some(1), Some(false)),
            (Run, Preparing, None, Some(false)),
            (Run, Running, None, Some(true)),
            (Run, Exited, Some(0), Some(true)),
            (Run, Exited, Some(1), None),
            (Run, BackOff, Some(1), None),
        ] {
            let task = Task {
                desired: desired.into(),
                phase: phase.into(),
                ready: phase == Running,
                last_exit: code.map(|code| Exit { code, ..Default::default() }),
                ..Task::named("web-0")
            };

            let is_over = judge_restart(&task, Some(&task)).ok().map(|message| message.is_some());
            assert_eq!(is_over, expected, "{desired:?} {phase:?} {code:?}");
        }
    }
}
