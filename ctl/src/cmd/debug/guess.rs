//! Guesses which texts are passwords, for those that no Secret has.

use dray_compose::looks_secret;

/// Longer than nearly every word or number in a setting, and shorter than generated keys.
const WORD_BYTES_MAX: usize = 14;

/// Whether an environment variable is a plain setting: its name suggests no password, and its value
/// has only words and numbers, such as `dark-green` or `http://db:5432/shop`.
pub(super) fn is_harmless(name: &str, value: &str) -> bool {
    let is_plain = |word: &str| {
        let is_uniform = word.bytes().all(|byte| byte.is_ascii_alphabetic())
            || word.bytes().all(|byte| byte.is_ascii_digit());
        is_uniform && word.len() <= WORD_BYTES_MAX
    };
    !is_password(name, value) && value.split(['-', '_', '.', '/', ':', ',']).all(is_plain)
}

/// Returns the passwords in a command line or a configuration file: those in URLs, and the values
/// of `--password VALUE`, `password=VALUE`, `password: VALUE` and similar names.
pub(super) fn passwords_in(text: &str) -> Vec<&str> {
    let words: Vec<&str> = text.split_whitespace().collect();
    let in_urls = words.iter().filter_map(|word| {
        let (login, _) = word.split_once("://")?.1.rsplit_once('@')?;
        Some(login.split_once(':')?.1)
    });

    let joined = words.iter().filter_map(|word| word.split_once('='));
    let separate = words.array_windows().filter_map(|[name, value]| {
        let is_name = name.starts_with('-') && !name.contains('=') || name.ends_with(':');
        (is_name && !value.starts_with('-')).then_some((*name, *value))
    });
    let named = joined.chain(separate).filter(|(name, value)| is_password(name, value));

    let all = in_urls.chain(named.map(|(_, value)| value));
    all.map(|value| value.trim_matches(['"', '\'', ',', ';'])).collect()
}

fn is_password(name: &str, value: &str) -> bool {
    let is_short_name = |word: &str| ["PW", "PIN"].iter().any(|one| word.eq_ignore_ascii_case(one));
    looks_secret(name, value) || name.split(['_', '-']).any(is_short_name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_plain_settings_are_harmless() {
        for (name, value, expected) in [
            ("COLOR", "dark-green", true),
            ("UPSTREAM", "http://db:5432/shop", true),
            ("DB_PW", "dark-green", false),
            ("API_TOKEN", "dark-green", false),
            ("DSN", "me:word@tcp(db)/shop", false),
            ("LICENSE", "a8f3k2", false),
        ] {
            assert_eq!(is_harmless(name, value), expected, "{name}");
        }
    }

    #[test]
    fn passwords_are_found_by_what_precedes_them() {
        let text =
            "run db://me:one@db --auth --port 1 TOKEN='two' --requirepass three\nsecret: four";
        assert_eq!(passwords_in(text), ["one", "two", "three", "four"]);
    }
}
