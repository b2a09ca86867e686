//! A strict, field-by-field protobuf codec for the messages in CRIU's images.
//!
//! Image validation must see the same values as CRIU. Protobuf libraries differ in how they handle
//! duplicate fields, oversized integers and strings with a NUL byte, so this parser rejects all
//! three. Unlike prost, it preserves unknown fields, so that an image can be rewritten.

use std::borrow::Cow;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use prost::encoding::{WireType, decode_key, decode_varint, encode_key, encode_varint};
use thiserror::Error;

/// Size limit for a CRIU image file that is read for validation before a restore.
pub const IMAGE_BYTES_MAX: u64 = 256 << 20;

/// Maximum number of fields in one protobuf message. Bounds memory use, because a parsed field is
/// larger than its encoding.
const FIELDS_MAX: usize = 1 << 20;

/// An error parsing a protobuf message in a CRIU image.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum MalformedMessage {
    /// The bytes are not a valid protobuf message, or have too many fields.
    #[error("protobuf message is corrupt or too long")]
    Corrupt,
    /// The protobuf field with this number is missing, duplicated or invalid.
    #[error("protobuf field {0} is missing, duplicated or has an invalid value")]
    Field(u32),
}

/// A schema-less protobuf message: a list of field numbers and values.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RawMessage<'a>(Vec<(u32, Value<'a>)>);

#[derive(Debug, Clone, PartialEq, Eq)]
enum Value<'a> {
    Number(u64),
    Bytes(Cow<'a, [u8]>),
}

/// Parses the length-prefixed protobuf entries of a CRIU image. `body` is the part after the magic
/// numbers.
pub fn entries(body: &[u8]) -> impl Iterator<Item = Result<RawMessage<'_>, MalformedMessage>> {
    split_body(body).map(|entry| RawMessage::parse(entry?))
}

/// Splits the body of a CRIU image into its encoded entries, each of which follows its 32-bit
/// length.
pub fn split_body(mut body: &[u8]) -> impl Iterator<Item = Result<&[u8], MalformedMessage>> {
    std::iter::from_fn(move || {
        let rest = Some(std::mem::take(&mut body)).filter(|rest| !rest.is_empty())?;
        let parts = rest.split_first_chunk();
        let parts = parts
            .and_then(|(length, rest)| rest.split_at_checked(u32::from_le_bytes(*length) as usize));
        let Some((entry, rest)) = parts else { return Some(Err(MalformedMessage::Corrupt)) };
        body = rest;
        Some(Ok(entry))
    })
}

/// Encodes entries as the body of a CRIU image, the part after the magic numbers.
#[must_use]
pub fn encode_body(entries: &[RawMessage<'_>]) -> Vec<u8> {
    join_body(entries.iter().map(RawMessage::encode))
}

/// Joins encoded entries into the body of a CRIU image. The inverse of [`split_body`].
pub fn join_body(entries: impl IntoIterator<Item = Vec<u8>>) -> Vec<u8> {
    let mut body = Vec::new();
    for entry in entries {
        body.extend(u32::try_from(entry.len()).unwrap_or(u32::MAX).to_le_bytes());
        body.extend(entry);
    }
    body
}

/// Advances past the first field of an encoded message. Returns the field's number, and its bytes
/// if it is length-delimited. Returns `None` if the message is corrupt.
pub fn skip_field<'a>(rest: &mut &'a [u8]) -> Option<(u32, Option<&'a [u8]>)> {
    let (field, wire) = decode_key(rest).ok()?;
    let length = match wire {
        WireType::Varint => return decode_varint(rest).ok().map(|_| (field, None)),
        WireType::LengthDelimited => usize::try_from(decode_varint(rest).ok()?).ok()?,
        WireType::SixtyFourBit => 8,
        WireType::ThirtyTwoBit => 4,
        WireType::StartGroup | WireType::EndGroup => return None,
    };

    let bytes = rest.split_off(..length)?;
    Some((field, (wire == WireType::LengthDelimited).then_some(bytes)))
}

