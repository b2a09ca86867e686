//! Tests with corrupt or malicious archives: nothing escapes the layer, failed imports leave
//! nothing behind, and limits are enforced.

mod fixture;

use std::assert_matches;
use std::fs;
use std::io;

use dray_image::{
    Digest, EntryError, Image, ImportError, ImportOptions, LayerError, UnpackError, UnpackLimits,
};
use fixture::{Tar, TestImage, TestStore, gzip, header, small_image, zstd};
use tar::EntryType;

fn unpack_error(test: &TestStore, image: &Image, limits: &UnpackLimits) -> LayerError {
    match test.store.unpack(image, limits) {
        Err(UnpackError::Layer { cause, .. }) => cause,
        other => panic!("{other:?}"),
    }
}

/// Unpacks a layer that must be rejected, and checks that nothing is left behind.
#[track_caller]
fn refused(layer: Tar) -> EntryError {
    let test = TestStore::new();
    let image = test.import(&TestImage::plain("bad:1", vec![layer.finish()]).oci_archive());
    let error = unpack_error(&test, &image, &UnpackLimits::default());
    assert_eq!(fs::read_dir(test.dir.path().join("layers")).expect("list").count(), 0);
    assert!(test.is_tidy());

    match error {
        LayerError::Entry { cause, .. } => cause,
        other => panic!("{other:?}"),
    }
}

#[test]
fn rejects_parent_directory_components() {
    assert_matches!(refused(Tar::new().file("../escaped", b"x")), EntryError::Outside);
    assert_matches!(refused(Tar::new().file("a/../../escaped", b"x")), EntryError::Outside);
    assert_matches!(
        refused(Tar::new().file("a", b"").hard_link("b", "../../etc/passwd")),
        EntryError::Outside
    );
    assert_matches!(refused(Tar::new().file("a/.wh...", b"")), EntryError::Outside);
}

#[test]
fn absolute_paths_stay_within_layer() {
    let test = TestStore::new();
    let layer = Tar::new().file("/etc/dray-test-absolute", b"inside").finish();
    let root = test.unpack(&test.import(&TestImage::plain("a:1", vec![layer]).oci_archive()));
    assert_eq!(fs::read(root.join("etc/dray-test-absolute")).expect("file"), b"inside");
    assert!(!fs::exists("/etc/dray-test-absolute").expect("stat"));
}

#[test]
fn symlinks_cannot_escape_layer() {
    let outside = tempfile::tempdir().expect("directory");
    fs::write(outside.path().join("secret"), b"secret").expect("write");
    let target = outside.path().to_str().expect("path");
    let test = TestStore::new();

    let layer = Tar::new()
        .dir(&target[1..])
        .symlink("absolute", target)
        .symlink("climbing", &format!("../../../../../../../..{target}"))
        .file("absolute/written", b"1")
        .file("climbing/also", b"2");
    let root =
        test.unpack(&test.import(&TestImage::plain("a:1", vec![layer.finish()]).oci_archive()));

    assert_eq!(
        fs::read_dir(outside.path()).expect("list").count(),
        1,
        "nothing may be written outside the layer"
    );

    assert_eq!(fs::read(root.join(&target[1..]).join("written")).expect("file"), b"1");
    assert_eq!(fs::read(root.join(&target[1..]).join("also")).expect("file"), b"2");

    // The symlink's target doesn't exist within this layer, so the hard link has nothing to point
    // to.
    let link = Tar::new().symlink("absolute", target).hard_link("stolen", "absolute/secret");
    assert_matches!(refused(link), EntryError::Io { .. });
}

#[test]
fn symlinks_cannot_nest_beyond_path_max() {
    let part = vec!["a"; 900].join("/");
    let mut layer =
        Tar::new().pax(&[("path", &part)]).dir("x/").pax(&[("linkpath", &part)]).symlink("0", "x");
    for link in 0..4 {
        let below = format!("{link}/{part}");
        let next = (link + 1).to_string();
        layer = layer
            .pax(&[("path", &below)])
            .dir("x/")
            .pax(&[("linkpath", &below)])
            .symlink(&next, "x");
    }

    let EntryError::Io { cause, .. } = refused(layer) else { panic!("expected an I/O error") };
    assert_eq!(cause.raw_os_error(), Some(36), "ENAMETOOLONG");
}

#[test]
fn file_replaces_symlink_without_following_it() {
    let outside = tempfile::NamedTempFile::new().expect("file");
    let target = outside.path().to_str().expect("path");
    let test = TestStore::new();
    let layer = Tar::new().symlink("config", target).file("config", b"new").finish();
    let root = test.unpack(&test.import(&TestImage::plain("a:1", vec![layer]).oci_archive()));
    assert_eq!(fs::read(root.join("config")).expect("file"), b"new");
    assert_eq!(fs::read(outside.path()).expect("file"), b"");
}

