//! CRIU images, as a node patches and validates them before a restore. Each part of the input is a
//! file: its name, a space, and its content.

use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result};
use dray_migration::criu::image::{clear_parent_death_signals, has_link_remaps, remap_host_ids};
use dray_migration::manifest::{DumpManifest, mount_key};
use dray_migration::validation::{KernelMount, RestoreSecurityContext, validate_images};
use dray_migration::{MountSource, RestoreSpec};
use prost::encoding;

use crate::{parts, scratch};

const FIRST_ID: u32 = 100_000;
const FILTER: &[u8] = b"\x06\0\0\0\0\0\xff\x7f";

pub fn run(input: &[u8]) -> Result<()> {
    scratch::confined(|dir| {
        let spec = restore_spec(dir)?;
        for part in parts::split(input) {
            let at = part.iter().position(|byte| *byte == b' ').context("no file name")?;
            let name =
                Path::new(str::from_utf8(&part[..at])?).file_name().context("no file name")?;
            fs::write(spec.images.join(name), &part[at + 1..])?;
        }

        let _ = has_link_remaps(&spec.images);
        remap_host_ids(&spec.images, FIRST_ID)?;
        let manifest = DumpManifest::read(&spec.images)?;
        validate_images(&spec, &security_context(), &manifest)?;
        clear_parent_death_signals(&spec.images)?;

        // CRIU reads the images as they are now, so they must be valid without further changes.
        let added = validate_images(&spec, &security_context(), &manifest)
            .expect("the patched images are valid");
        assert!(added.is_empty(), "the patched images still lack {added:?}");

        Ok(())
    })
}

fn restore_spec(dir: &Path) -> Result<RestoreSpec> {
    let images = dir.join("images");
    let root = dir.join("root");
    fs::create_dir(&images)?;
    fs::create_dir_all(root.join("run"))?;
    std::os::unix::fs::symlink("/run", root.join("var"))?;

    let mount = |path: &str| MountSource { path: path.into(), source: root.join("run") };
    Ok(RestoreSpec {
        shares_files: false,
        max_downtime: None,
        mounts: vec![mount("/data"), mount("/proc/keys")],
        images,
        root,
        logs: dir.to_owned(),
        cgroups: Vec::new(),
        security_context: None,
        log_level: Default::default(),
        connections: Default::default(),
        verify: Default::default(),
        shares: None,
    })
}

fn security_context() -> RestoreSecurityContext {
    RestoreSecurityContext {
        ids: vec![[0, FIRST_ID, 65536]],
        capabilities: 0xff,
        no_new_privileges: true,
        allows_rseq: false,
        filters: vec![FILTER.into()],
        open_files: 1024,
        read_only_root: false,
        kernel_mounts: [("/proc".into(), KernelMount { kind: "proc".into(), attributes: 0xe })]
            .into(),
        read_only_paths: ["/proc/sys".into()].into(),
        masked_paths: ["/proc/keys".into()].into(),
    }
}

/// Returns the images of a process with two threads. The field numbers are those of CRIU's
/// `images/*.proto`.
#[must_use]
pub fn seeds() -> Vec<Vec<u8>> {
    let namespaces = |id| numbers(&[5, 6, 7, 8, 9, 10, 12].map(|field| (field, id)));
    let id_map = |field| nested(field, &[numbers(&[(1, 0), (2, 5000), (3, 65536)])]);
    let filter = |program: &[u8]| nested(1, &[nested(1, &[program.into()]), numbers(&[(3, 0)])]);
    let manifest = DumpManifest::new([None; 3], [], Vec::new());
    let vdso_mapping = nested(14, &[numbers(&[(1, 4096), (2, 4096 + 288), (7, 8)])]);
    let code_mapping = nested(14, &[numbers(&[(1, 8192), (2, 12288)])]);

    let files = [
        image(
            "inventory",
            &[[numbers(&[(1, 2), (4, 1), (11, 2)]), nested(3, &[namespaces(1)])].concat()],
        ),
        image("pstree", &[numbers(&[(1, 1), (2, 0), (5, 1), (5, 2)])]),
        image("ids-1", &[namespaces(2)]),
        image("userns-2", &[[id_map(1), id_map(2)].concat()]),
        image("core-1", &[core(0)]),
        image("core-2", &[core(1)]),
        image("seccomp", &[[filter(FILTER), filter(b"another")].concat()]),
        image("mm-1", &[[vdso_mapping, code_mapping].concat()]),
        image("pagemap-1", &[numbers(&[(1, 1)]), numbers(&[(1, 4096), (4, 4), (5, 1)])]),
        [b"pages-1.img ", &vdso()[..]].concat(),
        image("mountpoints-2", &mounts()),
        image("files", &open_files()),
        image("remap-fpath", &[numbers(&[(1, 2), (2, 9), (3, 1)])]),
        image("ghost-file-9", &[numbers(&[(3, 0o100_644)])]),
        image("cgroup", &[nested(1, &[numbers(&[(1, 1), (2, 2)])])]),
        [b"dray.json ".to_vec(), serde_json::to_vec(&manifest).expect("serialize a manifest")]
            .concat(),
    ];

    vec![parts::join(files)]
}

