//! Checks the documentation: the commands of the guides and the README work, links resolve, the
//! users' pages stay short, and the configuration reference is complete.

use std::fs::{self, read_to_string};
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use dray_e2e::cluster::{Cluster, built_binaries_dir, built_binary, repository, with_cluster};
use dray_local::DEFAULT_DIR;

use crate::THREE_NODES;

/// The comment that marks a page whose `console` blocks are run.
const TESTED_MARKER: &str = "<!-- tests/e2e/tests/e2e/docs.rs runs the console blocks. -->";

/// The pages in `docs` that are generated, or are for contributors.
const UNLIMITED_PAGES: [&str; 7] =
    ["ARCHITECTURE", "SUMMARY", "api-reference", "cli", "configuration", "measured", "metrics"];
/// The users' pages are to be read in an evening, and each in about ten minutes.
const MAX_MANUAL_WORDS: usize = 52_000;
const MAX_PAGE_WORDS: usize = 2_500;
/// A longer table cell is a paragraph.
const MAX_CELL_WORDS: usize = 35;

#[test]
fn tutorial_works() -> Result<()> {
    let page = read_to_string(repository().join("docs/tutorial.md"))?;
    with_cluster("tutorial", THREE_NODES, |cluster| follow(cluster, &page))
}

/// The guides share a cluster, so each must delete its workloads.
#[test]
#[ignore = "takes minutes; run by `make campaigns`"]
fn campaign_guides_work() -> Result<()> {
    with_cluster("guides", THREE_NODES, |cluster| {
        for image in ["busybox", "nginx", "redis"] {
            cluster.import(image)?;
        }

        let mut followed = 0;
        for path in pages()? {
            let page = read_to_string(&path)?;
            if page.contains(TESTED_MARKER) && !path.ends_with("tutorial.md") {
                follow(cluster, &page).with_context(|| path.display().to_string())?;
                followed += 1;
            }
        }

        ensure!(followed > 0, "no guide has the comment {TESTED_MARKER}");
        Ok(())
    })
}

/// Runs a page's `console` blocks, in a directory with each `yaml` block that starts with its file
/// name as a comment. A line after a command must be in the command's output, apart from numbers
/// and spacing.
fn follow(cluster: &Cluster, page: &str) -> Result<()> {
    let page = &page.replace(DEFAULT_DIR, &cluster.dir().to_string_lossy());
    let home = tempfile::tempdir()?;
    for name in ["examples", "target"] {
        symlink(repository().join(name), home.path().join(name))?;
    }
    for manifest in blocks(page, "yaml") {
        if let Some(name) = manifest.lines().next().and_then(|line| line.strip_prefix("# ")) {
            fs::write(home.path().join(name), manifest)?;
        }
    }

    let path = format!("{}:{}", built_binaries_dir()?.display(), std::env::var("PATH")?);
    let transcript = format!("\n{}", blocks(page, "console").concat());
    for step in transcript.split("\n$ ").skip(1) {
        let (line, expected) = step.split_once('\n').unwrap_or((step, ""));
        let output = Command::new("bash")
            .args(["-ec", &format!("exec 2>&1; {line}")])
            .current_dir(home.path())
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
}

/// Returns the contents of the fenced code blocks in `language`.
fn blocks<'a>(page: &'a str, language: &str) -> Vec<&'a str> {
    let fence = format!("```{language}\n");
    page.split(fence.as_str()).skip(1).filter_map(|rest| rest.split("```").next()).collect()
}

#[test]
fn readme_tour_works() -> Result<()> {
    let page = read_to_string(repository().join("README.md"))?;
    let (_, tour) = page.split_once("## A short tour").context("README.md has no tour")?;
    // The third block needs real machines.
    let script: String = blocks(tour, "sh").into_iter().take(2).collect();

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

#[test]
fn users_pages_stay_short() -> Result<()> {
    let mut total_words = 0;
    for path in pages()?.iter().filter(|path| is_for_users(path)) {
        let page = read_to_string(path)?;
        let words = page.split_whitespace().count();
        ensure!(words <= MAX_PAGE_WORDS, "{path:?} has {words} words: split it by job");
        total_words += words;

        let rows = page.lines().filter(|line| line.starts_with('|'));
        for cell in rows.flat_map(|row| row.split('|')) {
            let is_short = cell.split_whitespace().count() <= MAX_CELL_WORDS;
            ensure!(is_short, "{path:?} has a paragraph in a table: {cell}");
        }
    }

    ensure!(total_words <= MAX_MANUAL_WORDS, "the users' pages have {total_words} words");
    Ok(())
}

fn is_for_users(page: &Path) -> bool {
    let is_in_docs = page.parent().is_some_and(|dir| dir == repository().join("docs"));
    let is_unlimited = UNLIMITED_PAGES.iter().any(|name| page.ends_with(format!("{name}.md")));
    page == repository().join("README.md") || (is_in_docs && !is_unlimited)
}

fn pages() -> Result<Vec<PathBuf>> {
    let mut pages = Vec::new();
    for dir in ["", "docs", "docs/internals", "node-agent", "node-agent/migration", "scheduler"] {
        for entry in fs::read_dir(repository().join(dir))? {
            let path = entry?.path();
            if path.extension().is_some_and(|extension| extension == "md") {
                pages.push(path);
            }
        }
    }

    pages.sort();
    Ok(pages)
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
