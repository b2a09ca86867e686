//! All output of `clusterctl`.
//!
//! Results go to stdout; notes, warnings and errors go to stderr. Colors are used only on a
//! terminal, and are disabled by `NO_COLOR`.

pub(crate) mod describe;
pub(crate) mod enum_name;
pub(crate) mod escape;
mod format;
pub(crate) mod image_progress;
pub(crate) mod jsonpath;
pub(crate) mod migration;
pub(crate) mod progress;
mod scope;
pub(crate) mod table;
#[cfg(test)]
pub(crate) mod tests;
pub(crate) mod text;

use std::fmt::Display;
use std::io::{self, IsTerminal, Write};
use std::process::ExitCode;

use dray_api::json::Json;
use dray_host::clock::unix_ms;
use dray_proto::v1::Stream;
pub(crate) use format::{Encoding, Format};
pub(crate) use scope::{Scope, ScopeFlag};
use serde::Serialize;

use crate::error::UsageError;

/// Writes to the stdout and stderr of `clusterctl`, with colors if they are terminals.
pub(crate) struct Printer {
    out: Box<dyn Write + Send>,
    err: Box<dyn Write + Send>,
    out_color: bool,
    err_color: bool,
    /// Whether stderr supports cursor movement, so that progress can be redrawn in place.
    live: bool,
    /// The most recently printed description of what `clusterctl` is waiting for.
    awaited: String,
}

/// A terminal text color or weight.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TextStyle {
    Red,
    Green,
    Yellow,
    Cyan,
    Bold,
}

impl TextStyle {
    /// Wraps text in ANSI escape codes.
    pub(crate) fn paint(self, text: &str) -> String {
        let code = match self {
            TextStyle::Bold => 1,
            TextStyle::Red => 31,
            TextStyle::Green => 32,
            TextStyle::Yellow => 33,
            TextStyle::Cyan => 36,
        };
        format!("\x1b[{code}m{text}\x1b[0m")
    }
}

impl Printer {
    /// Creates a printer for the process's stdout and stderr.
    pub(crate) fn standard() -> Printer {
        let plain = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty())
            || std::env::var_os("TERM").is_some_and(|value| value == "dumb");
        let err_terminal = io::stderr().is_terminal();
        Printer {
            out: Box::new(io::stdout()),
            err: Box::new(io::stderr()),
            out_color: !plain && io::stdout().is_terminal(),
            err_color: !plain && err_terminal,
            live: err_terminal && std::env::var_os("TERM").is_none_or(|value| value != "dumb"),
            awaited: String::new(),
        }
    }

    /// Returns the latest progress message that says what `clusterctl` is waiting for, or an empty
    /// string if it hasn't waited.
    pub(crate) fn awaited(&self) -> &str {
        &self.awaited
    }

    /// Whether stderr is a terminal on which progress can be redrawn in place.
    pub(crate) fn is_live(&self) -> bool {
        self.live
    }

    /// Prints a line to stdout.
    pub(crate) fn line(&mut self, text: impl Display) -> io::Result<()> {
        writeln!(self.out, "{text}")
    }

    /// Prints a table to stdout.
    pub(crate) fn table(
        &mut self,
        heading: &[&str],
        rows: impl IntoIterator<Item = Vec<String>>,
    ) -> io::Result<()> {
        self.bytes(table::plain(heading, rows.into_iter().collect()).as_bytes())
    }

    /// Writes raw bytes to stdout and flushes.
    pub(crate) fn bytes(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.out.write_all(bytes)?;
        self.out.flush()
    }

    /// Writes raw bytes, such as another process's error output, to stderr and flushes.
    pub(crate) fn error_bytes(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.err.write_all(bytes)?;
        self.err.flush()
    }

    /// Writes container log data to the matching stream. Control characters are escaped on a
    /// terminal; files and pipes get the raw bytes.
    pub(crate) fn log(&mut self, stream: Stream, bytes: &[u8]) -> io::Result<()> {
        let escaped = is_terminal(stream).then(|| escape::log_text(bytes));
        let bytes = escaped.as_ref().map_or(bytes, String::as_bytes);
        if stream == Stream::Stderr { self.error_bytes(bytes) } else { self.bytes(bytes) }
    }

    /// Applies a style to text for stdout, if colors are enabled there.
    pub(crate) fn styled(&self, tint: TextStyle, text: &str) -> String {
        if self.out_color { tint.paint(text) } else { text.to_owned() }
    }

    /// Returns a check mark or a cross, colored for stderr.
    pub(crate) fn mark(&self, succeeded: bool) -> String {
        let (tint, mark) =
            if succeeded { (TextStyle::Green, "✓") } else { (TextStyle::Red, "✗") };
        if self.err_color { tint.paint(mark) } else { mark.to_owned() }
    }

    /// Prints a line to stderr, ignoring write errors.
    pub(crate) fn note(&mut self, text: impl Display) {
        let _ = writeln!(self.err, "{text}");
    }

    /// Prints a warning to stderr.
    pub(crate) fn warning(&mut self, text: impl Display) {
        let label =
            if self.err_color { TextStyle::Yellow.paint("warning:") } else { "warning:".into() };
        self.labelled(&label, &text.to_string());
    }

    /// Prints a labeled message to stderr, escaping control characters because the text may come
    /// from a container image or another process.
    fn labelled(&mut self, label: &str, text: &str) {
        let text = escape::printable_except(text, "\n\t");
        self.note(format_args!("{label} {text}"));
    }

    /// Prints a value in a machine-readable format: JSON, YAML or a JSONPath template.
    pub(crate) fn data(
        &mut self,
        encoding: Encoding,
        value: &impl Serialize,
    ) -> anyhow::Result<()> {
        match encoding {
            Encoding::Json => self.json(value),
            Encoding::Yaml => self.yaml(value),
            Encoding::JsonPath(template) => {
                Ok(self.bytes(template.render(&serde_json::to_value(value)?).as_bytes())?)
            }
        }
    }

    /// Prints a value as JSON.
    pub(crate) fn json(&mut self, value: &impl Serialize) -> anyhow::Result<()> {
        Ok(self.line(serde_json::to_string_pretty(value)?)?)
    }

    /// Prints a value as JSON on one line.
    pub(crate) fn json_line(&mut self, value: &impl Serialize) -> anyhow::Result<()> {
        Ok(self.line(serde_json::to_string(value)?)?)
    }

    /// Prints a value as YAML.
    pub(crate) fn yaml(&mut self, value: &impl Serialize) -> anyhow::Result<()> {
        Ok(self.bytes(yaml(value)?.as_bytes())?)
    }

    /// Prints an error and returns the exit code: 2 for a usage error, otherwise 1. A broken pipe
    /// counts as success.
    pub(crate) fn failure(&mut self, error: &anyhow::Error) -> ExitCode {
        if is_broken_pipe(error) {
            return ExitCode::SUCCESS;
        }
        let label = if self.err_color { TextStyle::Red.paint("error:") } else { "error:".into() };
        self.labelled(&label, &chain(error));
        ExitCode::from(if error.is::<UsageError>() { 2 } else { 1 })
    }
}

