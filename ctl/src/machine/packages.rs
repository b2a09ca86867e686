//! Reads the Debian packages of `--packages`, and verifies them before any reaches a machine.
//!
//! A `.deb` file has no signature. `make dist` lists its checksum in `SHA256SUMS`, and signs that.
//! A key in the packages' directory is never trusted unless the user names it.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, bail, ensure};
use ring::digest::{SHA256, digest};

use super::keyring::decode_key;
use super::private_temp_dir;

/// The Debian packages, each before those that it depends on.
pub(super) const PACKAGES: [&str; 3] = ["dray", "dray-criu", "clusterctl"];
const CHECKSUMS: &str = "SHA256SUMS";
const SIGNATURE: &str = "SHA256SUMS.asc";

/// The packages of `--packages`, after their verification.
pub(super) struct Packages {
    /// A file name and the contents of each package.
    pub(super) files: Vec<(String, Vec<u8>)>,
    /// The fingerprint of the primary key that has signed the packages, unless they are unsigned.
    pub(super) signer: Option<String>,
}

/// Reads the packages in `dir`. With a `keyring`, its key must have signed them. Without one, they
/// must be unsigned.
pub(super) fn read_packages(
    dir: &Path,
    architecture: &str,
    keyring: Option<&Path>,
) -> Result<Packages> {
    let (checksums, signer) = if let Some(keyring) = keyring {
        let (checksums, signer) = read_signed_checksums(dir, keyring)?;
        (Some(checksums), Some(signer))
    } else {
        (read_unsigned_checksums(dir)?, None)
    };

    let mut files = Vec::new();
    for package in PACKAGES {
        let name = find_package(dir, package, architecture)?;
        let path = dir.join(&name);
        let bytes = read(&path)?;
        if let Some(checksums) = &checksums {
            ensure!(
                is_listed(checksums, &name, &bytes),
                "{} doesn't match {CHECKSUMS}: it is damaged or has been replaced",
                path.display()
            );
        }
        files.push((format!("{package}.deb"), bytes));
    }

    Ok(Packages { files, signer })
}

/// Returns `None` for packages that come without checksums.
fn read_unsigned_checksums(dir: &Path) -> Result<Option<Vec<u8>>> {
    ensure!(
        !dir.join(SIGNATURE).exists(),
        "the packages in {} are signed; add --keyring FILE, with the public key that you trust",
        dir.display()
    );

    let path = dir.join(CHECKSUMS);
    if path.exists() { read(&path).map(Some) } else { Ok(None) }
}

/// Returns the checksums, and the fingerprint of the primary key that has signed them.
fn read_signed_checksums(dir: &Path, keyring: &Path) -> Result<(Vec<u8>, String)> {
    let signature = dir.join(SIGNATURE);
    ensure!(
        signature.exists(),
        "the packages aren't signed: there is no {}. If you built them yourself, leave out \
         --keyring and DRAY_KEYRING",
        signature.display()
    );
    let checksums = read(&dir.join(CHECKSUMS))?;
    let signer = verify_signature(&checksums, &signature, keyring)?;

    Ok((checksums, signer))
}

/// Returns the fingerprint of the primary key that has made the signature.
fn verify_signature(signed: &[u8], signature: &Path, keyring: &Path) -> Result<String> {
    let key = decode_key(&read(keyring)?).with_context(|| {
        format!(
            "{} must have exactly one public key, as `gpg --export FINGERPRINT` writes it",
            keyring.display()
        )
    })?;

    // gpgv gets a copy, so that it verifies the very bytes that are used afterwards.
    let work = private_temp_dir()?;
    fs::write(work.path().join("keys.gpg"), key)?;
    fs::write(work.path().join(CHECKSUMS), signed)?;
    fs::write(work.path().join(SIGNATURE), read(signature)?)?;

    let output = Command::new("gpgv")
        .args(["--status-fd", "1"])
        .args(["--homedir", ".", "--keyring", "./keys.gpg", SIGNATURE, CHECKSUMS])
        .current_dir(work.path())
        .output()
        .context("failed to run gpgv (install the package gpgv)")?;
    ensure!(
        output.status.success(),
        "{} is not a valid signature by the key in {}:\n{}",
        signature.display(),
        keyring.display(),
        String::from_utf8_lossy(&output.stderr).trim_end()
    );

    // gpgv succeeds with a revoked or expired key too. Only its status lines show the difference.
    let status = String::from_utf8_lossy(&output.stdout);
    ensure!(
        status.lines().any(|line| line.starts_with("[GNUPG:] GOODSIG ")),
        "the key that made {} is revoked or has expired, according to {}",
        signature.display(),
        keyring.display()
    );

    // The tenth field is the primary key. The first one is a subkey, if that has signed.
    let fields = status.lines().find_map(|line| line.strip_prefix("[GNUPG:] VALIDSIG "));
    let signer = fields.and_then(|fields| fields.split(' ').nth(9));
    signer.map(str::to_owned).context("gpgv didn't report which key has signed the packages")
}

