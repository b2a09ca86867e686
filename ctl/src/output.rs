//! Prints everything that `clusterctl` prints.
//!
//! Results go to standard output; notes, warnings and errors go to standard error.
//! Colours appear only on a terminal, and not with `NO_COLOR`.

pub(crate) mod describe;
pub(crate) mod escape;
mod format;
mod jsonpath;
pub(crate) mod migration;
pub(crate) mod progress;
pub(crate) mod table;
#[cfg(test)]
pub(crate) mod tests;
pub(crate) mod text;
pub(crate) mod word;

pub(crate) use format::{Encoding, Format};

use crate::error::Usage;
use dray_proto::v1::Stream;
use serde::Serialize;
use std::fmt::Display;
use std::io::{self, IsTerminal, Write};
use std::process::ExitCode;

/// Standard output and standard error of `clusterctl`.
pub(crate) struct Out {
    out: Box<dyn Write + Send>,
    err: Box<dyn Write + Send>,
    out_color: bool,
    err_color: bool,
    /// Whether progress may move the cursor.
    live: bool,
    /// What `clusterctl` waits for, as it was last printed.
    awaited: String,
}

/// A colour or weight of text.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Tint {
    Red,
    Green,
    Yellow,
    Cyan,
    Bold,
}

impl Tint {
    /// Wraps text in the terminal's codes.
    pub(crate) fn paint(self, text: &str) -> String {
        let code = match self {
            Tint::Bold => 1,
            Tint::Red => 31,
            Tint::Green => 32,
            Tint::Yellow => 33,
            Tint::Cyan => 36,
        };
        format!("\x1b[{code}m{text}\x1b[0m")
    }
}

impl Out {
    /// The streams of this process.
    pub(crate) fn standard() -> Out {
        let plain = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty())
            || std::env::var_os("TERM").is_some_and(|value| value == "dumb");
        let err_terminal = io::stderr().is_terminal();
        Out {
            out: Box::new(io::stdout()),
            err: Box::new(io::stderr()),
            out_color: !plain && io::stdout().is_terminal(),
            err_color: !plain && err_terminal,
            live: err_terminal && std::env::var_os("TERM").is_none_or(|value| value != "dumb"),
            awaited: String::new(),
        }
    }

    /// What `clusterctl` last said that it waits for; empty if it has never waited.
    pub(crate) fn awaited(&self) -> &str {
        &self.awaited
    }

    /// Whether progress may be drawn over itself.
    pub(crate) fn is_live(&self) -> bool {
        self.live
    }

    /// Prints one line of the result.
    pub(crate) fn line(&mut self, text: impl Display) -> io::Result<()> {
        writeln!(self.out, "{text}")
    }

    /// Prints a piece of the result as it is.
    pub(crate) fn bytes(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.out.write_all(bytes)?;
        self.out.flush()
    }

    /// Prints what another program has written to its standard error.
    pub(crate) fn error_bytes(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.err.write_all(bytes)?;
        self.err.flush()
    }

    /// Prints a piece of a container's log to the stream that the container wrote it to. A file or a pipe gets the bytes as they are.
    pub(crate) fn log(&mut self, stream: Stream, bytes: &[u8]) -> io::Result<()> {
        let escaped = is_terminal(stream).then(|| escape::log_text(bytes));
        let bytes = escaped.as_ref().map_or(bytes, String::as_bytes);
        if stream == Stream::Stderr { self.error_bytes(bytes) } else { self.bytes(bytes) }
    }

    /// Colours a text for standard output, if colours appear there.
    pub(crate) fn tinted(&self, tint: Tint, text: &str) -> String {
        if self.out_color { tint.paint(text) } else { text.to_owned() }
    }

    /// A tick or a cross for standard error.
    pub(crate) fn mark(&self, went_well: bool) -> String {
        let (tint, mark) = if went_well { (Tint::Green, "✓") } else { (Tint::Red, "✗") };
        if self.err_color { tint.paint(mark) } else { mark.to_owned() }
    }

    /// Prints a line to standard error. An error while doing so is ignored.
    pub(crate) fn note(&mut self, text: impl Display) {
        let _ = writeln!(self.err, "{text}");
    }

    /// Prints a warning.
    pub(crate) fn warning(&mut self, text: impl Display) {
        let label = if self.err_color { Tint::Yellow.paint("warning:") } else { "warning:".into() };
        self.labelled(&label, &text.to_string());
    }

    /// A message may come from an image or from another program. It must not control the terminal.
    fn labelled(&mut self, label: &str, text: &str) {
        let text = escape::printable(text, "\n\t");
        self.note(format_args!("{label} {text}"));
    }

    /// Prints a value for other programs to read.
    pub(crate) fn data(&mut self, encoding: Encoding, value: &impl Serialize) -> anyhow::Result<()> {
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

    /// Prints an error, and returns the exit code: 2 for wrong usage, 1 for any other
    /// error. An output that nobody reads any more isn't an error.
    pub(crate) fn failure(&mut self, error: &anyhow::Error) -> ExitCode {
        if is_broken_pipe(error) {
            return ExitCode::SUCCESS;
        }
        let label = if self.err_color { Tint::Red.paint("error:") } else { "error:".into() };
        self.labelled(&label, &chain(error));
        ExitCode::from(if error.is::<Usage>() { 2 } else { 1 })
    }
}

/// How to show objects.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Style {
    /// The format.
    pub(crate) format: Format,
    /// Whether a table has a heading.
    pub(crate) headers: bool,
    /// The present time, to which ages refer.
    pub(crate) now_ms: u64,
}

/// Returns a value as YAML, with a line break at its end.
pub(crate) fn yaml(value: &impl Serialize) -> anyhow::Result<String> {
    // A long text stays on one line, as its author wrote it.
    let options = serde_saphyr::ser_options! { folded_wrap_chars: usize::MAX };
    let mut text = serde_saphyr::to_string_with_options(value, options)?;
    if !text.ends_with('\n') {
        text.push('\n');
    }
    Ok(text)
}

/// Whether this stream of `clusterctl` is a terminal.
pub(crate) fn is_terminal(stream: Stream) -> bool {
    if stream == Stream::Stderr { io::stderr().is_terminal() } else { io::stdout().is_terminal() }
}

fn is_broken_pipe(error: &anyhow::Error) -> bool {
    let broken = |cause: &io::Error| cause.kind() == io::ErrorKind::BrokenPipe;
    error.downcast_ref::<io::Error>().is_some_and(broken)
}

/// The text of an error and its causes. A cause that an earlier text contains is left out.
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
