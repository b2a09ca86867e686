//! A snapshot of a container's kernel state, for comparison before and after a migration. It is a
//! set of facts: named properties such as a socket option. Does no I/O except for reading the
//! snapshot file.
//!
//! Facts are text, use IDs as seen inside the container, and contain nothing specific to a node.
//! The keys of their [`Property`] and the format of their values are part of the protocol, because
//! agents of different versions compare them. Adding a category or property requires a new transfer
//! protocol version.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{Display, Write};
use std::path::Path;
use std::str::FromStr;
use std::{fs, io};

use dray_process::vmas::VM_FLAG_NAMES;
use serde::{Deserialize, Serialize};

use super::Row;
use super::property::Property;
use crate::proc::ProcDir;
use crate::validation::AddedRestriction;

/// Maximum number of characters of a recorded property's name or value to show in an error message.
const SHOWN_CHARACTERS_MAX: usize = 100;

/// The container, process, thread or file descriptor that a recorded property (a fact) describes.
/// The first number in each variant is the PID inside the container.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum FactSubject {
    Container,
    Process(u32),
    Thread(u32, u32),
    Descriptor(u32, i32),
}

/// One named property of a container, process, thread or descriptor.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Fact<'a> {
    pub(super) subject: FactSubject,
    pub(super) property: Property<'a>,
    pub(super) value: &'a str,
}

/// A recorded property of the original container that is missing or different in the restored one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Difference<'a> {
    pub(super) row: Row,
    pub(super) subject: FactSubject,
    property: Property<'a>,
    was: &'a str,
    is: Option<&'a str>,
}

/// All recorded properties (facts) of a container's kernel state. They are stored as lines of
/// tab-separated key and value, so that comparing a thousand equal facts takes one string
/// comparison.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Snapshot(BTreeMap<(Row, FactSubject), String>);

impl Snapshot {
    /// Records one property of the container's state. `value` must not contain a newline.
    pub(super) fn record(
        &mut self,
        row: Row,
        subject: FactSubject,
        property: Property<'_>,
        value: impl Display,
    ) {
        let lines = self.0.entry((row, subject)).or_default();
        property.encode(lines);
        let _strings_take_everything = writeln!(lines, "\t{value}");
    }

    /// Records a property of the container's namespaces.
    pub(super) fn record_namespace(&mut self, property: Property<'_>, value: impl Display) {
        self.record(Row::Namespaces, FactSubject::Container, property, value);
    }

    pub(super) fn merge(&mut self, other: Self) {
        for (key, lines) in other.0 {
            self.0.entry(key).and_modify(|known| known.push_str(&lines)).or_insert(lines);
        }
    }

    /// Returns the recorded container properties in one category, such as socket options.
    pub(super) fn facts(&self, row: Row) -> impl Iterator<Item = Fact<'_>> {
        let entries = self
            .0
            .range((row, FactSubject::Container)..)
            .take_while(move |((of, _), _)| *of == row);
        entries.flat_map(|(&(_, subject), lines)| {
            pairs(lines).map(move |(key, value)| Fact {
                subject,
                property: Property::decode(key),
                value,
            })
        })
    }

    /// Removes and returns the recorded container properties in one category, such as resource
    /// limits.
    pub(super) fn take(&mut self, row: Row) -> Self {
        Self(self.0.extract_if(.., |(of, _), _| *of == row).collect())
    }

    pub(super) fn value(
        &self,
        row: Row,
        subject: FactSubject,
        property: Property<'_>,
    ) -> Option<&str> {
        pairs(self.0.get(&(row, subject))?)
            .find(|pair| Property::decode(pair.0) == property)
            .map(|pair| pair.1)
    }

    /// Returns the recorded container properties that are missing or different in `other`. Extra
    /// properties in `other` are ignored; where extras matter, a count is recorded as a property of
    /// its own.
    pub(super) fn missing_from<'a>(
        &'a self,
        other: &'a Self,
    ) -> impl Iterator<Item = Difference<'a>> {
        let entries = self
            .0
            .iter()
            .map(|(key, expected)| (*key, expected, other.0.get(key).map_or("", String::as_str)));

        // Most entries are equal as whole strings, and needn't be split into facts.
        let differences = entries.filter(|(_, expected, actual)| expected != actual).flat_map(
            |((row, subject), expected, actual)| missing_facts(row, subject, expected, actual),
        );
        // A deadline is only reapplied. It can't be read exactly, and may have passed by now.
        differences.filter(|difference| difference.property != Property::TimerDeadline)
    }

    /// Formats a difference between the original and the restored container, for example `socket
    /// options of process 7 (nginx), descriptor 5 (socket): TCP_USER_TIMEOUT was 30000 and would be
    /// lost`.
    pub(super) fn describe(&self, difference: &Difference<'_>) -> String {
        let Difference { row, subject, property, was, is } = *difference;
        let who = self.describe_subject(subject);

        format!(
            "{row} of {who}: {} was {} and would be {}",
            sanitize(&property.to_string()),
            sanitize(was),
            sanitize(is.unwrap_or("lost"))
        )
    }

    fn describe_subject(&self, subject: FactSubject) -> String {
        match subject {
            FactSubject::Container => "the container".to_owned(),
            FactSubject::Thread(id, thread) if thread != id => {
                format!("{}, thread {thread}", self.describe_process(id))
            }
            FactSubject::Process(id) | FactSubject::Thread(id, _) => self.describe_process(id),
            FactSubject::Descriptor(id, fd) => {
                let object = self.value(Row::Descriptors, subject, Property::Object);
                let object = sanitize(object.unwrap_or("?"));
                format!("{}, descriptor {fd} ({object})", self.describe_process(id))
            }
        }
    }

    fn describe_process(&self, id: u32) -> String {
        let name = self.value(Row::Names, FactSubject::Thread(id, id), Property::ThreadName);
        format!("process {id} ({})", sanitize(name.unwrap_or("?")))
    }

    pub(super) fn encode(&self) -> io::Result<Vec<u8>> {
        Ok(serde_json::to_vec(&self.0.iter().collect::<Vec<_>>())?)
    }

    /// Reads a container's recorded kernel state from its JSON file.
    pub(super) fn read(file: &Path) -> io::Result<Self> {
        Ok(Self(serde_json::from_slice::<Vec<_>>(&fs::read(file)?)?.into_iter().collect()))
    }
}