impl<'a> RawMessage<'a> {
    pub fn parse(mut rest: &'a [u8]) -> Result<Self, MalformedMessage> {
        let mut fields = Vec::new();
        while !rest.is_empty() && fields.len() < FIELDS_MAX {
            fields.push(take_field(&mut rest).ok_or(MalformedMessage::Corrupt)?);
        }
        if rest.is_empty() { Ok(Self(fields)) } else { Err(MalformedMessage::Corrupt) }
    }

    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        for (field, value) in &self.0 {
            let (wire, number, bytes) = match value {
                Value::Number(number) => (WireType::Varint, *number, &[][..]),
                Value::Bytes(bytes) => (WireType::LengthDelimited, bytes.len() as u64, &bytes[..]),
            };
            encode_key(*field, wire, &mut out);
            encode_varint(number, &mut out);
            out.extend_from_slice(bytes);
        }
        out
    }

    /// Replaces all values of a protobuf field with the given 32-bit integers.
    pub fn set_numbers(&mut self, field: u32, numbers: impl IntoIterator<Item = u32>) {
        self.set(field, numbers.into_iter().map(|number| Value::Number(number.into())));
    }

    /// Replaces all values of a protobuf field with one 64-bit integer.
    pub fn set_long(&mut self, field: u32, number: u64) {
        self.set(field, std::iter::once(Value::Number(number)));
    }

    /// Replaces all values of a protobuf field with the given strings or encoded messages.
    pub fn set_bytes(&mut self, field: u32, all: impl IntoIterator<Item = impl Into<Vec<u8>>>) {
        self.set(field, all.into_iter().map(|bytes| Value::Bytes(Cow::Owned(bytes.into()))));
    }

    /// Parses the nested messages in a repeated protobuf field.
    pub fn messages(
        &self,
        field: u32,
    ) -> impl Iterator<Item = Result<RawMessage<'_>, MalformedMessage>> {
        self.values(field).map(move |value| {
            RawMessage::parse(value.bytes().ok_or(MalformedMessage::Field(field))?)
        })
    }

    /// Returns the file path in a required protobuf field.
    ///
    /// # Errors
    /// Fails if the field is missing, duplicated, not a string, or contains a NUL byte.
    pub fn path(&self, field: u32) -> Result<&Path, MalformedMessage> {
        let text = self.bytes(field)?;
        if text.contains(&0) {
            Err(MalformedMessage::Field(field))
        } else {
            Ok(Path::new(OsStr::from_bytes(text)))
        }
    }

    pub fn has(&self, field: u32) -> bool {
        self.values(field).next().is_some()
    }

    /// Parses the nested message in a required protobuf field.
    pub fn message(&self, field: u32) -> Result<RawMessage<'_>, MalformedMessage> {
        RawMessage::parse(self.bytes(field)?)
    }

    /// Returns the bytes of a required protobuf field.
    pub fn bytes(&self, field: u32) -> Result<&[u8], MalformedMessage> {
        self.only(field)?.and_then(Value::bytes).ok_or(MalformedMessage::Field(field))
    }

    /// Returns a 32-bit integer protobuf field. A missing field reads as zero, as it does in CRIU.
    pub fn number(&self, field: u32) -> Result<u32, MalformedMessage> {
        u32::try_from(self.long(field)?).map_err(|_| MalformedMessage::Field(field))
    }

    /// Returns a 64-bit integer protobuf field. A missing field reads as zero, as it does in CRIU.
    pub fn long(&self, field: u32) -> Result<u64, MalformedMessage> {
        self.only(field)?.map_or(Some(0), Value::number).ok_or(MalformedMessage::Field(field))
    }

    /// Returns the 32-bit integers in a repeated protobuf field.
    pub fn numbers(&self, field: u32) -> Result<Vec<u32>, MalformedMessage> {
        let numbers = self.values(field).map(|value| u32::try_from(value.number()?).ok());
        numbers.collect::<Option<_>>().ok_or(MalformedMessage::Field(field))
    }

    /// Whether a repeated protobuf field has an integer other than zero.
    pub fn has_nonzero(&self, field: u32) -> bool {
        self.values(field).any(|value| value.number() != Some(0))
    }

    fn only(&self, field: u32) -> Result<Option<&Value<'a>>, MalformedMessage> {
        let mut values = self.values(field);
        let first = values.next();
        if values.next().is_none() { Ok(first) } else { Err(MalformedMessage::Field(field)) }
    }

    fn values(&self, field: u32) -> impl Iterator<Item = &Value<'a>> {
        self.0.iter().filter(move |(number, _)| *number == field).map(|(_, value)| value)
    }

    fn set(&mut self, field: u32, values: impl Iterator<Item = Value<'a>>) {
        self.0.retain(|(number, _)| *number != field);
        self.0.extend(values.map(|value| (field, value)));
    }
}

impl Value<'_> {
    fn number(&self) -> Option<u64> {
        if let Self::Number(number) = self { Some(*number) } else { None }
    }

    fn bytes(&self) -> Option<&[u8]> {
        if let Self::Bytes(bytes) = self { Some(bytes) } else { None }
    }
}

fn take_field<'a>(rest: &mut &'a [u8]) -> Option<(u32, Value<'a>)> {
    let (field, wire) = decode_key(rest).ok()?;
    let number = decode_varint(rest).ok()?;
    let value = match wire {
        WireType::Varint => Value::Number(number),
        WireType::LengthDelimited => {
            Value::Bytes(rest.split_off(..usize::try_from(number).ok()?)?.into())
        }
        // No message that image validation reads uses these wire types.
        WireType::SixtyFourBit
        | WireType::ThirtyTwoBit
        | WireType::StartGroup
        | WireType::EndGroup => {
            return None;
        }
    };

    Some((field, value))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn rejects_ambiguous_encodings() {
        let read = |bytes| RawMessage::parse(bytes).unwrap();
        assert_eq!(read(b"\x08\x07").number(1), Ok(7));
        assert!(read(b"\x08\x07\x08\x00").number(1).is_err(), "duplicate field");
        assert!(read(b"\x0a\x00\x0a\x00").message(1).is_err(), "message split across two fields");
        assert!(read(b"\x08\x87\x80\x80\x80\x10").number(1).is_err(), "integer exceeds 32 bits");
        assert!(read(b"\x0a\x01\x07").numbers(1).is_err(), "packed repeated field");
        assert!(read(b"\x0a\x03/\0a").path(1).is_err(), "NUL byte in path");
    }

    proptest! {
        #[test]
        fn parsed_messages_round_trip(bytes in proptest::collection::vec(0_u8..20, 0..8)) {
            entries(&bytes).for_each(drop);
            if let Ok(message) = RawMessage::parse(&bytes) {
                let written = encode_body(std::slice::from_ref(&message));
                prop_assert_eq!(entries(&written).collect::<Vec<_>>(), [Ok(message)]);
            }
        }
    }
}
