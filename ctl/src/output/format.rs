//! The values of `--output`.

use std::ffi::OsStr;

use clap::builder::{PossibleValue, StringValueParser, TypedValueParser, ValueParserFactory};
use dray_api::json::Json;

use super::jsonpath::Template;

/// The format in which a command prints its results (`--output`).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Format {
    #[default]
    Table,
    /// A table with more columns.
    Wide,
    /// `KIND/NAME`, one per line.
    Name,
    Data(Encoding),
}

/// A machine-readable output format: JSON, YAML or a JSONPath template.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Encoding {
    Json,
    Yaml,
    JsonPath(&'static Template),
}

impl Encoding {
    /// Adapts a message to this format: YAML is for people, and the others are for programs.
    pub(crate) fn adapt(self, message: Json) -> Json {
        if self == Encoding::Yaml { message.for_people() } else { message }
    }
}

const FORMATS: [(&str, Format); 5] = [
    ("table", Format::Table),
    ("wide", Format::Wide),
    ("json", Format::Data(Encoding::Json)),
    ("yaml", Format::Data(Encoding::Yaml)),
    ("name", Format::Name),
];

impl Format {
    /// Whether the format is human-readable rather than machine-readable.
    pub(crate) fn is_human_readable(self) -> bool {
        matches!(self, Format::Table | Format::Wide)
    }

    fn parse(text: &str) -> Result<Format, String> {
        if let Some(template) = text.strip_prefix("jsonpath=") {
            // Leaked, so that a format can be copied. There is one per process.
            return Ok(Format::Data(Encoding::JsonPath(Box::leak(Box::new(template.parse()?)))));
        }
        if text.starts_with("custom-columns") {
            return Err("for your own columns, use \
                        jsonpath='{range .items[*]}{.metadata.name} {.node}{\"\\n\"}{end}'"
                .into());
        }

        let known = FORMATS.iter().find(|(name, _)| *name == text).map(|(_, format)| *format);
        known.ok_or_else(|| "expected table, wide, json, yaml, name or jsonpath=TEMPLATE".into())
    }
}

/// Parses a [`Format`], and lists the formats for `--help` and shell completion.
#[derive(Clone)]
pub(crate) struct FormatParser;

impl ValueParserFactory for Format {
    type Parser = FormatParser;

    fn value_parser() -> FormatParser {
        FormatParser
    }
}

impl TypedValueParser for FormatParser {
    type Value = Format;

    fn parse_ref(
        &self,
        command: &clap::Command,
        arg: Option<&clap::Arg>,
        value: &OsStr,
    ) -> Result<Format, clap::Error> {
        StringValueParser::new().try_map(|text| Format::parse(&text)).parse_ref(command, arg, value)
    }

    fn possible_values(&self) -> Option<Box<dyn Iterator<Item = PossibleValue> + '_>> {
        let names = FORMATS.iter().map(|(name, _)| *name).chain(["jsonpath=TEMPLATE"]);
        Some(Box::new(names.map(PossibleValue::new)))
    }
}
