//! Generates `docs/cli.md` from `--help`, and fails when the page is stale.

use clap::Command;

use super::help;

fn page() -> String {
    let mut root = help::with_topics().term_width(100);
    root.build();
    let mut page = "# Command line\n\n\
        <!-- Generated from --help: UPDATE_DOCS=1 cargo test -p clusterctl reference -->\n\n"
        .to_owned();
    let overview = root.render_long_help().to_string();
    page += &format!("`clusterctl` is also installed as `dray`.\n\n{}", code_block(&overview));

    for (topic, names) in help::TOPICS {
        page += &format!("\n## {topic}\n");
        page.extend(names.split(' ').map(|name| section(root.find_subcommand(name).unwrap())));
    }

    page
}

fn section(command: &Command) -> String {
    let name = command.get_bin_name().unwrap().trim_start_matches("clusterctl ");
    let subcommands =
        command.get_subcommands().filter(|subcommand| subcommand.get_name() != "help");
    format!(
        "\n### {name}\n\n{}{}",
        code_block(&command.clone().render_help().to_string()),
        subcommands.map(section).collect::<String>()
    )
}

/// Renders help as a Markdown code block. Omits a subcommand's global flags, which are shown once
/// at the top of `docs/cli.md`.
fn code_block(help: &str) -> String {
    let paragraphs =
        help.split("\n\n").filter(|paragraph| !paragraph.starts_with("Global options:"));
    let lines: Vec<_> =
        paragraphs.flat_map(|paragraph| paragraph.lines().map(str::trim_end).chain([""])).collect();
    format!("```text\n{}\n```\n", lines.join("\n").trim_end())
}

#[test]
fn cli_reference_is_up_to_date() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/cli.md");
    if std::env::var_os("UPDATE_DOCS").is_some() {
        std::fs::write(path, page()).unwrap();
    }

    assert!(
        std::fs::read_to_string(path).unwrap() == page(),
        "docs/cli.md is stale: run this test with UPDATE_DOCS=1"
    );
}
