//! Checks that the command lines in the docs, in `--help` and in error messages use only
//! subcommands and flags that exist. Values aren't checked, because many are placeholders.

use std::fs;
use std::path::{Path, PathBuf};

use clap::{Arg, Command, CommandFactory};

use super::Cli;
use super::words::is_followed_by_value;

const BINARY: &str = "clusterctl";

/// The files and directories to search, relative to the repository.
const SEARCHED: &str = "README.md docs examples ctl lib node-agent proto scheduler";
const EXTENSIONS: [&str; 4] = ["md", "rs", "proto", "yaml"];
/// Tests have invalid command lines on purpose.
const SKIPPED: [&str; 4] = ["tests", "tests.rs", "node_modules", "target"];
const TEST_MODULE: &str = "\n#[cfg(test)]\nmod tests {";

/// What can precede a command within a line. After anything else, the binary's name is prose.
const COMMAND_PREFIXES: [&str; 9] = ["$", "#", "|", "&&", "(", "\"", "'", "sudo", "run:"];
/// Sentences that start with the binary's name where a command could.
const SENTENCES: [&str; 1] = [" is set to "];

#[test]
fn mentioned_commands_and_flags_exist() {
    let mut root = Cli::command();
    root.build();
    for wrong in ["frobnicate", "-n shop volume copy", "logs {id} --last 1", "exec -iZ9 TASK sh"] {
        assert!(unknown_word(&root, wrong).is_some(), "{wrong}");
    }

    let repository = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    let mut count = 0;
    let mut problems = Vec::new();
    for path in SEARCHED.split(' ').flat_map(|name| files_in(repository.join(name))) {
        for line in command_lines(&fs::read_to_string(&path).unwrap()) {
            count += 1;
            if let Some(word) = unknown_word(&root, &line) {
                problems.push(format!("{}: unknown `{word}` in `{line}`", path.display()));
            }
        }
    }

    assert!(count > 1000, "found only {count} command lines");
    assert!(problems.is_empty(), "{}", problems.join("\n"));
}

fn files_in(path: PathBuf) -> Vec<PathBuf> {
    if SKIPPED.iter().any(|name| path.ends_with(name)) {
        return Vec::new();
    }
    if path.is_dir() {
        let entries = fs::read_dir(path).unwrap();
        return entries.flat_map(|entry| files_in(entry.unwrap().path())).collect();
    }

    let is_text = path.extension().is_some_and(|own| EXTENSIONS.iter().any(|one| own == *one));
    if is_text { vec![path] } else { Vec::new() }
}

/// Returns the arguments of each command line in a file.
fn command_lines(file: &str) -> Vec<String> {
    let text = unescape(file.split_once(TEST_MODULE).map_or(file, |(product, _)| product));

    let mut lines = Vec::new();
    for (at, _) in text.match_indices(BINARY) {
        let before = text[..at].rsplit('\n').next().unwrap();
        let after = &text[at + BINARY.len()..];
        if before.ends_with('`') && after.starts_with([' ', '\n']) {
            lines.push(arguments(after));
        } else if starts_command(before, after) {
            lines.push(arguments(after.lines().next().unwrap()));
        }
    }

    lines
}

/// Joins the lines that a backslash continues, and splits those that a string literal escapes.
fn unescape(text: &str) -> String {
    let text = text.replace("\\\\\n", "\\\n");
    let joined: String = text.split("\\\n").map(str::trim_start).collect();
    joined.replace("\\n", "\n")
}

/// Whether the binary's name starts a command, given the text around it.
fn starts_command(before: &str, after: &str) -> bool {
    let before = before.trim_end();
    let has_prefix = before.is_empty() || COMMAND_PREFIXES.iter().any(|one| before.ends_with(one));
    // Several spaces separate the columns of a diagram.
    let has_arguments = after.starts_with(' ') && !after.starts_with("  ");
    has_prefix && has_arguments && !SENTENCES.iter().any(|one| after.starts_with(one))
}

/// Returns `text` up to the end of its first command, without quoted values and comment markers.
fn arguments(text: &str) -> String {
    let code = text.split('`').next().unwrap();
    let unquoted = code.split('\'').step_by(2).collect::<Vec<_>>().join("VALUE");
    let command = unquoted.split(['"', '|', '&', ';', '#', '<', '>', ')', '\\']).next().unwrap();

    let words: Vec<_> = command.split_whitespace().filter(|word| !word.starts_with("//")).collect();
    // `{kind}` is `secret` or `config`, which have the same subcommands.
    words.join(" ").replace("{kind}", "secret")
}

/// Returns the first subcommand or flag in `line` that doesn't exist.
fn unknown_word<'a>(root: &Command, line: &'a str) -> Option<&'a str> {
    let mut command = root;
    let mut operands = 0;

    let mut words = line.split_whitespace().take_while(|word| *word != "--");
    while let Some(word) = words.next() {
        if word.starts_with('-') && word != "-" {
            let flags: Vec<&Arg> = command.get_arguments().collect();
            if !is_known_flag(word, &flags) {
                return Some(word);
            }
            if is_followed_by_value(word, &flags) {
                words.next();
            }
        } else if let Some(subcommand) = command.find_subcommand(word.trim_end_matches(':')) {
            command = subcommand;
        } else if command.has_subcommands() {
            // Nothing can be checked after a placeholder for the subcommand.
            return word.starts_with(char::is_lowercase).then_some(word);
        } else if command.get_positionals().nth(operands).is_some_and(Arg::is_trailing_var_arg_set)
        {
            return None;
        } else {
            operands += 1;
        }
    }

    None
}

/// Whether `flags` has the flag of `--name` or `--name=x`, or all those of `-it` or `-ojson`.
fn is_known_flag(word: &str, flags: &[&Arg]) -> bool {
    if let Some(long) = word.strip_prefix("--") {
        let name = long.split('=').next();
        return flags.iter().any(|flag| flag.get_long() == name);
    }

    for letter in word.chars().skip(1) {
        match flags.iter().find(|flag| flag.get_short() == Some(letter)) {
            None => return false,
            Some(flag) if flag.get_action().takes_values() => return true,
            Some(_) => {}
        }
    }

    true
}