#[test]
fn drops_overlayfs_xattrs() {
    let test = TestStore::new();
    let layer = Tar::new()
        .pax(&[
            ("SCHILY.xattr.trusted.overlay.redirect", "/etc"),
            ("SCHILY.xattr.user.note", "kept"),
        ])
        .dir("d/")
        .finish();
    let root = test.unpack(&test.import(&TestImage::plain("a:1", vec![layer]).oci_archive()));

    let mut value = [0_u8; 16];
    let note =
        rustix::fs::getxattr(root.join("d"), "user.note", &mut value[..]).expect("attribute");
    assert_eq!(&value[..note], b"kept");
    assert!(
        rustix::fs::getxattr(root.join("d"), "trusted.overlay.redirect", &mut value[..]).is_err()
    );
}

#[test]
fn rejects_unknown_entry_types_and_invalid_fields() {
    assert_matches!(
        refused(Tar::new().entry("a", EntryType::new(b'V'), 0o644, b"")),
        EntryError::UnsupportedType(b'V')
    );

    let mut nobody = header(EntryType::Regular, 0o644);
    nobody.set_uid(u64::from(u32::MAX));
    assert_matches!(refused(Tar::new().raw("a", nobody, b"")), EntryError::Field { field: "uid" });

    assert_matches!(refused(Tar::new().symlink("a", "")), EntryError::Field { field: "link" });
}

#[test]
fn layer_bomb_stops_at_limit() {
    let bomb = Tar::new().file("zeros", &vec![0; 64 << 20]).finish();
    let limits = UnpackLimits { max_bytes: 1 << 20, ..UnpackLimits::default() };
    for compress in [gzip, zstd] {
        let test = TestStore::new();
        let parts = TestImage::stored("bomb:1", vec![bomb.clone()], |layer| compress(&layer));
        assert!(parts.layers[0].len() < 1 << 20);
        let image = test.import(&parts.oci_archive());
        let error = unpack_error(&test, &image, &limits);
        assert!(format!("{error:?}").contains("limit of 1048576 bytes"), "{error:?}");
        assert!(test.is_tidy());
    }
}

#[test]
fn archive_bomb_stops_at_limit() {
    let test = TestStore::new();
    let archive = gzip(&Tar::new().file("zeros", &vec![0; 64 << 20]).finish());
    let options = ImportOptions { max_bytes: 1 << 20, ..ImportOptions::default() };
    let result = test.store.import(&archive[..], &options);
    let Err(ImportError::Entry { entry, cause }) = result else { panic!("{result:?}") };
    assert_eq!((entry.as_str(), cause.kind()), ("zeros", io::ErrorKind::FileTooLarge));
    assert!(test.is_empty() && test.is_tidy());
}

#[test]
fn enforces_layer_limit() {
    let layers =
        (0..501).map(|number| Tar::new().file(&number.to_string(), b"").finish()).collect();
    let archive = TestImage::plain("deep:1", layers).oci_archive();

    let result = TestStore::new().store.import(&archive[..], &ImportOptions::default());
    assert!(format!("{result:?}").contains("TooManyLayers"), "{result:?}");
}

#[test]
fn enforces_entry_limit() {
    let test = TestStore::new();
    let layer = (0..11).fold(Tar::new(), |tar, n| tar.file(&format!("f{n}"), b"")).finish();
    let image = test.import(&TestImage::plain("many:1", vec![layer]).oci_archive());
    let limits = UnpackLimits { max_entries: 10, ..UnpackLimits::default() };
    assert_matches!(unpack_error(&test, &image, &limits), LayerError::Archive(_));
    let enough = UnpackLimits { max_entries: 11, ..UnpackLimits::default() };
    test.store.unpack(&image, &enough).expect("exactly as many as allowed");
}

#[test]
fn digest_mismatch_leaves_nothing() {
    let test = TestStore::new();
    let mut files = small_image().oci_files();
    let layer = files.iter_mut().rfind(|(path, _)| path.starts_with("blobs")).expect("blob");
    layer.1[600] ^= 1;

    let expected = layer.0.clone();
    let result = test.store.import(&fixture::archive(&files)[..], &ImportOptions::default());
    let Err(ImportError::WrongDigest { entry, .. }) = result else { panic!("{result:?}") };
    assert_eq!(entry, expected);

    assert!(test.is_empty() && test.is_tidy());
}

#[test]
fn unpack_rejects_wrong_diff_id() {
    let test = TestStore::new();
    let mut parts = small_image();
    parts.config["rootfs"]["diff_ids"][0] = parts.config["rootfs"]["diff_ids"][1].clone();

    let image = test.import(&parts.oci_archive());
    assert_matches!(
        unpack_error(&test, &image, &UnpackLimits::default()),
        LayerError::DiffId { .. }
    );
}

