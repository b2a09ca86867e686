//! The names of the facts in a snapshot.
//!
//! Each property has a key and a phrase. The key identifies the property in the snapshot that the
//! source sends, and so is part of the transfer protocol. The phrase is only for messages.

use std::fmt;

/// Starts every key, and none of the kernel's names.
const KEY_MARK: char = '@';

macro_rules! properties {
    (
        single { $($single:ident $single_key:literal $single_phrase:literal)* }
        per_item { $($item:ident $item_key:literal $item_phrase:literal)* }
    ) => {
        /// What a fact says about its subject. A variant's string tells several such facts apart,
        /// as a mount point does, and contains no tab or newline.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub(super) enum Property<'a> {
            /// A socket option, a resource limit or a field in `/proc`, by the kernel's name.
            Kernel(&'a str),
            $($single,)*
            $($item(&'a str),)*
        }

        impl<'a> Property<'a> {
            /// Appends the property's key to a line of a snapshot.
            pub(super) fn encode(self, line: &mut String) {
                let (key, item) = match self {
                    Self::Kernel(name) => return line.push_str(name),
                    $(Self::$single => ($single_key, ""),)*
                    $(Self::$item(item) => (concat!($item_key, ":"), item),)*
                };
                line.push(KEY_MARK);
                line.push_str(key);
                line.push_str(item);
            }

            /// An unknown key becomes a name that the kernel doesn't have. The restored container
            /// then lacks that fact, and the verification fails.
            pub(super) fn decode(encoded: &'a str) -> Self {
                let Some(key) = encoded.strip_prefix(KEY_MARK) else {
                    return Self::Kernel(encoded);
                };

                match key.split_once(':') {
                    None => match key {
                        $($single_key => Self::$single,)*
                        _ => Self::Kernel(encoded),
                    },
                    $(Some(($item_key, item)) => Self::$item(item),)*
                    Some(_) => Self::Kernel(encoded),
                }
            }
        }

        impl fmt::Display for Property<'_> {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                match self {
                    Self::Kernel(name) => f.write_str(name),
                    $(Self::$single => f.write_str($single_phrase),)*
                    $(Self::$item(item) => write!(f, $item_phrase, item),)*
                }
            }
        }
    };
}

properties! {
    single {
        // Processes and threads
        ProcessCount "process-count" "the number of processes"
        ChildCount "child-count" "the number of children"
        Parent "parent" "the parent"
        ProcessGroup "process-group" "the process group"
        Session "session" "the session"
        ThreadName "thread-name" "name"
        Program "program" "the program"
        Dumpable "dumpable" "dumpable"
        Personality "personality" "personality"
        Policy "policy" "the policy"
        Nice "nice" "nice"
        CpuAffinity "cpu-affinity" "the CPU affinity"
        IoPriority "io-priority" "the I/O priority"
        TimerSlack "timer-slack" "timerslack_ns"
        CoredumpFilter "coredump-filter" "coredump_filter"
        WorkingDirectory "working-directory" "the working directory"
        RootDirectory "root-directory" "the root directory"
        ControllingTerminal "controlling-terminal" "the controlling terminal"
        ForegroundGroup "foreground-group" "the group in the foreground"
        MemoryLayout "memory-layout" "the place of code, data and arguments"
        SemaphoreAdjustment "semaphore-adjustment"
            "set, semaphore and amount of a SEM_UNDO adjustment"

        // Descriptors
        DescriptorCount "descriptor-count" "the number of descriptors"
        Object "object" "object"
        FirstDescriptor "first-descriptor" "the first descriptor of its object"
        Flags "flags" "the set of flags"
        Position "position" "the position"
        DirectoryEnd "directory-end" "the end of the directory"
        InodeNumber "inode-number" "the inode number"
        Owner "owner" "user, group and mode"
        Size "size" "the size"
        Seals "seals" "the set of seals"
        Linkable "linkable" "linking the O_TMPFILE"
        TerminalModes "terminal-modes" "the set of modes"
        TimerState "timer-state" "the timer"
        TimerDeadline "timer-deadline" "the timer's deadline"
        WatchedInode "watched-inode" "number and inode of a watch"
        UnreadEvent "unread-event" "an event"

        // Sockets and pipes
        SocketKind "socket-kind" "family, type and protocol"
        Address "address" "the address"
        PeerAddress "peer-address" "the address at the other end"
        PeerDescriptor "peer-descriptor" "the descriptor at the other end"
        SocketFile "socket-file" "its file"
        SocketFileLinks "socket-file-links" "the number of its file's names"
        Backlog "backlog" "the backlog"
        PeerCredentials "peer-credentials" "the peer (process, user, group)"
        ListenerCredentials "listener-credentials" "the listener (user, group)"
        WaitingClient "waiting-client" "the user of a client that waits to be accepted"
        PipeCapacity "pipe-capacity" "the capacity"
        PipeInput "pipe-input" "the input"
        UnreadBytes "unread-bytes" "the number of unread bytes"
        UnreadDatagrams "unread-datagrams" "the number of unread datagrams"
        UnreadDescriptors "unread-descriptors" "the number of descriptors in unread messages"
        UnacknowledgedBytes "unacknowledged-bytes" "the number of unconfirmed bytes"
        PendingError "pending-error" "an error"
        PendingInput "pending-input" "something to read"
        UrgentByte "urgent-byte" "an urgent byte"
        InputEnd "input-end" "the end of the input"

        // Namespaces
        HostName "host-name" "the host name"
        LockedSegment "locked-segment" "the locked System V segment"
        RemovedSegment "removed-segment" "the removed System V segment"
    }
    per_item {
        ChildExitStatus "child-exit-status" "the exit status of child {}"
        PendingSignal "pending-signal" "signal {}"
        PosixTimer "posix-timer" "timer {}"
        Mapping "mapping" "below {}"
        MappedInode "mapped-inode" "inode {}"
        Lock "lock" "{}"
        EpollWatch "epoll-watch" "the watch with data {}"
        InotifyWatch "inotify-watch" "watch {}"
        MulticastGroup "multicast-group" "{}"
        Mount "mount" "the mount at {}"
        File "file" "{}"
        Symlink "symlink" "the link {}"
        IpcObject "ipc-object" "System V {}"
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_independent_of_phrases() {
        for (property, key, phrase) in [
            (Property::PeerCredentials, "@peer-credentials", "the peer (process, user, group)"),
            (Property::Mount("/a:b"), "@mount:/a:b", "the mount at /a:b"),
            (Property::Kernel("SO_MARK"), "SO_MARK", "SO_MARK"),
            (Property::Kernel("@unknown"), "@unknown", "@unknown"),
            (Property::Kernel("@backlog:1"), "@backlog:1", "@backlog:1"),
        ] {
            let mut line = String::new();
            property.encode(&mut line);

            assert_eq!(line, key);
            assert_eq!(Property::decode(key), property);
            assert_eq!(property.to_string(), phrase);
        }
    }
}
