//! Drops TCP packets on a task's loopback interface while CRIU dumps or restores the task's
//! sockets.
//!
//! TCP keeps running while processes are frozen, and CRIU handles sockets one at a time. During a
//! dump, data sent from a socket that is not yet dumped to one that already is would be lost.
//! During a restore, the kernel would send a reset on behalf of a peer that is not yet restored.
//! The node's ingress block does not see these packets, because they never leave the task.
//!
//! So this module installs an nftables table with one rule in the task's network namespace:
//!
//! ```text
//! chain input { type filter hook input priority 0; iif lo meta l4proto tcp meta mark != 0xc114 drop }
//! ```
//!
//! It sends the netlink messages directly, because running the `nft` binary would add to the freeze
//! time. TCP retransmits the dropped packets.

use std::hash::{BuildHasher, RandomState};
use std::io;
use std::os::fd::OwnedFd;

use dray_criu::HookRefusal;
use dray_linux::background::drop_in_background;
use dray_process::netlink::{self, HEADER_BYTES, attribute, message};
use rustix::io::Errno;
use rustix::net::netlink::{NETFILTER, SocketAddrNetlink};
use rustix::net::{RecvFlags, bind, recv};

/// Name of the nftables table that blocks loopback traffic during a restore.
const RESTORE_TABLE: &str = "dray-restore";
/// Packet mark (fwmark) on the packets that CRIU sends to restore a half-closed connection.
const CRIU_MARK: u32 = 0xc114;
/// Interface index of `lo`, which is the same in every network namespace.
const LOOPBACK_INDEX: u32 = 1;

// These constants, and the attribute numbers below, come from linux/netfilter/nf_tables.h and
// nfnetlink.h.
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
/// `NFT_TABLE_F_OWNER`: the kernel deletes the table when the socket that created it is closed.
const TABLE_OWNED: i32 = 2;

/// Blocks loopback TCP traffic in a network namespace whose sockets are about to be restored. The
/// block outlives the caller, because the restore continues even if the caller dies.
///
/// # Errors
/// Fails if the namespace cannot be entered or the kernel lacks nftables.
pub fn block(namespace: OwnedFd) -> io::Result<()> {
    NftSocket::of(namespace)?.apply(&create(RESTORE_TABLE, 0))
}

/// Removes the nftables table with which [`block`] drops loopback TCP traffic. Idempotent.
///
/// # Errors
/// Fails if the namespace cannot be entered or the kernel lacks nftables.
pub fn unblock(namespace: OwnedFd) -> io::Result<()> {
    match NftSocket::of(namespace)?.apply(&delete(RESTORE_TABLE)) {
        Err(cause) if cause.kind() == io::ErrorKind::NotFound => Ok(()),
        deleted => deleted,
    }
}

/// RAII guard that blocks loopback TCP traffic during a dump. The block is lifted on drop, or when
/// this process dies.
#[derive(Debug)]
pub struct LoopbackBlock {
    filter: NftSocket,
    /// Name of the nftables table, or `None` once it has been deleted.
    table: Option<&'static str>,
}

impl LoopbackBlock {
    /// Blocks loopback TCP traffic in the network namespace of `pid`.
    pub fn new(pid: i32) -> Result<Self, HookRefusal> {
        let table = "dray-dump";
        let closed = netlink::namespace_of(pid).and_then(NftSocket::of).and_then(|filter| {
            filter.apply(&create(table, TABLE_OWNED))?;
            Ok(Self { filter, table: Some(table) })
        });
        closed.map_err(|cause| {
            HookRefusal::because(format!("failed to block loopback traffic with nftables: {cause}"))
        })
    }

    /// Unblocks loopback TCP traffic but keeps the netlink socket open, because closing it would
    /// delay other nftables updates.
    pub fn unblock(&mut self) {
        // If the deletion fails, the kernel removes the table when the socket is closed.
        let _deleted = self.table.take().map(|table| self.filter.apply(&delete(table)));
    }
}

impl Drop for LoopbackBlock {
    fn drop(&mut self) {
        self.unblock();
    }
}

/// An nftables netlink socket in one network namespace. It is `None` only during drop.
#[derive(Debug)]
struct NftSocket(Option<OwnedFd>);

impl NftSocket {
    fn of(namespace: OwnedFd) -> io::Result<Self> {
        let socket = netlink::open(namespace, NETFILTER)?;

        // A socket that is being closed frees its port first, and then deletes the tables of that
        // port. By default, this socket would get the same one.
        let port = u32::try_from(RandomState::new().hash_one(0) >> 32).unwrap_or(0);
        bind(&socket, &SocketAddrNetlink::new(port, 0))?;
        Ok(Self(Some(socket)))
    }

    /// Applies a batch of nftables changes atomically.
    fn apply(&self, changes: &[u8]) -> io::Result<()> {
        let socket = self.0.as_ref().ok_or(Errno::BADF)?;
        let [begin, end] =
            [BATCH_BEGIN, BATCH_END].map(|kind| message(kind, REQUEST, &[0, 0, 0, SUBSYSTEM]));
        rustix::io::write(socket, &[&begin, changes, &end].concat())?;

        // The kernel processes the batch during the write and replies only on error.
        let mut reply = [0; HEADER_BYTES + 4];
        match recv(socket, &mut reply[..], RecvFlags::DONTWAIT) {
            Err(Errno::AGAIN) => Ok(()),
            Err(errno) => Err(errno.into()),
            Ok(_) => {
                let [.., a, b, c, d] = reply;
                Err(io::Error::from_raw_os_error(-i32::from_ne_bytes([a, b, c, d])))
            }
        }
    }
}

impl Drop for NftSocket {
    /// Closes the socket on a background thread if possible, because closing blocks until the
    /// kernel has freed deleted rules.
    fn drop(&mut self) {
        drop_in_background(self.0.take());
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

/// Builds two nftables expressions: one loads a packet meta key into a register, the other compares
/// it with `value`.
fn compare(property: i32, operator: i32, value: &[u8]) -> Vec<u8> {
    let register = || number(1, libc::NFT_REG_1);
    let load = expression("meta", &[register(), number(2, property)]);
    [load, expression("cmp", &[register(), number(2, operator), nested(3, &[attribute(1, value)])])]
        .concat()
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
            assert_eq!(
                TcpStream::connect_timeout(&listener.local_addr().unwrap(), timeout).is_ok(),
                passes
            );
        }
    }

    #[test]
    fn blocks_loopback_until_released() {
        let test = std::thread::spawn(|| {
            unshare(CloneFlags::CLONE_NEWNET).unwrap();
            assert!(
                Command::new("ip").args(["link", "set", "lo", "up"]).status().unwrap().success()
            );

            let own = nix::unistd::gettid().as_raw();
            let namespace = || netlink::namespace_of(own).unwrap();
            block(namespace()).unwrap();
            check(false);
            unblock(namespace()).and_then(|()| unblock(namespace())).unwrap();
            check(true);
            drop(LoopbackBlock::new(own).unwrap());
            check(true);

            let mut closed = LoopbackBlock::new(own).unwrap();
            check(false);
            assert!(LoopbackBlock::new(own).is_err(), "the kernel must reject a duplicate table");

            // Simulate process death, which only closes the socket.
            drop(closed.filter.0.take());
            check(true);
        });

        test.join().unwrap();
    }
}
