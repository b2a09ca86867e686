//! Finds the subcommand in a command line that clap hasn't parsed yet, or can't parse.

use std::ffi::OsString;

use clap::{Arg, Command};

/// The subcommand that a command line names.
pub(super) struct Invocation<'a> {
    pub(super) command: &'a Command,
    /// The subcommand's name, after those of its parents, such as `rollout undo`.
    pub(super) path: String,
    /// The index of the first word that is neither a subcommand nor part of a flag.
    pub(super) operand: Option<usize>,
}

impl<'a> Invocation<'a> {
    /// Reads a command line, whose first word is the binary's name.
    pub(super) fn of(root: &'a Command, words: &[OsString]) -> Invocation<'a> {
        let mut command = root;
        let mut path = Vec::new();
        let mut operand = None;

        let mut words = words.iter().map(|word| word.to_string_lossy()).enumerate().skip(1);
        while let Some((index, word)) = words.next() {
            if word == "--" {
                break;
            } else if word.starts_with('-') {
                // Skip the flag's value, which could look like a subcommand. The root has the
                // global flags.
                let flags: Vec<&Arg> =
                    command.get_arguments().chain(root.get_arguments()).collect();
                if is_followed_by_value(&word, &flags) {
                    words.next();
                }
            } else if let Some(subcommand) = command.find_subcommand(&*word) {
                command = subcommand;
                path.push(command.get_name());
            } else {
                operand = Some(index);
                break;
            }
        }

        Invocation { command, path: path.join(" "), operand }
    }
}

/// Whether the word after a flag is its value, as it is after `--name` and `-ic`, but not after
/// `--name=x` and `-cx`.
pub(super) fn is_followed_by_value(word: &str, flags: &[&Arg]) -> bool {
    let with_values = || flags.iter().filter(|flag| flag.get_action().takes_values());
    if let Some(long) = word.strip_prefix("--") {
        return with_values().any(|flag| flag.get_long() == Some(long));
    }

    let takes_value = |letter| with_values().any(|flag| flag.get_short() == Some(letter));
    word.find(takes_value) == Some(word.len() - 1)
}
