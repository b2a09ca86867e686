//! Drops the TCP packets on a task's loopback link while CRIU saves or restores the task's sockets.
//!
//! TCP goes on while processes are frozen, and CRIU handles one socket after the other. In a dump, data could leave a sender
//! that isn't saved yet for a receiver that is saved already, and would be lost. In a restore, the kernel would answer with a
//! reset for a peer that isn't restored yet. The node's shield doesn't see these packets, because they never leave the task.
//!
//! So a table of nftables in the task's network namespace has one rule:
//!
//! ```text
//! chain input { type filter hook input priority 0; iif lo meta l4proto tcp meta mark != 0xc114 drop }
//! ```
//!
//! This module sends the messages itself, because the task would stand still while the program `nft` starts and ends. TCP
//! repeats what was dropped.

use std::os::fd::OwnedFd;
use std::{io, thread};

use rustix::io::Errno;
use rustix::net::{RecvFlags, netlink::NETFILTER, recv};

use checkpoint_criu::Refused;
use checkpoint_process::netlink::{self, HEADER, attribute, message};

/// The table of a restore.
const RESTORE_TABLE: &str = "dray-restore";
/// The mark of the packets by which CRIU restores a connection that is half closed.
const CRIU_MARK: u32 = 0xc114;
/// The index of the loopback link in every network namespace.
const LOOPBACK_INDEX: u32 = 1;

// These numbers are those of linux/netfilter/nf_tables.h and nfnetlink.h. So are the numbers of the attributes below.
const SUBSYSTEM: u8 = 10;
const BATCH_BEGIN: u16 = 16;
const BATCH_END: u16 = 17;
const NEW_TABLE: u8 = 0;
const DELETE_TABLE: u8 = 2;
const NEW_CHAIN: u8 = 3;
const NEW_RULE: u8 = 6;
const REQUEST: u16 = 1;
const CREATE: u16 = 0x400;
const NESTED: u16 = 0x8000;
const FAMILY_INET: u8 = 1;
/// The kernel deletes a table with this flag when the socket that has made the table is closed.
const TABLE_OWNED: i32 = 2;

/// Closes the loopback link of a network namespace whose sockets are about to be restored. The link stays closed if the caller dies,
/// because the restore goes on.
///
/// # Errors
/// When the namespace can't be entered, or the kernel has no nftables.
pub fn close(namespace: OwnedFd) -> io::Result<()> {
    Filter::of(namespace)?.apply(&create(RESTORE_TABLE, 0))
}

/// Undoes [`close`]. Safe to repeat.
///
/// # Errors
/// When the namespace can't be entered, or the kernel has no nftables.
pub fn open(namespace: OwnedFd) -> io::Result<()> {
    match Filter::of(namespace)?.apply(&delete(RESTORE_TABLE)) {
        Err(cause) if cause.kind() == io::ErrorKind::NotFound => Ok(()),
        deleted => deleted,
    }
}

/// A loopback link that is closed for a dump. The link opens when this value is dropped, and when this process dies.
pub struct Closed {
    filter: Filter,
    /// The table's name, until the table is deleted.
    table: Option<String>,
}

impl Closed {
    /// Closes the loopback link of a process. Several dumps may close the same link, each under a name of its own.
    pub fn new(pid: i32, name: &str) -> Result<Self, Refused> {
        let table = format!("dray-{name}");
        let closed = netlink::namespace_of(pid).and_then(Filter::of).and_then(|filter| {
            filter.apply(&create(&table, TABLE_OWNED))?;
            Ok(Self { filter, table: Some(table) })
        });
        closed.map_err(|cause| Refused::because(format!("close the loopback link with nftables: {cause}")))
    }

    /// Opens the link, and keeps the socket. While a socket is being closed, the kernel lets other changes of the filter wait.
    pub fn open(&mut self) {
        // If this fails, the table goes with the socket.
        let _deleted = self.table.take().map(|table| self.filter.apply(&delete(&table)));
    }
}

impl Drop for Closed {
    fn drop(&mut self) {
        self.open();
    }
}

/// A socket to the packet filter of one network namespace. The socket is missing only while the value is dropped.
struct Filter(Option<OwnedFd>);

impl Filter {
    fn of(namespace: OwnedFd) -> io::Result<Self> {
        Ok(Self(Some(netlink::open(namespace, NETFILTER)?)))
    }

