//! Escapes control characters in untrusted text, such as container logs and image metadata, so that
//! it can't manipulate the user's terminal.

/// The escape sequence that resets a terminal's color and weight.
const RESET_COLOR: &str = "\x1b[0m";

/// Escapes all control characters as `\xNN`.
pub(crate) fn printable(text: &str) -> String {
    printable_except(text, "")
}

/// Escapes control characters as `\xNN`, except those in `kept`.
pub(crate) fn printable_except(text: &str, kept: &str) -> String {
    let mut shown = String::with_capacity(text.len());
    for letter in text.chars() {
        if letter.is_control() && !kept.contains(letter) {
            shown.push_str(&format!("\\x{:02x}", u32::from(letter)));
        } else {
            shown.push(letter);
        }
    }
    shown
}

/// Sanitizes a full or partial log line for a terminal. Color sequences are kept and reset at the
/// end; all other control sequences are escaped.
pub(super) fn log_text(bytes: &[u8]) -> String {
    let text = String::from_utf8_lossy(bytes);
    // A container with a TTY ends its lines with CRLF.
    let (text, newline) = match text.strip_suffix('\n') {
        Some(line) => (line.trim_end_matches('\r'), "\n"),
        None => (&*text, ""),
    };

    // Each part but the first follows an ESC character.
    let mut parts = text.split('\x1b');
    let mut sanitized = printable_except(parts.next().unwrap_or_default(), "\t");
    let mut has_color = false;
    for part in parts {
        if is_color(part) {
            sanitized.push('\x1b');
            has_color = true;
        } else {
            sanitized.push_str("\\x1b");
        }
        sanitized.push_str(&printable_except(part, "\t"));
    }

    if has_color {
        sanitized.push_str(RESET_COLOR);
    }
    sanitized + newline
}

/// Whether the text after an ESC character sets a color or weight (ECMA-48, "Select Graphic
/// Rendition").
fn is_color(text: &str) -> bool {
    let is_parameter = |c: char| c.is_ascii_digit() || c == ';' || c == ':';
    text.strip_prefix('[')
        .is_some_and(|rest| rest.trim_start_matches(is_parameter).starts_with('m'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escapes_everything_but_colors() {
        for (printed, shown) in [
            (&b"a\tb\r\n"[..], "a\tb\n"),
            (b"\x1b[1;38:5:9mred\n", "\x1b[1;38:5:9mred\x1b[0m\n"),
            (b"\x1b]52;c;eA==\x07", r"\x1b]52;c;eA==\x07"),
            (b"\x1b[2J\x1b[>4;2m\x1b[3", r"\x1b[2J\x1b[>4;2m\x1b[3"),
            (b"bad\rgood\x08", r"bad\x0dgood\x08"),
            (b"\xc2\x9b2J\x9b2J", "\\x9b2J\u{fffd}2J"),
        ] {
            assert_eq!(log_text(printed), shown);
        }
    }
}
