//! CRIU's RPC messages: the subset of its MIT-licensed `rpc.proto` that this crate uses, with the
//! same field numbers.

use prost::{Enumeration, Message};

/// The type of a CRIU RPC request or response (`criu_req_type`).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Enumeration)]
#[repr(i32)]
pub enum Kind {
    /// CRIU did not understand the request.
    Empty = 0,
    /// Checkpoint a process tree.
    Dump = 1,
    /// Restore a process tree.
    Restore = 2,
    /// A notification from CRIU, or the client's reply to one.
    Notify = 6,
    /// Query which optional features both CRIU and the kernel support.
    FeatureCheck = 9,
    /// Query CRIU's version.
    Version = 10,
}

/// How CRIU treats cgroups.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Enumeration)]
#[repr(i32)]
pub enum CgroupMode {
    /// CRIU ignores cgroups; the caller places the restored process tree in its cgroup.
    Ignore = 0,
}

/// How CRIU blocks network traffic during a dump.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Enumeration)]
#[repr(i32)]
pub enum NetworkLock {
    /// CRIU blocks nothing; the caller blocks ingress traffic itself.
    Skip = 3,
}

/// A file descriptor that CRIU uses during a restore in place of a dumped resource, such as a pipe
/// (`--inherit-fd`).
#[derive(Clone, PartialEq, Eq, Message)]
pub struct InheritFd {
    /// The dumped resource that CRIU replaces with the inherited descriptor, for example
    /// `pipe:[4711]`.
    #[prost(string, required, tag = "1")]
    pub key: String,
    /// The descriptor number in the CRIU process.
    #[prost(int32, required, tag = "2")]
    pub fd: i32,
}

/// The options of a CRIU dump or restore request.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct CriuOptions {
    /// The directory for CRIU's image files, as a descriptor of the RPC *client*, which CRIU opens
    /// through `/proc/<client>/fd`.
    #[prost(int32, required, tag = "1")]
    pub images_dir_fd: i32,
    /// Root process of the tree to dump, as a PID in CRIU's PID namespace.
    #[prost(int32, optional, tag = "2")]
    pub pid: Option<i32>,
    /// Dump and restore established TCP connections.
    #[prost(bool, optional, tag = "5")]
    pub tcp_established: Option<bool>,
    /// Dump and restore file locks.
    #[prost(bool, optional, tag = "8")]
    pub file_locks: Option<bool>,
    /// CRIU log verbosity, from 0 (nothing) to 4 (everything).
    #[prost(int32, optional, tag = "9")]
    pub log_level: Option<i32>,
    /// The name of CRIU's log file within its work directory.
    #[prost(string, optional, tag = "10")]
    pub log_file: Option<String>,
    /// Makes CRIU notify the RPC client at each hook, such as `post-dump`, and wait for its reply.
    #[prost(bool, optional, tag = "12")]
    pub notify_scripts: Option<bool>,
    /// The mount point that becomes the root directory of the restored processes.
    #[prost(string, optional, tag = "13")]
    pub root: Option<String>,
    /// The directory for CRIU's log, as a descriptor of the RPC client.
    #[prost(int32, optional, tag = "17")]
    pub work_dir_fd: Option<i32>,
    /// Allow dumping unlinked open files that still have other hard links.
    #[prost(bool, optional, tag = "18")]
    pub link_remap: Option<bool>,
    /// File descriptors that CRIU uses during a restore in place of dumped resources, such as
    /// pipes.
    #[prost(message, repeated, tag = "27")]
    pub inherit_fd: Vec<InheritFd>,
    #[prost(enumeration = "CgroupMode", optional, tag = "34")]
    pub manage_cgroups_mode: Option<i32>,
    /// Paths in the container that CRIU scans to resolve the files of inotify watches.
    #[prost(string, repeated, tag = "36")]
    pub irmap_scan_paths: Vec<String>,
    /// Resources that CRIU does not dump because the client provides them, for example
    /// `mnt[/dev]:dev`.
    #[prost(string, repeated, tag = "37")]
    pub external: Vec<String>,
    /// Namespaces to restore empty, as `CLONE_NEW*` bits.
    #[prost(uint32, optional, tag = "38")]
    pub empty_ns: Option<u32>,
    /// The freezer cgroup that contains the threads to dump.
    #[prost(string, optional, tag = "44")]
    pub freeze_cgroup: Option<String>,
    /// Makes CRIU pass the masters of restored pseudoterminals to the RPC client.
    #[prost(bool, optional, tag = "50")]
    pub orphan_pts_master: Option<bool>,
    /// A CRIU config file with additional options in command-line syntax.
    #[prost(string, optional, tag = "51")]
    pub config_file: Option<String>,
    /// Restore established TCP connections as closed.
    #[prost(bool, optional, tag = "52")]
    pub tcp_close: Option<bool>,
    #[prost(enumeration = "NetworkLock", optional, tag = "64")]
    pub network_lock: Option<i32>,
}

