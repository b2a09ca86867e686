//! Recognizes the ways in which a lock file names its holder. Does no I/O.

use std::collections::{BTreeMap, BTreeSet};

use crate::preflight::Name;

/// What identifies a container's processes until it migrates, as the container sees it.
pub(super) struct ProcessIdentities {
    /// `btime` of `/proc/stat`.
    pub(super) boot_seconds: u64,
    /// Each process with field 22 of its `/proc/PID/stat`, in hundredths of a second, by the PID in
    /// decimal.
    pub(super) start_ticks: BTreeMap<String, (Name, u64)>,
}

impl ProcessIdentities {
    /// Returns a process whose PID and start time are both in a text.
    pub(super) fn named_in(&self, text: &str) -> Option<&Name> {
        let words = words(text);
        for pid in &words {
            let Some(&(ref name, ticks)) = self.start_ticks.get(*pid) else { continue };
            let forms = self.wall_clock_forms(ticks);
            let is_start_time = |word: &str| {
                low_64_bits(word) == Some(ticks) || forms.iter().any(|form| form == word)
            };
            if words.iter().any(|word| word != pid && is_start_time(word)) {
                return Some(name);
            }
        }

        None
    }

    /// Returns a start time as `create_time()` of Python's psutil and `startInstant()` of Java
    /// compute it: in seconds with a fraction, and in milliseconds.
    ///
    /// Whole seconds are left out, because a process that has read the clock at its start, such as
    /// PostgreSQL, has the same number.
    fn wall_clock_forms(&self, ticks: u64) -> [String; 2] {
        let seconds = ticks as f64 / 100.0 + self.boot_seconds as f64;
        let milliseconds = self.boot_seconds * 1000 + ticks * 10;
        [format!("{seconds:?}"), milliseconds.to_string()]
    }
}

/// Returns the numbers in a text that may be the PID of a process that it names.
pub(super) fn possible_pids(text: &str) -> BTreeSet<i32> {
    let mut numbers = words(text);
    numbers.retain(|word| word.starts_with(|letter: char| letter.is_ascii_digit()));

    // A plain PID file has no second number that could be a start time.
    if numbers.len() < 2 {
        return BTreeSet::new();
    }
    numbers.into_iter().flat_map(str::parse).collect()
}

fn words(text: &str) -> BTreeSet<&str> {
    text.split(|letter: char| !letter.is_ascii_alphanumeric() && letter != '.')
        .map(|word| word.trim_matches('.'))
        .collect()
}

/// Parses a decimal number of any length. Python's `filelock` writes `boot_id << 64 | ticks`.
fn low_64_bits(word: &str) -> Option<u64> {
    if word.is_empty() {
        return None;
    }

    let mut number: u64 = 0;
    for letter in word.chars() {
        number = number.wrapping_mul(10).wrapping_add(u64::from(letter.to_digit(10)?));
    }
    Some(number)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(text: &str, expected: bool) {
        let process = |pid: i32, ticks| {
            (pid.to_string(), (Name { pid, command: "python3".to_owned() }, ticks))
        };
        let identities = ProcessIdentities {
            boot_seconds: 1_767_225_600,
            start_ticks: BTreeMap::from([process(1, 2_449_400), process(4321, 2_449_456)]),
        };
        assert_eq!(identities.named_in(text).is_some(), expected, "{text}");
        assert!(!expected || !possible_pids(text).is_empty(), "{text}");
    }

    #[test]
    fn pid_is_possible_only_beside_another_number() {
        assert_eq!(possible_pids("pid=4321 start=1767250094.56"), BTreeSet::from([4321]));
        assert_eq!(possible_pids("4321\nweb\n"), BTreeSet::new());
    }

    #[test]
    fn pid_with_its_start_time_names_a_process() {
        let filelock_token = "3730409215529209593143547431309132836249601878009617670192";
        check(&format!("4321\nweb-0\n{filelock_token}\n"), true);
        check(&format!("filelock/2\npid=4321\nhost=web-0\nstart={filelock_token}\n"), true);
        check(r#"{"pid":4321,"start":"linux:2449456"}"#, true);
        check("4321 1767250094.56", true);
        check("1 1767250094.0", true);
        check("4321 1767250094560", true);
    }

    #[test]
    fn other_texts_name_no_process() {
        // PostgreSQL's postmaster.pid.
        check("1\n/data\n1767250094\n5432\n/run/postgresql\n*\n  5432001  0\nready   \n", false);
        check("4321 1767250094.561234", false);
        check("4321\n", false);
        check("1 2449456", false);
        check("43210 2449456", false);
        check("4321 12449456", false);
        check("127.0.0.1 2449400", false);
        // A task keeps its boot ID.
        check("1\n98234a1b-0007-4321-9e2f-0123456789ab\n", false);
        check("1:98234a1b000743219e2f0123456789ab", false);
        check("", false);
    }
}
