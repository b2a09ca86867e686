//! The UIDs and GIDs of the machine's own users. A container that shared one could be signaled,
//! traced and read by that user. A container's IDs follow from its address, so the schedulers give
//! no new task such an address.

use std::fs;
use std::io::ErrorKind;
use std::ops::Range;
use std::path::Path;

use anyhow::Result;
use dray_linux::error::OsContext as _;
use dray_model::address::{ID_RANGE, OffsetRange};

/// Where useradd(8) begins to allocate subordinate IDs, [`ID_RANGE`] for each user.
const SUBORDINATE_IDS_START: u64 = 100_000;
/// For how many users to come the subordinate IDs are left free. A task keeps its IDs for as long as
/// it exists, and the first tasks would get just these.
const FUTURE_USERS: u64 = 64;

/// The users and groups with IDs that a container could have.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct HostUsers {
    /// Each entry as `NAME in FILE`, with the addresses whose IDs it overlaps.
    present: Vec<(String, OffsetRange)>,
    future: Option<OffsetRange>,
}

impl HostUsers {
    /// Reads the files in `etc`. The containers' IDs begin at `first_id`.
    pub(super) fn read(etc: &Path, first_id: u32) -> Result<HostUsers> {
        let mut present = Vec::new();
        let mut subordinate_entries = 0;

        for name in ["passwd", "group", "subuid", "subgid"] {
            let path = etc.join(name);
            let text = match fs::read(&path) {
                Err(error) if error.kind() == ErrorKind::NotFound => continue,
                read => read.path_context("read", &path)?,
            };

            let is_subordinate = name.starts_with("sub");
            let parse = if is_subordinate { parse_subordinate_ids } else { parse_account };
            let text = String::from_utf8_lossy(&text);
            for (user, ids) in text.lines().filter_map(parse) {
                let entry = format!("{user} in {}", path.display());
                present.extend(offsets(&ids, first_id).map(|offsets| (entry, offsets)));
            }

            if is_subordinate {
                subordinate_entries = subordinate_entries.max(text.lines().count() as u64);
            }
        }

        let future_ids = (subordinate_entries + FUTURE_USERS) * u64::from(ID_RANGE);
        let future =
            offsets(&(SUBORDINATE_IDS_START..SUBORDINATE_IDS_START + future_ids), first_id);
        Ok(HostUsers { present, future })
    }

    /// The addresses that no new task should get.
    pub(crate) fn addresses(&self) -> Vec<OffsetRange> {
        OffsetRange::merge(self.present.iter().map(|(_, offsets)| *offsets).chain(self.future))
    }

    /// Names a user or group that shares IDs with the containers of the address at `offset`.
    pub(crate) fn sharing(&self, offset: u32) -> Option<&str> {
        let found = self.present.iter().find(|(_, offsets)| offsets.contains(offset));
        found.map(|(entry, _)| entry.as_str())
    }
}

/// Returns the addresses whose IDs overlap `ids`. The address at offset 1 has the first range.
fn offsets(ids: &Range<u64>, first_id: u32) -> Option<OffsetRange> {
    let offset = |id: u64| u32::try_from(id / u64::from(ID_RANGE) + 1).unwrap_or(u32::MAX);
    let last = ids.clone().next_back()?.checked_sub(first_id.into())?;
    let first = ids.start.saturating_sub(first_id.into());
    Some(OffsetRange { first: offset(first), last: offset(last) })
}

/// Parses `name:password:id:...` (passwd(5), group(5)).
fn parse_account(line: &str) -> Option<(&str, Range<u64>)> {
    let mut fields = line.split(':');
    let name = fields.next()?;
    let id = u64::from(fields.nth(1)?.parse::<u32>().ok()?);
    Some((name, id..id + 1))
}

/// Parses `user:first:count` (subuid(5)).
fn parse_subordinate_ids(line: &str) -> Option<(&str, Range<u64>)> {
    let (user, range) = line.split_once(':')?;
    let (first, count) = range.split_once(':')?;
    let first: u64 = first.parse().ok()?;
    let count: u64 = count.trim().parse().ok()?;
    Some((user, first..first.saturating_add(count)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accounts_and_subordinate_ids_take_addresses() {
        let etc = tempfile::tempdir().unwrap();
        for (name, text) in [
            ("passwd", "nobody:x:65534:65534::/:\nann:x:1073741824:100::/:\n"),
            ("group", "staff:x:13107200:\n"),
            ("subuid", "ann:100000:65536\nnone:900000000:0\n"),
        ] {
            fs::write(etc.path().join(name), text).unwrap();
        }
        let range = |first, last| OffsetRange { first, last };

        let users = HostUsers::read(etc.path(), ID_RANGE).unwrap();
        assert_eq!(users.addresses(), [range(1, 67), range(200, 200), range(16_384, 16_384)]);
        assert!(users.sharing(2).unwrap().starts_with("ann in "));
        assert_eq!(users.sharing(3), None);

        assert_eq!(HostUsers::read(etc.path(), 1 << 30).unwrap().addresses(), [range(1, 1)]);
    }
}