impl Difference<'_> {
    /// Returns whether this difference in a restored container is only the target node's kernel
    /// rounding a socket timeout up to its tick length.
    pub(super) fn is_rounding(&self) -> bool {
        // A tick at `CONFIG_HZ=100`, the lowest rate.
        const TICK_US_MAX: i64 = 10_000;

        if !matches!(self.property, Property::Kernel("SO_RCVTIMEO" | "SO_SNDTIMEO")) {
            return false;
        }

        let Some(was) = self.timeval_us(self.was) else { return false };
        let Some(is) = self.is.and_then(|is| self.timeval_us(is)) else { return false };
        (0..TICK_US_MAX).contains(&(is - was))
    }

    fn timeval_us(&self, value: &str) -> Option<i64> {
        let fact = Fact { subject: self.subject, property: self.property, value };
        let [seconds, _, micros, _] = fact.numbers::<i32, 4>().ok()?;
        Some(i64::from(seconds) * 1_000_000 + i64::from(micros))
    }

    pub(super) fn is_file_lock(&self) -> bool {
        self.row == Row::Locks && matches!(self.subject, FactSubject::Descriptor(..))
    }

    /// Returns whether a file is only mapped under another name, of which one is deleted. CRIU uses
    /// one name for all mappings of a file, and sem_open(3) maps a new file under a temporary one.
    pub(super) fn is_other_link(&self) -> bool {
        let Some(is) = self.is else { return false };

        matches!(self.row, Row::Mappings | Row::Names)
            && (names_deleted_link(self.was, is) || names_deleted_link(is, self.was))
    }

    /// Returns whether this difference in a restored container is deliberate, because validation of
    /// the CRIU images added `restriction`.
    pub(super) fn is_due_to(&self, restriction: &AddedRestriction) -> bool {
        let numbers = || [Some(self.was), self.is].map(|text| text?.parse::<u64>().ok());
        match restriction {
            AddedRestriction::SeccompFilter => {
                self.property == Property::Kernel("Seccomp_filters")
                    && matches!(numbers(), [Some(was), Some(is)] if is > was)
            }
            AddedRestriction::MaskedOrReadOnly(_) => false,
        }
    }
}

impl Fact<'_> {
    /// Parses the recorded property's value as a whitespace-separated list.
    pub(super) fn list<T: FromStr>(&self) -> io::Result<Vec<T>> {
        self.value
            .split_ascii_whitespace()
            .map(|word| word.parse().map_err(|_| self.malformed()))
            .collect()
    }

    /// Parses the recorded property's value as a whitespace-separated list of exactly `N` items.
    pub(super) fn numbers<T: FromStr, const N: usize>(&self) -> io::Result<[T; N]> {
        self.list()?.try_into().map_err(|_| self.malformed())
    }

    pub(super) fn malformed(&self) -> io::Error {
        io::Error::other(format!(
            "invalid value for {} in the container state recorded before the dump: {}",
            sanitize(&self.property.to_string()),
            sanitize(self.value)
        ))
    }
}

