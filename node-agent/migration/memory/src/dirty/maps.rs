//! Parses `/proc/PID/maps` to find the mappings that Dray can transfer itself, outside of CRIU.

use std::sync::OnceLock;

use dray_process::maps::MapsLine;
use dray_process::ranges::Span;
use rustix::fs::{MemfdFlags, fstat, major, memfd_create, minor};

/// Returns the private anonymous mappings in ascending order, except those that may be a previous
/// kernel's vDSO.
pub(crate) fn private_anonymous(maps: &str) -> Vec<Span> {
    maps.lines().filter_map(parse_private_anonymous).collect()
}

/// Returns the first executable mapping. During a dump, CRIU temporarily writes a syscall
/// instruction at its start.
pub(crate) fn first_executable(maps: &str) -> Option<Span> {
    maps.lines()
        .filter_map(MapsLine::parse)
        .find(|line| line.permissions.contains('x'))
        .map(|line| line.span)
}

/// Returns the private, non-executable file mappings in ascending order. Their pages are
/// file-backed until the process writes to them. Private huge pages count as such a mapping.
pub(crate) fn private_file_mappings(maps: &str) -> Vec<Span> {
    maps.lines().filter_map(parse_private_file).collect()
}

fn parse_private_file(line: &str) -> Option<Span> {
    let MapsLine { span, permissions, inode, .. } = MapsLine::parse(line)?;
    let is_ours = permissions.ends_with('p') && !permissions.contains('x') && inode != "0";
    is_ours.then_some(span)
}

/// A mapping of anonymous shared memory (`MAP_SHARED | MAP_ANONYMOUS`, memfd or System V).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SharedMapping {
    /// See [`segment_id`].
    pub(crate) id: u64,
    /// The address range at which the process maps the segment, starting at offset 0.
    pub(crate) span: Span,
}

/// Returns the writable anonymous shared mappings that start at offset 0, in ascending order.
pub(crate) fn segments(maps: &str) -> Vec<SharedMapping> {
    let Some(number) = device_number() else { return Vec::new() };
    let device = format!("{:02x}:{:02x}", major(number), minor(number));
    maps.lines().filter_map(|line| segment(line, &device)).collect()
}

fn segment(line: &str, device: &str) -> Option<SharedMapping> {
    let MapsLine { span, permissions, offset, device: theirs, inode, name } =
        MapsLine::parse(line)?;
    let nameless = ["/dev/zero (deleted)", "/memfd:", "/SYSV", "[anon_shmem:"];
    let is_ours = permissions.starts_with("rw")
        && permissions.ends_with('s')
        && theirs == device
        && offset == 0
        && nameless.iter().any(|kind| name.starts_with(kind));
    is_ours.then_some(SharedMapping { id: segment_id(inode.parse().ok()?, name.as_bytes()), span })
}

/// Identifies shared memory while it exists: by its inode, except that System V segments are
/// numbered separately.
pub(crate) fn segment_id(inode: u64, path: &[u8]) -> u64 {
    inode | u64::from(path.starts_with(b"/SYSV")) << 63
}

/// Whether `device` is the kernel's internal device for anonymous shared memory. Shared huge pages
/// use a different device.
pub fn is_shared_memory(device: u64) -> bool {
    device_number() == Some(device)
}

fn device_number() -> Option<u64> {
    static DEVICE: OnceLock<Option<u64>> = OnceLock::new();
    *DEVICE.get_or_init(|| {
        let some = memfd_create("device", MemfdFlags::CLOEXEC).ok()?;
        fstat(some).ok().map(|stat| stat.st_dev)
    })
}

fn parse_private_anonymous(line: &str) -> Option<Span> {
    let MapsLine { span, permissions, inode, name, .. } = MapsLine::parse(line)?;
    let is_ours = permissions.ends_with('p') && inode == "0" && is_anonymous(name);
    (is_ours && !may_be_old_vdso(permissions, name, span)).then_some(span)
}

/// The size of the largest vDSO that any kernel has.
const VDSO_BYTES: u64 = 16 << 10;

/// Whether a mapping may be the vDSO of a previous kernel. A migrated process keeps its old vDSO as
/// anonymous memory, which CRIU has patched with jumps to the current vDSO. Only CRIU knows which
/// mapping that is, and it may put a real vDSO there on the next kernel. So every mapping that
/// looks like one is left to CRIU; dumping other code of that size is cheap.
pub fn may_be_old_vdso(permissions: &str, name: &str, span: Span) -> bool {
    permissions == "r-xp" && name.is_empty() && span.bytes() <= VDSO_BYTES
}

