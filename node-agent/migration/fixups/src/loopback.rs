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
//! chain input {
//!     type filter hook input priority 0;
//!     iif lo meta l4proto tcp meta mark != 0xc114 drop
//! }
//! ```
//!
//! It sends the netlink messages directly, because running the `nft` binary would add to the freeze
//! time. TCP retransmits the dropped packets.

use std::hash::{BuildHasher, RandomState};
use std::io;
use std::os::fd::OwnedFd;

use dray_criu::HookRefusal;
use dray_linux::background::drop_in_background;
use dray_process::netlink;
use netlink_packet_core::{NLM_F_CREATE, NetlinkPayload};
use netlink_packet_netfilter::nftables::{
    ChainAttribute, ChainMessage, Cmp, DataAttribute, Expressions, Hook, HookNumber, Immediate,
    InetHookNumber, Meta, MetaKey, NfTablesMessage, Operator, Register, RuleAttribute, RuleMessage,
    TableAttribute, TableFlags, TableMessage, Verdict, VerdictAttribute,
};
use netlink_packet_netfilter::none::ControlMessage;
use netlink_packet_netfilter::{
    NetfilterHeader, NetfilterMessage, NetfilterProtoFamily, NetfilterSubsystem,
};
use rustix::io::Errno;
use rustix::net::netlink::{NETFILTER, SocketAddrNetlink};
use rustix::net::{RecvFlags, bind, recv};

/// Name of the nftables table that blocks loopback traffic during a restore.
const RESTORE_TABLE: &str = "dray-restore";
/// Packet mark (fwmark) on the packets that CRIU sends to restore a half-closed connection.
const CRIU_MARK: u32 = 0xc114;
/// Interface index of `lo`, which is the same in every network namespace.
const LOOPBACK_INDEX: u32 = 1;
/// `IPPROTO_TCP`, in the one byte that `meta l4proto` has.
const TCP: u8 = 6;
/// Name of the table's only chain.
const CHAIN: &str = "input";
/// Fits an error, which quotes the request that has failed.
const REPLY_BYTES_MAX: usize = 4096;