#[test]
fn rejects_layer_count_mismatch() {
    let mut parts = small_image();
    parts.config["rootfs"]["diff_ids"] = serde_json::json!([]);
    let test = TestStore::new();
    let result = test.store.import(&parts.oci_archive()[..], &ImportOptions::default());
    assert_matches!(result, Err(ImportError::Image { .. }));
    assert!(test.is_empty() && test.is_tidy());
}

#[test]
fn truncated_archive_leaves_nothing() {
    let compressed = TestImage::stored("app:1", small_image().layers, |layer| gzip(&layer));
    for archive in [
        small_image().oci_archive(),
        small_image().old_docker_archive(),
        gzip(&compressed.oci_archive()),
    ] {
        // The two zero blocks that end a tar carry no data.
        let whole = if archive.starts_with(&[0x1f]) { archive.len() } else { archive.len() - 1024 };
        let test = TestStore::new();
        for length in (0..whole).step_by(37) {
            let result = test.store.import(&archive[..length], &ImportOptions::default());
            assert!(result.is_err(), "{length} of {whole} bytes");
            assert!(test.is_empty() && test.is_tidy(), "{length} of {whole} bytes");
        }
    }
}

#[test]
fn truncated_layer_leaves_nothing() {
    let layer = Tar::new().dir("a/").file("a/b", &[1; 3000]).symlink("c", "a/b").finish();
    let diff_id = Digest::of(&layer);
    for compress in [|bytes: &[u8]| bytes.to_vec(), gzip, zstd] {
        let stored = compress(&layer);
        for length in (1..stored.len()).step_by(61) {
            let mut parts = TestImage::plain("cut:1", vec![stored[..length].to_vec()]);
            parts.config["rootfs"]["diff_ids"] = serde_json::json!([diff_id]);
            let test = TestStore::new();
            let image = test.import(&parts.oci_archive());
            unpack_error(&test, &image, &UnpackLimits::default());
            assert_eq!(fs::read_dir(test.dir.path().join("layers")).expect("list").count(), 0);
            assert!(test.is_tidy(), "{length} of {} bytes", stored.len());
        }
    }
}

#[test]
fn manifest_paths_cannot_escape_archive() {
    let contents =
        r#"[{"Config":"../../../../../../etc/hostname","RepoTags":["a:1"],"Layers":[]}]"#;
    let archive = Tar::new().file("manifest.json", contents.as_bytes()).finish();
    let result = TestStore::new().store.import(&archive[..], &ImportOptions::default());
    assert_matches!(result, Err(ImportError::Missing { .. }));
}

#[test]
fn forged_diff_id_cannot_access_other_layer() {
    let test = TestStore::new();
    let private = Tar::new().file("key", b"private").finish();
    let unpacked = test
        .unpack(&test.import(&TestImage::plain("owner:1", vec![private.clone()]).oci_archive()));
    let mut thief = TestImage::plain("thief:1", vec![Tar::new().finish()]);
    thief.config["rootfs"]["diff_ids"] = serde_json::json!([Digest::of(&private)]);

    let refused = test.store.unpack(&test.import(&thief.oci_archive()), &UnpackLimits::default());
    assert_matches!(refused, Err(UnpackError::Layer { cause: LayerError::DiffId { .. }, .. }));
    let honest = TestImage::stored("honest:1", vec![private], |layer| gzip(&layer));
    assert_eq!(test.unpack(&test.import(&honest.oci_archive())), unpacked);
}

#[test]
fn size_limit_applies_to_all_layers_combined() {
    let test = TestStore::new();
    let layers = ["a", "b"].map(|name| Tar::new().file(name, &vec![0; 600 << 10]).finish());
    let image =
        test.import(&TestImage::stored("two:1", layers.into(), |layer| gzip(&layer)).oci_archive());
    let limits = UnpackLimits { max_bytes: 1 << 20, ..UnpackLimits::default() };

    for attempt in ["first attempt", "second attempt, with layers already unpacked"] {
        assert_matches!(
            test.store.unpack(&image, &limits),
            Err(UnpackError::TooLarge { .. }),
            "{attempt}"
        );
    }
}

#[test]
fn writes_respect_disk_reserve() {
    let test = TestStore::new();
    let archive = small_image().oci_archive();
    let image = test.import(&archive);
    let full = test.store.clone().with_reserve(&dray_image::DiskReserve::new("/".into(), u64::MAX));
    let arrived =
        full.start_ingest().expect("begin").add_blob(&image.layers[0].blob, std::iter::once(b"x"));

    for result in [
        format!("{:?}", full.import(&archive[..], &ImportOptions::default())),
        format!("{:?}", full.unpack(&image, &UnpackLimits::default())),
        format!("{arrived:?}"),
    ] {
        assert!(result.contains("insufficient disk space"), "{result}");
    }

    assert!(test.is_tidy());
}
