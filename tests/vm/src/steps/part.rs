//! Divides the kernel tier, which takes hours under emulation, into parts that run singly.

use std::str::FromStr;

use anyhow::{Context, Error, Result, ensure};

/// One of several equal parts of a list of tests, written as `2/4`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Part {
    number: usize,
    count: usize,
}

impl Part {
    /// The part that has all tests.
    pub const WHOLE: Part = Part { number: 1, count: 1 };

    /// Whether this part has the test at `index`. The parts take turns, because tests of similar
    /// length tend to be neighbors.
    #[must_use]
    pub fn includes(self, index: usize) -> bool {
        index % self.count + 1 == self.number
    }
}

impl FromStr for Part {
    type Err = Error;

    fn from_str(text: &str) -> Result<Part> {
        let (number, count) = text.split_once('/').context("expected a part such as 2/4")?;
        let part = Part { number: number.parse()?, count: count.parse()? };
        ensure!((1..=part.count).contains(&part.number), "there is no part {text}");
        Ok(part)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_test_is_in_exactly_one_part() {
        let parts = ["1/3", "2/3", "3/3"].map(|text| text.parse::<Part>().unwrap());
        for index in 0..10 {
            assert_eq!(parts.iter().filter(|part| part.includes(index)).count(), 1);
        }

        for invalid in ["0/3", "4/3", "1/0", "3"] {
            assert!(invalid.parse::<Part>().is_err(), "{invalid}");
        }
    }
}