/// Whether the output of `sha256sum` has a line for a file with this name and these contents.
fn is_listed(checksums: &[u8], name: &str, contents: &[u8]) -> bool {
    let checksum = digest(&SHA256, contents);
    let hex: Vec<String> = checksum.as_ref().iter().map(|byte| format!("{byte:02x}")).collect();
    let expected = format!("{}  {name}", hex.concat());
    String::from_utf8_lossy(checksums).lines().any(|line| line == expected)
}

/// Returns the name of a package's file.
fn find_package(dir: &Path, package: &str, architecture: &str) -> Result<String> {
    let prefix = format!("{package}_");
    let suffix = format!("_{architecture}.deb");
    let entries = fs::read_dir(dir).with_context(|| format!("failed to list {}", dir.display()))?;
    let names = entries.flatten().filter_map(|entry| entry.file_name().into_string().ok());

    match &names
        .filter(|name| name.starts_with(&prefix) && name.ends_with(&suffix))
        .collect::<Vec<_>>()[..]
    {
        [only] => Ok(only.clone()),
        all => bail!("{} must have one {prefix}*{suffix}, but has {}", dir.display(), all.len()),
    }
}

fn read(path: &Path) -> Result<Vec<u8>> {
    fs::read(path).with_context(|| format!("failed to read {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    const TRUSTED: &[u8] = include_bytes!("testdata/trusted.asc");
    const STRANGER: &[u8] = include_bytes!("testdata/stranger.asc");
    const DRAY: &str = "dray_1_amd64.deb";

    /// Reads packages that `TRUSTED` has signed, after `changes` have replaced or removed files.
    /// Returns the error, or "accepted" and the signer.
    fn outcome(keys: Option<&[u8]>, changes: &[(&str, Option<&str>)]) -> String {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        for package in PACKAGES {
            fs::write(at(&format!("{package}_1_amd64.deb")), package).unwrap();
        }
        fs::write(at(CHECKSUMS), include_str!("testdata/SHA256SUMS")).unwrap();
        fs::write(at(SIGNATURE), include_str!("testdata/SHA256SUMS.asc")).unwrap();
        fs::write(at("keys"), keys.unwrap_or_default()).unwrap();

        for &(name, contents) in changes {
            match contents {
                Some(contents) => fs::write(at(name), contents).unwrap(),
                None => fs::remove_file(at(name)).unwrap(),
            }
        }

        let keyring = keys.map(|_| at("keys"));
        match read_packages(dir.path(), "amd64", keyring.as_deref()) {
            Ok(packages) => format!("accepted {}", packages.signer.unwrap_or_default()),
            Err(error) => format!("{error:#}"),
        }
    }

    #[track_caller]
    fn check(keys: Option<&[u8]>, changes: &[(&str, Option<&str>)], expected: &str) {
        let outcome = outcome(keys, changes);
        assert!(outcome.contains(expected), "{outcome}");
    }

    #[test]
    fn signed_packages_need_their_key() {
        let binary = decode_key(TRUSTED).unwrap();
        for key in [TRUSTED, binary.as_slice()] {
            check(Some(key), &[], "accepted 441D607E5FE1F454616A7DCB5EA191080AF1F062");
        }

        check(Some(STRANGER), &[], "not a valid signature");
        check(None, &[], "add --keyring");
    }

    #[test]
    fn key_that_gpg_does_not_show_is_refused() {
        let hidden = [STRANGER, b" ".as_slice(), TRUSTED].concat();
        check(Some(hidden.as_slice()), &[], "must have exactly one public key");
    }

    #[test]
    fn unlisted_packages_are_refused() {
        let unlisted = ("dray_2_amd64.deb", Some("dray"));
        check(Some(TRUSTED), &[unlisted, (DRAY, None)], "doesn't match SHA256SUMS");
        check(Some(TRUSTED), &[unlisted], "must have one dray_*_amd64.deb, but has 2");
    }

    #[test]
    fn revoked_key_is_refused() {
        let key: &[u8] = include_bytes!("testdata/revoked.asc");
        let signature = include_str!("testdata/SHA256SUMS.revoked.asc");
        check(Some(key), &[(SIGNATURE, Some(signature))], "is revoked or has expired");
    }

    #[test]
    fn changed_files_are_refused() {
        check(Some(TRUSTED), &[(DRAY, Some("dray-criu"))], "doesn't match SHA256SUMS");
        check(Some(TRUSTED), &[(CHECKSUMS, Some("other"))], "not a valid signature");
        check(Some(TRUSTED), &[(SIGNATURE, Some(""))], "not a valid signature");
        check(Some(TRUSTED), &[(SIGNATURE, None)], "aren't signed");
    }

    #[test]
    fn unsigned_packages_need_no_key() {
        check(None, &[(SIGNATURE, None)], "accepted");
        check(None, &[(SIGNATURE, None), (CHECKSUMS, None)], "accepted");
        check(None, &[(SIGNATURE, None), (DRAY, Some("damaged"))], "doesn't match SHA256SUMS");
    }
}
