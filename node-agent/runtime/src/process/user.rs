//! Resolves a process's user and groups from numeric IDs or from the container's `/etc/passwd` and
//! `/etc/group`.

use std::fs::File;
use std::io::{self, Read as _};
use std::os::unix::fs::OpenOptionsExt as _;

use thiserror::Error;

/// Maximum number of bytes read from `/etc/passwd` or `/etc/group`. The image chooses their size.
/// This fits tens of thousands of accounts.
const USERS_BYTES_MAX: u64 = 4 << 20;

/// User, groups and home directory of a process.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Identity {
    pub uid: u32,
    pub gid: u32,
    pub groups: Vec<u32>,
    pub home: Option<String>,
}

/// A user or group name that does not exist in the container image.
#[derive(Debug, Error, PartialEq, Eq)]
pub enum UserError {
    #[error("user not found in image: {0} (no such name in /etc/passwd)")]
    NoUser(String),
    #[error("group not found in image: {0} (no such name in /etc/group)")]
    NoGroup(String),
}

/// Resolves `user` or `user:group` against the contents of `/etc/passwd` and `/etc/group`. Returns
/// the UID followed by all GIDs.
///
/// # Errors
/// `NoUser` or `NoGroup` if a name is neither in its file nor a number.
pub fn user_ids(user: &str, passwd: &str, group: &str) -> Result<Vec<u32>, UserError> {
    let Identity { uid, groups, .. } = resolve(user, passwd, group)?;
    Ok([uid].into_iter().chain(groups).collect())
}

impl Identity {
    /// Uses the numeric UID and GIDs from the OCI spec.
    pub(crate) fn from_spec(user: &oci_spec::runtime::User) -> Self {
        let groups = with_primary(user.gid(), user.additional_gids().clone().unwrap_or_default());
        let home = Passwd::find_uid(&read("/etc/passwd"), user.uid()).map(|entry| entry.home);
        Self {
            uid: user.uid(),
            gid: user.gid(),
            groups,
            home: home.or_else(|| Some("/".to_owned())),
        }
    }

    /// Looks up `user` or `user:group`, each a name or a number, in `/etc/passwd` and `/etc/group`
    /// under the calling process's root directory.
    pub(crate) fn look_up(text: &str) -> Result<Self, UserError> {
        resolve(text, &read("/etc/passwd"), &read("/etc/group"))
    }
}

/// Reads a passwd or group file. Returns an empty string if it is missing or not a regular file,
/// because the container could plant a FIFO that blocks forever.
fn read(path: &str) -> String {
    try_read(path).unwrap_or_default()
}