/// Options for printing API objects.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PrintOptions<'a> {
    pub(crate) format: Format,
    /// Whether to print table headers.
    pub(crate) headers: bool,
    /// Whether tables have a column with the labels.
    pub(crate) labels: bool,
    /// The current time in Unix milliseconds, used to compute the AGE column.
    pub(crate) now_ms: u64,
    pub(crate) scope: Scope<'a>,
}

/// Returns the output style for `format`, with ages relative to the current time.
pub(crate) fn style(format: Format) -> PrintOptions<'static> {
    PrintOptions {
        format,
        headers: true,
        labels: false,
        now_ms: unix_ms(),
        scope: Scope::FULL_NAMES,
    }
}

/// Serializes a value as YAML with a trailing newline.
pub(crate) fn yaml(value: &impl Serialize) -> anyhow::Result<String> {
    // Don't fold long strings; keep them as the user wrote them.
    let options = serde_saphyr::ser_options! { folded_wrap_chars: usize::MAX };
    let mut text = serde_saphyr::to_string_with_options(value, options)?;
    if !text.ends_with('\n') {
        text.push('\n');
    }
    Ok(text)
}

/// Serializes a message of the API as YAML, with durations as they are written in manifests.
pub(crate) fn message_yaml(message: &impl prost::Name) -> anyhow::Result<String> {
    yaml(&Json::of(message).for_people())
}

/// Whether the given output stream of `clusterctl` is a terminal.
pub(crate) fn is_terminal(stream: Stream) -> bool {
    if stream == Stream::Stderr { io::stderr().is_terminal() } else { io::stdout().is_terminal() }
}

fn is_broken_pipe(error: &anyhow::Error) -> bool {
    let broken = |cause: &io::Error| cause.kind() == io::ErrorKind::BrokenPipe;
    error.downcast_ref::<io::Error>().is_some_and(broken)
}

/// Formats an error and its causes, skipping any cause that an earlier message already contains.
fn chain(error: &anyhow::Error) -> String {
    let mut text = String::new();
    for cause in error.chain().map(ToString::to_string) {
        if text.contains(&cause) {
            continue;
        }
        if !text.is_empty() {
            text.push_str(": ");
        }
        text.push_str(&cause);
    }
    text
}
