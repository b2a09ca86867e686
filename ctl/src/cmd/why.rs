//! `clusterctl why`: explains why a task is on its node, or how loaded a node is, as reported by
//! the balancer (which migrates tasks off overloaded nodes).

use std::process::ExitCode;

use dray_api::json::Json;
use dray_client::Client;
use dray_proto::v1::ExplainRequest;
use dray_proto::v1::balancer_service_client::BalancerServiceClient;
use dray_proto::v1::explain_request::Subject;

use crate::error::bail_usage;
use crate::object::{self, ObjectKind, ObjectSelection, only_task};
use crate::output::{Printer, describe};
use crate::stream::container::ReportFormat;

const EXAMPLES: &str = "\
Examples:
  # Explain why a task is on its node, is pending, or was or was not migrated
  clusterctl why web-0

  # Explain a node's load, and whether its busiest tasks will be migrated
  clusterctl why node-1

  # Select a task that has the same name as a node
  clusterctl why task/node-1

Contention and migration cost use the same unit: CPUs' worth of waiting time. A task is migrated
when the reduction in contention exceeds the cost. See docs/load-balancing.md for details.

This command is experimental: its output, including the JSON, may change in any release.";

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    /// Task or node, as `web-0`, `task web-0` or `node/node-1`
    #[arg(required = true, value_name = "TASK|NODE", num_args = 1..=2)]
    subject: Vec<String>,
    /// Output format
    #[arg(short, long, value_enum, default_value_t)]
    output: ReportFormat,
}

/// Runs `clusterctl why`.
pub(crate) async fn run(
    args: &Args,
    client: &Client,
    namespace: &str,
    out: &mut Printer,
) -> anyhow::Result<ExitCode> {
    let subject = find_subject(&args.subject, namespace, client).await?;
    let request = ExplainRequest { subject: Some(subject) };
    let explained = client
        .call(async |channel| BalancerServiceClient::new(channel).explain(request.clone()).await)
        .await?;

    match args.output {
        ReportFormat::Table => {
            let lines: Vec<_> = explained
                .items
                .iter()
                .map(|item| (item.topic.as_str(), item.text.clone()))
                .collect();
            out.bytes(describe::fields(&lines).as_bytes())?;
        }
        ReportFormat::Json => out.json(&Json::of(&explained))?,
    }

    Ok(ExitCode::SUCCESS)
}

/// Returns the task or node that the arguments name. A workload stands for its only task.
async fn find_subject(
    words: &[String],
    namespace: &str,
    client: &Client,
) -> anyhow::Result<Subject> {
    // A bare name is parsed as a task's, but means the node if one has that name.
    let selection = ObjectSelection::parse_with_default_kind(ObjectKind::Task, words, namespace)?;
    match (selection.kind, &selection.names[..]) {
        (ObjectKind::Node, [node]) => Ok(Subject::Node(node.clone())),
        (ObjectKind::Task, [task]) => {
            if let [word] = words
                && !word.contains('/')
                && object::get(client, ObjectKind::Node, word).await.is_ok()
            {
                return Ok(Subject::Node(word.clone()));
            }
            Ok(Subject::Task(only_task(client, task).await?))
        }
        (ObjectKind::Workload, [workload]) => {
            Ok(Subject::Task(only_task(client, &format!("workload/{workload}")).await?))
        }
        _ => bail_usage!("exactly one task or node is required"),
    }
}
