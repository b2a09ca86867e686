//! Checks the documentation: the commands of the tutorial and the README work, links resolve, and
//! the configuration reference is complete.

use std::fs::{self, read_to_string};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use dray_e2e::cluster::{built_binaries_dir, built_binary, repository, with_cluster};

use crate::THREE_NODES;

/// Runs the `console` blocks. A line after a command must be in the command's output, apart from
/// numbers and spacing.
#[test]
fn tutorial_works() -> Result<()> {
    let page = read_to_string(repository().join("docs/tutorial.md"))?;
    let blocks = page.split("```console\n").skip(1).filter_map(|rest| rest.split("```").next());
    let transcript = blocks.fold("\n".to_owned(), |all, block| all + block);
    with_cluster("tutorial", THREE_NODES, |cluster| {
        let home = tempfile::tempdir()?;
        let path = format!("{}:{}", built_binaries_dir()?.display(), std::env::var("PATH")?);
        for step in transcript.split("\n$ ").skip(1) {
            let (line, expected) = step.split_once('\n').unwrap_or((step, ""));
            let mut shell = Command::new("bash");
            shell.args(["-ec", &format!("exec 2>&1; {line}")]).current_dir(repository());

            let output = shell
                .env("PATH", &path)
                .env("HOME", home.path())
                .env("DRAY_LOCAL_DIR", cluster.dir())
                .output()?;
            let printed = String::from_utf8(output.stdout)?;
            ensure!(output.status.success(), "`{line}` failed:\n{printed}");

            for wanted in expected.lines().filter(|wanted| *wanted != "...") {
                ensure!(
                    shape(&printed).contains(&shape(wanted)),
                    "`{line}` didn't print {wanted:?}:\n{printed}"
                );
            }
        }

        Ok(())
    })
}

#[test]
fn readme_tour_works() -> Result<()> {
    let page = read_to_string(repository().join("README.md"))?;
    let (_, tour) = page.split_once("## A short tour").context("README.md has no tour")?;
    let blocks = tour.split("```sh\n").skip(1).filter_map(|rest| rest.split("```").next());
    // The third block needs real machines.
    let script: String = blocks.take(2).collect();

    with_cluster("readme", THREE_NODES, |cluster| {
        let home = tempfile::tempdir()?;
        let path = format!("{}:{}", built_binaries_dir()?.display(), std::env::var("PATH")?);
        let output = Command::new("bash")
            .args(["-exc", &script])
            .current_dir(repository())
            .env("PATH", path)
            .env("HOME", home.path())
            .env("DRAY_LOCAL_DIR", cluster.dir())
            .output()?;

        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        Ok(())
    })
}

/// A text without numbers, units of time and spaces, which differ from run to run.
fn shape(text: &str) -> String {
    text.replace(" ms", " s")
        .replace(|c: char| c.is_ascii_digit() || c.is_whitespace() || c == '.', "")
}

#[test]
fn links_resolve() -> Result<()> {
    let mut broken = Vec::new();
    for page in pages()? {
        let text = read_to_string(&page)?;
        let links = text.split("](").skip(1).filter_map(|rest| rest.split(')').next());
        for link in links.filter(|link| !link.contains("://")) {
            let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
            let target = if file.is_empty() { page.clone() } else { page.with_file_name(file) };
            if !target.exists() || !(anchor.is_empty() || has_anchor(&target, anchor)?) {
                broken.push(format!("{}: {link}", page.display()));
            }
        }
    }

    ensure!(broken.is_empty(), "broken links:\n{}", broken.join("\n"));
    Ok(())
}

#[test]
fn book_lists_every_page() -> Result<()> {
    let summary = read_to_string(repository().join("docs/SUMMARY.md"))? + "(SUMMARY.md)";
    for page in pages()? {
        let Ok(name) = page.strip_prefix(repository().join("docs")) else { continue };
        ensure!(
            summary.contains(&format!("({})", name.display())),
            "docs/SUMMARY.md lacks {name:?}"
        );
    }
    Ok(())
}

fn pages() -> Result<Vec<PathBuf>> {
    let entries = fs::read_dir(repository())?.chain(fs::read_dir(repository().join("docs"))?);
    let paths = entries.map(|entry| Ok(entry?.path())).collect::<Result<Vec<_>>>()?;
    Ok(paths
        .into_iter()
        .filter(|path| path.extension().is_some_and(|extension| extension == "md"))
        .collect())
}

fn has_anchor(page: &Path, anchor: &str) -> Result<bool> {
    let slug = |heading: &str| {
        let title = heading.trim_start_matches(['#', ' ']).to_lowercase();
        title.replace(' ', "-").replace(|c: char| !c.is_alphanumeric() && !"-_".contains(c), "")
    };
    Ok(read_to_string(page)?.lines().any(|line| line.starts_with('#') && slug(line) == anchor))
}

/// `docs/configuration.md` is generated from the example files, which must have every key that the
/// daemons accept.
#[test]
fn configuration_reference_is_up_to_date() -> Result<()> {
    let mut page =
        "# Configuration\n\n<!-- Generated from deploy/config: UPDATE_DOCS=1 make test -->\n\n\
        These examples have every key. Keys that are commented out are optional.\n"
            .to_owned();
    for daemon in ["scheduler", "node-agent"] {
        let example = read_to_string(repository().join(format!("deploy/config/{daemon}.toml")))?;
        page += &format!("\n## dray-{daemon}\n\n```toml\n{example}```\n");
        check_keys(daemon, &example)?;
    }

    let path = repository().join("docs/configuration.md");
    if std::env::var_os("UPDATE_DOCS").is_some() {
        fs::write(&path, &page)?;
    }

    ensure!(
        read_to_string(path)? == page,
        "docs/configuration.md is stale: run this test with UPDATE_DOCS=1"
    );

    Ok(())
}

/// Gives the daemon an unknown key in each section of its example, and compares the keys that its
/// error lists.
fn check_keys(daemon: &str, example: &str) -> Result<()> {
    let lines: Vec<_> = example
        .lines()
        .filter_map(|line| line.trim_start_matches("# ").split(' ').next())
        .collect();
    let sections = lines.iter().copied().filter(|word| word.starts_with('['));

    // These sections are maps, with keys of the operator's choice.
    let with_fixed_keys =
        sections.filter(|name| !["[labels]", "[capacity.counted]"].contains(name));
    for section in with_fixed_keys.chain([""]) {
        let file = tempfile::NamedTempFile::new()?;
        fs::write(&file, format!("{section}\nunknown = 1\n"))?;
        let output = Command::new(built_binary(&format!("dray-{daemon}"))?)
            .arg("--config")
            .arg(file.path())
            .output()?;
        let error = String::from_utf8(output.stderr)?;
        let (_, keys) = error
            .split_once("`unknown`, expected")
            .with_context(|| format!("{section}: {error}"))?;

        for key in keys.split('`').skip(1).step_by(2) {
            let is_shown = lines
                .iter()
                .any(|word| word.trim_matches(['[', ']']).rsplit('.').next() == Some(key));
            ensure!(is_shown, "deploy/config/{daemon}.toml lacks {section} {key}");
        }
    }

    Ok(())
}