/// Optional CRIU features. A request sets those to check to `true`.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct CriuFeatures {
    /// Dirty page tracking with soft-dirty bits.
    #[prost(bool, optional, tag = "1")]
    pub mem_track: Option<bool>,
    /// On-demand paging after a restore (userfaultfd).
    #[prost(bool, optional, tag = "2")]
    pub lazy_pages: Option<bool>,
}

/// An RPC message sent to CRIU.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct CriuRequest {
    #[prost(enumeration = "Kind", required, tag = "1")]
    pub kind: i32,
    /// CRIU's options. Set only in dump and restore requests.
    #[prost(message, optional, tag = "2")]
    pub options: Option<CriuOptions>,
    /// Set in the reply to a notification: whether CRIU should continue.
    #[prost(bool, optional, tag = "3")]
    pub notify_success: Option<bool>,
    /// Makes CRIU wait for another request after this one.
    #[prost(bool, optional, tag = "4")]
    pub keep_open: Option<bool>,
    /// The optional CRIU features to check. Set only in feature check requests.
    #[prost(message, optional, tag = "5")]
    pub features: Option<CriuFeatures>,
}

/// A notification that CRIU has reached an action script hook.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Notify {
    /// The name of the hook, for example `post-dump`.
    #[prost(string, optional, tag = "1")]
    pub script: Option<String>,
    /// PID of the restored init, once it exists.
    #[prost(int32, optional, tag = "2")]
    pub pid: Option<i32>,
}

/// CRIU's response to a version request.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct VersionNumbers {
    #[prost(int32, required, tag = "1")]
    pub major: i32,
    #[prost(int32, required, tag = "2")]
    pub minor: i32,
    #[prost(int32, optional, tag = "4")]
    pub sublevel: Option<i32>,
}

/// An RPC message received from CRIU.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct CriuResponse {
    #[prost(enumeration = "Kind", required, tag = "1")]
    pub kind: i32,
    #[prost(bool, required, tag = "2")]
    pub success: bool,
    /// The hook that CRIU has reached. Set only if the message is a notification.
    #[prost(message, optional, tag = "5")]
    pub notify: Option<Notify>,
    /// CRIU's version. Set only in the response to a version request.
    #[prost(message, optional, tag = "10")]
    pub version: Option<VersionNumbers>,
}

impl CriuOptions {
    /// The options that a dump and its restore have in common. `images` and `logs` are open
    /// directories.
    #[must_use]
    pub fn common(images: i32, logs: i32, log_file: &str, log_level: i32) -> Self {
        Self {
            images_dir_fd: images,
            work_dir_fd: Some(logs),
            log_file: Some(log_file.to_owned()),
            log_level: Some(log_level),
            notify_scripts: Some(true),
            file_locks: Some(true),
            link_remap: Some(true),
            orphan_pts_master: Some(true),
            manage_cgroups_mode: Some(CgroupMode::Ignore as i32),
            network_lock: Some(NetworkLock::Skip as i32),
            ..Self::default()
        }
    }
}

impl CriuRequest {
    /// Creates a CRIU RPC request of type `kind` with no other fields set.
    #[must_use]
    pub fn of(kind: Kind) -> Self {
        Self { kind: kind as i32, ..Self::default() }
    }

    /// Creates the reply to a notification, which makes CRIU continue or abort.
    #[must_use]
    pub fn notify_reply(proceed: bool) -> Self {
        Self { notify_success: Some(proceed), ..Self::of(Kind::Notify) }
    }
}

/// Builds a feature check request, which also makes CRIU probe the kernel. The RPC session stays
/// open afterwards.
pub(crate) fn feature_check() -> CriuRequest {
    let features = CriuFeatures { mem_track: Some(true), lazy_pages: Some(true) };
    CriuRequest {
        features: Some(features),
        keep_open: Some(true),
        ..CriuRequest::of(Kind::FeatureCheck)
    }
}
