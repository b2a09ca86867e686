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
    let subject =
        match ObjectSelection::parse_with_default_kind(ObjectKind::Task, &args.subject, namespace)?
        {
            ObjectSelection { kind: ObjectKind::Node, names } if names.len() == 1 => {
                Subject::Node(names.concat())
            }
            ObjectSelection { kind: ObjectKind::Task, names } if names.len() == 1 => {
                // A bare name is parsed as a task's, but means the node if one has that name. With
                // an explicit kind, as in `task web-0` or `task/web-0`, `word` has a slash.
                let word = args.subject.join("/");
                let is_node = !word.contains('/')
                    && object::get(client, ObjectKind::Node, &word).await.is_ok();
                if is_node {
                    Subject::Node(word)
                } else {
                    Subject::Task(only_task(client, &names[0]).await?)
                }
            }
            ObjectSelection { kind: ObjectKind::Workload, names } if names.len() == 1 => {
                Subject::Task(only_task(client, &format!("workload/{}", names[0])).await?)
            }
            ObjectSelection { .. } => {
                bail_usage!("exactly one task or node is required");
            }
        };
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