/// Joins values with spaces to form the value of one recorded container property.
pub(super) fn join_values<T: Display>(values: impl IntoIterator<Item = T>) -> String {
    values.into_iter().map(|value| value.to_string()).collect::<Vec<_>>().join(" ")
}

/// Returns whether `named` equals `deleted`, but has a file name in place of the deleted hard link.
fn names_deleted_link(deleted: &str, named: &str) -> bool {
    let Some((before, after)) = deleted.split_once(ProcDir::DELETED_LINK) else { return false };
    let Some(name) = named.strip_prefix(before).and_then(|rest| rest.strip_suffix(after)) else {
        return false;
    };

    // A mapping's flags precede its name.
    name.split_once(' ').is_none_or(|(first, _)| !VM_FLAG_NAMES.contains(&first))
}

fn pairs(lines: &str) -> impl Iterator<Item = (&str, &str)> {
    lines.lines().filter_map(|line| line.split_once('\t'))
}

/// Compares two snapshots' entries for one row and subject. Returns a difference for each expected
/// fact that the actual entry lacks, with the property's new value if it has one.
fn missing_facts<'a>(
    row: Row,
    subject: FactSubject,
    expected_entry: &'a str,
    actual_entry: &'a str,
) -> Vec<Difference<'a>> {
    let expected: BTreeSet<_> = pairs(expected_entry).collect();
    let actual: BTreeSet<_> = pairs(actual_entry).collect();
    let new_values: BTreeMap<&str, &str> = actual.difference(&expected).copied().collect();

    let mut differences = Vec::new();
    for &(key, was) in expected.difference(&actual) {
        let is = new_values.get(key).copied();
        differences.push(Difference { row, subject, property: Property::decode(key), was, is });
    }
    differences
}

fn sanitize(text: &str) -> String {
    let text = if text.is_empty() { "empty" } else { text };
    text.chars().take(SHOWN_CHARACTERS_MAX).map(|c| if c.is_control() { ' ' } else { c }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(had: &[(&str, &str)], has: &[(&str, &str)], expected: &[&str]) {
        let [had, has] = [had, has].map(|facts| {
            let mut snapshot = Snapshot::default();
            snapshot.record(Row::Names, FactSubject::Thread(7, 7), Property::ThreadName, "db");
            for (name, value) in facts.iter() {
                snapshot.record(
                    Row::Limits,
                    FactSubject::Process(7),
                    Property::Kernel(name),
                    value,
                );
            }
            snapshot
        });
        let found: Vec<_> =
            had.missing_from(&has).map(|difference| had.describe(&difference)).collect();
        let wanted: Vec<_> =
            expected.iter().map(|end| format!("limits of process 7 (db): {end}")).collect();
        assert_eq!(found, wanted);
    }

    #[test]
    fn timeout_may_round_up_by_one_tick() {
        let row = Row::SocketOptions;
        let subject = FactSubject::Container;
        let property = Property::Kernel("SO_RCVTIMEO");
        let was = "0 0 999000 0";
        let afterwards = [Some("1 0 0 0"), Some("1 0 9000 0"), Some("0 0 996000 0"), None];
        let is_rounding = |is| Difference { row, subject, property, was, is }.is_rounding();
        assert_eq!(afterwards.map(is_rounding), [true, false, false, false]);
    }

    #[test]
    fn deleted_link_excuses_only_the_name() {
        let others = ["4K rd sem+0", "8K rd sem+0", "4K rd wr sem+0", "4K rd sem+1000", "4K rd"];
        let excused = others.map(|named| names_deleted_link("4K rd a deleted hard link+0", named));
        assert_eq!(excused, [true, false, false, false, false]);
    }

    #[test]
    fn describes_lost_and_changed_facts() {
        check(&[("a", "1"), ("b", "2")], &[("b", "2"), ("c", "3"), ("a", "1")], &[]);
        check(&[("a", "1")], &[], &["a was 1 and would be lost"]);
        check(&[("a", "1"), ("a", "2")], &[("a", "1"), ("a", "3")], &["a was 2 and would be 3"]);
        check(&[("a", "\x1b[2J")], &[("a", "")], &["a was  [2J and would be empty"]);
    }
}
