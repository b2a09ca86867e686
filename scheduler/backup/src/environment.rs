//! Decides what a backup schedule may give to restic. Its author must not be able to run a program
//! or open a file on the scheduler's machine, or to use that machine's cloud credentials.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use percent_encoding::percent_decode_str;

use crate::error::BackupError;

pub(crate) type Environment = BTreeMap<String, String>;

/// The variables that a secret may set. None of them names a file or a command.
const ALLOWED: &str = "RESTIC_PASSWORD RESTIC_REST_USERNAME RESTIC_REST_PASSWORD \
                       AWS_ACCESS_KEY_ID AWS_SECRET_ACCESS_KEY AWS_SESSION_TOKEN \
                       AWS_DEFAULT_REGION B2_ACCOUNT_ID B2_ACCOUNT_KEY AZURE_ACCOUNT_NAME \
                       AZURE_ACCOUNT_KEY AZURE_ACCOUNT_SAS OS_AUTH_URL OS_REGION_NAME OS_USERNAME \
                       OS_PASSWORD OS_USER_DOMAIN_NAME OS_PROJECT_NAME OS_PROJECT_DOMAIN_NAME \
                       OS_APPLICATION_CREDENTIAL_ID OS_APPLICATION_CREDENTIAL_SECRET";

/// A repository's prefix, and the variables of which it needs one. Without its keys, restic would
/// look for the machine's.
const REQUIRED: [(&str, &[&str]); 4] = [
    ("", &["RESTIC_PASSWORD"]),
    ("s3:", &["AWS_ACCESS_KEY_ID"]),
    ("s3:", &["AWS_SECRET_ACCESS_KEY"]),
    ("azure:", &["AZURE_ACCOUNT_KEY", "AZURE_ACCOUNT_SAS"]),
];

/// Converts the secret `name` to restic's environment. Fails if it has a key that isn't allowed, or
/// lacks one that the repository at `location` needs.
pub(crate) fn from_secret(
    location: &str,
    name: &str,
    secret: BTreeMap<String, Vec<u8>>,
) -> Result<Environment, BackupError> {
    let mut variables = Environment::new();
    for (key, value) in secret {
        let text = parse_variable(name, &key, value).map_err(BackupError::Usage)?;
        variables.insert(key, text);
    }

    let is_set = |key: &&str| variables.get(*key).is_some_and(|value| !value.is_empty());
    for (prefix, alternatives) in REQUIRED {
        if location.starts_with(prefix) && !alternatives.iter().any(is_set) {
            let problem = format!(
                "the secret needs the key {}; add it with `clusterctl secret set {name} \
                 --from-stdin {}`",
                alternatives.join(" or "),
                alternatives[0]
            );
            return Err(BackupError::Usage(problem));
        }
    }

    Ok(variables)
}

/// Checks one entry of the secret `name`, and returns its value as text.
fn parse_variable(name: &str, key: &str, value: Vec<u8>) -> Result<String, String> {
    if !ALLOWED.split(' ').any(|allowed| allowed == key) {
        return Err(format!(
            "the secret's key {key} is not allowed for backups (see docs/backups.md); put all keys \
             that must stay, including RESTIC_PASSWORD, into a file, and run `clusterctl secret \
             set {name} --replace --from-env-file FILE`"
        ));
    }

    let text = String::from_utf8(value).map_err(|_| {
        format!(
            "the secret's key {key} must be text; change it with `clusterctl secret set {name} \
             --from-stdin {key}`"
        )
    })?;
    // restic ignores the line break at the end of a password file, too.
    Ok(text.trim().to_owned())
}

/// Refuses a local repository unless it is directly in one of `dirs`, so that it can't be inside
/// another repository.
pub(crate) fn check_directory(location: &str, dirs: &[PathBuf]) -> Result<(), BackupError> {
    let path = Path::new(location);
    let is_allowed =
        path.file_name().is_some() && dirs.iter().any(|dir| path.parent() == Some(dir));
    if is_allowed || !path.is_absolute() {
        return Ok(());
    }

    Err(BackupError::Usage(format!(
        "{location} is not directly in one of the scheduler's backup_dirs {dirs:?}; change the \
         repository or scheduler.toml"
    )))
}