/// Whether a mapping's name denotes anonymous memory. Other bracketed names are kernel mappings:
/// `[vdso]`, `[vvar]`, `[vsyscall]`, `[uprobes]`.
fn is_anonymous(name: &str) -> bool {
    name.is_empty() || name == "[heap]" || name == "[stack]" || name.starts_with("[anon:")
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAPS: &str = "\
55d0c4a00000-55d0c4a02000 r--p 00000000 fe:00 1234                       /usr/bin/cat
55d0c4a06000-55d0c4a07000 rw-p 00005000 fe:00 1234                       /usr/bin/cat
55d0c5b00000-55d0c5b21000 rw-p 00000000 00:00 0                          [heap]
7f0000000000-7f0000021000 rw-p 00000000 00:00 0
7f0000021000-7f0004000000 ---p 00000000 00:00 0
7f0004000000-7f0004100000 r-xp 00000000 00:00 0
7f1000000000-7f1000200000 rw-p 00000000 00:0f 77                         /anon_hugepage (deleted)
7f1100000000-7f1100001000 rw-p 00000000 00:00 0                          [anon:a name]
7f1200000000-7f1200001000 rw-s 00000000 00:01 5                          /dev/zero (deleted)
7f1300000000-7f1300001000 rw-s 00000000 00:00 0                          [anon_shmem:x]
7ffd00000000-7ffd00021000 rw-p 00000000 00:00 0                          [stack]
7ffd00100000-7ffd00104000 r--p 00000000 00:00 0                          [vvar]
7ffd00104000-7ffd00106000 r-xp 00000000 00:00 0                          [vdso]
7ffd00203000-7ffd00205000 r-xp 00000000 00:00 0
ffffffffff600000-ffffffffff601000 --xp 00000000 00:00 0                  [vsyscall]
";

    const SHARED: &str = "\
7f1200000000-7f1200001000 rw-s 00000000 00:01 5                          /dev/zero (deleted)
7f1210000000-7f1210001000 rw-s 00000000 00:01 6                          /memfd:a name (deleted)
7f1220000000-7f1220001000 rw-s 00000000 00:01 7                          /SYSV0052e2c1 (deleted)
7f1230000000-7f1230001000 rw-s 00000000 00:01 8                          [anon_shmem:x]
7f1240000000-7f1240001000 rw-s 00001000 00:01 8                          /dev/zero (deleted)
7f1250000000-7f1250001000 r--s 00000000 00:01 9                          /dev/zero (deleted)
7f1260000000-7f1260001000 rw-s 00000000 fe:00 10                         /SYSV (deleted)
7f1270000000-7f1270001000 rw-p 00000000 00:01 11                         /memfd:b (deleted)
7f1280000000-7f1280001000 rw-s 00000000 00:19 12                         /dev/shm/c
7f1290000000-7f1290001000 rw-s 00000000 00:01 13                         /drm mm object (deleted)
";

    #[test]
    fn selects_private_anonymous_mappings() {
        let starts: Vec<u64> = private_anonymous(MAPS).iter().map(|span| span.start).collect();
        let expected = [
            0x55d0_c5b0_0000,
            0x7f00_0000_0000,
            0x7f00_0002_1000,
            0x7f00_0400_0000,
            0x7f11_0000_0000,
            0x7ffd_0000_0000,
        ];
        assert_eq!(starts, expected);
        assert_eq!(private_anonymous(MAPS)[0].bytes(), 0x21000);
    }

    #[test]
    fn system_v_segment_differs_from_memfd_with_same_inode() {
        let id = |name| {
            segment(&format!("1000-2000 rw-s 00000000 00:01 7 {name} (deleted)"), "00:01")
                .unwrap()
                .id
        };
        assert_eq!(id("/memfd:/SYSV"), 7);
        assert_ne!(id("/SYSV0052e2c1"), 7);
    }

    #[test]
    fn distinguishes_shared_memory_from_files() {
        let starts = |device| -> Vec<u64> {
            let found = SHARED.lines().filter_map(|line| segment(line, device));
            found.map(|segment| segment.span.start).collect()
        };
        assert_eq!(
            starts("00:01"),
            [0x7f12_0000_0000, 0x7f12_1000_0000, 0x7f12_2000_0000, 0x7f12_3000_0000]
        );
        assert_eq!(starts("fe:00"), [0x7f12_6000_0000]);
        assert_eq!(
            segments("7f1200000000-7f1200001000 rw-s 00000000 ff:ff 5 /memfd:x (deleted)"),
            []
        );
    }
}