    /// Makes all changes or none.
    fn apply(&self, changes: &[u8]) -> io::Result<()> {
        let socket = self.0.as_ref().ok_or(Errno::BADF)?;
        let [begin, end] = [BATCH_BEGIN, BATCH_END].map(|kind| message(kind, REQUEST, &[0, 0, 0, SUBSYSTEM]));
        rustix::io::write(socket, &[&begin, changes, &end].concat())?;
        // The kernel has done its work during the write. It answers only if it has refused.
        let mut answer = [0; HEADER + 4];
        match recv(socket, &mut answer[..], RecvFlags::DONTWAIT) {
            Err(Errno::AGAIN) => Ok(()),
            Err(errno) => Err(errno.into()),
            Ok(_) => {
                let [.., a, b, c, d] = answer;
                Err(io::Error::from_raw_os_error(-i32::from_ne_bytes([a, b, c, d])))
            }
        }
    }
}

impl Drop for Filter {
    /// Closing the socket waits until the kernel has freed deleted rules. Another thread does that, if one can be started.
    fn drop(&mut self) {
        let socket = self.0.take();
        drop(thread::Builder::new().name("close".into()).spawn(move || drop(socket)));
    }
}

fn create(table: &str, flags: i32) -> Vec<u8> {
    let hook = nested(4, &[number(1, libc::NF_INET_LOCAL_IN), number(2, 0)]);
    let verdict = nested(2, &[nested(2, &[number(1, libc::NF_DROP)])]);
    let rule = [
        compare(libc::NFT_META_IIF, libc::NFT_CMP_EQ, &LOOPBACK_INDEX.to_ne_bytes()),
        compare(libc::NFT_META_L4PROTO, libc::NFT_CMP_EQ, &libc::IPPROTO_TCP.to_le_bytes()[..1]),
        compare(libc::NFT_META_MARK, libc::NFT_CMP_NEQ, &CRIU_MARK.to_ne_bytes()),
        expression("immediate", &[number(1, libc::NFT_REG_VERDICT), verdict]),
    ];
    [
        change(NEW_TABLE, CREATE, &[text(1, table), number(2, flags)]),
        change(NEW_CHAIN, CREATE, &[text(1, table), text(3, "input"), hook]),
        change(NEW_RULE, CREATE, &[text(1, table), text(2, "input"), nested(4, &rule)]),
    ]
    .concat()
}

fn delete(table: &str) -> Vec<u8> {
    change(DELETE_TABLE, 0, &[text(1, table)])
}

fn change(kind: u8, flags: u16, attributes: &[Vec<u8>]) -> Vec<u8> {
    let body = [vec![FAMILY_INET, 0, 0, 0], attributes.concat()].concat();
    message(u16::from_be_bytes([SUBSYSTEM, kind]), REQUEST | flags, &body)
}

/// Two expressions: one loads a property of the packet into a register, and one compares the register with a value.
fn compare(property: i32, operator: i32, value: &[u8]) -> Vec<u8> {
    let register = || number(1, libc::NFT_REG_1);
    let load = expression("meta", &[register(), number(2, property)]);
    [load, expression("cmp", &[register(), number(2, operator), nested(3, &[attribute(1, value)])])].concat()
}

fn expression(name: &str, attributes: &[Vec<u8>]) -> Vec<u8> {
    nested(1, &[text(1, name), nested(2, attributes)])
}

fn nested(kind: u16, attributes: &[Vec<u8>]) -> Vec<u8> {
    attribute(kind | NESTED, &attributes.concat())
}

fn text(kind: u16, text: &str) -> Vec<u8> {
    attribute(kind, &[text.as_bytes(), &[0]].concat())
}

fn number(kind: u16, number: i32) -> Vec<u8> {
    attribute(kind, &number.to_be_bytes())
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};
    use std::process::Command;
    use std::time::Duration;

    use nix::sched::{CloneFlags, unshare};

    use super::*;

    #[track_caller]
    fn check(passes: bool) {
        for address in ["127.0.0.1:0", "[::1]:0"] {
            let listener = TcpListener::bind(address).unwrap();
            let timeout = Duration::from_millis(if passes { 20_000 } else { 50 });
            assert_eq!(TcpStream::connect_timeout(&listener.local_addr().unwrap(), timeout).is_ok(), passes);
        }
    }

    #[test]
    fn a_dump_closes_the_link_while_it_lives_and_a_restore_until_it_is_opened() {
        let test = thread::spawn(|| {
            unshare(CloneFlags::CLONE_NEWNET).unwrap();
            assert!(Command::new("ip").args(["link", "set", "lo", "up"]).status().unwrap().success());
            let own = nix::unistd::gettid().as_raw();
            let namespace = || netlink::namespace_of(own).unwrap();
            close(namespace()).unwrap();
            check(false);
            open(namespace()).and_then(|()| open(namespace())).unwrap();
            check(true);
            drop(Closed::new(own, "dump").unwrap());
            check(true);
            let mut closed = Closed::new(own, "dump").unwrap();
            check(false);
            assert!(Closed::new(own, "dump").is_err(), "the kernel's refusal is heard");
            // A process that dies only closes its socket.
            drop(closed.filter.0.take());
            check(true);
        });
        test.join().unwrap();
    }
}