/// Removes a secret's values from restic's output. A value of a few characters would match by
/// chance.
pub(crate) fn redact(text: &str, secret: &Environment) -> String {
    let mut values: Vec<&String> = secret.values().filter(|value| value.len() > 3).collect();
    values.sort_by_key(|value| std::cmp::Reverse(value.len()));
    let hide_values =
        |text: String| values.iter().fold(text, |text, value| text.replace(*value, "***"));

    // Clients reorder and encode what they put into URLs.
    let text = hide_values(text.into());
    let text: String = text.split_inclusive(is_url_end).map(redact_url).collect();
    hide_values(percent_decode_str(&text).decode_utf8_lossy().into())
}

fn is_url_end(character: char) -> bool {
    character.is_whitespace() || character == '"'
}

/// Removes the user information and the query from a word that contains a URL.
fn redact_url(word: &str) -> String {
    let (url, end) = word.split_at(word.trim_end_matches(is_url_end).len());
    let Some((scheme, rest)) = url.split_once("://") else { return word.into() };

    let (rest, query) = rest.split_once('?').map_or((rest, ""), |(rest, _)| (rest, "?***"));
    let (user, rest) = rest.rsplit_once('@').map_or(("", rest), |(_, rest)| ("***@", rest));
    format!("{scheme}://{user}{rest}{query}{end}")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn environment(location: &str, keys: &[&str]) -> Result<Environment, BackupError> {
        from_secret(
            location,
            "backup.shop",
            keys.iter().map(|key| ((*key).to_owned(), b"hunter2\n".to_vec())).collect(),
        )
    }

    #[test]
    fn secret_names_no_file_or_command() {
        for key in [
            "RESTIC_PASSWORD_COMMAND",
            "RESTIC_REPOSITORY",
            "AWS_SHARED_CREDENTIALS_FILE",
            "LD_PRELOAD",
            "PATH",
            "",
        ] {
            assert!(environment("/b/a", &["RESTIC_PASSWORD", key]).is_err(), "{key}");
        }

        let fine = environment("/b/a", &["RESTIC_PASSWORD"]).unwrap();
        assert_eq!(redact("bad key hunter2.", &fine), "bad key ***.");
    }

    #[test]
    fn errors_say_how_to_change_the_secret() {
        let missing = environment("s3:host/b", &["RESTIC_PASSWORD"]).unwrap_err().to_string();
        assert!(missing.contains("set backup.shop --from-stdin AWS_ACCESS_KEY_ID`"), "{missing}");

        let surplus = environment("/b/a", &["RESTIC_PASSWORD", "PATH"]).unwrap_err().to_string();
        assert!(surplus.contains("set backup.shop --replace"), "{surplus}");
    }

    #[test]
    fn reordered_and_encoded_values_are_redacted() {
        let secret = [
            ("AZURE_ACCOUNT_SAS", "sv=2020&sig=CANARY%2Fsas&se=2030"),
            ("OS_PASSWORD", "CANARY/a b"),
        ];
        let secret = secret.map(|(key, value)| (key.into(), value.into())).into();

        for (text, redacted) in [
            (
                r#"Head "https://a/config?se=2030&sig=CANARY%2Fsas&sv=2020": EOF"#,
                r#"Head "https://a/config?***": EOF"#,
            ),
            ("at rest:http://me:CANARY%2fa+b@host/repo now", "at rest:http://***@host/repo now"),
            ("bad key CANARY%2Fa%20b, 100% sure?", "bad key ***, 100% sure?"),
        ] {
            assert_eq!(redact(text, &secret), redacted);
        }
    }

    #[test]
    fn credentials_of_the_machine_are_never_used() {
        let keys = ["RESTIC_PASSWORD", "AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"];
        assert_eq!(
            [0, 1, 2, 3].map(|n| environment("s3:host/b", &keys[..n]).is_ok()),
            [false, false, false, true]
        );
        assert!(environment("azure:c:/", &keys).is_err());
    }

    #[test]
    fn local_repository_is_directly_in_an_allowed_directory() {
        let dirs = [PathBuf::from("/mnt/backup")];
        for fine in ["/mnt/backup/shop", "/mnt/backup/shop/", "s3:host/bucket"] {
            assert_eq!(check_directory(fine, &dirs), Ok(()));
        }

        for refused in [
            "/",
            "/mnt/backup",
            "/mnt/backup/.",
            "/mnt/backup/..",
            "/mnt/backup2/a",
            "/mnt/backup/shop/keys",
        ] {
            assert!(check_directory(refused, &dirs).is_err(), "{refused}");
        }

        assert!(check_directory("/mnt/backup/shop", &[]).is_err());
    }
}