fn core(filter: u64) -> Vec<u8> {
    let limits = nested(8, &vec![nested(1, &[numbers(&[(2, 1024)])]); 8]);
    let credentials = nested(10, &[numbers(&[(1, 1000), (9, 1), (9, 0), (14, 7), (18, 1)])]);
    let thread = nested(5, &[credentials, numbers(&[(8, 9), (11, 2), (12, filter)])]);
    let registers = nested(2, &[nested(2, &[numbers(&[(17, 8192)])]), nested(3, &[])]);
    [registers, nested(3, &[numbers(&[(1, 1)]), limits]), thread].concat()
}

fn mounts() -> Vec<Vec<u8>> {
    let mount = |kind, id, point| {
        let numbers =
            numbers(&[(1, kind), (2, id), (3, id), (4, id.min(2) - 1), (5, 0xe), (17, 0)]);
        [numbers, text(6, "/"), text(7, point)].concat()
    };
    let key = text(18, &mount_key(Path::new("/data")));
    vec![mount(0, 1, "/"), mount(1, 2, "/proc"), [mount(0, 3, "/data"), key].concat()]
}

fn open_files() -> Vec<Vec<u8>> {
    let file =
        |kind, field, fields: &[Vec<u8>]| [numbers(&[(1, kind)]), nested(field, fields)].concat();
    vec![
        file(1, 3, &[numbers(&[(1, 1), (7, 4)]), text(6, "/proc/1/status")]),
        file(1, 3, &[numbers(&[(1, 2), (7, 2)]), text(6, "/run/deleted")]),
        file(4, 4, &[numbers(&[(4, 1)])]),
        file(5, 16, &[text(11, "var/socket"), text(14, "/")]),
        file(8, 13, &[nested(5, &[nested(7, &[text(4, "data/watched")])])]),
    ]
}

/// Returns an ELF file with a loaded segment, a dynamic segment and one function (elf(5)).
fn vdso() -> Vec<u8> {
    let mut words = [0_u64; 36];
    let header = [
        (0, u64::from_le_bytes(*b"\x7fELF\x02\0\0\0")),
        (4, 64),
        (7, 2),
        (8, 1),
        (15, 2),
        (16, 176),
    ];

    let tables = [(22, 5), (23, 224), (24, 6), (25, 240), (28, u64::from_le_bytes(*b"__vdso_a"))];
    for (at, word) in [&header[..], &tables, &[(30, 0x12 << 32), (31, 100)]].concat() {
        words[at] = word;
    }

    words.map(u64::to_le_bytes).concat()
}

fn image(name: &str, entries: &[Vec<u8>]) -> Vec<u8> {
    let mut part = format!("{name}.img {}", if name == "inventory" { "MAGI" } else { "MAGIC..." })
        .into_bytes();
    for entry in entries {
        part.extend(u32::try_from(entry.len()).expect("a short entry").to_le_bytes());
        part.extend(entry);
    }
    part
}

fn numbers(fields: &[(u32, u64)]) -> Vec<u8> {
    let mut encoded = Vec::new();
    for (field, number) in fields.iter() {
        encoding::uint64::encode(*field, number, &mut encoded);
    }
    encoded
}

fn nested(field: u32, fields: &[Vec<u8>]) -> Vec<u8> {
    let mut encoded = Vec::new();
    encoding::bytes::encode(field, &fields.concat(), &mut encoded);
    encoded
}

fn text(field: u32, text: &str) -> Vec<u8> {
    nested(field, &[text.into()])
}