fn try_read(path: &str) -> io::Result<String> {
    let file = File::options().read(true).custom_flags(libc::O_NONBLOCK).open(path)?;

    let mut bytes = Vec::new();
    if file.metadata()?.is_file() {
        file.take(USERS_BYTES_MAX).read_to_end(&mut bytes)?;
    }
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// Resolves `user` or `user:group`, each a name or a number, against the contents of `/etc/passwd`
/// and `/etc/group`. An empty user is root.
fn resolve(text: &str, passwd: &str, group_file: &str) -> Result<Identity, UserError> {
    let (user, group_part) = match text.split_once(':') {
        Some((user, group)) => (user, Some(group).filter(|g| !g.is_empty())),
        None => (text, None),
    };
    let user = if user.is_empty() { "0" } else { user };
    let entry =
        Passwd::find_name(passwd, user).or_else(|| Passwd::find_uid(passwd, user.parse().ok()?));

    let entry = match (entry, user.parse()) {
        (Some(entry), _) => entry,
        // A numeric UID needs no passwd entry. Its GID then defaults to 0, as in other runtimes.
        (None, Ok(uid)) => Passwd { name: user.to_owned(), uid, gid: 0, home: "/".to_owned() },
        (None, Err(_)) => return Err(UserError::NoUser(user.to_owned())),
    };

    // An explicit group disables the user's supplementary groups.
    let (gid, supplementary) = match group_part {
        Some(name) => (group_id(group_file, name)?, Vec::new()),
        None => (entry.gid, groups_of(group_file, &entry.name)),
    };
    Ok(Identity {
        uid: entry.uid,
        gid,
        groups: with_primary(gid, supplementary),
        home: Some(entry.home),
    })
}

/// Adds the primary group to the supplementary groups. Otherwise a process could shed a group that
/// file permissions deny, by running a setgid binary.
fn with_primary(gid: u32, mut others: Vec<u32>) -> Vec<u32> {
    others.retain(|other| *other != gid);
    others.insert(0, gid);
    others
}

#[derive(Debug, Clone)]
struct Passwd {
    name: String,
    uid: u32,
    gid: u32,
    home: String,
}

impl Passwd {
    fn find_name(text: &str, name: &str) -> Option<Self> {
        text.lines().filter_map(Self::parse).find(|entry| entry.name == name)
    }

    fn find_uid(text: &str, uid: u32) -> Option<Self> {
        text.lines().filter_map(Self::parse).find(|entry| entry.uid == uid)
    }

    /// Parses a passwd line: `name:password:uid:gid:comment:home:shell`.
    fn parse(line: &str) -> Option<Self> {
        let fields: Vec<_> = line.split(':').collect();
        let home = fields.get(5).copied().filter(|home| !home.is_empty()).unwrap_or("/");
        Some(Self {
            name: (*fields.first()?).to_owned(),
            uid: fields.get(2)?.parse().ok()?,
            gid: fields.get(3)?.parse().ok()?,
            home: home.to_owned(),
        })
    }
}

/// Parses a group line: `name:password:gid:member,member`.
fn parse_group(line: &str) -> Option<(&str, u32, &str)> {
    let mut fields = line.split(':');
    let name = fields.next()?;
    let gid = fields.nth(1)?.parse().ok()?;
    Some((name, gid, fields.next().unwrap_or_default()))
}

fn group_id(text: &str, name: &str) -> Result<u32, UserError> {
    let named =
        text.lines().filter_map(parse_group).find(|(n, ..)| *n == name).map(|(_, gid, _)| gid);
    named.or_else(|| name.parse().ok()).ok_or_else(|| UserError::NoGroup(name.to_owned()))
}

fn groups_of(text: &str, user: &str) -> Vec<u32> {
    let is_member = |members: &str| members.split(',').any(|member| member == user);
    text.lines()
        .filter_map(parse_group)
        .filter(|(_, _, members)| is_member(members))
        .map(|(_, gid, _)| gid)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const PASSWD: &str =
        "root:x:0:0:root:/root:/bin/sh\nweb:x:101:102:,,,:/srv/web:/bin/false\nbroken\n";
    const GROUP: &str = "root:x:0:\nweb:x:102:\nlogs:x:200:web,other\nssl:x:201:root,web\n";

    fn check(text: &str, expected: Result<(u32, u32, &[u32], &str), UserError>) {
        let got = resolve(text, PASSWD, GROUP);
        let expected = expected.map(|(uid, gid, groups, home)| Identity {
            uid,
            gid,
            groups: groups.to_vec(),
            home: Some(home.to_owned()),
        });
        assert_eq!(got, expected, "{text:?}");
    }

    #[test]
    fn resolves_user_and_group_forms() {
        check("", Ok((0, 0, &[0, 201], "/root")));
        check("web", Ok((101, 102, &[102, 200, 201], "/srv/web")));
        check("101", Ok((101, 102, &[102, 200, 201], "/srv/web")));
        check("web:logs", Ok((101, 200, &[200], "/srv/web")));
        check("4000", Ok((4000, 0, &[0], "/")));
        check("4000:4001", Ok((4000, 4001, &[4001], "/")));
        check(":web", Ok((0, 102, &[102], "/root")));
        check("nobody", Err(UserError::NoUser("nobody".into())));
        check("web:none", Err(UserError::NoGroup("none".into())));
        check("-1", Err(UserError::NoUser("-1".into())));
    }
}