/// Blocks loopback TCP traffic in a network namespace whose sockets are about to be restored. The
/// block outlives the caller, because the restore continues even if the caller dies.
///
/// # Errors
/// Fails if the namespace cannot be entered or the kernel lacks nftables.
pub fn block(namespace: OwnedFd) -> io::Result<()> {
    NftSocket::of(namespace)?.apply(&encode_table_creation(RESTORE_TABLE, TableFlags::empty()))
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
    ///
    /// # Errors
    /// Refuses if the namespace can't be entered or the kernel lacks nftables. Nothing is blocked
    /// then.
    pub fn new(pid: i32) -> Result<Self, HookRefusal> {
        let table = "dray-dump";
        let closed = netlink::namespace_of(pid).and_then(NftSocket::of).and_then(|filter| {
            // The kernel deletes an owned table when the socket that created it is closed.
            filter.apply(&encode_table_creation(table, TableFlags::Owner))?;
            tracing::debug!(pid, "blocked a task's loopback traffic");
            Ok(Self { filter, table: Some(table) })
        });
        closed.map_err(|cause| {
            HookRefusal::because(format!("failed to block loopback traffic with nftables: {cause}"))
        })
    }

    /// Unblocks loopback TCP traffic but keeps the netlink socket open, because closing it would
    /// delay other nftables updates.
    pub fn unblock(&mut self) {
        if let Some(table) = self.table.take()
            && let Err(error) = self.filter.apply(&delete(table))
        {
            // The kernel removes the table when the socket is closed.
            tracing::warn!("failed to unblock a task's loopback traffic at once: {error}");
        }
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
        let begin = batch_marker(ControlMessage::BatchBegin);
        let end = batch_marker(ControlMessage::BatchEnd);
        rustix::io::write(socket, &[&begin, changes, &end].concat())?;

        // The kernel processes the batch during the write and replies only on error.
        let mut reply = [0; REPLY_BYTES_MAX];
        let length = match recv(socket, &mut reply[..], RecvFlags::DONTWAIT) {
            Ok((length, _)) => length,
            Err(Errno::AGAIN) => return Ok(()),
            Err(errno) => return Err(errno.into()),
        };

        match netlink::decode_next::<NetfilterMessage>(&mut &reply[..length])? {
            NetlinkPayload::Error(error) => Err(error.to_io()),
            other => Err(io::Error::other(format!("unexpected reply from nftables: {other:?}"))),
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

/// Encodes the netlink messages that create the nftables table `table`, with the chain and the rule
/// that the module's comment shows.
fn encode_table_creation(table: &str, flags: TableFlags) -> Vec<u8> {
    let hook = vec![Hook::Number(HookNumber::Inet(InetHookNumber::LocalIn)), Hook::Priority(0)];
    let chain = ChainMessage {
        attributes: vec![
            ChainAttribute::Table(table.into()),
            ChainAttribute::Name(CHAIN.into()),
            ChainAttribute::Hook(hook),
        ],
    };
    let rule = RuleMessage {
        attributes: vec![
            RuleAttribute::Table(table.into()),
            RuleAttribute::Chain(CHAIN.into()),
            RuleAttribute::Expressions(drop_rule().into_iter().map(Into::into).collect()),
        ],
    };
    let table = TableMessage {
        attributes: vec![TableAttribute::Name(table.into()), TableAttribute::Flags(flags)],
    };

    [
        change(NfTablesMessage::NewTable(table), NLM_F_CREATE),
        change(NfTablesMessage::NewChain(chain), NLM_F_CREATE),
        change(NfTablesMessage::NewRule(rule), NLM_F_CREATE),
    ]
    .concat()
}

fn delete(table: &str) -> Vec<u8> {
    let table = TableMessage { attributes: vec![TableAttribute::Name(table.into())] };
    change(NfTablesMessage::DeleteTable(table), 0)
}

/// `iif lo meta l4proto tcp meta mark != CRIU_MARK drop`
fn drop_rule() -> Vec<Expressions> {
    let drop = VerdictAttribute::Code(Verdict::Other(libc::NF_DROP.cast_unsigned()));

    vec![
        load(MetaKey::Iif),
        compare(Operator::Equal, &LOOPBACK_INDEX.to_ne_bytes()),
        load(MetaKey::L4Proto),
        compare(Operator::Equal, &[TCP]),
        load(MetaKey::Mark),
        compare(Operator::NotEqual, &CRIU_MARK.to_ne_bytes()),
        Expressions::Immediate(vec![
            Immediate::DestinationRegister(Register::Verdict),
            Immediate::Data(DataAttribute::Verdict(vec![drop])),
        ]),
    ]
}

/// Loads a property of the packet for [`compare`].
fn load(key: MetaKey) -> Expressions {
    Expressions::Meta(vec![Meta::DestinationRegister(Register::Reg1), Meta::Key(key)])
}

/// Ends the rule unless the loaded property compares to `value` as `operator` says.
fn compare(operator: Operator, value: &[u8]) -> Expressions {
    Expressions::Cmp(vec![
        Cmp::SourceRegister(Register::Reg1),
        Cmp::Op(operator),
        Cmp::Data(DataAttribute::Value(value.into())),
    ])
}

fn change(message: NfTablesMessage, flags: u16) -> Vec<u8> {
    let header = NetfilterHeader::new(NetfilterProtoFamily::Inet, 0, 0);
    netlink::encode(NetfilterMessage::new(header, message), flags)
}

fn batch_marker(marker: ControlMessage) -> Vec<u8> {
    let subsystem = u8::from(NetfilterSubsystem::NfTables).into();
    let header = NetfilterHeader::new(NetfilterProtoFamily::Unspec, 0, subsystem);
    netlink::encode(NetfilterMessage::new(header, marker), 0)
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

            // Protocols have names only if the machine has /etc/protocols.
            let list = ["--numeric-protocol", "list", "ruleset"];
            let rules = Command::new("nft").args(list).output().unwrap().stdout;
            let rules = String::from_utf8(rules).unwrap();
            let rule = r#"iif "lo" meta l4proto 6 meta mark != 0x0000c114 drop"#;
            assert!(rules.contains(rule), "{rules}");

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
